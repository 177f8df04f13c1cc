"""Turns several findings into the ``targets`` of a multi-label plan.

A *finding* is a label that is present or absent independently of the others, such as a mass on an X-ray. A table has
either one column for each finding, or one column whose cells list them.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

from hansa.core.expressions import select_column
from hansa.core.expressions.rendering import quote_text
from hansa.core.study.definitions import MAX_NAME_CHARS
from hansa.core.table.spelling import fold
from hansa.data.readers.detection.categories import parse_boolean
from hansa.errors import DataError, join_names
from hansa.starter.classes import count_holders
from hansa.starter.codes import MIN_PEOPLE
from hansa.starter.inputs import Inputs
from hansa.starter.site_columns import SiteColumn

_SEPARATORS: Final = "|;,"
_MAX_FINDINGS: Final = 50


class Findings(NamedTuple):
    """The outputs of a model.

    Args:
        names: the plan's ``targets``.
        variables: the SQL of those that are not columns of 0 and 1 already.
        rule: how the cells are read, if the user could expect otherwise.
    """

    names: Sequence[str]
    variables: Mapping[str, str]
    rule: str = ""


def read_finding_columns(columns: Sequence[SiteColumn]) -> Findings:
    """Return the findings of columns that each say whether one is present.

    Raises:
        DataError: a column has other values.
    """
    values = {column.name: _list_values(column) for column in columns}
    for name, column_values in values.items():
        if not column_values <= {-1, 0, 1}:
            raise DataError(
                f"several targets must each hold 0 and 1, or no and yes, but '{name}' does not; predict it by itself"
            )

    # Labels that are taken from reports have -1 for an uncertain finding, and nothing for one that is not mentioned.
    are_from_reports = any(-1 in column_values for column_values in values.values())
    variables = {}
    for column in columns:
        cell = select_column(column.name).text
        if "string" in column.kinds and values[column.name] == {1}:
            # A site whose rows the starter has not read may write "no" as well.
            variables[column.name] = f"COALESCE(TRY_CAST({cell} AS BOOLEAN), {cell} IS NOT NULL)"
        elif "string" not in column.kinds and (are_from_reports or values[column.name] == {1}):
            variables[column.name] = f"NULLIF(COALESCE({cell}, 0), -1)"

    rule = f"in {join_names(list(variables))}, an empty cell means absent, and -1 unknown; to change that, edit [variables]"
    return Findings(list(values), variables, rule if variables else "")


def _list_values(column: SiteColumn) -> set[float | None]:
    """Return a column's values as numbers, with None for a text that is no truth word."""
    if "string" not in column.kinds:
        return {float(cell) for cell in column.counts}

    truth_values = map(parse_boolean, column.counts)
    return {None if value is None else float(value) for value in truth_values}


def find_separator(column: SiteColumn) -> str:
    """Return the mark with which a column's cells list findings, as in "Effusion|Mass"; empty for any other column."""
    return next((mark for mark in _SEPARATORS if _separates_findings(column, mark)), "")


def read_listed_findings(column: SiteColumn, inputs: Inputs, taken: Collection[str]) -> Findings:
    """Return the findings of a column that has a separator.

    A variable would hide a column of the same name, so a finding gets an underscore if ``taken``, the case-folded names of
    the columns, has its name.

    Raises:
        DataError: fewer than two findings are frequent enough to be named.
    """
    separator = find_separator(column)

    def split(cell: str) -> dict[str, str]:
        return {_normalize(part): part.strip() for part in cell.split(separator) if part.strip()}

    spellings: dict[str, str] = {}
    combined: set[str] = set()
    for cell, _ in column.counts.most_common():
        parts = split(cell)
        spellings = parts | spellings
        if len(parts) > 1:
            combined.update(parts)

    # Every site receives the plan, so it names no rare finding.
    people = count_holders(column, inputs, split)
    most_frequent = sorted(people, key=lambda key: (-people[key], key))[:_MAX_FINDINGS]
    common = sorted(key for key in most_frequent if people[key] >= MIN_PEOPLE)
    if len(common) < 2:
        raise DataError(
            f"'{column.name}' lists findings, but fewer than two occur in {MIN_PEOPLE} people; read more rows"
        )

    # A value that is never combined, such as "No Finding", stands for the empty list, unless empty cells are more common.
    n_empty = sum(map(len, column.parts)) - column.counts.total()
    has_word_for_none = any(people[key] > n_empty for key in set(common) - combined)
    cell_sql = select_column(column.name).text
    if not has_word_for_none:
        cell_sql = f"COALESCE({cell_sql}, '')"
    mark = quote_text(separator)
    listing = f"{mark} || LOWER(REPLACE({cell_sql}, ' ', '')) || {mark}"

    variables = {}
    for key in common:
        name = spellings[key][: MAX_NAME_CHARS - 1]
        name += "_" * (fold(name) in taken)
        variables[name] = f"CONTAINS({listing}, {quote_text(separator + key + separator)})"

    rule = f"from the lists in {column.name}; an empty cell means {'unknown' if has_word_for_none else 'none'}"
    if len(people) > len(common):
        rule += f", and {len(people) - len(common)} rarer ones are left out"
    return Findings(list(variables), variables, rule)


def _separates_findings(column: SiteColumn, mark: str) -> bool:
    """Return whether a mark joins values that also occur by themselves, and is not a part of the classes' names."""
    if column.kinds != {"string"}:
        return False

    alone = {_normalize(cell) for cell in column.counts if mark not in cell}
    combined = {_normalize(part) for cell in column.counts if mark in cell for part in cell.split(mark)} - {""}
    n_also_alone = len(combined & alone)
    return n_also_alone >= 2 and n_also_alone >= len(combined) / 2


def _normalize(finding: str) -> str:
    return finding.replace(" ", "").lower()


def summarize_findings(findings: Findings) -> str:
    """Return the line that names the findings."""
    line = f"Findings, with one output each: {join_names(findings.names, 15)}"
    return f"{line} ({findings.rule})" if findings.rule else line
