"""Finds the features that belong to one categorical column.

A column's one-hot indicators sum to at most 1, so the totals of some levels reveal that of the rest. The server of boosted
trees therefore chooses their bands together; see :mod:`hansa.learners.boosting.bands`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hansa.data.signature.affine import list_columns


def list_indicator_groups(recipe: Mapping[str, Any] | None) -> tuple[tuple[int, int], ...]:
    """Return the first feature and the number of features of each column that is encoded as several indicators."""
    if recipe is None:
        return ()
    return tuple((column.start, column.width) for column in list_columns(recipe) if column.width > 1)
