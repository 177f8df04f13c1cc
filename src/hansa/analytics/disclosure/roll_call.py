"""The roll call, which counts the sites that add something to a sum. A sum hides less if some of its terms are zero.

A site with fewer than ``min_site_rows`` people adds zeros to every sum, so that the others can still answer. Each exchange
therefore tells the server how many sites do so, and whether the rest are enough for the ``min_parties`` of each. A site that
lacks a column, or has no value in it, adds zeros to some sums only, so :class:`Coverage` repeats the count for each of those.

As with pooled tallies, the sites trust the server to withhold what too few of them add to. A machine of 0.4.0 knows no roll
call, so in a run with one, a small site refuses.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from itertools import combinations
from typing import Final, final

import numpy as np

from hansa.analytics.disclosure.declarations import list_named_columns
from hansa.analytics.query import Query, State, Sums, get_weights
from hansa.analytics.table import Table
from hansa.core.disclosure import DisclosureError, OutputChecker
from hansa.core.disclosure.supports import SingledOut
from hansa.core.disclosure.tallies import count_people
from hansa.core.tensor import Array

ROLL_CALL: Final = "@roll call"
"""The sum whose entry 0 counts the small sites, and whose entry k counts the other sites that have ``min_parties = k``."""
ROLL_CALL_SIZE: Final = 17
"""The last entry also stands for every larger ``min_parties``, so a site in it tolerates no small site."""
COVERAGE: Final = "@coverage"
"""The sum with a row for each of :attr:`Coverage.lines`: a roll call of the sites that add to it, and two more entries."""
_PEOPLE: Final = ROLL_CALL_SIZE
"""The entry with the line's people, of whom each site counts at most ``min_rows``."""
_STATED_SITES: Final = ROLL_CALL_SIZE + 1
"""The entry with the number of sites that the answer states. As in the accounting, it may omit a site with few people."""
_MAX_PAIRED_COLUMNS: Final = 20
"""The pairs grow with the square of the columns, so wider matrices have theirs counted only if columns are optional."""


def answer_roll_call(min_parties: int, *, is_small: bool) -> Array:
    """Return a site's term of the roll call."""
    term = np.zeros(ROLL_CALL_SIZE)
    term[0 if is_small else min(min_parties, ROLL_CALL_SIZE - 1)] = 1
    return term


def require_enough_sites(total: Sums) -> None:
    """Raise ``DisclosureError`` if the sites that are not small are fewer than one of them requires."""
    small_sites, adding_sites = _count_sites(total)
    if small_sites and not _are_enough(total[ROLL_CALL]):
        raise DisclosureError(
            f"at {small_sites} of {small_sites + adding_sites} sites, the rows are fewer than min_site_rows, and a policy's"
            f" min_parties does not allow a sum over the other {adding_sites}",
            remedy="invite larger sites in their place",
        )


def describe_small_sites(total: Sums) -> list[str]:
    """Return the remark on the sites that added nothing, if there are any."""
    small_sites, adding_sites = _count_sites(total)
    if not small_sites:
        return []

    sites = f"{adding_sites} of {small_sites + adding_sites} sites"
    return [f"The answer covers {sites}, because a site with fewer rows than its min_site_rows adds nothing."]


def _count_sites(total: Sums) -> tuple[int, int]:
    """Return the numbers of the small sites and of the others; zeros if the exchange had no roll call."""
    if ROLL_CALL not in total:
        return 0, 0
    return round(total[ROLL_CALL][0]), round(total[ROLL_CALL][1:].sum())


def _are_enough(roll_call: Array) -> bool:
    """Return whether the sites that add to a sum are enough for the ``min_parties`` of each of them."""
    min_parties = int(np.flatnonzero(roll_call > 0.5).max(initial=1))
    adding_sites: int = round(roll_call[1:].sum())
    return min_parties <= adding_sites and min_parties < ROLL_CALL_SIZE - 1


@final
@dataclass(frozen=True)
class Coverage:
    """The count of the sites that add to a query, and to each line of its answer.

    Args:
        query, state: the query and its public state.
        has_optional_columns: whether the plan lets some sites lack a column.
    """

    query: Query
    state: State
    has_optional_columns: bool

    @cached_property
    def lines(self) -> list[tuple[str, ...]]:
        """For each line, the columns in which a used row needs a value. The first has none, and stands for the whole query."""
        query = self.query
        names: list[str] = []
        if query.can_omit_columns:
            names = list(getattr(query, "columns", ()))
        elif self.has_optional_columns:
            names = list(dict.fromkeys(list_named_columns(query)))

        lines: list[tuple[str, ...]] = [(), *((name,) for name in names)]
        if getattr(query, "is_pairwise", False) and (self.has_optional_columns or len(names) <= _MAX_PAIRED_COLUMNS):
            lines += combinations(names, 2)
        return lines

    @property
    def shape(self) -> tuple[int, int]:
        """The shape of :data:`COVERAGE`."""
        return len(self.lines), ROLL_CALL_SIZE + 2

    def compute_term(self, table: Table, checker: OutputChecker, *, judges_locally: bool) -> Array:
        """Return a site's term. If it ``judges_locally``, it withholds a sum over few of its people, and so adds nothing."""
        is_used = get_weights(table) > 0
        selection = self.query.select_rows(self.state)
        if selection is not None:
            is_used &= selection.apply_filters(table)

        # An owner who allows output per site has agreed to sums to which no other site adds.
        is_protected = (checker.check_inference or self.has_optional_columns) and not checker.allows_per_site_output
        roll_call = answer_roll_call(checker.min_parties if is_protected else 1, is_small=False)

        term = np.zeros(self.shape)
        for index, names in enumerate(self.lines):
            # Reading the site's name would need a permission that a mere stratum does not.
            has_values = [table.read_column(name).valid for name in names if not table.is_site(name)]
            people = count_people(table.persons, np.logical_and.reduce([is_used, *has_values]))
            are_few = people < checker.min_rows
            if people and not (are_few and judges_locally):
                term[index, :ROLL_CALL_SIZE] = roll_call
                term[index, _PEOPLE] = min(people, checker.min_rows)
                term[index, _STATED_SITES] = not (are_few and checker.rules.hide_empty_cells)
        return term

    def require_enough_sites(self, total: Sums, min_rows: int) -> None:
        """Check that no line is the sum of too few sites.

        Raises:
            SingledOut: one is. Its choices are the columns without which the query could go on.
        """
        sites = sum(_count_sites(total))
        failed: list[tuple[str, ...]] = []
        columns: list[str] = []
        for names, counts in self._read_lines(total, min_rows):
            roll_call = counts[:ROLL_CALL_SIZE]
            is_public = names and getattr(self.query, "counts_only_missing", False)
            if roll_call.sum() < sites and not _are_enough(roll_call) and not is_public:
                failed.append(names)
                if names and set(names).isdisjoint(columns):
                    columns.append(names[-1])
        if not failed:
            return

        subject = f"values of {' and '.join(map(repr, failed[0]))}" if failed[0] else "rows that the query can use"
        raise SingledOut(
            f"too few of the {sites} sites have {subject}: a policy's min_parties does not allow a sum over so few",
            remedy="invite more sites that have them, or ask their owners for per_site_output = true",
            choices=[columns] if failed[0] and self.query.can_omit_columns else [],
        )

    def describe(self, total: Sums, min_rows: int) -> tuple[str, ...]:
        """Return the remarks on the lines that cover fewer sites than the query as a whole."""
        stated = {names: int(counts[_STATED_SITES]) for names, counts in self._read_lines(total, min_rows)}
        labels_by_count: dict[int, list[str]] = {}
        for names, count in stated.items():
            wider_lines = [(name,) for name in names] if len(names) > 1 else [()]
            if count < min(stated[line] for line in wider_lines):
                labels_by_count.setdefault(count, []).append(" together with ".join(names))

        sites = sum(_count_sites(total))
        return tuple(
            f"The values of {', '.join(labels)} come from {count} of {sites} sites."
            for count, labels in labels_by_count.items()
        )

    def _read_lines(self, total: Sums, min_rows: int) -> list[tuple[tuple[str, ...], Array]]:
        """Return the lines with their totals. One with few people is a small cell, which must look like an empty one."""
        rows = zip(self.lines, np.rint(total[COVERAGE]), strict=True)
        return [(names, counts) for names, counts in rows if counts[_PEOPLE] >= min_rows]
