"""A fast path that encodes one row, for a program that answers requests.

:func:`hansa.data.readers.inference_rows.read` works on whole columns and detects their formats, which costs dozens of NumPy
calls for each column however short it is. This module encodes the cells that need no detection: numbers, categories,
dates as objects or in ISO 8601, durations as objects, and empty cells. It declines a row with any other cell, or with a
fault. ``read`` then handles that row, and is also the reference in the tests.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import replace
from datetime import date, time, timedelta
from functools import lru_cache
from typing import Any, Final, final

import numpy as np

from hansa.core import expressions
from hansa.core.expressions.evaluation import list_faults
from hansa.core.study.definitions import fold_name
from hansa.core.table import Column
from hansa.core.tensor import Array
from hansa.data.codebook import EMPTY_ENTRY
from hansa.data.read_context import WITHOUT_DP
from hansa.data.readers import inference_rows
from hansa.data.readers.categorical_columns import build_matcher, label_declared
from hansa.data.readers.cells.from_pandas import is_pandas_frame
from hansa.data.readers.cells.typed import DurationCells, format_cell, to_duration
from hansa.data.readers.derived.cells import restrict_format
from hansa.data.readers.derived.variables import get_input_options, get_recorded_study, list_input_columns
from hansa.data.readers.detection.evidence import HOURS
from hansa.data.readers.encoding.columns import MISSING_CATEGORY
from hansa.data.readers.encoding.recipe import format_unknown
from hansa.data.readers.records import RECORDS_NAME, find_records, read_records, to_python
from hansa.data.readers.table_evidence import attach_evidence
from hansa.data.readers.table_options import TableOptions
from hansa.data.readers.typed_table import build_typed_table
from hansa.data.readers.value_format import MISSING, ValueFormat
from hansa.errors import DataError

_ISO_DATE: Final = re.compile(r"\d{4}-\d\d-\d\d([T ]\d\d:\d\d(:\d\d(\.\d{1,6})?)?(Z|[+-]\d\d:\d\d)?)?", re.ASCII)
_ISO_FORMAT: Final = ValueFormat()
_MAX_NUMBER: Final = 2**53
"""A larger number may be rounded or out of range, which the general reader reports."""
_CACHED_CELLS: Final = 1024


class _Declined(Exception):
    """The row needs the general reader."""


@final
class _NumberParser:
    """Converts one column's values to numbers, with dates in days and durations in hours."""

    def __init__(self, name: str, spelling: ValueFormat) -> None:
        self.is_date = name in spelling.date_columns
        recorded = (spelling.evidence.recorded or {}).get(name)
        self._is_duration = recorded is not None and recorded.unit == HOURS
        self._reads_iso_dates = self.is_date and not spelling.date_format
        self._markers = spelling.missing_markers(name)

        # A user's marker for a missing value is also compared as a number, or as a date or a duration.
        self._missing_numbers = set()
        self._has_time_markers = False
        for text in self._markers - MISSING:
            try:
                self._missing_numbers.add(spelling.parse_number(text))
            except ValueError:
                self._has_time_markers |= any(map(str.isdigit, text))

    def parse(self, value: Any) -> float:
        """Return the number, or NaN for an empty cell."""
        if isinstance(value, (float, int)) and not self.is_date and abs(value) < _MAX_NUMBER:
            return math.nan if value in self._missing_numbers else float(value)
        if value is None or (isinstance(value, str) and value in self._markers):
            return math.nan
        if self._has_time_markers:
            raise _Declined

        if self.is_date and isinstance(value, date):
            return _ISO_FORMAT.parse_date(value.isoformat())
        if self._reads_iso_dates and isinstance(value, str) and _ISO_DATE.fullmatch(value):
            try:
                return _ISO_FORMAT.parse_date(value)
            except ValueError:
                raise _Declined from None

        if self._is_duration and isinstance(value, time | timedelta):
            return float(DurationCells(np.array([to_duration(value)], "timedelta64[us]")).to_hours()[0])
        raise _Declined


@final
class _NumberEncoder:
    """Imputes and scales the values of a numeric column."""

    def __init__(self, name: str, options: TableOptions, is_complete: bool) -> None:
        self._parser = _NumberParser(name, options.spelling)
        self._entry = options.codebook.get(name, EMPTY_ENTRY)
        self._missing = options.missing
        self._is_complete = is_complete

        is_scaled = (self._entry.mean, self._entry.std) != (0.0, 1.0)
        self._keeps_numbers = not (is_scaled or self._parser.is_date or options.spelling.custom_markers(name))

    def encode(self, value: Any) -> tuple[list[float], str | None]:
        """Return the features, and the cell's text if the model does not know the value."""
        if self._keeps_numbers and type(value) in (float, int) and abs(value) < _MAX_NUMBER:  # false for NaN
            return [value], None

        number = self._parser.parse(to_python(value))
        is_empty = math.isnan(number)
        if is_empty and self._missing != "keep":
            if self._missing == "drop" or self._entry.fill is None:
                raise _Declined
            number = self._entry.fill

        scaled = (number - self._entry.mean) / self._entry.std
        if abs(scaled) > _MAX_NUMBER:
            raise _Declined
        return [scaled], "" if is_empty and self._is_complete else None


@final
class _CategoryEncoder:
    """Encodes the values of a categorical column. In a variable, a text such as NA is a category and no empty cell."""

    def __init__(self, name: str, options: TableOptions, is_variable: bool) -> None:
        declared = options.codebook[name].categories
        self._match = build_matcher(declared, options.spelling)
        self._codes = {label: code for code, label in enumerate(label_declared(declared, options.spelling))}
        self._markers = frozenset([""]) if is_variable else options.spelling.missing_markers(name)
        self._options = options
        self._encode_text = lru_cache(_CACHED_CELLS)(self._encode_text_uncached)

    def encode(self, value: Any) -> tuple[list[float], str | None]:
        """Return the features, and the cell's text if the model does not know the value."""
        return self._encode_text(value if type(value) is str else _to_text(to_python(value)))

    def _encode_text_uncached(self, cell: str) -> tuple[list[float], str | None]:
        text = format_cell(cell)
        if text not in self._markers:
            code = self._codes.get(self._match(text) or text)
        elif self._options.missing == "drop":
            raise _Declined
        else:
            text = ""
            code = self._codes.get(MISSING_CATEGORY)

        unknown = text if code is None else None
        if self._options.categories == "ordinal":
            return [code or 0], unknown

        indicators = [0.0] * len(self._codes)
        if code is not None:
            indicators[code] = 1.0
        return indicators[1:] if self._options.drop_first else indicators, unknown


def _to_text(value: Any) -> str:
    if value is None:
        return ""
    if not isinstance(value, (str, int, float)):
        raise _Declined
    return format_cell(value)


@final
class _Variables:
    """Computes a recipe's variables for one row."""

    def __init__(self, recipe: Mapping[str, Any], options: TableOptions) -> None:
        self._study = get_recorded_study(recipe)
        self._options = get_input_options(recipe, self._study, options)
        self.inputs = {name: _NumberParser(name, options.spelling) for name in self._study.columns}
        self.outputs = [name for name in recipe["columns"] if self._study.find_variable(name)]
        self._parse_text = lru_cache(_CACHED_CELLS)(self._parse_text_uncached)

        self._steps = []
        defined = set[str]()
        for variable in self._study.variables:
            earlier_variables = [name for name in variable.expression.columns if fold_name(name) in defined]
            self._steps.append((fold_name(variable.name), variable.expression, earlier_variables))
            defined.add(fold_name(variable.name))

    def compute(self, row: Mapping[Any, Any]) -> dict[str, Any]:
        """Return the values of the variables that the model reads."""
        columns = {fold_name(name): self._to_column(name, to_python(row[name])) for name in self.inputs}

        def read_column(name: str) -> Column:
            return columns[fold_name(name)]

        for key, expression, earlier_variables in self._steps:
            # Numbers that meet no text always convert, which spares most rows a second evaluation.
            has_text = expression.strings or any(read_column(name).kind == "string" for name in expression.columns)
            if has_text and list_faults(expression, read_column, variables=earlier_variables):
                raise _Declined
            columns[key] = expressions.evaluate(expression, read_column, 1, variables=earlier_variables)

        values = {}
        for name in self.outputs:
            column = read_column(name)
            if column.kind == "date" or column.is_duration:
                raise _Declined
            values[name] = to_python(column.to_list()[0])
        return values

    def _to_column(self, name: str, value: Any) -> Column:
        is_word = isinstance(value, str) and value[:1].isalpha()
        if is_word or value is None or self._options.is_categorical(name):
            return self._parse_text(name, _to_text(value))

        parser = self.inputs[name]
        number = parser.parse(value)
        if math.isnan(number) or isinstance(value, time | timedelta):
            raise _Declined
        return Column.from_numbers(np.array([number]), "date" if parser.is_date else None)

    def _parse_text_uncached(self, name: str, text: str) -> Column:
        """Parse a category or an empty cell with the general parser. Neither depends on the row's other cells."""
        if text in self._options.spelling.placeholders and not self._options.is_categorical(name):
            raise _Declined  # The parser warns of it, and the cache would lose that warning.

        table, options = attach_evidence(read_records([{name: text}], WITHOUT_DP), self._options)
        column = build_typed_table(table, options, {})[name]
        if text and column.kind != "string":
            raise _Declined
        return column


@final
class RowEncoder:
    """Encodes single rows by a recipe, which it parses only once."""

    def __init__(self, recipe: Mapping[str, Any]) -> None:
        self._recipe = recipe
        options = inference_rows.ignore_separators(inference_rows.get_inference_options(recipe))

        self._variables = None
        derived = []
        if "variables" in recipe:
            self._variables = _Variables(recipe, options)
            derived = self._variables.outputs
            file_columns = [name for name in recipe["columns"] if name not in derived]
            options = replace(options, spelling=restrict_format(options.spelling, file_columns))

        self._inputs = set(list_input_columns(recipe))
        complete = set(recipe.get("complete", ()))
        self._encoders: dict[str, _NumberEncoder | _CategoryEncoder] = {}
        for name in recipe["columns"]:
            if options.codebook.get(name, EMPTY_ENTRY).categories:
                self._encoders[name] = _CategoryEncoder(name, options, is_variable=name in derived)
            else:
                self._encoders[name] = _NumberEncoder(name, options, is_complete=name in complete)

    def encode(self, source: Any, *, float64: bool, strict: bool) -> Array | None:
        """Return the features of a source of one row, shape (1, features); None if it needs the general reader."""
        if "embeddings" in self._recipe:
            return None

        features: list[float] = []
        unknown = {}
        try:
            row, source_name = self._extract_row(source)
            if not row.keys() >= self._inputs:  # A column may be optional, or spelled in another case.
                return None
            if self._variables is not None:
                row = {**row, **self._variables.compute(row)}

            for name, encoder in self._encoders.items():
                encoded, unknown_text = encoder.encode(row[name])
                features += encoded
                if unknown_text is not None:
                    unknown[name] = unknown_text
        except _Declined, DataError:
            return None

        if unknown:
            example = next(iter(unknown.values()))
            counts = dict.fromkeys(unknown, 1)
            message = format_unknown(counts, n_affected=1, n_rows=1, example=example, origin=f"{source_name}, row 0")
            inference_rows.report_unknown(message, strict)

        return inference_rows.standardize(np.array([features], np.float64), self._recipe, float64)

    def _extract_row(self, source: Any) -> tuple[Mapping[Any, Any], str]:
        """Return a source's only row, and the source's name for messages."""
        records = find_records(source)
        if records is not None and len(records) == 1:
            return records[0], RECORDS_NAME
        if not is_pandas_frame(source) or len(source) != 1 or not source.columns.is_unique:
            raise _Declined

        # A variable can depend on a column's precision, or on the order of its levels, and a Python value has neither.
        names = source.columns.tolist()
        if self._variables is not None:
            for name in self._variables.inputs.keys() & names:
                dtype = source[name].dtype
                is_narrow_float = dtype.kind == "f" and getattr(dtype, "itemsize", 0) < 8
                if is_narrow_float or getattr(dtype, "ordered", False) or hasattr(dtype, "pyarrow_dtype"):
                    raise _Declined

        return dict(zip(names, source.to_numpy(object)[0], strict=True)), inference_rows.FRAME_NAME
