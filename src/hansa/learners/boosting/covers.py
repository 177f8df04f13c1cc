"""The cover of a tree's nodes: the Hessian sums and row counts by which TreeSHAP weights the branches [1].

Histogram-based training knows the covers. With bagging or cyclic training they would disclose one party's row counts,
so they are estimated from the pooled bin counts, as if the features were independent. A model without either
gets the same estimate for equally filled bins.

References:
    [1] Lundberg, Erion and Lee, "Consistent individualized feature attribution for tree ensembles", arXiv 1802.03888.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

import numpy as np

from hansa.core.tensor import Array
from hansa.learners.boosting.binning import Bins
from hansa.learners.boosting.gradient_boosting import Trees
from hansa.learners.boosting.grower import Tree

_NOMINAL_ROWS: Final = 10_000
"""The number of rows that stands in for an unknown one."""


def estimate_cover(tree: Tree, bin_rows: Array) -> Tree:
    """Return the tree with estimated row counts, given the rows per feature and bin, shape (columns, bins)."""
    rows = np.full(len(tree.column), bin_rows[0].sum(), np.float64)
    reachable = {0: dict[int, Array]()}  # per node, the bin counts of the features on its path
    for node in np.flatnonzero(tree.column >= 0).tolist():
        column = int(tree.column[node])
        child = int(tree.child[node])
        path = reachable.get(node, {})
        counts = path.get(column, bin_rows[column])
        for side, mask in ((child, tree.left[node]), (child + 1, ~tree.left[node])):
            reachable[side] = {**path, column: counts * mask}
            rows[side] = rows[node] * counts[mask].sum() / (counts.sum() or 1.0)

    return replace(tree, cover=np.stack([np.zeros(len(rows)), rows], axis=1))


def compute_covers(tree: Tree, bins: Bins) -> Array:
    """Return each node's Hessian sum and integer row count for an export, shape (nodes, 2).

    Both are positive and add up from children to parent, even if the tree's own are noisy, estimated or absent.
    """
    cover = tree.cover
    if cover is None:
        bin_rows = _assume_equal_bins(bins) if len(tree.column) > 1 else np.ones((1, 1))
        cover = estimate_cover(tree, bin_rows).cover
        assert cover is not None

    rows = np.maximum(np.rint(cover[:, 1]), 1.0)
    root_hessian = cover[0, 0]  # 0 if only row counts were estimated
    hessians = np.maximum(cover[:, 0], 1e-6 * root_hessian) if root_hessian > 0 else rows

    # Children have higher indices than their parent, so summing in reverse order works from the leaves up.
    covers = np.stack([hessians, rows], axis=1)
    for node in np.flatnonzero(tree.column >= 0)[::-1]:
        covers[node] = covers[tree.child[node]] + covers[tree.child[node] + 1]

    return covers


def describe_covers(trees: Trees) -> str:
    """Return where a model's covers come from, for the metadata of an export."""
    covers = [tree.cover for tree in trees.trees if len(tree.column) > 1]
    if any(cover is None for cover in covers):
        return "estimated for independent features with equally filled bins"
    if any(cover is not None and not cover[0, 0] for cover in covers):
        return "row counts estimated from the pooled bin counts, for independent features"
    return "Hessian sums and row counts of the training histograms"


def _assume_equal_bins(bins: Bins) -> Array:
    """Return the rows per feature and bin if the edges are quantiles: a repeated edge adds to its first bin."""
    rows = np.zeros((len(bins.edges), bins.count))
    for counts, edges in zip(rows, bins.edges, strict=True):
        bin_indices = np.append(np.searchsorted(edges, edges), len(edges))
        np.add.at(counts, bin_indices, _NOMINAL_ROWS / (len(edges) + 1))
    return rows
