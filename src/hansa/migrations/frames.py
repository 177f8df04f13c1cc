"""Conversion of the frames that release 0.1.0 stored into the canonical frames of today's message classes.

A *frame* is an encoded message, and it is *canonical* if today's class would encode it to the same bytes.
:func:`upgrade_frame` opens a frame as a plain dict of fields, repairs these, and encodes them with today's class. Most
classes need nothing but that round trip. Beyond it:

- A model's buffers move behind its trainable parameters, in every model-sized vector (:class:`BufferOrder`).
- The tags in :data:`_CONVERSIONS` have fields that changed, or that hold other frames.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from importlib import import_module
from typing import Any, Final, TypeAlias

import msgspec
import numpy as np

from hansa.core import message
from hansa.core.message import Frame, Message, decode, encode, tag_in
from hansa.core.params import Params
from hansa.core.tensor import Array, Tensor
from hansa.errors import MalformedMessage, MessageError

Fields: TypeAlias = dict[str, Any]

_CLASSES: Final = {
    "hansa.api.submit/1": "hansa.deployment.wire.api:Submit",
    "hansa.buffer-state/1": "hansa.horizontal.fedbuff:BufferState",
    "hansa.control.offer/1": "hansa.deployment.wire.packets:Offer",
    "hansa.control.report/1": "hansa.deployment.wire.packets:Report",
    "hansa.control.start/1": "hansa.deployment.wire.packets:Start",
    "hansa.cycle-state/1": "hansa.horizontal.cyclic:CycleState",
    "hansa.party-state/1": "hansa.horizontal.engine.party_state:PartyState",
    "hansa.peer-state/1": "hansa.decentralized.rounds:PeerState",
    "hansa.progress/1": "hansa.core.protocol:Progress",
    "hansa.round-state/1": "hansa.horizontal.engine.server:RoundState",
    "hansa.worker.result/1": "hansa.deployment.wire.worker_messages:Result",
}
"""Today's class for each tag in a home whose frames may differ. The frames of all other tags of 0.1.0 are still canonical."""

_NESTING: Final = frozenset({"hansa.control.report/1", "hansa.peer-state/1"})
"""The tags whose frames hold other frames. Such a frame can be canonical itself and still hold an old one."""


@dataclass(frozen=True)
class BufferOrder:
    """The permutation from a flat model of 0.1.0, whose buffers could be anywhere, to today's with the buffers last.

    Args:
        index: for each element of the new vector, its position in the old one.
    """

    index: Array

    def apply(self, tensor: Tensor) -> Tensor:
        """Return a model-sized vector in today's order, and any other tensor as it is."""
        flat = tensor.array
        return Tensor(flat[self.index]) if flat.shape == self.index.shape else tensor


def buffer_order(data: Frame) -> BufferOrder | None:
    """Return the permutation of the model in a frame of 0.1.0; None if the frame has no model with buffers."""
    return _find_buffer_order(message.fields_of(data).get("params"))


class SavedModel(msgspec.Struct, frozen=True):
    """The model in a party's state, and the round after which the party saved it."""

    params: Params
    round: int


def read_saved_model(state: Frame) -> SavedModel | None:
    """Return the model in a state that any release saved, whatever its class; None if it has no trained model."""
    fields = message.open_fields(state)
    if not fields.get("params") or not fields.get("round"):
        return None

    model = {"params": fields["params"], "round": fields["round"]}
    order = _find_buffer_order(model["params"])
    if order is not None:
        _reorder(model, order)

    saved = message.from_fields(model, SavedModel)
    return saved if saved.params.size else None


def upgrade_frame(data: bytes, *, order: BufferOrder | None = None) -> bytes:
    """Return a frame that release 0.1.0 stored as the canonical frame of today's class; a current frame is unchanged.

    Nested frames are converted too.

    Args:
        data: one frame.
        order: :func:`buffer_order` of a state of the same run. A frame without a model, such as a client's state, needs
            it if the model has buffers. Pass it only with frames of 0.1.0.

    Raises:
        MessageError: ``data`` is not a valid frame.
    """
    tag = tag_in(data)
    if tag not in _CLASSES:
        return data

    module, _, name = _CLASSES[tag].partition(":")
    kind: type[Message] = getattr(import_module(module), name)
    if order is None and tag not in _NESTING and _is_canonical(data, kind):
        return data

    try:
        fields = message.open_fields(data)
        order = _find_buffer_order(fields.get("params")) or order
        if order is not None:
            _reorder(fields, order)
        _mark_best_lost(fields)
        if tag in _CONVERSIONS:
            fields = _CONVERSIONS[tag](fields, order)
        return encode(message.from_fields(fields, kind))
    except (msgspec.MsgspecError, AttributeError, LookupError, TypeError, ValueError) as error:
        raise MalformedMessage(f"{tag}: invalid stored frame: {error}") from None


def _is_canonical(data: bytes, kind: type[Message]) -> bool:
    try:
        decode(data, kind)
    except MessageError:
        return False
    return True


def _find_buffer_order(params: Mapping[str, Any] | None) -> BufferOrder | None:
    """Return the permutation for the fields of a stored model; None if there is no model, or it has no buffers."""
    if not params or not params["buffers"]:
        return None

    tensor_is_buffer = [name in params["buffers"] for name in params["names"]]
    tensor_sizes = [math.prod(shape) for shape in params["shapes"]]
    is_buffer = np.repeat(tensor_is_buffer, tensor_sizes)

    # A stable sort moves the buffers to the end, and keeps the order within both groups.
    return BufferOrder(index=np.argsort(is_buffer, kind="stable"))


def _reorder(fields: Fields, order: BufferOrder) -> None:
    """Permute the model and all model-sized vectors of a message in place."""
    params = fields.get("params")
    if params:
        # The sort is stable, as is the one that gave `order`.
        tensors = list(zip(params["names"], params["shapes"], strict=True))
        tensors.sort(key=lambda name_and_shape: name_and_shape[0] in params["buffers"])
        params["names"] = [name for name, _ in tensors]
        params["shapes"] = [shape for _, shape in tensors]

    # Any of these maps may hold model-sized vectors; a message has only some of them.
    holders = [
        fields,
        params,
        fields.get("slots"),  # the algorithm's state, in the state of a server or a client
        fields.get("before"),  # a client's algorithm state before its last round
    ]
    for holder in holders:
        if isinstance(holder, dict):
            holder.update({name: order.apply(value) for name, value in holder.items() if isinstance(value, Tensor)})


def _mark_best_lost(fields: Fields) -> None:
    """Record that 0.1.0 kept no best model; otherwise the current model would be written as that of the best round."""
    best = fields.get("best")
    if not best:
        return

    is_best_round_record = "rounds_since" in best  # the number of rounds since the best one
    if is_best_round_record and "model" not in best and best["round"] != fields["round"]:
        best["model"] = Params.of({})  # an empty model stands for one that was lost


def _convert_peer_state(fields: Fields, order: BufferOrder | None) -> Fields:
    """Drop the models that neighbours sent ahead of their round. They would only serve to continue the run."""
    return {**fields, "ahead": []}


def _convert_progress(fields: Fields, order: BufferOrder | None) -> Fields:
    """Convert the progress frame inside a report."""
    progress = fields["progress"]
    if progress:
        progress = upgrade_frame(progress)
    return {**fields, "progress": progress}


_CONVERSIONS: Final[Mapping[str, Callable[[Fields, BufferOrder | None], Fields]]] = {
    "hansa.control.report/1": _convert_progress,
    "hansa.peer-state/1": _convert_peer_state,
}
