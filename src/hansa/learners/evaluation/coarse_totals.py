"""Score totals that are safe on their own, for a reader who is not trusted with small counts."""

from __future__ import annotations

from typing import Final

import numpy as np

from hansa.core.disclosure.microaggregation import merge_small_cells
from hansa.core.disclosure.suppression import find_small_cells
from hansa.learners.evaluation.intervals import compute_placements
from hansa.learners.evaluation.score_grid import list_tasks
from hansa.learners.evaluation.score_totals import ScoreTotals

_PEOPLE_PER_SUM: Final = 2
"""With fewer people, a regression's higher moments come close to determining each one's target and error."""


def coarsen(totals: ScoreTotals, min_rows: int) -> ScoreTotals | None:
    """Return totals whose bins hold ``min_rows`` people or none; None if all rows, or those of a class, are too few."""
    if totals.layout.is_multilabel:
        return _coarsen_labels(totals, min_rows)
    if totals.people < min_rows or find_small_cells(totals.people_by_class, min_rows).any():
        return None

    coarse = merge_scores(totals, totals.find_min_count(min_rows))
    n_pooled_sums = totals.layout.n_pooled_sums
    if min_rows > 1 and not totals.layout.classes and totals.people < _PEOPLE_PER_SUM * n_pooled_sums:
        coarse.interval_sums[:] = 0  # the interval and the score within sites then rest on the other sites
        coarse.sums[n_pooled_sums:] = 0
    return coarse


def _coarsen_labels(totals: ScoreTotals, min_rows: int) -> ScoreTotals | None:
    """Coarsen each label's totals. Those of a label that is too rare become zeros, so that the others are not lost."""
    coarse = ScoreTotals.zeros(totals.layout)
    for label, (exact_part, part) in enumerate(zip(totals.split(), coarse.split(), strict=True)):
        released = coarsen(exact_part, min_rows)
        if released is not None:
            part.fill(released)
            coarse.sites_by_label[label] = totals.sites_by_label[label]

    if not coarse.sites_by_label.any():
        return None

    coarse.counts[-1] = totals.rows
    _merge_sizes(totals, coarse)
    return coarse


def _merge_sizes(totals: ScoreTotals, coarse: ScoreTotals) -> None:
    """Count all people of ``totals`` in the largest of their size classes, in ``coarse``."""
    coarse.people_by_size[:] = 0
    coarse.people_by_size[np.flatnonzero(totals.people_by_size).max(initial=0)] = totals.people


def merge_scores(totals: ScoreTotals, min_count: int) -> ScoreTotals:
    """Return totals in which the rows of each class share their score in groups of ``min_count``.

    A confusion matrix with a small cell becomes zeros, because that cell would follow from the histograms' margins.
    """
    if min_count <= 1:
        return totals

    coarse = ScoreTotals(totals.layout, totals.counts.copy(), totals.weighted.copy(), totals.sums.copy())
    _merge_sizes(totals, coarse)
    if not totals.layout.classes:
        return coarse

    counts, confusion = totals.get_tables(weighted=False)
    destinations = np.array([[merge_small_cells(side, min_count) for side in histogram] for histogram in counts])
    if totals.layout.classes > 2:
        # The last histogram's sides are the wrong and the right predictions, of which there may be only a few.
        for side in np.flatnonzero(counts[-1].sum(axis=1) < min_count):
            destinations[-1, side] = destinations[-1, 1 - side].min()

    for is_weighted in {False, totals.layout.is_weighted}:
        histograms, matrix = coarse.get_tables(weighted=is_weighted)
        for index in np.ndindex(histograms.shape[:2]):
            histograms[index] = np.bincount(destinations[index], histograms[index], totals.layout.bins)
        if find_small_cells(confusion, min_count).any():
            matrix[:] = 0

    # The groups' medians lose the tails in which the classes overlap, which would raise a small site's AUC by 0.03.
    _, weight = totals.correction
    coarse.correction[0] += weight * (_compute_auc(totals) - _compute_auc(coarse))
    return coarse


def _compute_auc(totals: ScoreTotals) -> float:
    """Return the mean AUC of the tasks that have both classes; 0 if there are none."""
    histograms, _ = totals.get_tables(weighted=True)
    tasks = histograms[: len(list_tasks(totals.layout.classes))]
    areas = [compute_placements(task)[0] for task in tasks if task.sum(axis=1).min() > 0]
    return float(np.mean(areas)) if areas else 0.0
