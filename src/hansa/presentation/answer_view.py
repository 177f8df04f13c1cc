"""A query's answer as plain data, from which it is printed, exported and plotted without any code of the query."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Any, Final, TypeAlias

import msgspec

from hansa.presentation.accounting import Accounting
from hansa.presentation.labels import Labels
from hansa.presentation.rounded_numbers import MARK, Rounded, read_cell, stays_exact

TablePath: TypeAlias = tuple[str, ...]
"""The names that lead from an answer to one of its nested tables; empty for the answer itself."""

COLLECTIONS: Final = ("study", "groups")
"""The kinds of answer whose further tables are answers in their own right."""
COVARIANCE: Final = "covariance"
"""The name of a model's covariance matrix. It is for further computation, so output for people only names it."""
CURVE: Final = "spline_curve"
CURVE_PREFIX: Final = "curve of "
"""The kind of a table with the points of a spline's curve, and the start of its name."""
TERM_ORDER: Final = "term_order"
LEVEL_COUNTS: Final = "level_counts"
FULL_CURVE: Final = "full_curve"
DISPLAY_TABLES: Final = (TERM_ORDER, LEVEL_COUNTS, FULL_CURVE)
"""The names, and the kinds, of the further tables that people see only through a figure or through the order of lines."""
INTERACTION: Final = " interaction_p_value"
"""Follows a coefficient's name in the note with the test of whether it differs between groups."""
ASSUMES_INDEPENDENT_GROUPS: Final = "The test of interaction is valid only if no person or cluster is in two groups."


class AnswerView(msgspec.Struct, frozen=True):
    """The fields of a :class:`hansa.analytics.Answer`, with empty values for those that are unset, and the plan's labels."""

    rows: list[str]
    names: list[str]
    values: list[list[float]]
    notes: dict[str, float] = {}
    remarks: list[str] = []
    texts: dict[str, list[str]] = {}
    accounting: Accounting | None = None
    kind: str = ""
    tables: dict[str, AnswerView] = {}
    fit: dict[str, Any] = {}
    labels: Labels = Labels()

    def __post_init__(self) -> None:
        lengths = {len(self.rows), *map(len, self.values), *map(len, self.texts.values())}
        if len(lengths) > 1 or len(self.names) != len(self.values):
            raise ValueError("the columns differ in length")

    def get_column(self, name: str) -> list[float]:
        """Return a column, with NaN where it is suppressed; all NaN if there is no such column."""
        if name not in self.names:
            return [math.nan] * len(self.rows)

        values = self.values[self.names.index(name)]
        if name not in self.texts:
            return values

        cells = map(read_cell, values, self.texts[name], strict=True)
        return [cell if isinstance(cell, Rounded) else value for cell, value in zip(cells, values, strict=True)]

    @property
    def marked_notes(self) -> dict[str, float]:
        """The notes, which have no texts of their own. Beside rounded cells, those with few digits are rounded too."""
        notes = dict(self.notes)
        tables = list(self.tables.values()) if self.kind == "groups" else [self]
        has_marks = any(text.startswith(MARK) for table in tables for column in table.texts.values() for text in column)

        # If all cells are hidden, only the remark that explains the mark tells of the rounding.
        if has_marks or any(f"({MARK})" in remark for table in (self, *tables) for remark in table.remarks):
            for name, value in notes.items():
                has_few_digits = math.isfinite(value) and (value % 10 == 0 or value == float(f"{value:.2g}"))
                if has_few_digits and not stays_exact(name, value):
                    notes[name] = Rounded.of(value, f"{MARK}{value:.12g}")
        return notes

    def get_matrix(self, names: Sequence[str] | None = None) -> list[tuple[float, ...]]:
        """Return the values of the named columns, or of all, by row."""
        columns = self.values if names is None else [self.get_column(name) for name in names]
        return [tuple(column[row] for column in columns) for row in range(len(self.rows))]

    def list_cells(self) -> list[list[float | str]]:
        """Return each column's cells: the text where a cell has one, and otherwise the number."""
        columns = []
        for name, values in zip(self.names, self.values, strict=True):
            texts = self.texts.get(name, [""] * len(values))
            columns.append(list(map(read_cell, values, texts, strict=True)))
        return columns

    def is_covariance(self, name: str) -> bool:
        """Return whether a further table is a covariance matrix, rather than an analysis or a group of that name."""
        return name == COVARIANCE and self.kind not in ("study", "groups")

    def walk(self, path: TablePath = ()) -> Iterator[tuple[TablePath, AnswerView]]:
        """Yield this answer and all its nested tables, each before its own."""
        yield path, self
        for name, table in self.tables.items():
            yield from table.walk((*path, name))


def to_plain_data(answer: msgspec.Struct) -> dict[str, Any]:
    """Return an answer's fields as dicts and lists, with Python numbers in place of NumPy's."""
    fields: dict[str, Any] = msgspec.to_builtins(answer, enc_hook=lambda number: number.tolist())
    return fields


def make_view(answer: msgspec.Struct) -> AnswerView:
    """Return the view of a :class:`hansa.analytics.Answer`."""
    return msgspec.convert(to_plain_data(answer), AnswerView)


def format_path(path: TablePath) -> str:
    """Return the title of a nested table.

    >>> format_path(("model", "contrasts"))
    'model / contrasts'
    """
    return " / ".join(path)
