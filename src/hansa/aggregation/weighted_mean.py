"""FedAvg's weighted mean, sum_i w_i delta_i / sum_i w_i, of updates that are sent in plaintext.

Source: McMahan et al., "Communication-Efficient Learning of Deep Networks from Decentralized Data", AISTATS 2017,
algorithm 1, the server's last line.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from typing import Any, ClassVar, Final, Literal, TypeVar, cast, final

import numpy as np

from hansa.aggregation.contributions import (
    MAX_WEIGHT,
    Coded,
    Contribution,
    Weights,
    collect_contributions,
    send_contribution,
)
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import Requirements, StageFacts, WeightHandling
from hansa.core.extra_tensors import SizedExtra
from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.pipeline import Stage
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.protocol import NOTHING, Aggregation, Collected, CollectRequest, RoundContext, StageState, Withdraw
from hansa.core.tensor import AcceleratorRows, Array, Rows, SupportsAsyncSum, all_finite
from hansa.core.update import Bounded, Encoded, Mean, Randomized, Update
from hansa.errors import ConfigError, NonFinite, nearest

THREAT_MODEL: Final = ThreatModel(
    "The server sees each client's update, weight and scalars; no other party does. Use it with a trusted server, or"
    " after a stage that protects the updates."
)

U = TypeVar("U", Update, Bounded, Randomized, Encoded[Update], Encoded[Bounded], Encoded[Randomized])

_MAX_IN_FLIGHT: Final = 4
"""The maximum number of partial sums in flight in other processes; each holds its rows in memory until it finishes."""
_BLOCK: Final = 131_072
"""Elements weighted per block, so that the products stay in the CPU cache."""


@final
@dataclass(frozen=True)
class WeightedMean(Stage, Aggregation[U, Mean[U]]):
    """The weighted mean of plaintext updates. See :func:`mean`."""

    weights: Weights = "examples"

    called: ClassVar[str] = "mean"
    ordering_hint: ClassVar[str] = "a mean combines individual updates, once"

    effect: ClassVar[str] = "averages by {weights}; the server sees every party's update in the clear"

    def __post_init__(self) -> None:
        coerce_fields(self)
        if isinstance(self.weights, Mapping) and self.weights:
            for party, weight in self.weights.items():
                is_number = isinstance(weight, int | float) and not isinstance(weight, bool)
                if not is_number or not 0 < weight <= MAX_WEIGHT:
                    raise ConfigError(f"mean: the weight of {party!r} must be a number above 0, not {weight!r}")
        elif self.weights not in ("examples", "uniform"):
            raise ConfigError(
                "mean: weights must be 'examples', 'uniform' or a number for each party such as"
                f" {{'north': 0.4, 'south': 0.6}}, not {self.weights!r}"
            )

    @property
    def messages(self) -> tuple[type[Message], ...]:
        """The message classes that the clients send to the aggregator."""
        return (Contribution, Withdraw)

    @property
    def coded(self) -> tuple[type[Message], ...]:
        """The message classes that carry compressed updates."""
        return (Coded, Withdraw)

    @property
    def answers(self) -> tuple[type[Message], ...]:
        """The message classes that the aggregator sends to the clients."""
        return ()

    @property
    def uniform(self) -> bool:
        """Whether all clients have equal weight."""
        return self.weights == "uniform"

    @property
    def carries_extras(self) -> bool:
        return True

    def requirements(self) -> Requirements:
        if self.weights == "examples":
            return Requirements(weight_handling=WeightHandling("reported"))

        applies: Literal["uniform", "listed"] = "uniform" if self.uniform else "listed"
        return Requirements(weight_handling=WeightHandling(applies, is_chosen=True, remedy="remove weights from mean"))

    def facts(self) -> StageFacts:
        return replace(super().facts(), has_listed_weights=isinstance(self.weights, Mapping))

    def admit(self, parties: Sequence[str]) -> None:
        if isinstance(self.weights, str):
            return

        missing = [party for party in parties if party not in self.weights]
        if missing:
            raise ConfigError(
                f"mean: weights has no weight for {len(missing)} of {len(parties)} parties, the first is {missing[0]!r}"
                f" ({nearest(missing[0], self.weights)}); give each party one"
            )

    async def contribute(self, me: Party, to: str, context: RoundContext, value: U, state: StageState) -> StageState:
        await send_contribution(me, to, context, value)
        return NOTHING

    async def collect(self, me: Party, request: CollectRequest, state: StageState) -> Collected[Mean[U]]:
        # Before a DP mechanism the divisor is the plan's cohort size, so with uniform weights each client's share is known.
        client_weight = 1.0 / request.cohort if request.fixed and self.uniform else None

        summation = Summation(request.invited)
        extra_sums = {extra.name: Summation(request.invited) for extra in request.extras}
        arrived = await collect_contributions(
            me, request, self.weights, summation, add_rows=summation.add_rows, extra_sinks=extra_sums
        )
        if summation.model is not None:
            return Collected(summation.model, list(arrived.parties), arrived.refused)

        if not arrived.parties:  # an empty sum is zero, and the DP noise hides that it is empty
            zeros = np.zeros(request.size, "float64" if request.dtype == "float64" else "float32")
            empty: Mean[U] = Mean(
                delta=zeros, weight=0.0, count=0, scalars={}, bound=request.bound, share=client_weight
            )
            return Collected(empty, [], arrived.refused)

        fixed_cohort = request.cohort if request.fixed else None
        average: Mean[U] = summation.mean(request.bound, fixed_cohort)
        extras = {extra.name: _reduce_extra(extra, extra_sums[extra.name]) for extra in request.extras}
        return Collected(replace(average, share=client_weight, extras=extras), list(arrived.parties), arrived.refused)


def _reduce_extra(extra: SizedExtra, summation: Summation) -> Array:
    """Return the sum or mean of an extra tensor, in its shape."""
    divisor = 1 if extra.declared.reduce == "sum" else None  # None divides by the total weight
    return summation.mean(bound=None, cohort=divisor).delta.reshape(extra.shape)


def mean(weights: Weights = "examples") -> Aggregation[U, Mean[U]]:
    """Average the clients' updates, weighted by example count, uniformly, or by explicit weights.

    *Guarantees*:

    - The result is ``sum(w_i * delta_i) / sum(w_i)`` over the contributors. Each scalar is averaged in the same way,
      over the contributors that sent it.
    - Updates are added in invitation order, so over a network the result depends, bit for bit, only on who contributed
      and not on arrival order.
    - A contribution is rejected, and its sender named, if it has the wrong length or dtype, a weight outside
      (0, 2^53], a non-finite value, or a norm above the plan's clip norm or above 1e19 (which no training reaches, and
      which would overflow the sum).
    - Before a DP mechanism, the sum is divided by the plan's expected cohort size, so one client contributes at most
      ``1 / cohort`` of its update.

    Args:
        weights: ``"examples"``: each client's example count, or the sum of its sample weights if it has any.
            ``"uniform"``: equal weights. ``{"north": 0.4, "south": 0.6}``: a positive weight per client; only the
            ratios matter.
    """
    return WeightedMean(weights)


class _Batch:
    """A simulator batch whose rows are still arriving, with each row's coefficient in the sum."""

    __slots__ = ("coefficients", "remaining", "rows")

    def __init__(self, rows: Rows) -> None:
        self.rows = rows
        self.coefficients = [0.0] * rows.count
        self.remaining = rows.count


@final
class Summation:
    """A streaming, deterministic weighted sum that releases each contribution as early as possible.

    For each response, the caller calls :meth:`add` if it is valid, and then always :meth:`settled`. It calls
    :meth:`mean` once, at the end. A contribution's *coefficient* is its weight times its staleness factor. It reaches
    the total in one of two ways:

    - An ordinary array waits until all clients before it in invitation order have responded, so the result does not
      depend on arrival order. While all coefficients are equal, arrays are added unscaled and their sum is scaled once.
      From the first different coefficient on, each array is scaled individually.
    - A simulator trains many clients as one batch, and each update is then only a reference to a row of that batch.
      Just its coefficient is recorded. The batch computes the weighted sum of its rows, possibly in another process,
      when its last row arrives, or at the end. The sums of batches on an accelerator are added up there.

    Overflow is ignored while summing, because :meth:`mean` checks the result.

    Args:
        invited: the clients, in summation order.

    Attributes:
        model: the contribution of a single client that sent its model. It bypasses the sum, whose weighting would round.
    """

    def __init__(self, invited: Mapping[str, int]) -> None:
        self.model: Mean[Any] | None = None

        # The clients whose arrays have not been added yet, in summation order.
        self._order = deque(invited)

        # The message, weight and factor of each array that waits for its turn; None if the response was rejected.
        self._buffered: dict[str, tuple[Contribution, float, float] | None] = {}

        # Each contribution's weight and scalars, in summation order.
        self._reports: list[tuple[float, Mapping[str, float]]] = []

        # The incomplete simulator batches, by the id() of their rows.
        self._batches: dict[int, _Batch] = {}

        # Partial sums in flight in other processes, in summation order.
        self._pending: deque[Callable[[], Array]] = deque()

        # The unscaled sum of the arrays so far, while all have the same coefficient. It is not yet part of the total.
        self._unscaled: Array | None = None
        self._common_coefficient = 0.0
        self._coefficients_differ = False

        self._total: Array | None = None

        # The sum of the batches that are on an accelerator. It is not yet part of the total.
        self._accelerator_total: AcceleratorRows | None = None

        # Aliases the total if nothing else references it, so that the mean can be computed in place.
        self._owned_total: Array | None = None

    def add(self, sender: str, message: Contribution, weight: float, factor: float) -> None:
        """Record a valid contribution. An ordinary array is only buffered here, and is summed by :meth:`settled`."""
        delta = message.delta
        if message.is_model:
            self.model = Mean(delta.array.copy(), weight, 1, dict(message.scalars), is_model=True)
            return

        rows = delta.rows
        if rows is None:
            self._buffered[sender] = (message, weight, factor)
            return

        self._reports.append((weight, message.scalars))
        batch = self._batches.get(id(rows)) or self._open_batch(rows)
        batch.coefficients[delta.index] += weight * factor * delta.scale
        batch.remaining -= 1
        if not batch.remaining:
            self._sum_batch(id(rows))

    def add_rows(self, messages: Sequence[Contribution], weights: Sequence[float]) -> None:
        """Add contributions that are distinct rows of one batch, as :meth:`add` does with a factor of 1."""
        rows = messages[0].delta.rows
        assert rows is not None
        batch = self._batches.get(id(rows)) or self._open_batch(rows)
        coefficients = batch.coefficients
        for message, weight in zip(messages, weights, strict=True):
            coefficients[message.delta.index] += weight * message.delta.scale

        self._reports += zip(weights, [message.scalars for message in messages], strict=True)
        batch.remaining -= len(messages)
        if not batch.remaining:
            self._sum_batch(id(rows))

    def _open_batch(self, rows: Rows) -> _Batch:
        batch = _Batch(rows)
        self._batches[id(rows)] = batch
        return batch

    def settled(self, sender: str, used: bool) -> None:
        """Add the buffered arrays that are next in order, skipping a client whose response was rejected."""
        if not used:
            self._buffered[sender] = None
        if self._order and self._order[0] in self._buffered:
            self._add_ready_arrays()

    def mean(self, bound: float | None, cohort: int | None = None) -> Mean[Any]:
        """Return the weighted mean of all contributions, or their sum divided by ``cohort``.

        Raises:
            NonFinite: the sum overflowed.
        """
        # The clients that never responded no longer hold up the arrays behind them.
        self._order = deque([name for name in self._order if name in self._buffered])
        self._add_ready_arrays()

        # Move everything that is still outside the total into it.
        for key in list(self._batches):
            self._sum_batch(key)
        self._flush_unscaled()
        self._drain(max_pending=0)
        if self._accelerator_total is not None:
            self._add_batch_sum(self._accelerator_total.row(0, 1.0))
            self._owned_total = self._total

        assert self._total is not None
        weight, scalars = average_scalars(self._reports)
        divisor = cohort or weight
        with np.errstate(over="ignore", invalid="ignore"):
            delta = np.multiply(self._total, self._total.dtype.type(1.0 / divisor), out=self._owned_total)

        if not all_finite(delta):
            raise NonFinite(
                "the mean of finite updates overflowed", remedy="clip the updates or lower the learning rate"
            )

        return Mean(delta, weight, len(self._reports), scalars, bound)

    @np.errstate(over="ignore", invalid="ignore")
    def _add_ready_arrays(self) -> None:
        """Add the buffered arrays up to the first client in the order that has not responded."""
        order = self._order
        buffered = self._buffered
        while order and order[0] in buffered:
            entry = buffered.pop(order.popleft())
            if entry is not None:
                message, weight, factor = entry
                self._reports.append((weight, message.scalars))
                self._add_array(message.delta.array, weight * factor)

    def _sum_batch(self, key: int) -> None:
        """Close a batch, and add the weighted sum of its rows to the total, or start to compute it elsewhere."""
        batch = self._batches.pop(key)
        rows = batch.rows
        coefficients = np.array(batch.coefficients)
        if isinstance(rows, AcceleratorRows):
            self._accelerator_total = rows.accumulate(coefficients, self._accelerator_total)
        elif hasattr(rows, "begin_sum"):  # isinstance on a runtime protocol is slow
            self._pending.append(cast(SupportsAsyncSum, rows).begin_sum(coefficients))
            self._drain(_MAX_IN_FLIGHT)
        else:
            self._drain(max_pending=0)  # the order of the sum must not depend on where each batch ran
            self._add_batch_sum(rows.weighted_sum(coefficients))

    def _drain(self, max_pending: int) -> None:
        """Add the oldest partial sums until at most ``max_pending`` remain in flight."""
        while len(self._pending) > max_pending:
            wait_for_sum = self._pending.popleft()
            self._add_batch_sum(wait_for_sum())

    def _add_batch_sum(self, summed: Array) -> None:
        with np.errstate(over="ignore", invalid="ignore"):
            self._total = summed if self._total is None else self._total + summed
            self._owned_total = None

    def _add_array(self, array: Array, coefficient: float) -> None:
        """Add one client's array: to the unscaled sum while the coefficients are all equal, and else to the total."""
        is_first_array = self._unscaled is None and not self._coefficients_differ
        if is_first_array:
            self._unscaled = array.copy()
            self._common_coefficient = coefficient
        elif (
            self._unscaled is not None
            and self._common_coefficient == coefficient
            and self._unscaled.dtype == array.dtype
        ):
            self._unscaled += array
        else:
            self._flush_unscaled()
            self._coefficients_differ = True
            self._add_scaled(array, coefficient)

    def _flush_unscaled(self) -> None:
        """Scale the unscaled sum in place, and move it into the total."""
        unscaled = self._unscaled
        self._unscaled = None
        if unscaled is not None:
            self._add_scaled(unscaled, self._common_coefficient, out=unscaled)

    def _add_scaled(self, array: Array, coefficient: float, out: Array | None = None) -> None:
        """Add ``array * coefficient`` to the total; the product may be written to ``out``."""
        self._drain(max_pending=0)  # the sums in flight come first in the order

        with np.errstate(over="ignore", invalid="ignore"):
            if self._total is None:
                self._total = np.multiply(array, array.dtype.type(coefficient), out=out)
                self._owned_total = self._total
            elif self._total.dtype == array.dtype:
                add_weighted(self._total, array, coefficient)
            else:  # The clients sent different dtypes, so the sum continues in float64.
                summand = np.multiply(array, array.dtype.type(coefficient), out=out)
                self._total = self._total.astype(np.float64) + summand
                self._owned_total = self._total


def add_weighted(total: Array, array: Array, factor: float) -> None:
    """Add ``array * factor`` to ``total`` in blocks; the result is bit-identical to ``total += array * factor``.

    >>> total = np.ones(3, np.float32)
    >>> add_weighted(total, np.array([1, 2, 3], np.float32), 0.5)
    >>> total.tolist()
    [1.5, 2.0, 2.5]
    """
    scale = array.dtype.type(factor)
    if array.size <= _BLOCK:
        total += array * scale
        return

    product = np.empty(_BLOCK, array.dtype)
    for start in range(0, array.size, _BLOCK):
        part = array[start : start + _BLOCK]
        total[start : start + _BLOCK] += np.multiply(part, scale, out=product[: part.size])


def average_scalars(reports: Sequence[tuple[float, Mapping[str, float]]]) -> tuple[float, dict[str, float]]:
    """Return the total weight, and the weighted mean of each scalar over the clients that reported it.

    >>> average_scalars([(1.0, {"loss": 2.0}), (3.0, {"loss": 6.0, "steps": 4.0})])
    (4.0, {'loss': 5.0, 'steps': 4.0})
    """
    # Not `sum`: it uses compensated summation only in some Python versions, so results would differ between them.
    total_weight = 0.0
    for weight, _ in reports:
        total_weight += weight

    names = dict.fromkeys(chain.from_iterable([scalars for _, scalars in reports]))
    means = {}
    for name in names:
        weighted_sum = 0.0
        reporting_weight = 0.0
        for weight, scalars in reports:
            if name in scalars:
                weighted_sum += weight * scalars[name]
                reporting_weight += weight
        means[name] = weighted_sum / reporting_weight

    return total_weight, means
