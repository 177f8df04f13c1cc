"""Cross-site evaluation: each client trains a local model, and every model is evaluated on every client's test set.

The resulting matrix shows whose data generalizes to whom, which clients a global model could serve, and which
clients are outliers.

Source: Roth et al., "NVIDIA FLARE: Federated Learning from Simulation to Real-World", arXiv 2210.13291, 2022
(cross-site model evaluation).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any, Final, final

import numpy as np

from hansa.aggregation.statistics.agreed_scaling import MomentsTask, ScalingAgreement
from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import SURVIVAL_OPTIONS, Requirements
from hansa.core.learner import Learner, LocalWork, has_local_statistics
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.party import Party, apply_inputs, broadcast, fit_key
from hansa.core.patterns.phase import Arrived, at_least, gather
from hansa.core.patterns.progress import add_notes
from hansa.core.privacy.threat_model import THE_SERVER, SiteOutput, ThreatModel, ThreatStatement
from hansa.core.protocol import (
    OBSERVER,
    Aggregation,
    Numbered,
    Progress,
    Protocol,
    ProtocolFacts,
    Role,
    Withdraw,
    sent_by,
)
from hansa.core.round_notes import make_notes
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import Terms, share_of
from hansa.errors import QuorumNotReached, RunError
from hansa.horizontal.engine.local_training import STATISTICS_STEPS
from hansa.horizontal.engine.scoring import UNWEIGHTED_NOTE
from hansa.learners.evaluation.metric_checks import check_metrics, note_withheld
from hansa.learners.evaluation.metric_distribution import add_total_weight, select_measured
from hansa.learners.evaluation.site_evaluation import SiteEvaluation, flatten_reports, make_evaluation
from hansa.learners.evaluation.site_metrics import (
    add_site_facts,
    describe_site_facts,
    is_unweighted,
    must_pool,
    select_reports,
    summarize_sites,
)
from hansa.learners.evaluation.site_totals import add_open_totals, measure_totals
from hansa.learners.metrics import WITHHELD, own_metrics, split_count, values

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest parties. The server sees each client's locally trained model. So does every other client, without the"
    " owner's name, although it may guess the owner. Such a model can reveal much about its training data.",
    statements=(ThreatStatement("Examples never leave their client.", when=lambda run: not run.runs_submitted_code),),
    reveals=(SiteOutput("models", reader=f"{THE_SERVER} and all sites"),),
)

COMMON = "common"
"""The row label of the global model from an earlier run."""


class TrainAlone(Numbered, frozen=True):
    """The request to train a freshly initialized model on local data only."""

    tag = "hansa.train-alone/1"
    discloses = "nothing: a randomly initialized model"
    content_kind = "control"

    params: Params


class TrainedAlone(Numbered, frozen=True):
    """A client's locally trained model."""

    tag = "hansa.trained-alone/1"
    discloses = "the model that one party trained on its local data only"
    plain_contents = ("a model trained on its rows alone, which the other sites then get",)

    params: Params


class Measure(Numbered, frozen=True):
    """The request to evaluate a model on the client's test set."""

    tag = "hansa.measure/1"
    discloses = (
        "a model that one party trained on its local data only, without the party's name; or an earlier run's model"
    )

    params: Params


class CrossSiteTable(Message, frozen=True):
    """The metrics of every model at every site.

    Args:
        models: the clients that trained the models, and ``"common"`` for the model of an earlier run.
        parties: the clients that evaluated them.
        metrics: by name, shape (models, parties); NaN where a client reported nothing.
    """

    tag = "hansa.cross-site-table/1"
    discloses = "the metrics of each party's model at each party, to the owner of the run"
    holds = "cross-site table"

    models: list[str]
    parties: list[str]
    metrics: dict[str, Tensor]

    def table(self) -> dict[str, Array]:
        """Return a row for each model and party."""
        count = len(self.parties)
        return {
            "model": np.repeat(np.array(self.models), count),
            "party": np.tile(np.array(self.parties), len(self.models)),
            **{name: tensor.array.ravel() for name, tensor in self.metrics.items()},
        }

    def means(self) -> dict[str, float]:
        """Return each metric's mean for local models at their own site, at other sites, and for the global model."""
        # Masks over the table, whose rows are models and whose columns are parties.
        own_site = np.array(self.models)[:, None] == np.array(self.parties)
        is_global = np.broadcast_to(np.array(self.models)[:, None] == COMMON, own_site.shape)
        groups = {"own": own_site, "other": ~own_site & ~is_global, COMMON: is_global}

        result: dict[str, float] = {}
        for name, metric in self.metrics.items():
            for group, mask in groups.items():
                entries = metric.array[mask & np.isfinite(metric.array)]
                if entries.size:
                    result[f"{group}_{name}"] = float(entries.mean())

        return result


@final
@dataclass(frozen=True, kw_only=True)
class CrossSiteEvaluation(Protocol):
    """Cross-site evaluation: each client trains a local model, and every client evaluates all of them on its test set.

    With ``[inputs] model``, the model of an earlier run is evaluated too, as ``"common"``.

    >>> import hansa as hs
    >>> data = hs.data.load("sklearn:iris", standardize="global").partition(hs.data.IID(), parties=3)
    >>> run = hs.simulate(hs.Plan(CrossSiteEvaluation(), hs.learners.Softmax(epochs=5)), data).raise_if_failed()
    >>> run.results["server"].metrics["accuracy"].shape
    (3, 3)

    Args:
        deadline: the timeout in seconds for training, and again for evaluating each model.
        quorum: the minimum fraction of clients that must train and evaluate, in (0, 1].
        local_models: whether the clients train. Without, they only evaluate the model of ``[inputs] model``, or else the
            learner's initial one, and the run also reports the ``party_*`` metrics.
    """

    deadline: float = 600.0
    quorum: float = 1.0
    local_models: bool = True

    def __post_init__(self) -> None:
        coerce_fields(self)
        validation.positive("CrossSiteEvaluation.deadline", self.deadline)
        validation.in_unit("CrossSiteEvaluation.quorum", self.quorum, zero=False)

    uses = frozenset(("learner",))
    compares_sites = True

    def requirements(self) -> Requirements:
        data_options = ("weight", "missing", *SURVIVAL_OPTIONS, "split_by", "inputs.model")
        return Requirements(data_options=data_options, trains_once=True)

    @property
    def agrees_on_scaling(self) -> bool:
        return self.local_models

    def terms(self) -> Terms:
        return Terms(1, self.deadline, cohort=1)

    def facts(self) -> ProtocolFacts:
        return ProtocolFacts(lowest_quorum=self.quorum, trains_once=self.local_models)

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        agreement = ScalingAgreement(self, learner, aggregation)

        async def server(me: Party) -> CrossSiteTable:
            return await _serve(self, agreement, me)

        async def client(me: Party) -> None:
            await _run_client(agreement, me, sends_count=not self.local_models)

        requests = (TrainAlone, Measure) if self.local_models else (Measure,)
        answers: tuple[type[Message], ...] = (SiteEvaluation, Withdraw)
        if self.local_models:
            answers = (TrainedAlone, *answers)

        roles = {
            "server": Role(server, sent_by("client", kinds=answers), starts=True, result=CrossSiteTable),
            "client": Role(
                client, sent_by("server", kinds=requests), invitations=requests, multi_party=True, owns_data=True
            ),
        }
        return agreement.extend_roles(roles)


async def _serve(protocol: CrossSiteEvaluation, agreement: ScalingAgreement, me: Party) -> CrossSiteTable:
    """Run the server's program: collect a model from each client, and have every client evaluate each of them."""
    learner = agreement.learner
    fresh = learner.init(me.rng("init"), agreement.fill(me.data.test))
    inputs = {"model": me.inputs["model"]} if "model" in me.inputs else {}
    common = apply_inputs(me.name, inputs, learner, fresh)
    if not protocol.local_models:
        return await _evaluate_only(protocol, learner, me, common)

    # The local models take their features in the units of the common one.
    common, scaling_notes = await agreement.scale(me, me.roster["client"], common)
    fresh = fresh.with_scaling(common.layout.scaling)

    # A script's model may be known only from the input.
    models = await _collect_local_models(protocol, me, fresh if fresh.size else common)
    if inputs:
        models[COMMON] = common

    # Shuffle with a server secret, so that a model's position does not reveal its owner.
    secret = me.secret("order")
    shuffled_owners = sorted(models, key=lambda owner: blake2b(owner.encode(), key=secret).digest())

    # Each evaluation is a round of messages of its own. The results are keyed by (the model's owner, the site).
    results: dict[tuple[str, str], dict[str, float]] = {}
    received: dict[str, SiteEvaluation] = {}
    for round, owner in enumerate(shuffled_owners, 2):  # training was round 1
        evaluations = await _evaluate_at_sites(protocol, me, models[owner], round)
        for site, evaluation in evaluations.items():
            results[owner, site] = dict(evaluation.metrics)
            if evaluation.has_withheld:
                results[owner, site][WITHHELD] = 1.0

            # A site states its rules only with results, so an answer without any must not replace one with them.
            if site not in received or evaluation.is_pooled_only:
                received[site] = evaluation

    owners = sorted(models, key=lambda owner: (owner == COMMON, owner))  # the global model comes last
    table = _build_table(owners, me.roster["client"], results)
    notes = scaling_notes | describe_site_facts(received.values())
    await me.send(OBSERVER, note_withheld(add_notes(Progress(1, table.means()), make_notes(notes))))
    return _blank_table(table) if must_pool(received.values()) else table


async def _evaluate_only(protocol: CrossSiteEvaluation, learner: Learner, me: Party, model: Params) -> CrossSiteTable:
    """Have every client evaluate one model, and report the scores as a federated evaluation does."""
    scores = select_reports(await _evaluate_at_sites(protocol, me, model, round=1))
    if not scores:
        raise RunError(
            "no party evaluated the model", remedy="give the parties test rows, or let their script evaluate"
        )

    sites = me.roster["client"]
    summary = summarize_sites(scores, len(sites), own_metrics(learner))
    notes = describe_site_facts(scores.values()) | (UNWEIGHTED_NOTE if is_unweighted(scores) else {})
    progress = add_notes(Progress(1, summary.metrics, parties=summary.by_site), make_notes(notes))
    await me.send(OBSERVER, summary.attach(note_withheld(progress, summary.covered_by_scores)))

    results = {(COMMON, site): values(metrics) for site, metrics in select_measured(flatten_reports(scores)).items()}
    table = _build_table([COMMON], sites, results)
    return _blank_table(table) if must_pool(scores.values()) else table


def _blank_table(table: CrossSiteTable) -> CrossSiteTable:
    """Return a table with the same rows and columns, but without values."""
    blanks = {name: Tensor(np.full(metric.shape, np.nan)) for name, metric in table.metrics.items()}
    return CrossSiteTable(table.models, table.parties, blanks)


async def _collect_local_models(protocol: CrossSiteEvaluation, me: Party, fresh: Params) -> dict[str, Params]:
    """Have each client train the model ``fresh`` alone, and return the results by client."""
    clients = me.roster["client"]
    models: dict[str, Params] = {}

    def accept_model(party: str, answer: TrainedAlone) -> str | None:
        if answer.params.layout != fresh.layout:
            return "sent a model with a different layout"
        models[party] = answer.params
        return None

    has_quorum = at_least(share_of(len(clients), protocol.quorum))
    await broadcast(me, clients, TrainAlone(1, fresh))
    deadline = me.now() + protocol.deadline
    arrived = await gather(me, TrainedAlone, clients, round=1, until=deadline, take=accept_model, has_quorum=has_quorum)
    _check_quorum(protocol, me, len(clients), arrived, "trained")
    return models


async def _evaluate_at_sites(
    protocol: CrossSiteEvaluation, me: Party, model: Params, round: int
) -> dict[str, SiteEvaluation]:
    """Have each client evaluate a model on its test set, and return the evaluations by client."""
    clients = me.roster["client"]
    evaluations: dict[str, SiteEvaluation] = {}

    def accept(party: str, answer: SiteEvaluation) -> None:
        evaluations[party] = answer

    has_quorum = at_least(share_of(len(clients), protocol.quorum))
    await broadcast(me, clients, Measure(round, model))
    deadline = me.now() + protocol.deadline
    arrived = await gather(me, SiteEvaluation, clients, round=round, until=deadline, take=accept, has_quorum=has_quorum)
    _check_quorum(protocol, me, len(clients), arrived, "evaluated a model")
    return evaluations


def _check_quorum(protocol: CrossSiteEvaluation, me: Party, count: int, arrived: Arrived, action: str) -> None:
    """Check that the parties that did ``action`` are enough of all ``count`` clients."""
    quorum = share_of(count, protocol.quorum)
    if len(arrived.parties) < quorum:
        raise QuorumNotReached(
            f"{len(arrived.parties)} of {count} parties {action}, and {quorum} are required",
            party=me.name,
            remedy="raise the deadline, lower the quorum, or exclude the unresponsive parties",
            missing={**dict.fromkeys(arrived.silent, ""), **arrived.refused},
        )


def _build_table(
    models: Sequence[str], clients: Sequence[str], results: Mapping[tuple[str, str], Mapping[str, float]]
) -> CrossSiteTable:
    """Arrange the metrics of each (model, site) as one matrix per metric, without the clients that reported none."""
    reporting = {site for _, site in results}
    parties = [party for party in clients if party in reporting]
    names = dict.fromkeys(name for metrics in results.values() for name in metrics)

    matrices = {}
    for name in names:
        rows = []
        for model in models:
            rows.append([results.get((model, party), {}).get(name, np.nan) for party in parties])
        matrices[name] = Tensor(np.array(rows))
    return CrossSiteTable(list(models), parties, matrices)


async def _run_client(agreement: ScalingAgreement, me: Party, sends_count: bool) -> None:
    """Run the client's program: answer one request for moments, or to train or evaluate a model."""
    server, task = await me.recv((MomentsTask, TrainAlone, Measure), within=None)
    if isinstance(task, MomentsTask):
        await agreement.contribute(me, server)
        return

    learner = agreement.learner
    try:
        if isinstance(task, Measure):
            answer = await _evaluate(learner, me, task, sends_count=sends_count)
        else:
            key = fit_key(me, learner, task.round)
            update = await me.compute(learner.fit, task.params, me.data.train, LocalWork(round=1), key)
            answer = TrainedAlone(task.round, task.params + update.delta.array)
    except Exception as error:
        await me.send(server, Withdraw(task.round, type(error).__name__))
        raise

    await me.send(server, answer)


async def _evaluate(learner: Learner, me: Party, task: Measure, *, sends_count: bool) -> Message:
    """Return the client's evaluation of a model. Only one that the server pools has counts and totals."""
    model = await _add_local_statistics(learner, me, task)
    test = me.data.test
    metrics, count = split_count(await me.compute(learner.evaluate, model, test), test)
    if sends_count:
        metrics = add_total_weight(metrics, test)

    released, count = check_metrics(me.data.output_checker, metrics, test, count, declared=own_metrics(learner))
    evaluation = add_site_facts(make_evaluation(task.round, released, count if sends_count else 0), me.data)
    if sends_count:
        evaluation = add_open_totals(evaluation, await measure_totals(me, learner, model, metrics))
    return evaluation


async def _add_local_statistics(learner: Learner, me: Party, task: Measure) -> Params:
    """Return the model to evaluate. If running statistics stay local, it arrives without any, so the client estimates its own."""
    if not (has_local_statistics(learner, task.params) and len(me.data.train)):
        return task.params

    work = LocalWork(steps=STATISTICS_STEPS, lr_scale=0.0, statistics=True)
    update = await me.compute(learner.fit, task.params, me.data.train, work, me.rng("statistics", task.round))
    return task.params + update.delta.array
