"""Cost-complexity pruning of a tree (Breiman, Friedman, Olshen and Stone, "Classification and Regression Trees", 1984).

It keeps the subtree with the largest total gain minus a fixed cost for each split. Unlike a minimum gain during growth,
this keeps a split without any gain of its own if those below it have enough, as in an interaction of two features.
"""

from __future__ import annotations

import math
from typing import Final

import numpy as np

from hansa.core.tensor import Array
from hansa.learners.boosting.grower import Tree

_FULL_COST: Final = 6.0
"""The cost of a split, as a z^2 on the rows on which it was grown. A lower one gives more leaves that only fit noise, and in
a federation each further leaf is a total that tells a little about its people."""
_LOWEST_COST: Final = 2.0


def sum_squares_by_person(terms: Array, persons: Array | None) -> Array:
    """Return each column's sum of squares, after adding up each person's rows, which are no independent evidence."""
    if persons is not None:
        _, person_numbers = np.unique(persons, return_inverse=True)
        terms = np.column_stack([np.bincount(person_numbers, column) for column in terms.T])

    squares: Array = np.einsum("ij,ij->j", terms, terms)
    return squares


def estimate_dispersion(grad_hess: Array, persons: Array | None) -> float:
    """Return the variance of the gradients around the best constant step, per unit of the Hessian."""
    gradients = grad_hess[..., 0]
    hessians = grad_hess[..., 1]
    total_hessians = np.maximum(hessians.sum(axis=0), np.finfo(float).tiny)

    deviations = gradients - hessians * (gradients.sum(axis=0) / total_hessians)
    return float(np.nan_to_num(sum_squares_by_person(deviations, persons).sum() / total_hessians.sum()))


def prune_weak_splits(tree: Tree, dispersion: float, share: float = 1.0) -> Tree:
    """Return the splits of a tree that are worth their cost, without values, gains or covers.

    Args:
        tree: a tree with its gains.
        dispersion: :func:`estimate_dispersion` of the rows on which it was grown.
        share: those rows' share of all that will give the leaves their values. The cost is
            max(2, 6 * min(1, sqrt(3 * share))), because few rows can hardly prove a split, and the other rows will test it.
    """
    z_squared = max(_FULL_COST * min(math.sqrt(3 * share), 1.0), _LOWEST_COST)
    cost = z_squared * dispersion / 2

    children = tree.child.tolist()
    gains = tree.gain.tolist()

    # Children come after their parent, so the reverse order goes from the leaves up.
    net_gains = [0.0] * len(gains)
    for node in np.flatnonzero(tree.column >= 0)[::-1].tolist():
        left = children[node]
        net_gains[node] = max(gains[node] - cost + net_gains[left] + net_gains[left + 1], 0.0)

    return keep_splits(tree, np.array(net_gains) > 0)


def keep_splits(tree: Tree, is_kept: Array) -> Tree:
    """Return a tree's splits without values, gains or covers. A node that is not kept becomes a leaf."""
    children = tree.child.tolist()

    # The list of the nodes that are kept grows while it is read.
    kept = [0]
    new_children = []
    for number, node in enumerate(kept):
        if is_kept[node]:
            new_children.append(len(kept))
            kept += [children[node], children[node] + 1]
        else:
            new_children.append(number)

    is_split = np.array(new_children) != np.arange(len(kept))
    return Tree(
        column=np.where(is_split, tree.column[kept], -1).astype(np.int32),
        left=tree.left[kept] & is_split[:, None],
        child=np.array(new_children, np.int32),
        value=np.zeros(len(kept)),
        gain=np.zeros(len(kept)),
    )
