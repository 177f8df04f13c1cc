"""Read JSON Lines, or a JSON array of objects, as a table."""

from __future__ import annotations

import json
import logging
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from hansa.config.text_files import explain_syntax_error
from hansa.data.read_context import ReadContext
from hansa.data.readers.flattening import drop_unmapped, flatten_values
from hansa.data.readers.formats.columns import build_table, check_dense_size, get_stem
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.row_origins import RowOrigins
from hansa.data.readers.table_options import TableOptions
from hansa.data.readers.tokenizing.text import read_decoded
from hansa.errors import DataError

_ROWS_PER_SIZE_CHECK = 1024
_log = logging.getLogger(__name__)


def read_json_lines(path: Path, options: TableOptions, context: ReadContext, *, encoding: str = "") -> RawTable:
    """Read one object per row, in which an absent key is missing.

    Nested objects become columns such as ``lab.sodium``, and arrays of one length become ``vector.0`` and so on.
    """
    text = read_decoded(path, encoding)
    is_array = text.lstrip().startswith("[")
    unit = "record" if is_array else "line"

    columns: dict[str, list[Any]] = {}
    row_numbers: list[int] = []  # each row's line, or its position in the array
    key_orders: Counter[tuple[str, ...]] = Counter()
    for number, record in _parse_records(text, path, is_array=is_array):
        if not isinstance(record, dict):
            raise DataError(f'{path}, {unit} {number}: expected a JSON object such as {{"age": 40}}')

        cells = dict(_flatten(record, "", options.unread))
        key_orders[tuple(cells)] += 1
        for name, value in cells.items():
            column = columns.setdefault(name, [])
            if len(column) < len(row_numbers):  # earlier rows lack this key
                column += [None] * (len(row_numbers) - len(column))
            column.append(value)

        row_numbers.append(number)
        if len(row_numbers) % _ROWS_PER_SIZE_CHECK == 0:
            check_dense_size(path, len(row_numbers), len(columns))

    check_dense_size(path, len(row_numbers), len(columns))
    if context.is_private and row_numbers:
        usual_keys, _ = key_orders.most_common(1)[0]
        columns = _keep_usual_columns(columns, usual_keys, options, path)

    _complete_columns(columns, len(row_numbers))
    options = drop_unmapped(options, columns)
    names, flat_columns = flatten_values(columns.items(), options.unread, str(path), context)

    origins = RowOrigins.of(f"{path.name}, {unit}", row_numbers)
    return build_table(
        names=names,
        columns=flat_columns,
        origins=origins,
        where=str(path),
        stem=get_stem(path),
        options=options,
        context=context,
    )


def _keep_usual_columns(
    columns: dict[str, list[Any]], usual_keys: tuple[str, ...], options: TableOptions, path: Path
) -> dict[str, list[Any]]:
    """Keep only the columns of the most common row, in its order, and those that the options name.

    With differential privacy, one row's keys must not add a column or change the order.
    """
    names = [*usual_keys, *(column for _, column in options.named_columns)]
    ignored = sorted(columns.keys() - names)
    if ignored:
        _log.warning("%s: ignored the keys that the usual row lacks: %s; list them in the codebook", path, ignored)
    return {name: columns[name] for name in names if name in columns}


def _complete_columns(columns: dict[str, list[Any]], rows: int) -> None:
    """Pad each column to ``rows`` cells, and delete those that only hold nulls in place of a nested object."""
    # For the column a.b.c, the parents are a and a.b.
    parents: set[str] = set()
    for name in columns:
        parents.update(name[:end] for end, character in enumerate(name) if character == ".")
    for name, column in list(columns.items()):
        column += [None] * (rows - len(column))
        if name in parents and column.count(None) == len(column):
            del columns[name]


def _parse_records(text: str, path: Path, *, is_array: bool) -> Iterator[tuple[int, Any]]:
    """Yield each record with its number in an array, or else with its line."""
    try:
        if is_array:
            yield from enumerate(json.loads(text), 1)
        else:
            yield from _iter_records(text)
    except json.JSONDecodeError as error:
        cause = explain_syntax_error(text, error.lineno)
        raise DataError(
            f"{path}, line {error.lineno} is not valid JSON: {error.msg} at column {error.colno}{cause}"
        ) from None
    except (RecursionError, ValueError) as error:
        raise DataError(f"{path} cannot be read as JSON Lines: {error}") from None


def _iter_records(text: str) -> Iterator[tuple[int, Any]]:
    """Yield each JSON value with its first line. A value may span lines, as in the output of ``jq``."""
    text = text.replace("\r\n", "\n").replace("\r", "\n").removesuffix("\x1a")
    decoder = json.JSONDecoder()

    position = 0
    previous_start = 0
    line = 1
    while True:
        while position < len(text) and text[position] in " \t\n\ufeff":
            position += 1
        if position == len(text):
            return

        line += text.count("\n", previous_start, position)
        previous_start = position
        record, position = decoder.raw_decode(text, position)
        yield line, record


def _flatten(record: Mapping[str, Any], prefix: str, drop: tuple[str, ...]) -> Iterator[tuple[str, Any]]:
    """Yield each value with its dotted name. An object in ``drop`` stays whole, so that its one column is dropped."""
    for key, value in record.items():
        if isinstance(value, dict) and prefix + key not in drop:
            yield from _flatten(value, f"{prefix}{key}.", drop)
        else:
            yield prefix + key, value
