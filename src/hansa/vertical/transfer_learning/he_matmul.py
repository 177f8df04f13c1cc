"""Two-party matrix products under additively homomorphic encryption, where only one party learns the result.

The key owner A holds a matrix M. Party B holds one factor matrix F_k per column M_k, and draws masks r_k:

    A -> B   Enc(M)
    B -> A   Enc(F_k^T M_k + r_k), rerandomized
    A -> B   F_k^T M_k + r_k
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import final

import numpy as np

from hansa.core.tensor import Array
from hansa.crypto.he.additive import Level
from hansa.crypto.he.schemes import Scheme, secret_key
from hansa.crypto.primitives.prg import subkey
from hansa.errors import MessageError
from hansa.vertical.linear.glm import FEATURE_FRAC_BITS
from hansa.vertical.linear.he_gradients import EncryptedGLM, encode_fixed_point


@final
@dataclass(frozen=True)
class EncryptedMatmul:
    """The steps of an encrypted product with a matrix of a given shape.

    *Invariant*: up to rounding, applying :meth:`encrypt` to ``m``, :meth:`multiply` with ``f``, :meth:`decrypt_masked`
    and :meth:`unmask` with ``n`` rows gives ``f[k].T @ m[:, k] / n`` in row ``k``.

    Args:
        scheme, level: the scheme and security level of both parties' keys.
        rows, width: the shape of the matrix.
    """

    scheme: Scheme
    level: Level
    rows: int
    width: int

    def encrypt(self, secret: bytes, matrix: Array, coins: bytes) -> Array:
        """Encrypt a matrix in column-major order.

        Args:
            secret: the 32-byte seed of the key pair.
            matrix: shape (rows, width).
            coins: a secret 32-byte seed that is used for no other encryption.
        """
        return secret_key(self.scheme, secret, self.level).encrypt(encode_fixed_point(matrix.T.ravel()), coins)

    def multiply(self, key: Sequence[bytes], matrix: Array, factors: Array, mask: bytes, coins: bytes) -> Array:
        """Return the encrypted, masked products.

        Args:
            key: the owner's serialized public key.
            matrix: the owner's ciphertexts.
            factors: one matrix per column, shape (width, rows, n).
            mask, coins: secret single-use 32-byte seeds.

        Raises:
            MessageError: the number of ciphertexts is wrong.
        """
        if len(matrix) != self.rows * self.width:
            raise MessageError(
                f"matrix size mismatch: expected {self.rows} x {self.width} ciphertexts, got {len(matrix)}"
            )

        encryption = self._encryption(key)
        products = []
        for k, (column, factor) in enumerate(zip(np.split(matrix, self.width), factors, strict=True)):
            encoded = np.rint(factor * 2**FEATURE_FRAC_BITS).astype(np.int64)
            products.append(encryption.masked_gradient(encoded, column, subkey(mask, str(k)), subkey(coins, str(k))))

        return np.concatenate(products)  # masked_gradient has rerandomized them against the owner

    def decrypt_masked(self, secret: bytes, key: Sequence[bytes], sums: Array) -> Array:
        """Decrypt the masked products with the key's seed.

        Raises:
            MessageError: a plaintext is out of range.
        """
        return self._encryption(key).decrypt_masked(secret, sums)

    def unmask(self, key: Sequence[bytes], masked: Array, mask: bytes, rows: int) -> Array:
        """Remove the masks and return the products divided by ``rows``, shape (width, n).

        Raises:
            MessageError: the owner's response has the wrong shape.
        """
        if len(masked) % self.width:
            raise MessageError(
                f"malformed decrypted products: {len(masked)} values are not a multiple of width {self.width}"
            )

        encryption = self._encryption(key)
        parts = np.split(masked, self.width)
        return np.stack([encryption.gradient(part, subkey(mask, str(k)), rows) for k, part in enumerate(parts)])

    def _encryption(self, key: Sequence[bytes]) -> EncryptedGLM:
        """Return the arithmetic of vertical regression, whose masked gradient is the same product for one column."""
        return EncryptedGLM(numbers=tuple(key), scheme=self.scheme, level=self.level, family="linear", parties=2)
