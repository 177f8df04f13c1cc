"""Quantiles from counts with DP noise, and their intervals.

With F(t) rows up to t among N, the q-quantile is where D(t) = F(t) - q N turns from negative to positive. The noise on D(t)
has a known variance, so an interval is the range of the bins in which that turn is plausible.

:class:`RangeQuantiles` gets F from a hierarchical histogram over a public range: 10, 100 and 1,000 equal bins. A row is in
one bin of each level, so all quantiles together cost a single round with sensitivity sqrt(3). The levels are made
consistent by least squares, which also minimizes the variance of F.

Reference: Hay, Rastogi, Miklau and Suciu, "Boosting the Accuracy of Differentially Private Histograms Through
Consistency", Proceedings of the VLDB Endowment 3(1), 2010.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar, Final, NamedTuple, final

import numpy as np

from hansa.analytics.noise import Estimates, Noise, Z, add_uncertainty
from hansa.analytics.query import Answer, Query, State, Sums, select_weighted_rows
from hansa.analytics.row_selection import RowSelection, select_available_cases
from hansa.analytics.table import Table
from hansa.core.query_facts.record import QueryFacts, drop_unset
from hansa.core.tensor import Array

_BINS: Final = 1000
_BLOCKS: Final = (1, 10, 100)
"""The number of finest bins that make up one bin of each level."""


class QuantileBins(NamedTuple):
    """The bins of noisy quantiles and of their intervals' ends, and which are dominated; each of shape (columns, levels)."""

    estimate: Array
    lowest: Array
    highest: Array
    is_dominated: Array


def locate_quantiles(counts: Array, levels: Sequence[float], errors: Array, min_signal: float) -> QuantileBins:
    """Return the bins that hold the quantiles of noisy histograms.

    Args:
        counts: the histograms, shape (columns, bins).
        levels: the quantile levels q.
        errors: the standard error of F(t) - q N at the upper edge of each bin, shape (levels, bins).
        min_signal: a quantile is dominated unless the rows on each side of it exceed that error by this factor.
    """
    q = np.array(levels)
    rows = counts.sum(axis=1)[:, None]
    excess = counts.cumsum(axis=1)[:, None, :] - (rows * q)[..., None]

    # The estimate minimizes the pinball loss, whose slope is the excess. Unlike the first bin with a positive excess, it is
    # not misled by a short stretch of noise far from the data.
    loss_at_lower_edge = excess.cumsum(axis=2) - excess
    estimate = loss_at_lower_edge.argmin(axis=2)

    # The slack of one row covers every definition of a quantile, with or without interpolation.
    margins = Z * errors + 1
    last = counts.shape[1] - 1
    may_be_reached = excess >= -margins
    may_be_ahead = excess <= margins
    lowest = may_be_reached.argmax(axis=2)
    highest = np.where(may_be_ahead.any(axis=2), last + 1 - may_be_ahead[..., ::-1].argmax(axis=2), 0)

    error_at_estimate = errors[np.arange(len(q)), estimate]
    is_dominated = rows * np.minimum(q, 1 - q) <= np.maximum(min_signal * error_at_estimate, 0.5)
    return QuantileBins(estimate, np.minimum(lowest, estimate), highest.clip(estimate, last), is_dominated)


def compute_rank_errors(noise: Noise, levels: Sequence[float], bins: int, blocks: Sequence[int] = (1,)) -> Array:
    """Return the standard error of F(t) - q N at the upper edge of each bin, shape (levels, bins).

    Args:
        noise, levels, bins: the noise on each count, the quantile levels q, and the number of finest bins.
        blocks: the number of finest bins in a bin of each level of the histogram, in increasing order.
    """
    q = np.array(levels)[:, None]
    bins_below = np.arange(1, bins + 1)

    # The statistic is c . counts, where c is 1 - q up to t, and -q above it.
    def project(block: int) -> Array:
        """Return the squared norm of c after each block of it is replaced by its mean."""
        whole_blocks, remainder = np.divmod(bins_below, block)
        below = whole_blocks * block * (1 - q) ** 2
        above = (bins - (whole_blocks + 1) * block) * q**2
        squared_norm: Array = below + (remainder - q * block) ** 2 / block + above
        return squared_norm

    variance = _divide_by_precision([project(block) for block in blocks], blocks)
    errors: Array = noise.std * np.sqrt(variance.clip(0))
    return errors


def _divide_by_precision(projections: Sequence[Array], blocks: Sequence[int]) -> Array:
    """Apply the inverse of the normal matrix of a hierarchical histogram, given a vector's projections on block means.

    What varies between the blocks of one level, within a block of the next, is measured by that level and all finer ones.
    It is an eigenspace of the normal matrix, and its eigenvalue is the sum of those levels' block sizes.
    """
    coarser_projections = [*projections[1:], np.zeros(())]
    parts = zip(projections, coarser_projections, np.cumsum(blocks), strict=True)
    return np.asarray(sum((finer - coarser) / eigenvalue for finer, coarser, eigenvalue in parts))


def tabulate_quantiles(answer: Answer, values: Array, low: Array, high: Array, is_dominated: Array) -> Answer:
    """Return an answer with noisy quantiles and their intervals, all of shape (columns, levels).

    The standard error is that of a normal interval of the same width. A dominated quantile has no interval.
    """
    estimates = Estimates(values, (high - low) / (2 * Z), low, high, is_dominated)
    estimates = estimates.erase(is_dominated | np.isnan(values))
    return add_uncertainty(answer, {name: estimates[:, index] for index, name in enumerate(answer.names)})


@final
@dataclass(frozen=True)
class RangeQuantiles(Query):
    """The form that :class:`~hansa.analytics.Quantiles` takes under DP noise if it has a range; it has the same settings."""

    columns: tuple[str, ...]
    q: tuple[float, ...]
    low: tuple[float, ...]
    high: tuple[float, ...]

    searches: ClassVar[bool] = True

    def facts(self) -> QueryFacts:
        return replace(super().facts(), analysed_columns=drop_unset(*self.columns), listed_columns=self.columns)

    def reach(self, state: State) -> float:
        """Return the L2 sensitivity of a round's sums to one row."""
        return math.sqrt(len(self.columns) * len(_BLOCKS))

    def first(self) -> State:
        """Return the initial public state."""
        return {}

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        return {f"blocks of {block}": (len(self.columns), _BINS // block) for block in _BLOCKS}

    def select_rows(self, state: State) -> RowSelection:
        return select_available_cases(self.columns)

    def sums(self, table: Table, state: State) -> Sums:
        """Return this party's counts in the bins of each level. A value outside the range counts in the nearest bin."""
        rows, _ = select_weighted_rows(table, self.columns)
        counts = np.zeros((len(self.columns), _BINS))
        for index, (values, edges) in enumerate(zip(rows.T, self._edges, strict=True)):
            bins = np.searchsorted(edges[1:-1], values[~np.isnan(values)], side="right")
            counts[index] = np.bincount(bins, minlength=_BINS)

        return {f"blocks of {block}": _split(counts, block).sum(axis=2) for block in _BLOCKS}

    def next(self, state: State, total: Sums) -> Answer:
        """Return the answer, since the histogram takes a single round."""
        noise = Noise.of(total)
        errors = compute_rank_errors(noise or Noise(0.0), self.q, _BINS, _BLOCKS)
        bins = locate_quantiles(_make_consistent(total), self.q, errors, min_signal=Z)

        def get_edges(indices: Array) -> Array:
            return np.take_along_axis(self._edges, indices, axis=1)

        values = (get_edges(bins.estimate) + get_edges(bins.estimate + 1)) / 2
        columns = {f"{level:g}": column for level, column in zip(self.q, values.T.tolist(), strict=True)}
        remark = (
            f"Values are clipped to [low, high], and a quantile is the middle of one of {_BINS} bins of that range."
        )
        answer = Answer.of(list(self.columns), columns, remarks=[remark])
        if noise is None:
            return answer
        return tabulate_quantiles(
            answer, values, get_edges(bins.lowest), get_edges(bins.highest + 1), bins.is_dominated
        )

    @property
    def _edges(self) -> Array:
        """The edges of each column's finest bins, shape (columns, bins + 1)."""
        return np.linspace(self.low, self.high, _BINS + 1, axis=1)


def _split(counts: Array, block: int) -> Array:
    """Reshape counts from (columns, bins) to (columns, blocks, bins per block)."""
    return counts.reshape(len(counts), -1, block)


def _make_consistent(total: Sums) -> Array:
    """Return the least-squares estimates of the counts in the finest bins, from the noisy counts of all levels."""
    measured = np.sum([total[f"blocks of {block}"].repeat(block, axis=1) for block in _BLOCKS], axis=0)
    projections = [_split(measured, block).mean(axis=2).repeat(block, axis=1) for block in _BLOCKS]
    return _divide_by_precision(projections, _BLOCKS)
