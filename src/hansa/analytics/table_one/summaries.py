"""The statistics of one variable of a Table 1, without whatever would reveal a suppressed number.

A test would be one more equation in the suppressed cells. So the levels that have some are merged into one line, which
follows from the published numbers, and the groups are compared with that line in their place.

References: Austin, "Balance diagnostics for comparing the distribution of baseline covariates between treatment groups in
propensity-score matched samples", Statistics in Medicine 28, 2009; Yang and Dalton, "A unified approach to measuring the
effect size between two groups using SAS", SAS Global Forum 2012 (standardized differences of categorical variables).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import combinations, compress
from typing import Final

import msgspec
import numpy as np

from hansa.analytics.descriptive.contingency import run_independence_test
from hansa.analytics.inference.t_test_anova import run_anova, run_welch_test
from hansa.analytics.table_one.suppression import MISSING
from hansa.analytics.wide_sums import decode_moments
from hansa.core.tensor import Array

QUARTILES: Final = (0.25, 0.5, 0.75)


class Summary(msgspec.Struct, frozen=True):
    """What the answer says of one variable. Each list of numbers has one per column, with NaN where it is suppressed.

    Args:
        name: the variable.
        missing: the rows without a value.
        has_values: false for a column that is known to have none.
        is_comparable: whether enough is shown for the groups to be tested.
        counts: the rows of each level, and of the merged line if there is one; empty for a continuous variable.
        merged: the levels of that line.
        hides_other_values: whether the rare and unlisted values are a small cell. Otherwise they count as missing.
        means, deviations: those of a continuous variable.
        quartiles: for each column, the three of a continuous variable.
        is_related: whether other variables nearly determine it, so that it is rounded and has no tests.
        is_date: whether the values are days since 1970.
        tests: the results of the tests, and the standardized difference, as far as there are any.
        remarks: sentences on the tests.
    """

    name: str
    missing: list[float]
    has_values: list[bool]
    is_comparable: bool
    counts: dict[str, list[float]] = {}
    means: list[float] = []
    deviations: list[float] = []
    quartiles: list[list[float]] = []
    merged: list[str] = []
    hides_other_values: bool = False
    is_related: bool = False
    is_date: bool = False
    tests: dict[str, float] = {}
    remarks: list[str] = []


def summarize_levels(
    name: str, levels: Sequence[str], counts: Array, sizes: Array, group_labels: Sequence[str], allows_exact_test: bool
) -> Summary:
    """Return the summary of a categorical variable from its counts, shape (categories, columns), and the columns' sizes."""
    by_level = counts[: len(levels)]
    other_values = counts[len(levels) : MISSING].sum(axis=0)
    hides_other_values = bool(np.isnan(other_values).any())
    missing = counts[MISSING] if hides_other_values else counts[MISSING] + other_values

    lines = list(zip(levels, by_level, strict=True))
    is_whole = ~np.asarray(np.isnan(by_level).any(axis=1))
    merged = list(compress(levels, ~is_whole))
    parts = [*merged, "other"] if hides_other_values else merged
    is_comparable = not merged or bool(len(parts) > 1 and is_whole.any() and not np.isnan(missing).any())
    if merged and is_comparable:
        label = " or ".join(parts)
        remainder = sizes - missing - by_level[is_whole].sum(axis=0)
        lines.insert(levels.index(merged[-1]) + 1, (label, remainder))

    tests = {}
    remarks: list[str] = []
    if is_comparable and len(group_labels) > 1:
        compared = {label: line[1:] for label, line in lines if label not in merged}
        by_group = np.array(list(compared.values()))
        notes, remarks = run_independence_test(by_group, [*compared, *group_labels], allows_exact_test)
        shares = [column / column.sum() for column in by_group.T if column.any()]
        differences = [_standardize_shares(first, second) for first, second in combinations(shares, 2)]
        tests = {**notes, "smd": _combine_differences(differences)}

    return Summary(
        name,
        missing=missing.tolist(),
        has_values=(by_level.sum(axis=0) != 0).tolist(),
        is_comparable=is_comparable,
        counts={label: line.tolist() for label, line in lines},
        merged=merged if is_comparable else [],
        hides_other_values=hides_other_values,
        tests=tests,
        remarks=[f"{name}: {remark}" for remark in remarks],
    )


def summarize_values(name: str, counts: Array, moments: Array, is_hidden: Array) -> Summary:
    """Return the summary of a continuous variable, still without its quartiles and its rank test.

    Args:
        name: the variable.
        counts: the rows with a value and without, shape (2, columns).
        moments: each column's encoded moments.
        is_hidden: the mask of the columns whose moments are suppressed.
    """
    size, means, squares, shifted_means = decode_moments(moments)
    is_shown = ~is_hidden & (size > 0)
    means = np.where(is_shown, means, np.nan)
    deviations = np.sqrt(squares / np.where(is_shown & (size > 1), size - 1, np.nan))

    tests = {}
    is_comparable = not is_hidden.any()
    groups = 1 + np.flatnonzero(size[1:] > 0)
    if is_comparable and len(groups) > 1:
        tests = _compare_means(size[groups], shifted_means[groups], squares[groups])

    return Summary(
        name,
        missing=counts[MISSING].tolist(),
        has_values=(counts[0] != 0).tolist(),
        is_comparable=is_comparable,
        means=means.tolist(),
        deviations=deviations.tolist(),
        tests=tests,
    )


def _compare_means(size: Array, means: Array, squares: Array) -> dict[str, float]:
    """Return the p-value of Welch's t-test or of ANOVA, and the standardized difference, from each group's moments."""
    has_two_groups = len(size) == 2
    test = run_welch_test if has_two_groups else run_anova
    is_defined = (size > 1).all() if has_two_groups else size.sum() > len(size)

    with np.errstate(divide="ignore", invalid="ignore"):
        p_value = test(size, means, squares)["p_value"] if is_defined else math.nan
        variances = squares / np.where(size > 1, size - 1, np.nan)
        differences = [
            (means[second] - means[first]) / np.sqrt((variances[first] + variances[second]) / 2)
            for first, second in combinations(range(len(size)), 2)
        ]
    return {"p_value": p_value, "smd": _combine_differences(differences)}


def _standardize_shares(first: Array, second: Array) -> float:
    """Return the Mahalanobis distance between two groups' shares of the levels, under their mean multinomial covariance."""
    if not (first * second).any():  # Without a common level, no variance within the groups lies along their difference.
        return math.inf

    covariance = (np.diag(first + second) - np.outer(first, first) - np.outer(second, second)) / 2
    difference = second - first
    return math.sqrt(max(difference @ np.linalg.pinv(covariance, 1e-12) @ difference, 0.0))


def _combine_differences(differences: Sequence[float]) -> float:
    """Return the standardized difference of two groups, or the mean absolute one over all pairs of more."""
    if len(differences) == 1:
        return float(differences[0])
    return float(np.mean(np.abs(differences))) if differences else math.nan
