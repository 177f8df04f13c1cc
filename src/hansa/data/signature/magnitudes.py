"""Whether a site's numbers seem to be in another unit, or to hold a code for missing values.

Another unit multiplies all values by one factor, whereas another population mostly overlaps with the rest. The factor is
estimated from whatever is known of the other sites: their values, the pooled bin edges, or the pooled moments. One rule,
:meth:`Magnitudes.is_other_unit`, then judges it.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final, final

import numpy as np

from hansa.core.tensor import Array

_CODE: Final = re.compile(r"-[1789]|-?(9+[789]|777+|888+|99+\.9+)")
_MAX_CODES: Final = 3
"""The number of codes that are sought at each end of a column, as in 997, 998 and 999."""
_MIN_VALUES: Final = 20
_MIN_DISTINCT: Final = 5
_QUANTILES: Final = np.array([0.1, 0.25, 0.5, 0.75, 0.9])
_MIN_FACTOR: Final = 2.0
"""Pounds and kilograms differ by 2.2. Populations often differ by less."""
_LARGE_FACTOR: Final = 8.0
_MAX_SPREAD_RATIO: Final = 1.7
_MIN_OTHER_SHARE: Final = 0.4
"""A pooled summary includes the site's own rows. The site is the exception if at least this share is unlike them."""


def find_codes(values: Array) -> list[float]:
    """Return the repeated values such as -999 that lie far outside all other values.

    >>> find_codes(np.array([-999, -999, 4, 5, 7.5])), find_codes(np.array([60, 85, 99, 99]))
    ([-999.0], [])
    """
    distinct, counts = np.unique(values, return_counts=True)
    if (counts[:_MAX_CODES] == 1).all() and (counts[-_MAX_CODES:] == 1).all():
        return []

    ends = {*distinct[:_MAX_CODES].tolist(), *distinct[-_MAX_CODES:].tolist()}
    is_candidate = np.isin(distinct, [value for value in ends if _CODE.fullmatch(format_code(value))])
    others = distinct[~is_candidate]
    if len(others) < 2:
        return []

    low = others[0]
    high = others[-1]
    step = np.median(np.diff(others))

    codes = []
    for value in distinct[is_candidate & (counts > 1)].tolist():
        gap = max(low - value, value - high)
        is_far = gap > max(high - low, abs(value) / 2)
        is_only_negative = value < 0 <= low
        if (is_far or is_only_negative) and gap > 3 * step:
            codes.append(float(value))
    return codes


def format_code(value: float) -> str:
    """Return a code as a file has it, without the rounding error of float32."""
    return np.format_float_positional(round(float(value), 2), trim="-")


@final
@dataclass(frozen=True)
class Magnitudes:
    """One site's values of a column.

    Args:
        values: the values without codes.
        sizes: their absolute values without the zeros, which are the same in every unit.
        median: the median size.
        quartile_ratio, decile_ratio: the upper quartile or decile of the sizes, divided by the lower one.
    """

    values: Array
    sizes: Array
    median: float
    quartile_ratio: float
    decile_ratio: float

    @staticmethod
    def of(values: Array) -> Magnitudes | None:
        """Describe finite values; None if they are too few to compare, or take as few values as a flag or a grade."""
        if codes := find_codes(values):
            values = values[~np.isin(values, codes)]

        sizes = np.abs(values[values != 0])
        ordered = np.sort(sizes)
        if len(sizes) < _MIN_VALUES or 1 + np.count_nonzero(ordered[1:] != ordered[:-1]) < _MIN_DISTINCT:
            return None

        # These are the values of np.quantile, whose overhead would dominate the comparison of wide tables.
        positions = _QUANTILES * (len(sizes) - 1)
        q10, q25, median, q75, q90 = np.interp(positions, np.arange(len(sizes)), ordered).tolist()
        return Magnitudes(values, sizes, median, quartile_ratio=q75 / q25, decile_ratio=q90 / q10)

    def is_other_unit(self, factor: float) -> bool:
        """Return whether values that are ``factor`` times these lie too far off to be another population's."""
        factor = max(factor, 1 / factor)
        if factor < _MIN_FACTOR:
            return False

        is_small_count = (self.sizes % 1 == 0).all() and (self.sizes == 1).mean() > 0.1
        if is_small_count:  # it has no unit, and differs severalfold between populations
            return False

        # A skewed column, such as an income, overlaps with itself even in a much larger unit.
        width = self.quartile_ratio if factor >= _LARGE_FACTOR else self.decile_ratio
        return factor >= width

    def estimate_from_site(self, other: Magnitudes) -> float:
        """Return the factor from these values to another site's; 1 if no factor explains their difference."""
        factor = other.median / self.median
        if max(factor, 1 / factor) >= _LARGE_FACTOR:
            return factor

        # A unit stretches the spread along with the median. Older patients only shift it.
        narrow, wide = sorted(np.log([self.decile_ratio, other.decile_ratio]))
        return factor if wide <= _MAX_SPREAD_RATIO * narrow else 1.0

    def estimate_from_edges(self, edges: Array) -> float:
        """Return the factor from these values to the pooled bin edges that lie beyond them; 1 if few do."""
        edges = np.unique(edges)  # a feature with fewer bins than the model reserves repeats its last edge
        edges = np.abs(edges[np.isfinite(edges) & (edges != 0)])

        # A frequent value gets only one bin, so the edges are compared with the distinct values.
        low, median, high = np.quantile(np.unique(self.sizes), [0.02, 0.5, 0.98])
        beyond = max(edges[edges < low], edges[edges > high], key=len)
        if len(beyond) < max(_MIN_OTHER_SHARE * len(edges), _MIN_DISTINCT):
            return 1.0
        return float(np.median(beyond) / median)

    def estimate_from_moments(self, mean: float, std: float) -> float:
        """Return the factor that explains the pooled mean and standard deviation; 1 if none does.

        If a share p of all rows is k times the site's own, the pooled mean and mean square exceed the site's by the fractions

            a = p (k - 1)        b = p (k^2 - 1)

        so that k = b / a - 1 and p = a / (k - 1).
        """
        if len(self.sizes) < 0.8 * len(self.values):  # more zeros elsewhere would look like a far smaller unit
            return 1.0

        own_mean = self.values.mean()
        standard_error = self.values.std() / np.sqrt(len(self.values))
        if abs(own_mean) < 8 * standard_error:  # a ratio to this mean would be mostly noise
            return 1.0

        with np.errstate(all="ignore"):
            a = mean / own_mean - 1
            b = np.square([mean, std]).sum() / np.square(self.values).mean() - 1
            factor = b / a - 1
            share = a / (factor - 1)

        # Sampling error can push the share a little above 1, and a small factor a little below 0.
        if _MIN_OTHER_SHARE <= share <= 1.2 and factor > -0.1:
            return max(float(factor), 0.01)
        return 1.0
