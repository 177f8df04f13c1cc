"""Gaussian noise from a secret key, for Hansa's own mechanisms and for DP-SGD in a script's environment.

The low bits of a floating-point sum reveal its terms, and a floating-point sampler misses values in its tails. An output
that one input cannot produce has infinite privacy loss. The values are therefore rounded to a fine grid, and moved by an
integer number of its steps, which has the discrete Gaussian distribution.

A table of that distribution would have billions of entries. So a sample is composed of *digits* z_j, which are drawn from
the discrete Gaussian with the standard deviation s = 2^11, by inverting its 128-bit CDF:

    z = z_0 K^2 + z_1 K + z_2,   with K = s / 2

Multiplying a digit by K leaves gaps between its values, which the next digit fills smoothly. By the convolution theorem, every probability of z is then that of the
discrete Gaussian with the variance s^2 (K^4 + K^2 + 1), up to a relative error of about exp(-2 pi^2 (s / K)^2) = 2^-113.
With the table's own error, the total variation distance is below 2^-100.

Rounding d values to the grid can lengthen the difference of two inputs by sqrt(d) steps, or by 2^-31 sqrt(d) standard
deviations. The accountant neglects this.

A node copies this module for a script together with ``hansa.client``, so it may require only NumPy.

References:
    Canonne, Kamath and Steinke, "The Discrete Gaussian for Differential Privacy", NeurIPS 2020.
    Peikert, "An Efficient and Parallel Gaussian Sampler for Lattices", CRYPTO 2010, theorem 3.1.
    Mironov, "On Significance of the Least Significant Bits for Differential Privacy", CCS 2012.
"""

from __future__ import annotations

import hashlib
import math
from bisect import bisect_right
from collections.abc import Callable
from decimal import Decimal, localcontext
from fractions import Fraction
from functools import cache
from itertools import accumulate
from typing import Any, Final, NamedTuple, final

import numpy as np
import numpy.typing as npt

DIGITS: Final = 3
BASE: Final = 2**10
_DIGIT_STDDEV: Final = 2 * BASE
STEPS_PER_STDDEV: Final = _DIGIT_STDDEV * BASE ** (DIGITS - 1)
"""The steps of the grid in one standard deviation. The lower digits add a further 2^-20 of the variance."""
BLOCK: Final = 65_536
"""The samples that are drawn at a time, so that the intermediate arrays stay in the CPU cache."""

TAIL_STDDEVS: Final = 12
"""The standard deviations that a table covers; the tails beyond have mass 2^-107."""
FRACTION_BITS: Final = 192
"""The fractional bits of a probability while a table is built."""

_UNREAD_BITS: Final = 13
"""A digit is drawn from a *word* of 32 random bits. For 97 % of all words, the *prefix* without these low bits decides it.
A table of longer prefixes would not fit in the CPU cache."""
_UNDECIDED: Final = np.iinfo(np.int16).min
_ZEROS: Final = memoryview(bytes(2**18))
_AES_BLOCK: Final = 16
_SHAKE_BLOCK: Final = 2**14

Floats = npt.NDArray[np.float64]


@final
class SecretStream:
    """The secret random bytes of a 32-byte key, any part of which can be read. Use each key for one purpose only.

    Args:
        key: the key.
        uses_aes: whether the bytes are the keystream of AES-256-CTR, which needs ``cryptography``. Otherwise they come
            from the much slower SHAKE-256.
    """

    def __init__(self, key: bytes, *, uses_aes: bool = True) -> None:
        self._key = key
        self._uses_aes = uses_aes

    def fill(self, offset: int, out: npt.NDArray[Any]) -> None:
        """Overwrite a contiguous vector with the bytes from ``offset`` on."""
        buffer = out.data.cast("B")
        if self._uses_aes:
            self._fill_by_aes(offset, buffer)
        else:
            self._fill_by_shake(offset, buffer)

    def extend_word(self, position: int) -> int:
        """Return 96 further random bits for the 32-bit word at ``position``."""
        hasher = hashlib.blake2b(position.to_bytes(8, "big"), digest_size=12, key=self._key, person=b"hansa.low bits")
        return int.from_bytes(hasher.digest(), "big")

    def _fill_by_aes(self, offset: int, buffer: memoryview) -> None:
        from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

        counter, skipped = divmod(offset, _AES_BLOCK)
        encryptor = Cipher(algorithms.AES(self._key), modes.CTR(counter.to_bytes(_AES_BLOCK, "big"))).encryptor()
        encryptor.update(_ZEROS[:skipped])

        # update_into needs a block of spare room, so the last block is copied.
        last_block = max(len(buffer) - _AES_BLOCK, 0)
        for start in range(0, last_block, len(_ZEROS)):
            encryptor.update_into(_ZEROS[: last_block - start], buffer[start:])
        buffer[last_block:] = encryptor.update(_ZEROS[: len(buffer) - last_block])

    def _fill_by_shake(self, offset: int, buffer: memoryview) -> None:
        first_block, skipped = divmod(offset, _SHAKE_BLOCK)
        numbers = range(first_block, math.ceil((offset + len(buffer)) / _SHAKE_BLOCK))
        blocks = [hashlib.shake_256(self._key + number.to_bytes(8, "big")).digest(_SHAKE_BLOCK) for number in numbers]
        buffer[:] = b"".join(blocks)[skipped : skipped + len(buffer)]


def add_normal_noise(values: npt.NDArray[Any], stddev: float, stream: SecretStream, first: int = 0) -> None:
    """Add Gaussian noise to ``values`` in place.

    Args:
        values: floats of shape (size,).
        stddev: the standard deviation of the noise; positive.
        stream: the secret bytes.
        first: if ``values`` is a part of a vector, its position there.
    """
    for start in range(0, values.size, BLOCK):
        block = values[start : start + BLOCK]
        block[:] = add_steps(block, stddev, draw_steps(stream, first + start, block.size))


def add_steps(values: npt.NDArray[Any], stddev: float, noise_steps: Floats) -> Floats:
    """Round ``values`` to the grid of noise with this standard deviation, and move each by its number of steps."""
    steps = values.astype(np.float64)
    steps *= STEPS_PER_STDDEV / stddev
    np.rint(steps, out=steps)
    steps += noise_steps
    steps *= stddev / STEPS_PER_STDDEV
    return steps


def draw_steps(stream: SecretStream, first: int, count: int, n_digits: int = DIGITS) -> Floats:
    """Return ``count`` of the stream's samples, from the one at ``first`` on. Each digit takes one 32-bit word."""
    words = np.empty(count * n_digits, "<i4")
    first_word = first * n_digits
    stream.fill(first_word * words.itemsize, words)
    digits = _look_up_digits(stream, words, first_word).reshape(count, n_digits)

    steps = digits[:, 0].astype(np.float64)
    for position in range(1, n_digits):
        steps *= BASE
        steps += digits[:, position]
    return steps


class DigitTable(NamedTuple):
    """The CDF of a digit. A digit is the number of entries at or below a uniform 128-bit number, minus ``reach``.

    Args:
        cdf: the entries minus 2^127, so that their high words are signed like PyTorch's integers.
        high_words: the high 32 bits of each entry.
        digits_by_prefix: the digit for all words with the same high bits, or ``_UNDECIDED`` if they have several.
        reach: the largest digit.
    """

    cdf: list[int]
    high_words: npt.NDArray[np.int32]
    digits_by_prefix: npt.NDArray[np.int16]
    reach: int

    def break_tie(self, stream: SecretStream, position: int, word: int) -> int:
        """Return the digit of a word that equals the high word of an entry, so that further bits must decide."""
        uniform = (word << 96) + stream.extend_word(position)
        return bisect_right(self.cdf, uniform) - self.reach


@cache
def get_digit_table() -> DigitTable:
    """Return the table, which is built on first use."""
    lower_half = build_lower_cdf(list_gaussian_masses, _DIGIT_STDDEV**2)
    reach = len(lower_half)
    cdf = [entry - 2**127 for entry in lower_half] + [2**127 - entry for entry in reversed(lower_half)]
    high_words = np.array([entry >> 96 for entry in cdf], np.int32)

    # All prefixes between those of two consecutive entries have the same digit. A prefix of an entry has several.
    n_prefixes = 2 ** (32 - _UNREAD_BITS)
    entry_prefixes = (high_words >> _UNREAD_BITS) + n_prefixes // 2
    prefixes_per_digit = np.diff(entry_prefixes, prepend=0, append=n_prefixes)
    digits = np.arange(-reach, reach + 1, dtype=np.int16).repeat(prefixes_per_digit)
    digits[entry_prefixes] = _UNDECIDED

    # A prefix is looked up as an unsigned number, by which the negative ones come last.
    return DigitTable(cdf, high_words, np.roll(digits, n_prefixes // 2), reach)


def _look_up_digits(stream: SecretStream, words: npt.NDArray[np.int32], first_word: int) -> npt.NDArray[np.int16]:
    """Return the digit of each word: by its prefix, or else by the whole word, or else by further bits."""
    table = get_digit_table()
    prefixes = words.view("<u4") >> _UNREAD_BITS
    digits: npt.NDArray[np.int16] = table.digits_by_prefix.take(prefixes, mode="wrap")  # "wrap" skips a check

    undecided = np.flatnonzero(digits == _UNDECIDED)
    undecided_words = words[undecided]
    entries_below = np.searchsorted(table.high_words, undecided_words, side="right")
    digits[undecided] = entries_below - table.reach

    ties = undecided[table.high_words[entries_below - 1] == undecided_words]
    for index in ties.tolist():
        digits[index] = table.break_tie(stream, first_word + index, int(words[index]))

    return digits


def build_lower_cdf(list_masses: Callable[[Fraction, int], list[int]], variance: float) -> list[int]:
    """Return the CDF of a symmetric integer distribution at its negative values, in 128-bit fixed point.

    Args:
        list_masses: maps the variance and the largest value to the unnormalized masses at 0, 1, 2, ...
        variance: the distribution's variance.
    """
    reach = math.ceil(TAIL_STDDEVS * math.sqrt(variance)) + 20
    half = list_masses(Fraction(variance), reach)

    # Multiplying by 2^768 / total and dropping 640 bits normalizes an entry to 128 bits without a division. The
    # entries are at least 1, so that their mirror images in the upper half stay below 2^128.
    total_mass = 2 * sum(half) - half[0]
    factor = 2**768 // total_mass
    cumulative_masses = accumulate(reversed(half[1:]))
    return [max((mass * factor) >> 640, 1) for mass in cumulative_masses]


def list_gaussian_masses(variance: Fraction, reach: int) -> list[int]:
    """Return exp(-k^2 / (2 variance)) for k = 0..``reach``. The ratio of successive terms decays geometrically."""
    with localcontext() as context:
        context.prec = 70
        precision = Decimal(variance.denominator) / Decimal(variance.numerator)
        ratio = int((-(precision / 2)).exp() * 2**FRACTION_BITS)
        decay = int((-precision).exp() * 2**FRACTION_BITS)

    masses = [2**FRACTION_BITS]
    for _ in range(reach):
        masses.append((masses[-1] * ratio) >> FRACTION_BITS)
        ratio = (ratio * decay) >> FRACTION_BITS

    return masses
