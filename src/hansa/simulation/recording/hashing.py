"""Fast digests of arrays and files.

They detect accidental changes. They are no defence against someone who constructs a collision, because a cryptographic
hash of every row would delay the start of a run on a large population.
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterator, Sequence
from hashlib import sha256
from pathlib import Path
from typing import Any, Final, TypeAlias

import numpy as np
import numpy.typing as npt

from hansa.core.rng import mix_bits

Hashes: TypeAlias = npt.NDArray[np.uint64]

_DIGEST_LENGTH: Final = 16
_BLOCK_WORDS: Final = 1 << 20
_MAX_READ_FILES: Final = 256
_MAX_LISTED_FILES: Final = 200_000
_EDGE_BYTES: Final = 1 << 16


def digest(*parts: object) -> str:
    """Return a short digest of plain values, whose ``repr`` is the same in every process."""
    return sha256(repr(parts).encode("utf-8", "backslashreplace")).hexdigest()[:_DIGEST_LENGTH]


def hash_rows(arrays: Sequence[npt.NDArray[Any] | None]) -> Hashes:
    """Return a hash of each row of some aligned arrays, such as features and targets. Only the first must be present.

    >>> hashes = hash_rows([np.array([[1.0, 2.0], [2.0, 1.0], [1.0, 2.0]]), np.array([0, 0, 0])])
    >>> bool(hashes[0] == hashes[2]), bool(hashes[0] == hashes[1])
    (True, False)
    """
    assert arrays[0] is not None
    hashes = np.zeros(len(arrays[0]), np.uint64)
    for array in arrays:
        if array is not None:
            hashes = mix_bits(hashes + _project(array))
    return hashes


def _project(array: npt.NDArray[Any]) -> Hashes:
    """Return the multilinear hash of each row: the sum of its words times pseudorandom 64-bit keys, modulo 2^64.

    Words have at most 32 bits, so that two rows collide with a probability of at most 2^-32 (Lemire and Kaser,
    "Strongly Universal String Hashing is Fast", 2014).
    """
    if array.dtype.hasobject:  # its bytes are pointers, as with variable-width strings
        array = np.array([str(value) for value in array.ravel().tolist()], dtype=str).reshape(array.shape)

    row_bytes = math.prod(array.shape[1:]) * array.itemsize
    word = np.dtype("<u4" if row_bytes % 4 == 0 else "u1")
    width = row_bytes // word.itemsize
    projections = np.zeros(len(array), np.uint64)
    if not width:
        return projections

    # The array is read in blocks, because it may be memory-mapped or not contiguous.
    keys = mix_bits(np.arange(width, dtype=np.uint64))
    rows_per_block = max(1, _BLOCK_WORDS // width)
    for start in range(0, len(array), rows_per_block):
        block = np.ascontiguousarray(array[start : start + rows_per_block])
        words = block.reshape(-1).view(word).reshape(len(block), width)
        projections[start : start + len(block)] = np.einsum("ij,j->i", words, keys)

    return projections


def add_hashes(hashes: Hashes) -> int:
    """Return a hash of a multiset of rows, which does not depend on their order."""
    return int(hashes.sum(dtype=np.uint64))


def digest_array(array: Any) -> str:
    """Return the digest of a NumPy array or a PyTorch tensor."""
    if hasattr(array, "detach"):
        array = array.detach().cpu()
        if "bfloat" in str(array.dtype):  # NumPy has no such type
            array = array.float()

    array = np.atleast_1d(np.asarray(array))
    if array.ndim == 1 and not array.dtype.hasobject:
        content = np.ascontiguousarray(array).view(np.uint8)
    else:
        content = _project(array).view(np.uint8)
    return digest(array.shape, array.dtype.str, sha256(content.data).hexdigest())


def sample_indices(total: int, limit: int) -> list[int]:
    """Return all indices below ``total``, or ``limit`` evenly spaced ones if there are more."""
    if total <= limit:
        return list(range(total))

    indices: list[int] = np.linspace(0, total - 1, limit, dtype=np.int64).tolist()
    return indices


def digest_files(paths: Sequence[str | Path]) -> str:
    """Return a digest of the name and the size of every file, and of the first and last 64 kB of up to 256 of them.

    It does not depend on the files' folder or times, so that a copy has the same digest.
    """
    listing = []
    for path in paths:
        size = os.path.getsize(path) if os.path.isfile(path) else None
        listing.append((os.path.basename(path), size))

    content = sha256()
    for index in sample_indices(len(paths), _MAX_READ_FILES):
        _, size = listing[index]
        if size and os.access(paths[index], os.R_OK):
            with open(paths[index], "rb") as file:
                content.update(file.read(_EDGE_BYTES))
                file.seek(max(_EDGE_BYTES, size - _EDGE_BYTES))
                content.update(file.read(_EDGE_BYTES))

    return digest(listing, content.hexdigest())


def digest_path(path: str | Path) -> str:
    """Return :func:`digest_files` of a file, or of the files below a folder."""
    if not os.path.isdir(path):
        return digest_files([path])

    files = []
    for file in list_files(path):
        files.append(file)
        if len(files) == _MAX_LISTED_FILES:
            break

    subfolders = [Path(file).parent.relative_to(path).as_posix() for file in files]  # they may be the labels
    return digest(subfolders, digest_files(files))


def list_files(root: str | Path) -> Iterator[str]:
    """Yield the files below a folder in sorted order, without hidden ones and what runs and Python write."""
    for folder, subfolders, names in os.walk(root):
        if "status.json" in names or "run-id" in names:
            subfolders.clear()
            continue

        subfolders[:] = sorted(name for name in subfolders if not name.startswith((".", "__pycache__")))
        yield from (os.path.join(folder, name) for name in sorted(names) if not name.startswith("."))
