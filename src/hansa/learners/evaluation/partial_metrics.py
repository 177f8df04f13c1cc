"""Metrics that only some sites report, because the others withheld theirs.

A site withholds a metric such as recall if it has few events or few correct predictions. The value of the remaining sites
would thus be selected by the outcome, so it is not reported as a pooled one. A site with fewer than ``min_rows`` held-out
people withholds its metrics whatever their outcomes, so a pooled value may do without it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

import numpy as np

from hansa.learners import metrics
from hansa.learners.evaluation.pooled_totals import PooledScores
from hansa.learners.evaluation.site_evaluation import Reports, SiteEvaluation

_FROM_CONFUSION: Final = (metrics.balanced_accuracy, metrics.precision, metrics.recall, metrics.f1)


def find_partial_metrics(reports: Reports) -> set[str]:
    """Return the metrics that some site reports, and that another has withheld although it has enough people."""
    withholding = [report for report in reports.values() if report.has_withheld and not _is_small(report)]
    if not withholding:
        return set()

    names = {name for report in reports.values() for name in report.metrics}
    return {name for name in names if any(name not in report.metrics for report in withholding)}


def _is_small(report: SiteEvaluation) -> bool:
    return report.withholds_everything or (report.offer is not None and report.offer.is_small)


def drop_metrics(results: Mapping[str, float], names: Collection[str]) -> dict[str, float]:
    """Return a learner's results without these metrics and their sufficient statistics."""
    return {key: value for key, value in results.items() if metrics.find_metric_name(key, results) not in names}


def recover_metrics(
    names: Collection[str], scores: PooledScores, custom_metrics: Mapping[str, metrics.Metric], *, n_sites: int
) -> dict[str, float]:
    """Return those of the named metrics that follow from the confusion matrix, if it covers all sites and hides no cell."""
    confusion = np.array(scores.assessment.confusion, np.float64)
    is_complete = confusion.size and not np.isnan(confusion).any() and len(scores.offers) == n_sites
    if not is_complete or scores.totals.layout.is_weighted:  # these metrics count rows without their weights
        return {}

    counts = np.stack([confusion.diagonal(), confusion.sum(axis=0), confusion.sum(axis=1)])
    positive_counts = counts[:, 1:] if len(confusion) == 2 else counts

    recovered = {}
    for metric in _FROM_CONFUSION:
        if metric.name in names and custom_metrics.get(metric.name, metric) == metric:
            sums = counts if metric is metrics.balanced_accuracy else positive_counts
            recovered[metric.name] = metric.value(sums.ravel())
    return recovered
