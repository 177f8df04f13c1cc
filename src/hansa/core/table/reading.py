"""How a query reads one party's table."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import final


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
