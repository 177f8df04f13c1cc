"""Toy keys for binning, and the rows that the label of a bin describes."""

from __future__ import annotations

import pandas as pd

KEYS = {"security_level": "toy", "scheme": "okamoto-uchiyama"}


def select_rows(column, label, listed):
    """Return the mask of the rows that a bin's label describes. ``listed`` is the text of all labels of the column."""
    if label == "missing":
        return column.isna()
    if label == "(other)":
        return column.notna() & ~column.map(lambda value: str(value) in listed)
    if label.startswith("special "):
        code = label.removeprefix("special ")
        return column == (float(code) if pd.api.types.is_numeric_dtype(column) else code)
    if label[0] in "[(":
        lower, upper = map(float, label[1:-1].split(", "))
        is_special = column.map(lambda value: f"special {value:.0f}" in listed)
        return (column >= lower) & (column < upper) & ~is_special
    return column.isin(label.split(", "))
