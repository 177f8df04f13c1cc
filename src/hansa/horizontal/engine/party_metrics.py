"""The server's side of a federated evaluation: ask the clients for their results, and summarize them.

A client's results are its *metrics*, such as its loss, and its *score totals*, such as the histograms of its predicted
scores, from which the server computes the pooled AUC. A client *consents* to output per site with
``per_site_output = true``. Before a secure sum, it sends an *outline*, which names its metrics without their values.

The results reach the server in one of three ways:

- Without a secure sum, each client sends its own (:func:`_read_open_reports`).
- With one, all clients put their metrics and totals into it if any of them does not consent (:func:`_sum_reports`).
- If all consent, only their totals go into it, and each then sends its metrics (:func:`_sum_totals_then_ask`).

The clients that train and the held-out ones are two groups, which are summed and summarized apart.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, final

from hansa.core.assessment import Source
from hansa.core.metric_names import MetricName, strip_split
from hansa.core.party import Party
from hansa.core.protocol import Aggregation
from hansa.errors import QuorumNotReached
from hansa.horizontal.engine.deflated_tasks import deflate
from hansa.horizontal.engine.local_baselines import compute_win_rates
from hansa.horizontal.engine.scoring import UNWEIGHTED_NOTE, EvaluateTask, request_evaluations
from hansa.horizontal.engine.secure_scores import (
    can_sum_scores,
    dismiss,
    offer_sum,
    request_values,
    sum_scores,
    sum_totals,
)
from hansa.learners.evaluation.outlier_counts import OutlierCounts, count_reported_outliers
from hansa.learners.evaluation.pooled_totals import PooledScores, pool_open_totals, restore_accuracy
from hansa.learners.evaluation.site_evaluation import Reports, flatten_reports
from hansa.learners.evaluation.site_metrics import (
    SPOILED_TOPIC,
    describe_site_facts,
    describe_spoiled,
    is_unweighted,
    must_pool,
    select_reports,
    summarize_group,
)
from hansa.learners.metrics import Metric

_OPEN_NOTE: Final = "the server saw each site's metrics, because their sum needs secure_sum at the hub"


@final
@dataclass
class PartyMetrics:
    """The outcome of a federated evaluation.

    Args:
        metrics: the ``party_*`` metrics.
        parties: each client's own metrics; empty unless all consent.
        trained, unseen: the reports that add up to the sufficient statistics of the training and the held-out clients.
        n_reporting: the number of clients behind them.
        is_pooled: whether some client does not consent.
        notes: notes for the round's record, by topic.
        scores: the pooled scores, with their assessment, of the training clients (``"parties"``) and the ``"unseen"``.
        covered_by_scores: the names of the counts of withheld metrics that need no note, because the pooled scores
            supply those metrics.
        spoiled: the metrics that are withheld because coarsened histograms would overstate them, each with its mean
            over the sites.
    """

    metrics: dict[str, float] = field(default_factory=dict)
    parties: dict[str, dict[str, float]] = field(default_factory=dict)
    trained: list[Mapping[str, float]] = field(default_factory=list)
    unseen: list[Mapping[str, float]] = field(default_factory=list)
    n_reporting: int = 0
    is_pooled: bool = False
    notes: dict[str, str] = field(default_factory=dict)
    scores: dict[Source, PooledScores] = field(default_factory=dict)
    covered_by_scores: tuple[str, ...] = ()
    spoiled: dict[str, float] = field(default_factory=dict)


class _GroupResults(NamedTuple):
    """What the server has received of one group of clients.

    Args:
        reports: the evaluations of those that measured anything; only their outlines if there is a ``joint`` result.
        scores: their pooled scores, if they sent totals.
        joint: the secure sum of their metrics, if there was one.
    """

    reports: Reports
    scores: PooledScores | None
    joint: Mapping[str, float] | None = None


@final
@dataclass
class _Collected:
    """What the server has received of all clients.

    Args:
        answers: each client's last answer.
        groups: the results of each group, except one whose secure sum has failed.
        outliers: the secure sum of the counts of people who stand out, if there was one.
        notes: why a secure sum has failed, by topic.
    """

    answers: Reports
    groups: dict[Source, _GroupResults] = field(default_factory=dict)
    outliers: OutlierCounts | None = None
    notes: dict[str, str] = field(default_factory=dict)


async def evaluate_parties(
    me: Party,
    task: EvaluateTask,
    trained: Sequence[str],
    unseen: Sequence[str],
    seconds: float,
    aggregation: Aggregation[Any, Any] | None,
    metric_defs: Mapping[str, Metric],
    *,
    deflates: bool = False,
    min_people: int = 0,
) -> tuple[PartyMetrics, dict[str, str]]:
    """Evaluate a model at training and held-out clients. Also return the notes that are the same in every round.

    With ``deflates``, the model is sent compressed. Unless ``min_people`` is 0, a secure sum counts the classes only in bands
    of scores with that many people.
    """
    secure_sum = _choose_secure_sum(me, aggregation)
    request = task if secure_sum is None else offer_sum(task, seconds)
    if deflates:
        request = deflate(request)

    groups: dict[Source, Sequence[str]] = {"parties": trained, "unseen": unseen}
    answers = await request_evaluations(me, [*trained, *unseen], request, seconds)
    is_pooled = must_pool(answers.values())

    if secure_sum is None:
        collected = _read_open_reports(me, groups, answers, summed_scores={})
    elif is_pooled:
        collected = await _sum_reports(secure_sum, me, groups, answers, task.round, seconds, min_people)
    else:
        collected = await _sum_totals_then_ask(secure_sum, me, groups, answers, task.round, seconds, min_people)

    result = _summarize(collected, len(me.roster["client"]), metric_defs, is_pooled=is_pooled)

    outliers = collected.outliers
    if outliers is None:
        outliers = count_reported_outliers(_select_group(collected.answers, trained).values())

    run_notes = describe_site_facts(list(collected.answers.values()), outliers)
    if result.spoiled:
        run_notes[SPOILED_TOPIC] = describe_spoiled(result.spoiled)
    if secure_sum is None and is_pooled and aggregation is not None and aggregation.is_secure:
        run_notes["secure aggregation"] = _OPEN_NOTE

    return result, run_notes


def _choose_secure_sum(me: Party, aggregation: Aggregation[Any, Any] | None) -> Aggregation[Any, Any] | None:
    """Return the aggregation if it is to add up the metrics."""
    # Peers are unchecked in a simulation without a node's rules, where every party's results are open anyway.
    if aggregation is None or me.data.has_unchecked_peers:
        return None
    return aggregation if can_sum_scores(aggregation) else None


def _select_group(reports: Reports, group: Sequence[str]) -> Reports:
    return {site: reports[site] for site in group if site in reports}


def _read_open_reports(
    me: Party, groups: Mapping[Source, Sequence[str]], answers: Reports, summed_scores: Mapping[Source, PooledScores]
) -> _Collected:
    """Group the clients' own evaluations. A group without ``summed_scores`` gets the sum of its open totals."""
    n_sites = len(me.roster["client"])

    # The pooled result of one site would be that site's own.
    min_sites = min(2, n_sites) if must_pool(answers.values()) else 1
    all_reports = select_reports(answers)

    collected = _Collected(answers)
    for source, group in groups.items():
        reports = _select_group(all_reports, group)
        scores = summed_scores.get(source)
        if scores is None:
            scores = pool_open_totals(reports, source, min_sites)
        elif scores.offers.keys() == reports.keys():
            scores = restore_accuracy(scores, flatten_reports(reports))
        collected.groups[source] = _GroupResults(reports, scores)
    return collected


async def _sum_reports(
    secure_sum: Aggregation[Any, Any],
    me: Party,
    groups: Mapping[Source, Sequence[str]],
    outlines: Reports,
    round: int,
    seconds: float,
    min_people: int,
) -> _Collected:
    """Add up each group's metrics and totals securely."""
    await dismiss(me, [site for group in groups.values() for site in group if site not in outlines], round)
    all_reports = select_reports(outlines)

    collected = _Collected(outlines)
    for source, group in groups.items():
        sites = list(_select_group(outlines, group))
        reports = _select_group(all_reports, group)
        try:
            summed = await sum_scores(secure_sum, me, sites, reports, round, seconds, source, min_people=min_people)
        except QuorumNotReached as missed:
            collected.notes[f"no {_name_in_group('*', source)} metrics"] = missed.what
            continue

        collected.groups[source] = _GroupResults(summed.covered, summed.scores, summed.joint)
        if summed.outliers is not None:  # only the sum of the clients that train has these counts
            collected.outliers = summed.outliers
    return collected


async def _sum_totals_then_ask(
    secure_sum: Aggregation[Any, Any],
    me: Party,
    groups: Mapping[Source, Sequence[str]],
    outlines: Reports,
    round: int,
    seconds: float,
    min_people: int,
) -> _Collected:
    """Add up each group's totals securely, and then ask for the metrics.

    A site's consent covers its metrics, but not its score totals.
    """
    summed_scores: dict[Source, PooledScores] = {}
    notes = {}
    for source, group in groups.items():
        offered = _select_group(outlines, group)
        try:
            scores = await sum_totals(
                secure_sum, me, list(offered), select_reports(offered), round, seconds, source, min_people=min_people
            )
        except QuorumNotReached as missed:
            notes["no pooled scores" if source == "parties" else "no pooled scores of held-out clients"] = missed.what
            continue
        if scores is not None:
            summed_scores[source] = scores

    with_examples = [site for site, outline in outlines.items() if outline.examples]
    await dismiss(me, [site for group in groups.values() for site in group if site not in with_examples], round)
    opened = await request_values(me, with_examples, round, seconds)
    without_examples = {site: outline for site, outline in outlines.items() if not outline.examples}

    collected = _read_open_reports(me, groups, without_examples | opened, summed_scores)
    collected.notes = notes
    return collected


def _summarize(
    collected: _Collected, n_sites: int, metric_defs: Mapping[str, Metric], *, is_pooled: bool
) -> PartyMetrics:
    """Return the metrics of all groups, each under its prefix."""
    result = PartyMetrics(is_pooled=is_pooled, notes=dict(collected.notes))
    if is_unweighted(select_reports(collected.answers)):
        result.notes |= UNWEIGHTED_NOTE

    for source, (reports, scores, joint) in collected.groups.items():
        summary = summarize_group(reports, n_sites, metric_defs, scores, is_pooled=is_pooled, joint=joint)
        metrics = summary.metrics
        if not is_pooled:
            metrics |= compute_win_rates(summary.summands, metric_defs)

        result.metrics |= {_name_in_group(name, source): value for name, value in metrics.items()}
        result.covered_by_scores += tuple(_name_in_group(name, source) for name in summary.covered_by_scores)
        result.spoiled |= {_name_in_group(name, source): mean for name, mean in summary.spoiled.items()}
        result.parties |= summary.by_site
        result.n_reporting += len(reports)

        summands = result.trained if source == "parties" else result.unseen
        summands.extend(summary.summands.values())
        if scores is not None:
            result.scores[source] = scores

    return result


def _name_in_group(name: str, source: Source) -> str:
    """Return a ``party_*`` name with the prefix of a group."""
    return str(MetricName("party", strip_split(name, "party"), is_unseen=source == "unseen"))
