"""Pseudorandom generator (AES-256-CTR) for masks and noise, and key derivation with keyed BLAKE2b.

Reference: NIST SP 800-38A, section 6.5 (counter mode).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from hashlib import blake2b
from typing import Final, final

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher, CipherContext, algorithms, modes

from hansa.core.tensor import Array

_CHUNK: Final = 131_072
"""The bytes generated at a time, chosen so that they are still in the CPU cache when used."""
_ZEROS: Final = memoryview(bytes(_CHUNK))
_SLACK: Final = 15
"""The extra buffer space that ``update_into`` requires."""
_COUNTER_FROM_ZERO: Final = modes.CTR(bytes(16))


def keystream(key: bytes, size: int) -> bytes:
    """Return the first ``size`` bytes of the keystream of a 32-byte key. Use each key for one purpose only.

    >>> keystream(bytes(32), 4).hex()
    'dc95c078'
    """
    return _aes_ctr(key).update(bytes(size))


def iterate_words(key: bytes, count: int) -> Iterator[Array]:
    """Yield the keystream of a key endlessly, as ``count`` words of ``uint32`` at a time in one reused buffer."""
    stream = _aes_ctr(key)
    buffer = memoryview(bytearray(4 * count + _SLACK))
    words = np.frombuffer(buffer, "<u4", count)
    while True:
        for start in range(0, words.nbytes, _CHUNK):
            stream.update_into(_ZEROS[: words.nbytes - start], buffer[start:])
        yield words


@final
class Keystreams:
    """The keystreams of several keys, which are read side by side.

    >>> Keystreams([bytes(32), bytes(32)], max_words=1).read_words(1).tobytes().hex()
    'dc95c078dc95c078'

    Args:
        keys: 32 bytes each.
        max_words: the most words that are read from each keystream at a time.
    """

    def __init__(self, keys: Sequence[bytes], max_words: int) -> None:
        self._streams = [_aes_ctr(key) for key in keys]
        self._zeros = _ZEROS if 4 * max_words <= _CHUNK else _make_zeros(4 * max_words)
        self._buffer = np.empty(4 * max_words * len(keys) + _SLACK, np.uint8).data

    def read_words(self, count: int) -> Array:
        """Return the next ``count`` words of ``uint32`` of each keystream in turn, in a buffer that is reused."""
        zeros = self._zeros[: 4 * count]
        for index, stream in enumerate(self._streams):
            stream.update_into(zeros, self._buffer[4 * count * index :])
        return np.frombuffer(self._buffer, "<u4", count * len(self._streams))


@lru_cache(maxsize=1)
def _make_zeros(size: int) -> memoryview:
    return memoryview(bytes(size))


def subkey(key: bytes, label: str, number: int = 0) -> bytes:
    """Derive a 32-byte subkey; distinct (label, number) pairs give independent keys."""
    return blake2b(f"{label}/{number}".encode(), digest_size=32, key=key, person=b"hansa.subkey").digest()


def add_keystream(arrays: Sequence[Array], key: bytes, *, subtract: bool = False) -> None:
    """Mask unsigned integer arrays in place, modulo their word size. The arrays consume one keystream in order.

    *Guarantees*: if the key is used only once, the result is pseudorandom to anyone without it. Subtracting the same
    keystream restores the arrays.

    Args:
        arrays: contiguous arrays of ``uint32`` or ``uint64``.
        key: 32 bytes.
        subtract: whether to subtract the keystream instead of adding it.
    """
    add_keystreams(arrays, [(key, subtract)])


def add_keystreams(arrays: Sequence[Array], keys: Iterable[tuple[bytes, bool]]) -> None:
    """Apply :func:`add_keystream` for each (key, subtract), in a single pass over the arrays."""
    masks = Masks(keys, min(_CHUNK, sum(array.nbytes for array in arrays)))
    for array in arrays:
        masks.add_to(array)


@final
class Masks:
    """The keystreams of :func:`add_keystreams`, for arrays that are produced one after another.

    Args:
        keys: each key, and whether its keystream is subtracted.
        max_bytes: the size of the buffer. It may be smaller than by default only if no array is larger.
    """

    def __init__(self, keys: Iterable[tuple[bytes, bool]], max_bytes: int = _CHUNK) -> None:
        self._streams = [(_aes_ctr(key), np.subtract if subtract else np.add) for key, subtract in keys]
        self._buffer = bytearray(max_bytes + _SLACK)

    def add_to(self, array: Array) -> None:
        """Mask an array in place with the next bytes of each keystream."""
        step = _CHUNK // array.itemsize
        for start in range(0, array.size, step):
            chunk = array[start : start + step]
            zeros = _ZEROS[: chunk.nbytes]
            mask = np.frombuffer(self._buffer, array.dtype, chunk.size)
            for stream, operation in self._streams:
                stream.update_into(zeros, self._buffer)
                operation(chunk, mask, out=chunk)


def _aes_ctr(key: bytes) -> CipherContext:
    return Cipher(algorithms.AES256(key), _COUNTER_FROM_ZERO).encryptor()
