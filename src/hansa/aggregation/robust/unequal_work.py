"""A fair comparison of updates from parties of unequal size.

An epoch of a large party has more steps, so its update has a larger norm; a small party's is smaller and noisier. A filter or
a rule that excludes updates by their distance would take both for outliers. Two measures prevent that:

1. Once the parties report different numbers of local steps, the aggregator asks all of them for the median number.
2. That comes too late for the first round, and some learners cannot follow it. So if a party reports k times the median
   work, its update is shortened by a factor of up to k, but not below the median norm.

Neither trusts a report. A minority cannot move a median outside the range of the honest values. The shortened update is
the one that is both judged and aggregated, so a false report achieves nothing that another update would not.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import median_low
from typing import Final

import numpy as np

from hansa.aggregation.robust.vectors import Vectors
from hansa.core.protocol import NOTHING, StageState
from hansa.core.tensor import Tensor
from hansa.errors import MessageError

_STEPS_KEY: Final = "median_local_steps"
"""The key of the agreed number of steps, in the rule's state and among the settings that it broadcasts."""
_MAX_STEPS: Final = 10**7
_TOLERANCE_WITHOUT_FILTER: Final = 3
"""A rule alone drops some honest updates in every round, so it runs as published while all work is within this factor of the median."""


def equalize(
    vectors: Vectors,
    scalars: Sequence[Mapping[str, float]],
    examples: Sequence[float],
    state: StageState,
    *,
    has_filter: bool,
) -> tuple[Vectors, StageState]:
    """Return the updates to judge and aggregate, and the part of the rule's next state that holds the agreed steps.

    Args:
        vectors, scalars, examples: what each party has sent. The examples count only if most parties report no steps.
        state: the rule's state.
        has_filter: whether a filter precedes the rule.
    """
    reported_steps = [report["steps"] for report in scalars if "steps" in report]
    has_steps = 2 * len(reported_steps) > len(scalars)
    median_work = median_low(reported_steps if has_steps else examples)
    work = [report.get("steps", median_work) for report in scalars] if has_steps else examples

    agreed = select_agreed_steps(state)
    tolerance = 1 if has_filter else _TOLERANCE_WITHOUT_FILTER
    is_comparable = median_work / tolerance <= min(work) and max(work) <= median_work * tolerance
    if is_comparable or median_work <= 0:
        return vectors, agreed

    if has_steps and not agreed and 1 <= median_work <= _MAX_STEPS:
        agreed = {_STEPS_KEY: Tensor(np.array([median_work], np.int64))}
    return _shorten(vectors, [party_work / median_work for party_work in work]), agreed


def select_agreed_steps(state: StageState) -> StageState:
    """Return the part of a rule's state that it broadcasts."""
    return {_STEPS_KEY: state[_STEPS_KEY]} if _STEPS_KEY in state else NOTHING


def read_agreed_steps(told: StageState) -> int | None:
    """Return the number of local steps that a pipeline's broadcast settings ask for, if any.

    Raises:
        MessageError: the number is invalid.
    """
    for name, tensor in told.items():
        if name.rpartition("/")[2] != _STEPS_KEY:
            continue
        if tensor.shape != (1,) or tensor.dtype != np.int64 or not 1 <= tensor.array[0] <= _MAX_STEPS:
            raise MessageError("the server announced no valid number of local steps")
        return int(tensor.array[0])

    return None


def _shorten(vectors: Vectors, work_ratios: Sequence[float]) -> Vectors:
    """Return the updates without the length that is due to more than the median work.

    >>> updates = Vectors([np.array([1.0]), np.array([2.0]), np.array([8.0])])
    >>> _shorten(updates, [1, 1, 10]).norms.tolist(), _shorten(updates, [1, 1, 2]).norms.tolist()
    ([1.0, 2.0, 2.0], [1.0, 2.0, 4.0])
    """
    # With as many large parties as small ones, the usual median would lie between the two groups.
    norms = vectors.norms.tolist()
    median_norm = median_low(norms)
    if not median_norm:
        return vectors

    arrays = list(vectors.arrays)
    for index, work_ratio in enumerate(work_ratios):
        divisor = min(work_ratio, norms[index] / median_norm)
        if divisor > 1:
            arrays[index] = arrays[index].copy()
            arrays[index][: vectors.trained] *= 1 / divisor

    return Vectors(arrays, vectors.trained)
