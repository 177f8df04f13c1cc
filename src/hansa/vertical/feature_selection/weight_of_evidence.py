"""Weight of evidence (WoE), information value (IV) and monotonic optimal binning.

With n_cb rows of class c in bin b, and n_c in total,

    p_cb  = (n_cb + 0.5) / n_c
    WoE_b = ln(p_1b / p_0b)
    IV    = sum_b (p_1b - p_0b) WoE_b

Adjacent bins may be merged into groups. Dynamic programming over the last group finds the grouping with the largest IV
among those with monotonic WoE and a minimum group size. Categorical bins are first sorted by WoE.

Reference: Siddiqi, "Credit Risk Scorecards", Wiley 2006 (WoE, IV and monotonic grouping).
"""

from __future__ import annotations

from typing import Final

import numpy as np

from hansa.core.tensor import Array

PSEUDOCOUNT: Final = 0.5
"""Added to each class's count in a group, so that the WoE is finite when a class is absent."""


def compute_iv_woe(sums: Array, groups: Array | None = None, min_rows: float = 1.0) -> tuple[Array, Array]:
    """Return the IV of each feature, and the WoE of each bin, shape (features, bins).

    >>> values, weights = compute_iv_woe(np.array([[[30.0, 10.0, 40.0], [10.0, 30.0, 40.0]]]))
    >>> values.round(2).tolist(), weights.round(2).tolist()
    ([1.07], [[1.07, -1.07]])

    Args:
        sums: each bin's weight of class 1 and of class 0, and its row count, shape (features, bins, 3).
        groups: the output of :func:`merge_bins`; None keeps the bins separate.
        min_rows: the minimum group size. A smaller group gets a WoE of 0.
    """
    columns = np.arange(len(sums))[:, None]
    if groups is not None:
        merged = np.zeros_like(sums)
        np.add.at(merged, (columns, groups), sums)
        sums = merged

    large_enough = sums[..., 2] >= min_rows
    p = np.where(large_enough[..., None], (sums[..., :2] + PSEUDOCOUNT) / sums[..., :2].sum(axis=1, keepdims=True), 1.0)
    woe = np.log(p[..., 0] / p[..., 1])
    iv = ((p[..., 0] - p[..., 1]) * woe).sum(axis=1)

    return iv, woe if groups is None else woe[columns, groups]


def merge_bins(sums: Array, min_rows: float, categorical: Array) -> Array:
    """Return each bin's group as the index of the group's first bin, shape (features, bins).

    The last bin holds missing values and is never merged.

    Args:
        sums: as in :func:`compute_iv_woe`.
        min_rows: the minimum group size.
        categorical: whether each feature is categorical.
    """
    leaders = np.tile(np.arange(sums.shape[1]), (len(sums), 1))
    woe = compute_iv_woe(sums)[1]
    for column, is_categorical in enumerate(categorical.tolist()):
        order = np.argsort(woe[column, :-1], kind="stable") if is_categorical else leaders[column, :-1].copy()
        groups = find_monotonic_groups(sums[column, order], sums[column, :, :2].sum(axis=0), min_rows)
        firsts = np.unique(groups, return_index=True)[1]
        leaders[column, order] = order[firsts[groups]]

    return leaders


def find_monotonic_groups(bins: Array, totals: Array, min_rows: float) -> Array:
    """Return each bin's group index, from 0, in the monotonic grouping with the largest IV.

    >>> find_monotonic_groups(np.array([[9.0, 1.0], [8.0, 2.0], [2.0, 8.0], [1.0, 9.0]]), np.array([20.0, 20.0]), min_rows=15).tolist()
    [0, 0, 1, 1]

    Args:
        bins: each bin's weight of class 1 and of class 0 and, if these are not row counts, its row count.
        totals: the class counts of all rows, including missing values.
        min_rows: the minimum group size. If the bins have fewer rows in total, they form one group.
    """
    count = len(bins)
    ends = np.concatenate([np.zeros((1, 2)), bins[:, :2].cumsum(axis=0)])
    rows = np.maximum(ends[None] - ends[:, None], 0.0)  # class counts of the group [i, j)
    p = (rows + PSEUDOCOUNT) / totals
    woe = np.log(p[..., 0] / p[..., 1])
    sizes = np.append(0.0, (bins[:, 2] if bins.shape[1] > 2 else bins.sum(axis=1)).cumsum())
    iv = np.where(sizes[None] - sizes[:, None] >= min_rows, (p[..., 0] - p[..., 1]) * woe, -np.inf)
    iv[np.tril_indices(count + 1)] = -np.inf

    best = -np.inf
    starts = [0]
    for signed_woe in (woe, -woe):
        best_iv = iv.copy()
        backpointer = np.zeros((count + 1, count + 1), np.intp)
        for start in range(1, count):
            monotonic = signed_woe[:start, start, None] <= signed_woe[None, start]
            earlier = np.where(monotonic, best_iv[:start, start, None], -np.inf)
            backpointer[start] = earlier.argmax(axis=0)
            best_iv[start] += earlier.max(axis=0)

        start = int(best_iv[:count, count].argmax())
        if best_iv[start, count] > best:
            best = best_iv[start, count]
            end = count
            starts = [start]
            while start:
                start, end = int(backpointer[start, end]), start
                starts.append(start)

    return np.isin(np.arange(count), starts).cumsum() - 1
