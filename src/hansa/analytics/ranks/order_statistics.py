"""Quantiles from a pooled histogram, interpolated between two rows as pandas and R do by default."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from hansa.analytics.ranks.search import Bins
from hansa.core.tensor import Array


class Neighbours(NamedTuple):
    """For each quantile, the bins of the rows below and above it, and the fraction of the way from one to the other."""

    lower: Array
    upper: Array
    fractions: Array


def compute_linear_ranks(weight: Array, rows: Array, levels: Array) -> tuple[Array, Array]:
    """Return the cumulative weights at which the neighbours of quantiles lie, and the fractions between them.

    A weight counts as that many rows. As in ``Statistics``, weights that add up to less than 2 are first rescaled to a mean
    of 1. A quantile then lies at a fractional, zero-based position among the sorted rows.

    >>> compute_linear_ranks(np.array(4.0), np.array(4.0), np.array([0.25]))
    (array([1., 2.]), array([0.75]))

    Args:
        weight, rows: the total weight, and the number of rows.
        levels: the quantile levels. Along the last axis, the result has all lower neighbours and then all upper ones.
    """
    with np.errstate(divide="ignore", invalid="ignore"):
        unit = np.where(weight < 2, weight / rows, 1)
        position = (weight / unit - 1) * levels

    lower = np.floor(position + 1e-9)
    ranks = np.minimum(np.hstack([lower + 1, lower + 2]) * unit, weight)
    return ranks, np.where(position - lower > 1e-9, position - lower, 0)


def find_neighbours(bins: Bins, levels: Sequence[float]) -> Neighbours:
    """Return the bins that the search must narrow to points. ``bins`` must have rows."""
    weight = bins.weights.sum()
    ranks, fractions = compute_linear_ranks(weight, bins.rows.sum(), np.array(levels))
    lower, upper = np.split(bins.locate(ranks), 2)
    return Neighbours(lower, np.where(fractions > 0, upper, lower), fractions)


def read_quantiles(bins: Bins, neighbours: Neighbours, min_rows: int) -> Array:
    """Return the quantiles after the search; NaN where a neighbour is among the ``min_rows - 1`` lowest or highest rows."""
    lower = bins.get_values(neighbours.lower)
    upper = bins.get_values(neighbours.upper)
    quantiles = lower + neighbours.fractions * (upper - lower)

    rows_up_to = np.cumsum(bins.rows)[neighbours.lower]
    rows_from = np.cumsum(bins.rows[::-1])[::-1][neighbours.upper]
    return np.where(np.minimum(rows_up_to, rows_from) >= min_rows, quantiles, np.nan)
