"""Inner products of two parties' features under additively homomorphic encryption, with plaintext packing.

Party A packs each row a_i of its features into the slots of one plaintext (several if they do not fit) and encrypts it.
For a feature b, party B computes

    Enc(sum_i b_i a_i + r)

which holds the inner products of b with all of A's features. A decrypts it, but the mask r hides the result from A;
only a party that is given r can read it.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, final

import numpy as np

from hansa.core.tensor import Array
from hansa.crypto.he.additive import Level, Packing, PublicKey
from hansa.crypto.he.schemes import Scheme, public_key, secret_key
from hansa.crypto.primitives.prg import keystream, subkey
from hansa.errors import MessageError

_SLOT_BITS: Final = 48
"""Bits per packing slot, which holds one inner product."""
_NORM_BITS: Final = 22
"""Bits of an encoded feature's L2 norm. A standardized feature has the norm sqrt(rows) before scaling."""
_STATISTICAL_BITS: Final = 64
"""Bits by which a mask exceeds the value, so that their sum is within statistical distance 2^-64 of the mask."""


@final
@dataclass(frozen=True)
class EncryptedInnerProducts:
    """The steps of computing inner products with one party's encrypted features.

    Args:
        scheme, level: the scheme and security level of that party's key.
        rows: the number of aligned rows.
        columns: that party's number of features.
    """

    scheme: Scheme
    level: Level
    rows: int
    columns: int

    @property
    def unit(self) -> float:
        """The fixed-point scale."""
        return 2.0**_NORM_BITS / math.sqrt(self.rows)

    def encode(self, columns: Array) -> Array:
        """Encode standardized features in fixed point, int64."""
        return np.rint(columns * self.unit).astype(np.int64)

    def encrypt_features(self, secret: bytes, columns: Array, coins: bytes) -> tuple[list[bytes], Array]:
        """Return the serialized public key and the ciphertexts of all rows, one group of features after another.

        Args:
            secret: the 32-byte seed of the key pair.
            columns: the output of :meth:`encode`, shape (rows, features).
            coins: a secret 32-byte seed that is used for no other encryption.
        """
        key = secret_key(self.scheme, secret, self.level)
        plaintexts: list[int] = []
        for group in self._groups(key.public):
            part = columns[:, group]
            plaintexts += Packing(_SLOT_BITS, part.shape[1]).join(part)

        return list(key.public.numbers), key.encrypt(plaintexts, coins)

    def multiply(self, key: Sequence[bytes], ciphertexts: Array, others: Array, mask: bytes, coins: bytes) -> Array:
        """Return the encrypted, masked inner products with another party's features, by group and then by feature.

        Args:
            key, ciphertexts: the output of :meth:`encrypt_features`.
            others: the other party's encoded features, shape (rows, n).
            mask: a secret 32-byte seed that masks nothing else.
            coins: a secret 32-byte seed that is used for no other encryption.

        Raises:
            MessageError: the number of ciphertexts is wrong.
        """
        public = public_key(self.scheme, tuple(key), self.level)
        groups = len(self._groups(public))
        if len(ciphertexts) != groups * self.rows:
            raise MessageError(
                f"ciphertext count mismatch: {self.columns} features need {groups * self.rows}, got {len(ciphertexts)}"
            )

        sums = [public.products(others.T, part) for part in np.split(ciphertexts, groups)]
        masks = self._masks(mask, groups * others.shape[1], self._width(public))
        masked = public.add(np.concatenate(sums), public.encrypt(masks, subkey(coins, "masks")))
        return public.hide(masked, coins)

    def decrypt_masked(self, secret: bytes, ciphertexts: Array) -> Array:
        """Decrypt masked inner products with the key's seed, to uint8 with one row per ciphertext.

        Raises:
            MessageError: a plaintext is out of range.
        """
        key = secret_key(self.scheme, secret, self.level)
        width = self._width(key.public)
        plaintexts = key.decrypt(ciphertexts, 8 * width)
        data = b"".join(int(number).to_bytes(width, "little", signed=True) for number in plaintexts)
        return np.frombuffer(data, np.uint8).reshape(-1, width)

    def unmask(self, key: Sequence[bytes], decrypted: Array, mask: bytes, others: int) -> Array:
        """Remove the masks and return the correlations, shape (columns, others).

        Args:
            key: the serialized public key.
            decrypted: the output of :meth:`decrypt_masked`.
            mask: the other party's mask seed.
            others: the other party's number of features.

        Raises:
            MessageError: the inner products have the wrong shape or are out of range.
        """
        public = public_key(self.scheme, tuple(key), self.level)
        groups = self._groups(public)
        width = self._width(public)
        if decrypted.dtype != np.uint8 or decrypted.shape != (len(groups) * others, width):
            raise MessageError(
                f"malformed inner products: expected {self.columns} x {others} features, got {decrypted.dtype} {decrypted.shape}"
            )

        masked = (int.from_bytes(row.tobytes(), "little", signed=True) for row in decrypted)
        masks = self._masks(mask, len(decrypted), width)
        plaintexts = [number - r for number, r in zip(masked, masks, strict=True)]

        blocks = []
        for i, group in enumerate(groups):
            group_size = min(group.stop, self.columns) - group.start
            packing = Packing(_SLOT_BITS, group_size)
            part = plaintexts[i * others : (i + 1) * others]
            if any(number.bit_length() >= packing.total - 1 for number in part):
                raise MessageError("inner products out of range for standardized features")
            blocks.append(packing.split(part).T)

        return np.concatenate(blocks) / (self.rows * self.unit**2)

    def count_features(self, key: Sequence[bytes], ciphertexts: int) -> int:
        """Return the number of features for which :meth:`multiply` returns this many ciphertexts."""
        return ciphertexts // len(self._groups(public_key(self.scheme, tuple(key), self.level)))

    def _groups(self, key: PublicKey) -> list[slice]:
        """Return the groups of features that share a ciphertext."""
        size = self._group_size(key)
        return [slice(start, start + size) for start in range(0, self.columns, size)]

    def _group_size(self, key: PublicKey) -> int:
        """Return how many features fit into a plaintext, beside the mask's extra bits and a byte for the sign."""
        available_bits = key.plaintext_bits - _STATISTICAL_BITS - 8
        return min(available_bits // _SLOT_BITS, self.columns)

    def _width(self, key: PublicKey) -> int:
        """Return the bytes of a full group's masked inner products, including the sign."""
        return (self._group_size(key) * _SLOT_BITS + _STATISTICAL_BITS) // 8 + 1

    def _masks(self, secret: bytes, count: int, width: int) -> list[int]:
        """Expand a seed into ``count`` masks, each one byte shorter than ``width``."""
        size = width - 1
        stream = keystream(secret, size * count)
        return [int.from_bytes(stream[offset : offset + size], "little") for offset in range(0, size * count, size)]
