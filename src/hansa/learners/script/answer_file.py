"""The node's reader of a script's answer, which is a safetensors file that the script can still change.

The safetensors library opens a file by its path and maps it into memory. A path may lead elsewhere by then, and
truncating a mapped file kills the reader. This class reads from a file that is already open, and only on demand.
"""

from __future__ import annotations

import json
import math
import os
from typing import Any, BinaryIO, Final, final

import numpy as np

from hansa.core.tensor import Array

_MAX_HEADER_BYTES: Final = 100_000_000
"""The format's own limit."""
_LENGTH_BYTES: Final = 8
_DTYPES: Final = {
    "BOOL": "?",
    "U8": "u1",
    "I8": "i1",
    "U16": "<u2",
    "I16": "<i2",
    "U32": "<u4",
    "I32": "<i4",
    "U64": "<u8",
    "I64": "<i8",
    "F16": "<f2",
    "F32": "<f4",
    "F64": "<f8",
    "C64": "<c8",
}


@final
class AnswerFile:
    """An open answer, with the two methods of ``safetensors.safe_open`` that the node needs.

    Args:
        file: the answer.
        max_bytes: the limit on the total size of the tensors that are read.

    Raises:
        KeyError, TypeError, ValueError: the file is malformed; the methods raise them too.
    """

    def __init__(self, file: BinaryIO, max_bytes: float) -> None:
        self._file = file
        self._remaining_bytes = max_bytes

        header_bytes = int.from_bytes(file.read(_LENGTH_BYTES), "little")
        if header_bytes > _MAX_HEADER_BYTES:
            raise ValueError("its header is too large")

        self._entries: dict[str, Any] = json.loads(file.read(header_bytes))
        self._data_start = _LENGTH_BYTES + header_bytes
        self._data_bytes = os.fstat(file.fileno()).st_size - self._data_start

    def metadata(self) -> dict[str, str]:
        """Return the texts that the file holds besides its tensors."""
        return dict(self._entries["__metadata__"])

    def get_tensor(self, name: str) -> Array:
        """Return a copy of a tensor."""
        entry = self._entries[name]
        dtype = np.dtype(_DTYPES[entry["dtype"]])
        begin, end = entry["data_offsets"]
        size = math.prod(int(length) for length in entry["shape"]) * dtype.itemsize
        if not 0 <= begin <= end <= self._data_bytes or end - begin != size:
            raise ValueError(f"the offsets of {name!r} do not fit its shape or the file")

        # Tensors may overlap, so the file's size alone does not bound the memory that they take.
        self._remaining_bytes -= size
        if self._remaining_bytes < 0:
            raise ValueError("its tensors are too large")

        content = bytearray(size)
        self._file.seek(self._data_start + begin)
        if self._file.readinto(content) != size:  # type: ignore[attr-defined]
            raise ValueError(f"the file ends within {name!r}")
        return np.frombuffer(content, dtype).reshape(entry["shape"])
