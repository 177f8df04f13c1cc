"""Gradient histograms for SecureBoost from punctured PRFs, without homomorphic encryption.

For one feature, the guest holds the fixed-point (gradient, Hessian) pair g_i of row i, and the host holds its bin b_i.
After a one-time setup (:mod:`hansa.crypto.ot.ggm_pprf`), the guest knows a mask r[i, b] for every bin b, and the host
knows all of them except r[i, b_i]. Each tree derives fresh masks from the same GGM leaves. Modulo 2^64:

    guest -> host   m_i = g_i + sum_b r[i, b]
    host            u_i = m_i - sum_{b != b_i} r[i, b]  =  g_i + r[i, b_i]
    host -> guest   S_b = sum_{i in leaf} (u_i if b_i == b else r[i, b])
    guest           G_b = S_b - sum_{i in leaf} r[i, b]  =  sum of g_i over the leaf's rows in bin b

Bins without a training row get no masks. In shapes, ``masks`` is the number of non-empty bins over all features.

Two kinds of tree occur here. A *GGM tree* expands one key into a pseudorandom leaf per bin; the attributes ``trees`` and
``leaves`` refer to those. Otherwise, a tree is the decision tree that is being grown, and a leaf is a set of rows, as in
``sum_leaves``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import final

import numpy as np

from hansa.core.tensor import Array
from hansa.crypto.ot.ggm_pprf import GGMForest, MaskPRF, as_blocks, key_blocks, row_chunks


@final
@dataclass(frozen=True, eq=False)
class FilledBins:
    """The bins of a host's features that hold at least one training row.

    Args:
        filled: bool of shape (columns, bins).
    """

    filled: Array

    @staticmethod
    def of(codes: Array, bins: int) -> FilledBins:
        """Find the non-empty bins.

        Args:
            codes: the bin index of each row in each feature, shape (columns, rows).
            bins: the number of bins per feature.
        """
        return FilledBins(np.stack([np.bincount(column, minlength=bins) > 0 for column in codes]))

    @cached_property
    def trees(self) -> GGMForest:
        """The layout of a row's GGM trees: one tree per feature, one leaf per non-empty bin."""
        return GGMForest(tuple(self.filled.sum(axis=1).tolist()))

    @cached_property
    def _ranks(self) -> Array:
        """The rank of each bin among the non-empty bins of its feature."""
        return (self.filled.cumsum(axis=1) - 1).astype(np.uint8)

    def puncture_points(self, codes: Array) -> Array:
        """Map bin indices of shape (rows, columns) to the GGM leaves at which the host's keys are punctured."""
        return self._ranks[np.arange(len(self.filled)), codes]

    def to_histograms(self, sums: Array) -> Array:
        """Scatter per-mask sums into dense histograms, with zeros in the empty bins.

        Args:
            sums: uint64 of shape (leaves, masks, 2).

        Returns: uint64 of shape (leaves, columns, bins, 2).
        """
        columns, bins = self.filled.shape
        histograms = np.zeros((len(sums), columns, bins, 2), np.uint64)
        positions = self.trees.leaf_indices(self._ranks.T).T
        histograms[:, self.filled] = sums[:, positions[self.filled]]
        return histograms


@final
@dataclass(eq=False)
class GuestMasks:
    """The guest's masks for one host.

    Args:
        trees: the layout of a row's GGM trees.
        leaves: the GGM leaves of all rows.
        salt: the salt of the AES keys.
    """

    trees: GGMForest
    leaves: Array
    salt: bytes
    _masks: _TreeMasks = field(init=False)

    def __post_init__(self) -> None:
        self._masks = _TreeMasks(self.leaves, len(self.trees.places), self.salt)

    def mask_gradients(self, grad_hess: Array, rows: Array, nonce: int) -> tuple[Array, Array]:
        """Return the masked gradients m_i, uint64 of shape (rows, columns, 2), and the mask sums of the root.

        Args:
            grad_hess: fixed-point gradients and Hessians, int64 of shape (rows, 2).
            rows: their indices in :attr:`leaves`.
            nonce: unique to this tree; reusing it would reuse the masks.
        """
        masked = np.empty((len(rows), len(self.trees.places), 2), np.uint64)

        def sum_over_bins(chunk: slice, masks: Array) -> None:
            masked[chunk] = self.trees.sum_per_column(masks)

        sums = self._masks.refresh(rows, nonce, sum_over_bins)
        masked += grad_hess.view(np.uint64)[:, None]
        return masked, sums

    def sum_leaves(self, leaves: Sequence[Array], rows: Array, nonce: int) -> Array:
        """Return the sum of the masks over each leaf's rows, uint64 of shape (leaves, masks, 2).

        Args:
            leaves: for each leaf, the indices of its rows in ``rows``.
            rows, nonce: the tree's, as in :meth:`mask_gradients`.
        """
        if self._masks.nonce != nonce:
            self._masks.refresh(rows, nonce, visit=lambda *_: None)
        return self._masks.sum_leaves(leaves)


@final
@dataclass(eq=False)
class HostMasks:
    """A host's masks: all but those of the bins that its rows fall into.

    Args:
        trees: the layout of a row's GGM trees.
        leaves: the GGM leaves of all rows, zero at the punctured positions.
        punctures: the punctured leaf of each GGM tree, shape (rows, columns).
        salt: the salt of the AES keys.
    """

    trees: GGMForest
    leaves: Array
    punctures: Array
    salt: bytes
    _masks: _TreeMasks = field(init=False)

    def __post_init__(self) -> None:
        self._masks = _TreeMasks(self.leaves, len(self.trees.places), self.salt)

    @cached_property
    def _punctured_positions(self) -> Array:
        return self.trees.leaf_indices(self.punctures)

    def load_gradients(self, masked: Array, rows: Array, nonce: int) -> Array:
        """Compute u_i for a new tree and return the masked histogram S_b of the root, uint64 of shape (masks, 2).

        Args:
            masked: from :meth:`GuestMasks.mask_gradients`.
            rows, nonce: as in that call.
        """
        punctured = self._punctured_positions[rows]

        def fill_punctures(chunk: slice, masks: Array) -> None:
            # Each 128-bit block holds the two masks of one row and bin, for the gradient and the Hessian.
            blocks = as_blocks(masks).reshape(-1)
            positions = punctured[chunk] + np.arange(len(masks))[:, None] * self.trees.leaves

            # With the punctured masks at zero, a feature's sum is that of the other bins, and u_i can take their place.
            blocks[positions] = 0
            blocks[positions] = as_blocks(masked[chunk] - self.trees.sum_per_column(masks))

        return self._masks.refresh(rows, nonce, fill_punctures)

    def sum_leaves(self, leaves: Sequence[Array], masked: Array, rows: Array, nonce: int) -> Array:
        """Return the masked histogram S_b of each leaf, uint64 of shape (leaves, masks, 2).

        Args:
            leaves: for each leaf, the indices of its rows in ``rows``.
            masked, rows, nonce: the tree's, as in :meth:`load_gradients`.
        """
        if self._masks.nonce != nonce:
            self.load_gradients(masked, rows, nonce)
        return self._masks.sum_leaves(leaves)


class _TreeMasks:
    """A cache of the masks of one tree's sampled rows.

    A replay may skip the call that filled it, so every reader checks ``nonce`` first.

    Args:
        leaves: the GGM leaves of all rows.
        columns: the number of GGM trees per row.
        salt: the salt of the AES keys.
    """

    def __init__(self, leaves: Array, columns: int, salt: bytes) -> None:
        self._leaves = leaves
        self._columns = columns
        self._salt = salt
        self._buffer = np.empty((len(leaves) + 1, *leaves.shape[1:]), np.uint64)
        self.nonce: int | None = None

    def refresh(self, rows: Array, nonce: int, visit: Callable[[slice, Array], None]) -> Array:
        """Derive fresh masks for ``rows``, let ``visit`` read or modify each chunk, and return their sum over the rows."""
        all_rows = np.array_equal(rows, np.arange(len(self._leaves)))
        leaves = self._leaves if all_rows else self._leaves[rows]

        sums = np.zeros(leaves.shape[1:], np.uint64)
        for chunk in key_blocks(len(rows), self._columns, len(sums)):
            masks = MaskPRF(self._salt, nonce, chunk.start).derive(leaves[chunk], self._buffer[chunk.start :])
            visit(chunk, masks)
            sums += masks.sum(axis=0)

        self.nonce = nonce
        return sums

    def sum_leaves(self, leaves: Sequence[Array]) -> Array:
        """Return the sum over the rows of each leaf."""
        leaf_sums = np.zeros((len(leaves), *self._buffer.shape[1:]), np.uint64)
        for sums, rows in zip(leaf_sums, leaves, strict=True):
            for chunk in row_chunks(len(rows), len(sums)):
                sums += self._buffer[rows[chunk]].sum(axis=0)
        return leaf_sums
