"""Second-order tree growing from gradient histograms, as in XGBoost [1] and LightGBM [2].

With G and H the sums of the gradients and Hessians over a node's rows, and lambda the L2 penalty:

    leaf value   w = -G / (H + lambda)
    split gain   (G_L^2 / (H_L + lambda) + G_R^2 / (H_R + lambda) - G^2 / (H + lambda)) / 2

Each split learns a default direction for missing values [1]. Leaf-wise growth and histogram subtraction for the larger
child follow [2]. Categories are split in the order of their smoothed G / H [3].

A :class:`Frontier` reads only histograms, and a :class:`Growth` also tracks the rows of each leaf. Neither reads a
feature, so the same code grows trees from a local table and from histograms that other parties send.

Gradients and Hessians are quantized to multiples of a power of 2, so their sums are exact in any order. Equal
gradients therefore give bit-identical trees, however the features are partitioned among parties.

References:
    [1] Chen and Guestrin, "XGBoost: A scalable tree boosting system", KDD 2016.
    [2] Ke et al., "LightGBM: A highly efficient gradient boosting decision tree", NIPS 2017.
    [3] Fisher, "On grouping for maximum homogeneity", JASA 53, 1958.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final, final

import numpy as np

from hansa.config.aliases import accepts_former_spellings
from hansa.core.tensor import Array
from hansa.learners.boosting.losses import compute_median

PRECISION: Final = 20
"""The fractional bits of the log loss's gradients and Hessians in horizontal boosting without sample weights."""
GRADIENT_BITS: Final = 30
"""The fixed-point size of a tree's largest gradient and largest Hessian. It resolves ordinary rows beside an outlier."""
SMOOTHING: Final = 10.0
"""The weight that shrinks a category's G / H toward its node's, so that rare categories sort near the middle."""

_BLOCK: Final = 1 << 15
"""Values per ``bincount`` call: few enough for the CPU cache, while small leaves process several features at once."""


@final
@accepts_former_spellings
@dataclass(frozen=True)
class Limits:
    """The constraints and regularization of a tree.

    Args:
        depth: the maximum depth.
        leaves: the maximum number of leaves, for leaf-wise (best-first) growth; None grows level by level.
        min_samples_leaf: the minimum number of rows in a leaf.
        min_split_gain: the gain that a split must exceed.
        l2: the L2 penalty on leaf values.
        max_step: the largest magnitude of a leaf value, before shrinkage.
    """

    depth: int
    leaves: int | None
    min_samples_leaf: int
    min_split_gain: float
    l2: float
    max_step: float = np.inf


@final
@dataclass(frozen=True, eq=False)
class Split:
    """A split of a leaf.

    Args:
        node: the index of the leaf.
        gain: the second-order estimate of the loss reduction.
        column: the index of the split feature.
        left: whether the rows of each bin go left.
        sums: the gradient sum, Hessian sum and row count of the left child, shape (3,).
    """

    node: int
    gain: float
    column: int
    left: Array
    sums: Array


@final
@dataclass(frozen=True, eq=False)
class Tree:
    """A decision tree as arrays indexed by node; node 0 is the root.

    Args:
        column: the split feature, or -1 at a leaf; int32 of shape (nodes,).
        left: whether the rows of each bin go to the left child; bool of shape (nodes, bins).
        child: the left child, whose right sibling is the next node; at a leaf, the node itself.
        value: the leaf value that is added to the raw score.
        gain: the split gain, or 0 at a leaf.
        cover: the Hessian sum and the number of training rows of each node, shape (nodes, 2); None if unknown. A
            Hessian sum of 0 at the root marks row counts that are estimates.
    """

    column: Array
    left: Array
    child: Array
    value: Array
    gain: Array
    cover: Array | None = None

    def leaves(self, codes: Array) -> Array:
        """Return the leaf of each row, given the bin indices of shape (columns, rows)."""
        rows = np.arange(codes.shape[1])
        nodes = np.zeros(codes.shape[1], np.intp)
        while (inner := self.column[nodes] >= 0).any():
            rows_left = self.left[nodes, codes[self.column[nodes], rows]]
            nodes = np.where(inner, self.child[nodes] + ~rows_left, nodes)

        return nodes


def refit_medians(tree: Tree, leaves: Array, residuals: Array, weights: Array, learning_rate: float) -> Tree:
    """Set each leaf to the weighted median of its rows' residuals; ``leaves`` is each row's leaf, or -1 to skip it."""
    value = np.zeros(len(tree.value))
    for leaf in np.flatnonzero(tree.column < 0):
        rows = np.flatnonzero(leaves == leaf)
        value[leaf] = learning_rate * compute_median(residuals[rows], weights[rows])
    return replace(tree, value=value)


def quantize(grad_hess: Array) -> Array:
    """Round gradients and Hessians, shape (rows, 2), to multiples of a power of 2, so that all their sums are exact.

    >>> quantize(np.array([[1 / 3, 1.0], [1.0, 1e-10]])).tolist()
    [[0.3333333330228925, 1.0], [1.0, 0.0]]
    """
    step = quantization_step(grad_hess)
    rounded: Array = np.rint(grad_hess / step) * step
    return rounded


def quantization_step(grad_hess: Array) -> Array:
    """Return the powers of 2 that :func:`quantize` rounds to, shape (2,); no value exceeds ``2 ** GRADIENT_BITS`` steps.

    Gradients and Hessians have separate steps, because only the gradients carry the target's unit.
    """
    mantissa, exponent = np.frexp([np.abs(values).max(initial=0.0) for values in grad_hess.T])
    bits = min(GRADIENT_BITS, 53 - len(grad_hess).bit_length())  # the sum over all rows must be exact in float64
    # A maximum that was rounded up to a power of 2 must keep its step.
    steps: Array = np.ldexp(1.0, np.maximum(exponent - (mantissa == 0.5) - bits, -1022))
    return steps


def build_histograms(codes: Array, leaves: Sequence[Array], grad_hess: Array, bins: int) -> Array:
    """Return the gradient sum, Hessian sum and row count of each bin, shape (leaves, columns, bins, 3).

    Args:
        codes: the bin index of each row in each feature, shape (columns, rows).
        leaves: the rows of each leaf.
        grad_hess: the gradients and Hessians of all rows, shape (rows, 2).
        bins: the number of bins per feature.
    """
    rows = np.concatenate([np.zeros(0, np.intp), *leaves])
    starts = np.repeat(np.arange(len(leaves)) * bins, [len(leaf_rows) for leaf_rows in leaves])
    gradients, hessians = grad_hess[rows].T

    cells = len(leaves) * bins
    columns_per_block = max(1, _BLOCK // max(len(rows), cells, 1))
    histograms = np.empty((len(leaves), len(codes), bins, 3))
    for start in range(0, len(codes), columns_per_block):
        block = codes[start : start + columns_per_block, rows]
        keys = (block + (starts + cells * np.arange(len(block))[:, None])).ravel()
        for statistic, weights in enumerate((gradients, hessians, None)):
            sums = np.bincount(keys, None if weights is None else np.tile(weights, len(block)), len(block) * cells)
            histograms[:, start : start + columns_per_block, :, statistic] = sums.reshape(
                len(block), len(leaves), bins
            ).swapaxes(0, 1)

    return histograms


@final
class Frontier:
    """The leaves of a growing tree, represented only by their histograms.

    The caller alternates two steps until no split remains: it passes the histograms of the :attr:`pending` leaves to
    :meth:`find_splits`, and each split from :meth:`select_splits` to :meth:`apply_split`.

    Args:
        total: the gradient sum, Hessian sum and row count of the root, shape (3,).
        limits: the tree's constraints.
        categorical: whether each feature is categorical.
        sample_columns: returns the candidate features of a leaf, bool of shape (columns,); None allows all.

    Attributes:
        leaves: the indices of the leaves.
        pending: the leaves whose histograms :meth:`find_splits` needs next: the smaller of each pair of siblings.
    """

    def __init__(
        self, total: Array, limits: Limits, categorical: Array, sample_columns: Callable[[int], Array] | None = None
    ) -> None:
        self.limits = limits
        self.categorical = categorical
        self._sample_columns = sample_columns
        self.leaves = {0}
        self._totals = [total]
        self._depths = [0]
        self._children = [0]
        self._splits: dict[int, Split] = {}
        self._applied: dict[int, Split] = {}
        self._histograms: dict[int, Array] = {}
        self.pending = [0] if self._may_split(0) else []
        self._siblings: dict[int, tuple[int, int]] = {}

    def find_splits(self, sums: Array) -> None:
        """Find the best split of each new leaf; the larger sibling's histogram is the parent's minus the smaller's.

        Args:
            sums: the histograms of the :attr:`pending` leaves, as from :func:`build_histograms`.
        """
        histograms = dict(zip(self.pending, sums, strict=True))
        for small, (parent, large) in self._siblings.items():
            histograms[large] = self._histograms[parent] - histograms[small]

        for parent, _ in self._siblings.values():
            del self._histograms[parent]

        nodes = [node for node in histograms if self._may_split(node)]
        if nodes:
            sums, totals = (np.stack([by_node[node] for node in nodes]) for by_node in (histograms, self._totals))
            allowed = None if self._sample_columns is None else np.stack([self._sample_columns(node) for node in nodes])
            best = find_best_splits(nodes, sums, totals, self.limits, self.categorical, allowed)
            self._splits |= {split.node: split for split in best}
            self._histograms |= {split.node: histograms[split.node] for split in best}

        self.pending = []
        self._siblings = {}

    def select_splits(self) -> list[Split]:
        """Return the splits to apply next, ordered by node; empty if the tree is complete."""
        if self.limits.leaves is None:
            return [self._splits[node] for node in sorted(self._splits)]
        if not self._splits or len(self.leaves) >= self.limits.leaves:
            return []
        return [max(self._splits.values(), key=lambda split: (split.gain, -split.node))]

    def apply_split(self, split: Split) -> int:
        """Apply a split from :meth:`select_splits`; return the index of the left child, which the right one follows."""
        node = split.node
        self._applied[node] = self._splits.pop(node)
        child = self._children[node] = len(self._children)
        self.leaves = self.leaves - {node} | {child, child + 1}
        self._children += [child, child + 1]
        self._depths += [self._depths[node] + 1] * 2
        self._totals += [split.sums, self._totals[node] - split.sums]

        if self._may_split(child) or self._may_split(child + 1):
            small = child + bool(self._totals[child + 1][2] < self._totals[child][2])
            self.pending.append(small)
            self._siblings[small] = (node, 2 * child + 1 - small)
        else:
            del self._histograms[node]

        return child

    def tree(self, learning_rate: float) -> Tree:
        """Return the tree, with the leaf values -G / (H + l2) scaled by ``learning_rate``."""
        count = len(self._children)
        bins = len(next(iter(self._applied.values())).left) if self._applied else 1
        column = np.full(count, -1, np.int32)
        gain = np.zeros(count)
        left = np.zeros((count, bins), np.bool_)
        value = np.zeros(count)

        for node, split in self._applied.items():
            column[node] = split.column
            gain[node] = split.gain
            left[node] = split.left

        for node in self.leaves:
            grad_sum, hess_sum, _ = self._totals[node]
            value[node] = -learning_rate * grad_sum / (hess_sum + self.limits.l2) if hess_sum > 0 else 0.0

        value = np.clip(value, -learning_rate * self.limits.max_step, learning_rate * self.limits.max_step)
        return Tree(
            column=column,
            left=left,
            child=np.array(self._children, np.int32),
            value=value,
            gain=gain,
            cover=np.stack(self._totals)[:, 1:],
        )

    def _may_split(self, node: int) -> bool:
        enough = self._totals[node][2] >= 2 * self.limits.min_samples_leaf
        leaves = self.limits.leaves
        return bool(enough and self._depths[node] < self.limits.depth and (leaves is None or len(self.leaves) < leaves))


@final
class Growth:
    """A growing tree at the party that holds the gradients: a :class:`Frontier`, plus the rows of each leaf.

    Args:
        grad_hess: the quantized gradients and Hessians of all rows, shape (rows, 2).
        sampled: a mask of the rows that enter the histograms, or None for all. The others are only routed to leaves.
        limits: the tree's constraints.
        categorical: whether each feature is categorical.
        sample_columns: as in :class:`Frontier`.
    """

    def __init__(
        self,
        grad_hess: Array,
        sampled: Array | None,
        limits: Limits,
        categorical: Array,
        sample_columns: Callable[[int], Array] | None = None,
    ) -> None:
        self.grad_hess = grad_hess
        self._sampled = sampled
        all_rows = np.arange(len(grad_hess))
        self.rows = {0: all_rows}
        root_rows = self._filter_sampled(all_rows)
        self._frontier = Frontier(
            np.append(grad_hess[root_rows].sum(axis=0), len(root_rows)), limits, categorical, sample_columns
        )

    def pending(self) -> list[Array]:
        """Return the sampled rows of each leaf whose histogram :meth:`find_splits` needs next."""
        return [self._filter_sampled(self.rows[node]) for node in self._frontier.pending]

    def find_splits(self, sums: Array) -> None:
        """Find the best split of each new leaf, given the histograms of the :meth:`pending` leaves."""
        self._frontier.find_splits(sums)

    def select_splits(self) -> list[Split]:
        """Return the splits to apply next, ordered by node; empty if the tree is complete."""
        return self._frontier.select_splits()

    def apply_split(self, splits: Sequence[Split], directions: Sequence[Array]) -> None:
        """Apply splits and partition the rows of their leaves.

        Args:
            splits: from :meth:`select_splits`.
            directions: for each split, whether each row of ``rows[split.node]`` goes left.
        """
        for split, left in zip(splits, directions, strict=True):
            rows = self.rows.pop(split.node)
            child = self._frontier.apply_split(split)
            self.rows |= {child: rows[left], child + 1: rows[~left]}

    def tree(self, learning_rate: float) -> Tree:
        """Return the tree, with the leaf values -G / (H + l2) scaled by ``learning_rate``."""
        return self._frontier.tree(learning_rate)

    def _filter_sampled(self, rows: Array) -> Array:
        return rows if self._sampled is None else rows[self._sampled[rows]]


def grow_tree(growth: Growth, codes: Array, bins: int) -> None:
    """Grow a tree to completion on local data, given the bin indices of shape (columns, rows)."""
    growth.find_splits(build_histograms(codes, growth.pending(), growth.grad_hess, bins))
    while splits := growth.select_splits():
        growth.apply_split(splits, [split.left[codes[split.column, growth.rows[split.node]]] for split in splits])
        growth.find_splits(build_histograms(codes, growth.pending(), growth.grad_hess, bins))


def find_best_splits(
    nodes: Sequence[int],
    sums: Array,
    totals: Array,
    limits: Limits,
    categorical: Array,
    allowed: Array | None = None,
) -> list[Split]:
    """Return the best split of each node whose gain exceeds ``min_split_gain``.

    Ties go to the first candidate: by feature, then by the direction of missing values (right before left), then by bin.

    Args:
        nodes: the node indices.
        sums: their histograms, shape (nodes, columns, bins, 3).
        totals: the gradient sum, Hessian sum and row count of each node, shape (nodes, 3).
        limits: the tree's constraints.
        categorical: whether each feature is categorical.
        allowed: whether each node may split on each feature; None allows all.
    """
    bins = sums[:, :, :-1]
    missing = sums[:, :, -1:]
    order = np.broadcast_to(np.arange(bins.shape[2]), bins.shape[:3])
    if categorical.any():
        order = np.where(categorical[:, None], _order_categories(bins, totals), order)
        bins = np.take_along_axis(bins, order[..., None], axis=2)

    cumulative = bins.cumsum(axis=2)
    left = np.stack([cumulative, cumulative + missing], axis=2) if missing.any() else cumulative[:, :, None]
    gain = _split_gains(left, totals[:, None, None, None], limits)
    if allowed is not None:
        gain[~allowed] = -np.inf

    flat = gain.reshape(len(nodes), -1)
    splits = []
    for index, choice in enumerate(flat.argmax(axis=1).tolist()):
        if flat[index, choice] <= limits.min_split_gain:
            continue

        column, missing_left, cut = map(int, np.unravel_index(choice, gain.shape[1:]))
        goes_left = np.zeros(sums.shape[2], np.bool_)
        goes_left[order[index, column, : cut + 1]] = True
        goes_left[-1] = missing_left == 1
        left_sums = left[index, column, missing_left, cut].copy()
        splits.append(
            Split(node=nodes[index], gain=float(flat[index, choice]), column=column, left=goes_left, sums=left_sums)
        )

    return splits


def _split_gains(left: Array, total: Array, limits: Limits) -> Array:
    """Return the gain of splitting ``total`` into ``left`` and the rest; -inf if a child has too few rows or H <= 0."""
    right = total - left
    allowed = (
        (np.minimum(left[..., 2], right[..., 2]) >= limits.min_samples_leaf) & (left[..., 1] > 0) & (right[..., 1] > 0)
    )
    with np.errstate(divide="ignore", invalid="ignore"):
        scores = [
            _score_leaves(side[..., 0], side[..., 1] + limits.l2, limits.max_step) for side in (left, right, total)
        ]
        return np.where(allowed, 0.5 * (scores[0] + scores[1] - scores[2]), -np.inf)


def _score_leaves(gradient: Array, hessian: Array, max_step: float) -> Array:
    """Return -(2 G w + H w^2) at the best leaf value w within the bound: G^2 / H if the bound does not bind."""
    scores: Array = gradient**2 / hessian
    if max_step == np.inf:
        return scores

    return np.where(
        np.abs(gradient) > max_step * hessian, max_step * (2 * np.abs(gradient) - max_step * hessian), scores
    )


def _order_categories(bins: Array, totals: Array) -> Array:
    """Return the order of each feature's bins by their smoothed G / H."""
    mean = np.divide(totals[:, 0], totals[:, 1], out=np.zeros(len(totals)), where=totals[:, 1] > 0)
    smooth = (bins[..., 0] + SMOOTHING * mean[:, None, None]) / (bins[..., 1] + SMOOTHING)
    return np.argsort(smooth, axis=2, kind="stable")
