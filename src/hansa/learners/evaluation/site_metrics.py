"""Summarizes the sites' evaluation metrics for the submitter.

The submitter gets each site's own metrics only if all sites consent, which they do with ``per_site_output = true``.
Otherwise the submitter gets only *pooled* metrics, which cover all sites together. One site's refusal applies to all,
because its metric could be computed from the pooled value and the values of the other sites.

A site's *report* is its evaluation. Besides metrics, it holds *sufficient statistics*: sums over rows, from whose total
over all sites a pooled metric can be computed exactly.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, TypeAlias, final

import numpy as np
from msgspec.structs import replace

from hansa.core.examples import Shard
from hansa.core.message import check_scalar_count
from hansa.core.metric_names import SPREAD_STATISTICS, MetricName
from hansa.core.patterns.progress import add_notes, attach_assessments, attach_counts, pack_sums
from hansa.core.protocol import Progress
from hansa.core.round_notes import RoundNote, Topic
from hansa.core.tensor import Array
from hansa.errors import MessageError, join_names
from hansa.learners.evaluation.metric_distribution import (
    count_parties,
    distribution,
    pool_sums,
    select_measured,
)
from hansa.learners.evaluation.outlier_counts import (
    OutlierCounts,
    count_reported_outliers,
    describe_outliers,
    get_handling,
)
from hansa.learners.evaluation.partial_metrics import drop_metrics, find_partial_metrics, recover_metrics
from hansa.learners.evaluation.pooled_roc import pool_counts
from hansa.learners.evaluation.pooled_totals import PooledScores, pool_open_totals
from hansa.learners.evaluation.site_evaluation import Reports, SiteEvaluation, flatten_reports
from hansa.learners.metrics import TOTAL_WEIGHT, WITHHELD, Metric, values

Summands: TypeAlias = Mapping[str, Mapping[str, float]]
"""Flat dictionaries of results, by site. Each has its number of ``examples``, and statistics that may be added up."""

SPOILED_TOPIC: Final = "merged scores"
POOLED_NOTE: Final = "the metrics of single sites are omitted unless every node's policy has per_site_output = true"


def hides_own_metrics(shard: Shard) -> bool:
    """Return whether a site's metrics may be reported only together with those of others."""
    return shard.output_checker is not None and not shard.output_checker.allows_per_site_output


def add_site_facts(evaluation: SiteEvaluation, shard: Shard) -> SiteEvaluation:
    """Add the site's disclosure rules to its evaluation, and a record of how the site has handled outliers."""
    has_results = bool(evaluation.metrics) or evaluation.has_withheld
    return replace(
        evaluation,
        is_pooled_only=has_results and hides_own_metrics(shard),
        min_rows=1 if shard.output_checker is None else shard.output_checker.min_rows,
        outliers=get_handling(shard),
    )


def select_reports(answers: Reports) -> dict[str, SiteEvaluation]:
    """Return the evaluations of the sites that have measured anything, and whose metrics fit into the run's tables."""
    reports = {site: answer for site, answer in answers.items() if answer.is_measured and _has_few_metrics(answer)}
    if is_unweighted(reports):  # a site without a count would otherwise weigh as much as one example of the others
        return {site: replace(report, total_weight=1.0) for site, report in reports.items()}
    return reports


def _has_few_metrics(evaluation: SiteEvaluation) -> bool:
    try:
        check_scalar_count(evaluation.metrics)
    except MessageError:
        return False
    return True


def is_unweighted(reports: Reports) -> bool:
    """Return whether the sites count equally in a mean, because one of them did not count its examples."""
    return any(report.is_uncounted for report in reports.values())


def must_pool(reports: Iterable[SiteEvaluation]) -> bool:
    """Return whether some site does not consent to output per site."""
    return any(report.is_pooled_only for report in reports)


def describe_site_facts(reports: Collection[SiteEvaluation], summed: OutlierCounts | None = None) -> dict[str, str]:
    """Return the notes on pooled metrics and on outliers that the submitter should read, by topic.

    Args:
        reports: one report of each site.
        summed: the secure sum of the sites' counts of outliers. Without it, the counts come from the reports.
    """
    notes = {Topic.PER_SITE_OUTPUT: POOLED_NOTE} if must_pool(reports) else {}

    counts = count_reported_outliers(reports) if summed is None else summed
    min_rows = max((report.min_rows for report in reports), default=1)
    outlier_note = describe_outliers(counts, min_rows)
    if outlier_note:
        notes[Topic.LEVERAGE] = outlier_note
    return notes


def describe_spoiled(names: Collection[str]) -> str:
    """Return the note on the metrics that are withheld because the sites have merged neighbouring scores."""
    return (
        f"they would overstate {join_names(list(names))}, so no pooled value is reported. For one, add secure_sum to the"
        " aggregation"
    )


def list_poolable(reports: Reports, n_sites: int) -> list[str]:
    """Return the names of the results that can be pooled, because at least two sites report them.

    In a run with a single site, one report is enough, since every result is that site's anyway.
    """
    measured = [report.flatten() for report in reports.values() if not report.withholds_everything]
    counts = Counter(name for results in measured for name in _list_defined(results))
    return [name for name, count in counts.items() if count >= min(2, n_sites) and name not in (WITHHELD, TOTAL_WEIGHT)]


def _list_defined(report: Mapping[str, float]) -> list[str]:
    """Return a report's entries, without the metrics that are undefined at its site and cannot be pooled from sums."""
    return [name for name, value in report.items() if name == "loss" or f"{name}:0" in report or not math.isnan(value)]


def tabulate(
    report: Mapping[str, float], names: Collection[str], largest: float, *, totals: Collection[str] = ()
) -> Array:
    """Turn a site's report into a table that can be added to those of the other sites, shape (3, names).

    The three rows of a column hold the value times the site's weight, the weight itself, and an overflow flag. If the
    magnitude of the weighted value is not below ``largest``, the column holds 0 in its place, and the flag is 1.

    Sufficient statistics, the number of examples and the entries named in ``totals`` are not multiplied by the weight.
    """
    weight = report.get(TOTAL_WEIGHT, report["examples"])
    means = _select_means(names).difference(totals)
    table = np.zeros((3, len(names)))
    for column, name in enumerate(names):
        value = report.get(name)
        if value is None or (math.isnan(value) and name != "loss"):  # the metric is undefined at this site
            continue

        summand = value * weight if name in means else value
        if abs(summand) < largest:
            table[:, column] = (summand, weight, 0)
        else:
            table[:, column] = (0, weight, 1)
    return table


def compute_means(
    total: Array, names: Collection[str], digits: int | None, *, totals: Collection[str] = ()
) -> dict[str, float]:
    """Compute the pooled metrics from the sum of the sites' tables, which :func:`tabulate` has built.

    Entries that are sums, and not means, are rounded to ``digits`` decimals, because only those are exact.
    """
    means = _select_means(names).difference(totals)
    metrics = {"examples": 0.0}
    for name, (summed, weight, overflows) in zip(names, total.reshape(3, -1).T.tolist(), strict=True):
        if round(overflows):  # as when training has diverged, which must show
            metrics[name] = math.nan
        elif name not in means:
            metrics[name] = summed if digits is None else round(summed, digits)
        elif round(weight, 9) > 0:
            metrics[name] = summed / weight
    return metrics


def _select_means(names: Collection[str]) -> set[str]:
    """Return the entries that are averaged. The number of examples and sufficient statistics are added up instead."""
    return values(dict.fromkeys(names, 0.0)).keys() - {"examples"}


def keep_poolable(reports: Reports, n_sites: int) -> Summands:
    """Return the sites' results without the entries whose pooled value would be a single site's."""
    kept = {"examples", WITHHELD, TOTAL_WEIGHT, *list_poolable(reports, n_sites)}
    return {
        site: {name: value for name, value in results.items() if name in kept}
        for site, results in flatten_reports(reports).items()
    }


def hide_spread(summary: Mapping[str, float]) -> dict[str, float]:
    """Replace each mean, median and worst decile in a :func:`distribution` with NaN.

    These statistics could reveal the value of an individual site.
    """
    pooled = [name for name in summary if f"{name}_median" in summary]
    spread = {f"{name}_{statistic}" for name in pooled for statistic in SPREAD_STATISTICS}
    return {name: math.nan if name in spread else value for name, value in summary.items()}


@final
@dataclass(frozen=True)
class SiteSummary:
    """The summarized results of one group of sites, such as those that train or those that are held out.

    Args:
        metrics: the ``party_*`` metrics.
        by_site: each site's own metrics; empty unless all sites consent.
        summands: the reports whose sufficient statistics may be added up.
        scores: the pooled scores, if the sites sent score totals.
        covered_by_scores: the names of the counts of withheld metrics that need no note, because the pooled scores
            supply those metrics. See :func:`~hansa.learners.evaluation.metric_checks.note_withheld`.
        spoiled: the ``party_*`` metrics that are withheld because the sites have merged neighbouring scores, which
            would overstate them. Each maps to its mean over the sites, or to NaN.
    """

    metrics: dict[str, float]
    by_site: dict[str, dict[str, float]]
    summands: Summands
    scores: PooledScores | None
    covered_by_scores: tuple[str, ...] = ()
    spoiled: Mapping[str, float] = field(default_factory=dict)

    def attach(self, progress: Progress, *, is_last: bool = True) -> Progress:
        """Add this summary to a round's progress report.

        With pooled scores, only the run's last report changes: it gets their assessment. Without them, every report
        gets the pooled counts instead.
        """
        if self.spoiled and is_last:
            progress = add_notes(progress, [RoundNote(SPOILED_TOPIC, describe_spoiled(self.spoiled))])

        if self.scores is None:
            return attach_counts(progress, pool_counts(self.summands.values()))
        if not is_last:
            return progress
        return attach_assessments(progress, [replace(self.scores.assessment, round=progress.round)])


def summarize_group(
    reports: Reports,
    n_sites: int,
    custom_metrics: Mapping[str, Metric],
    scores: PooledScores | None,
    *,
    is_pooled: bool,
    joint: Mapping[str, float] | None = None,
) -> SiteSummary:
    """Summarize the reports of one group of sites.

    Args:
        reports: the group's reports, by site.
        n_sites: the number of sites in the whole run.
        custom_metrics: the metrics that the learner defines itself.
        scores: the group's pooled scores, whose metrics replace the means over the sites.
        is_pooled: whether some site of the run does not consent to output per site.
        joint: the secure sum of the reports, if there was one. The reports then only name their metrics, and have no
            values.
    """
    partial = find_partial_metrics(reports) - set(() if scores is None else scores.metrics)
    results = flatten_reports(reports)
    by_site = {} if is_pooled else {site: values(own) for site, own in select_measured(results).items()}
    is_made_up = scores is not None and scores.makes_up_for(reports)

    summands: Summands = results
    if joint is not None:
        summands = {"": joint} if joint else {}
    elif is_pooled:
        summands = keep_poolable(reports, n_sites)

    summands = {site: drop_metrics(own, partial) for site, own in summands.items()}
    metrics = distribution(summands, custom_metrics)
    if is_pooled:
        metrics = hide_spread(metrics) | count_parties(results)

    spoiled = {}
    if scores is not None:
        spoiled = {f"party_{name}": metrics.pop(f"party_{name}", math.nan) for name in scores.list_spoiled()}
        recovered = recover_metrics(partial, scores, custom_metrics, n_sites=len(reports))
        for name, value in (scores.metrics | recovered).items():
            metrics[f"party_{name}"] = value
            for statistic in SPREAD_STATISTICS:
                metrics.setdefault(str(MetricName("party", name, statistic)), math.nan)

    covered_by_scores = (f"party_{WITHHELD}",) if is_made_up else ()
    return SiteSummary(metrics, by_site, summands, scores, covered_by_scores, spoiled)


def summarize_sites(reports: Reports, n_sites: int, custom_metrics: Mapping[str, Metric]) -> SiteSummary:
    """Summarize the reports that all of a run's sites have sent in the clear."""
    is_pooled = must_pool(reports.values())
    scores = pool_open_totals(reports, "parties", min_sites=min(2, n_sites) if is_pooled else 1)
    summary = summarize_group(reports, n_sites, custom_metrics, scores, is_pooled=is_pooled)
    if is_pooled:
        summary.metrics.update(pack_sums({"examples": pool_sums(list(summary.summands.values()))["examples"]}))
    return summary
