"""New rows for a model that Hansa 0.3.0 or an earlier release stored.

Those releases read the durations of workbooks and databases as seconds, and left many dates and times of Stata, SAS and
SPSS as the programs' own counts. A recipe of that time lists such a column as plain numbers. Later recipes have the entry
:data:`TIME_UNITS`, which says that all readers gave days and hours.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Mapping
from typing import Any, Final

from hansa.data.readers.column_source import Column
from hansa.data.readers.detection.categories import fold
from hansa.data.readers.detection.record import get_units
from hansa.data.readers.table_options import TableOptions
from hansa.errors import DataError

TIME_UNITS: Final = {"durations": "hours"}
"""The entry with which every new recipe of a table is marked."""
_CAUSE: Final = "the model was stored by Hansa 0.3.0 or earlier"


def list_unitless_columns(options: TableOptions, recipe: Mapping[str, Any]) -> frozenset[str]:
    """Return the folded names of an earlier recipe's plain numeric columns, which may have been dates or durations."""
    if TIME_UNITS.keys() <= recipe.keys():
        return frozenset()

    described = {*get_units(recipe), *options.spelling.parse_dates}
    numeric = {name for name, entry in options.codebook.items() if not entry.categories}
    return frozenset(map(fold, numeric - described))


def is_unitless(name: str, options: TableOptions) -> bool:
    """Return whether a column of new rows is one of :func:`list_unitless_columns`."""
    return fold(name) in options.spelling.evidence.unitless


def warn_of_seconds(name: str) -> None:
    """Say that a column's durations are read as the model's own release read them."""
    warnings.warn(
        f"column '{name}' holds durations, which are read as seconds instead of hours because {_CAUSE}; train it again "
        "to use one unit in all formats",
        stacklevel=2,
    )


def warn_of_hours(columns: Iterable[Column], options: TableOptions) -> None:
    """Warn of the durations in hours that may have been seconds in training."""
    for column in columns:
        if column.is_duration and is_unitless(column.name, options):
            warnings.warn(
                f"column '{column.name}' holds durations, which are read as hours, but {_CAUSE} and has no unit for it; "
                "if it was trained on a workbook or a database, give the column in seconds, or train it again",
                stacklevel=2,
            )


def reject_time_format(name: str, display_format: str) -> DataError:
    """Return the error for a date or duration of a statistics program that was read as plain numbers in training."""
    return DataError(
        f"column '{name}' has the date or time format {display_format}, but {_CAUSE}, which read it as plain numbers; "
        "give the column a numeric format, or train the model again"
    )
