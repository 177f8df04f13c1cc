"""The server's aggregation requests in horizontal GBDT, and the exact sum that answers each."""

from __future__ import annotations

from typing import Any, Final

import msgspec
import numpy as np

from hansa.aggregation.statistics.exact_sum import ExactSum
from hansa.core.message import CONTROL
from hansa.core.params import Params
from hansa.core.protocol import Aggregation, Numbered
from hansa.core.tensor import Array, Tensor
from hansa.horizontal.gbdt.compact import MASK_KEY
from hansa.learners.boosting.grower import PRECISION

_MAX_SUM: Final = 2.0**52
"""A bound on the magnitude of a client's sums. Integers up to it are exact in float64."""


class SumTask(Numbered, frozen=True):
    """The base class of the server's aggregation requests; ``round`` is the request's sequence number.

    Args:
        seconds: the timeout of the aggregation.
        quorum, parties: the minimum number of contributions, and the number of clients that are asked.
        told: the public settings that the aggregator's stages broadcast to the clients' stages, and the mask of
            the :mod:`~hansa.horizontal.gbdt.compact` form.
    """

    seconds: float
    quorum: int
    parties: int
    told: dict[str, Tensor]


class BinTask(SumTask, frozen=True):
    """One round of the search for bin edges: the request for the row counts up to each threshold, and the target sums.

    Args:
        thresholds: all columns' thresholds, concatenated. The target comes last if the loss needs its quantiles.
        ends: the end offset of each column's thresholds.
        outputs: the number of model outputs; 0 for a regression whose loss follows from the targets.
        centre: the value from which the targets' absolute deviations are summed.
        weight_step: the fixed-point unit in which weights are summed up to each threshold; 0 to count only rows.
    """

    tag = "hansa.bin-task/1"
    discloses = (
        "the targets' mean, the magnitude of the total weight, and thresholds that close in on the quantiles and the"
        " repeated values of each feature, and of the target if the loss needs them"
    )

    thresholds: Tensor
    ends: Tensor
    outputs: int
    centre: float
    weight_step: float


class RangeTask(SumTask, frozen=True):
    """The request for each feature's public range, which replaces the search for bin edges under a privacy budget."""

    tag = "hansa.range-task/1"
    discloses = "nothing; a party answers with the codebook's range of each feature"
    plain_contents = (CONTROL,)


class LeafTask(SumTask, frozen=True, omit_defaults=True):
    """The request for the gradient histograms of some leaves, or for the totals of all leaves of random trees.

    Args:
        number: the boosting round.
        growing: the trees being grown, in the format of :class:`~hansa.learners.boosting.BoostedTrees`.
        grown: the previous round's trees, if the receiver has yet to add them to its cached scores.
        leaves: the tree and node index of each leaf, int32 of shape (leaves, 2).
        step, hessian_step: the fixed-point units of the gradients and the Hessians, powers of 2.
    """

    tag = "hansa.leaf-task/2"
    discloses = "the trees: bin edges and leaf values"

    number: int
    growing: Params
    grown: Params | None
    leaves: Tensor
    step: float
    hessian_step: float = 2.0**-PRECISION

    @property
    def units(self) -> Array:
        """The fixed-point units of a histogram's gradient, Hessian and count."""
        return np.array([self.step, self.hessian_step, 1.0])


class MedianTask(SumTask, frozen=True):
    """One round of the quantile search for the median residual of each leaf, for the absolute error.

    Args:
        number, growing, leaves: as in :class:`LeafTask`.
        low, high: the search's current intervals.
        scale: the unit of the residuals.
        weight_step: the fixed-point unit of the weights.
    """

    tag = "hansa.median-task/1"
    discloses = (
        "the trees, the targets' mean absolute deviation, and intervals that contain each leaf's median residual"
    )

    number: int
    growing: Params
    leaves: Tensor
    low: Tensor
    high: Tensor
    scale: float
    weight_step: float


def make_exact_sum(aggregation: Aggregation[Any, Any], task: SumTask, size: int) -> ExactSum:
    """Return the exact sum that a task requests. Its context binds all clients to the task's public values."""
    public_values = dict(task.told)
    own_fields = task.__struct_fields__[len(SumTask.__struct_fields__) :]
    for name in own_fields:
        public_values |= _name_values(f"task/{name}", getattr(task, name))

    return ExactSum(
        aggregation=aggregation,
        round=task.round,
        size=size,
        parties=task.parties,
        quorum=task.quorum,
        seconds=task.seconds,
        largest=_MAX_SUM,
        told=public_values,
        integers=True,
        may_omit_recovery=MASK_KEY in task.told,  # every client that knows the compact form can do so
    )


def _name_values(name: str, value: object) -> dict[str, Tensor]:
    """Return the numbers in a field of a task, as named tensors."""
    if isinstance(value, Params):
        return {name: value.tensor}
    if isinstance(value, Tensor):
        return {name: value}
    if isinstance(value, float | int):
        return {name: Tensor(np.array(float(value)))}

    named: dict[str, Tensor] = {}
    if isinstance(value, msgspec.Struct):
        for part, part_value in msgspec.structs.asdict(value).items():
            named |= _name_values(f"{name}/{part}", part_value)
    return named
