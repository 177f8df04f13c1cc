"""A compressed evaluation task, for models whose encoding is mostly padding.

Boosting sends only the newest trees for training, but the whole ensemble for an evaluation, with a ``float64`` for each
byte of a split's directions. Uncompressed, regular evaluations would take a sixth of a run's bytes.
"""

from __future__ import annotations

import zlib
from typing import Final

import numpy as np
from msgspec.structs import replace

from hansa.core.message import decode, encode, wire_size
from hansa.core.params import Params
from hansa.core.tensor import Tensor
from hansa.errors import MalformedMessage
from hansa.horizontal.engine.scoring import EvaluateTask

_FRAME: Final = "@deflated"
_MAX_BYTES: Final = 2**28


def deflate(task: EvaluateTask) -> EvaluateTask:
    """Return a task that holds this one, compressed."""
    if wire_size(task) > _MAX_BYTES:
        return task

    compressed = np.frombuffer(zlib.compress(encode(task), level=1), np.uint8)
    return EvaluateTask(task.round, Params.of({"none": np.zeros(1)}), {_FRAME: Tensor(compressed)})


def inflate(task: EvaluateTask) -> EvaluateTask:
    """Invert :func:`deflate`; any other task is unchanged.

    Raises:
        MessageError: it holds no valid task.
    """
    if _FRAME not in task.shared:
        return task

    try:
        frame = zlib.decompressobj().decompress(task.shared[_FRAME].array.tobytes(), _MAX_BYTES)
    except zlib.error as error:
        raise MalformedMessage(f"cannot decompress the model to evaluate: {error}") from None

    inner = decode(frame, EvaluateTask)
    added_later = {name: tensor for name, tensor in task.shared.items() if name != _FRAME}
    return replace(inner, shared={**inner.shared, **added_later})
