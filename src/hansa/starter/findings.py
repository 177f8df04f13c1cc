"""Several findings as a plan's ``targets``, from one column for each, or from one column whose cells list them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

from hansa.core.expressions import select_column
from hansa.core.expressions.rendering import quote_text
from hansa.core.study.definitions import MAX_NAME_CHARS
from hansa.core.table.spelling import fold
from hansa.data.readers.detection.categories import parse_boolean
from hansa.errors import DataError, join_names
from hansa.starter.codes import MIN_PEOPLE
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
    recoded = [name for name in values if are_from_reports or values[name] == {1}]
    recoded = [column.name for column in columns if column.name in recoded and "string" not in column.kinds]

    variables = {name: f"NULLIF(COALESCE({select_column(name).text}, 0), -1)" for name in recoded}
    rule = "an empty cell means absent, and -1 unknown; to change that, edit [variables]" if variables else ""
    return Findings(list(values), variables, rule)


def _list_values(column: SiteColumn) -> set[float | None]:
    """Return a column's values as numbers, with None for a text that is no truth word."""
    if "string" not in column.kinds:
        return {float(cell) for cell in column.counts}

    truth_values = map(parse_boolean, column.counts)
    return {None if value is None else float(value) for value in truth_values}


def find_listed_findings(column: SiteColumn, taken: Collection[str]) -> Findings | None:
    """Return the findings of a column whose cells list them, as in "Effusion|Mass"; None for any other column.

    A finding's variable would hide a column of the same name, so it gets none of the folded names that are ``taken``.
    """
    separator = next((mark for mark in _SEPARATORS if _separates_findings(column, mark)), None)
    if separator is None:
        return None

    rows = Counter[str]()
    spellings: dict[str, str] = {}
    combined: set[str] = set()
    for cell, count in column.counts.most_common():
        parts = {_normalize(part): part.strip() for part in cell.split(separator) if part.strip()}
        rows.update(dict.fromkeys(parts, count))
        spellings = parts | spellings
        if len(parts) > 1:
            combined.update(parts)

    # Every site receives the plan, so it names no rare finding.
    common = sorted(key for key, count in rows.most_common(_MAX_FINDINGS) if count >= MIN_PEOPLE)
    if len(common) < 2:
        return None

    # A value that is never combined, such as "No Finding", takes the place of an empty list.
    cell_sql = select_column(column.name).text
    has_word_for_none = bool(set(common) - combined)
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
    if len(rows) > len(common):
        rule += f", and {len(rows) - len(common)} rarer ones are left out"
    return Findings(list(variables), variables, rule)


def _separates_findings(column: SiteColumn, mark: str) -> bool:
    """Return whether a mark joins values that also occur by themselves, and is not a part of the classes' names."""
    if column.kinds != {"string"}:
        return False

    alone = {_normalize(cell) for cell in column.counts if mark not in cell}
    combined = {_normalize(part) for cell in column.counts if mark in cell for part in cell.split(mark)} - {""}
    return len(combined & alone) >= 2 and 2 * len(combined & alone) >= len(combined)


def _normalize(finding: str) -> str:
    return finding.replace(" ", "").lower()


def summarize_findings(findings: Findings) -> str:
    """Return the line that names the findings."""
    line = f"Findings, with one output each: {join_names(findings.names, 15)}"
    return f"{line} ({findings.rule})" if findings.rule else line
