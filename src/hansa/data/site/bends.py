"""Chooses the features that get a bend; see :mod:`hansa.core.model.bends`.

The choice reads no row. It follows from the plan and from the columns on which the sites have agreed, so a simulation, a hub
and each node arrive at the same one, and it spends no privacy budget.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final

from hansa.core.study.embeddings import find_embedded_column
from hansa.core.table.column_survey import UNUSED_STD
from hansa.core.table.spelling import fold
from hansa.data.signature.affine import list_columns
from hansa.errors import DataError
from hansa.plan import Plan
from hansa.plan.bends import has_bends
from hansa.plan.preparation import get_stated_options

_MIN_TWO_VALUED_SHARE: Final = 0.55
"""A column counts as two-valued if it has at least this share of the largest variance that its range allows. A uniform one has
a third. The share is well below 1, because a range that was estimated under DP is wider than the true one."""


def choose_bends(plan: Plan, recipe: Mapping[str, Any] | None) -> tuple[int, ...]:
    """Return the indices of the features whose bends a plan's model gets.

    Args:
        plan: the run's plan.
        recipe: how the sites turn raw data into features. Only that of a table has the key ``reading``.

    Raises:
        DataError: the plan has bends, but the data is no table.
    """
    if not has_bends(plan):
        return ()
    if recipe is None or "reading" not in recipe:
        raise DataError("[preparation] bends needs a table source, such as csv: or a data frame; remove it")

    codebook = {fold(name): entry for name, entry in plan.codebook.items()}
    is_standardized_at_source = get_stated_options(plan).get("standardize") in ("global", "party")
    standardizes_all = is_standardized_at_source or plan.protocol.scaling_request.standardizes

    bends = []
    for column in list_columns(recipe):
        if column.categories or find_embedded_column(column.name, recipe.get("embeddings", ())):
            continue

        # A source can have a codebook of its own, which the plan's completes and overrides.
        entry = {**column.code, **codebook.get(fold(column.name), {})}
        is_centred = standardizes_all or "mean" in entry
        is_ignored = (
            entry.get("deviation") == UNUSED_STD
        )  # this marks a column that the private setup could not describe
        if is_centred and not is_ignored and not _has_two_values(entry):
            bends.append(column.start)
    return tuple(bends)


def _has_two_values(entry: Mapping[str, Any]) -> bool:
    """Return whether a codebook entry shows that a column's values lie at the two ends of its range.

    The bend of such a column is a linear function of it. Its variance reaches the bound ``(high - mean) * (mean - low)``
    (Bhatia and Davis, "A Better Bound on the Variance", 2000). In doubt the column gets a bend, since a needless one
    costs only a little noise.
    """
    if not entry.keys() >= {"range", "mean", "deviation"}:
        return False

    # A plan that states no standard deviation gets that of a uniform distribution, which says nothing about the column.
    low, high = entry["range"]
    if math.isclose(entry["deviation"], (high - low) / math.sqrt(12)):
        return False

    largest_variance = (high - entry["mean"]) * (entry["mean"] - low)
    return bool(entry["deviation"] ** 2 >= _MIN_TWO_VALUED_SHARE * largest_variance)
