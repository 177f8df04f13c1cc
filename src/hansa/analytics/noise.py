"""Standard errors and intervals for answers that carry DP noise.

The scale of the noise is public, so reporting it costs no privacy. :class:`~hansa.analytics.Analysis` passes it to a query
beside the totals, and :meth:`Noise.of` reads it there. The noise on each element of a total is independent and has mean 0.

An interval describes the noise alone: in 95 % of runs, it covers the answer that the same rows would give without noise.
It is no confidence interval for a population, and it does not cover the bias from clipping.

Reference: Fieller, "Some Problems in Interval Estimation", Journal of the Royal Statistical Society B 16(2), 1954.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace
from statistics import NormalDist
from typing import Final, final

import numpy as np
from msgspec import structs

from hansa.analytics.query import NOISE_STD, RECORD_LEVEL_NOISE, Answer, Sums
from hansa.core.rng import Key
from hansa.core.tensor import Array

Z: Final = NormalDist().inv_cdf(0.975)
"""The half-width of a 95 % interval, in standard errors."""
UNCERTAINTY: Final = "uncertainty"
"""The name of the table with the standard errors and intervals of an answer that has several columns."""
MIN_SIGNAL: Final = 3.0
"""A ratio, such as a mean, is withheld unless its denominator exceeds the noise by this factor."""
DOMINATED: Final = "Values that the noise dominates are withheld; more rows or a larger epsilon would show them."
_DRAWS: Final = 200


@final
@dataclass(frozen=True)
class Estimates:
    """Noisy values with their standard errors and 95 % intervals. All arrays have the same shape.

    Args:
        value: the estimates; NaN where suppressed as a small cell.
        standard_error: the standard deviation of each estimate over the noise.
        low, high: the ends of the intervals; NaN if the noise leaves them unbounded.
        is_dominated: the mask of the values that are mostly noise, which an answer withholds.
    """

    value: Array
    standard_error: Array
    low: Array
    high: Array
    is_dominated: Array

    @staticmethod
    def normal(value: Array, standard_error: Array | float, is_dominated: Array) -> Estimates:
        """Return estimates whose errors are normally distributed."""
        errors = np.where(np.isnan(value), np.nan, standard_error)
        return Estimates(value, errors, value - Z * errors, value + Z * errors, is_dominated)

    @property
    def shown(self) -> Array:
        """The values, with NaN for those that the noise dominates."""
        return np.where(self.is_dominated, np.nan, self.value)

    def transform(self, function: Callable[[Array], Array], slope: Array | float = 1.0) -> Estimates:
        """Return the estimates of a non-decreasing function of the values, given its derivative at each of them."""
        return Estimates(
            function(self.value),
            self.standard_error * slope,
            function(self.low),
            function(self.high),
            self.is_dominated,
        )

    def clip(self, low: Array | float, high: Array | float) -> Estimates:
        """Return the estimates within the range of possible values. The intervals keep their coverage."""
        return self.transform(lambda values: np.clip(values, low, high))

    def withhold(self, mask: Array) -> Estimates:
        """Return the estimates with further values marked as dominated by the noise."""
        return replace(self, is_dominated=self.is_dominated | mask)

    def erase(self, mask: Array) -> Estimates:
        """Return the estimates with NaN for the values in ``mask``, and for their errors and intervals."""
        value, error, low, high = np.where(mask, np.nan, [self.value, self.standard_error, self.low, self.high])
        return Estimates(value, error, low, high, self.is_dominated)

    def __getitem__(self, index: int | tuple[slice, int]) -> Estimates:
        parts = (self.value, self.standard_error, self.low, self.high, self.is_dominated)
        return Estimates(*(part[index] for part in parts))


@final
@dataclass(frozen=True)
class Noise:
    """The DP noise on the totals of a round.

    Args:
        std: its standard deviation on each element of a total.
        is_record_level: whether ``record_level_dp`` adds some of it, so that the parties clip values to a query's range.
    """

    std: float
    is_record_level: bool = False

    @staticmethod
    def of(total: Sums) -> Noise | None:
        """Return the noise on the totals; None if they are exact, or if a stage does not declare the size of its noise."""
        if NOISE_STD not in total:
            return None
        return Noise(float(total[NOISE_STD]), RECORD_LEVEL_NOISE in total)

    def to_totals(self) -> dict[str, Array]:
        """Return the entries from which :meth:`of` reads this noise."""
        entries = {NOISE_STD: np.array(self.std)}
        if self.is_record_level:
            entries[RECORD_LEVEL_NOISE] = np.ones(())
        return entries

    def dominates(self, denominator: Array) -> Array:
        """Return whether sums are too small, or too noisy, to divide by. A suppressed sum is not dominated."""
        is_small: Array = denominator <= max(MIN_SIGNAL * self.std, 0.5)
        return is_small

    def compute_threshold(self, counts: int, false_positive_rate: float) -> float:
        """Return the size that the noise exceeds on any of this many counts only at the given rate, by the union bound."""
        return -NormalDist().inv_cdf(false_positive_rate / counts) * self.std

    def estimate_counts(self, counts: Array, terms: Array | int = 1) -> Estimates:
        """Return estimates of counts, each of which adds up ``terms`` noisy totals.

        A count is dominated if its interval includes 0, unless the noise is so small that it rounds away.
        """
        errors = self.std * np.sqrt(terms)
        is_dominated = (counts < Z * errors) & (Z * errors > 0.5)
        return Estimates.normal(counts, errors, is_dominated).clip(0, np.inf)

    def estimate_means(self, sums: Array, counts: Array) -> Estimates:
        """Return estimates of sums divided by counts, with Fieller's intervals.

        With the true ratio m, sum - m * count is noise with the variance std^2 (1 + m^2). The interval holds every m for
        which that is plausible, so its coverage is exact. The standard error is that of the delta method.
        """
        is_dominated = self.dominates(counts)
        counts = np.where(is_dominated, np.nan, counts)
        means = sums / counts
        errors = self.std * np.sqrt(1 + means**2) / counts

        # The ends are the roots of (mean - m)^2 = g (1 + m^2), and g < 1 wherever the count is not dominated.
        g = (Z * self.std / counts) ** 2
        centres = means / (1 - g)
        margins = np.sqrt(g * (1 + means**2 - g)) / (1 - g)
        return Estimates(means, errors, centres - margins, centres + margins, is_dominated)

    def propagate(self, statistic: Callable[[Sums], Array], totals: Sums) -> Estimates:
        """Return estimates of a smooth function of noisy totals, by the parametric bootstrap.

        A value is dominated, and has no interval, if further noise of the same size can make it undefined.
        """
        generator = Key.root(0).child("noise bootstrap").generator()

        def add_noise() -> Sums:
            return {name: part + generator.normal(0, self.std, np.shape(part)) for name, part in totals.items()}

        with np.errstate(divide="ignore", invalid="ignore"):
            value = statistic(totals)
            errors = np.std([statistic(add_noise()) for _ in range(_DRAWS)], axis=0, ddof=1)
        return Estimates.normal(value, errors, is_dominated=np.isnan(value + errors))


def add_uncertainty(answer: Answer, estimates: Mapping[str, Estimates]) -> Answer:
    """Return the answer with noisy estimates in place of the named columns, and with their errors and intervals.

    An answer that is a single column of counts gets the columns ``standard_error``, ``ci_lower`` and ``ci_upper``. Any other keeps its
    columns, and gets the table ``uncertainty`` with a row for each estimate.
    """
    columns = answer.columns | {name: column.shown.tolist() for name, column in estimates.items()}
    tables = dict(answer.tables)
    spread = {
        "standard_error": np.column_stack([column.standard_error for column in estimates.values()]).ravel().tolist(),
        "ci_lower": np.column_stack([column.low for column in estimates.values()]).ravel().tolist(),
        "ci_upper": np.column_stack([column.high for column in estimates.values()]).ravel().tolist(),
    }

    if answer.names == ["count"]:
        columns |= spread
        remarks = ["The standard errors and 95 % intervals describe the noise, and not sampling error."]
    else:
        labels = [f"{row} {name}" for row in answer.rows for name in estimates]
        values = np.column_stack([column.shown for column in estimates.values()]).ravel().tolist()
        tables[UNCERTAINTY] = Answer.of(labels, {"estimate": values, **spread})
        remarks = [f"The table '{UNCERTAINTY}' has standard errors and 95 % intervals for the noise, not for sampling."]

    if any(column.is_dominated.any() for column in estimates.values()):
        remarks.append(DOMINATED)
    answer = structs.replace(answer, names=list(columns), values=list(columns.values()), tables=tables)
    return answer.with_remarks(*remarks)


def add_count_uncertainty(answer: Answer, total: Sums) -> Answer:
    """Return an answer whose values are all counts, with the uncertainty from the noise on ``total`` if it has any."""
    noise = Noise.of(total)
    if noise is None:
        return answer
    estimates = {name: noise.estimate_counts(np.array(counts)) for name, counts in answer.columns.items()}
    return add_uncertainty(answer, estimates)


def qualify_clusters(answer: Answer, total: Sums, sizes: Array, counts: Collection[str] = ()) -> Answer:
    """Return the answer of a clustering without the clusters that the noise on ``total`` dominates, if it has any.

    The noise of each round decides which rows a cluster has in the next, so a centre has no standard error.

    Args:
        answer: a table with a row for each cluster.
        total: the last round's totals.
        sizes: the noisy number of rows in each cluster.
        counts: the answer's columns that hold these sizes. They get intervals, given the last round's clusters.
    """
    noise = Noise.of(total)
    if noise is None:
        return answer

    is_dominated = noise.dominates(sizes)
    values = [np.where(is_dominated, np.nan, column).tolist() for column in answer.values]
    notes = {name: np.nan if is_dominated.all() else value for name, value in answer.notes.items()}
    answer = structs.replace(answer, values=values, notes=notes)

    if (sizes[~is_dominated] > 0).any():
        shift = noise.std / np.nanmin(sizes[~is_dominated]) / 2
        answer = answer.with_remarks(
            "The centres have no intervals, because the noise also changes which rows belong to each. The last round's"
            f" noise alone moves that of the smallest one shown by about {100 * shift:.2g} % of each column's range."
        )

    if counts:
        estimates = noise.estimate_counts(sizes).withhold(is_dominated)
        return add_uncertainty(answer, dict.fromkeys(counts, estimates))
    return answer.with_remarks(DOMINATED) if is_dominated.any() else answer


def describe_noise(noise: Noise | None) -> str:
    """Return the remark that every noisy answer gets, given the noise of its last round; None if its size is unknown."""
    if noise is None:
        return "The answer has DP noise of unknown size, because a stage of the aggregation does not declare it."
    return f"The answer has DP noise, with a standard deviation of {noise.std:.3g} on each count or sum."
