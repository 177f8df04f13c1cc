"""A query that is answered separately for each group of rows, or for each site."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar, Final, Protocol, final, runtime_checkable

import msgspec
import numpy as np
from msgspec.structs import replace

from hansa.analytics.compound.query import CompoundQuery, Inputs, Outcomes, Part
from hansa.analytics.compound.selected import Selectable
from hansa.analytics.factors.labels import Label, encode_levels, format_level
from hansa.analytics.factors.query import PREPARATION_ROUNDS, Design, FactorQuery
from hansa.analytics.query import Answer, Query, Reveals, State, Sums
from hansa.analytics.table import SITE, SITE_ALIAS, Table
from hansa.config.settings import coerce_fields
from hansa.core.disclosure import Support
from hansa.core.privacy.threat_model import THE_SERVER, Harm, Leak, ThreatModel
from hansa.core.query_facts.record import QueryFacts, drop_unset
from hansa.core.tensor import Array

THREAT_MODEL: Final = ThreatModel(
    "Each group or site is a query of its own, so the server sees its sums separately. Secure aggregation does not hide a"
    " site's share of an answer per site, which each site must therefore allow.",
    reveals=(
        Leak(
            f"{THE_SERVER} sees each site's own statistics, because the query runs separately for each site",
            Harm.SITE,
            when=lambda run: (
                not isinstance(run.component, ByGroup | Levels) or run.component.column in (SITE, SITE_ALIAS)
            ),
        ),
    ),
)

LEVELS: Final = "@levels"
"""The name of the part that discovers a column's levels."""


@runtime_checkable
class ComparesGroups(Protocol):
    """A query that tests whether its answer differs between groups."""

    def protect_groups(self, answer: Answer) -> Answer:
        """Return the groups' answer without what would give one group's hidden numbers by subtraction."""
        ...

    def compare_groups(self, answer: Answer, levels: Answer | None) -> Answer:
        """Return the groups' answer with those tests. ``levels`` is that of :class:`Levels`, or None for sites."""
        ...


class Group(msgspec.Struct, frozen=True):
    """One level of a column, as the input of a part.

    Args:
        column: the column.
        levels: all of its levels, since a party needs them to tell apart two that differ only in case.
        index: the position of the group's own level among them.
    """

    column: str
    levels: list[str]
    index: int

    @property
    def label(self) -> str:
        """The group's name in an answer, such as ``sex=female``."""
        return f"{self.column.removeprefix('@')}={self.levels[self.index]}"

    def find_rows(self, table: Table) -> Array:
        """Return the mask of the group's rows."""
        is_in_group: Array = encode_levels(table, self.column, self.levels) == self.index
        return is_in_group

    @staticmethod
    def from_inputs(inputs: Inputs, column: str) -> Group:
        """Return the group that the server names. The column comes from the plan, because the server is not trusted."""
        return replace(msgspec.convert(inputs, Group), column=column)


def list_groups(column: str, levels: Sequence[str]) -> list[Group]:
    """Return a group for each level."""
    return [Group(column, list(levels), index) for index in range(len(levels))]


def make_site_part(query: Query, inputs: Inputs) -> Part:
    """Return the part that runs a query on one site's rows; ``inputs`` is one of ``list_groups(SITE, sites)``."""
    group = Group.from_inputs(inputs, SITE)
    return Part(query, rows=group.find_rows, rows_label=group.label)


@final
@dataclass(frozen=True)
class Levels(FactorQuery):
    """The values of a column that at least ``min_rows`` rows have. They are the row labels of the answer."""

    column: str

    reveals: ClassVar[Reveals] = "group sizes"
    cells: ClassVar[frozenset[str]] = frozenset({"rows", "level rows"})

    def facts(self) -> QueryFacts:
        return dataclasses.replace(super().facts(), analysed_columns=drop_unset(self.column))

    @property
    def rounds(self) -> int:
        return PREPARATION_ROUNDS + 1

    def _declare_levels(self) -> Mapping[str, Sequence[Label]]:
        return {self.column: ()}

    def _read_numbers(self, table: Table) -> Array:
        return np.empty((len(table), 0))

    def _get_shapes(self, design: Design, state: State) -> Mapping[str, tuple[int, ...]]:
        return {"rows": ()}

    def _declare_supports(self, design: Design, state: State) -> Sequence[Support[Table]]:
        return [self._declare_rows(design)]

    def _compute_sums(self, table: Table, design: Design, state: State) -> Sums:
        is_listed, _, _ = self._select_rows(table, design)
        return {"rows": np.asarray(is_listed.sum())}

    def _advance(self, design: Design, state: State, total: Sums) -> Answer:
        labels = list(map(format_level, design.levels[self.column]))
        return Answer.of(labels, {}, remarks=design.remarks)


@final
@dataclass(frozen=True)
class ByGroup(CompoundQuery):
    """What runs for a query with the setting ``by``. A row without a value in that column belongs to no group.

    Args:
        query: the query without that setting.
        column: the column with the groups.
    """

    query: Query
    column: str

    def facts(self) -> QueryFacts:
        return dataclasses.replace(super().facts(), analysed_columns=drop_unset(self.column))

    def list_stages(self) -> Sequence[Sequence[Query]]:
        return [[Levels(self.column)], [self.query]]

    def check(self, table: Table) -> None:
        Levels(self.column).check(table)
        self.query.resolve().check(table)

    def list_parts(self, outcomes: Outcomes) -> Mapping[str, Inputs]:
        if LEVELS not in outcomes:
            return {LEVELS: None}
        return {group.label: group for group in list_groups(self.column, outcomes[LEVELS].rows)}

    def make_part(self, name: str, inputs: Inputs) -> Part:
        if name == LEVELS:
            return Part(Levels(self.column))

        group = Group.from_inputs(inputs, self.column)
        return Part(self.query, rows=group.find_rows, rows_label=group.label)

    def combine(self, outcomes: Outcomes) -> Answer:
        levels = outcomes[LEVELS]
        groups = list_groups(self.column, levels.rows)
        are_sites = self.column in (SITE, SITE_ALIAS) and set(levels.rows) <= set(outcomes.sites)
        answer = _combine_groups(self.query, groups, outcomes, None if are_sites else levels)
        return answer.with_remarks(*levels.sentences)


@final
@dataclass(frozen=True)
class PerSite(Selectable, CompoundQuery):
    """The answer to a query on each site's own rows. Every site's policy must set ``per_site_output = true``.

    A site whose rows give no answer, because they are too few or a fit fails, is listed with the reason.

    Args:
        query: the query.
    """

    query: Query

    def __post_init__(self) -> None:
        coerce_fields(self)

    def list_stages(self) -> Sequence[Sequence[Query]]:
        return [[self.query]]

    def check(self, table: Table) -> None:
        table.read_column(SITE)
        self.query.resolve().check(table)

    def list_parts(self, outcomes: Outcomes) -> Mapping[str, Inputs]:
        return {group.label: group for group in list_groups(SITE, outcomes.sites)}

    def make_part(self, name: str, inputs: Inputs) -> Part:
        return make_site_part(self.query, inputs)

    def combine(self, outcomes: Outcomes) -> Answer:
        return _combine_groups(self.query, list_groups(SITE, outcomes.sites), outcomes, None)


def _combine_groups(query: Query, groups: Sequence[Group], outcomes: Outcomes, levels: Answer | None) -> Answer:
    """Return the table of the groups' sizes, with each group's own answer among its ``tables``."""
    labels = [group.label for group in groups]
    tables = outcomes.collect(labels)
    sizes = [count_rows_used(table) for table in tables.values()]
    answer = Answer.of(
        labels, {"rows": sizes}, kind="groups", tables=tables, remarks=outcomes.describe_failures(labels)
    )
    if not isinstance(query, ComparesGroups):
        return answer

    answer = query.protect_groups(answer)
    withheld = [label for label in labels if outcomes.may_be_withheld(label)]
    if withheld:
        return answer.with_remarks(
            f"There is no test of interaction, because it would leave out {', '.join(withheld)}. Merge groups, or fit one"
            " model with an interaction term."
        )
    return query.compare_groups(answer, levels)


def count_rows_used(answer: Answer) -> float:
    """Return the number of rows that an answer rests on; NaN if it does not say."""
    if answer.kind == "groups":
        return sum(answer.columns["rows"])
    if answer.kind == "meta_analysis":
        return answer.columns["rows"][-1]  # that of a pooled estimate
    if not answer.accounting or answer.accounting.rows_used is None:
        return math.nan
    return answer.accounting.rows_used
