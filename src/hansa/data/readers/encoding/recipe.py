"""The part of a recipe that encodes a table's columns: building it from training rows, and applying it to new rows.

A *recipe* is the preprocessing that is stored with a model. It holds the reader's options with a complete codebook, which
fixes every category and imputed value that training derived from its rows. New rows are then encoded by the same code as
the training rows, and nothing is fitted again. A category that the recipe does not list is encoded as zero, as a site
encodes one that a run leaves out.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, final

import numpy as np

from hansa.config import schema
from hansa.core.study.embeddings import find_embedded_column
from hansa.core.tensor import Array
from hansa.data.codebook import EMPTY_ENTRY, CodebookEntry
from hansa.data.readers import column_types
from hansa.data.readers.categorical_columns import label_declared
from hansa.data.readers.column_source import Column
from hansa.data.readers.detection.record import PERCENTAGES
from hansa.data.readers.encoding.codebook_mismatch import index_listed
from hansa.data.readers.encoding.columns import (
    MISSING_CATEGORY,
    EncodedColumn,
    encode_column,
    encode_indices,
    parse_column,
)
from hansa.data.readers.encoding.fitted_steps import imputes_mean
from hansa.data.readers.encoding.matrix import build_matrix, require_finite
from hansa.data.readers.encoding.missing_values import select_rows
from hansa.data.readers.encoding.provenance import Provenance, Rows
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.table_evidence import attach_evidence, require_recorded_units
from hansa.data.readers.table_options import TableOptions
from hansa.data.readers.time_units import TIME_UNITS
from hansa.errors import DataError, join_names, nearest

_MIN_ROWS_TO_JUDGE: Final = 2
"""A single unknown value cannot tell a new category from another coding."""
_MAX_QUOTED_VALUES: Final = 8


def build_recipe(parsed: Sequence[Column], blocks: Sequence[EncodedColumn], options: TableOptions) -> dict[str, Any]:
    """Build the recipe that encodes new rows like these; see :mod:`hansa.data.readers.inference_rows`."""
    codes: dict[str, CodebookEntry] = {}
    for column, block in zip(parsed, blocks, strict=True):
        code = options.codebook.get(column.name, EMPTY_ENTRY)
        if code.categories != block.categories:
            code = replace(code, categories=block.categories)
        if column.numbers is not None and imputes_mean(column, options):
            code = replace(code, fill=_choose_fill(np.asarray(column.numbers), column.absent, block))
        codes[column.name] = code

    inference_options = TableOptions(
        target="",
        encode=options.encode,
        missing=options.missing,
        categories=options.categories,
        drop_first=options.drop_first,
        spelling=options.spelling,
        codebook=codes,
    )
    names = [column.name for column in parsed]
    recipe = {"columns": names, "reading": schema.write(inference_options), **TIME_UNITS, **PERCENTAGES}

    # The recipe also records which imputed values the user's codebook gave, and so were not derived from the rows.
    declared = [name for name in codes if options.codebook.get(name, EMPTY_ENTRY).fill is not None]
    if declared:
        recipe["declared_fills"] = declared
    return recipe


def _choose_fill(numbers: Array, absent: Array, block: EncodedColumn) -> float:
    """Return the value to impute in new rows: the mean of the column's values."""
    # Reuse the imputed value to the last bit if there is only one, since a tree may split at it.
    if block.fills is not None:
        _, imputed = block.fills
        if np.ptp(imputed) == 0:
            return float(imputed[0])

    present = numbers[~absent] if absent.any() else np.ascontiguousarray(numbers)
    return float(present.mean())


@final
@dataclass(frozen=True, slots=True)
class ParsedRows:
    """New rows whose columns are parsed, so that any subset of them can be encoded; see :func:`parse_new_rows`."""

    columns: Sequence[Column]
    provenance: Provenance
    options: TableOptions
    name: str

    def find_usable_rows(self) -> Rows:
        """Return the rows that are not skipped for a missing value. Unlike in training, none needs to remain."""
        incomplete = np.zeros(len(self.provenance.origins), bool)
        for column in self.columns:
            if self._skips_missing(column):
                incomplete |= column.absent
        return np.flatnonzero(~incomplete)

    def require_usable_rows(self) -> None:
        """Raise a :class:`DataError` if a row would be skipped for a missing value."""
        unfilled = [column for column in self.columns if self._skips_missing(column)]
        hint = "impute them or drop the rows, because the model has no value to put in their place"
        select_rows(unfilled, [], self.provenance, replace(self.options, missing="error"), hint)

    def require_numbers(self) -> None:
        """Raise a :class:`DataError` that names the first text in a numeric column. No row could be encoded with it."""
        try:
            _require_numbers(self.columns, self.provenance, self.options)
        except DataError as error:
            raise DataError(f"{self.name}: {error}") from None

    def _skips_missing(self, column: Column) -> bool:
        """Return whether a row that lacks this column is skipped."""
        # The mean of the new rows cannot stand in for a fill, since it would make one prediction depend on the others.
        entry = self.options.codebook[column.name]
        lacks_fill = not entry.categories and entry.fill is None
        return self.options.missing == "drop" or (self.options.missing != "keep" and lacks_fill)

    def _index_categories(self, column: Column) -> tuple[Array, tuple[str, ...]]:
        """Return each cell's index in the column's categories, and those. An unknown one gets the index after the last."""
        categories = label_declared(self.options.codebook[column.name].categories, self.options.spelling)
        codes = index_listed(column.strings, categories)
        codes[column.absent] = index_listed([MISSING_CATEGORY], categories)
        return codes, categories

    def find_unknown(self, rows: Rows, complete_columns: Collection[str] = ()) -> dict[str, Array]:
        """Return masks of the sorted ``rows`` with an unknown category, or a gap in one of the ``complete_columns``."""
        masks = {}
        for column in self.columns:
            if column.numbers is None:
                codes, categories = self._index_categories(column.select(rows))
                masks[column.name] = codes == len(categories)
            elif column.name in complete_columns:
                masks[column.name] = column.absent[rows]

        return {name: mask for name, mask in masks.items() if mask.any()}

    def require_known_columns(
        self, rows: Rows, complete_columns: Collection[str] = (), exempt: Collection[str] = ()
    ) -> None:
        """Reject several rows if the model knows no value of a column in any of them.

        One new category says little about a table. But if all values are new, the column is coded differently or was lost
        in an export, and every prediction would silently ignore it.

        Args:
            rows: the sorted indices of the rows to judge, including those that would be skipped.
            complete_columns: the numeric columns that had no empty cell in training.
            exempt: the columns that may be empty in all rows.

        Raises:
            DataError: a column holds only unknown categories, or only empty cells that the model does not know.
        """
        if len(rows) < _MIN_ROWS_TO_JUDGE:
            return

        for whole_column in self.columns:
            column = whole_column if len(rows) == len(whole_column.absent) else whole_column.select(rows)
            if not column.absent.all():
                self._require_known_category(column)
            elif column.name not in exempt and not self._knows_empty_cells(column, complete_columns):
                known = self._list_categories(column)
                expected = f"one of {_quote(known)}" if known else "a number"
                raise DataError(
                    f"{self.name}: column '{column.name}' is empty in all {len(rows):,} rows, but the model expects"
                    f" {expected}; fill it in, or train a model without it"
                )

    def _list_categories(self, column: Column) -> list[str]:
        """Return the categories that the model knows, apart from that of an empty cell."""
        categories = label_declared(self.options.codebook[column.name].categories, self.options.spelling)
        return [category for category in categories if category != MISSING_CATEGORY]

    def _knows_empty_cells(self, column: Column, complete_columns: Collection[str]) -> bool:
        """Return whether a row without a value gets a prediction, and the training may have had such rows."""
        categories = self.options.codebook[column.name].categories
        if self._skips_missing(column):
            return False
        return MISSING_CATEGORY in categories if categories else column.name not in complete_columns

    def _require_known_category(self, column: Column) -> None:
        """Reject a categorical column whose values are all new. Empty cells, even if known, say nothing about its coding."""
        known = self._list_categories(column)
        if column.numbers is not None or not known:
            return

        codes, categories = self._index_categories(column)
        is_unknown = codes == len(categories)
        has_value = ~column.absent

        # Among empty cells that the model knows, a single value is just a new category.
        if is_unknown[has_value].all() and is_unknown.sum() >= _MIN_ROWS_TO_JUDGE:
            seen = dict.fromkeys(column.strings[row] for row in np.flatnonzero(has_value).tolist())
            raise DataError(
                f"{self.name}: the model knows no value of column '{column.name}', which holds {_quote(seen)}; recode"
                f" it to the values of the training, which are {_quote(known)}"
            )

    def describe_unknown(
        self, rows: Rows, complete_columns: Collection[str] = (), embedded: Collection[str] = ()
    ) -> str:
        """Count the rows that :meth:`find_unknown` finds, and show one of their cells; empty if there are none."""
        masks = self.find_unknown(rows, complete_columns)
        if not masks:
            return ""

        n_affected = int(np.any(list(masks.values()), axis=0).sum())
        counts = {find_embedded_column(name, embedded) or name: mask.sum() for name, mask in masks.items()}

        column = next(column for column in self.columns if column.name in masks)
        row = int(rows[masks[column.name].argmax()])
        example = "" if column.absent[row] else column.strings[row]
        origin = self.provenance.origins[row]
        return format_unknown(counts, n_affected=n_affected, n_rows=len(rows), example=example, origin=origin)

    def _encode_column(self, column: Column, provenance: Provenance) -> EncodedColumn:
        if column.numbers is not None or not self.options.codebook[column.name].categories:
            return encode_column(column, provenance, self.options)
        return encode_indices(column.name, *self._index_categories(column), self.options)

    def encode(self, rows: Rows, *, standardized: bool = False) -> Array:
        """Return the float64 features of usable rows, given by their sorted indices.

        Features that will be ``standardized`` may exceed the range of float32.

        Raises:
            DataError: a value in these rows is incompatible with the recipe.
        """
        parsed = [column.select(rows) for column in self.columns]
        provenance = self.provenance.select(rows)
        options = self.options
        try:
            _require_numbers(parsed, provenance, options)
            blocks = [self._encode_column(column, provenance) for column in parsed]
            x = build_matrix(blocks, np.float64) if blocks else np.zeros((len(rows), 0))
            require_finite(
                x, blocks, provenance.origins, allow_nan=options.missing == "keep", standardized=standardized
            )
        except DataError as error:
            raise DataError(f"{self.name}: {error}") from None

        return x


def _quote(values: Iterable[str]) -> str:
    return join_names((repr(value[:60]) for value in values), _MAX_QUOTED_VALUES)


def format_unknown(counts: Mapping[str, int], *, n_affected: int, n_rows: int, example: str, origin: str) -> str:
    """Describe the values that a model does not know, given their number in each column and the text of one."""
    columns = join_names([f"'{name}' ({count:,})" for name, count in counts.items()])
    cell = repr(example[:60]) if example else "an empty cell"
    return (
        f"the model does not know a value in {n_affected:,} of {n_rows:,} rows, in {columns}, such as {cell} ({origin})"
    )


def parse_new_rows(table: RawTable, options: TableOptions, columns: Sequence[str], name: str) -> ParsedRows:
    """Parse the feature columns of new rows.

    Args:
        table: the new rows.
        options: the options stored in the training recipe, with a code for each column.
        columns: the feature columns.
        name: the table's name, for error messages.

    Raises:
        DataError: a column is absent, cannot be parsed, or states another unit than in training.
    """
    options = replace(options, codebook={column: options.codebook.get(column, EMPTY_ENTRY) for column in columns})
    table, options = attach_evidence(table, options)
    absent_columns = [column for column in columns if column not in table.columns]
    if absent_columns:
        raise DataError(
            f"{name} has no column '{absent_columns[0]}', which the model needs: {nearest(absent_columns[0], table.columns)}"
        )

    try:
        parsed = [parse_column(column, table, options) for column in columns]
        require_recorded_units(table, dict(zip(columns, parsed, strict=True)), options)
    except DataError as error:
        raise DataError(f"{name}: {error}") from None

    return ParsedRows(parsed, Provenance.of(table, options, 0), options, name)


def _require_numbers(columns: Sequence[Column], provenance: Provenance, options: TableOptions) -> None:
    """Reject strings in a column that was numeric in the training data."""
    for column in columns:
        holds_strings = column.numbers is None and len(column.absent) > 0
        if holds_strings and not options.codebook[column.name].categories:
            are_numbers = (column_types.are_numbers([text], frozenset()) for text in column.strings)
            bad_row = next((row for row, is_number in enumerate(are_numbers) if not is_number), 0)
            raise DataError(
                f"column '{column.name}' holds '{column.strings[bad_row][:60]}' ({provenance.origins[bad_row]}), but was numeric "
                "in the training data; correct the cell"
            )
