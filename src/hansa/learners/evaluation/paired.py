"""Compare the federation's model with training alone on the same rows.

Two models err on much the same rows, so their own intervals can overlap although one is clearly better. The interval of
the difference therefore subtracts each row's influences on the two scores, and sums them by person. For the AUC that is the
paired test of Obuchowski (Biometrics 53, 1997), and for R² the delta method; see :mod:`.intervals`.

A site's own model knows that site's base rate, which would flatter it in any score that compares people of different sites.
Several sites' models are therefore compared within sites; see :mod:`.within_sites`.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce
from operator import add
from statistics import fmean
from typing import Final, NamedTuple

import numpy as np
from msgspec.structs import replace

from hansa.core.assessment import Assessment, Comparison, Source
from hansa.core.examples import Examples
from hansa.core.horizon import Horizon
from hansa.core.params import Params
from hansa.core.tensor import Array
from hansa.learners.evaluation.assessing import assess
from hansa.learners.evaluation.exact_ranks import count_ranks
from hansa.learners.evaluation.intervals import find_t_quantile
from hansa.learners.evaluation.label_means import average_intervals, average_labels
from hansa.learners.evaluation.model_scores import predict_scores
from hansa.learners.evaluation.score_totals import ScoreLayout, ScoreTotals, read_outcomes, sum_scores
from hansa.learners.evaluation.within_sites import (
    ScoredRows,
    SiteScore,
    WithinSums,
    compute_variance,
    make_terms,
    score_site,
    subtract_scores,
)

_MIN_PEOPLE: Final = 10
MIN_MINORITY: Final = 5
"""The fewest people, in all and outside the largest class, from whom a variance is estimated."""


class PairedScores(NamedTuple):
    """Two models' scores on rows with positive weights, whose persons are numbered from 0 without a gap.

    With a ``horizon``, the target is whether the event has happened by then, and the weights allow for censoring.
    """

    layout: ScoreLayout
    target: Array
    weights: Array
    persons: Array
    federated: Array
    alone: Array
    horizon: Horizon | None = None

    def select(self, scores: Array) -> ScoredRows:
        """Return the rows with the scores of one of the models."""
        return ScoredRows(self.layout.classes, self.target, scores, self.weights, self.persons)

    def select_label(self, label: int) -> PairedScores:
        """Return the scores for one label of multi-label models, on the rows in which it is known."""
        rows = self.select(self.federated).select_label(label)
        alone = self.select(self.alone).select_label(label).scores
        return PairedScores(self.layout.for_one_label(), rows.target, rows.weights, rows.persons, rows.scores, alone)

    def measure_gain(self) -> SiteScore | None:
        """Return the first model's headline minus the second's; None if the rows have only one class or value."""
        first = score_site(self.select(self.federated))
        second = score_site(self.select(self.alone))
        return None if first is None or second is None else subtract_scores(first, second)

    def make_gain_terms(self) -> Array:
        """Return what these rows, as those of one site, add to the sums for the difference within sites."""
        return make_terms(self.measure_gain(), self.select(self.federated))


def score_pair(learner: object, federated: Params, alone: Params, test: Examples) -> PairedScores | None:
    """Score two models on one site's rows; None if :func:`predict_scores` has no scores of one of them."""
    test = test.drop_zero_weights()
    federated_result = predict_scores(learner, federated, test)
    alone_result = predict_scores(learner, alone, test)
    if federated_result is None or alone_result is None:
        return None

    layout, federated_scores = federated_result
    _, alone_scores = alone_result
    return pair_scores(layout, federated_scores, alone_scores, test)


def pair_scores(layout: ScoreLayout, federated_scores: Array, alone_scores: Array, test: Examples) -> PairedScores:
    """Join two results of :func:`predict_scores` on one site's rows, which must have positive weights."""
    target, weights = read_outcomes(layout, test)
    return PairedScores(
        layout=replace(layout, horizon=None),  # the outcomes at the horizon are a classifier's
        target=target,
        weights=np.ones(len(test)) if weights is None else weights.astype(np.float64),
        persons=np.arange(len(test)) if test.persons is None else np.unique(test.persons, return_inverse=True)[1],
        federated=federated_scores,
        alone=alone_scores,
        horizon=layout.horizon,
    )


def compare_pairs(sites: Sequence[PairedScores], source: Source, *, within_sites: bool = False) -> Comparison:
    """Return the comparison on the rows of one or more sites. No disclosure rule applies, so it must stay with the rows.

    With ``within_sites``, the gain is that within sites, provided that at least two have the rows for it.
    """
    if sites[0].layout.is_multilabel:
        return _compare_labels(sites, source, within_sites)

    rows = _join_sites(sites)
    layout = rows.layout.with_within_sites() if within_sites else rows.layout

    # The totals are formed site by site, as in a run, because the intervals treat the sites as strata.
    totals = reduce(
        add, (sum_scores(layout, site.target, site.federated, site.weights, site.persons) for site in sites)
    )
    alone_totals = reduce(
        add, (sum_scores(layout, site.target, site.alone, site.weights, site.persons) for site in sites)
    )

    def assess_model(model_totals: ScoreTotals, scores: Array) -> Assessment:
        ranks = count_ranks(layout.classes, rows.target, scores, rows.weights)
        assessment = assess(model_totals, source, ranks=ranks)
        return replace(assessment, sites=len(sites), curves=[], thresholds=[], calibration=[])

    federated = assess_model(totals, rows.federated)
    alone = assess_model(alone_totals, rows.alone)

    headline = federated.headline
    if headline not in federated.metrics or headline not in alone.metrics:
        return Comparison(federated=federated, alone=alone, notes=federated.caveats or alone.caveats)

    if federated.within_sites is not None and alone.within_sites is not None:
        sums = WithinSums(*np.sum([site.make_gain_terms() for site in sites], axis=0).tolist())
        gain = sums.mean
        n_informative = round(sums.people)
        margin = sums.find_margin()
    else:
        difference = rows.measure_gain()
        assert difference is not None, "both models have a headline"
        gain = federated.metrics[headline] - alone.metrics[headline]
        n_informative = difference.people
        margin = find_t_quantile(max(n_informative - 1, 1)) * compute_variance(difference, rows.persons) ** 0.5

    result = Comparison(federated=federated, alone=alone, gain=gain)
    if totals.people < _MIN_PEOPLE:
        return replace(result, notes=[f"a verdict needs the rows of {_MIN_PEOPLE} people"])
    if layout.classes and n_informative < MIN_MINORITY:
        return replace(result, notes=[f"a verdict needs {MIN_MINORITY} people outside the largest class"])

    # A perfect ranking, like a constant, shows no variance in these rows. The models' own intervals allow for that.
    federated_interval = _get_deciding_interval(federated)
    alone_interval = _get_deciding_interval(alone)
    if margin < 1e-10 and federated_interval is not None and alone_interval is not None:
        return add_verdict(result, federated_interval[0] - alone_interval[1], federated_interval[1] - alone_interval[0])

    return add_verdict(result, gain - margin, gain + margin)


def _compare_labels(sites: Sequence[PairedScores], source: Source, within_sites: bool) -> Comparison:
    """Return the comparison of multi-label models, which is the mean of those of their labels."""
    # A label without a verdict of its own is left out, since its few people would decide the interval of the mean.
    reason = f"a verdict needs {MIN_MINORITY} people with and without the finding"
    unscored = Assessment(source=source, headline="roc_auc", caveats=[reason])
    comparisons = []
    for label in range(sites[0].layout.outputs):
        selected = [pairs for site in sites if len((pairs := site.select_label(label)).target)]
        comparison = compare_pairs(selected, source, within_sites=within_sites) if selected else None
        if comparison is None or comparison.interval is None:
            comparison = Comparison(federated=unscored, alone=unscored)
        comparisons.append(comparison)

    outline = replace(unscored, rows=sum(len(site.target) for site in sites), sites=len(sites))
    federated = average_labels(outline, [comparison.federated for comparison in comparisons])
    alone = average_labels(outline, [comparison.alone for comparison in comparisons])
    if within_sites and federated.within_sites is None:  # the labels' gains must be of one kind
        return _compare_labels(sites, source, within_sites=False)

    gains = [comparison.gain for comparison in comparisons if comparison.gain is not None]
    if not gains:
        return Comparison(federated=federated, alone=alone, notes=[reason])

    note = f"these are means over {len(gains)} of {len(comparisons)} targets"
    if len(gains) < len(comparisons):
        note += f", because {reason}"

    result = Comparison(federated=federated, alone=alone, gain=fmean(gains), notes=[note])
    intervals = [comparison.interval for comparison in comparisons if comparison.interval is not None]
    return add_verdict(result, *average_intervals(intervals))


def _get_deciding_interval(assessment: Assessment) -> tuple[float, float] | None:
    return assessment.interval if assessment.within_sites is None else assessment.within_sites.interval


def add_verdict(result: Comparison, low: float, high: float) -> Comparison:
    """Return a comparison with this interval of its gain, and with the verdict that follows from it."""
    if low > 0:
        result = replace(result, verdict="better")
    elif high < 0:
        result = replace(result, verdict="worse")
    return replace(result, interval=(low, high))


def _join_sites(sites: Sequence[PairedScores]) -> PairedScores:
    """Return the rows of all sites, in which no two sites share a person."""
    first_persons = np.cumsum([0, *(site.persons.max() + 1 for site in sites[:-1])])
    return PairedScores(
        layout=max((site.layout for site in sites), key=lambda layout: layout.is_weighted),
        target=np.concatenate([site.target for site in sites]),
        weights=np.concatenate([site.weights for site in sites]),
        persons=np.concatenate([site.persons + first for site, first in zip(sites, first_persons, strict=True)]),
        federated=np.concatenate([site.federated for site in sites]),
        alone=np.concatenate([site.alone for site in sites]),
    )
