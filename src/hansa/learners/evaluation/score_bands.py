"""Bands of scores that are chosen without the classes, so that no count by class covers only a few people.

In a histogram of scores by class, a bin with one row shows that row's class. The sites therefore first sum their histograms
without the classes (:func:`hide_classes`). From these, the server groups the bins into bands of enough people
(:func:`choose_bands`), and the sites then count the classes only by band (:meth:`ScoreBands.apply`).

The rows of one band tie, which would move the AUC of a small test set. But the first sum gives every score's rank, and the
AUC follows from the sum of the positives' ranks (Mann and Whitney, Annals of Mathematical Statistics 18(1), 1947). Each site
therefore adds one number for each task: how far its positives' ranks lie from the middle ranks of their bands.

A sample weight may depend on the class, and would then show it in the first sum. With ``hides_weights``, that sum and the
ranks therefore count rows. The bands' totals keep their weights, so only the order within a band is taken without them.

The sums for the score within sites describe single sites, so a site with fewer than :data:`MIN_PEOPLE` adds none.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np

from hansa.core.disclosure.microaggregation import group_cells
from hansa.core.disclosure.suppression import find_small_cells
from hansa.core.tensor import Array
from hansa.learners.evaluation.score_grid import find_bins, list_tasks, make_edges
from hansa.learners.evaluation.score_totals import ScoreTotals

MIN_PEOPLE: Final = 10
"""The fewest people behind a total that involves an outcome, whatever the sites' own rules allow."""

_WITHHELD: Final = -1
"""The destination of all bins of a label that is known for too few people."""


def hide_classes(totals: ScoreTotals, *, hides_weights: bool = False) -> ScoreTotals:
    """Return totals in which nothing depends on an outcome: every row counts as a negative of the first class.

    In a regression, the first of the ``sums`` is the number of people if they are too few for a score within sites.
    """
    hidden = ScoreTotals(totals.layout, totals.counts.copy(), totals.weighted.copy(), np.zeros(len(totals.sums)))
    if not totals.layout.classes:
        hidden.sums[0] = totals.people if totals.people < MIN_PEOPLE else 0
        return hidden

    for part in hidden.split():
        part.people_by_class[:] = 0
        if hides_weights:
            part.weighted[:] = part.counts[: len(part.weighted)]

        for is_weighted in {False, totals.layout.is_weighted}:
            histograms, matrix = part.get_tables(weighted=is_weighted)
            histograms[:, 0] += histograms[:, 1]
            histograms[:, 1] = 0
            matrix[:1] = matrix.sum(axis=0)
            matrix[1:] = 0

    return hidden


class ScoreBands(NamedTuple):
    """The server's choice of bands. A multi-label model has one histogram for each label.

    Args:
        destinations: for each histogram, the bin that stands for each bin's band, shape (histograms, bins).
        rank_offsets: the middle rank of each bin minus that of its band, in units of weight; the same shape.
        has_matrix: whether the sites may add their confusion matrix, because enough people get each prediction.
        omits_within_sites: whether the sites must leave out the score within sites. A regression's pooled errors, minus
            those in that score, are the errors at the small sites, which together may have only a few people.
    """

    destinations: Array
    rank_offsets: Array
    has_matrix: bool
    omits_within_sites: bool = False

    def apply(self, totals: ScoreTotals, *, hides_weights: bool = False) -> tuple[ScoreTotals, Array]:
        """Return a site's totals by band, and for each histogram the sum of its positives' rank offsets."""
        if totals.layout.is_multilabel:
            return self._apply_to_labels(totals, hides_weights)

        banded = ScoreTotals(totals.layout, totals.counts.copy(), totals.weighted.copy(), totals.sums.copy())
        is_small_site = totals.people < MIN_PEOPLE
        if is_small_site or self.omits_within_sites:
            banded.within_sums[:] = 0
        if is_small_site:
            banded.difference_sums[:] = 0
            banded.concordance_sums[:] = 0
        if not totals.layout.classes:
            return banded, np.zeros(0)

        for is_weighted in {False, totals.layout.is_weighted}:
            histograms, matrix = banded.get_tables(weighted=is_weighted)
            for histogram, destinations in zip(histograms, self.destinations, strict=True):
                histogram[:] = [np.bincount(destinations, side, len(side)) for side in histogram]
            if not self.has_matrix:
                matrix[:] = 0

        exact_histograms, _ = totals.get_tables(weighted=not hides_weights)
        return banded, (exact_histograms[:, 1] * self.rank_offsets).sum(axis=1)

    def _apply_to_labels(self, totals: ScoreTotals, hides_weights: bool) -> tuple[ScoreTotals, Array]:
        banded = ScoreTotals.zeros(totals.layout)
        banded.people_by_size[:] = totals.people_by_size
        banded.counts[-1] = totals.rows

        rank_sums = np.zeros(totals.layout.outputs)
        for label, (exact_part, part) in enumerate(zip(totals.split(), banded.split(), strict=True)):
            if (self.destinations[label] == _WITHHELD).any():
                continue

            label_bands = ScoreBands(self.destinations[[label]], self.rank_offsets[[label]], self.has_matrix)
            banded_part, (rank_sums[label],) = label_bands.apply(exact_part, hides_weights=hides_weights)
            part.fill(banded_part)
            banded.sites_by_label[label] = totals.sites_by_label[label]

        return banded, rank_sums


def choose_bands(hidden: ScoreTotals, min_people: int) -> ScoreBands:
    """Return bands of at least ``min_people``, given the sum of all sites' :func:`hide_classes`, which has that many."""
    layout = hidden.layout
    if layout.is_multilabel:
        return _choose_bands_of_labels(hidden, min_people)
    if not layout.classes:
        omits_within_sites = bool(0 < hidden.sums[0] < min_people)
        return ScoreBands(np.zeros((0, 0), np.int32), np.zeros((0, 0)), False, omits_within_sites)

    min_count = hidden.find_min_count(min_people)
    counts, matrix = hidden.get_tables(weighted=False)
    weights, _ = hidden.get_tables(weighted=True)
    has_matrix = not find_small_cells(matrix.sum(axis=0), min_count).any()

    # A binary matrix cuts the scores at one half. Within a band, that would set a few people apart.
    half = int(find_bins(np.array(0.5), layout.bins))
    cut = half if layout.classes == 2 and has_matrix and matrix[0].all() else 0

    # A site that has merged its scores may have moved some across the cut.
    if cut and min(counts[0, 0, :cut].sum(), counts[0, 0, cut:].sum()) < min_count:
        cut = 0
        has_matrix = False

    edges = make_edges(layout.bins)
    bin_scores = (edges[:-1] + edges[1:]) / 2

    destinations = []
    rank_offsets = []
    for bin_counts, bin_weights in zip(counts[:, 0], weights[:, 0], strict=True):
        lower_bands = group_cells(bin_counts[:cut], min_count)
        upper_bands = group_cells(bin_counts[cut:], min_count) + lower_bands.max(initial=-1) + 1
        bands = np.concatenate([lower_bands, upper_bands])

        # A band stands at its mean score, which keeps the calibration right.
        band_weights = np.bincount(bands, bin_weights)
        mean_scores = np.bincount(bands, bin_weights * bin_scores) / np.maximum(band_weights, 1e-300)
        destinations.append(find_bins(mean_scores, layout.bins)[bands])
        rank_offsets.append(_find_middle_ranks(bin_weights) - _find_middle_ranks(band_weights)[bands])

    return ScoreBands(np.array(destinations, np.int32), np.array(rank_offsets), has_matrix)


def _choose_bands_of_labels(hidden: ScoreTotals, min_people: int) -> ScoreBands:
    """Return each label's bands. No confusion matrix is summed, because no accuracy is reported for a label."""
    shape = hidden.layout.outputs, hidden.layout.bins
    destinations = np.full(shape, _WITHHELD, np.int32)
    rank_offsets = np.zeros(shape)

    for label, part in enumerate(hidden.split()):
        if part.people >= min_people:
            label_bands = choose_bands(part, min_people)
            destinations[label] = label_bands.destinations[0]
            rank_offsets[label] = label_bands.rank_offsets[0]

    return ScoreBands(destinations, rank_offsets, has_matrix=False)


def _find_middle_ranks(weights: Array) -> Array:
    middle_ranks: Array = weights.cumsum() - weights / 2
    return middle_ranks


def add_rank_correction(totals: ScoreTotals, rank_sums: Array, *, hides_weights: bool = False) -> None:
    """Record in the sum of banded totals what the bands have taken from its AUC, given the sum of the rank offsets."""
    if not totals.layout.classes:
        return
    if totals.layout.is_multilabel:
        for label, part in enumerate(totals.split()):
            add_rank_correction(part, rank_sums[[label]], hides_weights=hides_weights)
        return

    histograms, _ = totals.get_tables(weighted=not hides_weights)
    n_tasks = len(list_tasks(totals.layout.classes))
    pairs = histograms[:n_tasks].sum(axis=2, dtype=np.float64).prod(axis=1)
    has_both_classes = pairs > 0

    if has_both_classes.any():
        lost = np.mean(rank_sums[:n_tasks][has_both_classes] / pairs[has_both_classes])
        lost_at_sites, weight = totals.correction  # a site may have coarsened its own totals before
        totals.correction[:] = lost + lost_at_sites / max(weight, 1.0), 1.0


def band_own_totals(totals: ScoreTotals) -> ScoreTotals | None:
    """Return a site's totals in bands of its own choice, for a server that reads them; None if it has too few people."""
    if totals.people < MIN_PEOPLE:
        return None

    bands = choose_bands(hide_classes(totals), MIN_PEOPLE)
    banded, rank_sums = bands.apply(totals)
    add_rank_correction(banded, rank_sums)

    # The server averages the sites' corrections, so each gets its weight back.
    if totals.layout.classes:
        for part, exact_part in zip(banded.split(), totals.split(), strict=True):
            lost, weight = part.correction
            _, site_weight = exact_part.correction
            part.correction[:] = lost / max(weight, 1.0) * site_weight, site_weight

    return banded
