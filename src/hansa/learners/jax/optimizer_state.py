"""Converts the optimizer states that parties keep between rounds to and from the arrays of a compiled training."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from hansa.core.learner import LocalWork
from hansa.core.params import Layout
from hansa.core.tensor import Array
from hansa.learners.optimizer_state import get_optimizer_state


class KeptStates(NamedTuple):
    """The optimizer states from which several parties continue. Each array has shape (parties, size).

    Args:
        moments: Adam's two moments, of which SGD uses only the first, as its momentum.
        steps: the number of steps in earlier trainings.
    """

    moments: tuple[Array, Array]
    steps: Array


def pack_optimizer_states(works: Sequence[LocalWork], layout: Layout, parties: int) -> KeptStates | None:
    """Return the works' states, padded with zeros to ``parties`` rows; None if no party keeps one."""
    states = [get_optimizer_state(work) for work in works]
    if not any(states):
        return None

    moments = np.zeros((2, parties, layout.size), layout.dtype)
    steps = np.zeros((parties, layout.size), np.int32)
    for party, state in enumerate(states):
        if state is not None:
            moments[: len(state.moments), party] = state.moments
            steps[party] = state.steps

    return KeptStates((moments[0], moments[1]), steps)


def unpack_optimizer_states(works: Sequence[LocalWork], moments: Sequence[Any] | None) -> None:
    """Leave each party's row of the final ``moments`` in its state."""
    if moments is None:
        return

    matrices = [np.asarray(moment) for moment in moments]
    for party, work in enumerate(works):
        state = get_optimizer_state(work)
        if state is not None:
            state.moments = [matrix[party] for matrix in matrices[: len(state.moments)]]
