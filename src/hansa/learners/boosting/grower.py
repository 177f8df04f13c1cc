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
from typing import Final, NamedTuple, final

import numpy as np

from hansa.core.tensor import Array
from hansa.learners.boosting import kernels, numpy_kernels
from hansa.learners.boosting.bundles import BundledCodes
from hansa.learners.boosting.losses import compute_median

PRECISION: Final = 20
"""The fractional bits of the log loss's gradients and Hessians in horizontal boosting without sample weights."""
GRADIENT_BITS: Final = 30
"""The fixed-point size of a tree's largest gradient and largest Hessian. It resolves ordinary rows beside an outlier."""
SMOOTHING: Final = 10.0
"""The weight that shrinks a category's G / H toward its node's, so that rare categories sort near the middle."""

_GRADIENT: Final = 0
_HESSIAN: Final = 1
_COUNT: Final = 2
"""The position of each sum on the last axis of a histogram."""


@final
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
        nodes = np.zeros(codes.shape[1], np.intp)
        numpy_kernels.descend(codes, self.column, self.child, self.left, nodes)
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
    steps = quantization_step(grad_hess)
    return np.column_stack([np.rint(values / step) * step for values, step in zip(grad_hess.T, steps, strict=True)])


def quantization_step(grad_hess: Array) -> Array:
    """Return the powers of 2 that :func:`quantize` rounds to, shape (2,); no value exceeds ``2 ** GRADIENT_BITS`` steps.

    Gradients and Hessians have separate steps, because only the gradients carry the target's unit.
    """
    mantissa, exponent = np.frexp([np.abs(values).max(initial=0.0) for values in grad_hess.T])
    # The sum over all rows must be exact in float64, whose significand has 53 bits.
    bits = min(GRADIENT_BITS, 53 - len(grad_hess).bit_length())

    # A maximum that was rounded up to a power of 2 must keep its step. For a power of 2, frexp returns the mantissa 0.5.
    exponent = np.where(mantissa == 0.5, exponent - 1, exponent)
    steps: Array = np.ldexp(1.0, np.maximum(exponent - bits, -1022))  # 2^-1022 is the smallest normal float64
    return steps


def route_rows(tree: Tree, codes: Array, *, earlier: tuple[Tree, Array] | None = None) -> Array:
    """Return the leaf of each row as int32, like ``tree.leaves(codes)``.

    This may use a compiled kernel, whose loading time pays off only in training.

    Args:
        tree: the tree.
        codes: the bin indices, shape (columns, rows).
        earlier: another tree, and the result for it. If ``tree`` has grown from it, the rows go on from those leaves.
    """
    # Decoding has checked a received tree's children, but not that its features are those of this table.
    if tree.column.max() >= len(codes) or len(tree.left) != len(tree.column):
        raise IndexError(f"the tree does not fit a table of {len(codes)} columns")

    if earlier is not None and _has_grown_from(tree, earlier[0]):
        nodes = earlier[1].copy()
    else:
        nodes = np.zeros(codes.shape[1], np.int32)

    if tree.column[0] >= 0:
        kernels.descend(np.ascontiguousarray(codes), tree.column, tree.child, tree.left, nodes)
    return nodes


def _has_grown_from(tree: Tree, earlier: Tree) -> bool:
    """Return whether a tree has every split of an earlier one, at the same node."""
    if len(tree.column) < len(earlier.column):
        return False

    inner = (earlier.column >= 0).nonzero()[0]
    fields = ((tree.column, earlier.column), (tree.child, earlier.child), (tree.left, earlier.left))
    return all(new.take(inner, axis=0).tobytes() == old.take(inner, axis=0).tobytes() for new, old in fields)


class LeafRows(NamedTuple):
    """The rows of ``n_leaves`` leaves: ``rows[i]`` is in the leaf at position ``slots[i]``, an int32."""

    rows: Array
    slots: Array
    n_leaves: int

    @staticmethod
    def of(leaves: Sequence[Array]) -> LeafRows:
        """Join the row indices of each leaf."""
        rows = np.concatenate([np.zeros(0, np.intp), *leaves])
        slots = np.arange(len(leaves), dtype=np.int32).repeat([len(leaf_rows) for leaf_rows in leaves])
        return LeafRows(rows, slots, len(leaves))

    def select(self, is_kept: Array) -> LeafRows:
        """Return the same leaves with only the entries in a mask."""
        return LeafRows(self.rows[is_kept], self.slots[is_kept], self.n_leaves)


def build_histograms(
    codes: Array | BundledCodes, leaves: Sequence[Array] | LeafRows, grad_hess: Array, bins: int
) -> Array:
    """Return the gradient sum, Hessian sum and row count of each bin, shape (leaves, columns, bins, 3).

    Args:
        codes: the bin index of each row in each feature, shape (columns, rows); or their bundles for ``bins`` bins.
        leaves: the rows of each leaf.
        grad_hess: the gradients and Hessians of all rows, shape (rows, 2).
        bins: the number of bins per feature.
    """
    rows, slots, n_leaves = leaves if isinstance(leaves, LeafRows) else LeafRows.of(leaves)
    table = codes if isinstance(codes, BundledCodes) else BundledCodes.unbundled(codes)
    return table.accumulate(rows, slots, np.ascontiguousarray(grad_hess, np.float64), n_leaves, bins)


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

        # These lists have an entry for each node.
        self._totals = [total]
        self._depths = [0]
        self._children = [0]  # the left child, or the node itself at a leaf

        self._splits: dict[int, Split] = {}  # the best split of each leaf that has one
        self._applied: dict[int, Split] = {}  # the split of each inner node
        self._histograms: dict[int, Array] = {}  # kept until the histograms of the node's children are known
        self.pending = [0] if self._may_split(0) else []
        self._siblings: dict[int, tuple[int, int]] = {}  # the parent and the larger sibling of each pending leaf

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
        splits = find_best_splits(
            nodes=nodes,
            histograms=[histograms[node] for node in nodes],
            totals=np.array([self._totals[node] for node in nodes]),
            limits=self.limits,
            categorical=self.categorical,
            allowed=None if self._sample_columns is None else np.array([self._sample_columns(node) for node in nodes]),
        )
        for split in splits:
            self._splits[split.node] = split
            self._histograms[split.node] = histograms[split.node]

        self.pending = []
        self._siblings = {}

    def select_splits(self) -> list[Split]:
        """Return the splits to apply next, ordered by node; empty if the tree is complete."""
        if self.limits.leaves is None:  # level-wise growth splits every leaf that it can
            return [self._splits[node] for node in sorted(self._splits)]
        if not self._splits or len(self.leaves) >= self.limits.leaves:
            return []

        # Leaf-wise growth takes the largest gain, and the earliest node on a tie.
        return [max(self._splits.values(), key=lambda split: (split.gain, -split.node))]

    def apply_split(self, split: Split) -> int:
        """Apply a split from :meth:`select_splits`; return the index of the left child, which the right one follows."""
        node = split.node
        self._applied[node] = self._splits.pop(node)

        left = len(self._children)
        right = left + 1
        self._children[node] = left
        self._children += [left, right]
        self.leaves.remove(node)
        self.leaves |= {left, right}
        self._depths += [self._depths[node] + 1] * 2
        self._totals += [split.sums, self._totals[node] - split.sums]

        # Only the smaller child's histogram is built from its rows. The parent's is kept to derive the other one.
        if not (self._may_split(left) or self._may_split(right)):
            del self._histograms[node]
        elif self._totals[right][_COUNT] < self._totals[left][_COUNT]:
            self.pending.append(right)
            self._siblings[right] = (node, left)
        else:
            self.pending.append(left)
            self._siblings[left] = (node, right)

        return left

    def tree(self, learning_rate: float) -> Tree:
        """Return the tree, with the leaf values -G / (H + l2) scaled by ``learning_rate``."""
        count = len(self._children)
        bins = max((len(split.left) for split in self._applied.values()), default=1)  # equal for all splits
        column = np.full(count, -1, np.int32)
        gain = np.zeros(count)
        left = np.zeros((count, bins), np.bool_)
        value = np.zeros(count)

        for node, split in self._applied.items():
            column[node] = split.column
            gain[node] = split.gain
            left[node] = split.left

        for node in self.leaves:
            grad_sum, hess_sum, _ = self._totals[node].tolist()
            value[node] = -learning_rate * grad_sum / (hess_sum + self.limits.l2) if hess_sum > 0 else 0.0

        value = np.clip(value, -learning_rate * self.limits.max_step, learning_rate * self.limits.max_step)
        return Tree(
            column=column,
            left=left,
            child=np.array(self._children, np.int32),
            value=value,
            gain=gain,
            cover=np.array(self._totals)[:, _HESSIAN:],  # the Hessian sum and the row count
        )

    def _may_split(self, node: int) -> bool:
        """Return whether the limits on rows, leaves and depth allow a split of this leaf."""
        limits = self.limits
        has_enough_rows = self._totals[node][_COUNT] >= 2 * limits.min_samples_leaf
        has_room_for_leaf = limits.leaves is None or len(self.leaves) < limits.leaves
        return bool(has_enough_rows and has_room_for_leaf and self._depths[node] < limits.depth)


@final
class Growth:
    """A growing tree at the party that holds the gradients: a :class:`Frontier`, plus the rows of each leaf.

    Args:
        grad_hess: the quantized gradients and Hessians of all rows, shape (rows, 2).
        sampled: a mask of the rows that enter the histograms, or None for all. The others are only routed to leaves.
        limits: the tree's constraints.
        categorical: whether each feature is categorical.
        sample_columns: as in :class:`Frontier`.

    Attributes:
        rows: the rows of each leaf, sampled or not, by node.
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
        total = np.array([*(values[root_rows].sum() for values in grad_hess.T), len(root_rows)], np.float64)
        self._frontier = Frontier(total, limits, categorical, sample_columns)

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
        for split, goes_left in zip(splits, directions, strict=True):
            rows = self.rows.pop(split.node)
            left_child = self._frontier.apply_split(split)
            self.rows[left_child] = rows.compress(goes_left)
            self.rows[left_child + 1] = rows.compress(~goes_left)

    def tree(self, learning_rate: float) -> Tree:
        """Return the tree, with the leaf values -G / (H + l2) scaled by ``learning_rate``."""
        return self._frontier.tree(learning_rate)

    def _filter_sampled(self, rows: Array) -> Array:
        return rows if self._sampled is None else rows[self._sampled[rows]]


def grow_tree(growth: Growth, codes: Array, bins: int) -> None:
    """Grow a tree to completion on local data, given the bin indices of shape (columns, rows)."""
    growth.find_splits(build_histograms(codes, growth.pending(), growth.grad_hess, bins))
    while splits := growth.select_splits():
        directions = []
        for split in splits:
            row_bins = codes[split.column].take(growth.rows[split.node])
            directions.append(split.left.take(row_bins))
        growth.apply_split(splits, directions)
        growth.find_splits(build_histograms(codes, growth.pending(), growth.grad_hess, bins))


def find_best_split(
    node: int, histogram: Array, total: Array, limits: Limits, categorical: Array, allowed: Array | None = None
) -> Split | None:
    """Return the result of :func:`find_best_splits` for one leaf, or None if it has no split."""
    allowed = None if allowed is None else allowed[None]
    splits = find_best_splits([node], [histogram], total[None], limits, categorical, allowed)
    return splits[0] if splits else None


def find_best_splits(
    nodes: Sequence[int],
    histograms: Sequence[Array],
    totals: Array,
    limits: Limits,
    categorical: Array,
    allowed: Array | None = None,
) -> list[Split]:
    """Return the best split of each leaf that has one whose gain exceeds ``min_split_gain``.

    Ties go to the first candidate: by feature, then by the direction of missing values (right before left), then by bin.

    Args:
        nodes: the indices of the leaves.
        histograms: the histogram of each, shape (columns, bins, 3).
        totals: the gradient sum, Hessian sum and row count of each, shape (leaves, 3).
        limits: the tree's constraints.
        categorical: whether each feature is categorical.
        allowed: whether each leaf may split on each feature, shape (leaves, columns); None allows all.
    """
    if not nodes:
        return []

    # A split cuts the bins in two, in their natural order for a numeric feature. The last bin holds the missing values.
    columns, bins, _ = histograms[0].shape
    orders = None
    if np.count_nonzero(categorical):
        orders = [_order_bins(*leaf, categorical) for leaf in zip(histograms, totals, strict=True)]
        histograms = [
            np.take_along_axis(histogram, order[..., None], axis=1)
            for histogram, order in zip(histograms, orders, strict=True)
        ]

    if allowed is None:
        allowed = np.ones((len(nodes), columns), np.bool_)
    cuts = kernels.scan_cuts(histograms, totals, allowed, limits.min_samples_leaf, limits.l2, limits.max_step)

    splits = []
    for leaf, (gain, column, cut, missing_goes_left, left_sums) in enumerate(cuts):
        if gain <= limits.min_split_gain:
            continue

        goes_left = np.zeros(bins, np.bool_)
        goes_left[slice(cut + 1) if orders is None else orders[leaf][column, : cut + 1]] = True
        goes_left[-1] = missing_goes_left
        splits.append(Split(node=nodes[leaf], gain=gain, column=column, left=goes_left, sums=np.array(left_sums)))

    return splits


def _order_bins(histogram: Array, total: Array, categorical: Array) -> Array:
    """Return the order in which each feature's bins are cut; categories are sorted by their smoothed G / H."""
    columns, bins, _ = histogram.shape
    categories = histogram[categorical, :-1]
    mean = total[_GRADIENT] / total[_HESSIAN] if total[_HESSIAN] > 0 else 0.0
    smooth = (categories[..., _GRADIENT] + SMOOTHING * mean) / (categories[..., _HESSIAN] + SMOOTHING)

    order = np.tile(np.arange(bins), (columns, 1))
    order[categorical, :-1] = np.argsort(smooth, axis=1, kind="stable")
    return order
