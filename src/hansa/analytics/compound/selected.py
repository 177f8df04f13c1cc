"""The setting ``where``, with which a query describes only those rows of the cohort that meet a condition."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, final

from msgspec import structs

from hansa.analytics.compound.query import CompoundQuery, Inputs, Outcomes, Part
from hansa.analytics.query import Answer, Query
from hansa.analytics.table import Table
from hansa.config.schema import SHARED
from hansa.core.query_facts.record import QueryFacts
from hansa.core.study import Definition, find_exclusions
from hansa.core.study.definitions import parse_criterion
from hansa.core.table import IN_COHORT
from hansa.core.tensor import Array
from hansa.errors import ConfigError

_PART: Final = "selected"


@dataclass(frozen=True, kw_only=True)
class Selectable(Query):
    """A query that can be answered for some of the cohort's rows.

    Args:
        where: a SQL condition on columns and variables, such as ``"age >= 65"``. The rows in which it is false or NULL
            are excluded from this query, as if by a further criterion of the study cohort.
    """

    where: str | None = field(default=None, metadata={SHARED: True})

    @property
    def where_criterion(self) -> Definition | None:
        """The setting ``where`` as a criterion, whose name is its canonical text."""
        if self.where is None:
            return None

        try:
            return parse_criterion(self.where)
        except ConfigError as error:
            raise ConfigError(f"{type(self).__name__}.where: {error}") from None

    def facts(self) -> QueryFacts:
        criterion = self.where_criterion
        return replace(super().facts(), criterion=None if criterion is None else criterion.name)

    def resolve(self) -> Query:
        criterion = self.where_criterion
        if criterion is None:
            return super().resolve()

        return Selected(replace(self, where=None), criterion)


@final
@dataclass(frozen=True)
class Selected(CompoundQuery):
    """What runs for a query with the setting ``where``.

    Args:
        query: the query without that setting.
        criterion: the condition that its rows meet.
    """

    query: Query
    criterion: Definition

    def facts(self) -> QueryFacts:
        return replace(
            super().facts(), further_columns=self.criterion.expression.columns, criterion=self.criterion.name
        )

    def find_rows(self, table: Table) -> Array:
        """Return the mask of the rows that meet the criterion.

        Raises:
            ColumnError: it reads a column that the table lacks or hides.
        """
        is_selected: Array = find_exclusions([self.criterion], table.to_typed()) == IN_COHORT

        # A site's policy judges the columns that the table has recorded as read.
        for name in self.criterion.expression.columns:
            table.read_column(name)
        return is_selected

    def list_stages(self) -> Sequence[Sequence[Query]]:
        return [[self.query]]

    def check(self, table: Table) -> None:
        self.find_rows(table)
        self.query.resolve().check(table)

    def list_parts(self, outcomes: Outcomes) -> Mapping[str, Inputs]:
        return {_PART: None}

    def make_part(self, name: str, inputs: Inputs) -> Part:
        return Part(self.query, rows=self.find_rows, rows_label=self.criterion.name)

    def combine(self, outcomes: Outcomes) -> Answer:
        answer = outcomes[_PART]
        remark = f"This analysis is restricted to the rows where {self.criterion.name}."
        return structs.replace(answer, remarks=[remark, *answer.sentences])
