"""Read the sparse text format of LIBSVM and SVMlight as a dense table."""

from __future__ import annotations

import re
from array import array
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import numpy as np

from hansa.data.option_values import parse_count, parse_flag
from hansa.data.read_context import ReadContext
from hansa.data.readers.formats.columns import build_table, check_dense_size, get_stem
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.row_origins import RowOrigins
from hansa.data.readers.table_options import TableOptions
from hansa.data.readers.tokenizing.text import read_decoded
from hansa.errors import DataError

LABEL: Final = "label"


@dataclass(frozen=True, slots=True)
class _Entries:
    """The rows of a file, with the features in coordinate format.

    Args:
        lines, labels, queries: the line number, label and ``qid`` of each row.
        rows, indices, values: the row, feature index and value of each entry.
    """

    lines: array[int]
    labels: array[float]
    queries: list[int | None]
    rows: array[int]
    indices: array[int]
    values: array[float]


def read_libsvm(
    paths: Sequence[Path],
    options: TableOptions,
    context: ReadContext,
    *,
    n_features: str | int = 0,
    zero_based: str | bool = "auto",
) -> list[RawTable]:
    """Read files as tables of one width. Index ``i`` becomes column ``fi``, so the base never shifts a feature."""
    files = [_parse(path) for path in paths]
    width = parse_count("n_features", n_features)
    declared_indices = [int(name[1:]) for name in options.codebook if re.fullmatch(r"f\d+", name)]

    # With differential privacy, only the options and the codebook may say which indices occur.
    if context.is_private and not (width or declared_indices):
        raise DataError(f"{paths[0]}: with differential privacy, one row must not set the width; set n_features=")
    known_indices = declared_indices if context.is_private else declared_indices + _list_extreme_indices(files)

    indices = _choose_indices(known_indices, width, zero_based)
    return [_densify(path, file, indices, options, context) for path, file in zip(paths, files, strict=True)]


def _list_extreme_indices(files: Sequence[_Entries]) -> list[int]:
    """Return the smallest and the largest feature index of each file that has any."""
    extremes = []
    for file in files:
        if file.indices:
            extremes += [min(file.indices), max(file.indices)]
    return extremes


def _choose_indices(known_indices: Sequence[int], width: int, zero_based: str | bool) -> range:
    """Return the feature indices that become columns. A ``width`` of 0 extends them to the largest known index."""
    is_zero_based = 0 in known_indices if zero_based == "auto" else parse_flag("zero_based", zero_based)
    first = 0 if is_zero_based else 1
    end = first + width if width else max(known_indices, default=0) + 1
    return range(first, end)


def _parse(path: Path) -> _Entries:
    """Parse a file whose lines have the form ``LABEL [qid:N] INDEX:VALUE ... [# comment]``."""
    entries = _Entries(
        lines=array("I"), labels=array("d"), queries=[], rows=array("I"), indices=array("I"), values=array("d")
    )
    text = read_decoded(path, "").removesuffix("\x1a")  # the end-of-file character of DOS
    for number, line in enumerate(text.splitlines(), 1):
        fields = line.partition("#")[0].split()
        if not fields:
            continue

        try:
            entries.labels.append(float(fields[0]))
            pairs = dict(field.split(":") for field in fields[1:])
            if len(pairs) < len(fields) - 1:
                raise DataError(f"{path}, line {number} repeats an index; the libsvm format allows each once")
            entries.queries.append(int(pairs.pop("qid")) if "qid" in pairs else None)
            entries.indices.extend(map(int, pairs))
            entries.values.extend(map(float, pairs.values()))
        except ValueError, OverflowError:
            raise DataError(
                f"{path}, line {number} is not in libsvm format; expected one label and INDEX:VALUE pairs, as in '1 3:0.5 7:1'"
            ) from None

        row = len(entries.lines)
        entries.rows.extend([row] * len(pairs))
        entries.lines.append(number)

    return entries


def _densify(path: Path, entries: _Entries, indices: range, options: TableOptions, context: ReadContext) -> RawTable:
    """Build a file's table, with a column for the label and for each of the ``indices``."""
    check_dense_size(path, len(entries.lines), len(indices))
    rows = np.array(entries.rows, np.intp)
    columns = np.array(entries.indices, np.intp) - indices.start
    is_in_range = (columns >= 0) & (columns < len(indices))
    if not is_in_range.all() and not context.is_private:
        entry = int(is_in_range.argmin())
        raise DataError(
            f"{path}, line {entries.lines[rows[entry]]}: index {entries.indices[entry]} is outside {indices.start} to "
            f"{indices.stop - 1}; correct n_features= or zero_based="
        )

    dense = np.zeros((len(indices), len(entries.lines)))
    dense[columns[is_in_range], rows[is_in_range]] = np.array(entries.values)[is_in_range]
    labels = np.array(entries.labels)
    labels[rows[~is_in_range]] = np.nan  # row screening then skips the row

    table = {options.target or LABEL: labels}
    for index, values in zip(indices, dense, strict=True):
        table[f"f{index}"] = values
    if any(column == "qid" for _, column in options.named_columns):
        table["qid"] = np.array(entries.queries, object)

    origins = RowOrigins.of(f"{path.name}, line", entries.lines)
    return build_table(
        names=list(table),
        columns=list(table.values()),
        origins=origins,
        where=f"{path} (libsvm)",
        stem=get_stem(path),
        options=options,
        context=context,
    )
