"""Compare the federation's model with training alone on the same rows.

Two models err on much the same rows, so their own intervals can overlap although one is clearly better. The interval of
the difference therefore subtracts each row's influences on the two scores, and sums them by person. For the AUC that is the
paired test of Obuchowski (Biometrics 53, 1997), and for R² the delta method; see :mod:`.intervals`.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce
from operator import add
from typing import Final, NamedTuple

import numpy as np
from msgspec.structs import replace

from hansa.core.assessment import Assessment, Comparison, Source
from hansa.core.examples import Examples
from hansa.core.params import Params
from hansa.core.tensor import Array
from hansa.learners.evaluation.assessing import assess
from hansa.learners.evaluation.exact_ranks import count_ranks, rank_rows
from hansa.learners.evaluation.intervals import compute_placements, find_t_quantile
from hansa.learners.evaluation.model_scores import predict_scores
from hansa.learners.evaluation.score_grid import list_tasks
from hansa.learners.evaluation.score_totals import ScoreLayout, ScoreTotals, sum_scores

_MIN_PEOPLE: Final = 10
_MIN_MINORITY: Final = 5
"""The fewest people, in all and outside the largest class, from whom a variance is estimated."""


class PairedScores(NamedTuple):
    """Two models' scores on rows with positive weights, whose persons are numbered from 0 without a gap."""

    layout: ScoreLayout
    target: Array
    weights: Array
    persons: Array
    federated: Array
    alone: Array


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
    return PairedScores(
        layout=layout,
        target=test.y,
        weights=np.ones(len(test)) if test.weights is None else test.weights.astype(np.float64),
        persons=np.arange(len(test)) if test.persons is None else np.unique(test.persons, return_inverse=True)[1],
        federated=federated_scores,
        alone=alone_scores,
    )


def compare_pairs(sites: Sequence[PairedScores], source: Source) -> Comparison:
    """Return the comparison on the rows of one or more sites. No disclosure rule applies, so it must stay with the rows."""
    rows = _join_sites(sites)
    layout = rows.layout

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

    gain = federated.metrics[headline] - alone.metrics[headline]
    result = Comparison(federated=federated, alone=alone, gain=gain)
    if totals.people < _MIN_PEOPLE:
        return replace(result, notes=[f"a verdict needs the rows of {_MIN_PEOPLE} people"])

    if layout.classes:
        n_informative = min(totals.people, int(totals.people_by_class.sum() - totals.people_by_class.max()))
        if n_informative < _MIN_MINORITY:
            return replace(result, notes=[f"a verdict needs {_MIN_MINORITY} people outside the largest class"])
        influences = _find_auc_influences(rows, rows.federated) - _find_auc_influences(rows, rows.alone)
    else:
        n_informative = totals.people
        influences = _find_r2_influences(rows, rows.federated) - _find_r2_influences(rows, rows.alone)

    by_person = np.bincount(rows.persons, influences)
    variance = float(by_person @ by_person) * n_informative / (n_informative - 1)
    margin = find_t_quantile(n_informative - 1) * variance**0.5
    low = gain - margin
    high = gain + margin

    # A perfect ranking, like a constant, shows no variance in these rows. The models' own intervals allow for that.
    if margin < 1e-10 and federated.interval is not None and alone.interval is not None:
        low = federated.interval[0] - alone.interval[1]
        high = federated.interval[1] - alone.interval[0]

    return add_verdict(result, low, high)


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


def _find_auc_influences(rows: PairedScores, scores: Array) -> Array:
    """Return each row's influence on the mean AUC of the classes that occur."""
    by_task = []
    for label in list_tasks(rows.layout.classes):
        sides = (rows.target.ravel() == label).astype(np.intp)
        if not sides.any():
            continue

        histogram, cells = rank_rows(sides == 1, scores[:, label], rows.weights)
        _, deviations = compute_placements(histogram)
        by_task.append(rows.weights * deviations.ravel()[cells] / histogram.sum(axis=1)[sides])

    influences: Array = np.mean(by_task, axis=0)
    return influences


def _find_r2_influences(rows: PairedScores, predictions: Array) -> Array:
    """Return each row's influence on the mean of 1 - RSS / TSS over the outputs that vary."""
    target = rows.target.astype(np.float64).reshape(predictions.shape)
    varies = np.ptp(target, axis=0) > 0
    weights = rows.weights[:, None]
    residuals = weights * np.square(predictions - target)[:, varies]
    spreads = weights * np.square(target - np.average(target, axis=0, weights=rows.weights))[:, varies]

    tss = spreads.sum(axis=0)
    influences: Array = np.mean((spreads * residuals.sum(axis=0) / tss - residuals) / tss, axis=1)
    return influences
