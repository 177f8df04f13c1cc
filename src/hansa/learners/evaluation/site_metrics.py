"""What the submitter gets of the sites' metrics: each site's own if all of them consent, and otherwise only pooled ones.

One site's refusal applies to all, because its metric would follow from the pooled value and those of the others.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Final, final

import numpy as np
from msgspec.structs import replace

from hansa.core.disclosure import Released
from hansa.core.examples import Shard
from hansa.core.patterns.progress import SPREAD_SUFFIXES, attach_assessments, pack_sums
from hansa.core.plurals import format_count
from hansa.core.protocol import Progress
from hansa.core.tensor import Array
from hansa.errors import join_names
from hansa.learners.evaluation.metric_checks import NOTICE_PREFIX, add_flags
from hansa.learners.evaluation.metric_distribution import (
    TOTAL_WEIGHT,
    count_parties,
    distribution,
    pool_sums,
    select_measured,
)
from hansa.learners.evaluation.partial_metrics import drop_metrics, find_partial_metrics, recover_metrics
from hansa.learners.evaluation.pooled_roc import attach_counts, pool_counts
from hansa.learners.evaluation.pooled_totals import PooledScores, pool_open_totals
from hansa.learners.evaluation.site_totals import drop_totals
from hansa.learners.metrics import WITHHELD, Metric, values

Reports = Mapping[str, Mapping[str, float]]

POOLED_ONLY: Final = f"{NOTICE_PREFIX}pooled_only"
_NEUTRALIZED: Final = f"{NOTICE_PREFIX}neutralized:"
_LEFT_OUT: Final = f"{NOTICE_PREFIX}left_out:"
_MAX_NAMED_COLUMNS: Final = 50
POOLED_NOTE: Final = "the metrics of single sites are omitted unless every node's policy has per_site_output = true"


def hides_own_metrics(shard: Shard) -> bool:
    """Return whether a site's metrics may be reported only together with those of others."""
    return shard.output_checker is not None and not shard.output_checker.allows_per_site_output


def add_notices(metrics: Released, shard: Shard) -> Released:
    """Return a site's metrics with the entries that tell the server to pool them, and which columns were neutralized."""
    notices = [f"{_NEUTRALIZED}{column}" for column in shard.neutralized[:_MAX_NAMED_COLUMNS]]
    if shard.people_left_out:  # the count is in the name, because a site may send only names before a secure sum
        notices.append(f"{_LEFT_OUT}{shard.people_left_out}")
    if metrics and hides_own_metrics(shard):
        notices.append(POOLED_ONLY)
    return add_flags(metrics, notices)


def must_pool(reports: Iterable[Mapping[str, float]]) -> bool:
    """Return whether some site does not consent to output per site."""
    return any(POOLED_ONLY in report for report in reports)


def describe_notices(reports: Collection[Mapping[str, float]]) -> dict[str, str]:
    """Return the notes for the submitter that the sites' notices call for, by topic, given one report of each."""
    notes = {"per_site_output": POOLED_NOTE} if must_pool(reports) else {}

    keys = set[str]().union(*reports)
    columns = sorted(repr(key.removeprefix(_NEUTRALIZED)) for key in keys if key.startswith(_NEUTRALIZED))
    if columns:
        notes["leverage"] = (
            f"single people stand out in {join_names(columns)}, so training {_describe_changes(reports)}"
        )
    return notes


def _describe_changes(reports: Collection[Mapping[str, float]]) -> str:
    """Return what the sites did about the people who stand out in their training tables."""
    affected = [report for report in reports if any(key.startswith(_NEUTRALIZED) for key in report)]
    counts = [
        int(match[1])
        for report in affected
        for key in report
        if (match := re.fullmatch(rf"{_LEFT_OUT}(\d{{1,9}})", key))
    ]

    changes = []
    if counts:
        people = "1 person" if sum(counts) == 1 else f"{sum(counts)} people"
        changes.append(f"left out {people} at {format_count(len(counts), 'site')}")
    if len(affected) > len(counts):
        sites = format_count(len(affected) - len(counts), "site")
        changes.append(f"used typical values in place of theirs at {sites}, which can bias the model in those columns")
    return ", and ".join(changes)


def list_poolable(reports: Reports, n_sites: int) -> list[str]:
    """Return the entries that at least two sites report. In a run of one site, every result is that site's anyway."""
    counts = Counter(name for report in select_measured(reports).values() for name in _list_defined(report))
    poolable = [name for name, count in counts.items() if count >= min(2, n_sites)]
    return [name for name in poolable if name not in (WITHHELD, TOTAL_WEIGHT) and not name.startswith(NOTICE_PREFIX)]


def _list_defined(report: Mapping[str, float]) -> list[str]:
    """Return a report's entries, without the metrics that are undefined at its site and cannot be pooled from sums."""
    return [name for name, value in report.items() if name == "loss" or f"{name}:0" in report or not math.isnan(value)]


def tabulate(report: Mapping[str, float], names: Collection[str], largest: float) -> Array:
    """Return a site's terms of the pooled metrics, shape (3, names).

    The rows hold each value times the site's weight, that weight, and a count of the values whose term is not below
    ``largest``. Sufficient statistics and the number of examples are not weighted.
    """
    weight = report.get(TOTAL_WEIGHT, report["examples"])
    table = np.zeros((3, len(names)))
    for column, name in enumerate(names):
        value = report.get(name)
        if value is None or (math.isnan(value) and name != "loss"):  # the metric is undefined at this site
            continue

        summand = value if _is_count(name) else value * weight
        if abs(summand) < largest:
            table[:, column] = (summand, weight, 0)
        else:
            table[:, column] = (0, weight, 1)
    return table


def compute_means(total: Array, names: Collection[str], digits: int | None) -> dict[str, float]:
    """Return the report of all sites together, from the sum of their :func:`tabulate`, which has ``digits`` exact decimals."""
    metrics = {"examples": 0.0}
    for name, (summed, weight, overflows) in zip(names, total.reshape(3, -1).T.tolist(), strict=True):
        if round(overflows):  # as when training has diverged, which must show
            metrics[name] = math.nan
        elif _is_count(name):
            metrics[name] = summed if digits is None else round(summed, digits)
        elif round(weight, 9) > 0:
            metrics[name] = summed / weight
    return metrics


def _is_count(name: str) -> bool:
    """Return whether a value is the number of examples or a sufficient statistic, whose name has a colon."""
    return name == "examples" or ":" in name


def keep_poolable(reports: Reports, n_sites: int) -> Reports:
    """Return the reports without the entries whose pooled value would be a single site's."""
    kept = {"examples", WITHHELD, TOTAL_WEIGHT, *list_poolable(reports, n_sites)}
    return {site: {name: report[name] for name in report if name in kept} for site, report in reports.items()}


def hide_spread(summary: Mapping[str, float]) -> dict[str, float]:
    """Return a :func:`distribution` with NaN for each mean, median and worst decile, which give away single sites' values."""
    pooled = [name for name in summary if f"{name}_median" in summary]
    spread = {f"{name}{suffix}" for name in pooled for suffix in SPREAD_SUFFIXES}
    return {name: math.nan if name in spread else value for name, value in summary.items()}


@final
@dataclass(frozen=True)
class SiteSummary:
    """The results of one group of sites.

    Args:
        metrics: the ``party_*`` metrics.
        by_site: each site's own metrics, if it may be named.
        summands: the reports whose sufficient statistics may be added up.
        scores: the pooled scores, if the sites sent totals.
        made_up: the argument of :func:`~hansa.learners.evaluation.metric_checks.note_withheld`.
    """

    metrics: dict[str, float]
    by_site: dict[str, dict[str, float]]
    summands: Reports
    scores: PooledScores | None
    made_up: tuple[str, ...] = ()

    def attach(self, progress: Progress, *, is_last: bool = True) -> Progress:
        """Return a report with the assessment if it is the run's last, or with the counts that stand in for one."""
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
    """Summarize some of a run's ``n_sites``.

    Args:
        reports: theirs, by name.
        n_sites: the number of the run's sites.
        custom_metrics: the learner's own.
        scores: their pooled scores, whose metrics replace the means over the sites.
        is_pooled: whether some site of the run does not consent to output per site.
        joint: the secure sum of the reports, which then hold only names.
    """
    partial = find_partial_metrics(reports) - set(() if scores is None else scores.metrics)
    reports = {site: drop_totals(report) for site, report in reports.items()}
    by_site = {} if is_pooled else {site: values(report) for site, report in select_measured(reports).items()}
    is_made_up = scores is not None and scores.makes_up_for(reports)

    summands: Reports = reports
    if joint is not None:
        summands = {"": joint} if joint else {}
    elif is_pooled:
        summands = keep_poolable(reports, n_sites)

    summands = drop_metrics(summands, partial)
    metrics = distribution(summands, custom_metrics)
    if is_pooled:
        metrics = hide_spread(metrics) | count_parties(reports)

    if scores is not None:
        recovered = recover_metrics(partial, scores, custom_metrics, n_sites=len(reports))
        for name, value in (scores.metrics | recovered).items():
            metrics[f"party_{name}"] = value
            for suffix in SPREAD_SUFFIXES:
                metrics.setdefault(f"party_{name}{suffix}", math.nan)

    return SiteSummary(metrics, by_site, summands, scores, (f"party_{WITHHELD}",) if is_made_up else ())


def summarize_sites(reports: Reports, n_sites: int, custom_metrics: Mapping[str, Metric]) -> SiteSummary:
    """Summarize the reports that all of a run's sites have sent in the clear."""
    is_pooled = must_pool(reports.values())
    scores = pool_open_totals(reports, "parties", min_sites=min(2, n_sites) if is_pooled else 1)
    summary = summarize_group(reports, n_sites, custom_metrics, scores, is_pooled=is_pooled)
    if is_pooled:
        summary.metrics.update(pack_sums({"examples": pool_sums(list(summary.summands.values()))["examples"]}))
    return summary
