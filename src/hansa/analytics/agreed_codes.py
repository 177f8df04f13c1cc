"""Which labelled columns the sites read as their codes, because another site has nothing else.

A site with a Stata, SAS or SPSS file reads "female" where one with a CSV export of the same register reads 2. Only the codes
are known to both. So in the first exchange of a run each site flags how it holds the columns that the queries read. The server
then names the columns that are labelled at one site and bare codes at another, and the answer is that of codes at all sites.

A *plain* query, such as a regression, sends its first sums in that same exchange, so it starts again if there is such a
column. A *compound* query, such as a study, combines the answers of other queries. Its first exchange only asks for the sites'
consent, so it has nothing to repeat.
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

# The flags that a site sets for a column:
_LABELS_WITH_ZERO: Final = 0  # it shows labels, one of which has the code 0
_LABELS_WITHOUT_ZERO: Final = 1  # it shows labels, none of which has the code 0
_BINARY: Final = 2  # it holds the numbers 0 and 1, which may be codes, or may stand for no and yes
_NUMBERS: Final = 3  # it holds other numbers, which can only be codes

# The filters of a column of text: the codes and the labels of a site that has both, and the values of any other.
_CODES, _LABELS, _PLAIN = range(3)


@final
@dataclass(frozen=True)
class CodeAgreement:
    """The sums by which the sites agree.

    Args:
        columns: the columns and variables whose values enter an answer.
        factors: those whose levels are discovered. Codes that are strings, such as the ward A, are recognized in these
            columns and in no others.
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

        # A column's type and dictionary come from the whole source. Its values are counted only in the site's own rows.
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

                # If the plan names a reference level by its code, this forces codes, even if all sites have labels.
                flags[_NUMBERS] = self._has_code_as_reference(name, dictionary)
            elif column.kind in ("integer", "real"):
                flags[[_BINARY, _NUMBERS]] = _classify_numbers(table[stored], table.persons, checker.min_rows)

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

        is_binary = (n_zeros >= checker.min_rows) & (n_others < checker.min_rows)
        flags[is_plain, _BINARY] = is_binary[is_plain]
        flags[is_plain, _NUMBERS] = (~is_binary & (n_valid >= checker.min_rows))[is_plain]
        return is_plain

    def _has_code_as_reference(self, name: str, dictionary: ValueLabels) -> bool:
        levels = [format_level(level) for column, level in self.references if column == name]
        return any(dictionary.is_code(level) and not dictionary.is_label(level) for level in levels)

    def settle(self, total: Sums) -> tuple[str, ...]:
        """Return the columns that all sites read as codes, from the sum of :meth:`compute_sums`.

        If one site shows a column's labels, what the others hold decides:

        ======================================  =============================================================
        Another site holds                      The labelled sites read
        ======================================  =============================================================
        numbers other than 0 and 1              codes
        0 and 1, and every dictionary labels 0  codes
        0 and 1, and some dictionary does not   labels, since beside 1 "yes" and 2 "no" these mean no and yes
        strings                                 codes if the strings resemble those more than the labels
        ======================================  =============================================================
        """
        filters = dict(zip(self.factors, total[_CODING_FILTERS] > 0.5, strict=True))

        agreed = []
        for name, flags in zip(self.columns, total[CODING_FLAGS] > 0.5, strict=True):
            has_labels = flags[_LABELS_WITH_ZERO] or flags[_LABELS_WITHOUT_ZERO]
            has_numeric_codes = flags[_NUMBERS] or (flags[_BINARY] and not flags[_LABELS_WITHOUT_ZERO])
            has_text_codes = name in filters and _resembles_codes(filters[name])
            if has_labels and (has_numeric_codes or has_text_codes):
                agreed.append(name)
        return tuple(agreed)


def _resembles_codes(filters: Array) -> bool:
    """Return whether the strings of the sites without labels share more bits with the others' codes than with their labels.

    The reader of several files compares the cells themselves, so for it a tie means that they are both, and it takes the codes.
    Filters also tie if they are empty or full, which is no evidence, so here a tie leaves the column as it is.
    """
    n_code_bits = np.count_nonzero(filters[_PLAIN] & filters[_CODES])
    n_label_bits = np.count_nonzero(filters[_PLAIN] & filters[_LABELS])
    return bool(n_code_bits > n_label_bits)


def _resolve(table: Table, name: str) -> str:
    return table.target if name == TARGET and name not in table else table.resolve(name)


def _classify_numbers(column: Column, persons: Array | None, min_rows: int) -> tuple[bool, bool]:
    """Return whether a numeric column holds the numbers 0 and 1, and whether it holds other numbers instead."""
    is_zero = column.valid & (column.values == 0)
    is_other = column.valid & ~is_zero & (column.values != 1)
    is_binary = count_people(persons, is_zero) >= min_rows > count_people(persons, is_other)
    return is_binary, not is_binary and count_people(persons, column.valid) >= min_rows


def _read_offered(table: Table, stored: str, checker: OutputChecker) -> Column | None:
    """Return a column; None if a query could not read it, which that query then reports."""
    if stored not in table or stored in table.hidden:
        return None

    try:
        if stored not in table.variables:
            checker.require_allowed_columns({stored})
        return table[stored]
    except DataError, DisclosureRefusal:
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
