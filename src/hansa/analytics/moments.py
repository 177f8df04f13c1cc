"""Descriptive statistics, Pearson correlation and principal component analysis (PCA).

Squares are summed about the pooled mean in a second round (the two-pass algorithm), or about the midpoint of a known
range. Raw sums of squares would suffer catastrophic cancellation when the mean is large.

Reference: Chan, Golub and LeVeque, "Algorithms for Computing the Sample Variance", The American Statistician 37(3),
1983.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar, final

import numpy as np

from hansa.analytics.query import (
    Answer,
    Query,
    State,
    Sums,
    require_columns,
    require_finite,
    require_rows,
    select_complete_rows,
)
from hansa.analytics.table import Table
from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.tensor import Array
from hansa.errors import ConfigError, RunError


@final
@dataclass(frozen=True)
class Statistics(Query):
    """The count, mean and standard deviation of each column's non-missing values, and optionally a histogram.

    With a range for each column it takes one round, summing squares about the midpoint; a standard deviation of a
    thousandth of the range still has nine correct digits. Without ranges, a second round sums squares about the mean.

    Args:
        columns: the column names.
        low, high: each column's range; empty for none. ``row_noise`` requires it, and clips values to it.
        bins: the number of equal-width bins over each range, with the outer bins open-ended; 0 for no histogram. If a
            column has few distinct values, its suppressed counts can be derived from the mean and standard deviation.
    """

    columns: tuple[str, ...]
    low: tuple[float, ...] = ()
    high: tuple[float, ...] = ()
    bins: int = 0

    cells: ClassVar[frozenset[str]] = frozenset({"count", "bins"})
    divided: ClassVar[frozenset[str]] = frozenset({"bins"})

    def __post_init__(self) -> None:
        coerce_fields(self)
        require_columns(self, self.columns)
        require_finite(self, "low", "high")
        if (self.low or self.high) and (
            not len(self.low) == len(self.high) == len(self.columns) or not (np.array(self.low) < self.high).all()
        ):
            raise ConfigError("Statistics: low and high need one value per column, with low < high")
        validation.count("Statistics.bins", self.bins, least=0)
        if self.bins and not self.low:
            raise ConfigError("Statistics: bins needs the columns' ranges; set low and high")

    @property
    def rounds(self) -> int:
        return 1 if self.low else 2

    def reach(self, state: State) -> float | None:
        """Return the L2 sensitivity of a round's sums to one row."""
        # A row adds 1 to a column's count and to one of its bins, and at most 1 to its sum and to its squares.
        return math.sqrt(len(self.columns) * (4 if self.bins else 3)) if self.low else None

    def first(self) -> State:
        """Return the initial public state."""
        return {}

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        size = len(self.columns)
        if self.low:
            bins = {"bins": (size, self.bins)} if self.bins else {}
            return {"count": (size,), "sum": (size,), "squares": (size,), **bins}
        return {"squares": (size,)} if state else {"count": (size,), "sum": (size,)}

    def sums(self, table: Table, state: State) -> Sums:
        if not self.low:
            rows = table.columns(self.columns)
            if state:
                return {"squares": np.nansum((rows - state["mean"]) ** 2, axis=0)}
            return {"count": np.isfinite(rows).sum(axis=0), "sum": np.nansum(rows, axis=0)}
        middle, half = self._range
        rows = (table.limited(self.columns, self.low, self.high) - middle) / half
        sums = {
            "count": np.isfinite(rows).sum(axis=0),
            "sum": np.nansum(rows, axis=0),
            "squares": np.nansum(rows**2, axis=0),
        }
        if self.bins:
            positions = ((rows + 1) / 2 * self.bins).clip(0, self.bins - 1)
            sums["bins"] = np.stack(
                [np.bincount(column[np.isfinite(column)].astype(int), minlength=self.bins) for column in positions.T]
            )
        return sums

    def next(self, state: State, total: Sums) -> State | Answer:
        """Return the next round's public state, or the answer, from the aggregated sums."""
        if not state:
            require_rows(np.nanmax(total["count"], initial=0))
        with np.errstate(divide="ignore", invalid="ignore"):
            if self.low:
                (middle, half), count = self._range, total["count"]
                mean = total["sum"] / count
                variance = half**2 * (total["squares"] - count * mean**2) / (count - 1)
                mean = middle + half * mean
            elif not state:
                return {"count": total["count"], "mean": total["sum"] / total["count"]}
            else:
                count, mean = state["count"], state["mean"]
                variance = total["squares"] / (count - 1)
        columns = {"count": count, "mean": mean, "deviation": np.sqrt(np.maximum(variance, 0))}
        columns |= {f"{i + 1}/{self.bins}": total["bins"][:, i] for i in range(self.bins)}
        return Answer.of([*self.columns], {name: column.tolist() for name, column in columns.items()})

    @property
    def _range(self) -> tuple[Array, Array]:
        """The midpoint and half-width of each column's range."""
        low, high = np.array(self.low), np.array(self.high)
        return (low + high) / 2, (high - low) / 2


@dataclass(frozen=True)
class CrossProducts(Query):
    """Base class of queries on the covariance matrix of the complete rows, such as :class:`Correlation`."""

    columns: tuple[str, ...]

    cells: ClassVar[frozenset[str]] = frozenset({"count"})

    def __post_init__(self) -> None:
        coerce_fields(self)
        require_columns(self, self.columns, 2)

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
        return {"products": (size, size)} if state else {"count": (), "sum": (size,)}

    def sums(self, table: Table, state: State) -> Sums:
        rows = select_complete_rows(table, self.columns)
        if not state:
            return {"count": np.asarray(len(rows)), "sum": rows.sum(axis=0)}
        centred = rows - state["mean"]
        return {"products": centred.T @ centred}

    def next(self, state: State, total: Sums) -> State | Answer:
        """Return the next round's public state, or the answer, from the aggregated sums."""
        if not state:
            require_rows(np.nan_to_num(total["count"]).item(), 2)
            return {"count": total["count"], "mean": total["sum"] / total["count"]}
        varies = np.diag(total["products"]) > state["count"] * (1e-15 * state["mean"]) ** 2
        return self.answer(
            total["products"] * np.outer(varies, varies) / (state["count"] - 1), {"rows": state["count"].item()}
        )

    @abstractmethod
    def answer(self, covariance: Array, notes: dict[str, float]) -> Answer:
        """Return the answer, given the covariance matrix."""


@final
@dataclass(frozen=True)
class Correlation(CrossProducts):
    """The Pearson correlation matrix of the complete rows.

    Args:
        columns: at least two column names.
    """

    def answer(self, covariance: Array, notes: dict[str, float]) -> Answer:
        std = np.sqrt(np.diag(covariance))
        with np.errstate(divide="ignore", invalid="ignore"):
            correlation = covariance / np.outer(std, std)
        return Answer.of([*self.columns], dict(zip(self.columns, correlation.tolist(), strict=True)), notes)


@final
@dataclass(frozen=True)
class PrincipalComponents(CrossProducts):
    """Principal component analysis (PCA) of the complete rows: the loadings and explained variance ratios.

    Args:
        columns: at least two column names.
        scaled: whether to standardize the columns first.
    """

    scaled: bool = True

    def answer(self, covariance: Array, notes: dict[str, float]) -> Answer:
        if self.scaled:
            std = np.sqrt(np.diag(covariance))
            if constant := [name for name, column_std in zip(self.columns, std, strict=True) if not column_std]:
                raise RunError(f"the columns {', '.join(constant)} are constant", remedy="remove them")
            covariance = covariance / np.outer(std, std)
        values, vectors = (part[..., ::-1] for part in np.linalg.eigh(covariance))
        # An eigenvector's sign is arbitrary; make its largest loading positive.
        vectors = vectors * np.sign(vectors[np.abs(vectors).argmax(axis=0), np.arange(len(values))])
        ratios = values / values.sum()
        columns = {f"component {k}": column.tolist() for k, column in enumerate(vectors.T, 1)}
        return Answer.of(
            [*self.columns, "(share of variance)"],
            {name: [*column, ratio] for (name, column), ratio in zip(columns.items(), ratios.tolist(), strict=True)},
            notes,
        )
