"""The server's side of a pooled evaluation: from the sites' offers and the sum of their totals to an assessment.

*Threat model*: the server sees the sum's small counts, and is trusted to apply the strictest site's ``min_rows`` to them.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, final

import numpy as np
from msgspec.structs import astuple, replace

from hansa.core.assessment import FROM_SCORES, Assessment, Source
from hansa.learners.evaluation.calibration import sum_table
from hansa.learners.evaluation.coarse_totals import coarsen, merge_scores
from hansa.learners.evaluation.label_means import average_labels
from hansa.learners.evaluation.metric_distribution import distribution
from hansa.learners.evaluation.score_totals import ScoreLayout, ScoreTotals
from hansa.learners.evaluation.site_evaluation import Offer, Reports, flatten_reports
from hansa.learners.evaluation.site_totals import (
    list_cells,
    match_weights,
    restore_cells,
)
from hansa.learners.evaluation.within_sites import WithinSums

FOLD_TOTALS: Final = "score_totals"
"""The name, among a report's sums, of the totals from which a cross-validation pools its runs."""
_MAX_FOLD_BINS: Final = 1500
_FOLD_LAYOUT_FIELDS: Final = 5
NEED_EXACT_ORDER: Final = ("average_precision", "ks")
"""The metrics that merging neighbouring scores would spoil."""


@final
@dataclass(frozen=True)
class PooledScores:
    """The sum of some sites' totals, their offers by name, and what may be reported of it."""

    totals: ScoreTotals
    offers: Mapping[str, Offer]
    assessment: Assessment

    @property
    def metrics(self) -> dict[str, float]:
        """The pooled values of the metrics that the totals replace, by the names that the sites gave them."""
        known = self.assessment.metrics
        return {name: known[FROM_SCORES[name]] for name in list_replaced(self.offers) if FROM_SCORES[name] in known}

    def list_spoiled(self) -> list[str]:
        """Return the sites' metrics that have no pooled value, because merged scores would spoil it."""
        if not self.totals.has_merged_scores:
            return []

        missing = [name for name in list_replaced(self.offers) if name not in self.metrics]
        return [name for name in missing if FROM_SCORES[name] in NEED_EXACT_ORDER]

    def makes_up_for(self, reports: Reports) -> bool:
        """Return whether the totals give the pooled value of every metric that one of these sites withheld."""
        if len(self.metrics) < len(list_replaced(self.offers)):
            return False

        covered = {site for site, offer in self.offers.items() if not offer.withholds_others}
        return all(site in covered and report.examples for site, report in reports.items() if report.has_withheld)

    def replace_sums(self, sums: Mapping[str, list[float]], *, is_fold: bool) -> dict[str, list[float]]:
        """Return the metrics' pooled sufficient statistics, with those that follow from the totals."""
        replaced = dict(sums)
        if "calibration_error" in self.metrics:
            replaced["calibration_error"] = sum_table(self.assessment.calibration).tolist()
        if is_fold:
            replaced[FOLD_TOTALS] = list_fold_totals(self)
        return replaced


def list_replaced(offers: Mapping[str, Offer]) -> list[str]:
    """Return the metrics that the totals replace. Without rules, the calibration has exact sums of its own."""
    names = dict.fromkeys(name for offer in offers.values() for name in offer.replaced)
    if all(offer.min_rows <= 1 for offer in offers.values()):
        names.pop("calibration_error", None)
    return list(names)


def select_offers(reports: Reports) -> dict[str, Offer]:
    """Return the offers of the sites that contribute totals; none unless all sites have offers that fit together."""
    offers = {}
    for site, report in reports.items():
        if report.offer is None or not report.offer.is_valid:
            return {}
        offers[site] = report.offer

    if len({replace(offer.layout, is_weighted=False) for offer in offers.values()}) > 1:
        return {}

    # A node without check_training withholds no metric, so a mean then covers more sites than the totals would.
    for site, offer in offers.items():
        has_own_value = any(name in reports[site].metrics for name in offer.replaced)
        if offer.form == "withheld" and not reports[site].has_withheld and has_own_value:
            return {}
    return {site: offer for site, offer in offers.items() if offer.form != "withheld"}


def get_common_layout(offers: Mapping[str, Offer]) -> ScoreLayout:
    """Return the layout of the sum, which has sample weights if any site has."""
    return max((offer.layout for offer in offers.values()), key=lambda layout: layout.is_weighted)


def hides_each_site(offers: Collection[Offer]) -> bool:
    """Return whether a sum has enough sites, and surely has ``min_rows`` people besides those of any one of them."""
    if not offers or len(offers) < max(offer.min_parties for offer in offers):
        return False

    n_large = sum(not offer.is_small for offer in offers)
    return n_large >= 2 or len(offers) > max(offer.min_rows for offer in offers)


def assess_sum(totals: ScoreTotals, offers: Mapping[str, Offer], n_evaluated: int, source: Source) -> PooledScores:
    """Assess the totals of the sites with these ``offers``, out of ``n_evaluated`` that have test rows."""
    from hansa.learners.evaluation.assessing import assess  # many runs never pool their scores

    min_rows = max(offer.min_rows for offer in offers.values())
    min_sites = max(offer.min_parties for offer in offers.values())
    assessment = assess(totals, source, min_rows=min_rows, min_sites=min_sites)

    if assessment.by_label:
        by_label = [
            _check_label_sites(label, int(n_sites), totals.layout, len(offers), min_sites)
            for label, n_sites in zip(assessment.by_label, totals.sites_by_label, strict=True)
        ]
        assessment = average_labels(assessment, by_label)

    # The C-index of too few sites would be their own.
    if WithinSums(*totals.concordance_sums.tolist()).sites < min(max(min_sites, 2), len(offers)):
        metrics = {name: value for name, value in assessment.metrics.items() if name != "c_index"}
        assessment = replace(assessment, metrics=metrics, c_index_interval=None)

    caveats = list(assessment.caveats)
    if not assessment.by_label:
        caveats += _warn_of_site_effects(assessment, totals.layout, len(offers))
    if len(offers) < n_evaluated:
        alternative = "" if totals.layout.horizon is None else ", or follow nobody up to the horizon"
        caveats.append(
            f"it covers {len(offers)} of {n_evaluated} sites, because the others withheld their scores{alternative}"
        )
    if any(offer.form == "coarse" for offer in offers.values()):
        caveats.append("it is approximate, because sites merged neighbouring scores before they sent them")

    # A site that coarsens its totals sends zeros for a matrix with a small cell.
    has_matrix = totals.layout.matrix_side and not totals.layout.is_multilabel
    if has_matrix and totals.get_tables(weighted=False)[1].sum() != totals.rows:
        metrics = dict(assessment.metrics)
        if totals.layout.classes == 2:
            metrics.pop("accuracy", None)
        assessment = replace(assessment, confusion=[], metrics=metrics)

    return PooledScores(totals, offers, replace(assessment, sites=len(offers), caveats=caveats))


def _warn_of_site_effects(assessment: Assessment, layout: ScoreLayout, n_sites: int) -> list[str]:
    """Return the caveat of a pooled AUC that has no counterpart within sites, if it needs one."""
    has_pooled_auc = "roc_auc" in assessment.metrics and n_sites > 1
    if has_pooled_auc and layout.within_sites and assessment.within_sites is None:
        return ["too few sites have several classes for an AUC within sites, so this one may only tell them apart"]
    return []


def _check_label_sites(
    label: Assessment, n_sites: int, layout: ScoreLayout, n_offers: int, min_sites: int
) -> Assessment:
    """Return the results of a label that has rows at ``n_sites``, unless they would be those of too few sites."""
    if n_sites < min(min_sites, n_offers):
        reason = f"fewer than {min(min_sites, n_offers)} sites have enough values of it"
        return Assessment(source=label.source, headline=label.headline, caveats=[reason])

    caveats = [*label.caveats, *_warn_of_site_effects(label, layout, n_sites)]
    if n_sites < n_offers:
        caveats.append(f"it covers {n_sites} of {n_offers} sites, because the others have too few values of it")

    # A site that coarsens its totals may have withheld the confusion matrix, from which the accuracy follows.
    metrics = {name: value for name, value in label.metrics.items() if name != "accuracy"}
    return replace(label, sites=n_sites, metrics=metrics, caveats=caveats)


def pool_open_totals(reports: Reports, source: Source, min_sites: int) -> PooledScores | None:
    """Add up and assess the totals that the sites' reports hold in the clear; None if fewer than ``min_sites`` have any."""
    offers = select_offers(reports)
    if len(offers) < min_sites:
        return None

    total = ScoreTotals.zeros(get_common_layout(offers))
    for site, offer in offers.items():
        totals = restore_cells(dict(reports[site].cells), offer.layout)
        if totals is None:
            return None
        total += match_weights(totals, total.layout)

    results = flatten_reports({site: reports[site] for site in offers})
    pooled = restore_accuracy(assess_sum(total, offers, len(reports), source), results)
    if len(offers) > 1:
        return pooled

    # The only site has measured its metrics on the exact scores.
    (site,) = offers
    measured = reports[site].metrics
    exact = {
        FROM_SCORES[name]: measured[name] for name in (*pooled.metrics, *pooled.list_spoiled()) if name in measured
    }
    finite = {name: value for name, value in exact.items() if np.isfinite(value)}
    return PooledScores(total, offers, replace(pooled.assessment, metrics=pooled.assessment.metrics | finite))


def restore_accuracy(pooled: PooledScores, results: Mapping[str, Mapping[str, float]]) -> PooledScores:
    """Take the accuracy from the same sites' metrics, if a withheld confusion matrix has left the assessment without."""
    metrics = pooled.assessment.metrics
    if "roc_auc" not in metrics or not all("accuracy" in result for result in results.values()):
        return pooled

    accuracy = distribution(results).get("party_accuracy", np.nan)
    if "accuracy" in metrics or not np.isfinite(accuracy):
        return pooled

    assessment = replace(pooled.assessment, metrics={**metrics, "accuracy": accuracy})
    return PooledScores(pooled.totals, pooled.offers, assessment)


def list_fold_totals(pooled: PooledScores) -> list[float]:
    """Return a classifier's layout and coarsened cells for the owner of a cross-validation; empty if they are withheld."""
    if pooled.totals.layout.is_multilabel:  # a report has no room for the histograms of all labels
        return []

    totals = coarsen(pooled.totals, pooled.assessment.min_rows) if pooled.metrics else None
    if totals is None:
        return []

    # A report has room for only some thousand numbers.
    histograms, _ = totals.get_tables(weighted=False)
    if np.count_nonzero(histograms) > _MAX_FOLD_BINS:
        totals = merge_scores(totals, int(histograms.sum()) // _MAX_FOLD_BINS + 1)

    # A cross-validation pools only the scores over all sites.
    n_sums = replace(totals.layout, horizon=None).n_pooled_sums
    cells = list_cells(dataclasses.replace(totals, sums=totals.sums[:n_sums]))
    layout_fields = astuple(totals.layout)[:_FOLD_LAYOUT_FIELDS]
    return [float(number) for number in (*layout_fields, *cells, *cells.values())]


def pool_folds(folds: Sequence[Sequence[float]]) -> dict[str, float]:
    """Return the metrics of all runs' rows from their :func:`list_fold_totals`; none unless each run has such totals."""
    from hansa.learners.evaluation.assessing import assess

    if not all(folds) or len({tuple(fold[:_FOLD_LAYOUT_FIELDS]) for fold in folds}) != 1:
        return {}

    classes, bins, outputs, is_weighted, has_probabilities = map(int, folds[0][:_FOLD_LAYOUT_FIELDS])
    total = ScoreTotals.zeros(ScoreLayout(classes, bins, outputs, bool(is_weighted), bool(has_probabilities)))
    for fold in folds:
        positions, numbers = np.reshape(fold[_FOLD_LAYOUT_FIELDS:], (2, -1)).tolist()
        totals = restore_cells(dict(zip(map(int, positions), numbers, strict=True)), total.layout)
        if totals is None:
            return {}
        total += totals

    return assess(total, "parties").metrics
