"""A query with sample weights from a column that the plan names."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, final

import numpy as np

from hansa.analytics.compound.query import CompoundQuery, Inputs, Outcomes, Part
from hansa.analytics.query import Answer, Query, get_weights
from hansa.analytics.table import Table
from hansa.core.query_facts.record import QueryFacts, drop_unset
from hansa.core.tensor import Array

_PART: Final = "weighted"


def read_weights(table: Table, name: str) -> Array:
    """Return the source's sample weights times a column. A row in which that is missing gets the weight 0.

    Raises:
        DataError: as :meth:`~hansa.analytics.Table.check_weights`.
    """
    factors = table.columns([name])[:, 0]
    factors[np.isnan(factors)] = 0
    weights: Array = get_weights(table) * table.check_weights(factors, name)
    return weights


@final
@dataclass(frozen=True)
class Weighted(CompoundQuery):
    """What runs for a query with the setting ``weights``.

    Args:
        query: the query without that setting.
        column: the column with the weights.
    """

    query: Query
    column: str

    def facts(self) -> QueryFacts:
        return replace(super().facts(), analysed_columns=drop_unset(self.column))

    def list_stages(self) -> Sequence[Sequence[Query]]:
        return [[self.query]]

    def check(self, table: Table) -> None:
        read_weights(table, self.column)
        self.query.resolve().check(table)

    def list_parts(self, outcomes: Outcomes) -> Mapping[str, Inputs]:
        return {_PART: None}

    def make_part(self, name: str, inputs: Inputs) -> Part:
        return Part(self.query, weights=self.column)

    def combine(self, outcomes: Outcomes) -> Answer:
        return outcomes[_PART].with_remarks(f"The weights are {self.column}.")
