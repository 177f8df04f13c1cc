"""The scores of a finished model on one site's rows, and its paired difference from a second model."""

from __future__ import annotations

from statistics import fmean
from typing import Final, TypeAlias

import numpy as np
from msgspec import structs

from hansa.core.assessment import Assessment, Difference
from hansa.core.examples import Examples, Shard, join_examples
from hansa.core.learner import Learner
from hansa.core.params import Params
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.learners.evaluation.label_means import average_intervals
from hansa.learners.evaluation.model_scores import predict_scores
from hansa.learners.evaluation.paired import MIN_MINORITY
from hansa.learners.evaluation.score_totals import ScoreLayout, ScoreTotals, read_outcomes, sum_scores
from hansa.learners.evaluation.within_sites import ScoredRows, WithinSums, make_terms, score_site, subtract_scores

Model: TypeAlias = tuple[Learner, Params]

_NO_VARIANCE: Final = 1e-10


def predict_rows(model: Model, shard: Shard, is_held_out: bool) -> tuple[ScoreLayout, Examples, Array]:
    """Return a model's layout, the rows that it scores, and their scores.

    These are the test rows if ``is_held_out`` and the site has any, and otherwise all its rows.

    Raises:
        ConfigError: the model gives no scores for such rows.
    """
    # A person can be on both sides of a split by time, so the parts are joined to count them once.
    examples = shard.test if is_held_out and len(shard.test) else join_examples(shard.train, shard.test)
    scored = predict_scores(*model, examples)
    if scored is None:
        raise ConfigError(
            "the model gives no finite score for one class or number per row of these data; for relative hazards without"
            " a horizon, or several labels, score its predictions yourself"
        )

    layout, scores = scored
    return layout, examples, scores


def sum_site_scores(model: Model, other: Model | None, shard: Shard, is_held_out: bool) -> ScoreTotals:
    """Return a model's totals on a site's test rows, and unless ``is_held_out`` also on its training rows.

    With ``other``, whose rows are ``shard.for_other_model``, the totals have the difference between the two.
    """
    layout, examples, scores = predict_rows(model, shard, is_held_out)
    layout = layout.with_within_sites() if other is None else layout.with_difference()

    # A site without test rows has scored the others only to learn the layout.
    if is_held_out and not len(shard.test):
        return ScoreTotals.zeros(layout)

    totals = sum_scores(layout, examples.y, scores, examples.weights, examples.persons)
    if other is not None and totals.rows:
        assert shard.for_other_model is not None, "the plan has the second model's signature"
        other_layout, other_examples, other_scores = predict_rows(other, shard.for_other_model, is_held_out)
        if (other_layout.classes, other_layout.outputs) != (layout.classes, layout.outputs):
            raise ConfigError("the two models do not predict the same classes or numbers, so they cannot be compared")
        if other_layout.horizon != layout.horizon:
            raise ConfigError("the two models do not predict a risk by the same horizon, so they cannot be compared")

        # Each model keeps its own numbering of the classes, on which an AUC does not depend.
        parts = zip(
            totals.split(),
            _split_labels(layout, _select_rows(layout, examples, scores)),
            _split_labels(layout, _select_rows(other_layout, other_examples, other_scores)),
            strict=True,
        )
        for part, rows, other_rows in parts:
            if not part.rows:
                continue

            first = score_site(rows)
            second = score_site(other_rows)
            if first is not None and second is not None:
                part.difference_sums[:] = make_terms(subtract_scores(first, second), rows)
    return totals


def _split_labels(layout: ScoreLayout, rows: ScoredRows) -> list[ScoredRows]:
    """Return the rows of each part of :meth:`ScoreTotals.split`."""
    return [rows.select_label(label) for label in range(layout.outputs)] if layout.is_multilabel else [rows]


def _select_rows(layout: ScoreLayout, examples: Examples, scores: Array) -> ScoredRows:
    """Return the rows that have a positive weight."""
    if examples.weights is not None:
        scores = scores[examples.weights > 0]
    examples = examples.drop_zero_weights()

    target, weights = read_outcomes(layout, examples)
    weights = np.ones(len(examples)) if weights is None else weights.astype(np.float64)
    persons = np.arange(len(examples))
    if examples.persons is not None:
        _, persons = np.unique(examples.persons, return_inverse=True)
    return ScoredRows(layout.classes, target, scores, weights, persons)


def add_difference(assessment: Assessment, totals: ScoreTotals, other_name: str, min_sites: int = 1) -> Assessment:
    """Return an assessment with the difference that its totals hold, or with the reason why that may not be reported."""
    if assessment.by_label:
        return _add_mean_difference(assessment, totals, other_name, min_sites)

    sums = WithinSums(*totals.split()[0].difference_sums.tolist())
    is_reportable = sums.can_report(min_sites, max(assessment.min_rows, MIN_MINORITY))
    if assessment.headline not in assessment.metrics or not is_reportable:
        reason = f"too few people or sites have the rows for a comparison with {other_name}"
        return structs.replace(assessment, caveats=[*assessment.caveats, reason])

    margin = sums.find_margin()

    # A perfect ranking and a constant show no variance. By the rule of three, 3/n of further people may still differ.
    if margin < _NO_VARIANCE < abs(sums.mean):
        margin = 3 / sums.people

    difference = Difference(other_name, sums.mean, (sums.mean - margin, sums.mean + margin))
    return structs.replace(assessment, difference=difference)


def _add_mean_difference(assessment: Assessment, totals: ScoreTotals, other_name: str, min_sites: int) -> Assessment:
    """Do as :func:`add_difference` does for each label that has an AUC, and add the mean if all have a difference."""
    by_label = [
        add_difference(label, part, other_name, min_sites) if label.headline in label.metrics else label
        for label, part in zip(assessment.by_label, totals.split(), strict=True)
    ]
    assessment = structs.replace(assessment, by_label=by_label)

    differences = [label.difference for label in by_label if label.difference is not None]
    if not differences or len(differences) < sum(label.headline in label.metrics for label in by_label):
        reason = f"some targets have too few people for a comparison of the mean with {other_name}"
        return structs.replace(assessment, caveats=[*assessment.caveats, reason])

    gain = fmean(difference.gain for difference in differences)
    interval = average_intervals([difference.interval for difference in differences])
    return structs.replace(assessment, difference=Difference(other_name, gain, interval))
