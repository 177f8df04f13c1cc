"""The settings ``by`` and ``weights``, which the built-in queries share.

No query implements them. :meth:`~hansa.analytics.Query.resolve` instead wraps the query in a compound query, which runs it
on a view of each party's table. Both come with ``where``, which applies first, so that an excluded row neither adds a
group nor needs a valid weight.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from hansa.analytics.compound.groups import ByGroup
from hansa.analytics.compound.selected import Selectable
from hansa.analytics.compound.weighted import Weighted
from hansa.analytics.query import Query
from hansa.config.schema import SHARED
from hansa.core.query_facts.record import QueryFacts, drop_unset


@dataclass(frozen=True, kw_only=True)
class Groupable(Selectable):
    """A query that can be answered for each group of rows.

    Args:
        by: a column with the groups, or ``"site"``. The answer's ``tables`` then hold one answer per group.
    """

    by: str | None = field(default=None, metadata={SHARED: True})

    def facts(self) -> QueryFacts:
        return replace(super().facts(), analysed_columns=drop_unset(self.by), group_column=self.by)

    def resolve(self) -> Query:
        if self.by is None or self.where is not None:
            return super().resolve()

        return ByGroup(replace(self, by=None), self.by)


@dataclass(frozen=True, kw_only=True)
class Weightable(Selectable):
    """A query whose sample weights the plan can choose.

    Args:
        weights: a column or variable with sample weights, which multiply those of the source. A row in which it is
            missing is left out.
    """

    weights: str | None = field(default=None, metadata={SHARED: True})

    def facts(self) -> QueryFacts:
        return replace(super().facts(), weight_column=self.weights)

    def resolve(self) -> Query:
        if self.weights is None or self.where is not None:
            return super().resolve()

        return Weighted(replace(self, weights=None), self.weights)
