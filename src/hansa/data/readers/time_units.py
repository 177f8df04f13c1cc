"""New rows for a model whose recipe does not say in which units its dates and durations were read.

The entry :data:`TIME_UNITS` of a recipe says that all readers gave days and hours. Without it, a column of plain numbers is
*unitless*: it may have held durations in seconds, or a statistics program's own counts of time.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterable
from typing import Final

from hansa.data.readers.column_source import Column
from hansa.data.readers.detection.categories import fold
from hansa.data.readers.table_options import TableOptions
from hansa.errors import DataError

TIME_UNITS: Final = {"durations": "hours"}
"""The entry with which every new recipe of a table is marked."""
_CAUSE: Final = "the model records no time units"


def is_unitless(name: str, options: TableOptions) -> bool:
    """Return whether a column of new rows is unitless."""
    return fold(name) in options.spelling.evidence.unitless


def warn_of_seconds(name: str) -> None:
    """Say that a column's durations are read as they were in training."""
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
                f"column '{column.name}' holds durations, which are read as hours, but {_CAUSE}; "
                "if it was trained on a workbook or a database, give the column in seconds, or train it again",
                stacklevel=2,
            )


def reject_time_format(name: str, display_format: str) -> DataError:
    """Return the error for a date or duration of a statistics program that was read as plain numbers in training."""
    return DataError(
        f"column '{name}' has the date or time format {display_format}, but {_CAUSE} and read it as plain numbers; "
        "give the column a numeric format, or train the model again"
    )
