"""What the server and the clients of a synchronous algorithm do when a run resumes with other clients.

Some algorithms keep an invariant between the server's state and that of all clients, such as SCAFFOLD's
``c = mean(c_i)``. A client that leaves takes its ``c_i`` along, and the server, which may have seen only sums, cannot
subtract it. The error would never decay, and training would converge to a wrong model. So both sides start again from their
initial state, and keep the model and the personal layers.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from hansa.core.params import Params
from hansa.core.privacy.allowance import Allowance
from hansa.core.tensor import Tensor
from hansa.horizontal.engine.algorithm import Algorithm
from hansa.horizontal.engine.party_state import PartyState
from hansa.horizontal.engine.personal_layers import PERSONAL_KEY

_ROSTER: Final = "[roster]"
"""The key of the clients' digest in ``RoundState.counted``. The released encoding has no field for it."""


def has_coupled_state(algorithm: Algorithm, params: Params) -> bool:
    """Return whether the server has state, and the clients keep theirs consistent with it."""
    return algorithm.commit_on_ack and bool(algorithm.init_server_state(params))


def count_rounds_to_skip(allowance: Allowance | None) -> int:
    """Return how many rounds must pass unused when the clients change.

    Round-robin sampling gives each client its turn by its position. With other positions, a client could be invited sooner
    after its last turn than the privacy budget counts on, and would refuse.
    """
    return 0 if allowance is None else allowance.separation - 1


def record_clients(counted: dict[str, int], clients: Sequence[str]) -> dict[str, int]:
    """Return a checkpoint's ``counted`` with the digest of the clients from which its cohorts are drawn."""
    return {**counted, _ROSTER: _digest(clients)}


def have_clients_changed(counted: dict[str, int], clients: Sequence[str]) -> bool:
    """Return whether a checkpoint's ``counted`` was written with other clients."""
    return counted.get(_ROSTER) != _digest(clients)


def init_slots(algorithm: Algorithm, params: Params) -> dict[str, Tensor]:
    """Return the server's initial state for a model."""
    return {name: Tensor(value) for name, value in algorithm.init_server_state(params).items()}


def discard_coupled_state(saved: PartyState) -> PartyState:
    """Return a client's state without all that the server's state must agree with, including error feedback."""
    personal = {name: tensor for name, tensor in saved.slots.items() if name == PERSONAL_KEY}
    return replace(saved, slots=personal, memory={})


def _digest(clients: Sequence[str]) -> int:
    hasher = hashlib.sha256()
    for name in clients:
        hasher.update(f"{name}\n".encode())
    return int.from_bytes(hasher.digest()[:7], "big")
