"""Gradient histograms for SecureBoost under additively homomorphic encryption.

The guest packs the fixed-point gradient g_i and Hessian h_i of row i into two slots of one plaintext. With [x] for
an encryption under the guest's key, and b_i for the bin of row i in one of the host's features:

    guest -> host   [g_i, h_i] for every sampled row
    host -> guest   n_b and [G_b, H_b] = sum of [g_i, h_i] over the n_b rows of the leaf with b_i = b

The host packs many sums into one ciphertext and rerandomizes it. It omits the empty bins, and the fullest bin of each
feature, which the guest recovers by subtraction from the leaf's total.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import final

import numpy as np

from hansa.core.tensor import Array
from hansa.crypto.he.additive import Level, Packing, PublicKey
from hansa.crypto.he.schemes import Scheme, public_key, secret_key
from hansa.errors import MessageError
from hansa.learners.boosting.grower import GRADIENT_BITS


@final
@dataclass(frozen=True)
class HistogramCipher:
    """The parameters that guest and host share for the encrypted histograms of one tree.

    Args:
        scheme, level: the encryption scheme and security level of the guest's key.
        rows: the number of encrypted rows.
        bins: the number of bins per feature.
    """

    scheme: Scheme
    level: Level
    rows: int
    bins: int

    @property
    def lanes(self) -> Packing:
        """The two plaintext slots of a (gradient, Hessian) pair, wide enough for the sum over all rows."""
        return Packing.for_sums(1 << GRADIENT_BITS, self.rows, 2)

    def encrypt_zeros(self, secret: bytes, coins: bytes) -> Array:
        """Return one encryption of 0 per row. The key derives from ``secret``, the randomness from 32 other secret bytes."""
        return secret_key(self.scheme, secret, self.level).zeros(self.rows, coins)

    def encrypt_gradients(
        self, secret: bytes, grad_hess: Array, step: Array, zeros: Array
    ) -> tuple[list[bytes], Array]:
        """Return the serialized public key and one ciphertext per row.

        Args:
            secret: the key seed, as in :meth:`encrypt_zeros`.
            grad_hess: gradients and Hessians, already rounded to multiples of ``step``; shape (rows, 2).
            step: the fixed-point units of the gradients and the Hessians.
            zeros: the result of :meth:`encrypt_zeros`; never reuse it in another call.
        """
        key = secret_key(self.scheme, secret, self.level)
        fixed_point = np.rint(grad_hess / step).astype(np.int64)
        return list(key.public.numbers), key.plus(zeros, self.lanes.join(fixed_point))

    def build_histograms(
        self, key: Sequence[bytes], ciphertexts: Array, codes: Array, leaves: Sequence[Array], coins: bytes
    ) -> tuple[Array, Array]:
        """Return the row count of each bin, and the packed, encrypted sums of the bins that are sent.

        Args:
            key: the guest's serialized public key.
            ciphertexts: from :meth:`encrypt_gradients`.
            codes: the bin index of each encrypted row in each feature, shape (columns, rows).
            leaves: for each leaf, the indices of its rows in ``ciphertexts``.
            coins: 32 secret bytes with which the sums are rerandomized.
        """
        public = public_key(self.scheme, tuple(key), self.level)
        n_columns = len(codes)
        columns = np.arange(n_columns)[:, None]

        leaf_counts = []
        for leaf_rows in leaves:
            leaf_counts.append([np.bincount(column, minlength=self.bins) for column in codes[:, leaf_rows]])
        counts = np.stack(leaf_counts)
        sent = select_sent_bins(counts)  # shape (leaves, columns, bins)

        # One pass serves all leaves: in each feature, the sent bins of all leaves are numbered consecutively as
        # buckets. A bin that is not sent gets the bucket -1.
        sent_by_column = sent.swapaxes(0, 1).reshape(n_columns, -1)
        buckets = np.where(sent_by_column, sent_by_column.cumsum(axis=1, dtype=np.int32) - 1, -1)
        buckets = buckets.reshape(n_columns, len(leaves), -1)
        n_buckets = max(1, int(buckets.max()) + 1)

        rows = np.concatenate(leaves)
        row_leaves = np.repeat(np.arange(len(leaves)), [len(leaf_rows) for leaf_rows in leaves])
        row_buckets = buckets[columns, row_leaves, codes[:, rows]]
        sums = public.bucket_sums(ciphertexts[rows], row_buckets.T, n_buckets)

        # The sums are ordered by column and bucket, but the guest reads them by leaf, column and bin.
        order = (buckets.swapaxes(0, 1) + n_buckets * columns)[sent]
        packed = public.pack(sums[order], self.lanes.total, self._sums_per_ciphertext(public))
        return counts.astype(np.int32), public.hide(packed, coins)

    def decrypt_histograms(self, secret: bytes, counts: Array, packed: Array, totals: Array, step: Array) -> Array:
        """Return a host's histograms: gradient sum, Hessian sum and row count, shape (leaves, columns, bins, 3).

        Args:
            secret: the key seed, as in :meth:`encrypt_zeros`.
            counts, packed: the host's result of :meth:`build_histograms`.
            totals: the gradient sum, Hessian sum and row count of each leaf, shape (leaves, 3).
            step: as in :meth:`encrypt_gradients`.

        Raises:
            MessageError: the histograms are inconsistent with the leaves.
        """
        key = secret_key(self.scheme, secret, self.level)
        per_ciphertext = self._sums_per_ciphertext(key.public)
        if counts.min(initial=0) < 0 or (counts.sum(axis=2) != totals[:, None, 2]).any():
            raise MessageError("inconsistent histogram: bin counts are negative or do not add up to the leaf's size")

        sent = select_sent_bins(counts)
        n_sums = int(sent.sum())
        n_ciphertexts = math.ceil(n_sums / per_ciphertext)
        if len(packed) != n_ciphertexts:
            raise MessageError(f"ciphertext count mismatch: {n_sums} sums need {n_ciphertexts}, got {len(packed)}")

        plaintexts = key.decrypt(packed, self.lanes.total * per_ciphertext)
        slots = Packing(self.lanes.bits, 2 * per_ciphertext)
        histograms = np.zeros((*counts.shape, 3))
        histograms[..., 2] = counts
        histograms[sent, :2] = slots.split(plaintexts).reshape(-1, 2)[:n_sums] * step

        # The fullest bin of each feature was not sent. It holds what the other bins lack of the leaf's total.
        fullest = counts.argmax(axis=2)[:, :, None, None]
        remainder = totals[:, None, :2] - histograms[..., :2].sum(axis=2)
        np.put_along_axis(histograms[..., :2], fullest, remainder[:, :, None], axis=2)

        if histograms[..., 1].min(initial=0.0) < 0:
            raise MessageError("inconsistent histogram: a bin has a negative Hessian sum")

        return histograms

    def _sums_per_ciphertext(self, key: PublicKey) -> int:
        return key.plaintext_bits // self.lanes.total


def select_sent_bins(counts: Array) -> Array:
    """Return a mask of the bins whose sums are sent: the non-empty ones, except the fullest of each feature."""
    sent: Array = counts > 0
    np.put_along_axis(sent, counts.argmax(axis=2)[:, :, None], False, axis=2)
    return sent
