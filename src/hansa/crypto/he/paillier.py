"""Paillier encryption [1]: additively homomorphic, modulo n^2 with n = p q.

With g = 1 + n and r uniform modulo n, the scheme ``textbook-paillier`` is

    Enc(m) = (1 + m n) r^n mod n^2
    Dec(c) = L(c^(p-1) mod p^2) / L(g^(p-1) mod p^2) mod p,    L(x) = (x - 1) / p

and likewise modulo q, combined by the Chinese remainder theorem (CRT). Its security rests on decisional composite
residuosity alone. :mod:`hansa.crypto.he.randomizers` draws r^n from tables, with a statistically equal
distribution. The scheme ``paillier`` encrypts faster still, with a fixed n-th residue h_s as in [2]:

    Enc(m) = (1 + m n) h_s^r mod n^2

Unlike in [2], where r has half the bits of n, r has twice the bits of the security level. So security rests on a
short-exponent assumption besides composite residuosity: without the factors of n, h_s^r with a short r is
indistinguishable from other powers of h_s. The best known attack recovers r in the square root of its range [3], which
matches the security level.

References:
    [1] Paillier, "Public-Key Cryptosystems Based on Composite Degree Residuosity Classes", EUROCRYPT 1999.
    [2] Damgård, Jurik and Nielsen, "A generalization of Paillier's public-key system with applications to electronic
        voting", International Journal of Information Security 9(6), 2010.
    [3] van Oorschot and Wiener, "On Diffie-Hellman key agreement with short exponents", EUROCRYPT 1996.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import cached_property, lru_cache
from typing import Final, final

from hansa.core.tensor import Array
from hansa.crypto.he.additive import (
    EXPONENT_BITS,
    MODULUS_BITS,
    FixedBasePublicKey,
    Level,
    PublicKey,
    SecretKey,
    add_plaintexts,
    check_plaintexts,
    check_range,
)
from hansa.crypto.he.modular_arithmetic import (
    FixedBaseTable,
    PrimeSquareTable,
    compute_residues,
    constant_time_power,
    derive_prime,
    from_bytes,
    inverse,
    is_coprime,
    power,
    read_integers,
    read_residues,
    sample_bits,
    to_bytes,
    to_mpz,
)
from hansa.crypto.he.randomizers import RandomizerTable
from hansa.crypto.primitives.prg import subkey
from hansa.errors import MessageError

_WINDOW_BITS: Final[Mapping[Level, int]] = {"112-bit": 10, "128-bit": 10, "toy": 6}
"""The window width of the fixed-base tables.

They take about 13 MB for a 2048-bit public key, and as much for its secret key. Toy keys would not amortize large ones.
"""


@final
class TextbookPublicKey(PublicKey):
    """A Paillier public key with full-length randomizers r^n.

    Args:
        n: the product of two secret primes.
    """

    def __init__(self, n: int) -> None:
        self.n = to_mpz(n)
        self.modulus = self.n * self.n
        self.plaintext_bits = self.n.bit_length() - 1
        self.numbers = (to_bytes(self.n),)

    def encrypt(self, numbers: Sequence[int], coins: bytes) -> Array:
        check_plaintexts(numbers, self.plaintext_bits)
        n = self.n
        modulus = self.modulus
        table = _build_public_table(n)
        exponents = table.sample_exponents(len(numbers), coins)

        def encrypt(rows: slice) -> list[int]:
            pairs = zip(numbers[rows], table.evaluate(exponents[rows]), strict=True)
            return [(1 + n * m) * randomizer % modulus for m, randomizer in pairs]

        return compute_residues(encrypt, len(numbers), modulus, cost=table.windows / 2)

    def hide(self, ciphertexts: Array, coins: bytes) -> Array:
        """Multiply by a uniform n-th residue, which makes the result independent of the old randomizer."""
        return self.refresh(ciphertexts, coins)


@lru_cache(maxsize=4)
def _build_public_table(n: int) -> RandomizerTable:
    """Return the randomizers of a textbook public key, which is parsed anew from each message."""
    return RandomizerTable(n, power)


@final
class PaillierPublicKey(FixedBasePublicKey):
    """A Paillier public key with a fixed base and short exponents.

    Args:
        n: the product of two secret primes.
        base: h_s, a random n-th residue modulo n^2.
        level: the security level.
    """

    def __init__(self, n: int, base: int, level: Level) -> None:
        self.n = to_mpz(n)
        self.base = to_mpz(base)
        self.modulus = self.n * self.n
        self.plaintext_bits = self.n.bit_length() - 1
        self.numbers = (to_bytes(self.n), to_bytes(self.base))
        self.mask = self.base
        self.order_bits = self.n.bit_length()
        self._exponent_bits = EXPONENT_BITS[level]
        self._window_bits = _WINDOW_BITS[level]

    @cached_property
    def _powers(self) -> FixedBaseTable:
        return FixedBaseTable(self.base, self.modulus, self._window_bits)

    def encrypt(self, numbers: Sequence[int], coins: bytes) -> Array:
        check_plaintexts(numbers, self.plaintext_bits)
        exponents = self.exponents(len(numbers), coins)
        windows = exponents.shape[1]
        self._powers.prepare(windows)

        def encrypt(rows: slice) -> list[int]:
            encoded = ((1 + self.n * m) % self.modulus for m in numbers[rows])
            return self._powers.times(encoded, exponents[rows])

        return compute_residues(encrypt, len(numbers), self.modulus, cost=windows)

    def exponents(self, count: int, coins: bytes) -> Array:
        """Derive the digits of ``count`` random exponents r."""
        return self._powers.random(count, self._exponent_bits, coins)


class _CRTSecretKey(SecretKey):
    """The base of both kinds of secret key, which differ only in their randomizers.

    It computes modulo p^2 and q^2 separately, and combines the results by the Chinese remainder theorem (CRT).
    """

    public: PaillierPublicKey | TextbookPublicKey

    def __init__(self, p: int, q: int) -> None:
        p = to_mpz(p)
        q = to_mpz(q)
        self._components = (_CRTComponent(p, q), _CRTComponent(q, p))
        self._q_inverse = inverse(q, p)
        self._q_squared_inverse = inverse(q * q, p * p)

    def _combine(self, residues_p2: Sequence[int], residues_q2: Sequence[int]) -> list[int]:
        """Return the integers modulo n^2 that have these residues modulo p^2 and q^2."""
        crt_p, crt_q = self._components
        return [
            mod_q2 + crt_q.square * ((mod_p2 - mod_q2) * self._q_squared_inverse % crt_p.square)
            for mod_p2, mod_q2 in zip(residues_p2, residues_q2, strict=True)
        ]

    def plus(self, ciphertexts: Array, numbers: Sequence[int]) -> Array:
        """Add a plaintext to each ciphertext homomorphically."""
        n = self.public.n
        modulus = self.public.modulus

        def add(c: int, m: int) -> int:
            # c * (1 + n * m) = c + (c * m mod n) * n modulo n^2, which avoids a full-width product.
            return (c + ((c % n) * m % n) * n) % modulus

        return add_plaintexts(self.public, ciphertexts, numbers, add)

    def decrypt(self, ciphertexts: Array, bits: int) -> list[int]:
        crt_p, crt_q = self._components
        n = self.public.n
        half = n // 2
        residues = read_residues(ciphertexts, self.public.modulus)

        def decrypt_one(c: int) -> int:
            m_q = crt_q.decrypt(c)
            m_p = crt_p.decrypt(c)
            return m_q + crt_q.prime * ((m_p - m_q) * self._q_inverse % crt_p.prime)

        def decrypt_rows(rows: slice) -> list[int]:
            return [decrypt_one(c) for c in residues[rows]]

        unsigned = compute_residues(decrypt_rows, len(residues), n, cost=n.bit_length())
        signed = [m - n if m > half else m for m in read_integers(unsigned)]
        return check_range(signed, bits)


@final
class TextbookSecretKey(_CRTSecretKey):
    """The secret key for a :class:`TextbookPublicKey`.

    Args:
        p, q: two primes of equal length.
    """

    def __init__(self, p: int, q: int) -> None:
        super().__init__(p, q)
        self.public: TextbookPublicKey = TextbookPublicKey(p * q)

    @cached_property
    def _tables(self) -> list[RandomizerTable]:
        return [RandomizerTable(crt.prime, constant_time_power) for crt in self._components]

    def zeros(self, count: int, coins: bytes) -> Array:
        """Return fresh encryptions of 0, distributed as r^n.

        Modulo p^2, r^n = (r^q mod p)^p, and r^q mod p is as uniform as r because q does not divide p - 1. So r^n is a
        uniform p-th residue modulo p^2, and an independent, uniform q-th residue modulo q^2.
        """
        table_p, table_q = self._tables
        exponents_p = table_p.sample_exponents(count, subkey(coins, "p"))
        exponents_q = table_q.sample_exponents(count, subkey(coins, "q"))

        def encrypt(rows: slice) -> list[int]:
            return self._combine(table_p.evaluate(exponents_p[rows]), table_q.evaluate(exponents_q[rows]))

        return compute_residues(encrypt, count, self.public.modulus, cost=table_p.windows / 3)


@final
class PaillierSecretKey(_CRTSecretKey):
    """The secret key for a :class:`PaillierPublicKey`.

    Args:
        p, q: two primes of equal length, both 3 modulo 4.
        base: x < n, from which h_s = (-x^2)^n mod n^2 is derived.
        level: the security level.
    """

    def __init__(self, p: int, q: int, base: int, level: Level) -> None:
        super().__init__(p, q)
        n = to_mpz(p) * q
        h_s = power(-base * base % n, n, n * n)
        self.public: PaillierPublicKey = PaillierPublicKey(n, h_s, level)

        window_bits = _WINDOW_BITS[level]
        windows = math.ceil(EXPONENT_BITS[level] / window_bits)
        self._tables = [PrimeSquareTable(h_s, crt.prime, window_bits, windows) for crt in self._components]

    def zeros(self, count: int, coins: bytes) -> Array:
        """Return fresh encryptions of 0."""
        table_p, table_q = self._tables
        exponents = self.public.exponents(count, coins)

        def encrypt(rows: slice) -> list[int]:
            return self._combine(table_p.times(exponents[rows]), table_q.times(exponents[rows]))

        return compute_residues(encrypt, count, self.public.modulus, cost=exponents.shape[1] / 3)


@final
class _CRTComponent:
    """One CRT component: arithmetic modulo the square of one prime, which is faster than modulo n^2."""

    def __init__(self, prime: int, other: int) -> None:
        self.prime = prime
        self.square = prime * prime
        # L(g^(p-1)) for g = 1 + n is (p - 1) q modulo p.
        self._log_g_inverse = inverse((prime - 1) * other % prime, prime)

    def decrypt(self, c: int) -> int:
        """Return the plaintext modulo this prime."""
        if c % self.prime == 0:
            raise MessageError("invalid ciphertext: it is not a unit modulo the Paillier modulus")

        logarithm = (constant_time_power(c, self.prime - 1, self.square) - 1) // self.prime
        return logarithm * self._log_g_inverse % self.prime


@lru_cache(maxsize=8)
def paillier_secret_key(secret: bytes, level: Level) -> PaillierSecretKey:
    """Derive a secret key from a 32-byte seed."""
    p, q = _derive_primes(secret, level)
    base = sample_bits(secret, "paillier/base", MODULUS_BITS[level]) % (p * q)
    return PaillierSecretKey(p, q, base, level)


@lru_cache(maxsize=8)
def textbook_secret_key(secret: bytes, level: Level) -> TextbookSecretKey:
    """Derive a secret key from a 32-byte seed."""
    return TextbookSecretKey(*_derive_primes(secret, level))


def _derive_primes(secret: bytes, level: Level) -> tuple[int, int]:
    bits = MODULUS_BITS[level] // 2
    p = derive_prime(secret, "paillier/p", bits)
    q = derive_prime(secret, "paillier/q", bits, other=p)
    return p, q


def textbook_public_key(numbers: tuple[bytes, ...], level: Level) -> TextbookPublicKey:
    """Parse and validate a public key from its :attr:`~hansa.crypto.he.additive.PublicKey.numbers`.

    Raises:
        MessageError: it is not a valid key for this security level.
    """
    (n,) = from_bytes(numbers, 1)
    if not _is_valid_modulus(n, level):
        raise MessageError(f"invalid Paillier public key for security level '{level}'")
    return TextbookPublicKey(n)


@lru_cache(maxsize=8)
def paillier_public_key(numbers: tuple[bytes, ...], level: Level) -> PaillierPublicKey:
    """Parse and validate a public key from its :attr:`~hansa.crypto.he.additive.PublicKey.numbers`.

    Raises:
        MessageError: it is not a valid key for this security level.
    """
    n, base = from_bytes(numbers, 2)
    if not (_is_valid_modulus(n, level) and 1 < base < n * n and is_coprime(base, n)):
        raise MessageError(f"invalid Paillier public key for security level '{level}'")
    return PaillierPublicKey(n, base, level)


def _is_valid_modulus(n: int, level: Level) -> bool:
    """Return whether ``n`` is odd and has the level's length. Without its factors, little more can be checked."""
    return n.bit_length() == MODULUS_BITS[level] and n % 2 == 1
