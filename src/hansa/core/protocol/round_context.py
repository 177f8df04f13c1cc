"""The public parameters of a round, and the hash that binds keys and signatures to them."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from functools import cached_property, lru_cache
from hashlib import blake2b
from typing import Any, Final, TypeAlias

import msgspec
import numpy as np

from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.tensor import Tensor
from hansa.core.update import Update

StageState: TypeAlias = Mapping[str, Tensor]
"""The named tensors that a stage carries between rounds. They are checkpointed with the role that runs the stage."""
NOTHING: Final[StageState] = {}
"""The state of a stage that has none. It is shared, and must not be modified."""


class _PlannedRound(msgspec.Struct, frozen=True, kw_only=True):
    """The keyword-only fields of :class:`RoundContext`."""

    cohort: int = 0


class RoundContext(_PlannedRound, frozen=True, dict=True):
    """The public parameters of one round, shared by the contributors and the aggregator.

    Args:
        round: the round number.
        agreement: the run's digest; see :class:`~hansa.core.party.Party`.
        params: the round's global model.
        seconds: the time left in the round when the contributor was invited.
        quorum: the minimum number of contributions that the aggregator needs.
        scalars: the names of the scalars averaged with the update, if all parties must agree on them.
        told: the public settings that the aggregator's stages broadcast to the contributors' stages this round.
        still: whether the model's buffers are constant or stay local. They are then 0 in every update, and ignored in
            the aggregate.
        cohort: the plan's cohort size, from which secure aggregation derives its thresholds. The plan's pipeline sets
            it at each party, never from a received message; 0 outside a plan.
    """

    round: int
    agreement: bytes
    params: Params
    seconds: float
    quorum: int = 1
    scalars: tuple[str, ...] = ()
    told: StageState = {}
    still: bool = False

    def binding(self) -> bytes:
        """Return a 32-byte hash of this context, for binding keys and signatures to the round.

        *Guarantees*: assuming BLAKE2b is collision-resistant, two bindings differ if the contexts differ in the run,
        its plan, the attempt, the round, the quorum, the model (layout or any bit of its values) or ``told``. An
        aggregator that sends parties inconsistent models therefore cannot combine their contributions: the values
        derived from the bindings do not match.
        """
        return self._binding

    @cached_property
    def _binding(self) -> bytes:
        hasher = blake2b(self.agreement, digest_size=32, person=b"hansa.occasion")

        # Parties of different releases must agree on this text, so its items and their types never change.
        layout = self.params.layout
        header = [
            self.round,
            self.quorum,
            layout.dtype,
            layout.names,
            layout.shapes,
            sorted(layout.buffers),
            layout.frozen,
            list(self.scalars),
            len(self.told),
            *sorted(layout.groups.items()),
            *layout.bends,
        ]
        hasher.update(_length_prefix(repr(header).encode() + layout.scaling))
        hasher.update(self.params.flat.ravel().view("u1").data)

        for name, tensor in sorted(self.told.items()):
            array = tensor.array
            hasher.update(_label_tensor(name, array.dtype, array.shape))
            hasher.update(array.ravel().view("u1").data)

        return hasher.digest()


LocalStep: TypeAlias = Callable[[Party, RoundContext], Coroutine[Any, Any, Update]]
"""Computes the update that a party without state from earlier rounds would contribute to a round."""


@lru_cache(maxsize=256)
def _label_tensor(name: str, dtype: np.dtype[Any], shape: tuple[int, ...]) -> bytes:
    """Return what precedes a tensor in a binding. Formatting it takes longer than hashing a small tensor."""
    return _length_prefix(f"{name} {dtype.str} {shape}".encode())


def _length_prefix(data: bytes) -> bytes:
    """Length-prefix ``data``, so that the concatenation of several parts is unambiguous."""
    return len(data).to_bytes(8, "big") + data
