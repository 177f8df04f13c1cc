"""The calibration table: the mean prediction and the mean outcome in bands of the prediction.

The public state has the ``band edges`` for one round, and afterwards the ``band table``, in which small cells are NaN.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from itertools import pairwise
from statistics import NormalDist

import numpy as np

from hansa.analytics.query import Answer, State, Sums, get_suppressed
from hansa.analytics.table import Table
from hansa.analytics.wide_sums import FLOAT_LIMBS, join_floats, split_floats
from hansa.core.disclosure import Cells, Support, Variation
from hansa.core.tensor import Array


def choose_edges(family: str, count: int, mean: float, deviation: float) -> Array:
    """Return the edges between ``count`` bands, given the mean and standard deviation of the predictions.

    Probabilities get bands of equal width. Other bands would hold equally many rows if the predictions were normal, or for
    counts log-normal. Their own quantiles would take many rounds, and would put rows' values into the labels.

    >>> choose_edges("linear", 4, mean=130.0, deviation=20.0).tolist()
    [116.5, 130.0, 143.5]
    """
    shares = np.arange(1, count) / count
    if family == "logistic":
        return shares
    if not deviation > 0:
        return np.zeros(0)

    z = np.array([NormalDist().inv_cdf(share) for share in shares])
    edges = mean + deviation * z
    if family == "poisson":
        log_variance = math.log1p((deviation / mean) ** 2)
        edges = mean * np.exp(math.sqrt(log_variance) * z - log_variance / 2)

    decimals = 2 - math.floor(math.log10(deviation))
    return np.unique([round(edge, decimals) for edge in edges.tolist()])


def is_running(state: State) -> bool:
    """Return whether this is the round that sums the bands."""
    return "band edges" in state and "band table" not in state


def list_shapes(state: State, is_logistic: bool) -> Mapping[str, tuple[int, ...]]:
    """Return the shapes of the sums."""
    count = len(state["band edges"]) + 1
    by_band = (count, FLOAT_LIMBS)
    shapes: dict[str, tuple[int, ...]] = {"band rows": (count,), "band weights": by_band, "band predictions": by_band}
    if is_logistic:
        return shapes | {"band outcomes": (count, 2, FLOAT_LIMBS)}
    return shapes | {"band targets": by_band}


def declare(state: State, is_logistic: bool, read_pairs: Callable[[Table], Array]) -> list[Support[Table]]:
    """Return the supports, given a function that returns each row's outcome and prediction, or NaN for both."""
    count = len(state["band edges"]) + 1

    def find_bands(table: Table) -> Array:
        predictions = read_pairs(table)[:, 1]
        return np.where(np.isnan(predictions), -1, np.searchsorted(state["band edges"], predictions))

    def find_cells(table: Table) -> Array:
        bands = find_bands(table)
        return np.where(bands < 0, -1, 2 * bands + (read_pairs(table)[:, 0] == 1))

    def split_outcomes(table: Table) -> Array:
        return np.where(find_bands(table)[:, None] == np.arange(count), read_pairs(table)[:, :1], np.nan)

    covers = ("band rows", "band weights", "band predictions", "band targets")
    rows = Cells[Table]("band rows", (count,), find_bands, covers=covers, margins="rows")
    if is_logistic:  # A band's rows times its observed rate is a cell of the table of bands and outcomes.
        return [rows, Cells[Table]("band outcomes", (count, 2), find_cells, covers=("band outcomes",), margins="both")]

    labels = ["the target within a band"] * count
    return [rows, Variation("band targets", labels, split_outcomes, covers=("band targets",), is_required=False)]


def compute_sums(state: State, is_logistic: bool, outcomes: Array, predictions: Array, weights: Array) -> Sums:
    """Return a party's rows, weights, predictions and outcomes by band."""
    count = len(state["band edges"]) + 1
    bands = np.searchsorted(state["band edges"], predictions)

    def sum_by_band(values: Array | float) -> Array:
        return split_floats(np.bincount(bands, weights * values, count)).T

    sums = {
        "band rows": np.bincount(bands, minlength=count),
        "band weights": sum_by_band(1.0),
        "band predictions": sum_by_band(predictions),
    }
    if is_logistic:
        return sums | {"band outcomes": np.stack([sum_by_band(1 - outcomes), sum_by_band(outcomes)], axis=1)}
    return sums | {"band targets": sum_by_band(outcomes)}


def pool(total: Sums, is_logistic: bool) -> Array:
    """Return each band's rows, mean prediction and mean outcome, shape (3, bands)."""
    rows = np.where(np.isnan(total["band rows"]), np.nan, join_floats(total["band weights"].T))
    if is_logistic:
        is_hidden = get_suppressed(total, "band outcomes", (len(rows), 2)).any(axis=1)
        observed = np.where(is_hidden, np.nan, join_floats(total["band outcomes"][:, 1].T))
    else:
        observed = _hide_complement(join_floats(total["band targets"].T), rows, total)

    divisors = np.where(rows > 0, rows, np.nan)
    return np.array([rows, join_floats(total["band predictions"].T) / divisors, observed / divisors])


def _hide_complement(sums: Array, rows: Array, total: Sums) -> Array:
    """Return the sums with NaN where they are suppressed, and in one more band if the overall mean would reveal one."""
    is_hidden = get_suppressed(total, "band targets", rows.shape) | np.isnan(rows)
    is_visible = ~is_hidden & (rows > 0)
    if is_hidden.sum() == 1 and is_visible.any():
        is_hidden[np.where(is_visible, rows, np.inf).argmin()] = True
    return np.where(is_hidden, np.nan, sums)


def tabulate(state: State, is_logistic: bool) -> Answer:
    """Return the calibration table. A band includes its upper edge, and the first band of probabilities also 0."""
    low, high = (0.0, 1.0) if is_logistic else (-math.inf, math.inf)
    edges = [float(f"{edge:.12g}") for edge in (low, *state["band edges"], high)]
    labels = [f"({lower!r}, {upper!r}]" for lower, upper in pairwise(edges)]

    rows, predicted, observed = state["band table"].tolist()
    remarks = []
    if (np.isnan(observed) & (np.array(rows) != 0)).any():
        remarks.append(
            "Values that rest on fewer than min_rows rows are suppressed, with others that would reveal them."
        )
    return Answer.of(labels, {"rows": rows, "predicted": predicted, "observed": observed}, remarks=remarks)
