"""How a query reads one party's table."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import final

from hansa.core.table.table import Table


@final
@dataclass(frozen=True, slots=True)
class Reading:
    """The columns that a query reads, and the choices on which all parties must agree.

    Args:
        columns: the names of the columns.
        orders: for each string column that is read as indices, its categories in code order.
        weighted: whether the rows have weights.
    """

    columns: set[str] = field(default_factory=set)
    orders: dict[str, tuple[str, ...]] = field(default_factory=dict)
    weighted: bool = False

    @staticmethod
    def merge(readings: Sequence[Reading]) -> Reading:
        """Return how several queries together read one table."""
        return Reading(
            columns={column for reading in readings for column in reading.columns},
            orders={column: order for reading in readings for column, order in reading.orders.items()},
            weighted=any(reading.weighted for reading in readings),
        )


def classify_numeric_columns(table: Table, names: Iterable[str], *, min_values: int = 1) -> dict[str, str]:
    """Return ``"dates"`` or ``"numbers"`` for each of the named columns that holds at least ``min_values`` of either.

    A date is read as the days since 1970, so it can be pooled with numbers without any error. The parties must agree on
    this, because a site that exports Excel's serial numbers would be off by 70 years. An empty column fits both.
    """
    kinds = {}
    for name in names:
        if name not in table:
            continue

        column = table[name]
        if column.kind != "string" and column.valid.sum() >= min_values:
            kinds[name] = "dates" if column.kind == "date" else "numbers"
    return kinds
