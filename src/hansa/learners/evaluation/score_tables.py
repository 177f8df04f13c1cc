"""The ROC curve, the thresholds and the calibration table of a pooled histogram.

Two tables with slightly different steps would reveal the rows between those steps. All tables of one histogram therefore
take their steps from one list of *cuts*. A cut is the index of the first bin above it.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Iterable, Sequence
from typing import Final

import numpy as np

from hansa.core.assessment import CalibrationBin, Curve, Threshold
from hansa.core.tensor import Array
from hansa.learners.evaluation.score_grid import ROUND_THRESHOLDS, find_bins, make_edges

_MAX_POINTS: Final = 200
_MAX_THRESHOLDS: Final = 10
_MAX_CALIBRATION_BINS: Final = 10
_ROWS_PER_CALIBRATION_BIN: Final = 25
_QUANTILES: Final = (0.9, 0.8, 0.5, 0.95, 0.99, 0.7, 0.6, 0.4, 0.3, 0.2, 0.1, 0.995, 0.999, *np.arange(1, 50) / 50)


def choose_cuts(counts: Array, min_count: int) -> list[int]:
    """Return cuts between which each class has no row or at least ``min_count``, the most useful cut first.

    The candidates are round thresholds and quantiles of all scores, so that no cut is placed at a rare class's row.
    """
    round_cuts = find_bins(np.array(ROUND_THRESHOLDS), counts.shape[1])
    return select_cuts(counts, [*round_cuts, *_find_quantile_cuts(counts, np.array(_QUANTILES))], min_count)


def select_cuts(counts: Array, candidates: Iterable[int], min_count: int) -> list[int]:
    """Return the candidates, taken in turn, that leave each histogram in ``counts`` no step of 1 to ``min_count - 1`` rows."""
    below = np.pad(counts.cumsum(axis=1), ((0, 0), (1, 0)))

    cuts = []
    boundaries = [0, counts.shape[1]]
    for cut in map(int, candidates):
        if cut in boundaries:
            continue

        place = bisect(boundaries, cut)

        # With so few numbers, Python's own integers are much faster than arrays.
        lower = [int(side[cut] - side[boundaries[place - 1]]) for side in below]
        upper = [int(side[boundaries[place]] - side[cut]) for side in below]
        if any(lower) and any(upper) and not any(0 < count < min_count for count in lower + upper):
            boundaries.insert(place, cut)
            cuts.append(cut)

    return cuts


def _find_quantile_cuts(counts: Array, quantiles: Array) -> Array:
    cumulative = counts.sum(axis=0).cumsum()
    cuts: Array = np.searchsorted(cumulative, quantiles * cumulative[-1]) + 1
    return cuts


def merge_bins(histogram: Array, cuts: Sequence[int]) -> Array:
    """Return the sums between the cuts, along the last axis."""
    merged: Array = np.add.reduceat(histogram, [0, *sorted(cuts)], axis=-1)
    return merged


def trace_rates(histogram: Array) -> Array:
    """Return the false and the true positive rates of a histogram with both classes, from the highest threshold down.

    >>> trace_rates(np.array([[2.0, 2.0], [0.0, 1.0]])).tolist()
    [[0.0, 0.5, 1.0], [0.0, 1.0, 1.0]]
    """
    flagged = np.pad(histogram[:, ::-1].cumsum(axis=1), ((0, 0), (1, 0)))
    rates: Array = flagged / flagged[:, -1:]
    return rates


def build_curve(
    label: int, histogram: Array, cuts: Sequence[int] | None = None, *, ranks: Array | None = None
) -> Curve:
    """Return a class's ROC curve. Its corners lie on the ``cuts``, if given, but its area is that of all bins.

    With the same rows' histogram of :mod:`.exact_ranks` as ``ranks``, the area is exact.
    """
    fpr, tpr = trace_rates(histogram if ranks is None else ranks)
    auc = float(np.trapezoid(tpr, fpr))

    # A positive and a negative in one bin count as half a correct pair, but may really be ordered one way or the other.
    error = float(np.diff(fpr) @ np.diff(tpr)) / 2 if ranks is None else 0.0

    if cuts is not None:
        fpr, tpr = trace_rates(merge_bins(histogram, cuts))
        error = float(np.ceil(error * 1000) / 1000)  # its digits would count the pairs that share a bin

    corners = _thin_out(fpr, tpr)
    return Curve(label, fpr[corners].round(5).tolist(), tpr[corners].round(5).tolist(), auc, error)


def _thin_out(fpr: Array, tpr: Array) -> Array:
    """Return the indices of about ``_MAX_POINTS`` points at most, which keep the shape of a ROC curve."""
    # Along the curve, fpr + tpr rises from 0 to 2. Divide that into _MAX_POINTS / 2 steps, and keep the first point of
    # each step and the one before it, so that the corners stay.
    progress = fpr + tpr
    _, firsts = np.unique(np.floor(progress * _MAX_POINTS / 4), return_index=True)
    indices: Array = np.concatenate([firsts, firsts[1:] - 1, [len(fpr) - 1]])

    _, distinct = np.unique(progress[indices], return_index=True)  # an empty bin repeats a point
    return indices[distinct]


def tabulate_thresholds(histogram: Array, cuts: Sequence[int]) -> list[Threshold]:
    """Return the results of the first cuts as decision thresholds."""
    edges = make_edges(histogram.shape[1])
    negatives, positives = histogram.sum(axis=1).tolist()

    table = []
    for cut in sorted(cuts[:_MAX_THRESHOLDS]):
        false_positives, true_positives = histogram[:, cut:].sum(axis=1).tolist()
        flagged = false_positives + true_positives
        if flagged > 0:
            line = Threshold(
                threshold=float(edges[cut]),
                flagged=flagged / (negatives + positives),
                sensitivity=true_positives / positives,
                specificity=1 - false_positives / negatives,
                precision=true_positives / flagged,
            )
            table.append(line)

    return table


def tabulate_reliability(histogram: Array, counts: Array, cuts: Sequence[int]) -> list[CalibrationBin]:
    """Return the calibration table. Its bins have about equal rows, because a rare outcome has only small scores."""
    n_bins = int(np.clip(counts.sum() // _ROWS_PER_CALIBRATION_BIN, 2, _MAX_CALIBRATION_BINS))
    share_below = counts.sum(axis=0).cumsum()[np.array(cuts, np.int64) - 1] / counts.sum()
    chosen = list({cuts[np.abs(share_below - index / n_bins).argmin()] for index in range(1, n_bins) if cuts})

    rows = merge_bins(counts.sum(axis=0), chosen).tolist()
    weights, predictions, events = _sum_predictions(histogram, chosen).tolist()
    return [
        CalibrationBin(float(count), predicted / weight, observed / weight)
        for count, weight, predicted, observed in zip(rows, weights, predictions, events, strict=True)
        if weight > 0
    ]


def compute_calibration_error(histogram: Array) -> float:
    """Return the expected calibration error: the sum of |events - predictions| over ten equal bins, per row.

    Reference: Guo et al., "On Calibration of Modern Neural Networks", ICML 2017.
    """
    deciles = set(find_bins(np.arange(1, 10) / 10, histogram.shape[1]).tolist()) - {0}
    weights, predictions, events = _sum_predictions(histogram, list(deciles))
    return float(np.abs(events - predictions).sum() / weights.sum())


def _sum_predictions(histogram: Array, cuts: Sequence[int]) -> Array:
    """Return the weight, the summed probabilities and the events between the cuts. A row has its bin's middle."""
    edges = make_edges(histogram.shape[1])
    middles = (edges[:-1] + edges[1:]) / 2
    weights = histogram.sum(axis=0)
    return merge_bins(np.stack([weights, weights * middles, histogram[1]]), cuts)
