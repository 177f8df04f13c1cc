"""The preprocessing recipes of models that 0.8.0 or an earlier release stored, which read ``35%`` as 0.35.

Such a recipe has no entry ``percentages``.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def reads_fractions(recipe: Mapping[str, Any]) -> bool:
    """Return whether a table's recipe divides a cell with a percent sign by 100."""
    return "reading" in recipe and "percentages" not in recipe
