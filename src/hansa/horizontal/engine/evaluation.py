"""Model evaluation: centralized on the server's test set, and federated on the clients' test sets."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Final, Protocol, final

import numpy as np
from msgspec.structs import replace

from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.assessment import Assessment
from hansa.core.capabilities import Requirements
from hansa.core.codes import Code
from hansa.core.examples import Examples, LocalData, Shard
from hansa.core.held_out import HeldOut
from hansa.core.learner import BatchLearner, Learner, get_full_model, get_learner_note, has_local_statistics
from hansa.core.learner.script_reports import (
    PREFIX,
    RECEIVED,
    UNCOUNTED,
    RunsScripts,
    do_frozen_weights_differ,
    runs_scripts,
)
from hansa.core.metric_names import (
    SPREAD_STATISTICS,
    MetricName,
    get_split,
    has_split,
    parse_metric_name,
    select_split,
    strip_split,
)
from hansa.core.model.scaling import FLEET_SCALING_REMEDY, Scaling
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.patterns.progress import (
    add_notes,
    attach_assessments,
    attach_codes,
    attach_counts,
    drop_hidden_spread,
    pack_sums,
)
from hansa.core.protocol import MAX_LISTED_PARTIES, OBSERVER, Aggregation, EvaluationFacts, Progress, Verdict
from hansa.core.protocol import Protocol as FederatedProtocol
from hansa.core.round_notes import Topic, make_notes
from hansa.core.stated_settings import RecordsSettings
from hansa.core.tensor import Tensor
from hansa.core.terms import PartyCount
from hansa.core.update import Credit
from hansa.errors import ConfigError, RunError, nearest
from hansa.horizontal.engine.early_stopping import Best, EarlyStopping, describe_assumed_direction
from hansa.horizontal.engine.encoded_buffers import describe_encoded_buffers
from hansa.horizontal.engine.finishing import finish_scripts
from hansa.horizontal.engine.local_baselines import PersonalizationBaselines, share_warm_start
from hansa.horizontal.engine.sampling import Uniform
from hansa.horizontal.engine.scoring import UNWEIGHTED_NOTE
from hansa.horizontal.engine.scoring import EvaluateTask as EvaluateTask  # noqa: PLC0414 - also imported from here
from hansa.learners.evaluation.metric_checks import check_metrics, note_withheld
from hansa.learners.evaluation.metric_distribution import pool_sums
from hansa.learners.evaluation.pooled_roc import pool_counts
from hansa.learners.metric_direction import DIRECTION_TOPIC
from hansa.learners.metrics import Metric, own_metrics, split_count, values

if TYPE_CHECKING:
    from hansa.horizontal.engine.party_metrics import PartyMetrics

MAX_FEATURE_SCALE: Final = 20.0
"""The mean absolute feature value above which a run warns. Standardized features have about 1, pixels at most 16."""


@final
@dataclass(frozen=True)
class Evaluation(RecordsSettings):
    """The evaluation schedule. An enabled evaluation always runs after the last round too.

    Args:
        every: the interval of centralized evaluation, in rounds; 0 disables it.
        parties: the number of clients sampled for federated evaluation; 0 disables it.
        parties_every: the interval of federated evaluation, in rounds; 0 runs it only after the last round.
        held_out_clients: the number of clients held out from training. They evaluate with the others, reported as
            ``party_unseen_*``, after personalizing the model as a new client would. Privacy accounting then assumes no
            amplification by sampling.
        keep_best: whether the server stores the best model as well as the latest, at the cost of a second copy in
            memory.
        compare: baseline models that the clients also evaluate; None for none.
        folds: the number of folds of a cross-validation, which replace the clients' own train/test split; None keeps it.
        fold: the fold of each client's rows that is held out, from 0 to ``folds - 1``.
        held_out_site: a client that does not train, and evaluates the global model on all its rows, reported as
            ``party_unseen_*``. The others train on all their rows.
        pool_scores: whether the clients pool their test scores for an AUC or R², even if the learner's metrics list neither.
    """

    every: int = 1
    parties: PartyCount = 100
    parties_every: int = 0
    held_out_clients: PartyCount = 0
    keep_best: bool = True
    compare: PersonalizationBaselines | None = None
    folds: int | None = field(default=None, kw_only=True)
    fold: int = field(default=0, kw_only=True)
    held_out_site: str = field(default="", kw_only=True)
    pool_scores: bool = field(default=False, kw_only=True)

    def __post_init__(self) -> None:
        coerce_fields(self)
        for name in ("every", "parties", "parties_every", "held_out_clients"):
            value = getattr(self, name)
            if value < 0:
                raise ConfigError(f"Evaluation: {name} must not be negative, not {value}")

        if self.folds is not None:
            validation.count("Evaluation.folds", self.folds, least=2)
        if not 0 <= self.fold < (self.folds or 1):
            raise ConfigError(f"Evaluation.fold must be from 0 to folds - 1, not {self.fold}; set folds above it")
        if self.held_out_site and (self.folds or self.held_out_clients or self.compare):
            raise ConfigError("Evaluation.held_out_site excludes folds, held_out_clients and compare; remove them")
        if self.folds and self.held_out_clients:
            raise ConfigError("Evaluation.folds excludes held_out_clients; remove one of them")

    @property
    def held_out(self) -> HeldOut | None:
        """The fold or the client that replaces the clients' own test rows, if any."""
        if self.folds is None and not self.held_out_site:
            return None
        return HeldOut(self.folds or 0, self.fold, self.held_out_site)

    @property
    def n_held_out(self) -> int:
        """The number of clients that do not train."""
        return 1 if self.held_out_site else self.held_out_clients

    def requirements(self) -> Requirements:
        """Return what the clients' baselines need, if there are any."""
        return Requirements() if self.compare is None else self.compare.requirements()

    def facts(self) -> EvaluationFacts:
        """Return the record that a protocol with these settings declares."""
        asks_for_more = self.parties and (self.parties_every or self.compare)
        return EvaluationFacts(
            held_out=self.held_out,
            n_held_out=self.n_held_out,
            asks_parties=self.parties > 0,
            needs_party_metrics=bool(self.held_out_clients or asks_for_more),
            compares_local_models=self.compare is not None,
            finetuning=None if self.compare is None else self.compare.finetuning,
            pools_scores=self.pool_scores and self.parties + self.n_held_out > 0,
        )

    def divided(self, me: Party, clients: Sequence[str]) -> tuple[Sequence[str], Sequence[str]]:
        """Split the clients into training and held-out ones, identically in every round.

        Raises:
            ConfigError: no party would be left to train, or the held-out site is not among the clients.
        """
        site = self.held_out_site
        if site:
            if site not in clients or len(clients) < 2:
                raise ConfigError(
                    f"Evaluation.held_out_site must be one of at least two clients, not '{site}'; {nearest(site, clients)}"
                )
            return [name for name in clients if name != site], [site]

        if not self.held_out_clients:
            return clients, ()
        if self.held_out_clients >= len(clients):
            raise ConfigError(
                f"Evaluation: {self.held_out_clients} unseen sites of {len(clients)} leave none to train; lower held_out_clients"
            )

        unseen = frozenset(Uniform().draw(me.rng("unseen"), clients, self.held_out_clients))
        training = [name for name in clients if name not in unseen]
        held_out = [name for name in clients if name in unseen]
        return training, held_out

    def central_due(self, round: int, last: bool) -> bool:
        """Return whether centralized evaluation is due after ``round``."""
        return self.every > 0 and (last or round % self.every == 0)

    def holding(self, best: Best, params: Params) -> Best:
        """Return ``best`` with its model, before a round changes ``params``."""
        return best.holding(params) if self.keep_best else best

    def stores_best(self, rounds: int, has_test_set: bool) -> bool:
        """Return whether the server may keep an earlier round's model beside the latest."""
        has_early_central = has_test_set and 0 < self.every < rounds
        has_early_federated = self.parties > 0 and 0 < self.parties_every < rounds
        return self.keep_best and (has_early_central or has_early_federated)

    def parties_due(self, round: int, last: bool) -> bool:
        """Return whether federated evaluation is due after ``round``."""
        has_evaluators = self.parties + self.n_held_out > 0
        is_scheduled = self.parties_every > 0 and round % self.parties_every == 0
        return has_evaluators and (last or is_scheduled)


class MonitorSettings(Protocol):
    """A protocol's settings for evaluation and early stopping."""

    @property
    def evaluation(self) -> Evaluation:
        """When the model is evaluated, and on what."""
        ...

    @property
    def stop(self) -> EarlyStopping:
        """When to end early."""
        ...

    @property
    def deadline(self) -> float:
        """Seconds that the parties have to evaluate."""
        ...


def check_stop(
    settings: MonitorSettings, learner: Learner, metrics: Collection[str], tested: Callable[[], bool]
) -> None:
    """Reject an early stopping rule whose metric the run does not report regularly.

    Args:
        settings: the stopping rule and the evaluation schedule.
        learner: defines the metrics.
        metrics: the names of the learner's metrics.
        tested: returns whether the server evaluates the model on a test set.

    Raises:
        ConfigError: the rule could never trigger; the message says why.
    """
    evaluation = settings.evaluation
    rule = settings.stop
    if not rule.ends:
        return

    central = tested()
    reported: set[str] = set()
    if central and evaluation.every:
        reported.update(f"test_{name}" for name in metrics)
    if evaluation.parties and evaluation.parties_every:
        reported.update(f"party_{name}" for name in metrics)
        for statistic in SPREAD_STATISTICS:
            reported.update(str(MetricName("party", name, statistic)) for name in metrics)

    split = get_split(rule.metric)
    if isinstance(learner, RunsScripts) and split == "received":  # only the first updates can tell
        reported.add(rule.metric)

    reason = ""
    if split == "test" and not central:
        reason = (
            "the server has no test rows: keep or give it some; where sites have their own, watch party_accuracy with"
            " evaluation.parties_every = 1"
        )
    elif split == "test" and not evaluation.every:
        reason = "set evaluation.every to 1"
    elif split == "party" and not evaluation.parties_every:
        reason = "the sites evaluate after the last round only: set evaluation.parties_every to 1"

    rule.check(reported, own_metrics(learner), reason)


def _check_stop_in_secure_sum(rule: EarlyStopping) -> None:
    """Reject an early stopping rule whose metric would travel with the updates, because a secure sum carries only the loss."""
    if rule.ends and get_split(rule.metric) in ("train", "received") and rule.metric != "train_loss":
        raise ConfigError(
            f"EarlyStopping: a secure sum does not carry '{rule.metric}', so the run would never stop; watch train_loss"
            " or a party_ metric with evaluation.parties_every = 1, or state the aggregation 'mean', which shows the server each update"
        )


def make_best_model_getter(settings: MonitorSettings, learner: Learner) -> Callable[[Any, Examples], Params | None]:
    """Return the function with which a runtime extracts the best model from a server's checkpoint."""

    def best(state: Any, example: Examples) -> Params | None:
        record: Best = state.best
        is_current = record.round == state.round
        if record.value is None or not (settings.evaluation.keep_best or is_current):
            return None

        if record.model is None:
            return get_full_model(learner, state.params, example)
        if not record.model.size:  # an empty model means that it was not kept
            return None
        return get_full_model(learner, record.model, example)

    return best


async def report(
    settings: MonitorSettings,
    learner: Learner,
    me: Party,
    round: int,
    params: Params,
    best: Best,
    metrics: Mapping[str, float],
    notes: Mapping[str, str],
    last: bool,
    busy: Collection[str] = (),
    verdicts: Mapping[str, Verdict] | None = None,
    partial: bool = False,
    shared: Mapping[str, Tensor] | None = None,
    invited: Mapping[str, str] | None = None,
    credits: Mapping[str, Credit] | None = None,
    *,
    verdict_codes: Mapping[str, Code] | None = None,
    received: Params | None = None,
    aggregation: Aggregation[Any, Any] | None = None,
    deflates: bool = False,
    min_people: int = 0,
    follows_held_out_loss: bool = False,
    assess_privately: Callable[[], Awaitable[Assessment]] | None = None,
    has_budget: bool = False,
) -> Best:
    """Run the evaluations that are due, report the round to the observer, and return the best result so far.

    Args:
        settings: the evaluation schedule and the stopping rule.
        learner: evaluates the model.
        me: the server; its test examples are the central test set.
        round: the round that has just ended.
        params: the global model after it.
        best: the best result before it, with its model.
        metrics: additional metrics to report.
        notes: problems of individual clients, by name.
        last: whether this is the last round.
        busy: clients that are still training and are not asked to evaluate.
        verdicts, credits: per contributor, from the robust aggregator and from contribution valuation.
        partial: whether the model has personal layers, so that only clients can evaluate it.
        shared: the broadcast state that clients need to build their personalized models.
        invited: the invited clients, each with the reason why its update was not aggregated; omitted from the report if
            there are too many.
        verdict_codes: the code of a verdict's reason, for each contributor whose reason has one.
        received: the model from which all of the round's clients started, if the best model may follow their scores of it.
        aggregation: the clients' aggregation, whose secure sum also adds up their metrics.
        deflates: whether the model is worth compressing for the clients.
        min_people: the fewest people behind a total of the clients' scores that involves an outcome; 0 for no such rule.
        follows_held_out_loss: whether the protocol itself ends by the loss on the clients' held-out rows.
        assess_privately: runs the evaluation that a privacy budget allows after the last round.
        has_budget: whether the run has a privacy budget.

    Raises:
        ConfigError: the stopping rule could never trigger.
        RunError: the clients' scripts have different frozen weights.
    """
    evaluation = settings.evaluation
    rule = settings.stop
    metric_defs = own_metrics(learner)
    metrics = dict(metrics)
    notes = dict(notes)
    if runs_scripts(type(learner)):
        metrics, script_notes = _read_script_reports(metrics, is_robust=bool(verdicts))
        notes |= script_notes

    is_initial = round == 0
    if is_initial:
        if evaluation.compare is not None:
            evaluation.compare.check(partial or has_local_statistics(learner, params))
        if evaluation.held_out_site and (partial or has_local_statistics(learner, params)):
            raise ConfigError(
                "Evaluation.held_out_site needs a complete global model, but parts of this one stay with the sites;"
                " use held_out_clients, which fit those parts first"
            )
        notes |= _collect_warnings(settings, learner, me.data, params)
    if params.layout.encoded:
        notes |= describe_encoded_buffers(me, params, aggregation, is_initial)

    # Centralized evaluation needs a test set and a complete model.
    has_test_set = len(me.data.test) > 0
    tested = has_test_set and not partial and not has_local_statistics(learner, params)
    if evaluation.central_due(round, last):
        if tested:
            measured = await me.compute(learner.evaluate, params, me.data.test)
            central, count = split_count(measured, me.data.test)
            checker = me.data.output_checker  # the server has one if it is a node
            released, _ = check_metrics(checker, central, me.data.test, count, declared=metric_defs)
            metrics |= {f"test_{name}": value for name, value in values(released).items()}
        elif has_test_set and is_initial:
            local_part = "layers of the model" if partial else "the running statistics"
            notes["central test set"] = f"not evaluated, because {local_part} stay with the sites"

    # The first evaluation shows which metrics there are, so only now can the stopping rule be checked.
    if is_initial:
        # Without a central test set, only the clients know the metric names.
        names = {strip_split(name, "test") for name in metrics} or {strip_split(rule.metric, "party")}
        check_stop(settings, learner, names, lambda: tested)
        if aggregation is not None and aggregation.is_secure:
            _check_stop_in_secure_sum(rule)
        best = rule.begun(metrics, metric_defs)

    has_updates = "train_loss" in metrics or has_split(metrics, "received")
    watches_updates = rule.ends and get_split(rule.metric) in ("train", "received")
    if watches_updates and has_updates and rule.metric not in metrics:
        raise ConfigError(f"EarlyStopping: the sites do not report '{rule.metric}'; {nearest(rule.metric, metrics)}")
    if watches_updates and has_updates and get_split(rule.metric) == "received" and received is None:
        raise ConfigError(
            f"EarlyStopping: under this protocol, '{rule.metric}' is not the score of one common model;"
            " watch a party_ metric with evaluation.parties_every = 1"
        )

    from hansa.horizontal.engine.party_metrics import PartyMetrics, evaluate_parties  # reading a plan needs neither

    # Federated evaluation also runs if the central result stops the run early, and may itself change the best result.
    evaluated = PartyMetrics()
    sums: dict[str, float] = {}
    new_best = _update_best(settings, metric_defs, best, round, metrics, received, last)
    if evaluation.parties_due(round, last or rule.reached(new_best)):
        task = EvaluateTask(round, params, dict(shared or {}) | share_warm_start(evaluation.compare, learner, me))
        trained, unseen = evaluation.divided(me, me.roster["client"])
        if evaluation.folds and last:  # a fold needs all parties, so the server waits for those that still train
            busy = ()
        chosen = _sample_parties(evaluation, me, round, trained, busy)
        evaluated, run_notes = await evaluate_parties(
            me,
            task,
            chosen,
            unseen,
            settings.deadline,
            aggregation,
            metric_defs,
            deflates=deflates,
            min_people=min_people,
        )
        n_expected = len(unseen or trained)
        if evaluation.held_out is not None and evaluated.n_reporting < n_expected:
            notes["held-out rows"] = f"the metrics cover {evaluated.n_reporting} of {n_expected} sites"

        metrics |= evaluated.metrics
        notes |= evaluated.notes
        sums = _select_sums(evaluation, evaluated)

        monitored = dict(metrics)
        if evaluated.is_pooled and rule.metric in metrics.keys() - drop_hidden_spread(metrics).keys():
            pooled_name = str(parse_metric_name(rule.metric).with_statistic(""))
            monitored[rule.metric] = metrics.get(pooled_name, metrics[rule.metric])
            run_notes["early stopping"] = f"it followed {pooled_name}, because {rule.metric} needs per_site_output"
        if rule.metric in evaluated.spoiled:
            monitored[rule.metric] = evaluated.spoiled[rule.metric]
            run_notes["early stopping"] = f"it followed the mean of the sites' own {rule.metric}"

        new_best = _update_best(settings, metric_defs, best, round, monitored, received, last)
        if last or rule.reached(new_best):
            notes |= run_notes

    is_first_score = best.value is None and new_best.value is not None
    if is_first_score and (assumption := describe_assumed_direction(rule, new_best, metric_defs)):
        notes[DIRECTION_TOPIC] = assumption

    if last or rule.reached(new_best):
        if new_best.value is not None:
            metrics["best_round"] = float(new_best.round)
        if evaluation.parties and not has_split(metrics, "test", "party", "received"):
            notes["evaluation"] = (
                "nothing was measured: the server has no test rows, and no site gave metrics of its own"
            )
        notes |= await finish_scripts(learner, me, round, params, settings.deadline, has_budget=has_budget)

    progress = Progress(
        round=round,
        metrics=metrics | sums,
        parties=evaluated.parties,
        verdicts=dict(verdicts or {}),
        invited=_limit_invited(invited or {}),
        model=hash_model(params),
        credits=dict(credits or {}),
    )
    progress = add_notes(progress, make_notes(notes))
    progress = note_withheld(progress, evaluated.covered_by_scores)
    if not evaluated.scores:
        progress = attach_counts(progress, pool_counts(evaluated.trained))
    elif last or rule.reached(new_best):
        progress = attach_assessments(progress, _list_assessments(settings, evaluated, round, follows_held_out_loss))
    if last and assess_privately is not None:
        progress = attach_assessments(progress, [replace(await assess_privately(), round=round)])
    progress = attach_codes(progress, verdict_codes or {})
    await me.send(OBSERVER, progress)

    # The current model is not stored a second time as the best one.
    if new_best.model is params:
        return replace(new_best, model=None)
    return new_best


def _read_script_reports(metrics: Mapping[str, float], is_robust: bool) -> tuple[dict[str, float], dict[str, str]]:
    """Turn what scripts have reported beside their training metrics into ``received_*`` metrics and notes.

    Raises:
        RunError: their frozen weights differ. Under a robust rule this is a note, because no single client may end the run.
    """
    reports = {name: value for name, value in select_split(metrics, "train").items() if name.startswith(PREFIX)}
    notes = dict(UNWEIGHTED_NOTE) if UNCOUNTED in reports else {}
    if do_frozen_weights_differ(reports):
        problem = "the sites' scripts have different frozen weights, so their updates do not fit together"
        if not is_robust:
            raise RunError(
                problem,
                remedy="load the same pretrained weights everywhere, or build them from one seed. If each site is meant"
                " to have its own, give them the role 'constant' in the learner's roles",
            )
        notes[Topic.FROZEN_WEIGHTS] = problem

    others = {name: value for name, value in metrics.items() if strip_split(name, "train") not in reports}
    received = {name.removeprefix(PREFIX): value for name, value in reports.items() if name.startswith(RECEIVED)}
    return others | received, notes


def _update_best(
    settings: MonitorSettings,
    metric_defs: Mapping[str, Metric],
    best: Best,
    round: int,
    metrics: Mapping[str, float],
    received: Params | None,
    last: bool,
) -> Best:
    """Return ``best`` after a round's metrics. The arguments are as for :func:`report`."""
    rule = settings.stop
    if best.value is None and not rule.ends:  # the clients' metrics are known only once their first scores arrive
        splits = []
        if settings.evaluation.parties_every:
            splits.append("party")
        if received is not None:
            splits.append("received")

        regular = [name for name in metrics if get_split(name) in splits]
        if regular and best.metric not in metrics.keys() - set(regular):
            best = rule.begun(regular, metric_defs)

    # An FLModel's metrics are reported both as train_* and as received_*.
    monitored = best.metric or rule.metric
    stem = strip_split(monitored, "train", "received")
    scores_received = f"received_{stem}" in metrics and metrics[f"received_{stem}"] == metrics.get(monitored)
    if not scores_received:
        return rule.updated(best, round, metrics)
    if received is None:
        return best if get_split(monitored) == "received" else rule.updated(best, round, metrics)

    # These are scores of the previous round's model.
    best = settings.evaluation.holding(rule.updated(best, round - 1, metrics), received)

    # No client receives the last model for training, so the final evaluation gives its score.
    if last and f"party_{stem}" in metrics:
        with_last = rule.updated(best, round, {monitored: metrics[f"party_{stem}"]})
        if with_last.round == round:
            return with_last
    return best


def _collect_warnings(settings: MonitorSettings, learner: Learner, data: Shard, params: Params) -> dict[str, str]:
    """Return warnings for the run's owner before training starts, by topic."""
    warnings = {"training": get_learner_note(learner, params, data.test)}
    column = _find_unscaled_column(learner, data, params)
    if column:
        remedy = "standardize=party in the data's source brings all columns to one scale"
        if isinstance(settings, FederatedProtocol) and settings.terms().has_devices:
            remedy = FLEET_SCALING_REMEDY
        warnings["data"] = f"{column} has large values, with which training by gradients may learn nothing; {remedy}"

    return {topic: text for topic, text in warnings.items() if text}


def _find_unscaled_column(learner: Learner, data: Shard, params: Params) -> str:
    """Return the name of the largest tabular feature if it is too large for gradient descent, else ``""``."""
    if isinstance(data.test, LocalData):
        return ""

    x = data.test.subset(np.arange(min(len(data.test), 1000))).x
    if not len(x) or x.ndim != 2 or x.dtype.kind != "f" or not isinstance(learner, BatchLearner):  # trees need no scale
        return ""

    if params.layout.scaling:  # the model standardizes its own inputs
        x = Scaling.of(params).apply(x, x.dtype)

    sizes = np.abs(x).mean(axis=0)
    column = int(sizes.argmax())
    if not sizes[column] > MAX_FEATURE_SCALE:
        return ""
    if data.features:
        return f"column '{data.features[column]}'"

    return f"column {column} of the features"


def _limit_invited(invited: Mapping[str, str]) -> dict[str, str]:
    """Return the invited clients, or nothing if there are too many for a report."""
    return dict(invited) if len(invited) <= MAX_LISTED_PARTIES else {}


def hash_model(params: Params) -> str:
    """Return the hex SHA-256 digest of a model's parameters."""
    return sha256(params.tensor.stored.data.cast("B")).hexdigest()


def _list_assessments(
    settings: MonitorSettings, evaluated: PartyMetrics, round: int, follows_held_out_loss: bool
) -> list[Assessment]:
    """Return the assessments of the final evaluation, with what only the protocol knows of their rows."""
    rule = settings.stop
    watched = ""
    if rule.ends and get_split(rule.metric) in ("party", "received"):
        watched = "unseen" if parse_metric_name(rule.metric).is_unseen else "parties"

    return [
        replace(
            scores.assessment,
            round=round,
            is_held_out=not settings.evaluation.held_out_site,
            chose_stopping_round=follows_held_out_loss or source == watched,
        )
        for source, scores in evaluated.scores.items()
    ]


def _select_sums(evaluation: Evaluation, evaluated: PartyMetrics) -> dict[str, float]:
    """Return the summed sufficient statistics that the run's owner needs, as entries of a report's metrics.

    Those of ``calibration_error`` are the calibration table. A cross-validation needs all, to pool the metrics of its runs.
    """
    pooled = pool_sums(evaluated.unseen if evaluation.held_out_site else evaluated.trained)
    scores = evaluated.scores.get("unseen" if evaluation.held_out_site else "parties")
    if scores is not None:
        pooled = scores.replace_sums(pooled, is_fold=evaluation.held_out is not None)

    if evaluation.held_out is None:
        needed = ("calibration_error", "examples") if evaluated.is_pooled else ("calibration_error",)
        pooled = {name: sums for name, sums in pooled.items() if name in needed}
    return pack_sums(pooled)


def _sample_parties(
    evaluation: Evaluation, me: Party, round: int, clients: Sequence[str], busy: Collection[str]
) -> list[str]:
    """Return the sample of the idle ``clients`` that evaluates after a round."""
    # Drawing as many more as are busy leaves enough idle clients in the sample.
    count = min(evaluation.parties, len(clients))
    if evaluation.held_out_site:  # the others have no test rows
        count = 0
    chosen = Uniform().draw(me.rng("evaluate", round), clients, min(count + len(busy), len(clients)))
    if busy:
        idle = [name for name in chosen if name not in busy]
        chosen = Uniform().draw(me.rng("evaluate-idle", round), idle, count)

    return chosen
