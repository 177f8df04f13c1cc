"""The preprocessing recipes of models that 0.3.0 or an earlier release stored.

Those releases read the durations of workbooks and databases as seconds, and left many dates and times of Stata, SAS and
SPSS as the programs' own counts. A recipe of that time lists such a column as plain numbers, and has no entry ``durations``.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hansa.data.readers.detection.categories import fold
from hansa.data.readers.detection.record import get_units
from hansa.data.readers.table_options import TableOptions


def list_unitless_columns(options: TableOptions, recipe: Mapping[str, Any]) -> frozenset[str]:
    """Return the folded names of such a recipe's plain numeric columns, which may have been dates or durations."""
    if "durations" in recipe:
        return frozenset()

    described = {*get_units(recipe), *options.spelling.parse_dates}
    numeric = {name for name, entry in options.codebook.items() if not entry.categories}
    return frozenset(map(fold, numeric - described))
