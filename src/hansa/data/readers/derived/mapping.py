"""A site's column mapping, which turns its own export into the table that its consortium has agreed on.

The mapping is applied to each file as soon as it is read. The options that describe the file, such as ``delimiter`` and
``na_values``, therefore use the file's column names. All others, such as ``target`` and ``codebook``, use the mapped names.
"""

from __future__ import annotations

import re
import warnings
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Final, final

import numpy as np

from hansa.core import expressions
from hansa.core.study import Definition
from hansa.core.study.unlisted import count_unlisted, describe_counts
from hansa.core.table import Column
from hansa.data.read_context import ReadContext
from hansa.data.readers.cells.typed import DictionaryCells, match_cells
from hansa.data.readers.derived.cells import to_cells
from hansa.data.readers.derived.variables import get_source_options
from hansa.data.readers.detection.record import get_units
from hansa.data.readers.raw_table import FileLayout, RawTable
from hansa.data.readers.row_screening import screen_cells
from hansa.data.readers.table_evidence import attach_evidence, record_detection
from hansa.data.readers.table_options import TableOptions
from hansa.data.readers.typed_table import build_typed_table, parse_formatted
from hansa.data.readers.value_format import ValueFormat
from hansa.errors import DataError, nearest

_NUMBER_OR_DATE: Final = re.compile(r"[\d\s.,:/'+-]+")
UNMAPPED_REMEDY: Final = 'add each to recode, with "" as its new value if it means missing, or set a default'


@final
@dataclass(frozen=True, slots=True)
class MappedFile:
    """A file after its mapping.

    Args:
        table: the mapped columns.
        unmapped: for each recoded column that has any, the values that its recoding does not list, with their counts.
        problems: sentences on expressions that give NULL or never match because of what the file holds.
        unused: the file's columns that no mapped column reads.
    """

    table: RawTable
    unmapped: dict[str, Counter[str]]
    problems: list[str]
    unused: list[str]


def get_file_options(options: TableOptions) -> TableOptions:
    """Return the options with which to read a file, in the file's own column names."""
    options = get_source_options(options)
    if not options.columns:
        return options

    inputs = list(dict.fromkeys(name for column in options.columns for name in column.expression.columns))
    renamed = {column.name: column.expression.column for column in options.columns if column.expression.column}

    # A column that is only renamed is parsed as the options say of its new name.
    encode = [source for name, source in renamed.items() if name in options.encoded]
    codebook = {renamed[name]: entry for name, entry in options.codebook.items() if name in renamed}
    dates = tuple(renamed.get(name, name) for name in options.spelling.parse_dates)

    # A column that is only recoded holds codes, which may mix digits and letters.
    other_inputs = {name for column in options.columns if not column.recoded for name in column.expression.columns}
    encode += [name for name in inputs if name not in other_inputs]

    mapped_names = {column.name for column in options.columns}
    drop = [name for name in options.drop if name not in mapped_names and name not in inputs]

    return TableOptions(
        target="",
        drop=tuple(drop),
        encode=tuple(encode),
        spelling=replace(options.spelling, parse_dates=dates),
        codebook=codebook,
        codebook_mismatch=options.codebook_mismatch,
        inputs=tuple(inputs),
    )


def get_mapped_options(options: TableOptions) -> TableOptions:
    """Return the options for the mapped table. Its cells are typed, so the file's value format no longer applies."""
    mapped_names = {column.name for column in options.columns}
    drop = tuple(name for name in options.drop if name in mapped_names or name == options.person)
    return replace(options, columns=(), drop=drop, spelling=ValueFormat())


def apply_mapping(table: RawTable, options: TableOptions, context: ReadContext) -> RawTable:
    """Return a file's mapped columns, and warn of the problems that :func:`map_file` finds.

    Raises:
        DataError: the file lacks a column, or holds a value that a recoding does not list. Under differential privacy an
            error would reveal that row, so such a value is missing instead.
    """
    mapped = map_file(table, options, context)
    for problem in mapped.problems:
        warnings.warn(problem, stacklevel=2)

    for name, counts in mapped.unmapped.items():
        problem = f"{table.files[0]}: the mapping of '{name}' does not list {describe_counts(counts)}"
        if not context.is_private:
            raise DataError(f"{problem}; {UNMAPPED_REMEDY}")
        warnings.warn(f"{problem}, which are read as missing; {UNMAPPED_REMEDY}", stacklevel=2)

    return mapped.table


def map_file(table: RawTable, options: TableOptions, context: ReadContext) -> MappedFile:
    """Compute a file's mapped columns. Each reads only the file's columns, so two of them can swap names.

    Raises:
        DataError: the file lacks a column that the mapping reads, or a renamed column cannot be parsed.
    """
    file_options = get_file_options(options)
    table, file_options = attach_evidence(table, file_options)
    _require_inputs(table, options.columns)

    unused = [name for name in table.columns if name not in file_options.inputs]
    table = replace(table, columns={name: table.columns[name] for name in file_options.inputs})
    screened = screen_cells(table, file_options, context)

    typed_table = build_typed_table(screened, file_options, {})
    read_input = cache(partial(_read_input, screened, file_options))
    identifiers = {*options.ids, options.person, options.party}

    columns = {}
    unmapped = {}
    problems = []
    for column in options.columns:
        source = column.expression.column
        if source is None:
            computed = expressions.evaluate(column.expression, read_input, len(table.origins))
            columns[column.name] = to_cells(computed)

            prefix = f"{table.files[0]}: the mapping of '{column.name}'"
            if column.recoded:
                unmapped[column.name] = count_unlisted(column, read_input)
            elif not table.layouts[0].is_empty:
                problems += [
                    f"{prefix}: {problem}" for problem in expressions.find_problems(column.expression, read_input)
                ]
        elif column.name in identifiers:
            columns[column.name] = _keep_as_text(table, source, file_options)
        else:
            columns[column.name] = to_cells(typed_table[source])

    layout = FileLayout(units=_find_units(screened, file_options, options.columns), is_empty=table.layouts[0].is_empty)
    mapped = replace(table, columns=columns, layouts=(layout,) * len(table.files))
    return MappedFile(mapped, {name: counts for name, counts in unmapped.items() if counts}, problems, unused)


def _require_inputs(table: RawTable, mapping: Sequence[Definition]) -> None:
    for column in mapping:
        for name in column.expression.columns:
            if name not in table.columns:
                raise DataError(
                    f"{table.files[0]} has no column '{name}', which the mapping of '{column.name}' reads:"
                    f" {nearest(name, table.columns)}"
                )


def _read_input(table: RawTable, options: TableOptions, name: str) -> Column:
    """Parse a column for an expression. One that mixes numbers and words is text, which the expression can clean up."""
    options = replace(options, codebook={})
    try:
        return build_typed_table(table, options, {})[name]
    except DataError:
        as_text = build_typed_table(table, replace(options, encode=(name,)), {})[name]

        # Without a word, the error is about an ambiguous format, such as 1.234, which reading it as text would hide.
        has_word = not all(map(_NUMBER_OR_DATE.fullmatch, as_text.categories))
        if name in options.spelling.date_columns or not has_word:
            raise
        return as_text


def _keep_as_text(table: RawTable, name: str, options: TableOptions) -> Sequence[str]:
    """Return a column of identifiers without parsing it, since 007 and 7 may be different ones."""
    cells = DictionaryCells.encode(table.columns[name])
    is_missing = match_cells(cells, options.spelling.missing_markers(name))
    codes = np.where(is_missing, len(cells.distinct), cells.codes.astype(np.intp))
    return DictionaryCells.of([*cells.distinct, ""], codes)


def _find_units(table: RawTable, options: TableOptions, mapping: Sequence[Definition]) -> dict[str, str]:
    """Return the unit of each mapped column: the one that the mapping states, or else that of the column that it renames."""
    file_units = get_units(record_detection(table, parse_formatted(table, options)))

    units = {}
    for column in mapping:
        unit = column.unit or file_units.get(column.expression.column or "", "")
        if unit:
            units[column.name] = unit
    return units
