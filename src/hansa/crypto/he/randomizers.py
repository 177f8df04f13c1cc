"""The randomizers r^n of textbook Paillier encryption, drawn from precomputed tables.

A randomizer is uniform in the group G of the n-th residues modulo n^2, and computing it as r^n takes a multiplication
for every bit of n. The extended BPV generator [1, 2] computes k such powers h_1, ..., h_k once, and then returns

    h_1^e_1 ... h_k^e_k

for fresh, uniform exponents. With a table of the powers of each h_j, that takes one multiplication per byte of the
exponents. The papers also consider short exponents, whose security is an assumption. Here the exponents together have
128 bits more than the order of G, and there are more than 130 bases. Each result is therefore within statistical
distance 2^-64 of a uniform element of G, on average over the random bases, and even for someone who knows them and the
factors of n. The key's owner does the same modulo p^2 and q^2, with half the length.

*Proof.* Take two different vectors of exponents, and let d be the greatest common divisor of their differences. The
quotient of their results is uniform in the d-th powers of G. G is a product of at most two cyclic groups, so the results
collide with probability at most d^2 / |G|. A number d > 1 divides k differences with probability at most 2^-k, and about
d^-k while d is small. So two draws collide with probability below (1 + 2^-128 + 2^(3-k)) / |G|, and the leftover hash
lemma [3] bounds the distance by half the square root of the excess over 1.

*Not protected*: the tables are indexed with secret digits. A process that shares a cache with this one may learn them,
and with them the randomizer of an encryption under a public key. A secret key's tables derive from its primes.

References:
    [1] Boyko, Peinado and Venkatesan, "Speeding up discrete log and factoring based schemes via precomputations",
        EUROCRYPT 1998.
    [2] Nguyen, Shparlinski and Stern, "Distribution of modular sums and the security of the server aided
        exponentiation", Cryptography and Computational Number Theory, 2001.
    [3] Impagliazzo, Levin and Luby, "Pseudo-random generation from one-way functions", STOC 1989.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable
from functools import cache
from itertools import count
from typing import Final, final

from hansa.core.tensor import Array
from hansa.crypto.he.modular_arithmetic import (
    PrimeSquareTable,
    is_coprime,
    sample_bits,
    sample_digits,
    to_bytes,
)

_DIGIT_BITS: Final = 8
"""The window width. For a 2048-bit modulus, the tables take 36 MB with the public key and 19 MB with the secret key."""
_SPARE_BITS: Final = 128
"""The bits of the exponents beyond those of the group's order."""
_MIN_BASES: Final = 132
"""The proof needs this many bases. Every key but an insecure toy key has at least as many windows."""


def count_windows(modulus_bits: int) -> int:
    """Return the number of table entries that one randomizer is the product of."""
    return math.ceil((modulus_bits + _SPARE_BITS) / _DIGIT_BITS)


@final
class RandomizerTable:
    """Draws uniform m-th residues modulo m^2, where m is a Paillier modulus or one of its primes.

    Args:
        m: the modulus or prime. The bases derive from it, so that a restarted party computes the same ciphertexts.
        power: the modular exponentiation for the bases, which should take constant time if m is secret.
    """

    def __init__(self, m: int, power: Callable[[int, int, int], int]) -> None:
        self.windows = count_windows(m.bit_length())
        windows_per_base = max(1, self.windows // _MIN_BASES)
        seed = hashlib.sha256(b"hansa/paillier-randomizers/" + to_bytes(m)).digest()

        @cache
        def derive_base(index: int) -> int:
            roots = (sample_bits(seed, f"{index}/{attempt}", m.bit_length() + _SPARE_BITS) % m for attempt in count())
            unit = next(root for root in roots if is_coprime(root, m))
            return power(unit, m, m * m)

        def derive_window_base(window: int) -> int:
            index, position = divmod(window, windows_per_base)
            return power(derive_base(index), 1 << (_DIGIT_BITS * position), m * m)

        self._powers = PrimeSquareTable(derive_window_base, m, _DIGIT_BITS, self.windows)

    def sample_exponents(self, number: int, coins: bytes) -> Array:
        """Derive the exponents of ``number`` randomizers from 32 secret bytes, one row for each."""
        return sample_digits(coins, number, self.windows * _DIGIT_BITS, _DIGIT_BITS)

    def evaluate(self, exponents: Array) -> list[int]:
        """Return the randomizer for each row of :meth:`sample_exponents`."""
        return self._powers.times(exponents)
