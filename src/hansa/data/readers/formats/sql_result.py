"""Collect a query's rows batch by batch into compact columns, and build a table in a reproducible order."""

from __future__ import annotations

import datetime as dt
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Final, final

import numpy as np
import numpy.typing as npt

from hansa.data.read_context import ReadContext
from hansa.data.readers.flattening import drop_unmapped, flatten_values
from hansa.data.readers.formats.columns import build_table, convert_decimal
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.row_origins import RowOrigins
from hansa.data.readers.table_options import TableOptions
from hansa.errors import DataError

ROWS_PER_BATCH: Final = 10_000
"""The number of rows that are held as Python objects at a time."""
_LITERAL_OR_COMMENT: Final = re.compile(r"""'[^']*'|"[^"]*"|`[^`]*`|--[^\n]*|/\*.*?\*/""", re.DOTALL)
_ARROW_TYPES: Final[Sequence[set[type]]] = (
    {int},
    {float},
    {int, float},
    {str},
    {bool},
    {dt.date},
    {dt.datetime},
    set(),
)
"""The types of Python values that form one Arrow array, from which they come back equal and in the same order."""


@final
@dataclass(frozen=True, slots=True)
class UnreadableValue:
    """A value that the database holds but a table cannot, such as the date ``infinity``.

    It is an error only in a column that is read, so a driver returns this instead of raising.

    Args:
        text: its spelling, which ``na_values`` can list.
        problem: what the column holds, and the remedy. It does not quote a patient's value.
    """

    text: str
    problem: str

    def __str__(self) -> str:
        return self.text


@final
class QueryResult:
    """The rows of a query. A batch's values of one type are stored as an Arrow array, and any others as a list.

    Args:
        name: the database's name in errors.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._names: list[str] = []
        self._chunks: list[list[Any]] = []
        self._rows = 0

    def set_names(self, names: Sequence[str]) -> None:
        """Name the columns, unless they have names. A linked table needs them even if it has no rows."""
        if not self._names:
            self._names = list(names)
            self._chunks = [[] for _ in names]

    def add(self, names: Sequence[str], columns: Iterable[Sequence[Any]]) -> None:
        """Append a batch of rows, given as the names and the values of its columns."""
        self.set_names(names)
        for chunks, values in zip(self._chunks, columns, strict=True):
            chunks.append(self._compact(values))
        self._rows += len(self._chunks[0][-1]) if self._chunks else 0

    def build(
        self, query: str, options: TableOptions, context: ReadContext, *, stem: str, for_prediction: bool
    ) -> RawTable:
        """Build the table, with the party name ``stem``.

        Without ORDER BY a database may return any order, and a seeded split would differ between runs. So the rows are
        then sorted by their values, unless they are read for a prediction.
        """
        columns = []
        while self._chunks:  # releases each column's chunks once they are joined
            columns.append(self._join(self._chunks.pop(0)))

        if not for_prediction and not _is_ordered(query):
            order = _sort_rows(columns, self._rows)
            for index, column in enumerate(columns):
                columns[index] = [column[row] for row in order] if isinstance(column, list) else column.take(order)

        where = f"the query on {self._name}"
        options = drop_unmapped(options, self._names)
        for index, name in enumerate(self._names):
            if isinstance(columns[index], list) and name not in options.unread:
                columns[index] = _replace_unreadable(
                    columns[index], name, where, options, context, keeps_text=for_prediction
                )

        names, columns = flatten_values(zip(self._names, columns, strict=True), options.unread, where, context)
        origins = RowOrigins.of(f"{self._name}, row", range(1, self._rows + 1))
        return build_table(names, columns, origins, where, stem, options, context)

    def _compact(self, values: Sequence[Any]) -> Any:
        """Return one batch of a column as an Arrow array, or as a list if Arrow would change its values."""
        kinds = set(map(type, values)) - {type(None)}
        if Decimal in kinds:
            values = [convert_decimal(value) if isinstance(value, Decimal) else value for value in values]
            kinds = set(map(type, values)) - {type(None)}

        # The session's time zone decides how the database prints an instant, which must not change the table.
        if dt.datetime in kinds:
            values = [_to_utc(value) if isinstance(value, dt.datetime) else value for value in values]

        if kinds in _ARROW_TYPES:
            import pyarrow as pa

            try:
                return pa.array(values, from_pandas=float in kinds)  # NaN is missing
            except pa.ArrowException, OverflowError:
                pass  # an integer is beyond int64, or beyond 2**53 next to floats
        return list(values)

    def _join(self, chunks: Sequence[Any]) -> Any:
        """Return a whole column as a ``ChunkedArray`` if its batches have one Arrow type, and otherwise as a list."""
        import pyarrow as pa

        if not any(isinstance(chunk, list) for chunk in chunks):
            kinds = {chunk.type for chunk in chunks} - {pa.null()} or {pa.null()}
            if len(kinds) == 1:
                kind = pa.large_string() if kinds == {pa.string()} else kinds.pop()  # sorting joins all text
                return pa.chunked_array([chunk.cast(kind) for chunk in chunks], kind)

        values: list[Any] = []
        for chunk in chunks:
            values += chunk if isinstance(chunk, list) else chunk.to_pylist()
        return values


def strip_literals(query: str) -> str:
    """Return a query without its comments, strings and quoted names, so that only its keywords are searched."""
    return _LITERAL_OR_COMMENT.sub(" ", query)


def _is_ordered(query: str) -> bool:
    """Return whether the outermost query has an ORDER BY clause.

    >>> _is_ordered("select * from t order by day"), _is_ordered("select rank() over (order by day) from t")
    (True, False)
    """
    text = strip_literals(query)

    # Remove everything in parentheses, from the innermost outwards.
    removed = 1
    while removed:
        text, removed = re.subn(r"\([^()]*\)", " ", text)
    return bool(re.search(r"\border\s+by\b", text, re.IGNORECASE))


def _to_utc(moment: dt.datetime) -> dt.datetime | UnreadableValue:
    if moment.tzinfo is None:
        return moment
    try:
        return moment.astimezone(dt.UTC)
    except OverflowError:  # such as the last second of the year 9999 in New York
        return make_unreadable_date(str(moment))


def make_unreadable_date(text: str) -> UnreadableValue:
    """Return the stand-in for a date that is no day of the years 1 to 9999."""
    if text in ("infinity", "-infinity"):
        return UnreadableValue(text, f"the date {text}; read it as missing with na_values={text}")
    return UnreadableValue(text, "an invalid date or time, or one outside the years 1 to 9999; replace it in the query")


def _replace_unreadable(
    values: list[Any], name: str, where: str, options: TableOptions, context: ReadContext, *, keeps_text: bool
) -> list[Any]:
    """Return a column in which each :class:`UnreadableValue` is missing or text, or raise if it may be neither.

    A prediction copies the columns that the model does not read to its output, so it keeps the text.
    """
    if UnreadableValue not in set(map(type, values)):
        return values

    markers = options.spelling.missing_markers(name)
    for row, value in enumerate(values):
        if not isinstance(value, UnreadableValue):
            continue
        if value.text in markers or context.is_private:  # one row must not make a screened table unusable
            values[row] = None
        elif keeps_text:
            values[row] = value.text
        else:
            raise DataError(f"{where}: column '{name}' holds {value.problem}, or exclude the column with drop={name}")
    return values


def _sort_rows(columns: Sequence[Any], rows: int) -> npt.NDArray[np.intp]:
    """Return the order of the rows by the first column, then by the second, and so on."""
    ranks = np.zeros(rows, np.int64)
    for column in columns:
        distinct, ranks = np.unique(ranks * (rows + 1) + _rank_values(column), return_inverse=True)
        if len(distinct) == rows:  # no tie is left for the other columns to break
            break
    return np.argsort(ranks, kind="stable")


def _rank_values(column: Any) -> npt.NDArray[np.int64]:
    """Return each value's rank in its column, at most its length. Equal values have the same rank."""
    if isinstance(column, list):
        keys = list(map(_get_sort_key, column))
        rank_by_key = {key: rank for rank, key in enumerate(sorted(set(keys)))}
        return np.fromiter(map(rank_by_key.__getitem__, keys), np.int64, len(keys))

    from pyarrow import compute

    if column.null_count == len(column):
        return np.zeros(len(column), np.int64)

    # Arrow ranks missing values last, and here they come first.
    ranks = compute.rank(column.combine_chunks(), tiebreaker="dense").to_numpy().astype(np.int64)
    return np.where(column.is_null().to_numpy(), 0, ranks)


def _get_sort_key(value: object) -> tuple[int, Any]:
    """Order values of any type: missing ones first, then numbers, then the rest as text."""
    if value is None or value != value:  # noqa: PLR0124
        return 0, 0
    if isinstance(value, int | float):
        return 1, value
    return 2, str(value)
