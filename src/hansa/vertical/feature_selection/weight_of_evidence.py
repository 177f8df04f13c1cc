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

    class_weights = sums[..., :2]
    large_enough = sums[..., 2] >= min_rows
    fractions = (class_weights + PSEUDOCOUNT) / class_weights.sum(axis=1, keepdims=True)
    p = np.where(large_enough[..., None], fractions, 1.0)  # equal fractions give a WoE of 0

    woe = np.log(p[..., 0] / p[..., 1])
    iv = ((p[..., 0] - p[..., 1]) * woe).sum(axis=1)
    if groups is not None:
        woe = woe[columns, groups]  # each bin gets its group's WoE
    return iv, woe


def merge_bins(sums: Array, min_rows: float, categorical: Array) -> Array:
    """Return each bin's group as the index of the group's first bin, shape (features, bins).

    The last bin holds missing values and is never merged.

    Args:
        sums: as in :func:`compute_iv_woe`.
        min_rows: the minimum group size.
        categorical: whether each feature is categorical.
    """
    n_features, n_bins, _ = sums.shape
    first_bins = np.tile(np.arange(n_bins), (n_features, 1))
    _, woe = compute_iv_woe(sums)

    for column, is_categorical in enumerate(categorical.tolist()):
        if is_categorical:
            order = np.argsort(woe[column, :-1], kind="stable")
        else:
            order = np.arange(n_bins - 1)

        class_totals = sums[column, :, :2].sum(axis=0)
        groups = find_monotonic_groups(sums[column, order], class_totals, min_rows)

        # `groups` and `group_starts` refer to the bins in sorted order, which `order` maps back.
        _, group_starts = np.unique(groups, return_index=True)
        first_bins[column, order] = order[group_starts[groups]]

    return first_bins


def find_monotonic_groups(bins: Array, totals: Array, min_rows: float) -> Array:
    """Return each bin's group index, from 0, in the monotonic grouping with the largest IV.

    >>> find_monotonic_groups(np.array([[9.0, 1.0], [8.0, 2.0], [2.0, 8.0], [1.0, 9.0]]), np.array([20.0, 20.0]), min_rows=15).tolist()
    [0, 0, 1, 1]

    Args:
        bins: each bin's weight of class 1 and of class 0 and, if these are not row counts, its row count.
        totals: the class counts of all rows, including missing values.
        min_rows: the minimum group size. If the bins have fewer rows in total, they form one group.
    """
    woe, iv = _score_groups(bins, totals, min_rows)

    best_iv = -np.inf
    best_starts = [0]
    for signed_woe in (woe, -woe):  # increasing, then decreasing
        total_iv, starts = _find_increasing_groups(signed_woe, iv)
        if total_iv > best_iv:
            best_iv = total_iv
            best_starts = starts

    starts_group = np.isin(np.arange(len(bins)), best_starts)
    return starts_group.cumsum() - 1


def _score_groups(bins: Array, totals: Array, min_rows: float) -> tuple[Array, Array]:
    """Return the WoE and the IV of each group [i, j) of adjacent bins, indexed by (i, j). An invalid one has IV -inf."""
    cumulative = np.concatenate([np.zeros((1, 2)), bins[:, :2].cumsum(axis=0)])
    class_weights = np.maximum(cumulative[None] - cumulative[:, None], 0.0)
    p = (class_weights + PSEUDOCOUNT) / totals
    woe = np.log(p[..., 0] / p[..., 1])

    bin_rows = bins[:, 2] if bins.shape[1] > 2 else bins.sum(axis=1)
    cumulative_rows = np.append(0.0, bin_rows.cumsum())
    large_enough = cumulative_rows[None] - cumulative_rows[:, None] >= min_rows

    iv = np.where(large_enough, (p[..., 0] - p[..., 1]) * woe, -np.inf)
    iv[np.tril_indices(len(bins) + 1)] = -np.inf  # j <= i
    return woe, iv


def _find_increasing_groups(woe: Array, iv: Array) -> tuple[float, list[int]]:
    """Return the largest total IV of a grouping whose WoE never decreases, and the first bin of each of its groups."""
    n_bins = len(iv) - 1

    # best_iv[i, j] is the largest IV of the first j bins if their last group is [i, j). previous_start[i, j] is where
    # the group before that one then starts.
    best_iv = iv.copy()
    previous_start = np.zeros(iv.shape, np.intp)
    for start in range(1, n_bins):
        is_increasing = woe[:start, start, None] <= woe[None, start]
        earlier_iv = np.where(is_increasing, best_iv[:start, start, None], -np.inf)
        previous_start[start] = earlier_iv.argmax(axis=0)
        best_iv[start] += earlier_iv.max(axis=0)

    # Follow the best grouping of all bins back from its last group.
    end = n_bins
    start = int(best_iv[:n_bins, end].argmax())
    total_iv = float(best_iv[start, end])
    starts = [start]
    while start > 0:
        earlier_start = int(previous_start[start, end])
        end = start
        start = earlier_start
        starts.append(start)

    return total_iv, starts
