"""Downlink compression: a client that holds an earlier model receives only the compressed deltas since then.

The server trains an exact model x_t. Clients train from the broadcast model w_t, which tracks it:

    w_t = w_{t-1} + C(x_t - w_{t-1})

Each delta is taken against the clients' model, so the error of the codec C does not accumulate.

Sources: Tang, Yu, Lian, Zhang and Liu, "DoubleSqueeze", ICML 2019 (server-side compression with error feedback);
Gruntkowska, Tyurin and Richtárik, "EF21-P and Friends", ICML 2023 (the recursion above).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from hashlib import blake2b
from typing import Any, TypeAlias

import msgspec
import numpy as np
from msgspec.structs import replace

from hansa.aggregation.compression.error_feedback import read_part
from hansa.core.frozen_tensors import restore_tensors
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.pipeline import Codec, Draws, Expected, StageContext
from hansa.core.protocol import NOTHING, RoundContext
from hansa.core.tensor import Tensor
from hansa.core.update import Update
from hansa.errors import MessageRefused

DownlinkCodec: TypeAlias = Codec[Update, Any]

_STAGE = -1
"""The stage index for the downlink codec's randomness; pipeline stages start at 0."""
_KEPT_PART = "hansa/kept"
"""The part of a change that has a flag for each tensor of the layout; 1 means that the tensor keeps its value."""


class Change(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The encoded delta between a round's broadcast model and the previous one."""

    round: int
    parts: dict[str, Tensor]

    @property
    def nbytes(self) -> int:
        """The total size of its tensors in bytes."""
        return sum(part.nbytes for part in self.parts.values())


class Broadcast(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The server's record of the broadcast model and of the version that each client holds.

    Args:
        params: the latest broadcast model.
        since: the round of the model to which the oldest delta in ``changes`` applies.
        changes: the most recent deltas, oldest first; in total no larger than the model.
        held: the round of the broadcast model that each party holds, where the server knows it.
    """

    params: Params
    since: int = 0
    changes: list[Change] = []
    held: dict[str, int] = {}

    def advance(
        self, codec: DownlinkCodec, me: Party, params: Params, round: int, *, frozen: Collection[str] = ()
    ) -> Broadcast:
        """Return the record for ``round``, with the broadcast model moved towards ``params`` by one encoded delta.

        Some codecs turn zeros into noise. The delta therefore marks the ``frozen`` tensors that are up to date.
        """
        context = RoundContext(round, me.agreement, self.params, 0.0)
        stage_context = StageContext(context, Draws(me, round, _STAGE))
        update = Update(Tensor(params.flat - self.params.flat), 1.0, {})
        coded, _ = codec.on_client(update, stage_context, NOTHING)
        parts = dict(coded.parts)

        kept = {name for name in frozen if np.array_equal(params[name], self.params[name])}
        if kept:
            parts[_KEPT_PART] = Tensor(np.array([name in kept for name in params.layout.names], np.uint8))
        change = Change(round, parts)

        # Deltas that outweigh the model are not worth sending, so the oldest ones are dropped.
        since = self.since
        changes = [*self.changes, change]
        while sum(pending.nbytes for pending in changes) > params.tensor.nbytes:
            since = changes.pop(0).round

        return replace(self, params=_apply_change(codec, self.params, change), since=since, changes=changes)

    def get_missing_changes(self, name: str) -> Sequence[Change]:
        """Return the deltas that a party lacks, or none if it needs the full model."""
        held_round = self.held.get(name)
        if held_round is None or held_round < self.since:
            return []
        return [change for change in self.changes if change.round > held_round]

    def record_responses(self, contributors: Iterable[str], refused: Iterable[str], round: int) -> Broadcast:
        """Return the record after a round. A party that withdrew may have lost its model and gets the next in full."""
        withdrawn = set(refused)
        versions = {name: held_round for name, held_round in self.held.items() if name not in withdrawn}
        return replace(self, held={**versions, **dict.fromkeys(contributors, round)})


def apply_changes(
    codec: DownlinkCodec | None, model: Params | None, round: int, changes: Sequence[Change], digest: bytes
) -> Params:
    """Apply the deltas newer than ``round`` to a party's ``model``, and return the broadcast model.

    Without a codec the model cannot change, so it is only checked against ``digest``.

    Raises:
        MessageRefused: a delta is malformed, or the result does not match ``digest``.
    """
    if model is not None:
        try:
            for change in changes:
                if codec is not None and change.round > round:
                    model = _apply_change(codec, model, change)
        except ValueError as error:
            raise MessageRefused(f"malformed model delta from the server: {error}") from None
        if hash_model(model) == digest:
            return model
    raise MessageRefused(
        "model digest mismatch: the server's deltas do not turn this party's model into the broadcast model"
    )


def hash_model(params: Params) -> bytes:
    """Return the 16-byte BLAKE2b digest of a model's values; the layout is not hashed."""
    return blake2b(params.tensor.stored.data.cast("B"), digest_size=16).digest()


def _apply_change(codec: DownlinkCodec, params: Params, change: Change) -> Params:
    """Return ``params`` plus the decoded delta, except in the tensors that the change marks as kept."""
    layout = params.layout
    n_statistics = layout.size - layout.trained
    expected = Expected(layout.size, layout.dtype, n_statistics, change.round, layout)
    parts = {name: part for name, part in change.parts.items() if name != _KEPT_PART}
    changed = params + codec.decode(parts, expected).array
    if _KEPT_PART not in change.parts:
        return changed

    flags = read_part(change.parts, _KEPT_PART, np.dtype(np.uint8), len(layout.names))
    restored_names = {name for name, flag in zip(layout.names, flags, strict=True) if flag}
    return restore_tensors(changed, params, restored_names)
