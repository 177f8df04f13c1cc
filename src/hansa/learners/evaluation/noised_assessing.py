"""An assessment from a noisy sum of :mod:`.bounded_scores`. This is post-processing, which costs no privacy.

The headline is computed from the unbiased noisy totals, even where these are negative. Its interval adds the variance that
the noise causes, by the delta method, to that of sampling the people. The latter treats all rows of a person as one
observation, which errs on the wide side. The disclosure rules do not apply, because the noise takes their place.
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

import numpy as np
from msgspec.structs import replace

from hansa.core.assessment import Assessment, Curve, Threshold
from hansa.core.tensor import Array
from hansa.learners.evaluation.bounded_scores import BINS, EDGES, MOMENT_WEIGHTS, BoundedLayout, get_strategy
from hansa.learners.evaluation.label_means import average_labels

_Z: Final = 1.96
_MIN_SIGNAL: Final = 3.0
"""A total serves as a denominator only if it exceeds this many standard deviations of its noise."""
_MAX_AUC_WIDTH: Final = 0.5
_MAX_R2_WIDTH: Final = 1.0
"""A wider interval could span everything from a constant to a perfect model."""
_MAX_TIED_SHARE: Final = 0.5
_MAX_VALUE: Final = 1e18
_SENSITIVITIES: Final = (0.9, 0.75, 0.5, 0.25)
"""The table has the thresholds that come closest to these."""
_DROWNED: Final = (
    "the noise of differential privacy drowns the score; it needs more held-out people, a larger epsilon or a larger"
    " evaluation_share"
)
_TOO_LOW: Final = "private training clips large values and errors, so if the amounts have a long upper tail, their predictions are too low"
_TIED: Final = "most scores are too close together for the histogram to rank them, which widens the interval"


def assess_noised(layout: BoundedLayout, total: Array, std: float) -> Assessment:
    """Return what the sites' summed vectors say of a model, given the standard deviation of each element's noise."""
    result = Assessment(source="parties", headline="roc_auc" if layout.classes else "r2", is_noised=True)
    if not (np.abs(total) < _MAX_VALUE).all():
        return replace(result, caveats=["a site sent invalid sums"])

    if layout.n_labels > 1:
        binary_layout = BoundedLayout(layout.scale, classes=2)
        factor = math.sqrt(layout.n_labels)
        parts = np.split(total * factor, layout.n_labels)
        return average_labels(result, [_assess_classifier(binary_layout, part, std * factor, result) for part in parts])
    if layout.classes:
        return _assess_classifier(layout, total, std, result)
    return _assess_regression(layout, total / MOMENT_WEIGHTS, std / MOMENT_WEIGHTS, result)


class _Ranking(NamedTuple):
    """One task's AUC, its variances, and the share of its pairs of a positive and a negative that are in one bin."""

    auc: float
    noise_variance: float
    sampling_variance: float
    tied_share: float


def _assess_classifier(layout: BoundedLayout, total: Array, std: float, result: Assessment) -> Assessment:
    decoder = np.linalg.inv(get_strategy())
    histograms = total.reshape(-1, 2, BINS) @ decoder.T / layout.side_weights[:, None]
    side_stds = std / layout.side_weights

    people = histograms.sum(axis=2)
    min_people = np.maximum(_MIN_SIGNAL * side_stds * np.linalg.norm(decoder.sum(axis=0)), 0.5)
    tasks = np.flatnonzero((people > min_people).all(axis=1)).tolist()
    if 2 * len(tasks) <= len(histograms):
        return replace(result, caveats=[_DROWNED])

    rankings = [_rank(histograms[task], side_stds, decoder) for task in tasks]
    mean = _Ranking(*np.mean(rankings, axis=0).tolist())

    # The tasks' noise is independent, but a row that is mistaken for another class lowers the AUC of two tasks.
    variance = (mean.noise_variance + min(2, len(tasks)) * mean.sampling_variance) / len(tasks)

    # A tied pair counts 1/2. How far that is off grows with the bin's width, for which the tied share stands too.
    margin = math.hypot(_Z * math.sqrt(variance), mean.tied_share**2 / 2)

    caveats = [_TIED] if mean.tied_share > _MAX_TIED_SHARE else []
    if 2 * _Z * math.sqrt(variance) > _MAX_AUC_WIDTH:
        return replace(result, caveats=[_DROWNED])
    if len(tasks) < len(histograms):
        caveats.append(f"the AUC covers {len(tasks)} of {layout.classes} classes, because the noise drowns the others")

    class_people = np.maximum(people[0] if layout.classes == 2 else people[:, 1], 0.0)
    class_shares = class_people / class_people.sum()

    curves = []
    for task, ranking in zip(tasks, rankings, strict=True):
        fpr, tpr = _compute_rates(histograms[task])[:, ::-1].round(4).tolist()
        curves.append(Curve(layout.labels[task], fpr, tpr, _clip_to_unit(ranking.auc), ranking.tied_share / 2))

    auc = _clip_to_unit(mean.auc)
    return replace(
        result,
        metrics={"roc_auc": auc},
        interval=(_clip_to_unit(auc - margin), _clip_to_unit(auc + margin)),
        constant={"roc_auc": 0.5},
        class_shares=class_shares.tolist(),
        curves=curves,
        thresholds=_list_thresholds(histograms[0], min_people.sum()) if layout.classes == 2 else [],
        caveats=caveats,
    )


def _rank(histogram: Array, side_stds: Array, decoder: Array) -> _Ranking:
    """Measure one task, given its noisy histogram of shape (2, bins), with the negatives first."""
    people = histogram.sum(axis=1)
    negatives, positives = histogram / people[:, None]

    # A bin's placement is the share of the other side against which its rows are ranked correctly.
    placements = np.array([1 - positives.cumsum() + positives / 2, negatives.cumsum() - negatives / 2])
    auc = float(positives @ placements[1])

    gradients = (placements - auc) / people[:, None]
    noise_variance = float(np.square(side_stds[:, None] * gradients @ decoder).sum())

    # This is the variance for exponential scores, averaged over which side has the longer tail. The AUC is moved towards
    # 1/2 by two people on each side, so that a perfect ranking of a few is not taken for certain.
    shrunk = (_clip_to_unit(auc) * people.min() + 2) / (people.min() + 4)
    dependence = (1 - shrunk) / (2 - shrunk) + shrunk / (1 + shrunk)
    sampling_variance = shrunk * (1 - shrunk) * (1 + (people.mean() - 1) * dependence) / people.prod()

    negative_steps, positive_steps = np.diff(_compute_rates(histogram))
    return _Ranking(auc, noise_variance, sampling_variance, float(negative_steps @ positive_steps))


def _compute_rates(histogram: Array) -> Array:
    """Return each side's share in a bin or above it, falling from 1 to 0, with shape (2, bins + 1)."""
    above = 1 - histogram.cumsum(axis=1)[:, :-1] / histogram.sum(axis=1, keepdims=True)

    # The middle of the two monotone envelopes is the monotone curve with the smallest maximum distance.
    lower = np.minimum.accumulate(above, axis=1)
    upper = np.maximum.accumulate(above[:, ::-1], axis=1)[:, ::-1]
    monotone = np.clip((lower + upper) / 2, 0.0, 1.0)
    return np.hstack([np.ones((2, 1)), monotone, np.zeros((2, 1))])


def _list_thresholds(histogram: Array, min_flagged: float) -> list[Threshold]:
    """Return a few thresholds, except those that flag so few people that their precision would be mostly noise."""
    n_negatives, n_positives = histogram.sum(axis=1).tolist()
    rates = _compute_rates(histogram)[:, 1:-1]
    edges = {int(np.abs(rates[1] - sensitivity).argmin()) for sensitivity in _SENSITIVITIES}

    thresholds = []
    for edge in sorted(edges):
        fpr, tpr = rates[:, edge].tolist()
        n_flagged = fpr * n_negatives + tpr * n_positives
        if n_flagged >= min_flagged:
            threshold = Threshold(
                threshold=float(EDGES[edge]),
                flagged=n_flagged / (n_negatives + n_positives),
                sensitivity=tpr,
                specificity=1 - fpr,
                precision=tpr * n_positives / n_flagged,
            )
            thresholds.append(threshold)

    return thresholds


def _assess_regression(layout: BoundedLayout, sums: Array, stds: Array, result: Assessment) -> Assessment:
    drowned = replace(result, caveats=[f"{_DROWNED}, or a narrower range for the target", _TOO_LOW])
    people, total, sum_squares, rss, fourth_powers = sums.tolist()
    people_std, total_std, squares_std, rss_std, fourth_std = stds.tolist()
    if people <= max(_MIN_SIGNAL * people_std, 2):
        return drowned

    mean = total / people
    tss = sum_squares - mean * total
    tss_std = math.hypot(squares_std, 2 * mean * total_std, mean**2 * people_std)
    if tss <= _MIN_SIGNAL * tss_std:
        return drowned

    # The errors' kurtosis is at least the normal distribution's, and more only as far as that stands out from the noise.
    # It is assumed for the target too.
    rss = max(rss, 0.0)
    kurtosis = max(3.0, people * min(fourth_powers - fourth_std, rss) / max(rss, rss_std) ** 2)
    sampling_variance = 2 * (kurtosis - 1) * rss**2 / people

    low_ratio, high_ratio = _bound_ratio(rss, rss_std**2 + sampling_variance, tss, tss_std**2)
    r2 = 1 - rss / tss
    interval = (1 - high_ratio, 1 - max(low_ratio, 0.0))
    if interval[1] - interval[0] > _MAX_R2_WIDTH and interval[1] > 0:
        return drowned

    low, high = layout.target_range
    half_range = (high - low) / 2
    metrics = {"r2": r2}
    if rss > _MIN_SIGNAL * rss_std:
        metrics["rmse"] = half_range * math.sqrt(rss / people)
        metrics["mse"] = metrics["rmse"] * metrics["rmse"]

    clipping = f"the target and the predictions are clipped to {low:g} to {high:g}, and each error to {half_range:g}"
    return replace(result, metrics=metrics, interval=interval, constant={"r2": 0.0}, caveats=[clipping, _TOO_LOW])


def _bound_ratio(a: float, variance_a: float, b: float, variance_b: float) -> tuple[float, float]:
    """Return Fieller's interval for a / b: all r with (a - r b)^2 <= z^2 (var a + r^2 var b). Requires b > z std b."""
    curvature = b**2 - _Z**2 * variance_b
    root = _Z * math.sqrt(a**2 * variance_b + curvature * variance_a)
    return (a * b - root) / curvature, (a * b + root) / curvature


def _clip_to_unit(value: float) -> float:
    return min(max(value, 0.0), 1.0)
