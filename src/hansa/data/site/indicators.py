"""Finds the features that belong to one categorical column, for a server that must treat them together."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hansa.data.signature.affine import list_columns


def list_indicator_groups(recipe: Mapping[str, Any] | None) -> tuple[tuple[int, int], ...]:
    """Return the first feature and the number of features of each column that is encoded as several indicators."""
    if recipe is None:
        return ()
    return tuple((column.start, column.width) for column in list_columns(recipe) if column.width > 1)
