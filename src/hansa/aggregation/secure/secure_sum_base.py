"""The base of all secure aggregation protocols: settings, input encoding, roster checks and the server's phases.

Client i contributes two integer vectors, which the protocol sums without revealing them:

    codes   w_i * delta_i / C in fixed point, modulo 2^bits (C is the range, w_i <= 1 the client's weight)
    words   1, w_i in fixed point, the :mod:`side values <hansa.aggregation.secure.side_values>`, and the
            :mod:`extra tensors <hansa.aggregation.secure.extra_words>`, modulo 2^64

The range is the clip norm, except as :meth:`SecureSumBase.choose_range` says. The first word of the sum must equal the number
of summands, which detects masks that failed to cancel.

A protocol subclasses :class:`SecureSumBase` and implements the two sides of a round:

- In ``take_part``, a client encodes its input with :meth:`~SecureSumBase.numbers` and receives the server's messages
  from a :class:`ClientInbox`. :func:`check_roster` and :func:`check_consistency` protect it from a malicious server.
- In ``sum_up``, the server runs the protocol's phases on a :class:`ServerRound`, and decodes the sum with
  :meth:`~SecureSumBase.mean`.

The server *excuses* a client by telling it that the round continues without it, so that it stops waiting.
"""

from __future__ import annotations

import math
import struct
from abc import abstractmethod
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from hashlib import sha256
from itertools import chain
from typing import Any, ClassVar, Final, Literal, NamedTuple, NoReturn, TypeAlias, TypeVar, final

import numpy as np

from hansa.aggregation.contributions import make_quorum_error
from hansa.aggregation.secure.extra_words import count_extra_words, decode_extra_words, encode_extra_words
from hansa.aggregation.secure.fidelity import describe_rounding, describe_weights, note_coarse_rounding
from hansa.aggregation.secure.fixed_point import FixedPoint, bound_rounded_norm, pack
from hansa.aggregation.secure.plaintext_input import ROUNDING_LABEL, PlaintextInput, make_dropout, make_plaintext_input
from hansa.aggregation.secure.side_values import (
    count_side_words,
    decode_side_values,
    encode_side_values,
    get_summed_layout,
    locate_statistics,
)
from hansa.aggregation.secure.streamed_input import StreamedInput
from hansa.aggregation.secure.update_encoding import decode_sums, encode_update, stream_update
from hansa.core.capabilities import Requirements, StageFacts, WeightHandling
from hansa.core.extra_tensors import WithExtras
from hansa.core.message import Message
from hansa.core.params import Layout
from hansa.core.party import Party, broadcast, get_secure_sum_emulation
from hansa.core.patterns.phase import gather
from hansa.core.pipeline import Codec, Stage
from hansa.core.protocol import (
    NOTHING,
    Aggregation,
    Collected,
    CollectRequest,
    Excused,
    Numbered,
    RoundContext,
    StageState,
)
from hansa.core.stated_settings import RecordsSettings
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import Terms
from hansa.core.update import Bounded, Discretized, Mean, Update
from hansa.crypto.primitives.key_agreement import check_public_key
from hansa.crypto.secagg.thresholds import MIN_CLIENTS, count_corrupt, count_honest, min_summands
from hansa.errors import ConfigError, IdentityError, MessageError, NonFinite, QuorumNotReached, RunError, SealError

M = TypeVar("M", bound=Numbered)
S = TypeVar("S", Bounded, Discretized)
C = TypeVar("C")
SecureInput: TypeAlias = Bounded | Discretized | WithExtras
"""A client's input: its clipped update, possibly with extra tensors, or its integer codes under distributed DP."""
Take: TypeAlias = Callable[[str, M], str | None]
"""The server's handler of one client's message. It returns the reason if it rejects the message, and else None."""
Enough: TypeAlias = Callable[[], bool]
"""Returns whether a phase may end before all clients have responded."""

SETTINGS_HINT: Final = "the server may have sent that party other settings for this sum"
"""The likely cause if a key's signature is invalid."""
NORM_TOLERANCE: Final = 1e-4
"""The relative tolerance on the clip norm, for float32 rounding error at an honest client."""
_ROUNDING_TAIL: Final = 12.0
"""The tail parameter of the norm bound after stochastic rounding, for a failure probability below 10^-31."""
_MIN_LEVELS: Final = 256
"""The minimum number of quantization levels between 0 and the clip norm."""

# The positions in :attr:`EncodedInput.words`. The side values follow the header.
COUNT_WORD: Final = 0
WEIGHT_WORD: Final = 1
HEADER_WORDS: Final = 2


class EncodedInput(NamedTuple):
    """One client's encoded input, or a sum of such inputs, in modular integers.

    Args:
        words: the client count, the weight, the side values and the extra tensors, ``uint64``.
        codes: the weighted update in fixed point, ``uint32``; or ``uint64`` in a sum of 64 bits.
    """

    words: Array
    codes: Array


class _GroupTotals(NamedTuple):
    """The sums of a round's groups, taken apart for decoding.

    Args:
        vectors: each group's sum of updates with its fixed-point encoding, or with None if it is decoded already.
        side_words: each group's sum of side values, still encoded.
        extra_words: each group's sum of extra tensors, still encoded, with its maximum number of summands.
        weight: the total weight of all clients.
        coarsest_lsb: the largest value that one fixed-point unit has in any group.
        norm_inflation: the factor by which stochastic rounding can increase an update's norm; at least 1.
    """

    vectors: list[tuple[Array, FixedPoint | None]]
    side_words: list[Array]
    extra_words: list[tuple[Array, int]]
    weight: float
    coarsest_lsb: float
    norm_inflation: float


@dataclass(frozen=True)
class SecureSumBase(RecordsSettings, Stage, Aggregation[S, Mean[S]]):
    """Base class of the aggregators that compute a mean by secure aggregation.

    Args:
        max_colluding_fraction: the fraction of the plan's cohort that may collude with the server; at least one client, unless 0.
        bits: the bit width of each coordinate of the sum: 16, 24 or 32.
        weights: ``"uniform"`` or ``"examples"``.
        max_weight: with ``"examples"``, the cap on a client's example count.
    """

    max_colluding_fraction: float = 0.2
    bits: int = 32
    weights: Literal["uniform", "examples"] = "uniform"
    max_weight: float | None = None

    ordering_hint: ClassVar[str] = (
        "the server cannot check an update that it does not see, so each must be clipped first. Put the stage 'clip'"
        " before it, with a clip_norm above the usual L2 norm of an update. Of the compressors, only a linear one such"
        " as 'random_k' may come between them"
    )
    called: ClassVar[str]
    sums_statistics: ClassVar[bool] = True
    """Whether running statistics are averaged, although no clip norm bounds them."""

    def __post_init__(self) -> None:
        if not 0 <= self.max_colluding_fraction < 1:
            raise ConfigError(
                f"{self.called}: max_colluding_fraction must be at least 0 and below 1, not {self.max_colluding_fraction}"
            )
        if self.bits not in (16, 24, 32):
            raise ConfigError(f"{self.called}: bits must be 16, 24 or 32, not {self.bits}")
        if self.weights not in ("uniform", "examples"):
            raise ConfigError(f"{self.called}: weights must be 'uniform' or 'examples', not {self.weights!r}")
        lacks_cap = self.weights == "examples" and self.max_weight is None and not self.can_weight_without_cap
        if lacks_cap or (self.weights == "uniform" and self.max_weight is not None):
            raise ConfigError(
                f"{self.called}: weights = 'examples' needs max_weight (the cap on a client's example count), and"
                " weights = 'uniform' does not accept it"
            )
        if self.max_weight is not None and not 0 < self.max_weight < math.inf:
            raise ConfigError(f"{self.called}: max_weight must be a positive number, not {self.max_weight}")

    @property
    def can_weight_without_cap(self) -> bool:
        """Whether the sum can weight the clients by their examples although it has no ``max_weight``."""
        return False

    @property
    def min_parties(self) -> int:
        """The size of the smallest cohort."""
        return MIN_CLIENTS

    def describe_collusion(self, cohort: int | None) -> str:
        """Return the clause of ``effect`` on how many clients may collude, in a cohort of this size if that is known."""
        fraction = self.max_colluding_fraction
        if not fraction or (cohort or self.min_parties) < MIN_CLIENTS:
            return "provided that no party colludes"
        if cohort is None:  # this much holds in a cohort of any size
            return "even if one party colludes"

        count = count_corrupt(cohort, fraction)
        return f"even if {count} of the {cohort} parties {'colludes' if count == 1 else 'collude'}"

    @property
    def is_secure(self) -> bool:
        """Whether this is secure aggregation."""
        return True

    @property
    def uniform(self) -> bool:
        """Whether all clients have equal weight."""
        return self.weight_cap is None

    @property
    def weight_cap(self) -> float | None:
        """The weight that fills the fixed-point range, and to which larger ones are reduced; None for equal weights."""
        return self.max_weight

    @property
    def side_scale(self) -> float:
        """The factor by which a client's weight, which is at most 1, is multiplied for its scalars and running statistics."""
        return 1.0

    @property
    def code_bits(self) -> int:
        """The bit width in which each coordinate is summed."""
        return self.bits

    def choose_range(self, clip_norm: float) -> float:
        """Return the magnitude of a weighted update that fills the fixed-point range."""
        return clip_norm

    def _fit_range(self, value: SecureInput, context: RoundContext) -> SecureInput:
        """Return a client's input with the fixed-point range as its bound, if that is not its clip norm.

        Raises:
            NonFinite: the weighted update is outside that range.
        """
        if isinstance(value, WithExtras):
            return value._replace(value=self._fit_range(value.value, context))
        if not isinstance(value, Bounded):
            return value

        fixed_point_range = self.choose_range(value.bound)
        if fixed_point_range == value.bound:
            return value

        update = value.update
        layout = context.params.layout
        n_statistics = layout.size - layout.trained
        norm = update.delta.norm(update.delta.shape[0] - n_statistics)
        max_weighted_norm = fixed_point_range * (self.weight_cap or 1.0)
        if update.weight * norm > max_weighted_norm:
            raise NonFinite(
                f"the update has a norm of {norm:.3g}, which at this site's weight is too large for the secure sum",
                remedy="lower the learning rate or scale the data; if such updates are right, give the plan the"
                " stages 'clip', with a clip_norm just above theirs, and 'secure_sum'",
            )

        # Rounding protects nothing. Without a secret seed, a run gives the same bits in a simulation and on nodes, and after
        # any interruption. The weight and the loss only keep the clients' rounding errors independent.
        varying = struct.pack("<qdd", context.round, update.weight, update.scalars.get("loss", 0.0))
        return Bounded(update, fixed_point_range, rounding_seed=sha256(varying).digest())

    def requirements(self) -> Requirements:
        if self.max_weight is not None:
            return Requirements(weight_handling=WeightHandling("reported", is_chosen=True, cap=self.max_weight))

        remedy = f"give {self.called} weights = 'examples'"
        if not self.can_weight_without_cap:
            remedy += ", and the size of the largest site as max_weight"
        return Requirements(weight_handling=WeightHandling("uniform", remedy=remedy))

    def facts(self) -> StageFacts:
        return replace(
            super().facts(),
            min_parties=self.min_parties,
            max_colluding_fraction=self.max_colluding_fraction,
            max_weight=self.max_weight,
            weighting=self.weighting,
            make_plaintext_input=self.make_plaintext_input,
            describe_collusion=self.describe_collusion,
            describe_rounding=self.describe_rounding,
        )

    @property
    def needs_synchronous_rounds(self) -> bool:
        """Whether all updates must come from one synchronous round."""
        return True

    @property
    def coded(self) -> tuple[type[Message], ...]:
        """The message classes that carry compressed updates."""
        return self.messages

    @property
    def signed(self) -> bool:
        """Whether the clients verify each other's signatures."""
        return True

    def honest(self, contributions: int) -> int:
        """Return the minimum number of honest clients among ``contributions``."""
        return count_honest(contributions, max(contributions, self.min_parties), self.max_colluding_fraction)

    def count_honest(self, context: RoundContext) -> int:
        """Return the minimum number of honest clients in this round's sum."""
        return count_honest(context.quorum, context.cohort, self.max_colluding_fraction)

    def min_summands(self, occasion: RoundContext) -> int:
        """Return the minimum size of a sum that a client joins: the quorum, and enough for two honest updates."""
        return max(occasion.quorum, self.min_parties, min_summands(occasion.cohort, self.max_colluding_fraction))

    def summands(self, cohort: int) -> int:
        """Return the maximum number of clients in one sum, for a cohort of this size."""
        return cohort

    def check(self, terms: Terms, *, before: Sequence[Any] = ()) -> None:
        """Check that the settings suit the stages ``before`` and the plan's cohort size."""
        has_codec = any(isinstance(stage, Codec) for stage in before)
        if has_codec and (self.bits < 32 or not self.uniform):
            raise ConfigError(f"{self.called}: noised or encoded updates need bits = 32 and weights = 'uniform'")

        cohort = len(terms.named) if terms.named is not None else terms.cohort
        if cohort is not None and cohort < self.min_parties:
            raise ConfigError(
                f"{self.called}: a cohort of {cohort} reveals too much about each client; use at least {MIN_CLIENTS}"
            )

        max_summands = self.summands(cohort or MIN_CLIENTS)
        if has_codec and cohort is not None and cohort > max_summands:
            raise ConfigError(
                f"{self.called}: distributed DP needs a single sum; lower the cohort to {max_summands} or less"
            )

        levels = FixedPoint(self.bits, max_summands).steps
        if levels < _MIN_LEVELS:
            raise ConfigError(
                f"{self.called}: {self.bits} bits leave only {levels} quantization levels for each of {cohort} clients;"
                f" set bits = {self.bits + 8}"
            )

    def admit(self, parties: Sequence[str]) -> None:
        """Check that the run has enough parties for a sum to hide each one's contribution."""
        if len(parties) < self.min_parties:
            raise ConfigError(
                f"{self.called} needs at least {self.min_parties} sites, and the run has {len(parties)}: in a smaller sum"
                " each could work out the other's contribution. Add sites, or end with 'mean' if the server is trusted"
            )

    @property
    def weighting(self) -> str:
        """How the clients' weights differ from those of ``mean()``."""
        return describe_weights(self.weight_cap)

    def describe_rounding(self, cohort: int | None, before: Sequence[Any]) -> str:
        """Return the bound on the rounding error of the mean, after the client stages ``before``."""
        return describe_rounding(self.code_bits, cohort, self.weight_cap, before, self.choose_range)

    @abstractmethod
    async def take_part(self, me: Party, answers: ClientInbox, occasion: RoundContext, value: SecureInput) -> None:
        """Run the client's side of one round.

        Raises:
            ExcusedFromRound: the round continues without this client.
        """

    @abstractmethod
    async def sum_up(self, steps: ServerRound) -> Collected[Mean[S]]:
        """Run the server's side of one round."""

    async def contribute(self, me: Party, to: str, context: RoundContext, value: S, state: StageState) -> StageState:
        if self.is_emulated_directly(me):
            await self._send_plaintext(me, to, context, value)
            return NOTHING

        fitted = self._fit_range(value, context)
        with suppress(ExcusedFromRound):
            await self.take_part(me, ClientInbox(me, to, context), context, fitted)
        return NOTHING

    def is_emulated_directly(self, me: Party) -> bool:
        """Return whether this run is a simulation that replaces the protocol by one plaintext message per client."""
        return get_secure_sum_emulation(me) == "direct"

    def make_plaintext_input(
        self, context: RoundContext, value: SecureInput, secret: Callable[[str, int], bytes]
    ) -> PlaintextInput:
        """Return a client's only message in the direct emulation; ``secret`` is its :meth:`Party.secret`."""
        fitted = self._fit_range(value, context)
        return make_plaintext_input(context, fitted, self.weight_cap, secret(ROUNDING_LABEL, context.round))

    async def _send_plaintext(self, me: Party, to: str, context: RoundContext, value: SecureInput) -> None:
        """Run the client's side of the direct emulation."""
        try:
            message = self.make_plaintext_input(context, value, me.secret)
        except Exception as error:
            await me.send(to, make_dropout(context.round, error))
            raise
        await me.send(to, message)

    async def collect(self, me: Party, request: CollectRequest, state: StageState) -> Collected[Mean[S]]:
        return await self.collected(me, request, self.sum_up)

    async def collected(
        self,
        me: Party,
        gathering: CollectRequest,
        sum_up: Callable[[ServerRound], Awaitable[C]],
        *,
        grouped: bool = False,
    ) -> C:
        """Validate the request and run the server program ``sum_up``; if it fails, excuse all clients.

        With ``grouped``, ``sum_up`` enforces the minimum size of each group's sum itself.

        Raises:
            ConfigError: the round's updates cannot be aggregated securely.
        """
        context = gathering.occasion
        is_unbounded = gathering.bound is None and gathering.dtype != "int64"  # exact integers need no clipping
        if context is None or is_unbounded:
            raise ConfigError(f"{self.called}: needs synchronous rounds and clipped updates")

        has_changing_statistics = gathering.statistics > 0 and not context.still
        if has_changing_statistics and not self.sums_statistics:
            raise ConfigError(f"{self.called}: clipping does not bound the model's running statistics; keep them local")

        min_quorum = 0
        if not grouped:  # clients would reject a smaller sum
            min_quorum = min_summands(context.cohort, self.max_colluding_fraction)
            gathering = replace(gathering, quorum=max(gathering.quorum, min_quorum))

        try:
            return await sum_up(
                ServerRound(me, gathering, context, min_size=self.min_summands(context), min_quorum=min_quorum)
            )
        except RunError:
            await broadcast(me, gathering.invited, Excused(context.round))
            raise

    def numbers(
        self,
        value: SecureInput,
        parties: int,
        scalars: Sequence[str],
        rounding: bytes,
        layout: Layout | None = None,
    ) -> EncodedInput:
        """Encode a client's input for a sum of at most ``parties`` summands.

        Args:
            value: the client's input.
            parties: the maximum number of summands.
            scalars: the names of the scalars that are averaged alongside the update.
            rounding: a secret 32-byte seed for stochastic rounding, used for this vector only.
            layout: the model's layout, if its running statistics are averaged.

        Raises:
            NonFinite: the value contains NaN or infinity, or a scalar that the algorithm needs is out of range.
        """
        if isinstance(value, WithExtras):
            words, codes = self.numbers(value.value, parties, scalars, rounding, layout)
            extra_words = encode_extra_words(value.extras, parties, rounding)
            return EncodedInput(np.concatenate([words, extra_words]), codes)

        if isinstance(value, Discretized):
            words = np.array([1, encode_weight(1.0, parties)], "<u8")
            return EncodedInput(words, value.codes.array.astype(np.int32).view(np.uint32))

        codes = self._encode_codes(encode_update, value, parties, rounding, layout)
        return EncodedInput(self._encode_words(value.update, parties, scalars, rounding, layout), codes)

    def stream_numbers(
        self, value: Bounded, parties: int, scalars: Sequence[str], rounding: bytes, layout: Layout | None
    ) -> StreamedInput:
        """Return the result of :meth:`numbers` with codes that are computed only when they are read."""
        iterate_codes = self._encode_codes(stream_update, value, parties, rounding, layout)
        words = self._encode_words(value.update, parties, scalars, rounding, layout)
        return StreamedInput(words, value.update.delta.shape[0], FixedPoint(self.code_bits, parties), iterate_codes)

    def _encode_codes(
        self,
        encode: Callable[[Tensor, float, int, FixedPoint, bytes], C],
        value: Bounded,
        parties: int,
        rounding: bytes,
        layout: Layout | None,
    ) -> C:
        """Return the codes of a client's weighted update, in the form that ``encode`` gives them."""
        n_statistics = 0 if layout is None else layout.size - layout.trained
        factor = self._normalize_weight(value.update) / value.bound
        encoding = FixedPoint(self.code_bits, parties)
        return encode(value.update.delta, factor, n_statistics, encoding, value.rounding_seed or rounding)

    def _encode_words(
        self, update: Update, parties: int, scalars: Sequence[str], rounding: bytes, layout: Layout | None
    ) -> Array:
        """Return a client's count, weight and side values."""
        weight = self._normalize_weight(update)
        side_words = encode_side_values(update, weight * self.side_scale, scalars, layout, parties, rounding)
        header = np.array([1, encode_weight(weight, parties)], np.int64).astype("<u8")
        return np.concatenate([header, side_words])

    def _normalize_weight(self, update: Update) -> float:
        """Return a client's weight w_i, which is at most 1."""
        return 1.0 if self.weight_cap is None else min(update.weight / self.weight_cap, 1.0)

    def mean(self, steps: ServerRound, sums: Iterable[tuple[EncodedInput, int]], count: int) -> Mean[S]:
        """Decode the sums of one or more groups into their overall mean, and note in ``steps`` if it is too coarse.

        Args:
            steps: the server's round.
            sums: each sum with the maximum number of summands that :meth:`numbers` was given.
            count: the total number of clients in the sums.
        """
        request = steps.request
        assert request.bound is not None

        fixed_point_range = self.choose_range(request.bound)
        totals = self._split_sums(steps, sums, fixed_point_range)
        weight = totals.weight
        if not weight > 0:
            raise steps.abort("the clients' weights do not add up to a positive number")

        # Central DP divides by the planned cohort size (`fixed`), so that its sensitivity is constant.
        divisor = float(request.cohort) if request.fixed else weight
        # 16-bit models are held in float32, as their plain mean is.
        dtype = "float64" if request.dtype == "float64" else "float32"
        delta = decode_sums(totals.vectors, fixed_point_range / divisor, dtype)

        if not request.fixed:  # DP noise follows, and would not cover a note about the exact mean
            # Each of the `count` independent roundings has a standard deviation of at most half an LSB.
            rounding_std = math.sqrt(count) * totals.coarsest_lsb / (2 * weight)
            model = steps.context.params
            steps.notes |= note_coarse_rounding(
                delta=delta[: delta.size - request.statistics],
                params=model.flat[: model.layout.trained],
                std=rounding_std,
                bits=self.code_bits,
                bound=request.bound,
                mean_weight=weight / count,
            )

        # No clip norm bounds the running statistics, so they were summed among the side values.
        scalars, statistics = decode_side_values(totals.side_words, weight * self.side_scale, steps.scalars)
        delta[locate_statistics(steps.layout)] = statistics

        try:
            extras = decode_extra_words(request.extras, totals.extra_words, count)
        except MessageError as error:
            raise steps.abort(str(error)) from None

        client_weight = 1.0 / divisor if self.uniform else None
        return Mean(
            delta=delta,
            weight=weight * (self.weight_cap or 1.0),  # the clients divided their weights by the cap
            count=count,
            scalars=scalars,
            bound=request.bound * totals.norm_inflation,
            share=client_weight,
            extras=extras,
        )

    def _split_sums(
        self, steps: ServerRound, sums: Iterable[tuple[EncodedInput, int]], clip_norm: float
    ) -> _GroupTotals:
        """Split each group's sum into its updates, side values and weight, and bound the effects of rounding."""
        request = steps.request
        vectors: list[tuple[Array, FixedPoint | None]] = []
        side_words = []
        extra_words = []
        first_extra_word = steps.n_words - count_extra_words(request.extras)
        weight = 0.0
        coarsest_lsb = 0.0
        norm_inflation = 1.0

        for (words, codes), max_summands in sums:
            weight += float(words[WEIGHT_WORD].astype(np.int64)) / word_scale(max_summands)
            side_words.append(words[HEADER_WORDS:first_extra_word])
            extra_words.append((words[first_extra_word:], max_summands))

            if request.read is not None:  # a DP mechanism's codec decodes its own codes
                decoded = request.read({"sum": Tensor(codes.view(np.int32))}, steps.round)
                vectors.append((decoded.array, None))
            else:
                encoding = FixedPoint(self.code_bits, max_summands)
                vectors.append((codes, encoding))
                coarsest_lsb = max(coarsest_lsb, clip_norm / encoding.steps)

                # Stochastic rounding can increase an update's norm, and with it the sensitivity of the sum.
                rounded_norm = bound_rounded_norm(encoding.steps, request.size, _ROUNDING_TAIL)
                norm_inflation = max(norm_inflation, rounded_norm / encoding.steps)

        return _GroupTotals(
            vectors=vectors,
            side_words=side_words,
            extra_words=extra_words,
            weight=weight,
            coarsest_lsb=coarsest_lsb,
            norm_inflation=norm_inflation,
        )


def word_scale(parties: int) -> float:
    """Return the fixed-point scale of the 64-bit words in a sum of ``parties`` summands."""
    return 2.0**62 / parties


def encode_weight(weight: float, parties: int) -> int:
    """Return the word that carries a client's weight, at most 1, in a sum of ``parties`` summands."""
    return round(weight * word_scale(parties))


def validate_masked(vector: Tensor, numbers: bytes, total: EncodedInput, bits: int) -> str | None:
    """Return the reason why a packed vector and its metadata words cannot be added to ``total``, or None if they can."""
    packed_dtype = pack(total.codes[:0], bits).dtype  # Packing no codes is a cheap way to learn the dtype.
    packed_bytes = total.codes.size * bits // 8
    packed_size = packed_bytes // packed_dtype.itemsize
    if vector.dtype != packed_dtype or vector.shape != (packed_size,):
        return f"a masked vector of dtype {vector.dtype} and shape {vector.shape}"
    if len(numbers) != total.words.nbytes:
        return f"masked metadata of {len(numbers)} bytes"
    return None


class ExcusedFromRound(Exception):
    """The round continues without this client."""


@final
class ClientInbox:
    """Receives the server's messages for one client, until the round's deadline."""

    def __init__(self, me: Party, aggregator: str, occasion: RoundContext) -> None:
        self.aggregator = aggregator
        self._me = me
        self._round = occasion.round
        self._deadline = me.now() + occasion.seconds

    async def next(self, kind: type[M], *others: type[M]) -> M:
        """Receive this round's next message of type ``kind``, or of one of the ``others``.

        Raises:
            ExcusedFromRound: the server excused this client.
            DeadlineExpired: the round has ended.
        """
        kinds: Any = (kind, *others, Excused)
        message: M | Excused
        while True:
            timeout = self._deadline - self._me.now()
            _, message = await self._me.recv(kinds, within=timeout, sender=self.aggregator)
            if message.round < self._round:  # delayed or duplicated
                continue
            if isinstance(message, Excused):
                raise ExcusedFromRound
            return message


def check_roster(
    me: Party,
    context: RoundContext,
    label: str,
    names: Sequence[str],
    signatures: Sequence[bytes],
    keys: Sequence[Sequence[bytes]],
    local_keys: Sequence[bytes],
    min_size: int,
    group: Collection[str] | None = None,
    *,
    trusts_server: bool = False,
) -> None:
    """Validate the key roster that the server sent to a client.

    Args:
        me: the client.
        context: the round context, which each signature covers.
        label: the signatures' domain separation label.
        names, signatures: the clients, and each one's signature on its keys.
        keys: one column per key type, with one key per client.
        local_keys: this client's public keys.
        min_size: the minimum roster size that the plan allows.
        group: the only clients allowed in the roster; None for all parties in this client's role.
        trusts_server: check only the roster's size, as in an emulated sum, whose server is the simulator's own.

    Raises:
        RunError: the roster does not give this client the protection that the plan specifies.
    """

    def reject(reason: str) -> NoReturn:
        raise RunError(f"key roster rejected: {reason}", party=me.name, round=context.round)

    count = len(names)
    role_members = next(role for role in me.roster.values() if me.name in role)
    if any(len(column) != count for column in (signatures, *keys)):
        reject("the lists of names and keys differ in length")

    min_count = max(min_summands(context.cohort, 0.0), min_size)
    if count < min_count:
        reject(f"{count} clients are fewer than the plan requires ({min_count})")
    if trusts_server:
        return

    distinct_keys = set(chain(*keys))
    if len(set(names)) < count or len(distinct_keys) < len(keys) * count:
        reject("duplicate name or key")

    local_entry = (me.name, *local_keys)
    if local_entry not in zip(names, *keys, strict=True):
        reject("this client's own keys are missing")

    for name, signature, *client_keys in zip(names, signatures, *keys, strict=True):
        if name not in role_members:
            reject(f"'{name}' is not a party in this role")
        if group is not None and name not in group:
            reject(f"'{name}' belongs to another group")
        try:
            me.verify(name, label, context.binding() + b"".join(client_keys), signature)
        except IdentityError:
            reject(f"'{name}' did not sign these keys for this round and model; {SETTINGS_HINT}")


def check_consistency(
    me: Party,
    round: int,
    label: str,
    statement: bytes,
    signatures: dict[str, bytes],
    signers: Iterable[str],
    threshold: int,
) -> None:
    """Run SecAgg's consistency check: at least ``threshold`` of ``signers`` must have signed ``statement``.

    Raises:
        RunError: too few signatures are valid.
    """
    allowed = frozenset(signers)
    count = 0
    # An invalid signature is skipped, and none is verified once the threshold is reached.
    for name, signature in signatures.items():
        if name in allowed and count < threshold:
            with suppress(IdentityError):
                me.verify(name, label, statement, signature)
                count += 1

    if count < threshold:
        raise RunError(
            f"consistency check failed: {count} clients signed the same survivor list, {threshold} are required;"
            " the server sent them different lists",
            party=me.name,
            round=round,
        )


@final
class ServerRound:
    """The server's side of one round, as a sequence of timed phases.

    A protocol runs each phase with one of three methods, which differ in what a dropout means:

    - :meth:`run_phase` continues without the dropouts, and excuses them.
    - :meth:`require_all` aborts the round.
    - :meth:`confirm` is for phases after the inputs were summed, which only need enough responses.

    Args:
        me: the server.
        request: the collect request.
        context: the round context.
        min_size: the size of the smallest sum that a client joins.

    Attributes:
        quorum: the number of clients that every phase needs.
        refused: why each client was rejected. Every phase adds to it.
        notes: remarks for the round's record, by topic, which :meth:`SecureSumBase.mean` adds.
        scalars: the names of the scalars among the side values.
        layout: the model's layout if its running statistics are among the side values, else None.
        n_words: the length of :attr:`EncodedInput.words` in this round.
    """

    def __init__(
        self, me: Party, request: CollectRequest, context: RoundContext, *, min_size: int = 0, min_quorum: int = 0
    ) -> None:
        self.quorum = max(request.quorum, min_summands(context.cohort, 0.0))
        self._min_quorum = max(min_quorum, min_summands(context.cohort, 0.0))  # whatever the plan's quorum is
        self._min_size = max(min_size, self.quorum)
        self.me = me
        self.request = request
        self.context = context
        self.round = context.round
        self.refused: dict[str, str] = {}
        self.notes: dict[str, str] = {}

        # A DP mechanism's codec carries no scalars, because its noise would not cover them.
        self.scalars = context.scalars if request.read is None else ()
        self.layout = get_summed_layout(context) if request.read is None else None
        self.n_words = HEADER_WORDS + count_side_words(self.scalars, self.layout) + count_extra_words(request.extras)
        self._start_time = me.now()
        self._used_keys: set[bytes] = set()

    async def run_phase(
        self,
        end: float,
        kind: type[M] | tuple[type[M], ...],
        waiting: Sequence[str],
        take: Take[M],
        enough: Enough | None = None,
        *,
        has_threshold: Callable[[Sequence[str]], bool] = lambda _: True,
    ) -> list[str]:
        """Run one phase: return the clients that responded, in the order of ``waiting``, and excuse the others.

        Args:
            end: the phase's deadline, as a fraction of the round.
            kind, waiting, take, enough: see :func:`~hansa.core.patterns.phase.gather`.
            has_threshold: whether the protocol can finish with these clients, given that they are a quorum. If so, the
                phase does not wait for offline clients.

        Raises:
            QuorumNotReached: too few clients responded.
        """

        def has_quorum(names: Sequence[str]) -> bool:
            return len(names) >= self._min_size and has_threshold(names)

        arrived = await self.answers(end, kind, waiting, take, enough, late=self._excuse, has_quorum=has_quorum)
        responders = frozenset(arrived)
        names = [name for name in waiting if name in responders]
        dropouts = [name for name in waiting if name not in responders]

        await broadcast(self.me, dropouts, Excused(self.round))
        self.require(names, self.quorum)

        return names

    async def require_all(self, end: float, kind: type[M], waiting: Sequence[str], take: Take[M]) -> None:
        """Run a phase that tolerates no dropout; see :meth:`run_phase`."""
        # No subset reaches the threshold, so the phase also waits for the clients that are offline.
        names = await self.run_phase(end, kind, waiting, take, has_threshold=lambda _: False)
        self.require(names, len(waiting))

    async def confirm(self, end: float, kind: type[M], waiting: Sequence[str], take: Take[M], enough: Enough) -> None:
        """Receive responses until ``enough`` holds. A client that drops out in such a phase remains in the sum.

        Raises:
            QuorumNotReached: the phase timed out first.
        """
        names = await self.answers(end, kind, waiting, take, enough)
        if not enough() and len(names) < len(waiting):
            raise self._make_quorum_error(list(names), self.request.quorum)

    async def answers(
        self,
        end: float,
        kind: type[M] | tuple[type[M], ...],
        waiting: Sequence[str],
        take: Take[M],
        enough: Enough | None,
        *,
        late: Callable[[str, int], Awaitable[None]] | None = None,
        has_quorum: Callable[[Sequence[str]], bool] | None = None,
    ) -> Sequence[str]:
        """Return the clients that responded, in arrival order; the arguments are those of :meth:`run_phase`."""
        arrived = await gather(
            self.me,
            kind,
            waiting,
            round=self.round,
            until=self.get_deadline(end),
            take=take,
            enough=enough,
            late=late,
            has_quorum=has_quorum,
        )
        self.refused |= arrived.refused
        return arrived.parties

    def get_deadline(self, end: float) -> float:
        """Return the time on the server's clock at which the fraction ``end`` of the round has passed."""
        return self._start_time + end * (self.request.deadline - self._start_time)

    def get_elapsed_fraction(self) -> float:
        """Return the fraction of the round that has passed."""
        return (self.me.now() - self._start_time) / (self.request.deadline - self._start_time)

    async def _excuse(self, name: str, round: int) -> None:
        """Release a client that a repeated invitation left waiting in an earlier round, so that it can join this one."""
        await self.me.send(name, Excused(round))

    def validate_keys(
        self, sender: str, label: str, signed: bytes, signature: bytes, keys: Sequence[bytes]
    ) -> str | None:
        """Return the reason to reject a client's public keys, or None after recording them as used.

        Every other client would reject a roster with an invalid key, so the server excludes only its sender.

        Args:
            sender: the client.
            label, signed, signature: the domain separation label, the signed bytes and the signature.
            keys: the public keys.
        """
        try:
            self.me.verify(sender, label, signed, signature)
        except IdentityError as error:
            return f"{error}; {SETTINGS_HINT}"

        try:
            for key in keys:
                check_public_key(key)
        except SealError as error:
            return str(error)

        unused_keys = set(keys) - self._used_keys
        if len(unused_keys) < len(keys):
            return "duplicate public key"

        self._used_keys.update(keys)
        return None

    def require(self, names: list[str], min_size: int) -> None:
        """Check that enough clients remain.

        Raises:
            QuorumNotReached: fewer than ``min_size`` remain.
        """
        if len(names) < min_size:
            # The protocol's threshold can exceed the plan's quorum, and is then the number that was missed.
            raise self._make_quorum_error(names, max(self.request.quorum, min_size))

    def _make_quorum_error(self, names: list[str], quorum: int) -> QuorumNotReached:
        """Build the error for a phase in which only ``names`` responded, where ``quorum`` were needed."""
        responders = {*names, *self.refused}
        dropouts = {name: 0 for name in self.request.invited if name not in responders}
        min_quorum = quorum if quorum > self.request.quorum else self._min_quorum
        request = replace(self.request, quorum=quorum)
        return make_quorum_error(self.me, request, names, dropouts, self.refused, min_quorum=min_quorum)

    def abort(self, reason: str) -> QuorumNotReached:
        """Build the error for a sum that cannot be recovered."""
        return QuorumNotReached(f"secure aggregation failed: {reason}", party=self.me.name, round=self.round)
