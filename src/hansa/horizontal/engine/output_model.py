"""Support for algorithms whose result is not the iterate that clients train from, such as an average of iterates.

Between rounds, ``RoundState.params`` holds the output model, so that evaluation, early stopping, checkpoints and the run's result
all agree on it. The iterate waits in the server's state until the next round begins.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from hansa.core.params import Params
from hansa.core.tensor import Tensor
from hansa.horizontal.engine.algorithm import Algorithm
from hansa.horizontal.engine.round import RoundState

_ITERATE: Final = "hansa iterate"


def switch_to_iterate(state: RoundState) -> RoundState:
    """Return ``state`` with the model from which the next round trains."""
    if _ITERATE not in state.slots:
        return state

    slots = dict(state.slots)
    iterate = slots.pop(_ITERATE)
    return replace(state, params=state.params.replaced(iterate.array), slots=slots)


def switch_to_output(algorithm: Algorithm, previous: Params, state: RoundState) -> RoundState:
    """Return ``state`` with the algorithm's output model, after a round that began at the iterate ``previous``."""
    assert algorithm.output_model is not None
    iterate = state.params
    output = algorithm.output_model(previous.flat, iterate.flat, state.round)
    return replace(state, params=iterate.replaced(output), slots={**state.slots, _ITERATE: Tensor(iterate.flat)})
