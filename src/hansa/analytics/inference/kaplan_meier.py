"""The Kaplan-Meier and Aalen-Johansen estimators on a life table, with intervals, the median and the restricted mean.

With d_j events among n_j rows at risk at time t_j,

    S(t) = prod_{t_j <= t} (1 - d_j / n_j)        Var log S(t) = sum_{t_j <= t} d_j / (n_j (n_j - d_j))

With c_j competing events, S has d_j + c_j in place of d_j, and the cumulative incidence of the event is

    F(t) = sum_{t_j <= t} S(t_{j-1}) d_j / n_j

With these, with sampling weights or with clusters, the module ``curve_jackknife`` replaces Greenwood's variance above.

The rows are counted at each time of an axis and in the open intervals between. With k times there are 2k + 1 *bins*: bin
2j is the open interval before time j, bin 2j + 1 is time j itself, and the last bin is everything after the last time.
The order of the rows within an interval is unknown, so those that are censored or enter in it count as half at risk (the
actuarial estimator). The curve is exact if no interval has both such a row and an event.

References: Kaplan and Meier, "Nonparametric Estimation from Incomplete Observations", Journal of the American
Statistical Association 53, 1958; Greenwood, "The Natural Duration of Cancer", 1926 (the variance); Brookmeyer and
Crowley, "A Confidence Interval for the Median Survival Time", Biometrics 38, 1982; Aalen and Johansen, "An Empirical
Transition Matrix for Non-Homogeneous Markov Chains Based on Censored Observations", Scandinavian Journal of Statistics 5, 1978.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np

from hansa.core.tensor import Array

Z: Final = 1.959963984540054
"""The 97.5% quantile of the standard normal distribution."""

BEFORE_TIMES: Final = np.s_[..., :-1:2]
AT_TIMES: Final = np.s_[..., 1::2]
"""The bins of the intervals before the times, and those of the times themselves."""

_ROUNDING_ERROR: Final = 1e-10
"""A difference of sums of fractional weights is zero if it is below this share of them."""


class LifeTable(NamedTuple):
    """Sums of weights per bin, which is the last axis of each array. The one before it is the group.

    Args:
        died, censored, competed: over the rows that have their event, are censored, and have a competing event in each bin.
        entered: over the rows that enter in it.
    """

    died: Array
    censored: Array
    competed: Array
    entered: Array

    def merge_strata(self) -> LifeTable:
        """Return the table with a single stratum. The axis of strata precedes that of the groups."""
        return LifeTable(*(counts.sum(axis=0, keepdims=True) for counts in self))

    def get_stratum(self, index: int) -> LifeTable:
        """Return the table of one stratum, without that axis."""
        return LifeTable(*(counts[index] for counts in self))

    @property
    def remaining(self) -> Array:
        """The rows that leave in each bin or later, whether they have entered or not."""
        return sum_from_each_bin(self.died + self.censored + self.competed)

    @property
    def missed_share(self) -> Array:
        """The share of each bin for which a row that is censored in it is not at risk: half of an interval."""
        is_interval = np.arange(self.died.shape[-1]) % 2 == 0
        return is_interval / 2

    @property
    def at_risk(self) -> Array:
        """The rows at risk in each bin."""
        at_start = self.remaining - sum_from_each_bin(self.entered)
        actuarial = at_start + self.missed_share * (self.entered - self.censored)

        # Rows that both enter and have their event within one interval could otherwise outnumber those at risk.
        return np.maximum(actuarial, self.died + self.competed)

    @property
    def survivors(self) -> Array:
        """The rows at risk in each bin that have no event of either kind in it."""
        at_risk = self.at_risk
        survivors = at_risk - self.died - self.competed
        return np.where(survivors > _ROUNDING_ERROR * at_risk, survivors, 0.0)

    @property
    def survival(self) -> Array:
        """The product-limit estimate of having had no event of either kind, at the end of each bin."""
        return (1 - divide_or_zero(self.died + self.competed, self.at_risk)).cumprod(axis=-1)

    @property
    def previous_survival(self) -> Array:
        """The same at the start of each bin."""
        return np.insert(self.survival[..., :-1], 0, 1.0, axis=-1)

    def estimate_incidence(self, events: Array) -> Array:
        """Return the cumulative incidence of ``died`` or of ``competed``, at the end of each bin."""
        increments = self.previous_survival * divide_or_zero(events, self.at_risk)
        return np.minimum(increments.cumsum(axis=-1), 1.0)


class Variances(NamedTuple):
    """The variances of the curves, shape (groups, times), and of the areas under them as shares of the horizon."""

    of_curves: Array
    of_areas: Array


class Curves(NamedTuple):
    """The estimates and their 95% confidence limits, each of shape (groups, times)."""

    estimate: Array
    low: Array
    high: Array


def find_bins(axis: Array, times: Array) -> Array:
    """Return the bin of each time."""
    # The two searches agree between the axis's times and differ by one at a time, so their sum is the bin.
    return np.searchsorted(axis, times) + np.searchsorted(axis, times, side="right")


def sum_from_each_bin(counts: Array) -> Array:
    """Return the reverse cumulative sum over the bins: each bin's count plus all later ones."""
    return counts[..., ::-1].cumsum(axis=-1)[..., ::-1]


def add_intervals(estimate: Array, variance: Array, interval: str) -> Curves:
    """Return probabilities with their confidence limits on the scale ``interval``."""
    margin = Z * divide_or_zero(np.sqrt(variance), estimate)  # the half-width of the interval of log p
    if interval == "linear":
        return Curves(estimate, low=(estimate * (1 - margin)).clip(0, 1), high=(estimate * (1 + margin)).clip(0, 1))

    # The interval is symmetric on the scale of log(-log p).
    with np.errstate(divide="ignore", invalid="ignore", over="ignore"):
        exponent = np.where(estimate < 1 - _ROUNDING_ERROR, np.exp(-margin / np.log(estimate)), 1.0)
        return Curves(estimate, low=estimate**exponent, high=estimate ** (1 / exponent))


def find_medians(axis: Array, curves: Array, is_hidden: Array, method: str) -> Array:
    """Return the first time at which each group's curve is at most one half; NaN if there is none, or it is hidden.

    With the method ``"midpoint"``, return the mean of that time and the first below one half, if there is one.
    """
    has_reached = curves <= 0.5 + 1e-12
    first = has_reached.argmax(axis=1)
    last = np.maximum(first, (curves < 0.5 - 1e-12).argmax(axis=1)) if method == "midpoint" else first

    groups = np.arange(len(curves))
    is_known = has_reached.any(axis=1) & ~is_hidden[groups, first] & ~is_hidden[groups, last]
    return np.where(is_known, axis[first] + (axis[last] - axis[first]) / 2, np.nan)


def measure_widths(axis: Array, horizon: float | None) -> Array:
    """Return the share of the time from 0 to ``horizon`` for which a curve has its value of each bin; zeros for None."""
    widths = np.zeros(2 * len(axis) + 1)
    if horizon is not None:
        widths[AT_TIMES] = np.diff(np.append(axis, np.inf).clip(0, horizon)) / horizon
    return widths


def estimate_greenwood_variances(table: LifeTable, widths: Array) -> Variances:
    """Return the variances for a table without strata or competing events, given :func:`measure_widths`."""
    survival = table.survival
    terms = divide_or_zero(divide_or_zero(table.died, table.at_risk), table.survivors)

    # A bin's factor 1 - d / n scales the whole area after it.
    later_areas = sum_from_each_bin(survival * widths)
    return Variances((survival**2 * terms.cumsum(axis=-1))[AT_TIMES], (later_areas**2 * terms).sum(axis=-1))


def divide_or_zero(numerator: Array, denominator: Array) -> Array:
    """Divide, with the result 0 where the denominator is not positive, as in a bin in which no row is at risk."""
    shape = np.broadcast_shapes(numerator.shape, denominator.shape)
    return np.asarray(np.divide(numerator, denominator, out=np.zeros(shape), where=denominator > 0))
