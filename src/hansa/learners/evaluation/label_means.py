"""The assessment of a multi-label model, which is the mean of those of its labels.

Findings occur together, so their AUCs are correlated, and no sum of the sites shows by how much. The standard deviation of a
mean is at most the mean of the standard deviations, whatever the correlations are. The ends of a mean's interval are therefore
the means of the labels' ends, which errs on the wide side.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean
from typing import Final

from msgspec.structs import replace

from hansa.core.assessment import Assessment, WithinSites

_AVERAGED: Final = ("roc_auc", "average_precision", "ks", "calibration_error")


def average_labels(result: Assessment, by_label: Sequence[Assessment]) -> Assessment:
    """Return ``result`` with each label's figures, and with the means over the labels that have an AUC.

    A label whose AUC is hidden is left out, because that AUC could be computed from the mean and the others.
    """
    # The number of a label's rows would give away that of its unknown values, which may be small.
    by_label = [replace(label, rows=0, curves=[], confusion=[], thresholds=[], calibration=[]) for label in by_label]
    result = replace(result, by_label=by_label, metrics={}, interval=None, constant={}, within_sites=None, caveats=[])

    scored = [label for label in by_label if "roc_auc" in label.metrics]
    if not scored:
        return result

    names = [name for name in _AVERAGED if all(name in label.metrics for label in scored)]
    metrics = {name: fmean(label.metrics[name] for label in scored) for name in names}

    within_sites = None
    by_site = [label.within_sites for label in scored if label.within_sites is not None]
    if len(by_site) == len(scored):
        within_sites = WithinSites(
            value=fmean(within.value for within in by_site),
            interval=average_intervals([within.interval for within in by_site]),
            sites=max(within.sites for within in by_site),
        )

    # A label has no interval if either class has a single person, whose rank says nothing about the AUC.
    interval = average_intervals([label.interval or (0.0, 1.0) for label in scored])
    return replace(result, metrics=metrics, interval=interval, constant={"roc_auc": 0.5}, within_sites=within_sites)


def average_intervals(intervals: Sequence[tuple[float, float]]) -> tuple[float, float]:
    """Return an interval for the mean of several figures that may be correlated.

    >>> average_intervals([(0.5, 0.75), (0.75, 1.0)])
    (0.625, 0.875)
    """
    return fmean(low for low, _ in intervals), fmean(high for _, high in intervals)
