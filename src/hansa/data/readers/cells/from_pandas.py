"""Conversion of pandas columns to typed cells, without PyArrow and without importing pandas."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np

from hansa.data.readers.cells.from_arrow import convert_arrow_column
from hansa.data.readers.cells.typed import DateCells, DurationCells, NumberCells, convert_objects


def is_pandas_frame(value: object) -> bool:
    """Return whether a value is a pandas data frame."""
    return any(
        kind.__name__ == "DataFrame" and kind.__module__.split(".")[0] == "pandas" for kind in type(value).__mro__
    )


def convert_pandas_column(column: Any) -> Sequence[str]:
    """Convert a ``Series``. The result shares no mutable memory with it.

    Raises:
        TypeError: its type is not numeric, string, date or duration; the message is the type.
    """
    dtype = column.dtype
    if hasattr(dtype, "pyarrow_dtype"):
        return convert_arrow_column(column.array.__arrow_array__())

    if dtype.name == "category":
        codes = column.cat.codes.to_numpy()
        return convert_objects(dtype.categories.tolist(), codes, ordered=bool(dtype.ordered))

    if dtype.kind in "iubf":  # integers, booleans and floats
        return _convert_numbers(column)

    if dtype.kind == "M":  # timestamps
        if getattr(dtype, "tz", None) is None:
            return DateCells(column.to_numpy(copy=True))
        utc_values = column.dt.tz_convert(None).to_numpy(copy=True)
        return DateCells(utc_values, read_text=partial(_convert_objects, column.copy()))

    if dtype.kind == "m":  # durations
        return DurationCells(column.to_numpy(copy=True))

    if dtype.kind not in "OUT":  # objects and strings
        raise TypeError(dtype.name)
    return _convert_objects(column)


def _convert_numbers(column: Any) -> NumberCells:
    """Copy a numeric column. A missing float becomes NaN, and missing integers are marked in a mask."""
    dtype = column.dtype
    if hasattr(dtype, "numpy_dtype"):  # a nullable type
        storage = np.dtype(dtype.numpy_dtype)
    elif hasattr(dtype, "subtype"):  # a sparse type
        storage = np.dtype(dtype.subtype)
    else:
        storage = np.dtype(dtype)

    if storage.kind == "b":
        storage = np.dtype(np.uint8)

    if isinstance(dtype, np.dtype):  # a plain NumPy type has no missing values but NaN
        return NumberCells(np.array(column.to_numpy(), storage))
    if storage.kind == "f":
        return NumberCells(np.array(column.to_numpy(storage, na_value=np.nan)))

    integers = np.array(column.to_numpy(storage, na_value=0))
    return NumberCells(integers, absent=np.array(column.isna(), bool))


def _convert_objects(column: Any) -> Sequence[str]:
    """Convert a column of Python objects, each distinct value once. An unhashable one, such as a list, is unsupported."""
    try:
        codes, distinct = column.factorize()
    except TypeError:
        unhashable = next(value for value in column if type(value).__hash__ is None)
        raise TypeError(type(unhashable).__name__) from None
    return convert_objects(distinct.tolist(), codes)
