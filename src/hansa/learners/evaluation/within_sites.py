"""A model's AUC or R² within sites, and the difference between two models in it, from sums over the sites.

A pooled AUC also counts pairs of people from different sites, so it rewards a model that only tells the sites apart. A
clinician ranks the people of one site. The score within sites is therefore the weighted mean of the sites' own scores s_k:

    S = sum_k w_k s_k / sum_k w_k,        Var(S) = sum_k w_k² Var(s_k) / (sum_k w_k)²

For the AUC, w_k is the site's number of pairs of an event and a non-event, so S is the share of all pairs within a site that
the model orders correctly. For R², w_k is the sum of squares around the site's own mean, so S = 1 - RSS / sum_k w_k.

Var(s_k) is the variance of the rows' influences on s_k, summed by person; see :mod:`.intervals`. For the difference between
two models, s_k and the influences are differences. A site with one event shows no variance among its events, so the variance
of an AUC is at least that of Newcombe's model (Statistics in Medicine 25, 2006).
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

import numpy as np

from hansa.core.assessment import WithinSites
from hansa.core.examples import UNKNOWN_LABEL
from hansa.core.tensor import Array
from hansa.learners.boosting.concordance import compute_influences
from hansa.learners.evaluation.exact_ranks import rank_rows
from hansa.learners.evaluation.intervals import compute_placements, find_t_quantile
from hansa.learners.evaluation.score_grid import list_tasks

_MIN_PEOPLE_FOR_MEAN: Final = 10
"""The mean of fewer people fits their own targets so well that no model could beat it, so such a site adds no R²."""
_MAX_TERM: Final = 1e69
"""A secure sum takes no more."""
_MAX_LOG_MARGIN: Final = 30.0


class ScoredRows(NamedTuple):
    """One site's rows, which have positive weights, and persons that are numbered from 0 without a gap.

    ``classes`` is 0 for a regression. ``scores`` has a column for each class or output.
    """

    classes: int
    target: Array
    scores: Array
    weights: Array
    persons: Array

    def select_label(self, label: int) -> ScoredRows:
        """Return the rows in which one label of a multi-label model is known, as those of a binary classifier."""
        is_known = self.target[:, label] != UNKNOWN_LABEL
        probabilities = self.scores[is_known, label]
        _, persons = np.unique(self.persons[is_known], return_inverse=True)
        scores = np.column_stack([1 - probabilities, probabilities])
        return ScoredRows(2, self.target[is_known, label], scores, self.weights[is_known], persons)


class SiteScore(NamedTuple):
    """A site's own AUC or R².

    Args:
        value, weight: s_k and w_k.
        influences: each row's influence on the value.
        people: the number of people who inform it: all for R², and those outside the largest class for an AUC.
        inverse_sizes: for an AUC, 1/m + 1/n for m people with the event and n without; 0 for R².
    """

    value: float
    weight: float
    influences: Array
    people: int
    inverse_sizes: float = 0.0


class WithinSums(NamedTuple):
    """The sums over the sites of w_k s_k, w_k, w_k² Var(s_k), w_k² (1/m + 1/n), the informative people, and 1."""

    weighted_scores: float = 0.0
    weight: float = 0.0
    variance: float = 0.0
    inverse_sizes: float = 0.0
    people: float = 0.0
    sites: float = 0.0

    @property
    def mean(self) -> float:
        """S, the weighted mean of the sites' scores or differences."""
        return self.weighted_scores / self.weight

    def find_margin(self, min_variance: float = 0.0) -> float:
        """Return half the width of the 95% interval of :attr:`mean`."""
        variance = max(self.variance / self.weight**2, min_variance)
        return find_t_quantile(max(self.people - 1, 1)) * math.sqrt(variance)

    def can_report(self, min_sites: int, min_people: int) -> bool:
        """Return whether the sums are consistent, and rest on enough sites and people."""
        are_consistent = all(map(math.isfinite, self)) and self.weight > 0 and self.variance >= 0
        return are_consistent and round(self.sites) >= min_sites and round(self.people) >= max(min_people, 2)


def score_site(rows: ScoredRows) -> SiteScore | None:
    """Return a site's own score; None if its rows have only one class or value."""
    return _measure_auc(rows) if rows.classes else _measure_r2(rows)


def _measure_auc(rows: ScoredRows) -> SiteScore | None:
    """Return the mean AUC of the classes that occur, each against the rest."""
    labels = rows.target.ravel()
    n_people = int(rows.persons.max()) + 1

    aucs = []
    pairs = []
    influences = []
    inverse_sizes = []
    for label in list_tasks(rows.classes):
        sides = (labels == label).astype(np.intp)
        if sides.all() or not sides.any():
            continue

        histogram, cells = rank_rows(sides == 1, rows.scores[:, label], rows.weights)
        auc, deviations = compute_placements(histogram)
        side_weights = histogram.sum(axis=1)
        people_by_side = _count_people_by_label(rows.persons, sides, 2)

        aucs.append(auc)
        pairs.append(side_weights.prod())
        influences.append(rows.weights * deviations.ravel()[cells] / side_weights[sides])
        inverse_sizes.append((1 / people_by_side).sum())

    if not aucs:
        return None

    people_by_class = _count_people_by_label(rows.persons, labels.astype(np.int64), rows.classes)
    return SiteScore(
        value=float(np.mean(aucs)),
        weight=float(np.mean(pairs)),
        influences=np.mean(influences, axis=0),
        people=min(n_people, int(people_by_class.sum() - people_by_class.max())),
        inverse_sizes=float(np.mean(inverse_sizes)) / len(aucs),  # a mean of several AUCs varies less than one
    )


def _count_people_by_label(persons: Array, labels: Array, n_labels: int) -> Array:
    """Return the number of people who have a row with each label."""
    distinct_pairs = np.unique(persons * n_labels + labels)
    return np.bincount(distinct_pairs % n_labels)


def _measure_r2(rows: ScoredRows) -> SiteScore | None:
    """Return the mean of 1 - RSS / TSS over the outputs that vary."""
    target = rows.target.astype(np.float64).reshape(rows.scores.shape)
    varies = np.ptp(target, axis=0) > 0
    if not varies.any():
        return None

    weights = rows.weights[:, None]
    residuals = weights * np.square(rows.scores - target)[:, varies]
    spreads = weights * np.square(target - np.average(target, axis=0, weights=rows.weights))[:, varies]

    tss = spreads.sum(axis=0)
    unexplained = residuals.sum(axis=0) / tss
    return SiteScore(
        value=float(1 - unexplained.mean()),
        weight=float(tss.mean()),
        influences=np.mean((spreads * unexplained - residuals) / tss, axis=1),
        people=int(rows.persons.max()) + 1,
    )


def subtract_scores(first: SiteScore, second: SiteScore) -> SiteScore:
    """Return the paired difference between two models' scores on the same rows."""
    return first._replace(value=first.value - second.value, influences=first.influences - second.influences)


def compute_variance(score: SiteScore, persons: Array) -> float:
    """Return the variance of a score or a difference, given each row's person."""
    by_person = np.bincount(persons, score.influences)
    return float(by_person @ by_person) * score.people / max(score.people - 1, 1)


def make_concordance_terms(times: Array, risks: Array, weights: Array, persons: Array) -> Array:
    """Return what a site adds to the :class:`WithinSums` of the C-index, in which w_k is the weight of its rows."""
    measured = compute_influences(times, risks, weights)
    if measured is None:
        return np.array(WithinSums())

    value, influences = measured
    people_with_event = len(np.unique(persons[times > 0]))
    score = SiteScore(value, float(weights.sum()), influences, people_with_event)
    return make_terms(score, ScoredRows(2, times, risks, weights, persons))


def make_terms(score: SiteScore | None, rows: ScoredRows) -> Array:
    """Return what a site adds to the :class:`WithinSums` of a score or a difference.

    A site adds nothing, and is not counted, if it has no score, or terms that are too large for a secure sum.
    """
    if score is None or (not rows.classes and score.people < _MIN_PEOPLE_FOR_MEAN):
        return np.array(WithinSums())

    terms = WithinSums(
        weighted_scores=score.weight * score.value,
        weight=score.weight,
        variance=score.weight**2 * compute_variance(score, rows.persons),
        inverse_sizes=score.weight**2 * score.inverse_sizes,
        people=score.people,
        sites=1,
    )
    return np.array(terms if (np.abs(terms) < _MAX_TERM).all() else WithinSums())


def assess_within_sites(sums: WithinSums, *, is_auc: bool) -> WithinSites:
    """Return the score within sites. Like the pooled one's, its interval is symmetric in logit(AUC) or in log(1 - R²)."""
    interval = _find_auc_interval(sums) if is_auc else _find_r2_interval(sums)
    return WithinSites(value=sums.mean, interval=interval, sites=round(sums.sites))


def _find_auc_interval(sums: WithinSums) -> tuple[float, float]:
    auc = sums.mean
    if min(auc, 1 - auc) < 1e-12:
        # Without overlap there is no variance to estimate. Of k disjoint pairs, all are in order with probability AUC^k.
        bound = float(0.025 ** (1 / sums.people))
        return (bound, 1.0) if auc > 0.5 else (0.0, 1 - bound)

    # In Newcombe's model for large samples, the AUC's variance is this times (1/m + 1/n).
    variance_per_person = auc * (1 - auc) * ((1 - auc) / (2 - auc) + auc / (1 + auc)) / 2
    margin = sums.find_margin(min_variance=variance_per_person * sums.inverse_sizes / sums.weight**2)
    factor = math.exp(min(margin / (auc * (1 - auc)), _MAX_LOG_MARGIN))
    return auc / (auc + (1 - auc) * factor), auc / (auc + (1 - auc) / factor)


def _find_r2_interval(sums: WithinSums) -> tuple[float, float]:
    unexplained = 1 - sums.mean
    if not unexplained > 0:
        return 1.0, 1.0

    factor = math.exp(min(sums.find_margin() / unexplained, _MAX_LOG_MARGIN))
    return 1 - unexplained * factor, 1 - unexplained / factor
