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

KINDS: Final = range(4)
INTEGER, REAL, DATE, TEXT = KINDS
_SIGN: Final = np.uint64(1 << 63)


def to_sort_keys(values: Array) -> Array:
    """Map float64 values to uint64 keys in the same order.

    >>> from_sort_keys(np.sort(to_sort_keys(np.array([2.5, -1.0, -0.0])))).tolist()
    [-1.0, 0.0, 2.5]
    """
    bits = (np.asarray(values, np.float64) + 0.0).view(np.uint64)  # adding 0.0 maps -0.0 to 0.0
    # A negative float's bits grow with its magnitude, so they are inverted. The sign bit puts the others above them.
    return np.where(bits & _SIGN, ~bits, bits | _SIGN)


def from_sort_keys(keys: Array) -> Array:
    """Invert :func:`to_sort_keys`."""
    return np.where(keys & _SIGN, keys ^ _SIGN, ~keys).view(np.float64)


def _to_integer_keys(values: Array) -> Array:
    """Map int64 values to uint64 keys in the same order. Flipping the sign bit adds 2^63."""
    keys: Array = values.view(np.uint64) ^ _SIGN
    return keys


def encode_values(column: Column) -> tuple[Array, Array]:
    """Return each row's kind and uint64 key; both are arbitrary where the value is missing."""
    values = np.where(column.valid, column.values, 0).astype(column.values.dtype)
    if column.kind == "string":
        categories = [encode_text(text) for text in column.categories] or [(TEXT, 0)]
        kinds, keys = np.array(categories, np.uint64)[values].T
        return kinds.astype(np.int64), keys
    if column.kind == "integer":
        return np.full(len(column), INTEGER), _to_integer_keys(values)
    if column.kind == "date":
        return np.full(len(column), DATE), to_sort_keys(values)

    # A whole number gets the key of the integer, since its column may have an integer type at another party.
    is_whole = (values == np.floor(values)) & (np.abs(values) < 2.0**63)
    integer_keys = _to_integer_keys(np.where(is_whole, values, 0).astype(np.int64))
    if values.dtype == np.float32:  # 0.1 in float32 stands for 0.1, not for 0.10000000149
        distinct, inverse = np.unique(values, return_inverse=True)
        values = distinct.astype(str).astype(np.float64)[inverse]

    kinds = np.where(is_whole, INTEGER, REAL)
    keys = np.where(is_whole, integer_keys, to_sort_keys(values))
    return kinds, keys


def encode_text(text: str) -> tuple[int, int]:
    """Return the kind and key of a string.

    >>> [encode_text(text)[0] for text in ("7", "007", "0.5", "seven")] == [INTEGER, TEXT, REAL, TEXT]
    True
    """
    try:
        is_plain_integer = text.lstrip("-").isdecimal() and str(int(text)) == text
        if is_plain_integer and -(2**63) <= int(text) < 2**63:
            return INTEGER, int(text) + 2**63

        number = float(text)
        if repr(number) == text and math.isfinite(number) and not number.is_integer():
            return REAL, int(to_sort_keys(np.array([number]))[0])
    except ValueError:
        pass

    digest = blake2b(text.encode(errors="replace"), digest_size=8).digest()
    return TEXT, int.from_bytes(digest)


def format_key(kind: int, key: int) -> str:
    """Return the exact label of a number or date."""
    if kind == INTEGER:
        return str(key - 2**63)

    number = from_sort_keys(np.array([key], np.uint64)).item()
    if kind == DATE:
        return format_date(number) or repr(number)
    return repr(number)
