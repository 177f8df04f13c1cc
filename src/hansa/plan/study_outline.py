"""The criteria and labels of a plan, as its queries get them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hansa.core.table import StudyOutline


def outline_study(codebook: Mapping[str, Mapping[str, Any]]) -> StudyOutline:
    """Return the outline of a plan's codebook. An invalid entry is skipped, since reading the data reports it."""
    categories = []
    for column, entry in codebook.items():
        labels = entry.get("categories") if isinstance(entry, Mapping) else None
        if isinstance(labels, list | tuple):
            categories += [(column, str(label)) for label in labels]

    return StudyOutline(categories=tuple(categories))
