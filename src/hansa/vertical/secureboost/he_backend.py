"""SecureBoost's homomorphic encryption backend: the guest's and a host's side of one tree.

:mod:`hansa.vertical.secureboost.he_histograms` has the arithmetic.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import ClassVar, Final, final

from hansa.core.party import Party, broadcast
from hansa.core.tensor import Array, Tensor
from hansa.crypto.he.additive import Level
from hansa.crypto.he.schemes import Scheme
from hansa.errors import MessageError
from hansa.learners.boosting.grower import Growth, quantization_step
from hansa.vertical.secureboost.he_histograms import HistogramCipher
from hansa.vertical.secureboost.messages import BinSums, Derivatives, SplitBinSums, SplitDerivatives

SPLIT_SCHEME: Final = "textbook-paillier"
"""The scheme that uses the split layout. The others use the adjacent one."""


@final
@dataclass
class HEGuest:
    """The guest, which holds the secret key.

    While the hosts build their histograms, it precomputes the encryptions of 0 for the next tree.

    Args:
        hosts: the hosts that use this backend.
        scheme, level: the encryption scheme and its security level.
        bins: the number of bins per feature.
        trees: the maximum number of trees.
    """

    me: Party
    hosts: Sequence[str]
    scheme: Scheme
    level: Level
    bins: int
    trees: int
    _rows: int = field(default=0, init=False)  # The number of rows sampled for the current tree; see `send_gradients`.
    saved_state: ClassVar = b""
    """Nothing to checkpoint: the public key is sent with every tree."""

    async def send_gradients(self, growth: Growth, tree: int, sequence: int) -> None:
        """Encrypt the gradients and Hessians of a tree and broadcast them as message ``sequence``."""
        me = self.me
        (sampled,) = growth.pending()
        self._rows = len(sampled)

        secret = me.secret("key")
        coins = me.secret("derivatives", tree)
        step = quantization_step(growth.grad_hess)
        key, ciphertexts = await me.compute(
            _encrypt_gradients, self._cipher, secret, coins, growth.grad_hess[sampled], step
        )
        kind = SplitDerivatives if self._cipher.is_split else Derivatives
        await broadcast(me, self.hosts, kind(sequence, key, Tensor(sampled), Tensor(ciphertexts)))

        if tree + 1 < self.trees:  # Every tree samples the same number of rows.
            await me.compute(_precompute_zeros, self._cipher, secret, me.secret("derivatives", tree + 1))

    async def recover_histograms(self, growth: Growth, host: str, message: BinSums, totals: Array) -> Array:
        """Decrypt a host's histograms, shape (leaves, columns, bins, 3)."""
        counts = message.counts.array
        sums = message.values.array
        step = quantization_step(growth.grad_hess)
        cipher = replace(self._cipher, is_split=isinstance(message, SplitBinSums))
        return await self.me.compute(cipher.decrypt_histograms, self.me.secret("key"), counts, sums, totals, step)

    @property
    def _cipher(self) -> HistogramCipher:
        return HistogramCipher(self.scheme, self.level, self._rows, self.bins, is_split=self.scheme == SPLIT_SCHEME)


@final
@dataclass
class HEHost:
    """A host, which sums ciphertexts per bin.

    Args:
        scheme, level, bins: as in :class:`HEGuest`.
        codes: the bin index of each aligned row in each feature, shape (columns, rows).
    """

    me: Party
    scheme: Scheme
    level: Level
    bins: int
    codes: Array
    _gradients: Derivatives = field(init=False)
    saved_state: ClassVar = None
    salt: ClassVar = b""
    """Nothing to checkpoint."""

    async def receive_gradients(self, gradients: Derivatives) -> None:
        """Store the encrypted gradients and Hessians of a tree."""
        n_ciphertexts = len(gradients.values.array)
        n_rows = len(gradients.rows.array)
        if n_ciphertexts != n_rows:
            raise MessageError(f"gradient count mismatch: {n_ciphertexts} ciphertexts for {n_rows} rows")
        self._gradients = gradients

    async def build_histograms(self, leaves: Sequence[Array], sequence: int) -> BinSums:
        """Return the encrypted histograms of the leaves, whose rows are given as indices into the tree's sample."""
        gradients = self._gradients
        me = self.me
        is_split = isinstance(gradients, SplitDerivatives)
        cipher = HistogramCipher(self.scheme, self.level, len(gradients.rows.array), self.bins, is_split=is_split)
        codes = self.codes.take(gradients.rows.array, axis=1)  # unlike indexing, this keeps each column contiguous
        coins = me.secret("sums", sequence)
        counts, sums = await me.compute(
            cipher.build_histograms, gradients.key, gradients.values.array, codes, leaves, coins
        )

        kind = SplitBinSums if is_split else BinSums
        return kind(sequence, Tensor(counts), Tensor(sums))


@lru_cache(maxsize=1)
def _encrypt_zeros(cipher: HistogramCipher, secret: bytes, coins: bytes) -> Array:
    return cipher.encrypt_zeros(secret, coins)


def _precompute_zeros(cipher: HistogramCipher, secret: bytes, coins: bytes) -> None:
    """Precompute the encryptions of 0 for the next :func:`_encrypt_gradients`.

    They are cached in the process, not held by the program, which must take the same steps after a checkpoint whether
    it keeps running or is recovered.
    """
    _encrypt_zeros(cipher, secret, coins)


def _encrypt_gradients(
    cipher: HistogramCipher, secret: bytes, coins: bytes, grad_hess: Array, step: Array
) -> tuple[list[bytes], Array]:
    """Encrypt gradients and Hessians, with the precomputed encryptions of 0 if they are cached."""
    return cipher.encrypt_gradients(secret, grad_hess, step, _encrypt_zeros(cipher, secret, coins))
