"""Threshold Paillier encryption with a dealer [1, 2]: any t of m key holders decrypt together, and fewer learn nothing.

The dealer draws n = p q, the fixed base h_s = (-x^2)^n mod n^2, and the exponent d with d = 0 mod phi(n) and d = 1 mod n.
With D = m!, it gives holder i the share s_i = f(i) of a random integer polynomial of degree t - 1 with f(0) = D d. Then

    encryption         c   = (1 + x n) h_s^r mod n^2,    for a random r of half the length of n, as in [2]
    decryption share   c_i = c^(2 D s_i) mod n^2
    combination        prod_i c_i^(2 D L_i) = 1 + 4 D^3 x n mod n^2,    where L_i are the Lagrange coefficients at 0

*Differences from the papers*: [1] shares d modulo a secret number, which needs safe primes. These take seconds to minutes to
find, so d is shared over the integers, as in [3]. Holders do not prove their decryption shares. A share that was corrupted
is detected, but a holder can shift the plaintext on purpose.

*Not protected*: the dealer can decrypt alone, and nothing proves that its key is well formed. Encryption indexes tables
with secret digits, so a process on the same CPU may learn them through a cache side channel.

References:
    [1] Fouque, Poupard and Stern, "Sharing Decryption in the Context of Voting or Lotteries", Financial Cryptography 2000.
    [2] Damgård, Jurik and Nielsen, "A generalization of Paillier's public-key system with applications to electronic
        voting", International Journal of Information Security 9(6), 2010.
    [3] Friedman et al., "Tiresias: Large Scale, UC-Secure Threshold Paillier", ASIACRYPT 2024.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, final

from hansa.core.durations import measure_seconds
from hansa.core.tensor import Array
from hansa.crypto.he.modular_arithmetic import (
    FixedBaseTable,
    compute_residues,
    constant_time_power,
    derive_prime,
    estimate_seconds,
    from_bytes,
    inverse,
    is_coprime,
    power,
    product,
    read_residues,
    sample_below,
    sample_bits,
    to_bytes,
    write_residues,
)
from hansa.errors import MessageError

MODULUS_BITS: Final[dict[str, int]] = {"128-bit": 3072, "192-bit": 7680, "256-bit": 15360}
"""The bit length of n at each security level (NIST SP 800-57 part 1)."""
_STATISTICAL_BITS: Final = 128
"""The bits by which the polynomial's coefficients are longer than the secret that they hide."""
_MAX_WINDOW_BITS: Final = 8
"""The widest window of the fixed-base tables, which then take 40 MB for a 3072-bit key."""
_MULTIPLICATIONS_PER_EXPONENT_BIT: Final = 1.5
"""The measured cost of a constant-time exponentiation, relative to modular multiplications."""
_SAMPLE_SIZE: Final = 32
"""The multiplications that an estimate times. They are few, so that another process rarely interrupts them."""


@final
@dataclass(frozen=True)
class ThresholdKey:
    """A public key whose secret exponent is shared. Ciphertexts and decryption shares are byte matrices, one per row.

    >>> key, shares = deal_key(bytes(32), bits=768, threshold=2, holders=3)
    >>> total = key.add([key.encrypt([20, -5], bytes([1] * 32)), key.encrypt([22, 1], bytes([2] * 32))])
    >>> decryption_shares = {x: key.share_decryption(total, shares[x - 1]) for x in (1, 3)}
    >>> [int(plaintext) for plaintext in key.combine(decryption_shares)]
    [42, -4]

    Args:
        n: the product of two secret primes.
        base: h_s, a random n-th residue modulo n^2.
        holders: m, the number of key holders.
    """

    n: int
    base: int
    holders: int

    @staticmethod
    def parse(numbers: Sequence[bytes], bits: int, holders: int) -> ThresholdKey:
        """Return the key that has these :attr:`numbers`.

        Raises:
            MessageError: they are not a key with a modulus of ``bits`` bits.
        """
        n, base = from_bytes(numbers, 2)
        has_valid_modulus = n.bit_length() == bits and is_coprime(n, 2 * math.factorial(holders))
        if not (has_valid_modulus and 1 < base < n * n and is_coprime(base, n)):
            raise MessageError(f"invalid Paillier public key of {bits} bits")
        return ThresholdKey(n, base, holders)

    @property
    def numbers(self) -> list[bytes]:
        """The serialized key."""
        return [to_bytes(self.n), to_bytes(self.base)]

    @property
    def modulus(self) -> int:
        """The ciphertext modulus n^2."""
        return self.n * self.n

    def encrypt(self, plaintexts: Sequence[int], coins: bytes) -> Array:
        """Encrypt integers of magnitude below n / 2, with 32 secret random bytes that are never used again."""
        n = self.n
        modulus = self.modulus
        count = len(plaintexts)
        exponent_bits = math.ceil(n.bit_length() / 2)

        _, window = _choose_window(count, exponent_bits)
        table = FixedBaseTable(self.base, modulus, window)
        exponents = table.random(count, exponent_bits, coins)
        windows = exponents.shape[1]
        table.prepare(windows)

        def encrypt_rows(rows: slice) -> list[int]:
            encoded = ((1 + n * plaintext) % modulus for plaintext in plaintexts[rows])
            return table.times(encoded, exponents[rows])

        return compute_residues(encrypt_rows, count, modulus, cost=windows)

    def add(self, vectors: Iterable[Array]) -> Array:
        """Return the encrypted element-wise sum of ciphertext vectors of equal length."""
        return write_residues(_multiply_vectors(vectors, self.modulus), self.modulus)

    def extract_randomizers(self, ciphertexts: Array) -> Array:
        """Return the ciphertexts modulo n. That is h_s^r mod n, which does not depend on the plaintexts.

        Raises:
            MessageError: these are not ciphertexts under this key.
        """
        return write_residues([c % self.n for c in self.read_units(ciphertexts)], self.n)

    def read_units(self, rows: Array) -> list[int]:
        """Parse ciphertexts or decryption shares.

        Raises:
            MessageError: one is not a unit modulo n^2.
        """
        residues = read_residues(rows, self.modulus)
        if not is_coprime(product(residues, self.modulus), self.n):
            raise MessageError("invalid ciphertext: it is not a unit modulo the Paillier modulus")
        return residues

    def blind_sum(self, randomizers: Iterable[Array]) -> Array:
        """Return the *blinded sum* of some ciphertext vectors, given only their :meth:`extract_randomizers`.

        A ciphertext c equals u (1 + k n) for u = c mod n. So u is a ciphertext too, of c's plaintext minus k. Only a party
        that has c knows k, and can :meth:`unblind` the plaintext of u.
        """
        return write_residues(_multiply_vectors(randomizers, self.n), self.modulus)

    def unblind(self, blinded: Sequence[int], ciphertexts: Array) -> list[int]:
        """Return the plaintexts of ``ciphertexts``, given the plaintexts of their residues modulo n."""
        n = self.n
        plaintexts = []
        for plaintext, c in zip(blinded, read_residues(ciphertexts, self.modulus), strict=True):
            quotient, u = divmod(c, n)  # c = u + quotient * n, so k = quotient / u modulo n
            plaintexts.append(self._center(plaintext + quotient * inverse(u, n)))
        return plaintexts

    def share_decryption(self, ciphertexts: Array, key_share: int) -> Array:
        """Return a holder's decryption shares, in time independent of the bits of its share of the key."""
        modulus = self.modulus
        residues = read_residues(ciphertexts, modulus)
        exponent = 2 * math.factorial(self.holders) * key_share

        def share_rows(rows: slice) -> list[int]:
            return [constant_time_power(c, exponent, modulus) for c in residues[rows]]

        return compute_residues(share_rows, len(residues), modulus, cost=exponent.bit_length())

    def combine(self, shares: Mapping[int, Array]) -> list[int]:
        """Return the signed plaintexts, given the decryption shares of t holders by their numbers, which start at 1.

        Raises:
            MessageError: the shares are too few, or do not belong together.
        """
        n = self.n
        modulus = self.modulus
        factorial = math.factorial(self.holders)
        exponents = [2 * _scale_lagrange_coefficient(x, shares, factorial) for x in shares]
        scale = inverse(4 * factorial**3, n)

        plaintexts = []
        for row in zip(*map(self.read_units, shares.values()), strict=True):
            powers = [power(share, exponent, modulus) for share, exponent in zip(row, exponents, strict=True)]
            logarithm, remainder = divmod(product(powers, modulus), n)
            if remainder != 1:
                raise MessageError("the decryption shares do not combine to a plaintext")
            plaintexts.append(self._center(logarithm * scale))

        return plaintexts

    def _center(self, number: int) -> int:
        """Reduce a number modulo n, into the range from -n / 2 to n / 2."""
        half = self.n // 2
        return (number + half) % self.n - half


def deal_key(secret: bytes, bits: int, threshold: int, holders: int) -> tuple[ThresholdKey, list[int]]:
    """Derive a key of ``bits`` bits from a 32-byte seed; return it with the shares of the holders 1 to ``holders``."""
    p, q = derive_primes(secret, bits)
    n = p * q
    totient = (p - 1) * (q - 1)
    exponent = totient * inverse(totient, n)

    root = sample_bits(secret, "threshold-paillier/base", bits + _STATISTICAL_BITS) % n
    base = power(-root * root % n, n, n * n)

    # Another exponent below n^2 gives t - 1 holders the same shares if the coefficients change by at most t D n^2 in all.
    factorial = math.factorial(holders)
    coefficient_bits = (threshold * factorial * n * n).bit_length() + _STATISTICAL_BITS
    coefficients = [factorial * exponent]
    for degree in range(1, threshold):
        coefficients.append(sample_bits(secret, f"threshold-paillier/coefficient/{degree}", coefficient_bits))

    shares = []
    for x in range(1, holders + 1):
        shares.append(sum(coefficient * x**degree for degree, coefficient in enumerate(coefficients)))
    return ThresholdKey(n, base, holders), shares


def derive_primes(secret: bytes, bits: int) -> tuple[int, int]:
    """Derive the factors of a modulus of ``bits`` bits, with p = q = 3 mod 4 and gcd(p - 1, q - 1) = 2."""
    p = derive_prime(secret, "threshold-paillier/p", bits // 2)
    q = derive_prime(secret, "threshold-paillier/q", bits // 2, other=p)
    return p, q


def estimate_sum_seconds(ciphertexts: int, bits: int, summands: int, threshold: int) -> float:
    """Estimate this machine's CPU time to deal a key of ``bits`` bits, encrypt some vectors, and decrypt their sum."""
    modulus = sample_bits(bytes(32), "modulus", 2 * bits)
    factors = sample_below(bytes(32), _SAMPLE_SIZE, modulus)
    multiplication = measure_seconds(lambda: product(factors, modulus)) / _SAMPLE_SIZE

    # The search for primes takes about one decryption share for 2048 bits, and tries more candidates for longer keys.
    shares = threshold * ciphertexts + bits / 2048
    per_share = 2 * bits * _MULTIPLICATIONS_PER_EXPONENT_BIT
    per_summand, _ = _choose_window(ciphertexts, bits // 2)
    return (shares * per_share + summands * per_summand) * multiplication


def estimate_decryption_seconds(ciphertexts: int, bits: int) -> float:
    """Estimate one holder's time for its decryption shares on a typical core, so that every machine gets the same figure."""
    # Both the exponent and the modulus have about twice the bits of the key.
    return estimate_seconds(ciphertexts * 2 * bits, 1 << (2 * bits))


def _choose_window(count: int, exponent_bits: int) -> tuple[int, int]:
    """Return the fewest multiplications for ``count`` powers of a new fixed base, and the window width that needs them."""
    # Each window costs one multiplication per power, and one per table entry.
    widths = range(1, _MAX_WINDOW_BITS + 1)
    return min((math.ceil(exponent_bits / width) * (count + 2**width), width) for width in widths)


def _multiply_vectors(vectors: Iterable[Array], modulus: int) -> list[int]:
    """Return the element-wise product of byte matrices, of which only one is parsed at a time."""
    first, *others = vectors
    products = read_residues(first, modulus)
    for vector in others:
        products = [a * b % modulus for a, b in zip(products, read_residues(vector, modulus), strict=True)]
    return products


def _scale_lagrange_coefficient(x: int, points: Iterable[int], factorial: int) -> int:
    """Return D L_x, the Lagrange coefficient of ``x`` at 0 times the number of holders' factorial. It is an integer."""
    others = [point for point in points if point != x]
    return factorial * math.prod(others) // math.prod(point - x for point in others)
