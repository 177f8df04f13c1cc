"""Conversion of a raw table to the typed table that analytics queries read.

A raw table holds the cells as they were read. The typed table maps each column's name to a function that returns the
column, so that a column is only parsed, and can only fail, when a query reads it. Two column types occur here:
``column_source.Column`` is the parser's result, and :class:`~hansa.core.table.Column` is what a query sees.
"""

from __future__ import annotations

import warnings
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import islice

import numpy as np

from hansa.core.table import Column, Table
from hansa.core.table.spelling import INDEX_COLUMN
from hansa.core.table.value_labels import LabelledRows
from hansa.data.conversion import find_case_collision
from hansa.data.readers import categorical_columns, column_source, column_types
from hansa.data.readers.cells.decimals import Decimals
from hansa.data.readers.cells.typed import DictionaryCells, NumberCells, are_labels, get_labels
from hansa.data.readers.persons import number_persons
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.row_origins import RowOrigins
from hansa.data.readers.table_options import TableOptions
from hansa.data.readers.value_format import ABSENT_WORDS, BLANKS, NUMERIC_MISSING, ValueFormat
from hansa.data.train_test_split import get_split_column
from hansa.errors import DataError

_SAMPLE_ROWS = 200
"""The number of leading cells from which :func:`parse_formatted` judges a column."""
_PERSON_ID = "(person)"
"""Stands for the ``person`` column among a table's ids, so that the catalogue shows that there is an id but not its name."""


def build_typed_table(table: RawTable, options: TableOptions, parsed: Mapping[str, column_source.Column]) -> Table:
    """Return the typed table. It omits the ids and the columns in ``drop``, so that no query can read them.

    Args:
        table, options: the source.
        parsed: the columns that are already parsed. The others are parsed when they are read.
    """
    hidden = _list_hidden(options)
    columns: dict[str, Callable[[], Column]] = {}
    for name in table.columns:
        is_unwanted_index = INDEX_COLUMN.fullmatch(name) and name not in options.encoded
        if name not in hidden and not is_unwanted_index:
            columns[name] = _make_reader(table, name, options, parsed.get(name))

    is_ordinal = options.categories == "ordinal"
    ordinal = {
        name: categorical_columns.label_declared(entry.categories, options.spelling)
        for name, entry in options.codebook.items()
        if entry.categories and (is_ordinal or name == options.target)
    }
    auxiliary = {options.party, options.weight, get_split_column(options.split_by)} - {"", options.target}

    typed = Table(
        columns,
        len(table.origins),
        target=options.target,
        weight=options.weight,
        threshold=options.threshold,
        ordinal=ordinal,
        infers_ordinal=is_ordinal,
        auxiliary=frozenset(auxiliary),
        ids=tuple(_PERSON_ID if name == options.person else name for name in options.ids),
        outcomes=frozenset({options.event, options.exposure} - {""}),
        omitted=hidden,
        absent=table.absent_columns,
    )
    typed.linked = {source.name: source.link(table, options) for source in options.tables}
    return typed.with_persons(number_persons(table, options)) if options.person else typed


def _list_hidden(options: TableOptions) -> dict[str, str]:
    """Return the columns that no query may read, each with the option that hides it."""
    hidden = dict.fromkeys(options.drop, "drop") | dict.fromkeys(options.ids, "ids")
    if options.person:  # it is in `drop` too, though the owner may not have listed it there
        hidden[options.person] = "person"
    return hidden


def _make_reader(
    table: RawTable, name: str, options: TableOptions, parsed: column_source.Column | None
) -> Callable[[], Column]:
    """Return the function that yields a column for a query; ``parsed`` is None if the column is yet to be parsed."""
    cells = table.columns[name]
    if parsed is None:
        read = partial(_parse, name, cells, table.origins, options)
    else:
        # The cells are only kept alive for integers that the parsed floats may have rounded.
        exact_cells = cells if _exceeds_float64(parsed) else ()
        read = partial(_convert, parsed, exact_cells)

    labelled = get_labels(cells)
    if labelled is not None:
        read = partial(_read_with_labels, read, labelled)

    if isinstance(cells, NumberCells) and cells.stored.dtype == np.float32:
        return partial(_read_as_float32, read)
    return read


def _read_with_labels(read: Callable[[], Column], labelled: LabelledRows) -> Column:
    column = read()
    return column if column.kind == "date" else replace(column, labelled=labelled)


def _read_as_float32(read: Callable[[], Column]) -> Column:
    """Read a column and restore its float32 type. Widened to float64, a stored 0.1 would not equal a plan's 0.1."""
    column = read()
    if column.kind == "real":
        return replace(column, values=column.values.astype(np.float32))
    return column


def _parse(name: str, cells: Sequence[str], origins: RowOrigins, options: TableOptions) -> Column:
    """Parse a column when a query first reads it."""
    are_integers = isinstance(cells, NumberCells) and cells.stored.dtype == np.int64
    if are_integers and options.spelling == ValueFormat() and not options.is_categorical(name):
        assert isinstance(cells, NumberCells)
        return Column("integer", cells.values, ~cells.absent)

    try:
        column = _convert(_read(name, cells, origins, options), cells)
    except DataError:
        # Codes such as E11 and 250 are all categories. A stray word among numbers remains an error.
        is_mostly_words = _is_mostly_words(name, cells, options)
        has_declared_type = options.is_categorical(name) or name in options.spelling.date_columns
        if has_declared_type or not is_mostly_words:
            raise

        as_categorical = replace(options, encode=(name,))
        return _convert(_read(name, cells, origins, as_categorical), cells)

    if not isinstance(cells, NumberCells) and not column.valid.any():
        _warn_of_placeholder_words(name, cells, options)

    collision = None if options.is_categorical(name) or are_labels(cells) else find_case_collision(column.categories)
    if collision:
        first, second = collision
        warnings.warn(
            f"column '{name}' holds '{first[:60]}' and '{second[:60]}', which differ only in case but are two "
            f"categories; use one spelling, or set encode={name} to confirm it",
            stacklevel=2,
        )

    return _record_spellings(column, cells)


def _warn_of_placeholder_words(name: str, cells: Sequence[str], options: TableOptions) -> None:
    """Warn if a column without values holds a word such as "unknown", which may be a category at the other sites."""
    words = NUMERIC_MISSING.intersection(cells) - BLANKS - options.spelling.missing_markers(name)
    if words:
        warnings.warn(
            f"column '{name}' holds only '{min(words)}', which is read as a missing value; if it is a category, set"
            f" encode={name}, and otherwise add it to na_values",
            stacklevel=2,
        )


def _record_spellings(column: Column, cells: Sequence[str]) -> Column:
    """Return a column with the spellings that the parser merged into one category, so that a query can report them."""
    if column.kind != "string":
        return column

    encoded = DictionaryCells.encode(cells)
    if len(encoded.distinct) <= len(column.categories):
        return column

    texts_by_category = defaultdict[str, list[str]](list)
    for text, row in zip(encoded.distinct, encoded.first_rows.tolist(), strict=True):
        if column.valid[row]:
            texts_by_category[column.categories[column.values[row]]].append(text)

    merged = {category: tuple(texts) for category, texts in texts_by_category.items() if len(texts) > 1}
    return replace(column, spellings=merged)


def _is_mostly_words(name: str, cells: Sequence[str], options: TableOptions) -> bool:
    """Return whether more than half of the cells that are not missing begin with a letter."""
    markers = options.spelling.missing_markers(name) | ABSENT_WORDS
    is_word = [text[0].isalpha() for text in cells if text not in markers]
    return 2 * sum(is_word) > len(is_word)


def _read(name: str, cells: Sequence[str], origins: RowOrigins, options: TableOptions) -> column_source.Column:
    """Run the column parser with the source's options."""
    return column_types.read(name, cells, origins, options.spelling, options.is_categorical(name), f"encode={name}")


def parse_formatted(table: RawTable, options: TableOptions) -> dict[str, column_source.Column]:
    """Parse the columns that begin with formatted numbers or dates, so that their formats can be recorded.

    Errors and warnings are left to the query that reads the column.
    """
    parsed: dict[str, column_source.Column] = {}
    hidden = _list_hidden(options)
    for name, cells in table.columns.items():
        if isinstance(cells, NumberCells) or name in hidden:
            continue

        head = list(islice(cells, _SAMPLE_ROWS))
        if column_types.are_numbers(head, frozenset({""})):  # most columns need no look at each cell
            continue

        # Cells that have digits but are not plain numbers may be formatted numbers or dates.
        cells_with_digits = [text for text in head if any(map(str.isdigit, text))]
        if not column_types.are_numbers(cells_with_digits, frozenset()):
            with suppress(DataError), warnings.catch_warnings(action="ignore"):
                parsed[name] = _read(name, cells, table.origins, options)

    return parsed


def _exceeds_float64(column: column_source.Column) -> bool:
    """Return whether a column reaches 2^53, from where float64 cannot represent every integer."""
    if column.numbers is None or column.is_date or isinstance(column.numbers, Decimals):
        return False
    largest = max(np.fmax.reduce(column.numbers, initial=0), -np.fmin.reduce(column.numbers, initial=0))  # without NaN
    return bool(largest >= 2**53)


def _convert(column: column_source.Column, cells: Sequence[str]) -> Column:
    """Convert a parsed column to a query's column. Very large integers are read again from ``cells``, exactly."""
    valid = ~column.absent
    if column.numbers is None:
        encoded = DictionaryCells.encode(column.strings)
        distinct = Column.from_strings(encoded.distinct, valid[encoded.first_rows])
        return Column("string", distinct.values[encoded.codes], valid, distinct.categories, order=encoded.order)

    numbers = np.asarray(column.numbers)
    if column.is_date:
        return Column("date", numbers, valid)
    if column.is_duration:
        return replace(Column.from_numbers(numbers, "real"), is_duration=True)

    head = numbers[:_SAMPLE_ROWS]
    if (np.floor(head) < head).any():
        return Column("real", numbers, valid)

    if _exceeds_float64(column):
        if isinstance(cells, NumberCells) and cells.stored.dtype == np.int64:
            return Column("integer", cells.values, valid)
        try:
            integers = [int(text) if is_valid else 0 for text, is_valid in zip(cells, valid.tolist(), strict=True)]
            return Column("integer", np.array(integers, np.int64), valid)
        except ValueError, OverflowError:
            return Column.from_numbers(numbers, "real")

    return Column.from_numbers(numbers)
