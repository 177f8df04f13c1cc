"""Prebinning: a party divides each of its columns into fine bins, without labels, for the guest to merge.

The prebins of a column come in this order: those that may be merged (quantile intervals, or categories), those that stay
apart (special codes, and ``(other)`` for rare categories), and last the one for missing values. The guest sees only their
counts and a :class:`Layout`. Their bounds and names stay with the party.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, final

import msgspec
import numpy as np

from hansa.core.tensor import Array, Tensor
from hansa.data.readers.encoding.columns import MISSING_CATEGORY
from hansa.errors import DataError, nearest
from hansa.learners.boosting.binning import choose_cuts
from hansa.vertical.engine.feature_bins import BinMap, FeatureBins, collapse_indicators
from hansa.vertical.feature_selection.binning import Binning
from hansa.vertical.feature_selection.source_columns import SourceColumn
from hansa.vertical.feature_selection.weight_of_evidence import Trend

MAX_PREBINS: Final = 256
_MAX_DIGITS: Final = 17
"""The significant digits that identify any float64."""


@final
class Layout(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What the guest must know to merge the prebins of a column.

    Args:
        mergeable: the number of leading prebins that may be merged.
        trend: their trend; None for categories without an order.
        width: the length of :attr:`Prebins.basis`.
    """

    mergeable: int
    trend: Trend | None
    width: int = 1


@final
@dataclass(frozen=True, eq=False)
class Prebins:
    """The prebins of one column.

    Args:
        column: the column.
        bin_map: the prebin of each value.
        layout: how they may be merged.
        bounds: for numbers, the bounds of the intervals as text, from ``-inf`` to ``inf``; empty for categories.
        labels: a description of each prebin that is not an interval.
        basis: the indices of the encoded features that stand for the column in a test of collinearity.
    """

    column: SourceColumn
    bin_map: BinMap
    layout: Layout
    bounds: list[str]
    labels: list[str]
    basis: list[int]

    def __len__(self) -> int:
        return self.bin_map.missing_bin + 1

    def locate(self, x: Array) -> Array:
        """Return the prebin of each row, given all of the party's features."""
        return self.bin_map.locate(x[:, self.column.features])

    def merge(self, groups: Array, class_weights: Array, woe: Array, x: Array, test_x: Array) -> FeatureBins:
        """Return the column's final bins.

        Args:
            groups, class_weights, woe: for each prebin, its group, and that group's class weights and WoE.
            x, test_x: all of the party's features of the training and the held-out rows.
        """
        _, first_prebins, bins = np.unique(groups, return_index=True, return_inverse=True)
        n_bins = len(first_prebins)

        return FeatureBins(
            name=self.column.name,
            inputs=self.column.feature_names,
            bin_map=self.bin_map.merge(bins),
            labels=[self._describe(np.flatnonzero(bins == index).tolist()) for index in range(n_bins)],
            rows=np.bincount(bins[self.locate(x)], minlength=n_bins).tolist(),
            test_rows=np.bincount(bins[self.locate(test_x)], minlength=n_bins).tolist(),
            class_weights=Tensor(class_weights[first_prebins]),
            woe=Tensor(woe[first_prebins]),
        )

    def _describe(self, prebins: list[int]) -> str:
        """Return the label of a group of prebins."""
        n_intervals = max(len(self.bounds) - 1, 0)
        first = prebins[0]
        if first >= n_intervals:
            return ", ".join(self.labels[prebin - n_intervals] for prebin in prebins)

        bracket = "(" if first == 0 else "["
        return f"{bracket}{self.bounds[first]}, {self.bounds[prebins[-1] + 1]})"


def prebin_numbers(column: SourceColumn, x: Array, binning: Binning, default_trend: Trend, intervals: int) -> Prebins:
    """Divide a numeric column at its manual cuts, or else into at most ``intervals`` of equal frequency.

    Args:
        column: the column.
        x: all of the party's features of the training rows.
        binning, default_trend: the column's settings, and the trend if they name none.
        intervals: the number of quantile intervals.

    Raises:
        DataError: the settings are meant for categories, or give too many prebins.
    """
    if binning.groups:
        raise DataError(
            f"binning of '{column.name}': groups needs categories, but the column holds numbers; "
            f"use cuts, or load it with encode={column.name}"
        )

    special = _encode_numbers(column, binning.special)
    if binning.cuts:
        table_cuts = list(binning.cuts)
        cuts = column.encode(np.array(table_cuts))[:, 0].tolist()
    else:
        values = x[:, column.features[0]]
        is_regular = ~np.isnan(values) & ~np.isin(values, np.array(special).astype(_float_type(values)))
        table_cuts, cuts = _find_quantile_cuts(
            column, values[is_regular], min(intervals, MAX_PREBINS - 1 - len(special))
        )

    n_intervals = len(cuts) + 1
    missing_bin = n_intervals + len(special)
    _check_prebin_count(column, missing_bin + 1)

    is_final = bool(binning.cuts) and binning.trend is None
    return Prebins(
        column=column,
        bin_map=BinMap(
            thresholds=[],
            cuts=cuts,
            interval_bins=list(range(n_intervals)),
            values=special,
            value_bins=list(range(n_intervals, missing_bin)),
            missing_bin=missing_bin,
        ),
        layout=Layout(mergeable=0 if is_final else n_intervals, trend=binning.trend or default_trend),
        bounds=["-inf", *map(_format_value, table_cuts), "inf"],
        labels=[*(f"special {_format_value(code)}" for code in binning.special), MISSING_CATEGORY],
        basis=column.features,
    )


def _find_quantile_cuts(column: SourceColumn, values: Array, intervals: int) -> tuple[list[float], list[float]]:
    """Return the cuts between intervals of equal frequency, in the table's units and in those of the feature."""
    distinct, counts = np.unique(values, return_counts=True)

    table_cuts = []
    cuts = []
    for index in choose_cuts(counts, max(intervals, 1)).tolist():
        below, above = distinct[index : index + 2].tolist()

        # Any cut in (below, above] divides the training rows alike, so take the one that is easiest to read.
        table_cut = column.decode(above)
        cut = above
        for candidate in _round_gradually([table_cut, column.decode(below / 2 + above / 2)]):
            encoded = float(column.encode(np.array([candidate]))[0, 0])
            with np.errstate(over="ignore"):
                rounded = float(_float_type(values)(encoded))
            if below < rounded <= above:
                table_cut = candidate
                cut = encoded
                break

        table_cuts.append(table_cut)
        cuts.append(cut)

    return table_cuts, cuts


def prebin_categories(column: SourceColumn, x: Array, binning: Binning, min_rows: float) -> Prebins:
    """Give each category, or each manual group of categories, a prebin.

    The rate of class 1 in a rare category is mostly noise, and its place among the groups would reveal its few labels. So
    the categories with fewer than ``min_rows`` training rows share the prebin ``(other)``. The other arguments are those of
    :func:`prebin_numbers`.

    Raises:
        DataError: the settings are meant for numbers, name an unknown category, or give too many prebins.
    """
    if binning.cuts:
        raise DataError(f"binning of '{column.name}': cuts needs numbers, but the column holds categories; use groups")

    thresholds = column.encode(np.array([0.5]))[0].tolist() if column.is_one_hot else []
    values = collapse_indicators(x[:, column.features], thresholds)
    value_by_name = _list_categories(column, values, binning)

    special = _find_categories(column, binning.special, value_by_name)
    if binning.groups:
        groups = [_find_categories(column, group, value_by_name) for group in binning.groups]
    else:
        names = [name for name in value_by_name if name != MISSING_CATEGORY and name not in special]
        encoded = np.array([value_by_name[name] for name in names]).astype(_float_type(values))
        frequent = _find_frequent(values, encoded, min_rows, MAX_PREBINS - 2 - len(special))
        groups = [[names[index]] for index in frequent]

    prebins = [*groups, *([name] for name in special)]
    other_bin = len(prebins)
    _check_prebin_count(column, other_bin + 2)

    # Loading makes a category of the empty cells. It is the missing bin, unless the settings place it elsewhere.
    bin_by_name = {name: index for index, prebin in enumerate(prebins) for name in prebin}
    if MISSING_CATEGORY in value_by_name:
        bin_by_name.setdefault(MISSING_CATEGORY, other_bin + 1)

    labels = [*map(", ".join, groups), *(f"special {name}" for name in special)]
    other_label = _name_other_bin({*labels, *value_by_name})

    basis = _choose_basis(column, values, min_rows)
    is_ordered = binning.trend in ("ascending", "descending", "peak", "valley")
    return Prebins(
        column=column,
        bin_map=BinMap(
            thresholds=thresholds,
            cuts=[],
            interval_bins=[other_bin],
            values=[value_by_name[name] for name in bin_by_name],
            value_bins=list(bin_by_name.values()),
            missing_bin=other_bin + 1,
        ),
        layout=Layout(
            mergeable=0 if binning.groups else len(groups),
            trend=binning.trend if is_ordered else None,
            width=len(basis),
        ),
        bounds=[],
        labels=[*labels, other_label, MISSING_CATEGORY],
        basis=basis,
    )


def _name_other_bin(taken: Collection[str]) -> str:
    """Return the label of the bin for rare and unknown categories, which differs from all names that the column has.

    >>> _name_other_bin({"rent", "other"}), _name_other_bin({"rent", "(other)"})
    ('(other)', '((other))')
    """
    label = "(other)"
    while label in taken:
        label = f"({label})"
    return label


def _choose_basis(column: SourceColumn, values: Array, min_rows: float) -> list[int]:
    """Return the indices of a categorical column's features, without rare indicators and without a redundant one."""
    if not column.is_one_hot:
        return column.features

    indicators = _find_frequent(values, np.arange(len(column.features)), min_rows, MAX_PREBINS)
    if np.isin(values, indicators).all():  # they add up to 1
        indicators = indicators[1:]
    return [column.features[index] for index in indicators or [int(values.max(initial=0))]]


def _list_categories(column: SourceColumn, values: Array, binning: Binning) -> dict[str, float]:
    """Return the value of each category in the column's features, by the category's name and in its order."""
    codes = np.arange(len(column.categories))
    if column.is_one_hot:
        n_dropped = len(column.categories) - len(column.features)
        return dict(zip(column.categories, (codes - n_dropped).astype(np.float64).tolist(), strict=True))
    if column.categories:
        return dict(zip(column.categories, column.encode(codes)[:, 0].tolist(), strict=True))

    # The plan declares these numbers categorical. Those that the settings list need not occur in the training rows.
    listed = [*binning.special, *(category for group in binning.groups for category in group)]
    value_by_number = dict(zip(_require_numbers(column, listed), _encode_numbers(column, listed), strict=True))
    listed_values = np.array(list(value_by_number.values())).astype(_float_type(values))
    for value in np.setdiff1d(values[~np.isnan(values)], listed_values).tolist():
        value_by_number[_decode_exactly(column, value, _float_type(values))] = value
    return {_format_value(number): value_by_number[number] for number in sorted(value_by_number)}


def _decode_exactly(column: SourceColumn, value: float, float_type: type[np.floating]) -> float:
    """Return the shortest number that the column encodes as ``value``."""
    decoded = column.decode(value)
    for candidate in _round_gradually([decoded]):
        if float_type(column.encode(np.array([candidate]))[0, 0]) == value:
            return candidate
    return decoded


def _find_categories(column: SourceColumn, listed: Sequence[float | str], categories: dict[str, float]) -> list[str]:
    """Return the names of the categories that a setting lists.

    Raises:
        DataError: the column has no such category.
    """
    names = [_format_value(category) for category in listed]
    for name in names:
        if name not in categories:
            raise DataError(f"binning of '{column.name}': it has no category '{name}'; {nearest(name, categories)}")
    return names


def _find_frequent(values: Array, categories: Array, min_rows: float, limit: int) -> list[int]:
    """Return the ascending indices of the categories with at least ``min_rows`` rows, at most the ``limit`` largest."""
    distinct, rows = np.unique(values, return_counts=True)
    rows_by_value = dict(zip(distinct.tolist(), rows.tolist(), strict=True))
    counts = np.array([rows_by_value.get(category, 0) for category in categories.tolist()], np.int64)

    largest = np.argsort(-counts, kind="stable")[: max(limit, 0)]
    return sorted(largest[counts[largest] >= min_rows].tolist())


def _encode_numbers(column: SourceColumn, listed: Sequence[float | str]) -> list[float]:
    """Return the feature's values for the numbers that a setting lists."""
    numbers = np.array(_require_numbers(column, listed))
    encoded: list[float] = column.encode(numbers)[:, 0].tolist()
    return encoded


def _require_numbers(column: SourceColumn, listed: Sequence[float | str]) -> list[float]:
    """Return the values that a setting lists for a column of numbers.

    Raises:
        DataError: one is a string.
    """
    numbers = []
    for value in listed:
        if isinstance(value, str):
            raise DataError(
                f"binning of '{column.name}': the column holds numbers, but '{value}' is a string; unquote it"
            )
        numbers.append(value)
    return numbers


def _check_prebin_count(column: SourceColumn, count: int) -> None:
    if count > MAX_PREBINS:
        raise DataError(f"binning of '{column.name}' gives {count} bins, but at most {MAX_PREBINS} are possible")


def _round_gradually(numbers: Sequence[float]) -> Iterator[float]:
    """Yield 0, and then the numbers rounded to one significant digit, to two, and so on."""
    yield 0.0
    for digits in range(1, _MAX_DIGITS + 1):
        for number in numbers:
            if math.isfinite(number):
                yield float(f"{number:.{digits}g}")


def _float_type(values: Array) -> type[np.floating]:
    """Return the precision in which :meth:`BinMap.locate` compares these values."""
    return np.float32 if values.dtype == np.float32 else np.float64


def _format_value(value: float | str) -> str:
    """Return a category as it is, and a number in its shortest exact form, as in ``-9`` or ``0.25``."""
    if isinstance(value, str):
        return value
    return repr(float(value)).removesuffix(".0")
