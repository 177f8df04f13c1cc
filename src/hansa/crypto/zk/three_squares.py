"""Three-square decomposition for range proofs: 4 n + 1 is a sum of three squares iff n >= 0.

That follows from Legendre's three-square theorem; [1] uses it to prove non-negativity. The search subtracts even
squares until the rest is a square or a prime, which the algorithm of [2] splits into two squares.

References:
    [1] Groth, "Non-interactive Zero-Knowledge Arguments for Voting", ACNS 2005.
    [2] Brillhart, "Note on representing a prime as a sum of two squares", 1972.
"""

from __future__ import annotations

from math import gcd, isqrt, prod
from typing import Final

_BASES: Final = (2, 3, 5, 7, 11, 13, 17, 19, 23, 29, 31, 37)
_SMALL_PRIMES_PRODUCT: Final = prod((3, 5, 7, 11, 13, 17, 19, 23, 29, 31, 37, 41, 43, 47, 53, 59, 61, 67, 71, 73))
"""The product of small odd primes, for trial division by a single gcd."""


def three_squares(number: int, begin: int = 0) -> tuple[int, int, int]:
    """Return three integers whose squares sum to ``number``, which must be of the form 4 n + 1.

    >>> sum(root**2 for root in three_squares(2**64 + 1)) == 2**64 + 1
    True

    Args:
        number: the sum.
        begin: how many of the largest candidates to try last. With 0, some inputs, such as a square plus 1, are solved
            at once, which shows in the running time.
    """
    max_half = isqrt(number) // 2
    for attempt in range(max_half + 1):
        a = 2 * (max_half - (begin + attempt) % (max_half + 1))
        rest = _two_squares(number - a**2)
        if rest:
            return a, *rest

    raise AssertionError(number)


def _two_squares(number: int) -> tuple[int, int] | None:
    """Write ``number`` = 4 n + 1 as a sum of two squares, or return None. Intended for squares and primes."""
    floor_sqrt = isqrt(number)
    if floor_sqrt**2 == number:
        return floor_sqrt, 0
    if gcd(number, _SMALL_PRIMES_PRODUCT) not in (1, number):
        return None

    for base in _BASES:
        # For a prime p = 4 n + 1, base^n is a square root of -1 if the base is a quadratic non-residue.
        root = pow(base, number // 4, number)
        sign = root**2 % number
        if sign == number - 1:
            # In Euclid's algorithm on (p, root), the first remainder below sqrt(p) is one of the two integers.
            previous = number
            while root > floor_sqrt:
                previous, root = root, previous % root
            return root, isqrt(number - root**2)

        if sign != 1:  # composite, by Euler's criterion
            return None

    return None
