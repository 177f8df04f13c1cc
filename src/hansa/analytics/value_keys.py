"""Keys that identify a value across parties, whatever type its column has at each of them.

A value is a kind and 64 bits. Integers, reals and dates keep their own bits, in sort order. A string is its hash, unless
it is the plain spelling of a number, because a column of codes may be numeric at one party and not at another.
"""

from __future__ import annotations

import math
from hashlib import blake2b
from typing import Final

import numpy as np

from hansa.analytics.query import format_date
from hansa.core.table import Column
from hansa.core.tensor import Array

INTEGER, REAL, DATE, TEXT = KINDS = range(4)
_SIGN: Final = np.uint64(1 << 63)


def to_sort_keys(values: Array) -> Array:
    """Map float64 values to uint64 keys in the same order.

    >>> from_sort_keys(np.sort(to_sort_keys(np.array([2.5, -1.0, -0.0])))).tolist()
    [-1.0, 0.0, 2.5]
    """
    bits = (np.asarray(values, np.float64) + 0.0).view(np.uint64)  # adding 0.0 maps -0.0 to 0.0
    return np.where(bits & _SIGN, ~bits, bits | _SIGN)


def from_sort_keys(keys: Array) -> Array:
    """Invert :func:`to_sort_keys`."""
    return np.where(keys & _SIGN, keys ^ _SIGN, ~keys).view(np.float64)


def encode_values(column: Column) -> tuple[Array, Array]:
    """Return each row's kind and uint64 key; both are arbitrary where the value is missing."""
    values = np.where(column.valid, column.values, 0).astype(column.values.dtype)
    if column.kind == "string":
        pairs = np.array(list(map(encode_text, column.categories)) or [(TEXT, 0)], np.uint64)[values]
        return pairs[:, 0].astype(np.int64), pairs[:, 1]

    if column.kind == "integer":
        return np.full(len(column), INTEGER), values.view(np.uint64) ^ _SIGN
    if column.kind == "date":
        return np.full(len(column), DATE), to_sort_keys(values)

    is_whole = (values == np.floor(values)) & (np.abs(values) < 2.0**63)
    integers = np.where(is_whole, values, 0).astype(np.int64).view(np.uint64) ^ _SIGN
    if values.dtype == np.float32:  # 0.1 in float32 stands for 0.1, not for 0.10000000149
        distinct, inverse = np.unique(values, return_inverse=True)
        values = distinct.astype(str).astype(np.float64)[inverse]

    return np.where(is_whole, INTEGER, REAL), np.where(is_whole, integers, to_sort_keys(values))


def encode_text(text: str) -> tuple[int, int]:
    """Return the kind and key of a string.

    >>> [encode_text(text)[0] for text in ("7", "007", "0.5", "seven")] == [INTEGER, TEXT, REAL, TEXT]
    True
    """
    try:
        if text.lstrip("-").isdecimal() and str(int(text)) == text and -(2**63) <= int(text) < 2**63:
            return INTEGER, int(text) + 2**63
        number = float(text)
        if repr(number) == text and math.isfinite(number) and not number.is_integer():
            return REAL, int(to_sort_keys(np.array([number]))[0])
    except ValueError:
        pass
    return TEXT, int.from_bytes(blake2b(text.encode(errors="replace"), digest_size=8).digest())


def format_key(kind: int, key: int) -> str:
    """Return the exact label of a number or date."""
    if kind == INTEGER:
        return str(key - 2**63)
    number = from_sort_keys(np.array([key], np.uint64)).item()
    return (format_date(number) if kind == DATE else "") or repr(number)


def mix_bits(keys: Array) -> Array:
    """Apply the SplitMix64 finalizer, a bijection of uint64."""
    h = keys + np.uint64(0x9E3779B97F4A7C15)
    h = (h ^ (h >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    h = (h ^ (h >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    mixed: Array = h ^ (h >> np.uint64(31))
    return mixed
