"""The server's side of a federated evaluation: ask the clients, and summarize their scores as far as they consent."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, final

from hansa.core.party import Party, get_peers
from hansa.core.protocol import Aggregation
from hansa.core.wire_features import WireFeature
from hansa.errors import QuorumNotReached
from hansa.horizontal.engine.local_baselines import compute_win_rates
from hansa.horizontal.engine.scoring import UNWEIGHTED_NOTE, EvaluateTask, collect_scores, is_unweighted, request_scores
from hansa.horizontal.engine.secure_scores import can_sum_scores, dismiss, offer_sum, request_values, sum_scores
from hansa.learners.evaluation.metric_distribution import count_parties, distribution, select_measured
from hansa.learners.evaluation.site_metrics import Reports, describe_notices, hide_spread, keep_poolable, must_pool
from hansa.learners.metrics import Metric, values

_OPEN_NOTE: Final = (
    "the server saw each site's metrics, because their sum needs secure_sum at the hub, and 0.5.0 on every machine"
)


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
    """

    metrics: dict[str, float] = field(default_factory=dict)
    parties: dict[str, dict[str, float]] = field(default_factory=dict)
    trained: list[Mapping[str, float]] = field(default_factory=list)
    unseen: list[Mapping[str, float]] = field(default_factory=list)
    n_reporting: int = 0
    is_pooled: bool = False
    notes: dict[str, str] = field(default_factory=dict)


async def evaluate_parties(
    me: Party,
    task: EvaluateTask,
    trained: Sequence[str],
    unseen: Sequence[str],
    seconds: float,
    aggregation: Aggregation[Any, Any] | None,
    metric_defs: Mapping[str, Metric],
) -> tuple[PartyMetrics, dict[str, str]]:
    """Evaluate a model at training and held-out clients. Also return the notes that are the same in every round."""
    may_sum = not me.data.has_unchecked_peers and get_peers(me).support(WireFeature.SUMMED_METRICS)
    secure_sum = aggregation if may_sum and aggregation is not None and can_sum_scores(aggregation) else None

    asked = [*trained, *unseen]
    answers = await request_scores(me, asked, task if secure_sum is None else offer_sum(task, seconds), seconds)
    result = PartyMetrics(is_pooled=must_pool(answer.metrics for answer in answers.values()))
    if secure_sum is not None:
        needed = [name for name, answer in answers.items() if result.is_pooled or answer.examples]
        await dismiss(me, [name for name in asked if name not in needed], task.round)
        if not result.is_pooled:
            opened = await request_values(me, needed, task.round, seconds)
            answers = {name: answer for name, answer in answers.items() if name not in needed} | opened

    scores = collect_scores(answers)
    if is_unweighted(scores):
        result.notes |= UNWEIGHTED_NOTE
    if not result.is_pooled:
        result.parties = {name: values(report) for name, report in select_measured(scores).items()}

    run_notes = describe_notices([answer.metrics for answer in answers.values()])
    if secure_sum is None and result.is_pooled and aggregation is not None and aggregation.is_secure:
        run_notes["secure aggregation"] = _OPEN_NOTE

    for prefix, group, summands in (("party_", trained, result.trained), ("party_unseen_", unseen, result.unseen)):
        reports: Reports = {name: scores[name] for name in group if name in scores}
        poolable = reports
        if result.is_pooled and secure_sum is not None:
            sites = [name for name in group if name in answers]
            try:
                joint, reports = await sum_scores(secure_sum, me, sites, reports, task.round, seconds)
            except QuorumNotReached as missed:
                result.notes[f"no {prefix}* metrics"] = missed.what
                continue
            poolable = {"": joint} if joint else {}
        elif result.is_pooled:
            poolable = keep_poolable(reports, len(me.roster["client"]))

        summary = distribution(poolable, metric_defs)
        if result.is_pooled:
            summary = hide_spread(summary) | count_parties(reports)
        else:
            summary |= compute_win_rates(reports, metric_defs)

        result.metrics |= {f"{prefix}{name.removeprefix('party_')}": value for name, value in summary.items()}
        result.n_reporting += len(reports)
        summands.extend(poolable.values())

    return result, run_notes
