"""Descriptive statistics, Pearson correlation and principal component analysis (PCA).

Squares are summed about the pooled mean in a second round (the two-pass algorithm), or about the midpoint of a known
range. Raw sums of squares would suffer catastrophic cancellation when the mean is large. The public state is empty in
the first round, and in the second holds the pooled ``mean``.

With weights w, the variance is sum w (x - mean)^2 / (sum w - 1), so a weight of 2 equals a duplicated row. Weights
that add up to less than 2 are first rescaled to a mean of 1.

Reference: Chan, Golub and LeVeque, "Algorithms for Computing the Sample Variance", The American Statistician 37(3),
1983.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import compress
from typing import ClassVar, Final, final

import numpy as np

from hansa.analytics.descriptive.noisy_moments import estimate_in_two_passes, estimate_within_range
from hansa.analytics.disclosure.declarations import (
    declare_complete_rows,
    declare_means,
    declare_products,
    declare_values,
    find_counted_values,
    read_variables,
)
from hansa.analytics.disclosure.flags import FlagPairs, find_revealing_correlations
from hansa.analytics.disclosure.leverage_checks import Leverage
from hansa.analytics.noise import Estimates, Noise, add_uncertainty
from hansa.analytics.options import Groupable, Weightable
from hansa.analytics.query import (
    NOISY,
    REPEATED_PEOPLE,
    WEIGHTED,
    Answer,
    Reveals,
    State,
    Sums,
    declare_table,
    flag_dates,
    format_date,
    get_min_rows,
    get_suppressed,
    get_weighted,
    get_weights,
    if_weighted,
    list_weight_remarks,
    require_columns,
    require_finite,
    require_ranges,
    require_rows,
    select_weighted_rows,
)
from hansa.analytics.row_selection import RowSelection, require_all_columns, select_available_cases
from hansa.analytics.table import Table
from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.disclosure import Cells, Combinations, Counts, Subset, Support, Variation
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.query_facts.record import QueryFacts, drop_unset
from hansa.core.tensor import Array
from hansa.errors import ConfigError, RunError

THREAT_MODEL: Final = ThreatModel(
    "If values are missing, the sums for a pair of columns cover fewer rows than those for either column. Their"
    " difference is the sum over the incomplete rows, even over one, as it would be between two queries."
    " ``record_level_dp`` protects each row."
)
_DYNAMIC_RANGE: Final = 160
"""Enough for the squares of values from 1e-18 to 1e19."""
_SECONDS_PER_DAY: Final = 86400
_MEAN_ROUNDING: Final = 4e-15
"""A bound on the relative rounding error of a pooled mean."""
_NEARLY_CONSTANT: Final = "A column is suppressed if it has the same value in all but fewer than min_rows rows."


def _sum_columns(values: Array, weights: Array | None) -> Array:
    """Return the sum of each column without its NaNs, which are overwritten. ``weights`` has shape (rows, 1)."""
    values[np.isnan(values)] = 0
    total: Array = (values if weights is None else weights * values).sum(axis=0)
    return total


def _is_second_pass(state: State) -> bool:
    """Return whether the pooled means are known, so that this round sums squares or products about them."""
    return bool(state)


@final
@dataclass(frozen=True)
class Statistics(Groupable, Weightable):
    """The count, mean and standard deviation of each column's non-missing values, and optionally a histogram.

    With a range for each column it takes one round, summing squares about the midpoint; a standard deviation of a
    thousandth of the range still has nine correct digits. Without ranges, a second round sums squares about the mean.
    Without noise the range clips no value, so a narrow one isolates no rows in the mean.

    Args:
        columns: the column names.
        low, high: each column's range; empty for none. ``record_level_dp`` requires it, and clips values to it.
        bins: the number of equal-width bins over each range, with the outer bins open-ended; 0 for no histogram. If a
            column has few distinct values, its suppressed counts can be derived from the mean and standard deviation.
    """

    columns: tuple[str, ...]
    low: tuple[float, ...] = ()
    high: tuple[float, ...] = ()
    bins: int = 0

    reveals: ClassVar[Reveals] = "lines"
    cells: ClassVar[frozenset[str]] = frozenset({"count", "bins"})
    can_omit_columns: ClassVar[bool] = True
    divided: ClassVar[frozenset[str]] = frozenset({"bins"})
    supports_weights: ClassVar[bool] = True
    dynamic_range: ClassVar[int] = _DYNAMIC_RANGE

    def __post_init__(self) -> None:
        coerce_fields(self)
        require_columns(self, self.columns)
        require_finite(self, "low", "high")
        if self.low or self.high:
            require_ranges(self, self.columns, self.low, self.high)

        validation.count("Statistics.bins", self.bins, least=0)
        if self.bins and not self.low:
            raise ConfigError("Statistics: bins needs the columns' ranges; set low and high")

    def facts(self) -> QueryFacts:
        return replace(
            super().facts(), analysed_columns=drop_unset(*self.columns, self.by), listed_columns=self.columns
        )

    @property
    def rounds(self) -> int:
        return 1 if self.low else 2

    def reach(self, state: State) -> float | None:
        """Return the L2 sensitivity of a round's sums to one row."""
        if not self.low:
            return None
        # A row adds 1 to a column's count and to one of its bins, and at most 1 to its sum and to its squares.
        sums_per_column = 4 if self.bins else 3
        return math.sqrt(len(self.columns) * sums_per_column)

    def first(self) -> State:
        """Return the initial public state."""
        return {}

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        size = len(self.columns)
        if self.low:
            bins = {"bins": (size, self.bins)} if self.bins else {}
            return {"count": (size,), "sum": (size,), "squares": (size,), **bins}
        if _is_second_pass(state):
            return {"squares": (size,)}
        return {"count": (size,), "sum": (size,)}

    def optional_shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        size = len(self.columns)
        if _is_second_pass(state):
            return {}
        return {"weight": (size,), "dates": (size,), "bin weights": (size, self.bins)}

    def select_rows(self, state: State) -> RowSelection:
        return select_available_cases(self.columns)

    def supports(self, state: State) -> Sequence[Support[Table]]:
        moments = ("sum", "squares")
        supports = [
            declare_table(bins=self.bins),
            declare_values("count", self.columns, covers=("count", "weight", "bins", "bin weights", *moments)),
            Variation(
                "variation",
                self.columns,
                partial(read_variables, names=self.columns),
                covers=moments,
                is_required=False,
                is_fixed=True,
                guards_inference=True,
            ),
            *declare_means(self.columns, partial(read_variables, names=self.columns), screen="variation"),
        ]
        if self.bins:
            shape = (len(self.columns), self.bins)
            supports.append(Cells("bins", shape, self._find_bins, covers=("bins", "bin weights"), margins="rows"))
        return supports

    def _find_bins(self, table: Table) -> Array:
        """Return each row's bin in each column, numbered across all columns' bins; -1 for none."""
        bins = table.locate_each(self.columns, self._inner_edges)
        is_counted = (bins >= 0) & find_counted_values(table, self.columns)
        return np.where(is_counted, bins + self.bins * np.arange(len(self.columns)), -1)

    def sums(self, table: Table, state: State) -> Sums:
        """Return this party's sums: of one of the two passes, or of the single round with a known range."""
        rows, row_weights = select_weighted_rows(table, self.columns)
        weights = None if table.weights is None else row_weights[:, None]
        if _is_second_pass(state):
            return {"squares": _sum_columns((rows - state["mean"]) ** 2, weights)}

        is_missing = np.isnan(rows)
        sums = {"count": len(rows) - is_missing.sum(axis=0), **flag_dates(table, self.columns)}
        if weights is not None:
            sums["weight"] = (weights * ~is_missing).sum(axis=0)
        if not self.low:
            return {**sums, "sum": _sum_columns(rows, weights)}

        # Rescaling the values to [-1, 1] bounds the sensitivity of their sums.
        middle, half_width = self._range
        if table.noisy:
            rows = rows.clip(self.low, self.high)
        scaled = (rows - middle) / half_width

        sums["sum"] = _sum_columns(scaled, weights)
        sums["squares"] = _sum_columns(scaled**2, weights)
        if self.bins:
            sums |= self._count_bins(table)
        return sums

    def _count_bins(self, table: Table) -> Sums:
        """Return the rows, and any weights, in each bin of each column."""
        bins = self._find_bins(table)
        is_counted = bins >= 0
        weights = np.broadcast_to(get_weights(table)[:, None], bins.shape)

        shape = (len(self.columns), self.bins)
        counted_bins = bins[is_counted]
        bin_counts = np.bincount(counted_bins, minlength=math.prod(shape)).reshape(shape).astype(np.float64)
        bin_weights = np.bincount(counted_bins, weights[is_counted], math.prod(shape)).reshape(shape)
        return {"bins": bin_counts, **if_weighted(table, bin_weights, "bin weights")}

    def next(self, state: State, total: Sums) -> State | Answer:
        """Return the next round's public state, or the answer, from the aggregated sums."""
        noise = Noise.of(total)
        if noise is not None:
            return self._advance_in_noise(state, total, noise)

        if _is_second_pass(state):
            return self._build_answer(state, total["squares"], total, remarks=[])

        moments = _compute_means(total)
        if not self.low:
            return moments  # the second round sums the squares about these means

        # The sums are of values that were rescaled to [-1, 1], and the squares are about the middle of that range.
        middle, half_width = self._range
        with np.errstate(invalid="ignore"):
            squares = total["squares"] - moments["total"] * moments["mean"] ** 2
            remarks = self._describe_range(cancelled=squares < 1e-9 * total["squares"])
            moments["mean"] = middle + half_width * moments["mean"]
            squares = half_width**2 * squares
        return self._build_answer(moments, squares, total, remarks)

    def _advance_in_noise(self, state: State, total: Sums, noise: Noise) -> State | Answer:
        """Return the next round's public state, or the answer, from sums with DP noise."""
        if self.low:
            estimates = estimate_within_range(noise, total, *self._range)
        elif _is_second_pass(state):
            first_noise = Noise.of(state) or noise
            estimates = estimate_in_two_passes(first_noise, noise, state["count"], state["mean"], total["squares"])
        else:
            return {"count": total["count"], "mean": _divide_noisy(total["sum"], total["count"]), **noise.to_totals()}

        for index in range(self.bins):
            estimates[f"{index + 1}/{self.bins}"] = noise.estimate_counts(total["bins"][:, index])

        answer = Answer.of(list(self.columns), {name: column.value.tolist() for name, column in estimates.items()})
        if noise.is_record_level:
            answer = answer.with_remarks("Values outside [low, high] are clipped to that range.")
        return add_uncertainty(answer, estimates)

    def _build_answer(self, moments: State, squares: Array, total: Sums, remarks: list[str]) -> Answer:
        """Return the answer, from the result of :func:`_compute_means` and the sums of squares about the means."""
        with np.errstate(divide="ignore", invalid="ignore"):
            variance = squares / _count_degrees_of_freedom(moments["total"], moments["count"])

        columns = {"count": moments["total"], "mean": moments["mean"], "std": np.sqrt(np.maximum(variance, 0))}
        is_nearly_constant = get_suppressed(total, "variation", (len(self.columns),))
        if is_nearly_constant.any():
            columns["mean"] = np.where(is_nearly_constant, np.nan, columns["mean"])
            columns["std"] = np.where(is_nearly_constant, np.nan, columns["std"])
            remarks = [*remarks, _NEARLY_CONSTANT]

        if self.bins:
            for number, counts in enumerate(get_weighted(total, "bins", "bin weights").T, start=1):
                columns[f"{number}/{self.bins}"] = counts

        # A date is a number of days. Its mean is shown as a date too, rounded to a second.
        dates = moments.get("dates", np.zeros(len(self.columns)))
        mean_texts = [
            format_date(np.rint(days * _SECONDS_PER_DAY) / _SECONDS_PER_DAY) if is_date else ""
            for days, is_date in zip(columns["mean"], dates, strict=True)
        ]

        remarks = remarks + list_weight_remarks("weight" in moments)
        if dates.any():
            remarks.append("The deviation of a date is in days.")

        values = {name: column.tolist() for name, column in columns.items()}
        return Answer.of(list(self.columns), values, remarks=remarks, texts={"mean": mean_texts})

    def _describe_range(self, cancelled: Array) -> list[str]:
        """Return the remarks on what the range does to the answer; ``cancelled`` marks the columns that lost digits."""
        if not cancelled.any():
            return []

        names = ", ".join(f"'{name}'" for name in compress(self.columns, cancelled))
        advice = "the values vary little compared with their distance from the middle of [low, high]; omit the range"
        return [f"The deviation of {names} is inexact: {advice}."]

    @cached_property
    def _inner_edges(self) -> Array:
        """The edges between each column's bins, shape (columns, bins - 1)."""
        return np.linspace(self.low, self.high, self.bins + 1)[1:-1].T

    @cached_property
    def _range(self) -> tuple[Array, Array]:
        """The midpoint and half-width of each column's range."""
        low = np.array(self.low)
        high = np.array(self.high)
        return (low + high) / 2, (high - low) / 2


def _compute_means(total: Sums) -> dict[str, Array]:
    """Return the result of the first pass, which also serves as the state of the second.

    It has each column's number of rows (``count``), their weight (``total``) and their ``mean``. The entry ``weight``
    only marks that the rows have weights, and ``dates`` marks the date columns.
    """
    require_rows(np.nanmax(total["count"], initial=0))

    moments = {}
    if "weight" in total:
        moments["weight"] = np.ones(())  # all parties see the state, so it holds no suppressed sum
    if "dates" in total:
        moments["dates"] = total["dates"]

    weight = get_weighted(total)
    with np.errstate(divide="ignore", invalid="ignore"):
        return {**moments, "count": total["count"], "total": weight, "mean": total["sum"] / weight}


def _divide_noisy(sums: Array, counts: Array) -> Array:
    """Return finite means on which the parties can centre their values, even if noise has made a count negative."""
    means: Array = sums / np.fmax(counts, 1)
    return means


def _tabulate_noisy_matrix(rows: Sequence[str], names: Sequence[str], estimates: Estimates, count: Array) -> Answer:
    """Return a matrix of values between -1 and 1, without those whose interval spans half of that range or more."""
    estimates = estimates.withhold(estimates.high - estimates.low >= 1).clip(-1, 1)
    columns = dict(zip(names, estimates.value.T.tolist(), strict=True))
    answer = Answer.of(rows, columns, {"rows": float(np.maximum(count, 0))})
    return add_uncertainty(answer, {name: estimates[:, index] for index, name in enumerate(names)})


def _count_degrees_of_freedom(weight: Array, rows: Array) -> Array:
    """Return the divisor of a variance, as the module describes it, or NaN if there are fewer than two rows."""
    with np.errstate(divide="ignore", invalid="ignore"):
        degrees = np.where(weight < 2, weight * (1 - 1 / rows), weight - 1)
    return np.where((degrees > 0) & (rows > 0.5), degrees, np.nan)


@dataclass(frozen=True)
class CrossProducts(Groupable, Weightable):
    """Base class of queries on the covariance matrix of the complete rows.

    The first round pools the means, and the second the products of the centred columns. A subclass turns the
    covariance matrix into its :meth:`answer`.
    """

    columns: tuple[str, ...]

    cells: ClassVar[frozenset[str]] = frozenset({"count"})
    can_omit_columns: ClassVar[bool] = True
    supports_weights: ClassVar[bool] = True
    dynamic_range: ClassVar[int] = _DYNAMIC_RANGE

    def __post_init__(self) -> None:
        coerce_fields(self)
        require_columns(self, self.columns, 2)

    def facts(self) -> QueryFacts:
        return replace(
            super().facts(), analysed_columns=drop_unset(*self.columns, self.by), listed_columns=self.columns
        )

    @property
    def rounds(self) -> int:
        return 2

    @property
    def fewest(self) -> int:
        """The minimum number of rows at a party whose local sums are visible."""
        return 1 + len(self.columns)

    def first(self) -> State:
        """Return the initial public state."""
        return {}

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        size = len(self.columns)
        if _is_second_pass(state):
            return {"products": (size, size)}
        return {"count": (), "sum": (size,)}

    def optional_shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        return {} if _is_second_pass(state) else {"weight": ()}

    def select_rows(self, state: State) -> RowSelection:
        return RowSelection([require_all_columns(self.columns)])

    def supports(self, state: State) -> Sequence[Support[Table]]:
        rows = declare_complete_rows(self.columns, parameters=len(self.columns), min_local_rows=self.fewest)
        return [rows, *declare_products(self.columns, partial(read_variables, names=self.columns, complete=True))]

    def sums(self, table: Table, state: State) -> Sums:
        rows, weights = select_weighted_rows(table, self.columns, complete=True)
        if not _is_second_pass(state):
            return {"count": np.asarray(len(rows)), "sum": weights @ rows, **if_weighted(table, weights.sum())}
        centred = rows - state["mean"]
        return {"products": (weights * centred.T) @ centred}

    def next(self, state: State, total: Sums) -> State | Answer:
        """Return the next round's public state, or the answer, from the aggregated sums."""
        if not _is_second_pass(state):
            require_rows(np.nan_to_num(total["count"]).item(), 2)
            weight = get_weighted(total)
            return {
                "count": total["count"],
                "total": weight,
                "mean": total["sum"] / weight,
                "weighted": np.array("weight" in total),
            }

        # The products of a constant column are rounding error, and are set to zero.
        varies = _varies(np.diag(total["products"]), state["total"], state["mean"])
        degrees_of_freedom = _count_degrees_of_freedom(state["total"], state["count"])
        covariance = total["products"] * np.outer(varies, varies) / degrees_of_freedom
        answer = self.answer(covariance, {"rows": state["total"].item()})
        return answer.with_remarks(WEIGHTED) if state["weighted"] else answer

    @abstractmethod
    def answer(self, covariance: Array, notes: dict[str, float]) -> Answer:
        """Return the answer, given the covariance matrix."""


def _varies(squares: Array, weight: Array, mean: Array) -> Array:
    """Return whether sums of squares about a mean exceed what the rounding of that mean gives for a constant column."""
    varies: Array = squares > weight * (_MEAN_ROUNDING * mean) ** 2
    return varies


@final
@dataclass(frozen=True)
class Correlation(CrossProducts):
    """The Pearson correlation matrix. As in pandas, each entry uses the rows in which both its columns have a value.

    Args:
        columns: at least two column names.
    """

    # Pairwise deletion needs sums per pair of columns, so this class replaces both rounds of its base class.

    is_pairwise: ClassVar[bool] = True
    """Tells the roll call that each pair of columns has its own rows."""

    def facts(self) -> QueryFacts:
        return replace(super().facts(), is_pairwise=self.is_pairwise)

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        size = len(self.columns)
        if _is_second_pass(state):
            return dict.fromkeys(("count", "sum", "squares", "products"), (size, size))
        return {"count": (size,), "sum": (size,)}

    def optional_shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        return {"weight": self.shapes(state)["count"]}

    def select_rows(self, state: State) -> RowSelection:
        return select_available_cases(self.columns)

    def supports(self, state: State) -> Sequence[Support[Table]]:
        values = partial(read_variables, names=self.columns)
        is_pairwise = _is_second_pass(state)
        flag_pairs = [FlagPairs("flag pairs", state["mean"], values)] if REPEATED_PEOPLE in state else []
        return [
            Subset(
                "rows",
                lambda table: np.asarray(~np.isnan(values(table)).all(axis=1)),
                description="rows with a value",
                parameters=len(self.columns),
                is_fixed=True,
            ),
            Counts("local counts", covers=("count",), min_local_rows=self.fewest, is_required=True),
            Combinations("combinations", self.columns, values, is_fixed=True),
            Variation(
                "variation",
                self.columns,
                values,
                covers=("sum", "squares", "products"),
                is_required=False,
                is_pairwise=is_pairwise,
            ),
            Leverage("leverage", self.columns, values, screen="variation"),
            *flag_pairs,
        ]

    def sums(self, table: Table, state: State) -> Sums:
        rows, weights = select_weighted_rows(table, self.columns)
        present = (~np.isnan(rows)).astype(np.float64)
        if not _is_second_pass(state):
            return {
                "count": present.sum(axis=0),
                "sum": weights @ np.nan_to_num(rows),
                **if_weighted(table, weights @ present),
            }

        centred = np.nan_to_num(rows - state["mean"])
        weighted = weights * centred.T

        # Entry (i, j) sums column i over the rows in which column j has a value.
        return {
            "count": present.T @ present,
            "sum": weighted @ present,
            "squares": (weighted * centred.T) @ present,
            "products": weighted @ centred,
            **if_weighted(table, (weights * present.T) @ present),
        }

    def next(self, state: State, total: Sums) -> State | Answer:
        """Return the next round's public state, or the answer, from the aggregated sums."""
        noise = Noise.of(total)
        if noise is not None:
            return self._advance_in_noise(state, total, noise)

        require_rows(np.nan_to_num(total["count"]).max(), 2)
        weight = get_weighted(total)
        with np.errstate(divide="ignore", invalid="ignore"):
            if not _is_second_pass(state):
                repeated_people = {REPEATED_PEOPLE: np.ones(())} if REPEATED_PEOPLE in total else {}
                return {"mean": total["sum"] / weight, **repeated_people}
            correlation = _correlate_pairs(total, weight, state["mean"])
            shift = total["sum"] / weight
            variance = total["squares"] / weight - shift**2

        remarks = list_weight_remarks("weight" in total)
        if get_suppressed(total, "variation", ()).any():  # the parties sent zeros, so those entries are NaN
            remarks.append(_NEARLY_CONSTANT)

        means = state["mean"][:, None] + shift
        has_few_people = get_suppressed(total, "flag pairs", correlation.shape)
        is_revealing = find_revealing_correlations(
            correlation, weight, means, variance, has_few_people, get_min_rows(total)
        )
        correlation[is_revealing] = np.nan
        if is_revealing.any():
            flags = ", ".join(name for name, row in zip(self.columns, is_revealing, strict=True) if row.any())
            remarks.append(f"Correlations among {flags} are hidden where they would give a count below min_rows.")

        have_pairs_different_rows = NOISY not in total and np.ptp(np.rint(total["count"])) != 0
        if have_pairs_different_rows:
            remarks.append(
                "Each entry uses the rows in which both columns have a value; 'rows' is the smallest number."
            )

        columns = dict(zip(self.columns, correlation.tolist(), strict=True))
        return Answer.of(list(self.columns), columns, {"rows": float(np.nanmin(weight))}, remarks=remarks)

    def _advance_in_noise(self, state: State, total: Sums, noise: Noise) -> State | Answer:
        """Return the next round's public state, or the answer, from sums with DP noise."""
        if not _is_second_pass(state):
            return {"mean": _divide_noisy(total["sum"], total["count"])}

        def correlate(sums: Sums) -> Array:
            counts = np.where(sums["count"] > 0, sums["count"], np.nan)
            correlation = _correlate_pairs(sums, counts, state["mean"], bound=np.inf)
            np.fill_diagonal(correlation, 1)
            return np.asarray((correlation + correlation.T) / 2)

        estimates = noise.propagate(correlate, {name: total[name] for name in self.shapes(state)})
        return _tabulate_noisy_matrix(self.columns, self.columns, estimates, total["count"].min())

    def answer(self, covariance: Array, notes: dict[str, float]) -> Answer:
        """Return the correlations of a given covariance matrix. The query's own rounds do not call this."""
        std = np.sqrt(np.diag(covariance))
        with np.errstate(divide="ignore", invalid="ignore"):
            correlation = covariance / np.outer(std, std)
        return Answer.of(list(self.columns), dict(zip(self.columns, correlation.tolist(), strict=True)), notes)


def _correlate_pairs(total: Sums, weight: Array, column_means: Array, bound: float = 1.0) -> Array:
    """Return the correlation matrix from the second round's sums; NaN where a column is constant over a pair's rows.

    In each matrix, entry (i, j) describes column i over the rows in which columns i and j both have a value. The
    result is clipped to ``bound``, which rounding or noise can make it exceed.
    """
    # The parties centred each column on its own mean, which differs from its mean over the rows of a pair.
    shift = total["sum"] / weight
    squares = total["squares"] - weight * shift**2
    products = total["products"] - weight * shift * shift.T

    exceeds_cancellation_error = squares > 1e-14 * total["squares"]
    varies = _varies(squares, weight, column_means[:, None]) & exceeds_cancellation_error
    std = np.sqrt(np.where(varies, squares, np.nan))
    return (products / (std * std.T)).clip(-bound, bound)


@final
@dataclass(frozen=True)
class PrincipalComponents(CrossProducts):
    """Principal component analysis (PCA) of the complete rows: the loadings and explained variance ratios.

    Args:
        columns: at least two column names.
        standardize: whether to standardize the columns first.
    """

    standardize: bool = True

    _fits_columns_jointly: ClassVar[bool] = True

    def next(self, state: State, total: Sums) -> State | Answer:
        """Return the next round's public state, or the answer, from the aggregated sums."""
        noise = Noise.of(total)
        if noise is None:
            return super().next(state, total)
        if not _is_second_pass(state):
            return {"count": total["count"], "mean": _divide_noisy(total["sum"], total["count"]), **noise.to_totals()}
        return self._build_noisy_answer(state, total["products"], noise)

    def _build_noisy_answer(self, state: State, products: Array, noise: Noise) -> Answer:
        """Return the answer from products with DP noise, which the parties have centred on noisy means."""
        size = len(self.columns)
        first_noise = Noise.of(state) or noise
        has_rows = state["count"] > 0 and not first_noise.dominates(state["count"])

        def decompose(sums: Sums) -> Array:
            # The first round's noise has shifted the means, and added the product of the shifts for each row. The bootstrap
            # draws that noise anew, in the entries "sum" and "count".
            shift = (sums["sum"] - state["mean"] * sums["count"]) * first_noise.std / noise.std
            scatter = (sums["products"] + sums["products"].T) / 2 - np.outer(shift, shift) / state["count"]
            if not has_rows or not (np.diag(scatter) > 0).all():
                return np.full((size + 1, size), np.nan)
            return self._decompose(scatter)

        totals = {"products": products, "sum": np.zeros(size), "count": np.zeros(())}
        reference = decompose(totals)

        def decompose_with_same_signs(sums: Sums) -> Array:
            table = decompose(sums)
            table[:-1] *= np.sign((table[:-1] * reference[:-1]).sum(axis=0))
            return table

        estimates = noise.propagate(decompose_with_same_signs, totals)
        is_negative_share = np.vstack([np.zeros((size, size), bool), estimates.value[-1:] < 0])
        return _tabulate_noisy_matrix(*self._labels, estimates.withhold(is_negative_share), state["count"])

    def answer(self, covariance: Array, notes: dict[str, float]) -> Answer:
        rows, names = self._labels
        return Answer.of(rows, dict(zip(names, self._decompose(covariance).T.tolist(), strict=True)), notes)

    @property
    def _labels(self) -> tuple[list[str], list[str]]:
        """The labels of the answer's rows and columns."""
        names = [f"component {number}" for number in range(1, len(self.columns) + 1)]
        return [*self.columns, "(share of variance)"], names

    def _decompose(self, covariance: Array) -> Array:
        """Return a column for each component: its loadings, and then its share of the variance."""
        if self.standardize:
            std = np.sqrt(np.diag(covariance))
            constant = [name for name, column_std in zip(self.columns, std, strict=True) if not column_std]
            if constant:
                raise RunError(f"the columns {', '.join(constant)} are constant", remedy="remove them")
            covariance = covariance / np.outer(std, std)

        # eigh() returns the smallest eigenvalue first.
        values, vectors = np.linalg.eigh(covariance)
        values = values[::-1]
        vectors = vectors[:, ::-1]

        # An eigenvector's sign is arbitrary; make its largest loading, or the first of equal ones, positive.
        largest = np.abs(vectors).round(9).argmax(axis=0)
        vectors = vectors * np.sign(vectors[largest, np.arange(len(values))])
        return np.vstack([vectors, values / values.sum()])
