"""What a client of a synchronous algorithm remembers between rounds, and the decisions that depend on it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import numpy as np
from msgspec.structs import replace

from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.privacy.allowance import Allowance
from hansa.core.tensor import Array, Tensor
from hansa.errors import MessageRefused

_ATTEMPT: Final = "attempt"
"""The key of the run's agreement in ``PartyState.memory_before``; the released encoding has no field for it."""


class PartyState(Message, frozen=True):
    """A client's persistent state between rounds. It is never sent.

    Args:
        round: the last round that the client answered; 0 if there is none.
        slots: the algorithm's client state, such as a control variate or personal layers.
        before: the value of ``slots`` before ``round``, for rollback if that round's contribution was not aggregated.
        memory: the state of the aggregation's stages, such as the residual of error feedback.
        memory_before: the value of ``memory`` before ``round``, for the same rollback. If the client answers each round only
            once, it also identifies the attempt at the run in which it answered ``round``.
        model: the global model of ``round``, if later invitations carry only its changes.
    """

    tag = "hansa.party-state/1"
    discloses = "nothing: it stays with the party"

    round: int
    slots: dict[str, Tensor]
    before: dict[str, Tensor] = {}
    memory: dict[str, Tensor] = {}
    memory_before: dict[str, Tensor] = {}
    model: Params | None = None


EMPTY_STATE: Final = PartyState(0, {})


def load_initial_state(me: Party) -> PartyState:
    """Return a client's initial state: its state in the run named by ``[inputs] history``, or an empty one."""
    earlier = me.inputs.get("history")
    if isinstance(earlier, PartyState):
        return PartyState(0, earlier.slots)
    return EMPTY_STATE


def make_attempt(agreement: bytes) -> dict[str, Tensor]:
    """Return the entry of ``PartyState.memory_before`` that identifies an attempt at the run by its agreement."""
    return {_ATTEMPT: Tensor(np.frombuffer(agreement, np.uint8))}


def has_answered(saved: PartyState, round: int, agreement: bytes) -> bool:
    """Return whether the client has answered ``round`` in this attempt at the run. A new attempt may repeat a round."""
    if round != saved.round:
        return False
    return saved.memory_before.get(_ATTEMPT) == make_attempt(agreement)[_ATTEMPT]


def roll_back(saved: PartyState) -> PartyState:
    """Return ``saved`` with the algorithm's and the stages' state from before its round."""
    memory = {name: value for name, value in saved.memory_before.items() if name != _ATTEMPT}
    return replace(saved, slots=saved.before, memory=memory)


def check_budget(saved: PartyState, round: int, allowance: Allowance) -> None:
    """Check that the privacy budget accounts for an answer in this round.

    Raises:
        MessageRefused: the request repeats a round, violates the minimum separation, or exceeds the budget's rounds.
    """
    # A saved round of 0 means that the client has answered none, so it could answer round 0 any number of times.
    if round < 1:
        raise MessageRefused(f"the server asks for round {round}, but the privacy budget counts the rounds from 1")
    if saved.round and round < saved.round + allowance.separation:
        raise MessageRefused(
            f"the server asks for round {round} after round {saved.round}, which the privacy budget does not count"
        )
    if round > allowance.rounds:
        raise MessageRefused(f"the server asks for round {round}, and the privacy budget allows {allowance.rounds}")


def to_arrays(tensors: Mapping[str, Tensor]) -> dict[str, Array]:
    """Return saved or received state in the form that an algorithm's hooks take."""
    if tensors:
        return {name: tensor.array for name, tensor in tensors.items()}
    return {}  # a new dict for each client, because a hook may add to it
