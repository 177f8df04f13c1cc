"""Optimal binning finds the feasible grouping with the largest information value, as exhaustive search does."""

from __future__ import annotations

from itertools import product

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hansa.vertical.feature_selection.weight_of_evidence import compute_woe, merge_categories, merge_prebins

TRENDS = ("ascending", "descending", "monotonic", "peak", "valley", "none")


def with_rows(counts):
    counts = np.array(counts, float)
    return np.column_stack([counts, counts.sum(axis=1)])


def follows(rates, trend):
    """Return whether the event rates of successive groups have a trend, by its definition."""
    steps = np.diff(rates)
    rises_until = [(steps[:turn] >= 0).all() and (steps[turn:] <= 0).all() for turn in range(len(rates))]
    falls_until = [(steps[:turn] <= 0).all() and (steps[turn:] >= 0).all() for turn in range(len(rates))]
    return {
        "ascending": rises_until[-1],
        "descending": falls_until[-1],
        "monotonic": rises_until[-1] or falls_until[-1],
        "peak": any(rises_until),
        "valley": any(falls_until),
        "none": True,
    }[trend]


def measure(prebins, groups, totals, trend, min_rows):
    """Return the information value of a grouping, or minus infinity if it is infeasible."""
    sums = np.array([prebins[groups == group].sum(axis=0) for group in np.unique(groups)])
    if (sums[:, 2] < min_rows).any() or not sums.all() or not follows(sums[:, 0] / sums[:, 2], trend):
        return -np.inf

    events, non_events = (sums[:, :2] / totals).T
    return float((events - non_events) @ np.log(events / non_events))


@given(
    st.lists(st.tuples(st.integers(0, 12), st.integers(0, 12)), min_size=0, max_size=4),
    st.integers(0, 14),
    st.sampled_from(TRENDS),
)
def test_grouping_has_the_iv_of_exhaustive_search(middle, min_rows, trend):
    prebins = with_rows([(5, 9), *middle, (8, 6)])  # these ends make a split feasible
    totals = prebins[:, :2].sum(axis=0) + 3

    groupings = [np.cumsum([0, *starts]) for starts in product([0, 1], repeat=len(prebins) - 1)]
    best = max(measure(prebins, groups, totals, trend, min_rows) for groups in groupings)

    groups = merge_prebins(prebins, totals, trend, min_rows, min_rows)
    assert measure(prebins, groups, totals, trend, min_rows) == pytest.approx(best, rel=1e-9, abs=1e-12)


def test_categories_get_the_best_of_all_partitions():
    prebins = with_rows([(9, 11), (1, 19), (8, 12), (2, 18), (15, 5)])
    totals = prebins[:, :2].sum(axis=0)

    partitions = map(np.array, product(range(2), repeat=5))  # 35 rows allow at most two groups
    best = max(measure(prebins, groups, totals, "none", 35) for groups in partitions)
    assert measure(prebins, merge_categories(prebins, totals, 35, 10), totals, "none", 35) == pytest.approx(best)


@pytest.mark.parametrize(
    ("counts", "n_groups"),
    [
        ([(300, 700), (100, 900), (60, 940), (110, 890), (320, 680)], 5),  # a valley
        ([(60, 940), (300, 700), (400, 600), (280, 720), (50, 950)], 5),  # a peak
        ([(3, 17), (1, 19), (4, 16)], 2),  # a valley that chance explains
        ([(1000, 99000), (30000, 70000), (27000, 73000)], 2),  # a significant peak that adds little
    ],
)
def test_auto_turns_only_for_a_clear_gain(counts, n_groups):
    prebins = with_rows(counts)
    assert merge_prebins(prebins, prebins[:, :2].sum(axis=0), "auto", 10, 10).max() + 1 == n_groups


@pytest.mark.parametrize(
    ("counts", "expected"),
    [
        ([(97, 873), (15, 15)], [0, 1]),  # a rare flag
        ([(97, 873), (10, 10), (6, 4)], [0, 1, 1]),  # a rare count
        ([(0, 500), (500, 0)], [0, 1]),  # separation
        ([(97, 897), (5, 1)], [0, 0]),  # too rare
    ],
)
def test_feature_without_a_regular_split_gets_its_best_single_one(counts, expected):
    prebins = with_rows(counts)
    assert merge_prebins(prebins, prebins[:, :2].sum(axis=0), "auto", 50, 10).tolist() == expected


def test_only_a_bin_that_lacks_a_class_is_smoothed():
    woe, iv = compute_woe(np.array([[10.0, 30.0], [10.0, 0.0], [0.0, 0.0]]), np.array([20.0, 30.0]))
    np.testing.assert_allclose(woe, [np.log(0.5), np.log((10.5 / 20) / (0.5 / 30)), 0.0])
    assert iv[2] == 0


@pytest.mark.slow
@pytest.mark.parametrize("trend", ["ascending", "descending", "peak", "valley", "none"])
def test_grouping_of_a_wavy_rate_is_the_best_of_all(trend):
    rng = np.random.default_rng(0)
    x = rng.integers(0, 14, 4000)
    y = rng.random(4000) < 0.2 + 0.12 * np.sin(x / 2)

    prebins = with_rows(np.column_stack([np.bincount(x, y), np.bincount(x, ~y)]))
    totals = prebins[:, :2].sum(axis=0)
    groupings = [np.cumsum([0, *starts]) for starts in product([0, 1], repeat=len(prebins) - 1)]
    best = max(measure(prebins, groups, totals, trend, 400) for groups in groupings)

    groups = merge_prebins(prebins, totals, trend, 400, 10)
    assert measure(prebins, groups, totals, trend, 400) == pytest.approx(best, rel=1e-9)
