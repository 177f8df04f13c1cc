"""Files with a row for each example. A text file's rows are copied as they are, so a script parses a share as it does the whole."""

from __future__ import annotations

import bz2
import csv
import gzip
import json
import logging
import lzma
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from hansa.data.readers.detection.layout import detect_layout, iter_rows
from hansa.data.readers.formats.columns import import_library
from hansa.data.readers.tokenizing.decompression import DECOMPRESSION_ERRORS
from hansa.data.shares.divisible import OWN_DIVISION, Divisible, ExampleSet, Rows
from hansa.errors import DataError, nearest

COMPRESSORS: Final[dict[str, Callable[..., Any]]] = {".gz": gzip.open, ".bz2": bz2.open, ".xz": lzma.open}
_BYTE_ORDER_MARK: Final = "\ufeff"

_log = logging.getLogger(__name__)


def open_delimited(path: Path, target: str, header: object) -> Divisible:
    """Read a CSV or TSV file.

    Args:
        path: the file.
        target: the column of the labels, by its name, or without a header by its number from 0; may be empty.
        header: whether the first row names the columns; None if the plan does not say.

    Raises:
        DataError: the file is no plain table, or its first row may be either a header or an example.
    """
    lines = _read_lines(path)
    parsed_lines = [lines[0].removeprefix(_BYTE_ORDER_MARK), *lines[1:]]

    # detect_layout would skip rows that look like a title, and all clients would then get them. It does not look for a
    # title if it is given the columns' names, so it gets an arbitrary one.
    delimiter, start = detect_layout(parsed_lines, path, "", 0, header=["any"])
    try:
        numbered_rows = list(iter_rows(parsed_lines[start:], delimiter, start))
    except csv.Error as error:
        raise DataError(f"{path} is no valid table: {error}; {OWN_DIVISION}") from None

    rows = [row for _, row in numbered_rows]
    if len(rows) < 2 or len({len(row) for row in rows}) > 1:
        raise DataError(f"{path} is no table of rows with the same number of cells; correct it, or {OWN_DIVISION}")

    # A quoted cell may span lines.
    ends = [end for end, _ in numbered_rows]
    records = ["".join(lines[begin:end]) for begin, end in zip([start, *ends], ends, strict=False)]
    head = "".join(lines[:start])
    names = [str(index) for index in range(len(rows[0]))]
    if _has_header(path, rows, target, header):
        names = [name.strip() for name in rows.pop(0)]
        head += records.pop(0)

    def read_column(name: str) -> npt.NDArray[Any]:
        _require_column(path, name, names)
        index = names.index(name)
        return np.array([row[index].strip() for row in rows])

    return _describe(path, len(rows), target, partial(_write_records, head, records), read_column)


def _has_header(path: Path, rows: Sequence[Sequence[str]], target: str, stated: object) -> bool:
    if str(stated).lower() in ("true", "false"):
        return str(stated).lower() == "true"

    first = [cell.strip() for cell in rows[0]]
    are_numbers = [_is_number(cell) for cell in first]
    is_numbering = first == [str(index) for index in range(len(first))]  # as pandas names unnamed columns
    names_target = target in first and bool(target) and not target.isdecimal()
    names_numbers = any(
        cell and not _is_number(cell) and _is_number(below) for cell, below in zip(first, rows[1], strict=True)
    )
    if names_target or names_numbers or is_numbering:
        return True
    if not any(are_numbers):
        _log.warning(
            "%s: every client gets the first row as a header; if it is an example, add options = { header = false } under"
            " [data]",
            path,
        )
        return True
    if all(are_numbers):
        return False

    raise DataError(
        f"the first row of {path} may be a header or an example; add options = {{ header = true }} or false under [data]"
    )


def _is_number(cell: str) -> bool:
    try:
        float(cell)
    except ValueError:
        return False
    return True


def open_json_lines(path: Path, target: str) -> Divisible:
    """Read a file with a JSON object in each line, whose field ``target`` is the label."""
    records = [line for line in _read_lines(path) if line.strip()]
    try:
        objects = [dict(json.loads(record.removeprefix(_BYTE_ORDER_MARK))) for record in records]
    except ValueError, TypeError:
        raise DataError(f"{path} does not have one JSON object in each line; {OWN_DIVISION}") from None

    def read_column(name: str) -> npt.NDArray[Any]:
        _require_column(path, name, list({field: None for entry in objects for field in entry}))
        return np.array([str(entry.get(name, "")) for entry in objects])

    return _describe(path, len(records), target, partial(_write_records, "", records), read_column)


def open_arrow(path: Path, target: str, *, is_parquet: bool) -> Divisible:
    """Read a Parquet or Feather file, whose column ``target`` has the labels."""
    library = import_library("pyarrow.parquet" if is_parquet else "pyarrow.feather", f"partitioning {path}", "site")
    write_table = library.write_table if is_parquet else library.write_feather
    try:
        table = library.read_table(path)
    except ValueError as error:
        raise DataError(f"{path} cannot be read: {error}; {OWN_DIVISION}") from None

    def read_column(name: str) -> npt.NDArray[Any]:
        _require_column(path, name, table.column_names)
        return np.array(["" if value is None else str(value) for value in table[name].to_pylist()])

    def write(rows_by_set: Sequence[Rows], share: Path) -> None:
        write_table(table.take(rows_by_set[0]), share)

    return _describe(path, len(table), target, write, read_column)


def _describe(
    path: Path,
    size: int,
    target: str,
    write: Callable[[Sequence[Rows], Path], None],
    read_column: Callable[[str], npt.NDArray[Any]],
) -> Divisible:
    labels = read_column(target) if target else None
    return Divisible([ExampleSet(str(path), size, labels)], write, read_column)


def _require_column(path: Path, name: str, names: Sequence[str]) -> None:
    if name not in names:
        raise DataError(f"{path} has no column '{name}'; {nearest(name, names)}")


def _open_text(path: Path, mode: str) -> Any:
    """Open a file such that writing what was read gives the same bytes, in UTF-8 and in any code page."""
    open_file = COMPRESSORS.get(path.suffix.lower(), open)
    return open_file(path, mode, encoding="utf-8", errors="surrogateescape", newline="")


def _read_lines(path: Path) -> list[str]:
    try:
        with _open_text(path, "rt") as file:
            lines: list[str] = list(file)
    except DECOMPRESSION_ERRORS as error:
        raise DataError(f"{path} cannot be read: {error}") from None

    if not lines or "\0" in lines[0]:
        raise DataError(f"{path} is empty, binary or in UTF-16; save it as text in UTF-8, or {OWN_DIVISION}")
    return lines


def _write_records(head: str, records: Sequence[str], rows_by_set: Sequence[Rows], share: Path) -> None:
    with _open_text(share, "wt") as file:
        file.write(head)
        for row in rows_by_set[0].tolist():
            record = records[row]
            file.write(record if record.endswith(("\n", "\r")) else f"{record}\n")
