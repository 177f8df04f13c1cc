"""Vectorized parsing of decimal numbers, eight digits per 64-bit word (SWAR), with the same bits as ``float``.

A number is m / 10^f. Up to 15 digits, m and 10^f are exact in float64, so one division rounds it correctly (Clinger's
fast path [1]). Up to 19 digits, the quotient is corrected by its remainder, computed with Dekker's exact product [3].

References:
    [1] Clinger, "How to Read Floating Point Numbers Accurately", PLDI 1990.
    [2] Lemire, "Number Parsing at a Gigabyte per Second", Software: Practice and Experience 2021.
    [3] Dekker, "A Floating-Point Technique for Extending the Available Precision", Numerische Mathematik 1971.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from hansa.core.tensor import Array

PADDING: Final = 32
"""The number of bytes that must precede the first field."""
_EACH_BYTE: Final = 0x0101010101010101
_MASKS: Final = [
    np.frombuffer(b"".join((b"\xff" * length).rjust(size, b"\0") for length in range(size + 1)), f"V{size}")
    for size in range(8, PADDING + 1, 8)
]
"""For each number of words and each field length, the mask of the field's bytes."""
_POWERS: Final = np.array([float(10**exponent) for exponent in range(23)])


def parse_decimals(data: bytes, ends: Array, lengths: Array, negative: Array) -> tuple[Array, Array]:
    """Parse the fields that look like ``-12.5``; return their values and which fields those are.

    A field is ``data[end - length : end]``, and ``negative`` says whether it starts with a minus sign.

    >>> data = bytes(PADDING) + b"-12.5,1e3,"
    >>> values, parsed = parse_decimals(data, np.array([37, 41]), np.array([5, 3]), np.array([True, False]))
    >>> float(values[0]), parsed.tolist()
    (-12.5, [True, False])
    """
    has_signs = negative.any()
    if has_signs:
        lengths = lengths - negative

    longest = int(lengths.max())
    words = load_words(data, ends, lengths, min(max(longest, 1), 23))
    digits, points, fraction, parsed = _parse_word(words.reshape(-1))
    if longest > 8:
        digits, points, parsed = _merge_words(
            *(part.reshape(words.shape).T for part in (digits, points, fraction, parsed))
        )
        parsed &= (lengths <= 23) & (digits < 1e15)
    elif points.any():
        is_uniform = ((fraction == fraction.max()) | ~parsed).all()
        scale = _POWERS.take(fraction.max() if is_uniform else fraction)
        digits = _remove_point(digits, points, scale) / scale

    parsed &= (points <= 1) & (lengths > points)
    if has_signs:
        digits *= 1.0 - 2.0 * negative

    return digits, parsed


def _remove_point(digits: Array, points: Array, scale: Array) -> Array:
    """Remove the digit 0 that stands for a point, and so makes the integer part ten times too large."""
    return digits - np.floor(digits / (10 * scale)) * scale * (9 * points)


def _merge_words(digits: Array, points: Array, fraction: Array, parsed: Array) -> tuple[Array, Array, Array]:
    """Combine results of :func:`_parse_word` of shape (words, n) into values, numbers of points and validity."""
    size = digits.shape[1]
    mantissa = np.zeros(size, np.uint64)

    estimate = np.zeros(size)
    is_valid = np.ones(size, bool)
    total_points, exponent = np.zeros((2, size), np.uint8)
    for word in range(len(digits)):
        value = digits[word]
        word_points = np.ascontiguousarray(points[word])
        shift: Array | np.float64 = np.float64(1e8)
        exponent += 8 * total_points

        if word_points.any():
            value = _remove_point(value, word_points, _POWERS.take(fraction[word]))
            shift = 1e8 - 9e7 * (word_points > 0)
            exponent = exponent + fraction[word]

        mantissa = mantissa * shift.astype(np.int64).view(np.uint64) + value.astype(np.int64).view(np.uint64)
        estimate = estimate * shift + value
        total_points += word_points
        is_valid &= parsed[word]

    scale = _POWERS.take(exponent, mode="clip")
    if estimate.max() < 1e15:
        return estimate / scale, total_points, is_valid

    is_valid &= (estimate >= 0) & (estimate < 1e19)
    estimate *= is_valid
    rest = (mantissa - estimate.astype(np.uint64)).view(np.int64)
    quotient = estimate / scale
    product = quotient * scale
    q_high, q_low = _split(quotient)
    s_high, s_low = _split(scale)
    error = q_high * s_high - product + q_high * s_low + q_low * s_high + q_low * s_low
    correction = (estimate - product - error + rest) / scale

    # The correction has a relative error below 1e-15, so only a value next to a rounding boundary is left to float.
    values = quotient + correction * (1 + 1e-12)
    return values, total_points, is_valid & (values == quotient + correction * (1 - 1e-12))


def _split(values: Array) -> tuple[Array, Array]:
    """Split floats into halves of 26 bits, whose products are exact (Veltkamp's splitting)."""
    scaled = values * (2.0**27 + 1)
    high = scaled - (scaled - values)
    return high, values - high


def load_words(data: bytes, ends: Array, lengths: Array, longest: int) -> Array:
    """Return each field's last ``longest`` bytes, XOR the digit 0, right-aligned in words; shape (n, words)."""
    masks = _MASKS[(longest - 1) // 8]
    size = masks.itemsize
    words = np.ndarray((len(data) - size + 1,), masks.dtype, data, strides=(1,))[ends - size].view("<u8")
    words ^= ord("0") * _EACH_BYTE
    words &= masks.take(lengths, mode="clip").view("<u8")

    return words.reshape(len(ends), -1)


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
        points = np.bitwise_count(others)
        fraction = np.bitwise_count(0 - (others << 8)) >> 3
    else:
        parsed = np.ones(len(words), bool)
        points, fraction = np.zeros((2, len(words)), np.uint8)

    for bits, mask in ((8, 0x00FF00FF00FF00FF), (16, 0x0000FFFF0000FFFF), (32, 0)):  # merge pairs of adjacent groups
        words *= 10 ** (bits // 8) << bits | 1
        words >>= bits
        if mask:
            words &= mask

    return words.view("<i8").astype(np.float64), points, fraction, parsed
