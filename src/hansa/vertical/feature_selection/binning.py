"""The settings that control how one feature is binned."""

from __future__ import annotations

import math
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, final, get_args

from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.errors import ConfigError
from hansa.vertical.feature_selection.weight_of_evidence import Trend

TRENDS: Final = get_args(Trend)


@final
@dataclass(frozen=True, kw_only=True)
class Binning:
    """How one column is binned for its weight of evidence (WoE). Missing values always have a bin of their own.

    All parties read the plan, so these settings show them the column's name, and the cuts and codes listed here.

    >>> Binning(trend="valley", special=[-9, -8]).special
    (-9.0, -8.0)

    Args:
        trend: the course of the rate of class 1 from bin to bin: ``"ascending"``, ``"descending"``, ``"monotonic"`` (the
            better of these two), ``"peak"``, ``"valley"``, ``"none"`` (any course), or ``"auto"`` (monotonic, unless a
            peak or valley is clearly better). None takes the protocol's. Categories are grouped by their rate, unless
            the trend names a direction or a turning point, which then applies to their declared order.
        special: the values or categories that are codes, such as -9 for "no record". Each has a bin of its own, outside
            the trend.
        cuts: for numbers, the bounds between the bins, in ascending order and in the table's units. A value at a cut
            belongs to the bin above it. These are the final bins, unless ``trend`` is set too, which may merge them.
        groups: for categories, the final bins. The categories that no group lists share the bin ``(other)``.
    """

    trend: Trend | None = None
    special: tuple[float | str, ...] = ()
    cuts: tuple[float, ...] = ()
    groups: tuple[tuple[float | str, ...], ...] = ()

    def __post_init__(self) -> None:
        coerce_fields(self)
        if self.trend is not None:
            validation.choice("Binning.trend", self.trend, TRENDS)

        is_ascending = all(lower < upper for lower, upper in pairwise(self.cuts))
        if not is_ascending or not all(map(math.isfinite, self.cuts)):
            raise ConfigError(f"Binning.cuts must be finite and strictly ascending, not {list(self.cuts)}")
        if self.groups and (self.cuts or self.trend):
            raise ConfigError("Binning.groups sets the final bins of categories; remove cuts and trend")
        if not all(self.groups):
            raise ConfigError("Binning.groups has an empty group; remove it")

        listed = [*self.special, *(category for group in self.groups for category in group)]
        for value in listed:
            if isinstance(value, float) and math.isnan(value):
                raise ConfigError("Binning: missing values have their own bin already; remove nan")
            if listed.count(value) > 1:
                raise ConfigError(f"Binning lists {value!r} twice in special and groups, but a value has only one bin")
