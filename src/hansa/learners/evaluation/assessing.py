"""A model's metrics, interval, curves and tables, from the totals of its scores.

The disclosure rules apply here, to the totals, so a site with two events still counts in the AUC. They hide a figure or
make the steps of a table larger, and never change the rows that a metric describes:

- Everything needs ``min_rows`` people.
- A class of fewer people has no share and no curve. Further classes are hidden with it, since the shares add up to 1 and
  the AUCs to their mean. That mean covers all classes, and needs ``min_rows`` people outside the largest.
- Between two steps of a curve or a table, each class has no row or those of ``min_rows`` people.
- The confusion matrix has primary and complementary suppression.
- Each label of a multi-label model is a binary classifier to which all of this applies.
- The score within sites needs several sites that define it, since it would otherwise be one site's own.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

import numpy as np
from msgspec.structs import replace

from hansa.core.assessment import Assessment, Source
from hansa.core.disclosure.suppression import add_complementary_cells, add_empty_cells, find_small_cells
from hansa.core.examples import Examples
from hansa.core.tensor import Array
from hansa.learners.evaluation import score_tables
from hansa.learners.evaluation.exact_ranks import count_ranks
from hansa.learners.evaluation.intervals import (
    compute_auc_interval,
    compute_placements,
    compute_r2_interval,
)
from hansa.learners.evaluation.label_means import average_labels
from hansa.learners.evaluation.risk_figures import measure_risks
from hansa.learners.evaluation.score_grid import list_tasks
from hansa.learners.evaluation.score_totals import ScoreLayout, ScoreTotals, read_outcomes, sum_scores
from hansa.learners.evaluation.within_sites import WithinSums, assess_within_sites
from hansa.learners.metrics import r2, rmse

_MAX_TIED_SHARE: Final = 0.25
"""If more of the pairs of a positive and a negative share a bin, the result says so."""
_MIN_RELATIVE_SPREAD: Final = 1e-9
"""With a smaller ratio of a target's variance to its mean square, R² has fewer than six exact decimals."""


def assess_scores(
    layout: ScoreLayout, examples: Examples, scores: Array, source: Source, *, min_rows: int = 0
) -> Assessment:
    """Return :func:`assess` of some examples that are all on this machine, whose ranking metrics are therefore exact."""
    totals = sum_scores(layout, examples.y, scores, examples.weights, examples.persons)
    target, weights = read_outcomes(layout, examples)
    ranks = count_ranks(layout.classes, target, scores, weights)
    return assess(totals, source, min_rows=min_rows, ranks=ranks)


def assess(
    totals: ScoreTotals, source: Source, *, min_rows: int = 0, ranks: Sequence[Array] = (), min_sites: int = 2
) -> Assessment:
    """Return what the totals say of a model, as far as each figure rests on ``min_rows`` people.

    ``ranks`` is :func:`count_ranks` of the same rows. Without it, scores that share a bin of the totals count as ties.
    The score within sites needs ``min_sites`` that have the rows for it.

    >>> from hansa.learners.evaluation.score_totals import make_layout, sum_scores
    >>> north = sum_scores(make_layout(2), np.array([0, 0]), np.array([0.1, 0.4]))
    >>> south = sum_scores(make_layout(2), np.array([1, 1]), np.array([0.3, 0.8]))
    >>> assess(north + south, "parties").metrics["roc_auc"]
    0.75
    """
    result = Assessment(
        source=source,
        headline="roc_auc" if totals.layout.classes else "r2",
        min_rows=min_rows if min_rows > 1 else 0,
        horizon=None if totals.layout.horizon is None else totals.layout.horizon.time,
    )
    if not all(map(_is_consistent, totals.split())):
        return replace(result, caveats=["the sums of the scores are not finite, or contradict each other"])
    if totals.people < result.min_rows:
        return replace(result, caveats=[f"the rows are those of fewer than {min_rows} people"])
    if not totals.rows:
        return replace(result, caveats=["there are no rows to score"])

    result = replace(result, rows=totals.rows, people=totals.people)
    if totals.layout.is_multilabel:
        by_label = [
            assess(part, source, min_rows=min_rows, ranks=ranks[label : label + 1], min_sites=min_sites)
            for label, part in enumerate(totals.split())
        ]
        return average_labels(result, by_label)

    result = _assess_classifier(totals, result, ranks) if totals.layout.classes else _assess_regression(totals, result)
    if totals.layout.horizon is not None:
        result = _add_survival_figures(totals, result)

    within = WithinSums(*totals.within_sums.tolist())
    if result.headline in result.metrics and within.can_report(max(min_sites, 2), result.min_rows):
        result = replace(result, within_sites=assess_within_sites(within, is_auc=bool(totals.layout.classes)))
    return result


def _add_survival_figures(totals: ScoreTotals, result: Assessment) -> Assessment:
    """Return the result with the C-index, and with what it lacks because some follow-up is too short."""
    unfollowed = round(totals.unfollowed.item())
    if unfollowed >= totals.people:
        reason = "nobody is followed up to the horizon, so these rows cannot test a risk by then"
        result = replace(result, metrics={}, class_shares=[], caveats=[reason])
    elif unfollowed:
        reason = "the figures at the horizon leave out the sites at which nobody is followed that long"
        result = replace(result, caveats=[*result.caveats, reason])

    sums = WithinSums(*totals.concordance_sums.tolist())
    if not sums.can_report(1, result.min_rows):
        return result

    margin = sums.find_margin()
    interval = (max(sums.mean - margin, 0.0), min(sums.mean + margin, 1.0))
    return replace(result, metrics={**result.metrics, "c_index": sums.mean}, c_index_interval=interval)


def _is_consistent(totals: ScoreTotals) -> bool:
    """Return whether the totals could be those of some rows. A faulty site must not end the run with an exception."""
    if not (np.isfinite(totals.sums).all() and np.isfinite(totals.weighted).all()):
        return False
    if (totals.counts < 0).any() or (totals.weighted < 0).any():
        return False
    if not totals.rows:
        return True

    if not totals.layout.classes:
        weight, _, _, rss, _ = totals.moments
        return bool((weight > 0).all() and (rss >= 0).all())

    counts, _ = totals.get_tables(weighted=False)
    histograms, _ = totals.get_tables(weighted=True)
    have_all_rows = (counts.sum(axis=(1, 2)) == totals.rows).all()
    return bool(have_all_rows and histograms.any(axis=(1, 2)).all() and _weigh_classes(totals).any())


def _assess_regression(totals: ScoreTotals, result: Assessment) -> Assessment:
    weight, total, sum_squares, rss, absolute_errors = totals.moments
    tss = np.maximum(sum_squares - np.square(total) / weight, 0.0)
    squares = totals.moments[:4].ravel()

    metrics = {
        "mse": float((rss / weight).mean()),
        "rmse": rmse.value(squares),
        "mae": float((absolute_errors / weight).mean()),
    }
    explained = r2.value(squares)
    if math.isnan(explained):
        return replace(result, metrics=metrics, caveats=["the target hardly varies in these rows"])

    interval = None
    if totals.layout.outputs == 1:
        interval = compute_r2_interval(squares, totals.interval_sums, totals.people)

    caveats = []
    if (tss < _MIN_RELATIVE_SPREAD * sum_squares).any():
        caveats.append("R² has few exact digits, because the target varies very little around a large value")

    constant = {"r2": 0.0, "mse": float((tss / weight).mean()), "rmse": float(np.sqrt(tss / weight).mean())}
    return replace(result, metrics={"r2": explained, **metrics}, interval=interval, constant=constant, caveats=caveats)


def _weigh_classes(totals: ScoreTotals) -> Array:
    """Return the total weight of each class."""
    histograms, _ = totals.get_tables(weighted=True)
    by_class = histograms[0] if totals.layout.classes == 2 else histograms[:-1, 1]
    weights: Array = by_class.sum(axis=1)
    return weights


def _assess_classifier(totals: ScoreTotals, result: Assessment, ranks: Sequence[Array]) -> Assessment:
    n_classes = totals.layout.classes
    histograms, confusion = totals.get_tables(weighted=True)
    class_weights = _weigh_classes(totals)
    shares = class_weights / class_weights.sum()

    correct = np.trace(confusion) if n_classes == 2 else histograms[-1, 1].sum()
    accuracy = float(correct / class_weights.sum())
    result = replace(result, metrics={"accuracy": accuracy}, class_shares=[None] * n_classes)

    people = totals.people_by_class
    if people.sum() - people.max() < result.min_rows:
        return replace(result, caveats=[f"fewer than {result.min_rows} people are outside the largest class"])

    side_weights = histograms[: len(list_tasks(n_classes))].sum(axis=2)
    tasks = np.flatnonzero(side_weights.min(axis=1) > 0)
    if not len(tasks):
        return replace(result, class_shares=shares.tolist(), caveats=["all rows have the same class"])

    is_hidden = add_empty_cells(people, find_small_cells(people, result.min_rows), "rows", always=False)
    is_hidden = add_complementary_cells(people, is_hidden, "rows", result.min_rows)
    constant = {"roc_auc": 0.5}
    if not is_hidden[shares.argmax()]:
        constant["accuracy"] = float(shares.max())
    if not is_hidden.any():
        constant["average_precision"] = float(shares[1]) if n_classes == 2 else 1 / len(tasks)

    if n_classes == 2 and not is_hidden.any():
        result = replace(result, events=int(people[1]))

    result = replace(result, class_shares=_hide(shares, is_hidden), constant=constant)
    result = _add_ranking_metrics(totals, result, tasks, ranks)
    return _add_tables(totals, result, tasks, is_hidden, ranks)


def _add_ranking_metrics(totals: ScoreTotals, result: Assessment, tasks: Array, ranks: Sequence[Array]) -> Assessment:
    """Return the result with the means of the metrics of the ``tasks``, which are those that have both classes."""
    binned, _ = totals.get_tables(weighted=True)
    histograms = [ranks[task] if ranks else binned[task] for task in tasks]
    auc, average_precision, ks, tied_share = np.mean([_measure_ranks(task) for task in histograms], axis=0).tolist()
    auc = _correct_auc(auc, totals)

    rows = totals.get_tables(weighted=False)[0][tasks].sum(axis=2)
    by_class = totals.people_by_class
    if totals.layout.classes == 2:
        people = by_class[None]
    else:
        people = np.column_stack([np.minimum(by_class.sum() - by_class, totals.people), by_class])[tasks]

    caveats = []
    if tied_share > _MAX_TIED_SHARE:
        tied_score = "the same score" if ranks else "the same or nearly the same score"
        caveats.append(f"many rows have {tied_score}, and count as ties in the AUC")

    metrics = {"roc_auc": auc, **result.metrics}
    if not totals.has_merged_scores:  # the AUC's bias is known and corrected, but these can be too high by 0.2
        metrics |= {"average_precision": average_precision, "ks": ks}

    return replace(
        result,
        metrics=metrics,
        interval=compute_auc_interval(auc, histograms, rows, np.maximum(people, 1), totals.interval_sums),
        caveats=caveats,
    )


def _correct_auc(auc: float, totals: ScoreTotals) -> float:
    """Return an AUC without the bias of merged scores, which is taken to be the same between the sites as within them."""
    lost, weight = totals.correction
    return float(np.clip(auc + lost / max(weight, 1.0), 0.0, 1.0))


def _measure_ranks(histogram: Array) -> tuple[float, float, float, float]:
    """Return one task's AUC, average precision and Kolmogorov-Smirnov statistic, and its share of tied pairs."""
    occupied = histogram[:, histogram.any(axis=0)]
    auc, _ = compute_placements(occupied)
    fpr, tpr = score_tables.trace_rates(occupied)

    false_positives, true_positives = occupied[:, ::-1].cumsum(axis=1)
    precision = true_positives / (false_positives + true_positives)
    return auc, float(np.diff(tpr) @ precision), float(np.abs(tpr - fpr).max()), float(np.diff(fpr) @ np.diff(tpr))


def _add_tables(
    totals: ScoreTotals, result: Assessment, tasks: Array, is_hidden: Array, ranks: Sequence[Array]
) -> Assessment:
    """Return the result with its curves and tables. ``is_hidden`` marks the classes that get none."""
    layout = totals.layout
    counts, _ = totals.get_tables(weighted=False)
    histograms, _ = totals.get_tables(weighted=True)
    min_count = totals.find_min_count(result.min_rows)

    if layout.matrix_side:
        curves = []
        for task in tasks.tolist():
            label = list_tasks(layout.classes)[task]
            cuts = score_tables.choose_cuts(counts[task], min_count) if result.min_rows else None

            # Without a cut, the curve would be the diagonal, however good the model is.
            if not is_hidden[label] and cuts != []:
                curve = score_tables.build_curve(label, histograms[task], cuts, ranks=ranks[task] if ranks else None)
                curves.append(replace(curve, auc=_correct_auc(curve.auc, totals)))

        result = replace(result, curves=curves, confusion=_release_confusion(totals, is_hidden, min_count))

    if not layout.has_probabilities:
        return result

    # The last histogram is that of the only task, or that of the most probable class.
    cuts = score_tables.choose_cuts(counts[-1], min_count)
    if result.events is not None:
        has_independent_rows = totals.people == totals.rows and not layout.is_weighted
        result = replace(result, risks=measure_risks(histograms[-1], cuts, has_independent_rows=has_independent_rows))

    return replace(
        result,
        metrics={**result.metrics, "calibration_error": score_tables.compute_calibration_error(histograms[-1])},
        calibration=score_tables.tabulate_reliability(histograms[-1], counts[-1], cuts),
        thresholds=score_tables.tabulate_thresholds(histograms[-1], cuts) if layout.classes == 2 else [],
    )


def _release_confusion(totals: ScoreTotals, is_class_hidden: Array, min_count: int) -> list[list[float | None]]:
    """Return the confusion matrix without the cells that are small or reveal a small one; empty if those are all."""
    _, counts = totals.get_tables(weighted=False)
    _, confusion = totals.get_tables(weighted=True)

    is_hidden = find_small_cells(counts, min_count) | is_class_hidden[:, None]
    is_hidden = add_empty_cells(counts, is_hidden, "both", always=False)
    is_hidden = add_complementary_cells(counts, is_hidden, "both", min_count)
    if is_hidden.all():
        return []

    return list(map(_hide, confusion, is_hidden, strict=True))


def _hide(numbers: Array, is_hidden: Array) -> list[float | None]:
    return [None if hidden else float(number) for number, hidden in zip(numbers, is_hidden, strict=True)]
