"""The fitted bins of a party's columns, with their counts and weights of evidence (WoE). They never leave the party."""

from __future__ import annotations

from collections.abc import Sequence
from typing import final

import msgspec
import numpy as np

from hansa.core.tensor import Array, Tensor
from hansa.learners.boosting.binning import to_float32
from hansa.vertical.engine.stability import compute_stability_index


@final
class BinMap(msgspec.Struct, frozen=True):
    """The bin of every value of one column. Values are those of the encoded features, not of the table.

    >>> ages = BinMap([], cuts=[30.0], interval_bins=[0, 1], values=[-9.0], value_bins=[2], missing_bin=3)
    >>> ages.locate(np.array([[29.0], [30.0], [-9.0], [np.nan]])).tolist()
    [0, 1, 2, 3]

    Args:
        thresholds: for a one-hot column, the value above which each indicator is set; otherwise empty. The value of such
            a column is the index of the indicator that is set, or -1.
        cuts: the ascending bounds between the intervals. A value at a cut belongs to the interval above it.
        interval_bins: the bin of each interval. A categorical column has one interval, for all unlisted categories.
        values, value_bins: the special codes and categories, which are matched exactly, and the bin of each.
        missing_bin: the bin of NaN.
    """

    thresholds: list[float]
    cuts: list[float]
    interval_bins: list[int]
    values: list[float]
    value_bins: list[int]
    missing_bin: int

    def locate(self, x: Array) -> Array:
        """Return the bin of each row, given the column's features, shape (rows, features)."""
        column = collapse_indicators(x, self.thresholds)
        cuts = np.array(self.cuts)
        values = np.array(self.values)
        if column.dtype == np.float32:  # a cell that was rounded must still equal its cut or special code
            cuts = to_float32(cuts)
            values = to_float32(values)

        bins: Array = np.array(self.interval_bins)[np.searchsorted(cuts, column, side="right")]
        for value, value_bin in zip(values, self.value_bins, strict=True):
            bins[column == value] = value_bin
        bins[np.isnan(column)] = self.missing_bin
        return bins

    def merge(self, groups: Array) -> BinMap:
        """Return the map in which each bin ``b`` has become the bin ``groups[b]``."""
        return msgspec.structs.replace(
            self,
            interval_bins=groups[self.interval_bins].tolist(),
            value_bins=groups[self.value_bins].tolist(),
            missing_bin=int(groups[self.missing_bin]),
        )


def collapse_indicators(x: Array, thresholds: Sequence[float]) -> Array:
    """Return one value for each row of a column's features; see :attr:`BinMap.thresholds`."""
    if not thresholds:
        return x[:, 0]

    is_set = x > np.array(thresholds)
    return np.where(is_set.any(axis=1), is_set.argmax(axis=1), -1).astype(np.float64)


@final
class FeatureBins(msgspec.Struct, frozen=True):
    """The bins of one column of a party's table.

    Args:
        name: the column's name.
        inputs: the names of its encoded features.
        bin_map: the bin of each value.
        labels: a description of each bin, in the table's units.
        rows, test_rows: the number of training and of held-out rows in each bin.
        class_weights: each bin's training weight of class 1 and of class 0, shape (bins, 2); NaN where the party has
            not learned it.
        woe: each bin's WoE; NaN if the party has not learned it. For bands, it holds what else replaces a value: a row of
            indicators, shape (bins, features), or the bin's term of the log odds.
    """

    name: str
    inputs: list[str]
    bin_map: BinMap
    labels: list[str]
    rows: list[int]
    test_rows: list[int]
    class_weights: Tensor
    woe: Tensor

    @property
    def stability_index(self) -> float:
        """The population stability index of the held-out rows against the training rows; NaN without any."""
        return compute_stability_index(np.array(self.rows), np.array(self.test_rows))


def locate_all(features: Sequence[FeatureBins], x: Array) -> Array:
    """Return each row's bin in each column, shape (rows, columns), given the inputs of these columns side by side."""
    bins = np.zeros((len(x), len(features)), np.intp)
    start = 0
    for index, feature in enumerate(features):
        end = start + len(feature.inputs)
        bins[:, index] = feature.bin_map.locate(x[:, start:end])
        start = end
    return bins


def encode_woe(features: Sequence[FeatureBins], bins: Array) -> Array:
    """Return the WoE of the bins that :func:`locate_all` found."""
    encoded = [feature.woe.array[bins[:, index]] for index, feature in enumerate(features)]
    return np.column_stack([np.zeros((len(bins), 0)), *encoded])


def tabulate_bins(features: Sequence[FeatureBins]) -> dict[str, Array]:
    """Return a table with one row per bin. An *event* is a row of class 1, counted with its sample weight."""
    class_weights = np.concatenate([np.zeros((0, 2)), *(feature.class_weights.array for feature in features)])
    events, non_events = class_weights.T
    weights = events + non_events

    return {
        "feature": np.array([feature.name for feature in features for _ in feature.labels], object),
        "bin": np.array([label for feature in features for label in feature.labels], object),
        "rows": np.array([rows for feature in features for rows in feature.rows], np.int64),
        "events": events,
        "non_events": non_events,
        "event_rate": np.divide(events, weights, out=np.full(len(weights), np.nan), where=weights > 0),
        "woe": np.concatenate([np.zeros(0), *(feature.woe.array for feature in features)]),
        "test_rows": np.array([rows for feature in features for rows in feature.test_rows], np.int64),
    }
