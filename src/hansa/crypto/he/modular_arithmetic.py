"""Big-integer arithmetic on GMP: prime generation, fixed-base exponentiation and bucketed modular products.

A vector of integers modulo n is sent and stored as a byte matrix, one little-endian integer per row.

Reference: Brickell, Gordon, McCurley and Wilson, "Fast Exponentiation with Precomputation", EUROCRYPT 1992.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import cache
from itertools import chain, repeat
from typing import Final, final

import numpy as np
from gmpy2 import f_divmod, gcd, invert, is_prime, mpz, powmod, powmod_sec

from hansa.core.tensor import Array
from hansa.crypto.parallel import compute_in_forks
from hansa.crypto.primitives.prg import keystream, subkey
from hansa.errors import MessageError

ONE: Final[int] = mpz(1)
_SIEVE_LENGTH: Final = 1 << 16
_BLOCK_ROWS: Final = 256
"""The rows that :func:`compute_residues` processes at a time, so that their integers stay in the CPU cache."""


def to_mpz(number: int) -> int:
    """Convert an integer to GMP's type, on which this module's arithmetic is fast."""
    return mpz(number)


def power(base: int, exponent: int, modulus: int) -> int:
    """Return ``base ** exponent`` modulo ``modulus``."""
    return powmod(base, exponent, modulus)


def constant_time_power(base: int, exponent: int, modulus: int) -> int:
    """Exponentiate in time independent of the exponent's bits. Requires a positive exponent and an odd modulus."""
    return powmod_sec(base, exponent, modulus)


def inverse(number: int, modulus: int) -> int:
    """Return the modular inverse of a number that is coprime to ``modulus``."""
    return invert(number, modulus)


def is_coprime(a: int, b: int) -> bool:
    """Return whether gcd(a, b) = 1."""
    return bool(gcd(a, b) == 1)


def sample_bits(secret: bytes, label: str, bits: int) -> int:
    """Derive a uniform integer below ``2 ** bits`` from a 32-byte seed and a label."""
    return mpz.from_bytes(keystream(subkey(secret, label), -(-bits // 8)), "little") % (ONE << bits)


def sample_below(secret: bytes, count: int, bound: int) -> list[int]:
    """Derive ``count`` integers below ``bound`` from a 32-byte seed, within statistical distance 2^-64 of uniform."""
    return [number % bound for number in read_integers(sample_wide(secret, count, bound))]


def sample_wide(secret: bytes, count: int, bound: int) -> Array:
    """Return the integers of :func:`sample_below` before their reduction modulo ``bound``, as a byte matrix."""
    width = byte_length(bound) + 8
    return np.frombuffer(keystream(secret, width * count), np.uint8).reshape(count, width)


def derive_prime(secret: bytes, label: str, bits: int, other: int = 3) -> int:
    """Derive a prime p of ``bits`` bits from a 32-byte seed and a label.

    Its top two bits are set, so that a product of two such primes has exactly twice the bits. It satisfies p = 3 mod 4
    and gcd(p - 1, other - 1) = 2, where ``other`` is another such prime.
    """
    attempt = 0
    candidate = 0
    while not (is_prime(candidate) and is_coprime(candidate // 2, other // 2)):
        candidate = sample_bits(secret, f"{label}/{attempt}", bits) | (3 << (bits - 2)) | 3
        attempt += 1

    return candidate


def derive_prime_with_subgroup(secret: bytes, label: str, bits: int, factor: int) -> int:
    """Derive a secret prime p of ``bits`` bits such that the odd ``factor`` divides p - 1."""
    attempt = 0
    candidate = 0
    while not is_prime(candidate):
        candidate = sample_bits(secret, f"{label}/{attempt}", bits) | (3 << (bits - 2))
        candidate -= candidate % (2 * factor) - 1
        attempt += 1

    return candidate


def derive_safe_prime(secret: bytes, label: str, bits: int) -> int:
    """Derive a prime q of ``bits`` bits, with its top two bits set, such that (q - 1) / 2 is prime too.

    Candidates are sieved for small factors of both numbers (Wiener, "Safe Prime Generation with a Combined Sieve", 2003).
    """
    attempt = 0
    while True:
        start = sample_bits(secret, f"{label}/{attempt}", bits) | (3 << (bits - 2)) | 3
        survives = np.ones(_SIEVE_LENGTH, np.bool_)
        for prime in _list_sieve_primes():
            residue = int(start % prime)
            quarter = pow(4, -1, prime)
            for excluded in (0, 1):  # the prime divides q, or (q - 1) / 2
                survives[(excluded - residue) * quarter % prime :: prime] = False

        for step in np.flatnonzero(survives).tolist():
            q = start + 4 * step
            if q.bit_length() == bits and powmod(2, q - 1, q) == 1 and is_prime(q // 2) and is_prime(q):
                return q

        attempt += 1


@cache
def _list_sieve_primes() -> list[int]:
    return [number for number in range(3, 1 << 14, 2) if is_prime(number)]


def to_bytes(number: int) -> bytes:
    """Return the little-endian bytes of a positive number."""
    return number.to_bytes(byte_length(number), "little")


def from_bytes(numbers: Sequence[bytes], count: int) -> list[int]:
    """Parse the integers of a public key, each written by :func:`to_bytes`.

    Raises:
        MessageError: there are not ``count`` of them.
    """
    if len(numbers) != count:
        raise MessageError(f"malformed public key: expected {count} integers, got {len(numbers)}")
    return [mpz.from_bytes(number, "little") for number in numbers]


def read_residues(rows: Array, modulus: int) -> list[int]:
    """Parse a byte matrix into integers modulo ``modulus``.

    Raises:
        MessageError: the dtype or shape is wrong, or an integer is 0 or not below ``modulus``.
    """
    check_layout(rows, modulus)
    values = read_integers(rows)
    if values and not 0 < min(values) <= max(values) < modulus:
        raise MessageError("invalid ciphertext: zero, or not below the key's modulus")
    return values


def check_layout(rows: Array, modulus: int) -> None:
    """Check that ``rows`` is a byte matrix of the width of ``modulus``.

    Raises:
        MessageError: the dtype or shape is wrong.
    """
    width = byte_length(modulus)
    if rows.dtype != np.uint8 or rows.ndim != 2 or rows.shape[1] != width:
        raise MessageError(
            f"malformed ciphertexts: expected uint8 of shape (n, {width}), got {rows.dtype} {rows.shape}"
        )


def read_integers(rows: Array) -> list[int]:
    """Parse each row of a matrix as one little-endian integer, without validation."""
    strings = np.ascontiguousarray(rows).view(f"V{rows.shape[1] * rows.itemsize}")[:, 0].tolist()
    return list(map(mpz.from_bytes, strings, repeat("little")))


def write_residues(residues: Iterable[int], modulus: int) -> Array:
    """Serialize integers modulo ``modulus`` as a byte matrix, shape (count, :func:`byte_length`)."""
    width = byte_length(modulus)
    data = b"".join([residue.to_bytes(width, "little") for residue in residues])
    return np.frombuffer(data, np.uint8).reshape(-1, width)


def compute_residues(function: Callable[[slice], Iterable[int]], count: int, modulus: int, cost: float) -> Array:
    """Return ``write_residues(function(slice(0, count)), modulus)``, computed in blocks and on all cores.

    Args:
        function: returns one integer per index of its slice; pure, as :func:`~hansa.crypto.parallel.compute_in_forks` needs.
        count: the number of integers.
        modulus: a bound on them.
        cost: the work per integer, in multiplications modulo ``modulus``.
    """

    def compute(rows: slice) -> Array:
        starts = range(rows.start, rows.stop, _BLOCK_ROWS)
        blocks = (function(slice(start, min(start + _BLOCK_ROWS, rows.stop))) for start in starts)
        return write_residues(chain.from_iterable(blocks), modulus)

    return compute_in_forks(compute, count, byte_length(modulus), estimate_seconds(count * cost, modulus))


def estimate_seconds(multiplications: float, modulus: int) -> float:
    """Estimate the CPU time of modular multiplications, to decide how many cores they are worth."""
    return multiplications * 2.5e-6 * (modulus.bit_length() / 2048) ** 2


def byte_length(modulus: int) -> int:
    """Return the size in bytes of an integer modulo ``modulus``."""
    return -(-modulus.bit_length() // 8)


@final
class FixedBaseTable:
    """Fixed-base windowed exponentiation, with one table of ``base ** (d << (i * digit))`` per window i.

    Each table is built when an exponent first reaches its window.

    Args:
        base, modulus: the fixed base and the modulus.
        digit: the window width in bits, up to 16; a table has ``2 ** digit`` entries.
    """

    __slots__ = ("_base", "_tables", "digit", "modulus")

    def __init__(self, base: int, modulus: int, digit: int) -> None:
        self._base = base
        self.modulus = modulus
        self.digit = digit
        self._tables: list[list[int]] = []

    def times(self, starts: Iterable[int], exponents: Array) -> list[int]:
        """Return ``starts[i] * base ** exponents[i]`` for each i.

        Args:
            starts: one multiplier per row of ``exponents``.
            exponents: the digits of each exponent, least significant first, shape (count, digits).
        """
        modulus = self.modulus
        results = list(starts)

        # One window at a time, so that a single table stays in the CPU cache.
        for window, digits in enumerate(exponents.T.tolist()):
            table = self._table(window)
            results = [product * table[digit] % modulus for product, digit in zip(results, digits, strict=True)]

        return results

    def prepare(self, windows: int) -> None:
        """Build the tables of the first ``windows`` windows now, so that forked processes inherit them."""
        self._table(windows - 1)

    def _table(self, window: int) -> list[int]:
        while len(self._tables) <= window:
            table = [ONE]
            for _ in range(1 << self.digit):
                table.append(table[-1] * self._base % self.modulus)
            self._base = table.pop()
            self._tables.append(table)
        return self._tables[window]

    def digits(self, exponents: Iterable[int], bits: int) -> Array:
        """Split exponents of at most ``bits`` bits into digits, for :meth:`times`."""
        mask = (1 << self.digit) - 1
        shifts = range(0, bits, self.digit)
        return np.array([[int(exponent >> shift) & mask for shift in shifts] for exponent in exponents])

    def random(self, count: int, bits: int, coins: bytes) -> Array:
        """Derive the digits of ``count`` random exponents of at least ``bits`` bits from 32 secret bytes."""
        return sample_digits(coins, count, bits, self.digit)


def sample_digits(coins: bytes, count: int, bits: int, digit: int) -> Array:
    """Derive ``count`` random exponents of at least ``bits`` bits from 32 secret bytes, as rows of ``digit``-bit digits."""
    shape = (count, -(-bits // digit))
    digits: Array = np.frombuffer(keystream(coins, 2 * shape[0] * shape[1]), "<u2") & ((1 << digit) - 1)
    return digits.reshape(shape)


@final
class PrimeSquareTable:
    """Fixed-base exponentiation modulo p^2 for a prime p, faster than :class:`FixedBaseTable`.

    Each power is represented as a (1 + b p) with a, b < p. Under multiplication the b add, so only the half-width a are
    multiplied. The tables are byte matrices, which unlike reference-counted integers are not copied after a fork.

    >>> powers = PrimeSquareTable(to_mpz(5), to_mpz(11), 2, windows=2)
    >>> [int(number) for number in powers.times(np.array([[3, 0], [1, 2]]))] == [5**3 % 121, 5**9 % 121]
    True

    Args:
        base: an integer not divisible by p.
        prime: p.
        digit: the window width, as for :class:`FixedBaseTable`.
        windows: the number of digits of an exponent.
    """

    __slots__ = ("_a", "_b", "_prime", "digit")

    def __init__(self, base: int, prime: int, digit: int, windows: int) -> None:
        self._prime = prime
        self.digit = digit
        width = 4 * -(-byte_length(prime) // 4)  # whole 32-bit limbs

        def build(rows: slice) -> Array:
            bases = [power(base, 1 << (digit * window), prime * prime) for window in range(windows)[rows]]
            tables = [write_residues(self._list_powers(start), (1 << 8 * width) - 1).ravel() for start in bases]
            return np.stack(tables)

        seconds = estimate_seconds(4 * windows << digit, prime)
        entries = compute_in_forks(build, windows, 2 * width << digit, seconds).reshape(-1, 2, width)
        self._a = entries[:, 0, ::-1].copy().view(f"V{width}")[:, 0]  # big-endian, the default of from_bytes
        self._b = entries[:, 1].copy().view("<u4")

    def times(self, exponents: Array) -> list[int]:
        """Return ``base ** e`` for each exponent e, given as a row of digits as in :meth:`FixedBaseTable.times`."""
        prime = self._prime
        square = self._prime * self._prime
        indices = exponents.T + (np.arange(exponents.shape[1])[:, None] << self.digit)
        factors: list[Iterable[int]] = [map(mpz.from_bytes, strings) for strings in self._a.take(indices).tolist()]
        products = factors.pop()
        while len(factors) >= 3:  # three half-width factors share one reduction
            triples = zip(products, factors.pop(), factors.pop(), factors.pop(), strict=True)
            products = [a0 * a1 * a2 * a % square for a, a0, a1, a2 in triples]

        for column in factors:
            products = [a * a0 % square for a, a0 in zip(products, column, strict=True)]

        limbs = self._b.take(indices, axis=0).sum(axis=0, dtype=np.uint64)
        lows = read_integers(limbs.astype("<u4"))
        carries = read_integers((limbs >> np.uint64(32)).astype("<u4"))

        return [
            (a + a * (low + (carry << 32)) % prime * prime) % square
            for a, low, carry in zip(products, lows, carries, strict=True)
        ]

    def _list_powers(self, base: int) -> list[int]:
        """Return a and b of ``base ** d`` for each digit d, interleaved."""
        prime = self._prime
        entries = []
        high, base_a = divmod(base, prime)
        base_a_inverse = inverse(base_a, prime)
        base_b = high * base_a_inverse % prime

        a = ONE
        b = ONE - ONE
        a_inverse = ONE
        for _ in range(1 << self.digit):
            entries += [a, b]
            carry, a = f_divmod(a * base_a, prime)
            a_inverse = a_inverse * base_a_inverse % prime
            b = (b + base_b + carry * a_inverse) % prime

        return entries


def product(factors: Iterable[int], modulus: int) -> int:
    """Return the modular product of the factors, or 1 if there are none."""
    result = ONE
    for factor in factors:
        result = result * factor % modulus
    return result


def multiply_by_bucket(factors: Sequence[int], buckets: Array, count: int, modulus: int) -> list[int]:
    """Return the modular product of the factors in each bucket; an empty bucket gives 1.

    Args:
        factors: one factor per entry of ``buckets``.
        buckets: the bucket of each factor; -1 excludes it.
        count: the number of buckets.
        modulus: the modulus of the products.

    >>> [int(number) for number in multiply_by_bucket([to_mpz(3), to_mpz(5), to_mpz(4)], np.array([1, -1, 1]), 3, 7)]
    [1, 5, 1]
    """
    products = [ONE] * count
    for bucket, factor in zip(buckets.tolist(), factors, strict=True):
        if bucket >= 0:
            products[bucket] = products[bucket] * factor % modulus
    return products
