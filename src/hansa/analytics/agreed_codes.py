"""Which labelled columns the sites read as their codes, because another site has nothing else.

A site with a Stata, SAS or SPSS file reads "female" where one with a CSV export of the same register reads 2. Only the codes
are known to both. So in the first exchange of a run each site flags how it holds the columns that the queries read. The server
then names the columns that are labelled at one site and bare codes at another, and the answer is that of codes at all sites.
A plain query starts again if there is such a column. A compound one has summed nothing else by then.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, final

import numpy as np
from msgspec.structs import replace

from hansa.analytics.factors.labels import Label, format_level
from hansa.analytics.inference.design_matrix import RegressionQuery
from hansa.analytics.query import Query, Sums
from hansa.analytics.table import TARGET
from hansa.analytics.value_filters import FILTER_SIZE, list_frequent_values, make_filter
from hansa.analytics.vectors import Shapes
from hansa.core.disclosure import DisclosureRefusal, OutputChecker
from hansa.core.disclosure.tallies import count_people
from hansa.core.examples import Shard
from hansa.core.query_facts.lookup import get_query_facts
from hansa.core.table import Column, Table
from hansa.core.table.value_labels import ValueLabels
from hansa.core.tensor import Array
from hansa.errors import DataError

CODING_FLAGS: Final = "@coding flags"
_CODING_FILTERS: Final = "@coding filters"

# What a site flags of a column. Its numbers are either the flags 0 and 1, or any others.
_LABELS_WITH_ZERO, _LABELS_WITHOUT_ZERO, _FLAGS, _NUMBERS = range(4)
# The filters of a column of text: the codes and the labels of a site that has both, and the values of any other.
_CODES, _LABELS, _PLAIN = range(3)


@final
@dataclass(frozen=True)
class CodeAgreement:
    """The sums by which the sites agree.

    Args:
        columns: the columns and variables whose values enter an answer.
        factors: those whose levels are discovered. Only their codes are compared if they are strings.
        references: the reference levels that the plan chooses. The server can find a code only among codes.
    """

    columns: tuple[str, ...] = ()
    factors: tuple[str, ...] = ()
    references: tuple[tuple[str, Label], ...] = ()

    @staticmethod
    def of(queries: Iterable[Query]) -> CodeAgreement:
        """Return the agreement for a query and its parts."""
        columns: list[str] = []
        factors: list[str] = []
        references: list[tuple[str, Label]] = []
        for query in queries:
            factors += query.list_hashed_columns()
            columns += get_query_facts(query).analysed_columns
            if isinstance(query, RegressionQuery):
                references += query.list_references()

        return CodeAgreement(
            tuple(dict.fromkeys([*columns, *factors])), tuple(dict.fromkeys(factors)), tuple(references)
        )

    @property
    def shapes(self) -> Shapes:
        """The shapes of the sums."""
        return {CODING_FLAGS: (len(self.columns), 4), _CODING_FILTERS: (len(self.factors), 3, FILTER_SIZE)}

    def compute_sums(self, shard: Shard, checker: OutputChecker) -> dict[str, Array]:
        """Return a site's sums. They say nothing of a column that its policy does not offer."""
        sums = {name: np.zeros(shape) for name, shape in self.shapes.items()}
        if shard.table is None:
            return sums

        # The rows that the criteria exclude count too, so that a cohort cannot make a flag depend on one person.
        table = shard.table if shard.table.attrition is None else shard.table.attrition.before
        is_flagged = self._flag_plain_numbers(table, checker, sums[CODING_FLAGS])
        if is_flagged.all():
            return sums

        source = table.take_all()
        for index in np.flatnonzero(~is_flagged).tolist():
            name = self.columns[index]
            stored = _resolve(table, name)
            column = _read_offered(source, stored, checker)
            if column is None:
                continue

            flags = sums[CODING_FLAGS][index]
            if column.labelled is not None and column.shows_labels:
                dictionary = column.labelled.dictionary
                flags[_LABELS_WITH_ZERO if dictionary.is_code(0) else _LABELS_WITHOUT_ZERO] = 1
                flags[_NUMBERS] = self._has_code_as_reference(name, dictionary)
            elif column.kind in ("integer", "real"):
                flags[[_FLAGS, _NUMBERS]] = _classify_numbers(table[stored], table.persons, checker.min_rows)

            if column.kind == "string" and name in self.factors:
                filters = _make_filters(table[stored], table.persons, checker.min_rows)
                sums[_CODING_FILTERS][self.factors.index(name)] = filters

        return sums

    def _flag_plain_numbers(self, table: Table, checker: OutputChecker, flags: Array) -> Array:
        """Write the flags of all unlabelled numeric columns in one step, and return which columns those are.

        This only saves time, for thousands of small simulated sites. The other columns are flagged one by one.
        """
        needs_single_checks = bool(checker.rules.columns or table.hidden) or table.persons is not None
        matrix = None if needs_single_checks else table.request_matrix(self.columns)
        if matrix is None:
            return np.zeros(len(self.columns), bool)

        is_plain = ~(matrix.is_date | matrix.shows_labels)
        is_plain[list(matrix.other_positions)] = False

        values = matrix.values[table.source_rows]
        n_valid = (~np.isnan(values)).sum(axis=0)
        n_zeros = (values == 0).sum(axis=0)
        n_others = n_valid - n_zeros - (values == 1).sum(axis=0)

        are_flags = (n_zeros >= checker.min_rows) & (n_others < checker.min_rows)
        flags[is_plain, _FLAGS] = are_flags[is_plain]
        flags[is_plain, _NUMBERS] = (~are_flags & (n_valid >= checker.min_rows))[is_plain]
        return is_plain

    def _has_code_as_reference(self, name: str, dictionary: ValueLabels) -> bool:
        levels = [format_level(level) for column, level in self.references if column == name]
        return any(dictionary.is_code(level) and not dictionary.is_label(level) for level in levels)

    def settle(self, total: Sums) -> tuple[str, ...]:
        """Return the columns that all sites read as codes, from the sum of :meth:`compute_sums`."""
        filters = dict(zip(self.factors, total[_CODING_FILTERS] > 0.5, strict=True))

        agreed = []
        for name, flags in zip(self.columns, total[CODING_FLAGS] > 0.5, strict=True):
            # Beside the codes 1 "yes" and 2 "no", another site's 0 and 1 stand for the labels.
            has_codes = flags[_NUMBERS] or (flags[_FLAGS] and not flags[_LABELS_WITHOUT_ZERO])
            if name in filters:
                codes, labels, plain = filters[name]
                has_codes = has_codes or (plain & codes).sum() > (plain & labels).sum()

            if has_codes and (flags[_LABELS_WITH_ZERO] or flags[_LABELS_WITHOUT_ZERO]):
                agreed.append(name)
        return tuple(agreed)


def _resolve(table: Table, name: str) -> str:
    return table.target if name == TARGET and name not in table else table.resolve(name)


def _classify_numbers(column: Column, persons: Array | None, min_rows: int) -> tuple[bool, bool]:
    """Return whether a numeric column holds the flags 0 and 1, and whether it holds other numbers instead."""
    is_zero = column.valid & (column.values == 0)
    is_other = column.valid & ~is_zero & (column.values != 1)
    are_flags = count_people(persons, is_zero) >= min_rows > count_people(persons, is_other)
    return are_flags, not are_flags and count_people(persons, column.valid) >= min_rows


def _read_offered(table: Table, stored: str, checker: OutputChecker) -> Column | None:
    """Return a column; None if a query could not read it, which that query then reports."""
    if stored not in table or stored in table.hidden:
        return None

    try:
        if stored not in table.variables:
            checker.require_allowed_columns({stored})
        return table[stored]
    except (DataError, DisclosureRefusal):
        return None


def _make_filters(column: Column, persons: Array | None, min_rows: int) -> Array:
    filters = np.zeros((3, FILTER_SIZE))
    frequent = make_filter(list_frequent_values(column, persons, min_rows))
    if column.shows_labels:
        filters[_LABELS] = frequent
        filters[_CODES] = make_filter(list_frequent_values(column.to_codes(), persons, min_rows))
    else:
        filters[_PLAIN] = frequent
    return filters


def read_as_codes(shard: Shard, names: Iterable[str]) -> Shard:
    """Return a site's data with the codes of these columns in place of their labels."""
    table = shard.table
    if table is None or not names:
        return shard

    source = table.take_all()
    stored = [_resolve(table, name) for name in names]
    labelled = [name for name in stored if name in source and source[name].shows_labels]
    return replace(shard, table=table.with_codes(labelled)) if labelled else shard
