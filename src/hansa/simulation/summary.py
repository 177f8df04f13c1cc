"""The summary of a simulation, which has a function for each of its topics."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

from hansa.artifacts import (
    emulation_labels,
    metric_series,
    model_file,
    result_table,
)
from hansa.artifacts.attack_effect import AttackEffect
from hansa.artifacts.chat_scores import describe_chat_scores
from hansa.artifacts.comparison import describe_comparison
from hansa.artifacts.credit import describe_credits, total_credits
from hansa.artifacts.gains import Gains
from hansa.artifacts.metric_series import format_value
from hansa.artifacts.metric_text import format_metric
from hansa.artifacts.records import RoundRecord, Status, mean_message_sizes
from hansa.artifacts.result_table import Tabular
from hansa.artifacts.unfinished_model import UnfinishedModel
from hansa.core.assessment import Assessment
from hansa.core.capabilities import get_learner_facts, get_stage_facts
from hansa.core.chat_scores import ChatComparison
from hansa.core.message import Message
from hansa.core.metric_names import Figure, Spread, has_split, read_figures
from hansa.core.out_of_memory import describe_out_of_memory, is_out_of_memory
from hansa.core.params import Params
from hansa.core.party import SecureSumEmulation
from hansa.core.pipeline import stages
from hansa.core.plurals import format_count
from hansa.core.privacy.claim import PUBLIC_NOISE, DPClaim
from hansa.core.protocol import get_protocol_facts
from hansa.core.round_notes import LayersInEvaluationMode, Topic
from hansa.data.signature.signature import Signature
from hansa.errors import RunError
from hansa.learners.metrics import AUTO_METRICS, describe_guess
from hansa.plan import Plan
from hansa.plan.fleet_services import LIST_ADVICE, FleetOutcome
from hansa.privacy.claims import list_claims
from hansa.privacy.extra_tensors import find_payload
from hansa.privacy.lineage import select_trained
from hansa.privacy.statement import Statement
from hansa.reporting import quality
from hansa.reporting.assessments import select_assessments
from hansa.reporting.headline import state_gain
from hansa.reporting.privacy_cost import PrivacyCost
from hansa.reporting.units import size
from hansa.simulation.engine.message_log import MessageLog, total
from hansa.simulation.engine.scheduler import Failure, describe_rejections
from hansa.simulation.provenance import Provenance
from hansa.simulation.secure_sums import suggest_emulation

_MAX_LISTED_CREDITS = 10
"""The maximum number of parties whose contribution credits a summary lists."""
_UNLISTED_METRICS = (
    "contributors",
    "best_round",
    "epsilon",
    "epsilon_limit",
    "model_epsilon",
    "round_seconds",
    "chosen_l2",
    "chosen_l2_loss",
)
"""The metrics that a summary omits, or states in a line of their own."""


class FinishedRun(Protocol):
    """What a summary reads of a :class:`hansa.Run`, which documents these attributes and imports this module."""

    @property
    def plan(self) -> Plan: ...
    @property
    def status(self) -> Status: ...
    @property
    def cause(self) -> str: ...
    @property
    def error(self) -> Exception | None: ...
    @property
    def seconds(self) -> float: ...
    @property
    def time(self) -> float: ...
    @property
    def folder(self) -> Path | None: ...

    @property
    def params(self) -> Params | None: ...
    @property
    def signature(self) -> Signature: ...
    @property
    def unfinished(self) -> UnfinishedModel | None: ...
    @property
    def results(self) -> Mapping[str, Any]: ...
    @property
    def states(self) -> Mapping[str, Message]: ...

    @property
    def history(self) -> Sequence[RoundRecord]: ...
    @property
    def metrics(self) -> Mapping[str, float]: ...
    @property
    def assessments(self) -> tuple[Assessment, ...]: ...
    @property
    def baselines(self) -> Mapping[str, Mapping[str, float]]: ...
    @property
    def gains(self) -> Gains | None: ...
    @property
    def privacy_cost(self) -> PrivacyCost | None: ...
    @property
    def chat_scores(self) -> ChatComparison | None: ...
    @property
    def attack_effect(self) -> AttackEffect | None: ...

    @property
    def provenance(self) -> Provenance: ...
    @property
    def statement(self) -> Statement: ...
    @property
    def secure_sum_emulation(self) -> SecureSumEmulation | None: ...
    @property
    def rehearsal(self) -> tuple[str, ...]: ...
    @property
    def log(self) -> MessageLog: ...
    @property
    def failures(self) -> Sequence[Failure]: ...
    @property
    def refused(self) -> Mapping[tuple[str, str, str], int]: ...


def write_summary(run: FinishedRun) -> str:
    """Return the whole summary: how the run ended, its results, and what to do next."""
    lines = [f"{run.plan.name or 'run'}: {describe_end(run)}", *list_results(run, is_brief=False)]
    if run.folder is not None:
        lines.append(f"report: {run.folder / 'report.html'}")

    lines += run.rehearsal
    if run.folder is not None and predicts_tables(run):
        lines.append(quality.suggest_prediction(run.folder, run.signature))
    return "\n  ".join(lines)


def describe_end(run: FinishedRun) -> str:
    """Return the run's status, its number of rounds and its duration."""
    text = f"{metric_series.describe_status(run.status, run.history)} in {run.seconds:.1f} s"
    if isinstance(run.error, RunError) and run.error.round:  # the same round as in the cause
        text = f"{run.status} in round {run.error.round}, after {run.seconds:.1f} s"
    if round(run.time):
        text += f" (virtual time {run.time:,.0f} s)"
    return text


def list_results(run: FinishedRun, *, is_brief: bool) -> list[str]:
    """Return the body of a summary. A brief one omits the method and repeated figures, but no warning."""
    claims = list_claims(run.plan, run.provenance.population, run.provenance.sizes)
    return [
        *([f"cause: {run.cause}"] if run.cause else []),
        *([f"not private: {PUBLIC_NOISE}"] if claims and not run.provenance.has_secret_noise else []),
        *([] if run.chat_scores is None else describe_chat_scores(run.chat_scores)),
        *_summarize_quality(run),
        *([] if run.privacy_cost is None else run.privacy_cost.describe()),
        *_summarize_gains(run, is_brief),
        *_summarize_metrics(run, is_brief),
        *_summarize_norms(run),
        *_summarize_credits(run),
        *_summarize_privacy(run, claims),
        *_summarize_caveats(run, is_brief),
        *map(str, metric_series.list_direction_notes(run.history)),
        *_summarize_attacks(run),
        *_summarize_results(run, is_brief),
        *([] if is_brief and run.gains else _summarize_baselines(run)),
        *([] if is_brief else [_describe_traffic(run)]),
        *_summarize_failures(run),
        *_summarize_files(run),
    ]


def predicts_tables(run: FinishedRun) -> bool:
    """Return whether the run ended with a model that is known to read raw tables."""
    return _is_short(run) and run.status == "completed" and bool(run.signature.recipe)


# The parts of a summary. Each function returns the lines of one topic, without their indentation.


def _format_entry(label: str, text: object) -> str:
    return f"{label:<24} {text}"


def _select_notes(records: Sequence[RoundRecord], topic: str) -> list[str]:
    """Return the notes of some rounds on one topic."""
    return [str(note) for record in records for note in record.notes if note.topic == topic]


def _is_short(run: FinishedRun) -> bool:
    """Return whether the plan leaves the choice of metrics open, so that the summary leaves the details to the report.

    This is independent of ``is_brief``, which the caller chooses. For a saved run, see
    :func:`hansa.reporting.quality.has_short_summary`.
    """
    return get_learner_facts(run.plan.learner).metrics == AUTO_METRICS


def _list_assessments(run: FinishedRun) -> list[Assessment]:
    return select_assessments(list(run.assessments), run.metrics)


def _summarize_quality(run: FinishedRun) -> list[str]:
    records = run.history if run.status == "completed" else ()
    classes = run.signature.output_names if records and (_is_short(run) or run.plan.targets) else ()
    return quality.summarize_quality(
        records,
        _list_assessments(run),
        is_short=_is_short(run),
        is_private=bool(run.plan.dp_unit),
        classes=classes,
        pools_test_rows=run.provenance.pools_test_rows,
    )


def _summarize_gains(run: FinishedRun, is_brief: bool) -> list[str]:
    """Return the verdict on what the parties gain on their own test rows, with the table or the models' mean scores."""
    gains = run.gains
    if not (gains and (is_brief or _is_short(run))):
        return [] if gains is None else str(gains).splitlines()
    if gains.overall is not None and _is_short(run):
        return describe_comparison(gains.overall)

    scores = gains.primary
    declared = {scores.metric: scores.traits}
    verdicts = "; ".join(map(scores.judge, scores.outcomes))
    means = ", ".join(
        f"{model} {format_metric(scores.metric, scores.mean(model), declared)}" for model in scores.models
    )

    if scores.paired is not None:
        return [
            f"{verdicts}. {scores.traits.label or scores.metric}: {means}",
            scores.explain("federated"),
            *gains.notes,
        ]

    lines = [f"{verdicts}. Mean {scores.traits.label or scores.metric} per site: {means}"]
    has_headline = _is_short(run) and any(each.headline == scores.metric for each in _list_assessments(run))
    if has_headline and len(scores.parties) > 1:
        lines = [f"{scores.judge(model)}. {state_gain(scores, model)}" for model in scores.outcomes]

    if guess := describe_guess(scores.metric, declared):
        lines.append(f"Here {guess}.")
    return lines


def _find_minor_metrics(figures: Mapping[str, Figure]) -> set[str]:
    """Return the metrics that only describe the training, and those of the parties that repeat a central one."""
    minor = {"train_steps", "queries"}
    if "kept_round" in figures:  # the last held-out loss is then that of a model that was discarded
        minor |= {"kept_round", "received_loss"}
    if "test_loss" in figures or "party_loss" in figures:
        minor.add("train_loss")

    central = {figure.name.stem: figure.value for figure in figures.values() if figure.name.split == "test"}
    for key, figure in figures.items():
        is_of_training_sites = figure.name.split == "party" and not figure.name.is_unseen
        if is_of_training_sites and math.isclose(figure.value, central.get(figure.name.stem, math.nan), rel_tol=1e-4):
            minor.add(key)
    return minor


def _summarize_metrics(run: FinishedRun, is_brief: bool) -> list[str]:
    """Return the single values, then a fleet's counts of events, and then the metrics that vary over the parties."""
    figures = read_figures(run.metrics)
    omitted = set(_UNLISTED_METRICS)
    if _is_short(run):
        omitted |= quality.list_replaced_metrics(figures)
    if is_brief:
        omitted |= _find_minor_metrics(figures)

    # A driver or a model's evaluation knows only the pooled values, and counts no parties.
    counts_parties = "party_count" in figures or "party_unseen_count" in figures
    assessments = _list_assessments(run)

    values = []
    counters = []
    distributions = []
    for key, figure in figures.items():
        if key in omitted or figure.name.split == "attack":
            continue

        if metric_series.is_counter(key):
            n_events = sum(record.metrics.get(key, 0) for record in run.history)
            counters.append(_format_entry(key, f"{n_events:,.0f} in all rounds"))
        elif figure.spread is not None:
            distributions.append(_format_distribution(figure, figure.spread, assessments))
        elif not (figure.name.split == "party" and counts_parties):  # the others count sites, or a share of them
            values.append(_format_single_value(figure, is_private="epsilon" in figures))
    return [*values, *counters, *distributions]


def _format_single_value(figure: Figure, *, is_private: bool) -> str:
    key = str(figure.name)
    text = metric_series.format_figure(figure)
    if is_private and figure.name.split == "device":
        text += ", with DP noise"
    return _format_entry(metric_series.RESULT_COUNTS.get(key, key), text)


def _format_distribution(figure: Figure, spread: Spread, assessments: Sequence[Assessment]) -> str:
    """Return the line with a metric's value over the parties, and with its worst decile or party if that is known."""
    key = str(figure.name)
    text = f"{format_value(key, figure.value)} over {format_count(spread.sites, 'site')}"
    text += quality.qualify_site_mean(key, assessments)

    if not math.isnan(spread.worst_decile):
        worst = "worst decile" if spread.sites >= 10 else "worst site"
        text += f", {worst} {format_value(key, spread.worst_decile)}"
    return _format_entry(key, text)


def _summarize_norms(run: FinishedRun) -> list[str]:
    """Return the sizes of a fleet's updates and of its noise, which only a simulation can compare, and advice on them."""
    if run.params is None or "contributors" not in run.metrics or not run.plan.protocol.terms().has_devices:
        return []

    outcome = FleetOutcome(
        states=run.states.values(),
        size=run.params.layout.trained,
        rounds=[record.metrics for record in run.history],
    )
    list_advice = LIST_ADVICE.load()
    return [_format_entry(label, text) for label, text in list_advice(run.plan, outcome)]


def _summarize_credits(run: FinishedRun) -> list[str]:
    """Return the parties' contribution credits, if the run valued contributions."""
    credits = total_credits(run.history)
    if not credits:
        return []

    text = ", ".join(f"{credit.party} {credit.value:.4f}" for credit in credits[:_MAX_LISTED_CREDITS])
    if len(credits) > _MAX_LISTED_CREDITS:
        text += f" and {len(credits) - _MAX_LISTED_CREDITS} more"
    return [_format_entry("credit", text), _format_entry("", describe_credits(run.history))]


def _summarize_privacy(run: FinishedRun, claims: Sequence[DPClaim]) -> list[str]:
    """Return the epsilon of each DP claim with its assumptions, and the model's guarantee if the run has ancestors."""
    lines = []
    alone = ", for this run alone" if select_trained(run.provenance.ancestors) else ""
    for claim in claims:
        assumptions = [_format_entry("", f"assumes that {assumption}") for assumption in claim.assumptions]

        if claim.budget is None:
            # Without a budget, no round records what it has spent, so this is the epsilon of the whole plan.
            planned = "not computed" if claim.epsilon is None else f"{claim.epsilon:.4f}"
            lines.append(_format_entry("epsilon", f"{planned} for the whole plan, {claim.scope}{alone}"))
            if claim.note:
                lines.append(_format_entry("", claim.note))
            lines += assumptions
        elif "epsilon" in run.metrics:
            spent = f"{run.metrics['epsilon']:.4f} of {claim.budget:g}"
            lines.append(_format_entry("epsilon", f"{spent}, {claim.scope}{alone}"))
            lines += assumptions
            lines += _select_notes(run.history[-1:], Topic.PRIVACY)

    if run.provenance.ancestors:
        lines += [_format_entry("model guarantee", guarantee) for guarantee in run.statement.model_guarantees]
    return lines


def _averages_updates(plan: Plan) -> bool:
    """Return whether the aggregation's weights matter, which they do not for exact sums or extra tensors alone."""
    if plan.protocol.sums:
        return False
    payload = find_payload(plan.protocol.roles(plan.learner, plan.aggregation))
    return payload is None or payload.has_model


def _summarize_caveats(run: FinishedRun, is_brief: bool) -> list[str]:
    """Return the notes that qualify the result, such as how secure aggregation made it differ from ``mean()``."""
    # The first round has the notes on the plan: too much noise, and layers that stay in evaluation mode.
    first_notes = run.history[0].notes if run.history else ()
    lines = [
        str(note) for note in first_notes if note.topic == Topic.NOISE or isinstance(note.code, LayersInEvaluationMode)
    ]
    for topic in (Topic.FIT, Topic.METRICS, Topic.FROZEN_WEIGHTS, Topic.SCRIPTS):
        lines += _select_notes(run.history[-1:], topic)

    for stage in stages(run.plan.aggregation):
        facts = get_stage_facts(stage)
        largest = max(run.provenance.sizes or (), default=None)
        caps_nobody = largest is not None and facts.max_weight is not None and largest <= facts.max_weight
        weights_as_mean = facts.follows_algorithm or caps_nobody
        is_omitted = weights_as_mean and (is_brief or run.plan.has_default_aggregation)
        if facts.weighting and _averages_updates(run.plan) and not is_omitted:
            lines.append(f"weights: {facts.weighting}")

    for topic in (Topic.MODEL_STATE, Topic.ROUNDING, Topic.CLIPPING):
        lines += _select_notes(run.history, topic)[:1]

    if run.secure_sum_emulation is not None:
        lines.append(f"secure aggregation: {emulation_labels.SUMMARY}")
    elif not is_brief and (suggestion := suggest_emulation(run.plan, run.provenance.population or 0)):
        lines.append(f"speed: {suggestion}")

    key_level = get_protocol_facts(run.plan.protocol).key_level
    if key_level is not None:
        setting, level = key_level
        if level == "toy":
            lines.append(f'warning: with {setting} = "toy" the encryption protects nothing')
    return lines


def _summarize_attacks(run: FinishedRun) -> list[str]:
    """Return what the attacks knew and did, and any reason why withstanding them proves nothing."""
    effect = run.attack_effect
    if effect is None:
        return []
    return [*effect.notes, *(f"warning: {warning}" for warning in effect.warnings)]


def _list_parties_with_tables(run: FinishedRun) -> list[str]:
    return [party for party, result in run.results.items() if isinstance(result, Tabular)]


def _summarize_results(run: FinishedRun, is_brief: bool) -> list[str]:
    """Return the best round and what the parties' result tables say, or a note that nothing was evaluated."""
    metrics = run.metrics
    lines = []
    stops_early = bool(get_protocol_facts(run.plan.protocol).stopping_metric)
    if get_protocol_facts(run.plan.protocol).refits and not is_brief:
        lines.append("scored model: get the one without the held-out rows with --best, or Run.model(best=True)")
    elif "best_round" in metrics and not is_brief and (stops_early or not _is_short(run)):
        lines.append(f"best model: round {metrics['best_round']:.0f}; get it with --best, or Run.model(best=True)")

    parties = _list_parties_with_tables(run)
    for party in parties:
        lines += getattr(run.results[party], "sentences", ())

    was_evaluated = has_split(metrics, "test", "party", "device", "received")
    was_trained = run.params is not None or has_split(metrics, "train")
    was_evaluated |= run.privacy_cost is not None and bool(run.privacy_cost.scores)
    was_evaluated |= run.chat_scores is not None
    if was_trained and not (parties or was_evaluated or run.plan.protocol.driver):  # a driver may evaluate by itself
        lines.append("no model was evaluated: there are no test rows, or evaluation is disabled")
    return lines


def _summarize_baselines(run: FinishedRun) -> list[str]:
    """Return a table that compares the federated model with the baselines on the central test set."""
    if not run.baselines or "guest alone" in run.baselines or (run.gains and _is_short(run)):  # the gains say it
        return []

    # Without a central test set, the parties' metrics cover the same rows only if all parties evaluated.
    metrics = run.metrics
    all_evaluated = metrics.get("party_count") == run.provenance.population
    has_central_test = has_split(metrics, "test")
    split = "party" if all_evaluated and not has_central_test else "test"

    names = list(next(iter(run.baselines.values())))
    federated = {name: metrics.get(f"{split}_{name}", float("nan")) for name in names}
    rows = {"federated": federated, **run.baselines}

    lines = ["on the central test set  " + "".join(f"{name:>10}" for name in names)]
    for label, row in rows.items():
        lines.append(
            f"  {label:<23}" + "".join(f" {format_value(name, row.get(name, float('nan'))):>9}" for name in names)
        )
    if "local only" in rows:
        lines.append("  (here a local model is tested on rows that are not its site's own)")
    return lines


def _describe_traffic(run: FinishedRun) -> str:
    """Return the number and size of the messages."""
    traffic = run.log.traffic()
    sent = total(traffic.values())
    text = f"{format_count(sent.messages, 'message')}, {sent.nbytes / 1e6:,.1f} MB"

    mean_sizes = mean_message_sizes({name: (counts.messages, counts.nbytes) for name, counts in traffic.items()})
    if mean_sizes is not None:
        update_size, model_size = mean_sizes
        text += f"; an update takes {size(update_size)}, the model {size(model_size)}"

    return text + emulation_labels.qualify_traffic(run.secure_sum_emulation)


def _summarize_failures(run: FinishedRun) -> list[str]:
    """Return what went wrong with messages and parties."""
    lines = list(describe_rejections(run.refused))
    if run.failures:
        first = run.failures[0]

        # A client whose program raises misses only that round, so it can fail again in the next.
        n_parties = len({failure.party for failure in run.failures})
        parties = format_count(n_parties, "party", "parties")
        times = f" {len(run.failures):,} times in all" if len(run.failures) > n_parties else ""
        cause = describe_out_of_memory(first.error) if is_out_of_memory(first.error) else first.error
        lines.append(f"{parties} failed{times}; the first, {first.party}: {cause}")
    return lines


def _summarize_files(run: FinishedRun) -> list[str]:
    """Return the paths of the result tables, and that of an unfinished model."""
    if run.folder is None:
        return []

    lines = [f"result of {party}: {result_table.path(run.folder, party)}" for party in _list_parties_with_tables(run)]
    if run.unfinished is not None:
        lines.append(f"unfinished model of round {run.unfinished.round}: {run.folder / model_file.FILE}")
    if (run.folder / result_table.ANSWER_FOLDER).is_dir():
        lines.append(f"tables and figures: {run.folder / result_table.ANSWER_FOLDER}")
    return lines
