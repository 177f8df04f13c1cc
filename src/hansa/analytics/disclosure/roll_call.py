"""Counts of the sites that contribute to a sum, because a secure sum hides less if some of its terms are zero.

Each site's policy has a ``min_parties``: the number of sites among which its contribution must be hidden. A site can take part
in a run and still add only zeros, so the sites send two counts along with their sums:

- :class:`RollCall` counts the *small* sites, which have fewer people than their ``min_site_rows``. They add zeros to every sum,
  so that the others can still answer. Those that may join a secure sum are counted in :data:`SMALL_SITES` instead.
- :class:`Coverage` repeats the count for each column, since a site that has no value in one adds zeros to some sums only.

The server sees the totals. As with pooled tallies, the sites trust it to withhold a result to which too few of them contribute.
If a machine of the run does not support the roll call, a small site refuses instead.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from itertools import combinations
from typing import Final, TypeAlias, final

import numpy as np

from hansa.analytics.disclosure.absent_people import read_absent_people
from hansa.analytics.query import Query, State, Sums, get_weights
from hansa.analytics.table import Table
from hansa.core.disclosure import DisclosureError, OutputChecker
from hansa.core.disclosure.supports import SingledOut
from hansa.core.disclosure.tallies import count_people
from hansa.core.query_facts.lookup import get_query_facts
from hansa.core.tensor import Array
from hansa.presentation.incomplete_answers import INCOMPLETE

ROLL_CALL: Final = "@roll call"
"""The name of the sum that holds a :class:`RollCall`."""
SMALL_SITES: Final = "@small sites"
"""The name of the sum that counts the small sites that add their rows, and their people, up to ``min_rows`` of each."""
COVERAGE: Final = "@coverage"
"""The name of the sum that holds a :class:`ColumnCounts` for each of :attr:`Coverage.column_sets`."""

_MIN_PARTIES_CAP: Final = 16
"""A larger ``min_parties`` is sent as this one. The server cannot tell them apart, so it takes none of them as met."""
ROLL_CALL_SIZE: Final = 1 + _MIN_PARTIES_CAP
_MAX_PAIRED_COLUMNS: Final = 20
"""The pairs grow with the square of the columns, so wider matrices have theirs counted only if columns are optional."""

ColumnSet: TypeAlias = tuple[str, ...]
"""The columns in which a row needs values to enter one result: one for a mean, and two for a correlation."""
_WHOLE_QUERY: Final[ColumnSet] = ()


@final
@dataclass(frozen=True, kw_only=True)
class RollCall:
    """A count of sites: one site's reply, or the total of all replies.

    Args:
        small_sites: the number of sites that are too small to contribute.
        sites_by_min_parties: for each ``min_parties`` that a contributing site requires, the number of such sites.
    """

    small_sites: int = 0
    sites_by_min_parties: Mapping[int, int] = field(default_factory=dict)

    @property
    def contributing_sites(self) -> int:
        """The number of sites that add their rows."""
        return sum(self.sites_by_min_parties.values())

    @property
    def all_sites(self) -> int:
        """The number of sites that replied."""
        return self.small_sites + self.contributing_sites

    @property
    def meets_min_parties(self) -> bool:
        """Whether the contributing sites are known to be as many as the strictest of them requires."""
        strictest = max(self.sites_by_min_parties, default=1)
        return strictest <= self.contributing_sites and strictest < _MIN_PARTIES_CAP

    def to_vector(self) -> Array:
        """Return the form that is summed: entry 0 counts the small sites, and entry k those with ``min_parties = k``."""
        vector = np.zeros(ROLL_CALL_SIZE)
        vector[0] = self.small_sites
        for min_parties, sites in self.sites_by_min_parties.items():
            vector[min(min_parties, _MIN_PARTIES_CAP)] += sites
        return vector

    @staticmethod
    def from_vector(vector: Array) -> RollCall:
        """Read a sum of the results of :meth:`to_vector`."""
        small_sites, *counts = (round(count) for count in vector.tolist())
        by_min_parties = {min_parties: sites for min_parties, sites in enumerate(counts, start=1) if sites}
        return RollCall(small_sites=small_sites, sites_by_min_parties=by_min_parties)


def answer_roll_call(min_parties: int, *, is_small: bool) -> Array:
    """Return the vector that one site adds to :data:`ROLL_CALL`."""
    reply = RollCall(small_sites=1) if is_small else RollCall(sites_by_min_parties={min_parties: 1})
    return reply.to_vector()


def require_enough_sites(total: Sums) -> None:
    """Raise ``DisclosureError`` if the sites that are not small are fewer than one of them requires."""
    roll_call = _read_roll_call(total)
    if roll_call.small_sites and not roll_call.meets_min_parties:
        raise DisclosureError(
            f"at {roll_call.small_sites} of {roll_call.all_sites} sites, the rows are fewer than min_site_rows, and a policy's"
            f" min_parties does not allow a sum over the other {roll_call.contributing_sites}",
            remedy="invite larger sites in their place",
        )


def require_enough_people(total: Sums, min_rows: int) -> None:
    """Raise ``DisclosureError`` if a sum reaches ``min_parties`` only through small sites with too few people in all.

    A single large site could otherwise subtract its own rows, and read theirs.
    """
    small_sites, people = map(round, total[SMALL_SITES].tolist()) if SMALL_SITES in total else (0, 0)
    if not small_sites:
        return

    roll_call = _read_roll_call(total)
    full_sites = roll_call.contributing_sites - small_sites + people // min_rows
    if not roll_call.meets_min_parties or full_sites < max(roll_call.sites_by_min_parties):
        raise DisclosureError(
            f"at {small_sites} of {roll_call.all_sites} sites, the rows are fewer than min_site_rows. Such sites count as one"
            f" for every {min_rows} of their people, and a policy's min_parties does not allow a sum over so few",
            remedy="invite more sites",
        )


def describe_small_sites(total: Sums) -> list[str]:
    """Return the remark on the sites that added nothing, if there are any."""
    roll_call = _read_roll_call(total)
    if not roll_call.small_sites:
        return []

    sites = f"{roll_call.small_sites} of {roll_call.all_sites} sites {'is' if roll_call.small_sites == 1 else 'are'}"
    remark = f"{INCOMPLETE}: {sites} missing, with too few people to take part."

    uncounted_sites = roll_call.small_sites - read_absent_people(total).sites
    if uncounted_sites == roll_call.small_sites:
        remark += " Those people are in no count."
    elif uncounted_sites:
        remark += f" The people of {uncounted_sites} of them are in no count."
    return [remark]


def _read_roll_call(total: Sums) -> RollCall:
    """Return the roll call among an exchange's totals; an empty one if the exchange had none."""
    return RollCall.from_vector(total[ROLL_CALL]) if ROLL_CALL in total else RollCall()


@final
@dataclass(frozen=True, kw_only=True)
class ColumnCounts:
    """The sites and people with values in one set of columns: one site's reply, or the total of all replies.

    Args:
        roll_call: the sites that contribute such values.
        capped_people: their people. The server needs to know only whether they reach ``min_rows``, so no site counts more.
        reported_sites: the number of sites that the answer reports. It omits a site that hides whether it has few people or none.
    """

    roll_call: RollCall
    capped_people: int
    reported_sites: int

    def meets_min_parties(self, whole_run: RollCall, min_rows: int) -> bool:
        """Return whether enough sites have values. Small sites count as one for every ``min_rows`` of their people."""
        if not self.roll_call.small_sites:
            return self.roll_call.meets_min_parties

        # Only the roll call of the whole run has the small sites' own requirements.
        full_sites = max(self.roll_call.contributing_sites, self.capped_people // min_rows)
        return full_sites >= max(whole_run.sites_by_min_parties, default=1)

    def to_vector(self) -> Array:
        """Return the form that is summed, which has the fields in their order."""
        return np.append(self.roll_call.to_vector(), [self.capped_people, self.reported_sites])

    @staticmethod
    def from_vector(vector: Array) -> ColumnCounts:
        """Read a sum of the results of :meth:`to_vector`."""
        roll_call = RollCall.from_vector(vector[:ROLL_CALL_SIZE])
        capped_people, reported_sites = vector[ROLL_CALL_SIZE:]
        return ColumnCounts(
            roll_call=roll_call, capped_people=round(capped_people), reported_sites=round(reported_sites)
        )


@final
@dataclass(frozen=True)
class Coverage:
    """Counts the sites that contribute to a query as a whole, and to its results for each column or pair of columns.

    Args:
        query, state: the query and its public state.
        has_optional_columns: whether the plan lets some sites lack a column.
    """

    query: Query
    state: State
    has_optional_columns: bool

    @cached_property
    def column_sets(self) -> list[ColumnSet]:
        """The sets of columns whose sites are counted. The first is empty, and stands for the whole query."""
        facts = get_query_facts(self.query)
        names: tuple[str, ...] = ()
        if self.query.can_omit_columns:
            names = facts.listed_columns
        elif self.has_optional_columns:
            names = tuple(dict.fromkeys(facts.analysed_columns))

        column_sets = [_WHOLE_QUERY, *((name,) for name in names)]
        if facts.is_pairwise and (self.has_optional_columns or len(names) <= _MAX_PAIRED_COLUMNS):
            column_sets += combinations(names, 2)
        return column_sets

    @property
    def shape(self) -> tuple[int, int]:
        """The shape of :data:`COVERAGE`."""
        return len(self.column_sets), ROLL_CALL_SIZE + 2

    def compute_term(self, table: Table, checker: OutputChecker, *, judges_locally: bool) -> Array:
        """Return what one site adds to :data:`COVERAGE`.

        Args:
            table, checker: the site's rows, and its disclosure rules.
            judges_locally: whether the site withholds a sum over few of its own people, and so does not contribute to it.
        """
        is_used = get_weights(table) > 0
        selection = self.query.select_rows(self.state)
        if selection is not None:
            is_used &= selection.apply_filters(table)

        # An owner who allows output per site has agreed to sums to which no other site adds.
        is_protected = (checker.check_inference or self.has_optional_columns) and not checker.allows_per_site_output
        min_parties = checker.min_parties if is_protected else 1
        is_small = is_protected and checker.is_small_site(table)
        roll_call = RollCall(small_sites=1) if is_small else RollCall(sites_by_min_parties={min_parties: 1})

        term = np.zeros(self.shape)
        for index, columns in enumerate(self.column_sets):
            # Reading the site's name would need a permission that a mere stratum does not.
            has_values = [table.read_column(name).valid for name in columns if not table.is_site(name)]
            people = count_people(table.persons, np.logical_and.reduce([is_used, *has_values]))
            are_few = people < checker.min_rows
            if not people or (are_few and judges_locally):
                continue

            reply = ColumnCounts(
                roll_call=roll_call,
                capped_people=min(people, checker.min_rows),
                reported_sites=0 if are_few and checker.criteria.hide_empty_cells else 1,
            )
            term[index] = reply.to_vector()
        return term

    def require_enough_sites(self, total: Sums, min_rows: int) -> None:
        """Check that no result is the sum of too few sites.

        Raises:
            SingledOut: one is. Its choices are the columns without which the query could continue.
        """
        whole_run = _read_roll_call(total)
        all_sites = whole_run.all_sites
        counts_only_missing = get_query_facts(self.query).counts_only_missing

        failed: list[ColumnSet] = []
        for columns, counts in self._read_counts(total, min_rows).items():
            lacks_sites = counts.roll_call.all_sites < all_sites
            is_exempt = counts_only_missing and columns != _WHOLE_QUERY
            if lacks_sites and not counts.meets_min_parties(whole_run, min_rows) and not is_exempt:
                failed.append(columns)
        if not failed:
            return

        if _WHOLE_QUERY in failed:
            subject = "rows that the query can use"
            choices = []
        else:
            subject = f"values of {' and '.join(map(repr, failed[0]))}"
            choices = [_choose_columns_to_omit(failed)] if self.query.can_omit_columns else []

        raise SingledOut(
            f"too few of the {all_sites} sites have {subject}: a policy's min_parties does not allow a sum over so few",
            remedy="invite more sites that have them, or ask their owners for per_site_output = true",
            choices=choices,
        )

    def describe(self, total: Sums, min_rows: int) -> tuple[str, ...]:
        """Return remarks on the columns that cover fewer sites than the query, and the pairs that cover fewer than their columns."""
        reported = {columns: counts.reported_sites for columns, counts in self._read_counts(total, min_rows).items()}
        labels_by_sites: dict[int, list[str]] = {}
        for columns, sites in reported.items():
            subsets = [(name,) for name in columns] if len(columns) > 1 else [_WHOLE_QUERY]
            if sites < min(reported[subset] for subset in subsets):
                labels_by_sites.setdefault(sites, []).append(" together with ".join(columns))

        all_sites = _read_roll_call(total).all_sites
        return tuple(
            f"The values of {', '.join(labels)} come from {sites} of {all_sites} sites."
            for sites, labels in labels_by_sites.items()
        )

    def _read_counts(self, total: Sums, min_rows: int) -> dict[ColumnSet, ColumnCounts]:
        """Return the totals by set of columns. A set with few people is omitted, because it must look like one with none."""
        pairs = zip(self.column_sets, map(ColumnCounts.from_vector, total[COVERAGE]), strict=True)
        return {columns: counts for columns, counts in pairs if counts.capped_people >= min_rows}


def _choose_columns_to_omit(failed: list[ColumnSet]) -> list[str]:
    """Return columns without which none of the failed sets is complete. Of a pair, the later column is omitted."""
    omitted: list[str] = []
    for columns in failed:
        if set(columns).isdisjoint(omitted):
            omitted.append(columns[-1])
    return omitted
