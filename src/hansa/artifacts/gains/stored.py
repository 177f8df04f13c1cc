"""Build the parties' gains from what a run recorded: a simulation's baselines, or the parties' own ``local_*`` metrics."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

import msgspec

from hansa.artifacts.gains.party_scores import MODELS, PartyScores
from hansa.artifacts.gains.result import Gains, Scores
from hansa.artifacts.records import RoundRecord
from hansa.core.assessment import Comparison
from hansa.learners.metrics import Better, Declarations, get_traits, rank_metrics, values

_REPORTED_NOTE: Final = (
    "These are the sites that evaluated in round {round}. Each trained its local model itself, with the plan's learner"
    " and any DP-SGD that it has, for at most the local_epochs of evaluation.compare, or with trees for at most the run's"
    " rounds. That may understate what a site reaches alone."
)


class _StoredScores(msgspec.Struct):
    metric: str
    better: Better
    scores: dict[str, dict[str, float | None]]


class _StoredGains(msgspec.Struct):
    metrics: list[_StoredScores]
    notes: list[str]
    labels: dict[str, str]
    overall: Comparison | None = None


def read_gains(stored: Mapping[str, Any], records: Sequence[RoundRecord], directions: Declarations) -> Gains | None:
    """Return a run's gains; None if it has no local models to compare with.

    Args:
        stored: the result of :meth:`Gains.to_dict`. If it is empty or damaged, the gains come from the records.
        records: the run's rounds.
        directions: what the learner's own metrics declare.
    """
    try:
        parsed = msgspec.convert(stored, _StoredGains)
    except msgspec.ValidationError, UnicodeEncodeError:  # the latter for a lone surrogate
        return _collect_reported(records, directions)

    metrics = {}
    for entry in parsed.metrics:
        columns = {}
        for model in MODELS:
            column = entry.scores.get(model, {})
            columns[model] = {party: math.nan if value is None else value for party, value in column.items()}

        scores = PartyScores(
            entry.metric, entry.better, traits=get_traits(entry.metric, directions), paired=None, **columns
        )
        if scores.local and scores.outcomes:
            metrics[entry.metric] = scores
    return add_overall(Gains(metrics, tuple(parsed.notes), parsed.labels), parsed.overall)


def add_overall(gains: Gains, overall: Comparison | None) -> Gains:
    """Return the gains with the comparison on all test rows. A guest is the only site, so that is also its verdict."""
    if not gains or overall is None or overall.federated.source != "guest":
        return replace(gains, overall=overall)

    leading = gains.primary if overall.gain is None else gains.get(overall.federated.headline, gains.primary)
    others = {metric: scores for metric, scores in gains.items() if scores is not leading}
    return replace(gains, metrics={leading.metric: replace(leading, paired=overall), **others}, overall=overall)


def compare_models(
    models: Mapping[str, Scores],
    declared: Declarations,
    notes: Sequence[str],
    labels: Mapping[str, str] | None = None,
) -> Gains:
    """Compare a run's models in those of its metrics that measure quality, with the most telling one first.

    Args:
        models: the scores of ``local`` and of the other models, all at the same parties.
        declared: what the learner's own metrics declare.
        notes, labels: as in :class:`Gains`.
    """
    names = dict.fromkeys(name for scores in models["local"].values() for name in values(scores))
    ranked = rank_metrics(names, declared)
    if not ranked:
        return Gains(notes=("The sites cannot be compared, because they report no metric with a known direction.",))

    local = {party: {name: scores.get(name, math.nan) for name in ranked} for party, scores in models["local"].items()}
    return Gains.from_scores(
        local=local,
        federated=models.get("federated"),
        personalized=models.get("personalized"),
        pooled=models.get("pooled"),
        better=declared,
        notes=notes,
        labels=labels,
    )


def _collect_reported(records: Sequence[RoundRecord], declared: Declarations) -> Gains | None:
    """Return the gains from the last federated evaluation, if the parties evaluated local models in it."""
    record = next((record for record in reversed(records) if record.parties), None)
    if record is None:
        return None

    # A local model's metrics repeat those of the run's model. That tells them from a user's metric named "local_...".
    def select(prefix: str, scores: Mapping[str, float]) -> dict[str, float]:
        return {name: scores[prefix + name] for name in values(scores) if prefix + name in scores}

    reports = {party: scores for party, scores in record.parties.items() if "loss" in select("local_", scores)}
    if not reports:
        return None

    local = {party: select("local_", scores) for party, scores in reports.items()}
    common = {party: select("common_", scores) for party, scores in reports.items()}
    tuned = {party: select("tuned_", scores) for party, scores in reports.items()}
    models: dict[str, Scores] = {"local": local, "federated": reports}

    # The run's own model is a personalized one if it differs from the global model.
    if any(scores.get("common_loss", scores["loss"]) != scores["loss"] for scores in reports.values()):
        models |= {"federated": common, "personalized": reports}
    elif any(tuned.values()):
        models["personalized"] = tuned
    return compare_models(models, declared, [_REPORTED_NOTE.format(round=record.round)])
