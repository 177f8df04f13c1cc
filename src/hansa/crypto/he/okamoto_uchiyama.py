"""Okamoto-Uchiyama encryption [1]: additively homomorphic, with short ciphertexts modulo n = p^2 q.

    Enc(m) = g^m h^r mod n
    Dec(c) = L(c^t mod p^2) / L(g^t mod p^2) mod p,    L(x) = (x - 1) / p

As in [2], t is a prime factor of p - 1 just long enough to resist discrete logarithms, so decryption has a short
exponent. The exponent r is short too, under the assumption stated in :mod:`hansa.crypto.he.paillier`. The key's owner
encrypts modulo p^2 and q separately. Modulo q its ciphertext is a random square, since decryption never reads that
part. q is a safe prime, so the squares modulo q have prime order and h generates them all. Otherwise
:meth:`~hansa.crypto.he.additive.PublicKey.hide` would leave a residue character, from which the owner could tell which
of its ciphertexts were added.

Encryption and decryption are many times faster than Paillier's at the same security level. In return, a chosen
ciphertext attack recovers the secret key from one decrypted value, and possibly from what the owner does with it. The
range check in :meth:`~hansa.crypto.he.additive.SecretKey.decrypt` makes that attack unlikely to succeed, but there is
no proof. Use this scheme only among semi-honest parties.

References:
    [1] Okamoto and Uchiyama, "A New Public-Key Cryptosystem as Secure as Factoring", EUROCRYPT 1998.
    [2] Coron, Naccache and Paillier, "Accelerating Okamoto-Uchiyama public-key cryptosystem", Electronics Letters
        35(4), 1999.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Final, final

from hansa.core.tensor import Array
from hansa.crypto.he.additive import (
    EXPONENT_BITS,
    MODULUS_BITS,
    FixedBasePublicKey,
    Level,
    SecretKey,
    add_plaintexts,
    check_plaintexts,
    check_range,
)
from hansa.crypto.he.modular_arithmetic import (
    FixedBaseTable,
    PrimeSquareTable,
    compute_powers,
    compute_residues,
    constant_time_power,
    derive_prime,
    derive_prime_with_subgroup,
    derive_safe_prime,
    from_bytes,
    inverse,
    is_coprime,
    power,
    read_integers,
    read_residues,
    sample_bits,
    sample_digits,
    sample_wide,
    to_bytes,
    to_mpz,
    write_residues,
)
from hansa.crypto.primitives.prg import subkey
from hansa.errors import MessageError

_WINDOW_BITS: Final[Mapping[Level, int]] = {"112-bit": 12, "128-bit": 12, "toy": 6}
"""The window width of the fixed-base tables: about 25 MB for a 2048-bit key. Toy keys would not amortize large ones."""
_BULK_ROWS: Final = 8192
_BULK_WINDOW_BITS: Final = 14
"""The owner's window width from :data:`_BULK_ROWS` encryptions on: 46 MB of tables for a 2048-bit key."""


@final
class OkamotoUchiyamaPublicKey(FixedBasePublicKey):
    """An Okamoto-Uchiyama public key.

    Args:
        n: p^2 q, for secret primes of equal length.
        g: the base of the plaintext.
        h: the base of the randomizer.
        level: the security level.
    """

    def __init__(self, n: int, g: int, h: int, level: Level) -> None:
        self.modulus = to_mpz(n)
        self.g = to_mpz(g)
        self.h = to_mpz(h)
        self.plaintext_bits = _prime_bits(level) - 1
        self.numbers = (to_bytes(self.modulus), to_bytes(self.g), to_bytes(self.h))
        self.mask = self.h
        self.order_bits = EXPONENT_BITS[level] + _prime_bits(level)
        self._exponent_bits = EXPONENT_BITS[level]
        self._h_powers = FixedBaseTable(self.h, self.modulus, _WINDOW_BITS[level])
        self._g_powers = FixedBaseTable(self.g, self.modulus, _WINDOW_BITS[level])

    def encrypt(self, numbers: Sequence[int], coins: bytes) -> Array:
        check_plaintexts(numbers, self.plaintext_bits)
        if not numbers:
            return write_residues([], self.modulus)

        # Add half the range to each plaintext and divide it out of the randomizer, so that no exponent is negative.
        bits = max(m.bit_length() for m in numbers) + 1
        half = 1 << (bits - 1)
        correction = inverse(power(self.g, half, self.modulus), self.modulus)
        randomizers = self._h_powers.times([correction] * len(numbers), self.exponents(len(numbers), coins))
        plaintext_digits = self._g_powers.digits((m + half for m in numbers), bits)

        return write_residues(self._g_powers.times(randomizers, plaintext_digits), self.modulus)

    def exponents(self, count: int, coins: bytes) -> Array:
        """Derive the digits of ``count`` random exponents r."""
        return self._h_powers.random(count, self._exponent_bits, coins)


@final
class OkamotoUchiyamaSecretKey(SecretKey):
    """An Okamoto-Uchiyama secret key.

    Args:
        p, q: two primes of about equal length; (q - 1) / 2 is prime too.
        t: a large prime factor of ``p - 1``.
        bases: two random integers from which g and h are derived.
        level: the security level.

    Raises:
        ValueError: h does not generate the randomizers, which has negligible probability for random bases.
    """

    def __init__(self, p: int, q: int, t: int, bases: tuple[int, int], level: Level) -> None:
        self._p = to_mpz(p)
        self._q = to_mpz(q)
        self._t = to_mpz(t)
        self._p_squared = self._p * self._p
        self._level = level

        n = self._p_squared * q
        u = (p - 1) // t
        g_base, h_base = bases
        g = power(g_base, u, n)
        h = power(h_base, n * u, n)

        # u is even, so h lies in a group of prime order modulo p^2 (t) and modulo q ((q - 1) / 2).
        if not is_coprime(h * (h - 1), n):
            raise ValueError("h must have order t modulo p^2 and generate the squares modulo q")
        self.public: OkamotoUchiyamaPublicKey = OkamotoUchiyamaPublicKey(n, g, h, level)

        log_g = self._logarithm(g)
        self._log_g_inverse = inverse(log_g, p)
        self._p_squared_inverse = inverse(self._p_squared, q)
        self._tables: dict[int, PrimeSquareTable] = {}  # the powers of h modulo p^2, by window width

        # 1 + unit * p * q equals g times a power of h modulo p^2, and 1 modulo q. So it is an encryption of 1.
        self._unit = log_g * inverse(t * q, p) % p

    def zeros(self, count: int, coins: bytes) -> Array:
        """Return fresh encryptions of 0: each is h^r modulo p^2, and a random square modulo q."""
        window_bits = _WINDOW_BITS[self._level]
        if count >= _BULK_ROWS:
            # Other windows give other exponents, and two ciphertexts that agree only modulo q would reveal q.
            window_bits = _BULK_WINDOW_BITS
            coins = subkey(coins, "bulk")

        exponents = sample_digits(subkey(coins, "p"), count, EXPONENT_BITS[self._level], window_bits)
        roots = sample_wide(subkey(coins, "q"), count, self._q)

        windows = exponents.shape[1]
        if window_bits not in self._tables:
            self._tables[window_bits] = PrimeSquareTable(self.public.h, self._p, window_bits, windows)
        table = self._tables[window_bits]

        q = self._q
        p_squared = self._p_squared
        p_squared_inverse = self._p_squared_inverse

        def encrypt(rows: slice) -> list[int]:
            # The Chinese remainder theorem combines the two parts.
            pairs = zip(table.times(exponents[rows]), read_integers(roots[rows]), strict=True)
            return [mod_p2 + ((root * root - mod_p2) * p_squared_inverse % q) * p_squared for mod_p2, root in pairs]

        return compute_residues(encrypt, count, self.public.modulus, cost=windows / 2)

    def plus(self, ciphertexts: Array, numbers: Sequence[int]) -> Array:
        """Add a plaintext to each ciphertext homomorphically."""
        p = self._p
        unit = self._unit
        pq = self._p * self._q
        n = self.public.modulus

        def add(c: int, m: int) -> int:
            # This is c * (1 + unit * m * p * q). Since p * (p * q) = n, the factor of p * q matters only modulo p.
            return (c + ((c % p) * (unit * m) % p) * pq) % n

        return add_plaintexts(self.public, ciphertexts, numbers, add)

    def decrypt(self, ciphertexts: Array, bits: int) -> list[int]:
        p = self._p
        half = p // 2
        residues = read_residues(ciphertexts, self.public.modulus)

        def decrypt_rows(rows: slice) -> list[int]:
            return [self._logarithm(c) * self._log_g_inverse % p for c in residues[rows]]

        unsigned = compute_powers(decrypt_rows, len(residues), p, cost=5 * self._t.bit_length())
        signed = [m - p if m > half else m for m in read_integers(unsigned)]
        return check_range(signed, bits)

    def _logarithm(self, c: int) -> int:
        """Return L(c^t mod p^2), which is proportional to the plaintext modulo p."""
        quotient, remainder = divmod(constant_time_power(c, self._t, self._p_squared) - 1, self._p)
        if remainder:
            raise MessageError("invalid ciphertext: it is outside the subgroup of this Okamoto-Uchiyama key")
        return quotient


@lru_cache(maxsize=8)
def okamoto_uchiyama_secret_key(secret: bytes, level: Level) -> OkamotoUchiyamaSecretKey:
    """Derive a secret key from a 32-byte seed."""
    bits = _prime_bits(level)
    t = derive_prime(secret, "okamoto-uchiyama/t", EXPONENT_BITS[level])
    p = derive_prime_with_subgroup(secret, "okamoto-uchiyama/p", bits, t)
    q = derive_safe_prime(secret, "okamoto-uchiyama/q", MODULUS_BITS[level] - 2 * bits)

    n = p * p * q
    g_base = sample_bits(secret, "okamoto-uchiyama/g", 3 * bits) % n
    h_base = sample_bits(secret, "okamoto-uchiyama/h", 3 * bits) % n
    return OkamotoUchiyamaSecretKey(p, q, t, (g_base, h_base), level)


@lru_cache(maxsize=8)
def okamoto_uchiyama_public_key(numbers: tuple[bytes, ...], level: Level) -> OkamotoUchiyamaPublicKey:
    """Parse and validate a public key from its :attr:`~hansa.crypto.he.additive.PublicKey.numbers`.

    Raises:
        MessageError: it is not a valid key for this security level.
    """
    n, g, h = from_bytes(numbers, 3)
    is_modulus_valid = MODULUS_BITS[level] - 1 <= n.bit_length() <= MODULUS_BITS[level] and n % 2 == 1
    if not is_modulus_valid or not all(1 < base < n and is_coprime(base, n) for base in (g, h)):
        raise MessageError(f"invalid Okamoto-Uchiyama public key for security level '{level}'")
    return OkamotoUchiyamaPublicKey(n, g, h, level)


def _prime_bits(level: Level) -> int:
    """Return the bit length of p: a third of the modulus."""
    return math.ceil(MODULUS_BITS[level] / 3)
