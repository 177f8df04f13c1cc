"""Means and histograms over a fleet, as vectors that can be summed under DP.

Every device counts once, however many values it has. It encodes each statistic as a vector of L2 norm at most 1, which
bounds its influence on the sum:

- A mean is the pair (1, m) / sqrt(2), where m is the mean of the device's values, mapped from [low, high] to [-1, 1]. The
  first element counts the devices that have a value.
- A histogram is the share of the device's values in each bin.

A device without values contributes zeros.
"""

from __future__ import annotations

import math
import unicodedata
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Literal, TypeAlias

import msgspec
import numpy as np

from hansa.core.tensor import Array

Measurements: TypeAlias = Mapping[str, float | str | Sequence[float] | Sequence[str] | Array]
"""A device's values by name: one number or category, or several."""


class Mean(msgspec.Struct, frozen=True, tag_field="kind", tag="mean"):
    """The mean of a measurement, whose values are clamped to [``low``, ``high``].

    If ``source`` is ``"model"``, the SDK measures it by itself: the name is then ``loss`` or ``accuracy``, and the value is
    that of the task's model before the device trains it.
    """

    name: str
    low: float
    high: float
    source: Literal["app", "model"] = "app"

    @property
    def size(self) -> int:
        """The number of elements of the encoding."""
        return 2

    def encode(self, values: Sequence[object]) -> Array:
        """Return the encoding of a device's values.

        >>> (Mean("age", 0, 100).encode([50, 250]) * 2**0.5).round(6).tolist()
        [1.0, 0.5]
        """
        numbers = _select_numbers(values)
        if not numbers.size:
            return np.zeros(self.size)

        mean = np.clip(numbers, self.low, self.high).mean()
        centered = 2 * (mean - self.low) / (self.high - self.low) - 1
        return np.array([1.0, centered]) / math.sqrt(2)


class Histogram(msgspec.Struct, frozen=True, tag_field="kind", tag="histogram"):
    """The distribution of a numeric measurement. A bin includes its lower edge, and the outer bins are unbounded."""

    name: str
    edges: tuple[float, ...]

    @property
    def size(self) -> int:
        """The number of bins."""
        return len(self.edges) + 1

    @property
    def labels(self) -> list[str]:
        """The name of each bin."""
        inner = [f"{low:g} to {high:g}" for low, high in zip(self.edges, self.edges[1:], strict=False)]
        return [f"below {self.edges[0]:g}", *inner, f"{self.edges[-1]:g} or more"]

    def encode(self, values: Sequence[object]) -> Array:
        """Return the encoding of a device's values.

        >>> Histogram("age", (18, 65)).encode([5, 18, 30, 70]).tolist()
        [0.25, 0.5, 0.25]
        """
        numbers = _select_numbers(values)
        bins = np.searchsorted(self.edges, numbers, side="right")
        return np.bincount(bins, minlength=self.size) / max(numbers.size, 1)


class Categories(msgspec.Struct, frozen=True, tag_field="kind", tag="categories"):
    """The distribution of a categorical measurement. A last bin takes the strings that ``categories`` does not list.

    The categories are in Unicode NFC, and a device converts its strings to that form.
    """

    name: str
    categories: tuple[str, ...]

    @property
    def size(self) -> int:
        """The number of bins."""
        return len(self.categories) + 1

    @property
    def labels(self) -> list[str]:
        """The name of each bin."""
        return [*self.categories, "(other)"]

    def encode(self, values: Sequence[object]) -> Array:
        """Return the encoding of a device's values.

        >>> Categories("wind", ("N", "S")).encode(["N", "N", "E", "S"]).tolist()
        [0.5, 0.25, 0.25]
        """
        strings = [unicodedata.normalize("NFC", value) for value in values if isinstance(value, str)]
        counts = Counter(strings)
        listed = [counts.pop(category, 0) for category in self.categories]
        return np.array([*listed, counts.total()]) / max(len(strings), 1)


Statistic: TypeAlias = Mean | Histogram | Categories


def count_elements(statistics: Iterable[Statistic]) -> int:
    """Return the length of the statistics' encodings together."""
    return sum(statistic.size for statistic in statistics)


def encode_statistic(statistic: Statistic, measurements: Measurements, model_metrics: Mapping[str, float]) -> Array:
    """Return a device's encoding of one statistic, from the app's measurements or from the model's metrics."""
    is_model_metric = isinstance(statistic, Mean) and statistic.source == "model"
    source = model_metrics if is_model_metric else measurements

    value = source.get(statistic.name, ())
    values = np.ravel(np.array(value, dtype=object)).tolist()
    return statistic.encode(values)


def _select_numbers(values: Sequence[object]) -> Array:
    """Return the finite numbers among the values. A boolean counts as 0 or 1, and other values as missing."""
    numeric_types = (int, float, np.number, np.bool_)
    numbers = np.array([value for value in values if isinstance(value, numeric_types)], np.float64)
    return numbers[np.isfinite(numbers)]
