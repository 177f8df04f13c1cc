"""Mini-batch SGD on additive secret shares for a vertical linear model: the online phase of SecureML.

All values are in fixed point modulo 2^64: features have :data:`FEATURE_BITS` fractional bits, and weights have
:data:`WEIGHT_BITS`. Every party holds a share of all weights. Once per epoch, each party broadcasts its masked features
X - U. A step on a batch of n rows computes

    w <- w - rate (X^T d / n + l2 w)

in three all-to-all communication rounds, in which each party sends

1. its masked share of the receiver's weights, which yields shares of the scores X w and of the residuals d;
2. its masked share of d, which yields shares of the gradient X^T d;
3. its masked share of the step, which is truncated to the precision of the weights.

Poisson regression adds a round after the first to exponentiate the scores (:mod:`hansa.crypto.mpc.secure_exponential`).
Row weights add two before the second (:mod:`hansa.vertical.linear.mpc_row_weights`), and an L1 penalty two at the end
(:mod:`hansa.vertical.linear.mpc_soft_threshold`).

With gradient accumulation, the batches' steps are summed and applied at the end of the epoch, together with a multiple
of the previous epoch's step: the heavy-ball method (Polyak, 1964) on the full batch.

The masks and Beaver triples of an epoch are its *correlated randomness*. To save traffic, the dealer sends each party
only a seed, which expands to a random *tape*, and the *correction terms* that make the tapes consistent
(:meth:`EpochParams.deal`). The party combines both into its :class:`EpochRandomness`, on which :class:`SharedSGD` runs
the epoch. The guest is the *leader*: the one party that adds public constants and the joint corrections to its shares.

A step is scaled in two stages. The gradient sum is multiplied by an integer *factor*, which encodes rate / n, and the
product is then truncated by :attr:`EpochParams.bits`. The factor is as large, and so as precise, as the ring allows.

Reference: Mohassel and Zhang, "SecureML: A System for Scalable Privacy-Preserving Machine Learning", IEEE S&P 2017.
Unlike in the paper, each party keeps its features in the clear, and truncation is interactive.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from typing import Final, Literal, NamedTuple, Protocol, final

import numpy as np

from hansa.core.tensor import Array
from hansa.crypto.mpc.beaver import (
    TRUNCATION_BOUND,
    TruncationPair,
    expand_seed,
    finish_truncation,
    multiply_as_owner,
    multiply_as_peer,
    product_correction,
    start_truncation,
    sum_shares,
    truncation_correction,
)
from hansa.crypto.mpc.secure_exponential import (
    EXP_FRAC_BITS,
    MAX_EXP_RESULT,
    MAX_EXPONENT,
    MIN_EXPONENT,
    ExpRandomness,
    expand_exponential,
    exponential_correction,
    finish_exponential,
    start_exponential,
)
from hansa.errors import ConfigError, DataError, NonFinite
from hansa.vertical.linear.mpc_row_weights import RowWeighting, deal_row_weights
from hansa.vertical.linear.mpc_soft_threshold import MAX_THRESHOLD, SoftThreshold, deal_soft_threshold

FEATURE_BITS: Final = 10
"""The fractional bits of a feature."""
WEIGHT_BITS: Final = 18
"""The fractional bits of a weight."""
_MAX_TRUNCATED_BITS: Final = 60
"""The maximum of :attr:`EpochParams.bits`."""
_MAX_GRADIENT: Final = 2.0**5
"""Bound on a coordinate of the mean loss's gradient, for standardized features without outliers."""
_MIN_FACTOR: Final = 2.0**4
"""The smallest integer that may encode a learning rate, for a rounding error of at most 3%."""
MAX_ACCUMULATED_ROWS: Final = 2**21
"""The number of rows up to which an accumulated gradient fits in the ring, even if a single row dominates it."""
_GOLDEN: Final = (math.sqrt(5) - 1) / 2
"""Generates a low-discrepancy sequence: its multiples are equidistributed modulo 1, and so is every n-th of them."""
_EMPTY: Final = np.empty((0, 0), np.uint64)


class Corrections(NamedTuple):
    """The dealer's correction terms for one party and epoch, ``uint64``.

    Args:
        scores: for the score triples, shape (rows,).
        gradients: for the gradient triples, shape (batches, the party's features).
        upper, top: for truncation, shape (batches, all features). Leader only, else empty.
        flips, products, sums: for the L1 comparisons, one row per batch. Leader only, else empty.
        powers, inside: for the Poisson exponentials, one row per training row. Leader only, else empty.
        row_weights: for the row weights, one row per training row. Leader only, else empty.
    """

    scores: Array
    gradients: Array
    upper: Array = _EMPTY
    top: Array = _EMPTY
    flips: Array = _EMPTY
    products: Array = _EMPTY
    sums: Array = _EMPTY
    powers: Array = _EMPTY
    inside: Array = _EMPTY
    row_weights: Array = _EMPTY


@final
@dataclass(frozen=True)
class EpochParams:
    """The public parameters of one epoch, known to all parties and the dealer.

    Args:
        columns: each party's number of features. The guest comes first and is the leader; its last feature is the
            intercept.
        ends: the end row of each batch.
        family: ``"linear"``, ``"logistic"`` (Taylor approximation), or ``"poisson"`` (counts divided by their mean).
        rate: the learning rate.
        epoch: the epoch's index, from 1.
        l1, l2: the coefficients of the penalties ``|w|`` and ``w**2 / 2``. The intercept is not penalized.
        accumulates: whether the epoch is one full-batch step.
        is_weighted: whether the guest has row weights.

    Raises:
        ConfigError: a batch's gradient sum could overflow 64 bits.
    """

    columns: Mapping[str, int]
    ends: tuple[int, ...]
    family: Literal["linear", "logistic", "poisson"]
    rate: float
    epoch: int
    l1: float = 0.0
    l2: float = 0.0
    accumulates: bool = False
    is_weighted: bool = False

    def __post_init__(self) -> None:
        # All batches of an accumulated step share one factor, so its rounding only lowers the learning rate.
        min_factor = 2 if self.accumulates else _MIN_FACTOR
        if self._max_factor < min_factor:
            raise ConfigError(
                f"a batch of {max(self._batch_sizes)} rows could overflow the 64-bit ring; lower batch_size"
            )

    @property
    def batches(self) -> Iterator[slice]:
        """The rows of each batch."""
        return (slice(start, end) for start, end in pairwise((0, *self.ends)))

    @property
    def _batch_sizes(self) -> list[int]:
        return [batch.stop - batch.start for batch in self.batches]

    @property
    def intercept(self) -> int:
        """The index of the intercept's weight."""
        guest_columns = next(iter(self.columns.values()))
        return guest_columns - 1

    def step(self, batch: int) -> int:
        """Return a batch's global step number, from 1."""
        return (self.epoch - 1) * len(self.ends) + batch + 1

    @property
    def _max_factor(self) -> float:
        """The largest integer by which any batch's gradient sum can be multiplied without overflow."""
        # ``sum_bound`` bounds a coordinate of the sum X^T d, which has ``sum_bits`` fractional bits.
        rows = max(self._batch_sizes)
        if self.accumulates:
            sum_bound = max(rows * _MAX_GRADIENT, 4 * self.ends[-1])
            sum_bits = 2 * FEATURE_BITS + WEIGHT_BITS
        else:
            sum_bound = rows * max(_MAX_GRADIENT, self._outlier_bound)
            sum_bits = FEATURE_BITS + self._residual_bits
        return TRUNCATION_BOUND / (sum_bound * 2.0**sum_bits)

    @property
    def _residual_bits(self) -> int:
        """Fractional bits of the residuals, and of the scores except in Poisson regression."""
        return EXP_FRAC_BITS if self.family == "poisson" else FEATURE_BITS + WEIGHT_BITS

    @property
    def _outlier_bound(self) -> float:
        """Bound on a gradient coordinate for a feature with outliers, assuming that all standardized |w| <= 1.

        A single row can carry all the variance of a feature and of the targets, which scales its batch's gradient by
        the ratio of table size to batch size. The learning rate, at most 2 / L, gives a second bound.
        """
        size_ratio = self.ends[-1] / min(self._batch_sizes)
        if self.family == "poisson":  # bound on a residual times bound on a feature's RMS in a batch
            return MAX_EXP_RESULT * math.sqrt(size_ratio)
        spread = size_ratio if self.family == "linear" else 1.0
        return min(2 * size_ratio, 2 / self.rate + math.sqrt(2 * spread / self.rate))

    @cached_property
    def _factor_bits(self) -> int:
        """Fractional bits of the fixed-point step factors."""
        largest_rate = max(self._rate(batch) for batch in self.batches)
        bits_without_overflow = math.floor(math.log2(self._max_factor / largest_rate))
        return min(bits_without_overflow, _MAX_TRUNCATED_BITS - self._excess_bits)

    def _rate(self, batch: slice) -> float:
        """Return the factor from a batch's gradient sum to the step. Logistic residuals are stored multiplied by 4."""
        rows: int = self.ends[-1] if self.accumulates else batch.stop - batch.start
        residual_scale = 4 if self.family == "logistic" else 1
        return self.rate / rows / residual_scale

    @property
    def _excess_bits(self) -> int:
        """Fractional bits that a gradient sum has beyond those of the weights."""
        return FEATURE_BITS + self._residual_bits - WEIGHT_BITS

    @property
    def bits(self) -> int:
        """The number of low bits to truncate from a step."""
        return self._excess_bits + self._factor_bits

    def factor(self, batch: slice) -> int:
        """Return the fixed-point factor from a batch's gradient sum to the step."""
        exact = self._rate(batch) * 2.0**self._factor_bits
        return math.floor(exact) if self.accumulates else round(exact)

    @property
    def effective_rate(self) -> float:
        """The learning rate of an accumulated step, after the rounding of its factor."""
        batch = next(self.batches)
        return self.rate * self.factor(batch) / (self._rate(batch) * 2.0**self._factor_bits)

    @property
    def row_weight_bits(self) -> int:
        """Fractional bits of a row weight."""
        return self._residual_bits // 2

    def encode_offsets(self, offsets: Array) -> Array:
        """Encode the guest's offsets at the scores' scale."""
        return np.rint(offsets * 2.0 ** (FEATURE_BITS + WEIGHT_BITS)).astype(np.int64).view(np.uint64)

    def threshold(self, batch: int) -> Array:
        """Return each weight's soft threshold, rate * l1, in fixed point, int64."""
        exact = min(self.rate * self.l1 * 2.0**WEIGHT_BITS, MAX_THRESHOLD - 1)
        # Dithered rounding is unbiased over the steps, including those of each one-vs-rest model.
        dither = self.step(batch) * _GOLDEN % 1
        thresholds = np.full(sum(self.columns.values()), math.floor(exact + dither))
        thresholds[self.intercept] = 0
        return thresholds

    def targets(self, y: Array, mean: float | None = None) -> Array:
        """Encode targets at the residuals' scale. Binary labels become -2 and 2; counts are divided by their ``mean``.

        Raises:
            DataError: a count is too large to encode.
        """
        if self.family == "linear":
            scaled = y
        elif self.family == "logistic":
            scaled = 4.0 * y - 2.0
        else:
            scaled = y / (mean or y.mean() or 1.0)
            if scaled.max() > MAX_EXP_RESULT:
                raise DataError(
                    f"a target is {scaled.max():,.0f} times the mean, but MPC regression supports at most "
                    f"{MAX_EXP_RESULT:,.0f}; check the value, or use 'vertical_regression'"
                )

        return np.rint(scaled * 2.0**self._residual_bits).astype(np.int64).view(np.uint64)

    def deal(self, seeds: Mapping[str, bytes]) -> dict[str, Corrections]:
        """Compute each party's correction terms from the seeds that the dealer gave out."""
        tapes = {name: _Tape(self, name, seeds[name]) for name in self.columns}
        corrections = {name: self._deal_products(name, tapes) for name in tapes}

        leader = next(iter(tapes))
        leader_terms = self._deal_leader_terms(list(seeds.values()), tapes)
        corrections[leader] = corrections[leader]._replace(**leader_terms)
        return corrections

    def _deal_products(self, owner: str, tapes: Mapping[str, _Tape]) -> Corrections:
        """Return the terms that complete the triples for the products with ``owner``'s features."""
        peers = [tape for name, tape in tapes.items() if name != owner]
        scores = np.empty(self.ends[-1], np.uint64)
        gradients = []
        for index, rows in enumerate(self.batches):
            feature_mask = tapes[owner].matrix[rows]

            weight_masks = [peer.weights[owner][index] for peer in peers]
            score_shares = [peer.scores[owner][rows] for peer in peers]
            scores[rows] = product_correction(feature_mask, weight_masks, score_shares)

            residual_masks = [peer.residuals[rows] for peer in peers]
            gradient_shares = [peer.gradients[owner][index] for peer in peers]
            gradients.append(product_correction(feature_mask.T, residual_masks, gradient_shares))

        return Corrections(scores, np.stack(gradients))

    def _deal_leader_terms(self, seeds: Sequence[bytes], tapes: Mapping[str, _Tape]) -> dict[str, Array]:
        """Return the fields of :class:`Corrections` that only the leader receives."""
        truncation = truncation_correction([tape.truncation for tape in tapes.values()], self.bits)
        terms = {"upper": truncation.upper, "top": truncation.top}

        steps = [self.step(batch) for batch in range(len(self.ends))]
        if self.l1:
            flips, products, sums = deal_soft_threshold(seeds, steps, sum(self.columns.values()))
            terms.update(flips=flips, products=products, sums=sums)

        if self.family == "poisson":
            by_batch = [
                exponential_correction(seeds, _exponential_label(step), size, FEATURE_BITS + WEIGHT_BITS)
                for step, size in zip(steps, self._batch_sizes, strict=True)
            ]
            powers, inside = zip(*by_batch, strict=True)
            terms.update(powers=np.concatenate(powers), inside=np.concatenate(inside))

        if self.is_weighted:
            row_weights = [
                deal_row_weights(seeds, step, size, self.row_weight_bits)
                for step, size in zip(steps, self._batch_sizes, strict=True)
            ]
            terms["row_weights"] = np.concatenate(row_weights)

        return terms

    def numbers(self, name: str, seed: bytes, dealt: Corrections) -> EpochRandomness:
        """Expand a party's seed and correction terms into its correlated randomness."""
        tape = _Tape(self, name, seed)
        is_leader = name == next(iter(self.columns))
        pair = tape.truncation
        if is_leader:
            pair = pair._replace(upper=pair.upper + dealt.upper, top=pair.top + dealt.top)

        return EpochRandomness(
            matrix=tape.matrix,
            residuals=tape.residuals,
            weights=tape.weights,
            scores=tape.scores,
            gradients=tape.gradients,
            own_scores=dealt.scores,
            own_gradients=dealt.gradients,
            cuts=DealerTruncation(pair, self.bits, is_leader),
            seed=seed,
            corrections=dealt if is_leader else None,
        )


class Truncator(Protocol):
    """One party's truncation protocol for an epoch, with one row of randomness per batch."""

    def start(self, batch: int, share: Array) -> Array:
        """Return the masked value that this party sends to truncate ``share``."""
        ...

    def finish(self, batch: int, share: Array, sent: Sequence[Array]) -> Array:
        """Return this party's share of the truncated value. ``sent`` lists all masked values, this party's first."""
        ...


@final
@dataclass(frozen=True, eq=False)
class DealerTruncation:
    """Truncation with a dealer's truncation pairs, for any number of parties."""

    pairs: TruncationPair
    bits: int
    is_leader: bool

    def start(self, batch: int, share: Array) -> Array:
        return start_truncation(share, self._get_pair(batch), self.is_leader)

    def finish(self, batch: int, share: Array, sent: Sequence[Array]) -> Array:
        return finish_truncation(sent, self.bits, self._get_pair(batch), self.is_leader)

    def _get_pair(self, batch: int) -> TruncationPair:
        return TruncationPair(*(part[batch] for part in self.pairs))


@final
@dataclass(frozen=True, eq=False)
class EpochRandomness:
    """One party's correlated randomness for one epoch.

    Args:
        matrix: the mask U of its features.
        residuals: the mask of its residual shares.
        weights: per other party, the mask of the share of that party's weights, shape (batches, that party's features).
        scores, gradients: per other party, the triple shares for products with that party's features.
        own_scores, own_gradients: the triple shares for products with this party's features.
        cuts: truncates the steps.
        seed: expands to the randomness for exponentials and L1 comparisons; empty without a dealer.
        corrections: the correction terms for that randomness, at the leader.
    """

    matrix: Array
    residuals: Array
    weights: Mapping[str, Array]
    scores: Mapping[str, Array]
    gradients: Mapping[str, Array]
    own_scores: Array
    own_gradients: Array
    cuts: Truncator
    seed: bytes = b""
    corrections: Corrections | None = None


@final
class _Tape:
    """One party's random tape for one epoch, expanded from the dealer's seed.

    Its attributes are those of :class:`EpochRandomness`, before the dealer's correction terms are added.
    """

    def __init__(self, descent: EpochParams, name: str, seed: bytes) -> None:
        rows = descent.ends[-1]
        batches = len(descent.ends)
        label = f"{descent.epoch}/"
        self.matrix = expand_seed(seed, label + "matrix", rows, descent.columns[name])
        self.residuals = expand_seed(seed, label + "residuals", rows)

        self.weights: dict[str, Array] = {}
        self.scores: dict[str, Array] = {}
        self.gradients: dict[str, Array] = {}
        for peer, features in descent.columns.items():
            if peer != name:
                self.weights[peer] = expand_seed(seed, f"{label}weights/{peer}", batches, features)
                self.scores[peer] = expand_seed(seed, f"{label}scores/{peer}", rows)
                self.gradients[peer] = expand_seed(seed, f"{label}gradients/{peer}", batches, features)

        all_features = sum(descent.columns.values())
        parts = [expand_seed(seed, f"{label}cut/{part}", batches, all_features) for part in TruncationPair._fields]
        self.truncation = TruncationPair(*parts)


@final
class SharedSGD:
    """One party's side of one epoch of SGD on shares.

    The caller carries the messages. After :meth:`mask_features` and :meth:`receive`, it calls for each batch
    :meth:`mask_weights`, :meth:`score`, :meth:`mask_residuals`, :meth:`mask_step` and :meth:`apply_step`. Poisson
    regression adds :meth:`mask_scores` and :meth:`predict` after :meth:`score`.

    Args:
        descent: the epoch's public parameters.
        name: this party.
        numbers: its correlated randomness.
        matrix: its features with :data:`FEATURE_BITS` fractional bits, int64 of shape (rows, features).
        targets: the output of :meth:`EpochParams.targets` at the guest, else None.
        weights: its share of all weights, ``uint64``, in party order.
        offsets: the output of :meth:`EpochParams.encode_offsets` at the guest, else None.
        velocity, momentum: its share of the previous accumulated step, and the multiple of it that this step adds.
    """

    def __init__(
        self,
        descent: EpochParams,
        name: str,
        numbers: EpochRandomness,
        matrix: Array,
        targets: Array | None,
        weights: Array,
        offsets: Array | None = None,
        velocity: Array | None = None,
        momentum: float = 0.0,
    ) -> None:
        # After the epoch, the caller reads these shares of the new weights and of the accumulated step.
        self.weights = weights
        self.velocity = np.zeros_like(weights)

        self._descent = descent
        self._name = name
        self._randomness = numbers
        self._features = matrix.view(np.uint64)
        self._targets = targets
        self._offsets = offsets
        self._batches = list(descent.batches)
        self._masked_features: Mapping[str, Array] = {}

        # `unit` is 1 in the fixed point of an untruncated step. With accumulation, each batch applies an equal part of
        # the penalty and the momentum, which keeps its step within the ring.
        unit = 2.0**descent.bits
        rate = descent.rate
        if descent.accumulates:
            unit /= len(descent.ends)
            rate = descent.effective_rate

        previous_step = np.zeros_like(weights) if velocity is None else velocity
        self._momentum_term = previous_step * np.uint64(round(momentum * unit))
        self._penalty = np.full(weights.size, round(rate * descent.l2 * unit), np.uint64)
        self._penalty[descent.intercept] = 0

        # This party's shares for the current batch, kept between its communication rounds.
        empty = weights[:0]
        self._scores = empty
        self._residuals = empty
        self._step = empty
        self._range_check = empty  # It stays empty except in Poisson regression.
        self._sent = empty  # The masked value that it broadcast last.
        self._exponential: ExpRandomness  # mask_scores() sets it for predict().

    def _split_weights(self) -> dict[str, Array]:
        """Return this party's shares of each party's weights."""
        ends = np.cumsum(list(self._descent.columns.values()))[:-1]
        return dict(zip(self._descent.columns, np.split(self.weights, ends), strict=True))

    def mask_features(self) -> Array:
        """Return the masked features X - U, broadcast once per epoch."""
        return self._features - self._randomness.matrix

    def receive(self, matrices: Mapping[str, Array]) -> None:
        """Store the other parties' masked features."""
        self._masked_features = matrices

    def mask_weights(self, batch: int) -> dict[str, Array]:
        """Return, for each other party, the masked share of that party's weights."""
        shares = self._split_weights()
        return {other: shares[other] - masks[batch] for other, masks in self._randomness.weights.items()}

    def score(self, batch: int, weights: Mapping[str, Array]) -> None:
        """Compute this party's share of the scores from the others' masked shares of its weights."""
        rows = self._batches[batch]
        shares = self._split_weights()
        randomness = self._randomness

        # The scores are the sum of X_k w_k over the parties k. This party knows its own X_k, and the others' only masked.
        masked = list(weights.values())
        correction = randomness.own_scores[rows]
        score_share = multiply_as_owner(
            self._features[rows], randomness.matrix[rows], shares[self._name], masked, correction
        )
        for owner, matrix in self._masked_features.items():
            score_share += multiply_as_peer(matrix[rows], shares[owner], randomness.scores[owner][rows])

        if self._offsets is not None:
            score_share = score_share + self._offsets[rows]
        self._scores = score_share

    def mask_scores(self, batch: int) -> Array:
        """Return the masked share of the scores, broadcast in Poisson regression."""
        rows = self._batches[batch]
        dealt = self._randomness.corrections
        step = self._descent.step(batch)

        randomness = expand_exponential(self._randomness.seed, _exponential_label(step), len(self._scores))
        if dealt is not None:
            randomness = randomness._replace(
                powers=randomness.powers + dealt.powers[rows], inside=randomness.inside + dealt.inside[rows]
            )

        self._exponential = randomness
        self._sent = start_exponential(self._scores, randomness)
        return self._sent

    def predict(self, scores: Mapping[str, Array]) -> None:
        """Replace this party's share of the scores by its share of exp(scores), given the others' masked shares."""
        opened = sum_shares([self._sent, *scores.values()])
        self._scores, self._range_check = finish_exponential(opened, FEATURE_BITS + WEIGHT_BITS, self._exponential)

    def _compute_residuals(self, batch: int) -> Array:
        """Return this party's share of the residuals. Only the guest knows the targets, so it alone subtracts them."""
        if self._targets is None:
            return self._scores
        return self._scores - self._targets[self._batches[batch]]

    def weighting(self, batch: int, row_weights: Array | None) -> RowWeighting:
        """Return this party's side of multiplying the residuals by the guest's ``row_weights``."""
        descent = self._descent
        rows = self._batches[batch]
        dealt = self._randomness.corrections

        return RowWeighting(
            seed=self._randomness.seed,
            step=descent.step(batch),
            share=self._compute_residuals(batch),
            bits=descent.row_weight_bits,
            weights=None if row_weights is None else row_weights[rows],
            correction=None if dealt is None else dealt.row_weights[rows],
        )

    def mask_residuals(self, batch: int, weighted: Array | None = None) -> Array:
        """Return the masked share of the residuals, or of the ``weighted`` ones, to be broadcast.

        Poisson regression appends a share of a range check that is 0 if all predictions are in range.
        """
        rows = self._batches[batch]
        share = self._compute_residuals(batch) if weighted is None else weighted
        self._residuals = share
        masked: Array = share - self._randomness.residuals[rows]
        if len(self._range_check):
            return np.concatenate([masked, self._range_check])

        return masked

    def mask_step(self, batch: int, residuals: Mapping[str, Array]) -> Array:
        """Return the masked share of the step, to be broadcast, from the others' masked shares of the residuals.

        Raises:
            NonFinite: a Poisson prediction is out of range.
        """
        self._check_range(residuals)

        factor = np.uint64(self._descent.factor(self._batches[batch]))
        step = self._compute_gradient(batch, residuals) * factor + self.weights * self._penalty
        step += self._momentum_term

        self._step = step
        self._sent = self._randomness.cuts.start(batch, step)
        return self._sent

    def _check_range(self, residuals: Mapping[str, Array]) -> None:
        """Open the range check that follows the masked residuals in Poisson regression, and raise unless it is 0."""
        if not len(self._range_check):
            return

        peer_shares = [message[len(self._residuals) :] for message in residuals.values()]
        if sum_shares([self._range_check, *peer_shares]).any():
            raise NonFinite(
                f"the model predicts counts above e^{MAX_EXPONENT} or below e^{MIN_EXPONENT} times their mean",
                remedy="lower the learning rate, check the features for outliers, or use 'vertical_regression'",
            )

    def _compute_gradient(self, batch: int, residuals: Mapping[str, Array]) -> Array:
        """Return this party's share of X^T d for the features of all parties, in party order."""
        rows = self._batches[batch]
        share = self._residuals
        randomness = self._randomness

        parts = []
        for owner in self._descent.columns:
            if owner == self._name:
                masked = [message[: len(share)] for message in residuals.values()]  # without the range check
                correction = randomness.own_gradients[batch]
                part = multiply_as_owner(self._features[rows].T, randomness.matrix[rows].T, share, masked, correction)
            else:
                part = multiply_as_peer(self._masked_features[owner][rows].T, share, randomness.gradients[owner][batch])
            parts.append(part)
        return np.concatenate(parts)

    def apply_step(self, batch: int, steps: Mapping[str, Array]) -> None:
        """Truncate the step, given the others' masked shares of it, and subtract it from the weights."""
        sent = [self._sent, *steps.values()]
        step = self._randomness.cuts.finish(batch, self._step, sent)
        if not self._descent.accumulates:
            self.weights = self.weights - step
            return

        # All batches of an accumulated step see the same weights, which move only after the last.
        self.velocity = self.velocity + step
        if batch + 1 == len(self._batches):
            self.weights = self.weights - self.velocity

    def shrinkage(self, batch: int) -> SoftThreshold:
        """Return this party's side of the L1 proximal step that follows a gradient step."""
        descent = self._descent
        dealt = self._randomness.corrections
        correction = None if dealt is None else (dealt.flips[batch], dealt.products[batch], dealt.sums[batch])

        return SoftThreshold(
            seed=self._randomness.seed,
            correction=correction,
            step=descent.step(batch),
            share=self.weights,
            threshold=descent.threshold(batch),
        )


def _exponential_label(step: int) -> str:
    """Return the label under which the dealer and the parties expand a step's randomness for exponentials."""
    return f"exponentials/{step}"


def top_eigenvalue(columns: Array, batches: Sequence[slice]) -> float:
    """Return the largest eigenvalue of X^T X / n for a party's fixed-point features, maximized over the batches."""
    x = columns / 2.0**FEATURE_BITS
    return max(float(np.linalg.eigvalsh(x[rows].T @ x[rows] / len(x[rows]))[-1]) for rows in batches)
