"""Additively homomorphic encryption: the interface and the operations common to Paillier and Okamoto-Uchiyama.

A :class:`PublicKey` encrypts integers, adds ciphertexts and multiplies them by plaintext integers. Only its
:class:`SecretKey` decrypts. In both schemes Enc(a) Enc(b) decrypts to a + b, so they differ only in encryption and
decryption. A vector of ciphertexts is a byte matrix with one ciphertext per row, and is sent like any other tensor.

=====================  =====================================  ==========================================
scheme                 use it when                            module
=====================  =====================================  ==========================================
``textbook-paillier``  only published schemes are acceptable  :mod:`hansa.crypto.he.paillier`
``paillier``           any party may see decrypted values     :mod:`hansa.crypto.he.paillier`
``okamoto-uchiyama``   only the key's owner ever sees them    :mod:`hansa.crypto.he.okamoto_uchiyama`
=====================  =====================================  ==========================================

*Not protected*: both schemes assume honest key generation. Exponentiation is constant-time only in decryption.
Encryption indexes tables with secret digits under every scheme, so a process on the same CPU may learn them through a
cache side channel.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from typing import Any, Final, Literal, NoReturn, TypeAlias, final

import numpy as np

from hansa.core.tensor import Array
from hansa.crypto.he.histogram_products import bucket_products
from hansa.crypto.he.modular_arithmetic import (
    FixedBaseTable,
    byte_length,
    check_layout,
    compute_powers,
    compute_residues,
    estimate_seconds,
    inverse,
    is_coprime,
    power,
    product,
    read_residues,
    write_residues,
)
from hansa.crypto.he.multi_exponentiation import multiexp_fixed_base, multiexp_horner, multiexp_pippenger
from hansa.crypto.parallel import compute_in_forks
from hansa.crypto.primitives.prg import subkey
from hansa.errors import ConfigError, MessageError

Level: TypeAlias = Literal["112-bit", "128-bit", "toy"]
"""The security level: NIST SP 800-57 accepts ``112-bit`` until 2030 and ``128-bit`` beyond. ``toy`` is insecure."""
MODULUS_BITS: Final[Mapping[Level, int]] = {"112-bit": 2048, "128-bit": 3072, "toy": 768}
"""The bit length of the modulus n at each level (NIST SP 800-57 part 1)."""
EXPONENT_BITS: Final[Mapping[Level, int]] = {"112-bit": 224, "128-bit": 256, "toy": 112}
"""The bit length of a random exponent: twice the level, because of square-root discrete logarithm attacks."""
OUT_OF_RANGE: Final = (
    "decrypted value out of range: no honest party sends such a ciphertext, and continuing could reveal the key;"
    " find the cause before you run with these parties again"
)
"""The error for every impossible plaintext. Its sender may read the text, which must not say which check failed."""
_STATISTICAL_BITS: Final = 64
"""The extra bits of an exponent that must hide another one statistically."""
_BULK_ROWS: Final = 4096
"""From this many ciphertexts on, hiding them repays wider windows: 30 MB of tables for a 2048-bit Okamoto-Uchiyama key."""
_MAX_UNALIGNED_SLOT_BITS: Final = 57
"""The widest packing slot that fits into 8 bytes wherever it starts within the first of them."""


class PublicKey(ABC):
    """A public key: encrypts, and computes on ciphertexts.

    *Laws*, for ciphertexts ``c`` and ``d`` of ``m`` and ``n``: ``add(c, d)`` decrypts to ``m + n``, ``scale(c, f)`` to
    ``f * m``, ``bucket_sums`` to the sum of each bucket, and ``products(A, c)`` to ``A @ m``. They hold as long as
    every result fits :attr:`plaintext_bits`.

    Attributes:
        plaintext_bits: the bit length of a plaintext, sign included.
        modulus: the ciphertext modulus.
        numbers: the serialized key, as sent in a message.
    """

    __slots__ = ()

    plaintext_bits: int
    modulus: int
    numbers: tuple[bytes, ...]

    @property
    def width(self) -> int:
        """The size of a ciphertext in bytes."""
        return byte_length(self.modulus)

    @abstractmethod
    def encrypt(self, numbers: Sequence[int], coins: bytes) -> Array:
        """Encrypt each integer; return shape (count, :attr:`width`).

        Args:
            numbers: the plaintexts, which may be negative.
            coins: 32 secret random bytes, never reused for another encryption.

        Raises:
            ConfigError: a plaintext needs more than :attr:`plaintext_bits` bits.
        """

    def add(self, left: Array, right: Array) -> Array:
        """Add two ciphertext vectors of equal length, element-wise."""
        modulus = self.modulus
        pairs = zip(read_residues(left, modulus), read_residues(right, modulus), strict=True)
        return write_residues([a * b % modulus for a, b in pairs], modulus)

    def scale(self, ciphertexts: Array, factors: Sequence[int]) -> Array:
        """Multiply each ciphertext by its own plaintext integer, which may be negative.

        A party that knows the input ciphertexts can recover the factors: :meth:`refresh` the result, or :meth:`hide` it
        if it goes to the key's owner.
        """
        modulus = self.modulus
        residues = read_residues(ciphertexts, modulus)
        _check_unit(product(residues, modulus), modulus)  # a negative factor needs the inverse

        pairs = zip(residues, factors, strict=True)
        return write_residues([power(c, factor, modulus) for c, factor in pairs], modulus)

    def refresh(self, ciphertexts: Array, coins: bytes) -> Array:
        """Re-randomize ciphertexts, so that a party without the secret key cannot tell how they were computed."""
        return self.add(ciphertexts, self.encrypt([0] * len(ciphertexts), coins))

    @abstractmethod
    def hide(self, ciphertexts: Array, coins: bytes) -> Array:
        """Re-randomize ciphertexts, so that not even the key's owner can tell how they were computed (circuit privacy)."""

    def bucket_sums(self, ciphertexts: Array, buckets: Array, count: int) -> Array:
        """Return the encrypted histogram of each column, shape (columns * count, :attr:`width`).

        Args:
            ciphertexts: one per row.
            buckets: each row's bucket in each column, integers of shape (rows, columns); -1 excludes the row there.
            count: the number of buckets per column.
        """
        modulus = self.modulus
        width = self.width
        columns = buckets.T
        check_layout(ciphertexts, modulus)
        additions = np.count_nonzero(columns >= 0, axis=1)  # a one-hot column has far fewer than a numeric one
        seconds = estimate_seconds(int(additions.sum()) / 2, modulus)

        # Each core takes adjacent columns: related features, which share the most work, tend to be neighbours.
        def compute(part: slice) -> Array:
            products = bucket_products(read_residues(ciphertexts, modulus), columns[part], count, modulus)
            return write_residues(products, modulus).reshape(len(columns[part]), count * width)

        return compute_in_forks(compute, len(columns), count * width, seconds, costs=additions).reshape(-1, width)

    def products(self, matrix: Array, ciphertexts: Array) -> Array:
        """Return ciphertexts of ``matrix @ m``, for an integer matrix of shape (rows, len(ciphertexts)).

        Each row is a multi-exponentiation by the bucket method, about two homomorphic additions per entry (Pippenger,
        "On the Evaluation of Powers and Monomials", SIAM Journal on Computing 9(2), 1980). A matrix with more rows than
        columns uses fixed-base tables for each ciphertext instead.
        """
        modulus = self.modulus
        residues = read_residues(ciphertexts, modulus)
        matrix = matrix.astype(np.int64)
        encrypted_sum = product(residues, modulus)
        _check_unit(encrypted_sum, modulus)

        # Shift all entries to be non-negative, so that a single modular inverse suffices:
        # matrix @ m = (matrix + shift) @ m - shift * sum(m).
        shift = -min(0, int(matrix.min(initial=0)))
        correction = inverse(power(encrypted_sum, shift, modulus), modulus)

        if len(matrix) > len(residues):
            results = multiexp_fixed_base(residues, matrix + shift, correction, modulus)
        else:
            results = [multiexp_pippenger(residues, row, modulus) * correction % modulus for row in matrix + shift]
        return write_residues(results, modulus)

    def pack(self, ciphertexts: Array, bits: int, together: int) -> Array:
        """Pack every ``together`` ciphertexts into one, in slots of ``bits``; :meth:`Packing.split` unpacks them."""
        starts = range(0, len(ciphertexts), together)
        return self.pack_slots(ciphertexts, [bits] * len(ciphertexts), starts)

    def pack_slots(self, ciphertexts: Array, widths: Sequence[int], starts: Sequence[int]) -> Array:
        """Pack runs of consecutive ciphertexts into one each, with the first of a run in the lowest slot.

        Args:
            ciphertexts: the ciphertexts of all runs.
            widths: the bits of each ciphertext's slot, by which the next one is shifted further.
            starts: the index of each run's first ciphertext.
        """
        modulus = self.modulus
        residues = read_residues(ciphertexts, modulus)
        runs = [slice(start, stop) for start, stop in pairwise([*starts, len(residues)])]

        def pack_rows(rows: slice) -> list[int]:
            return [multiexp_horner(residues[run], widths[run], modulus) for run in runs[rows]]

        # Modulo a square, as under Paillier encryption, the shifts are loops in Python and not exponentiations.
        compute = compute_residues if math.isqrt(modulus) ** 2 == modulus else compute_powers
        return compute(pack_rows, len(runs), modulus, cost=sum(widths) / max(1, len(runs)))


class FixedBasePublicKey(PublicKey):
    """A public key whose randomizers are powers of one base, with short exponents in encryption.

    Attributes:
        mask: the base of the randomizers.
        order_bits: an upper bound on the bit length of the order of ``mask``.
    """

    mask: int
    order_bits: int

    def hide(self, ciphertexts: Array, coins: bytes) -> Array:
        """Re-randomize ciphertexts with full-length exponents.

        The owner knows the factorization and the randomizers of its own ciphertexts, and a discrete logarithm modulo
        one factor is easier than the security level. So the new exponents are 64 bits longer than the order of the
        base, which hides the old ones statistically.
        """
        residues = read_residues(ciphertexts, self.modulus)
        table = self._randomizer_table
        if len(residues) >= _BULK_ROWS:
            # Other windows would read related exponents from the same coins.
            table = self._bulk_randomizer_table
            coins = subkey(coins, "bulk")

        exponents = table.random(len(residues), self.order_bits + _STATISTICAL_BITS, coins)
        windows = exponents.shape[1]
        table.prepare(windows)

        def rerandomize(rows: slice) -> list[int]:
            return table.times(residues[rows], exponents[rows])

        return compute_residues(rerandomize, len(residues), self.modulus, cost=windows)

    @cached_property
    def _randomizer_table(self) -> FixedBaseTable:
        return FixedBaseTable(self.mask, self.modulus, digit=6)

    @cached_property
    def _bulk_randomizer_table(self) -> FixedBaseTable:
        return FixedBaseTable(self.mask, self.modulus, digit=10)


class SecretKey(ABC):
    """A secret key: decrypts, and encrypts faster than the public key.

    *Guarantees*: it appears in no repr or error message, and cannot be pickled. It is derived from a 32-byte seed, so a
    restarted party has the same key.
    """

    __slots__ = ()

    public: PublicKey

    @final
    def encrypt(self, numbers: Sequence[int], coins: bytes) -> Array:
        """Encrypt like :meth:`PublicKey.encrypt`, but faster, using the factorization of the modulus."""
        return self.plus(self.zeros(len(numbers), coins), numbers)

    @abstractmethod
    def zeros(self, count: int, coins: bytes) -> Array:
        """Return encryptions of 0. They are nearly all the cost of encryption, and can be precomputed.

        Args:
            count: the number of ciphertexts.
            coins: 32 secret random bytes, never reused for another encryption.
        """

    @abstractmethod
    def plus(self, ciphertexts: Array, numbers: Sequence[int]) -> Array:
        """Add a plaintext to each ciphertext, without re-randomizing.

        A party that sees both the input and the output can test guesses of the plaintext: send only one of the two.

        Raises:
            ConfigError: a plaintext needs more than :attr:`PublicKey.plaintext_bits` bits.
        """

    @abstractmethod
    def decrypt(self, ciphertexts: Array, bits: int) -> list[int]:
        """Decrypt ciphertexts to signed integers.

        Args:
            ciphertexts: untrusted input from another party.
            bits: the maximum bit length of an honest result, sign included.

        Raises:
            MessageError: a ciphertext is invalid for this key, or its plaintext is out of range.
        """

    @final
    def __repr__(self) -> str:
        return f"<{type(self).__name__}, not shown>"

    @final
    def __reduce_ex__(self, protocol: Any) -> NoReturn:
        raise TypeError("a secret key cannot be pickled; derive it again from its seed")


@final
@dataclass(frozen=True)
class Packing:
    """Plaintext packing: several signed integers in the fixed-width slots of one plaintext.

    *Laws*: ``split(join(m)) == m``. A sum of packed rows unpacks to the slot-wise sums, as long as no slot overflows.

    >>> packing = Packing.for_sums(largest=100, additions=1000, count=2)
    >>> packing.bits, packing.join(np.array([[-3, 5]]))
    (18, [1310717])
    >>> packing.split([1310717 * 1000]).tolist()
    [[-3000, 5000]]

    Args:
        bits: the width of a slot: at most 57, or exactly 64.
        count: the number of slots.
    """

    bits: int
    count: int

    @staticmethod
    def for_sums(largest: int, additions: int, count: int) -> Packing:
        """Return a packing whose slots hold a sum of ``additions`` values of magnitude at most ``largest``.

        Raises:
            ConfigError: such a sum needs more than 64 bits.
        """
        bits = (largest * additions).bit_length() + 1  # one more for the sign
        if bits > 64:
            raise ConfigError(
                f"a sum of {additions} values up to {largest} needs {bits} bits, but a packing slot has at most 64; "
                "lower the precision"
            )

        if bits > _MAX_UNALIGNED_SLOT_BITS:
            bits = 64
        return Packing(bits, count)

    @property
    def total(self) -> int:
        """The bit length of all slots together."""
        return self.bits * self.count

    def join(self, rows: Array) -> list[int]:
        """Pack each row of integers, shape (rows, :attr:`count`), into one plaintext."""
        packed: list[int] = rows[:, -1].tolist()
        for column in reversed(range(self.count - 1)):
            packed = [(high << self.bits) + low for high, low in zip(packed, rows[:, column].tolist(), strict=True)]
        return packed

    def split(self, plaintexts: Sequence[int]) -> Array:
        """Unpack plaintexts into int64 rows, shape (len(plaintexts), :attr:`count`)."""
        row_bytes = self.total // 8 + 9  # padded, so that 8 bytes can be read from any slot's first byte on
        half = 1 << (self.bits - 1)

        # Adding half a slot makes every slot non-negative, so that none borrows from the next.
        offset = sum(half << (self.bits * slot) for slot in range(self.count))
        data = b"".join([int(plaintext + offset).to_bytes(row_bytes, "little") for plaintext in plaintexts])
        rows = np.frombuffer(data, np.uint8).reshape(-1, row_bytes)

        # A slot of up to 57 bits, or of exactly 64, fits the 8 bytes from its first byte on.
        first_byte, first_bit = np.divmod(self.bits * np.arange(self.count), 8)
        words = rows.take(first_byte[:, None] + np.arange(8), axis=1).view("<u8")[:, :, 0]
        slots: Array = (words >> first_bit.astype(np.uint64)) & np.uint64((1 << self.bits) - 1)
        return (slots - np.uint64(half)).astype(np.int64)


def check_plaintexts(plaintexts: Sequence[int], plaintext_bits: int) -> None:
    """Check that each integer fits the plaintext space.

    Raises:
        ConfigError: one needs more than ``plaintext_bits`` bits, sign included.
    """
    max_abs = max(map(abs, plaintexts), default=0)
    if max_abs.bit_length() >= plaintext_bits:
        raise ConfigError(
            f"plaintext too large: a value has {max_abs.bit_length()} bits, but the key holds {plaintext_bits}, sign included"
        )


def add_plaintexts(key: PublicKey, ciphertexts: Array, numbers: Sequence[int], add: Callable[[int, int], int]) -> Array:
    """Validate the arguments of :meth:`SecretKey.plus`, and return ``add(c, m)`` for each ciphertext and plaintext."""
    check_plaintexts(numbers, key.plaintext_bits)
    check_layout(ciphertexts, key.modulus)
    if len(ciphertexts) != len(numbers):
        raise ValueError(f"{len(numbers)} plaintexts for {len(ciphertexts)} ciphertexts")

    def add_rows(rows: slice) -> Iterable[int]:
        return map(add, read_residues(ciphertexts[rows], key.modulus), numbers[rows], strict=True)

    return compute_residues(add_rows, len(numbers), key.modulus, cost=1)


def check_range(plaintexts: list[int], bits: int) -> list[int]:
    """Return decrypted values after checking that each fits ``bits`` bits, sign included.

    Raises:
        MessageError: a value is out of range.
    """
    if any(m.bit_length() >= bits for m in plaintexts):
        raise MessageError(OUT_OF_RANGE)
    return plaintexts


def _check_unit(ciphertext: int, modulus: int) -> None:
    if not is_coprime(ciphertext, modulus):
        raise MessageError("invalid ciphertext: it is not a unit modulo the key's modulus")
