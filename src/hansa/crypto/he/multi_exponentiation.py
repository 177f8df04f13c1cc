"""Multi-exponentiation: products of modular powers, which are the dot products of plaintexts with ciphertexts."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from hansa.core.tensor import Array
from hansa.crypto.he.modular_arithmetic import (
    ONE,
    FixedBaseTable,
    multiply_by_bucket,
    power,
    to_mpz,
)


def multiexp_fixed_base(bases: Sequence[int], matrix: Array, start: int, modulus: int) -> list[int]:
    """Return ``start * prod_j bases[j] ** matrix[i, j]`` for each row i of a non-negative matrix."""
    exponent_bits = int(matrix.max()).bit_length()

    def cost(window: int) -> int:
        # Each window costs one multiplication per row, and one per table entry.
        return math.ceil(exponent_bits / window) * (len(matrix) + 2**window)

    window = min(range(1, 13), key=cost)
    digit_mask = (1 << window) - 1

    results = [start] * len(matrix)
    for base, column in zip(bases, matrix.T, strict=True):
        digits = (column[:, None] >> np.arange(0, exponent_bits, window)) & digit_mask
        results = FixedBaseTable(base, modulus, window).times(results, digits)

    return results


def multiexp_pippenger(bases: Sequence[int], weights: Array, modulus: int) -> int:
    """Return ``prod_j bases[j] ** weights[j]`` for non-negative weights, by Pippenger's bucket method."""
    exponent_bits = int(weights.max()).bit_length()

    def cost(window: int) -> int:
        # Each window costs one multiplication per entry, and two per bucket.
        return math.ceil(exponent_bits / window) * (len(weights) + (2 << window))

    window = min(range(1, 17), key=cost)
    radix = 1 << window

    total = ONE
    for shift in reversed(range(0, exponent_bits, window)):
        digits = (weights >> shift) & (radix - 1)
        buckets = multiply_by_bucket(bases, digits - 1, radix - 1, modulus)  # the digit 0 needs no bucket

        # The bucket of digit d is part of d running products, so the window's product has it to the power d.
        running = ONE
        window_product = ONE
        for bucket in reversed(buckets):
            running = running * bucket % modulus
            window_product = window_product * running % modulus

        total = power(total, radix, modulus) * window_product % modulus

    return total


def multiexp_horner(bases: Sequence[int], widths: Sequence[int], modulus: int) -> int:
    """Return ``prod_j bases[j] ** (1 << sum(widths[:j]))`` by Horner's rule.

    >>> int(multiexp_horner([2, 3], [4, 4], 49)) == 2 * 3**16 % 49
    True
    """
    n = to_mpz(math.isqrt(modulus))
    is_square = n * n == modulus  # as under Paillier encryption

    total = bases[-1]
    for base, width in zip(bases[-2::-1], widths[-2::-1], strict=True):
        shifted = _square_repeatedly(total, width, n) if is_square else power(total, 1 << width, modulus)
        total = shifted * base % modulus

    return total


def _square_repeatedly(number: int, times: int, n: int) -> int:
    """Return ``number ** (1 << times)`` modulo n^2.

    Since (a + b n)^2 = a^2 + 2 a b n modulo n^2, each step needs only numbers of half the modulus's length.
    """
    b, a = divmod(number, n)
    for _ in range(times):
        carry, a_squared = divmod(a * a, n)
        b = (2 * a * b + carry) % n
        a = a_squared

    return a + b * n
