"""Converts the optimizer states that parties keep between rounds to and from the arrays of a compiled training."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hansa.core.learner import LocalWork
from hansa.core.params import Layout
from hansa.core.tensor import Array
from hansa.learners.training.optimizer_state import get_optimizer_state


def pack_optimizer_states(works: Sequence[LocalWork], layout: Layout) -> tuple[Array, Array] | tuple[None, None]:
    """Return the moments, (parties, moments, size), and the earlier steps, (parties, tensors); None if no party keeps any."""
    states = {party: state for party, state in enumerate(map(get_optimizer_state, works)) if state is not None}
    if not states:
        return None, None

    moment_count = max(len(state.moments) for state in states.values())
    moments = np.zeros((len(works), moment_count, layout.size), layout.dtype)
    steps = np.zeros((len(works), len(layout.names)), np.int32)

    # All elements of a tensor have taken the same number of steps. An empty last tensor has no first element.
    first_elements = np.minimum(layout.offsets[:-1], layout.size - 1)
    for party, state in states.items():
        moments[party] = state.moments
        steps[party] = np.broadcast_to(state.steps, layout.size)[first_elements]

    return moments, steps


def unpack_optimizer_states(works: Sequence[LocalWork], moments: Array | None) -> None:
    """Leave each party's final ``moments``, of shape (parties, moments, size), in its state."""
    if moments is None:
        return

    for work, party_moments in zip(works, moments, strict=True):
        state = get_optimizer_state(work)
        if state is not None:
            state.moments = list(party_moments)
