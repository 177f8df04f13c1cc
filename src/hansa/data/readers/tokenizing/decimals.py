"""Vectorized parsing of short decimal numbers, eight digits per 64-bit word (SWAR).

A number of at most 15 characters is m / 10^f with m and 10^f exact in float64, so one division rounds it correctly
(Clinger's fast path [1]), and the result has the same bits as that of ``float``.

References:
    [1] Clinger, "How to Read Floating Point Numbers Accurately", PLDI 1990.
    [2] Lemire, "Number Parsing at a Gigabyte per Second", Software: Practice and Experience 2021.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from hansa.core.tensor import Array

PADDING: Final = 32
"""The number of bytes that must precede the first field."""
_MAX_LENGTH: Final = 15
_EACH_BYTE: Final = 0x0101010101010101
_LAST_BYTES: Final = np.array([2**64 - 2 ** (64 - 8 * count) for count in range(9)], np.uint64)
_POWERS: Final = np.array([float(10**exponent) for exponent in range(17)])


def parse_decimals(data: bytes, ends: Array, lengths: Array, negative: Array) -> tuple[Array, Array]:
    """Parse the fields that look like ``-12.5``; return their values and which fields those are.

    A field is ``data[end - length : end]``, and ``negative`` says whether it starts with a minus sign.

    >>> data = bytes(PADDING) + b"-12.5,1e3,"
    >>> values, parsed = parse_decimals(data, np.array([37, 41]), np.array([5, 3]), np.array([True, False]))
    >>> float(values[0]), parsed.tolist()
    (-12.5, [True, False])
    """
    if has_signs := negative.any():
        lengths = lengths - negative
    digits, points, fraction, parsed = _parse_word(load_words(data, ends, lengths))
    if lengths.max() > 8:
        high, high_points, high_fraction, high_parsed = _parse_word(load_words(data, ends - 8, lengths - 8))
        digits += high * 1e8
        points += high_points
        fraction += high_fraction + 8 * high_points
        parsed &= high_parsed & (lengths <= _MAX_LENGTH)
    parsed &= (points <= 1) & (lengths > points)
    if points.any():  # the point was read as the digit 0, so the integer part is ten times too large
        longest = int(fraction.max())
        is_uniform = ((fraction == longest) | ~parsed).all()
        scale = _POWERS.take(longest if is_uniform else fraction, mode="clip")
        digits -= np.floor(digits / (10 * scale)) * scale * (9 * points)
        digits /= scale
    if has_signs:
        digits *= 1.0 - 2.0 * negative
    return digits, parsed


def load_words(data: bytes, ends: Array, lengths: Array) -> Array:
    """Return the last eight bytes of each field as a word, each XOR the digit 0, and zero before the field's start."""
    words = np.ndarray((len(data) - 7,), "V8", data, strides=(1,))[ends - 8].view("<u8")  # unaligned integers are slow
    words ^= ord("0") * _EACH_BYTE
    words &= _LAST_BYTES.take(lengths, mode="clip")
    return words


def _parse_word(words: Array) -> tuple[Array, Array, Array, Array]:
    """Parse the result of :func:`load_words` [2].

    Returns:
        The value with a point as the digit 0, the number of points, the number of digits after the point, and whether
        all bytes are digits or points.
    """
    others = (((words + 0x76 * _EACH_BYTE) | words) >> 7) & _EACH_BYTE  # 1 in each byte that is above 9
    if others.any():
        words ^= others * (ord(".") ^ ord("0"))
        parsed = words & (others * 0xFF) == 0
        points, fraction = np.bitwise_count(others), np.bitwise_count(0 - (others << 8)) >> 3
    else:
        parsed, (points, fraction) = np.ones(len(words), bool), np.zeros((2, len(words)), np.uint8)
    for bits, mask in ((8, 0x00FF00FF00FF00FF), (16, 0x0000FFFF0000FFFF), (32, 0)):  # merge pairs of adjacent groups
        words *= 10 ** (bits // 8) << bits | 1
        words >>= bits
        if mask:
            words &= mask
    return words.view("<i8").astype(np.float64), points, fraction, parsed
