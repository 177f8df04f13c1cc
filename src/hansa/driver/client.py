"""A party's side of a driver's run: check each call against the plan, and then answer it.

Training and queries are answered by the client programs of their own protocols, so a node's aggregation stages, output
checker and privacy budget apply to them as in any other run.
"""

from __future__ import annotations

from functools import partial
from hashlib import sha256
from typing import Any, Final, NoReturn

import numpy as np
from msgspec.structs import replace

from hansa.aggregation.compression.downlink import hash_model
from hansa.aggregation.statistics.exact_sum import make_summation
from hansa.analytics.rounds.messages import Question
from hansa.core.learner import Learner
from hansa.core.learner.script_reports import RunsScripts
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.patterns.nested_party import NestedParty
from hansa.core.protocol import Role, Withdraw, sent_by
from hansa.core.update import Update
from hansa.driver.limits import DEFAULT_CLIP_NORM, Limits
from hansa.driver.local_settings import LocalSettings, decode_settings
from hansa.driver.messages import ClientState, EvaluateCall, HeldMetrics, MetricNames, PartyMetrics, SumMetrics
from hansa.driver.metric_sums import TOTAL, bind_to_call, contribute_metrics
from hansa.errors import ConfigError, MessageRefused
from hansa.horizontal.engine import client as engine
from hansa.horizontal.engine.algorithm import Algorithm, ClientRound, Slots, fedavg_step
from hansa.horizontal.engine.client import TrainTask
from hansa.horizontal.engine.client_evaluation import compute_scores, finish_script
from hansa.horizontal.engine.evaluation import EvaluateTask
from hansa.horizontal.engine.local_training import add_local_tensors
from hansa.horizontal.engine.party_state import PartyState
from hansa.learners.evaluation.metric_checks import (
    NO_METRICS,
    add_count,
    release_training_metrics,
)

SETTINGS: Final = "settings"
"""The key of the encoded settings in a task's broadcast state, to which secure aggregation binds its masks."""


def make_client_role(limits: Limits) -> Role:
    """Return the role of the parties with data. It accepts only the kinds of call that the plan allows."""
    invitations: list[type[Message]] = []
    if limits.train_numbers:
        invitations.append(TrainTask)
    if limits.evaluation_numbers:
        invitations.append(EvaluateCall)
    if limits.visibility == "sums" and (limits.evaluation_numbers or limits.train_metrics_numbers):
        invitations.append(SumMetrics)
    if limits.analyses:
        invitations.append(Question)
    if isinstance(limits.learner, RunsScripts):  # this task only brings the final model
        invitations.append(EvaluateTask)

    return Role(
        partial(_answer_call, limits, tuple(invitations)),
        sent_by("server", kinds=(*invitations, *limits.aggregation.answers)),
        invitations=tuple(invitations),
        multi_party=True,
        owns_data=True,
        verifies_signatures_of=("client",) if limits.aggregation.signed else (),
        saves=ClientState,
        row_dependence="state" if limits.analyses else "none",  # the answers must all describe the same rows
    )


def make_algorithm(learner: Learner, **hooks: Any) -> Algorithm:
    """Return the algorithm of a driver's rounds, which is FedAvg. The driver takes any other server step itself."""
    return add_local_tensors(Algorithm(fedavg_step, **hooks), learner)


async def claim_number(
    me: Party, server: str, kind: str, number: int, allowed: range, digest: bytes | None, *, may_restart: bool = False
) -> bool:
    """Record that this party answers a wire number. Return False if it must ignore the call as a duplicate or as stale.

    A new attempt at the run may take up the last call, whose reply may have been lost. The submitter can resume a run any
    number of times, so that call must be unchanged. Otherwise every attempt would add a call to those of the plan.

    Args:
        me, server: this party, and the sender of the call.
        kind: the kind of call, whose numbers must increase.
        number, allowed: the call's number, and those that the plan allows for this kind.
        digest: identifies what the call asks; None if not even a new attempt may repeat it.
        may_restart: whether a new attempt may repeat all calls of this kind, and not only the last.

    Raises:
        MessageRefused: the plan does not allow the number, or the party has answered another call under it.
    """
    if number not in allowed:
        await _refuse(me, server, number, f"the driver makes more {kind} calls than the plan's {len(allowed)}")

    state = _get_state(me)
    last_number, agreement = state.answered.get(kind, (0, me.agreement))
    earlier_digest = state.repeatable.get(f"{kind} {number}")
    is_taken_up = agreement != me.agreement and earlier_digest is not None
    if number <= last_number and not is_taken_up:
        return False

    if earlier_digest not in (None, digest):
        reason = f"the resumed driver has changed a {kind} call that this party has answered; submit a new run"
        await _refuse(me, server, number, reason)

    repeatable = dict(state.repeatable)
    if not may_restart:
        repeatable.pop(f"{kind} {last_number}", None)
    if digest is not None:
        repeatable[f"{kind} {number}"] = digest

    answered = {**state.answered, kind: (number, me.agreement)}
    await me.save(replace(state, answered=answered, repeatable=repeatable))
    return True


def _digest_call(model: Params, settings: bytes) -> bytes:
    """Return the digest of what the driver chooses in a training or an evaluation."""
    return sha256(hash_model(model) + settings).digest()


async def _answer_call(limits: Limits, invitations: Any, me: Party) -> None:
    """Answer one call. The runtime starts this program again for each."""
    server, call = await me.recv(invitations, within=None)
    if isinstance(call, TrainTask):
        await _train(limits, me, server, call)
    elif isinstance(call, EvaluateCall):
        await _evaluate(limits, me, server, call)
    elif isinstance(call, EvaluateTask):
        await _finish_script(limits, me, server, call)
    elif isinstance(call, SumMetrics):
        await _sum_metrics(limits, me, server, call)
    else:
        await _answer_question(limits, me, server, call)


async def _train(limits: Limits, me: Party, server: str, task: TrainTask) -> None:
    """Train the driver's model, and contribute the update through the plan's aggregation."""
    encoded = task.shared[SETTINGS].array.tobytes() if SETTINGS in task.shared else b"{}"

    # Epsilon counts one release for each round, so under DP not even a new attempt may repeat one.
    digest = None if limits.is_private else _digest_call(task.params, encoded)
    if not await claim_number(me, server, "train", task.round, limits.train_numbers, digest):
        return

    if limits.aggregation.is_secure and me.name not in limits.list_turn(me.roster["client"], task.round):
        await _refuse(me, server, task.round, f"this party is not in the plan's cohort of round {task.round}")

    settings = await _read_settings(limits, me, server, task.round, encoded, is_training=True)
    metrics = add_count(NO_METRICS, 0)

    def report(local: ClientRound, update: Update) -> tuple[Update, Slots]:
        nonlocal metrics

        # The engine checks the update's metrics only after this hook, and these leave in a sum of their own.
        released = release_training_metrics(me.data.output_checker, update, me.data.train)
        metrics = add_count(released, update.weight)

        if limits.has_default_bound:
            _require_unclipped(update, local.params)
        if (
            limits.sums_train_metrics
        ):  # the update's sum would reveal the loss a second time, perhaps with other weights
            update = replace(update, scalars={})
        if limits.weights == "uniform":
            update = replace(update, weight=1.0)
        return update, local.client_state

    async def save(training: PartyState) -> None:
        await me.save(replace(_get_state(me), training=training))

    learner = settings.configure(limits.learner)
    algorithm = make_algorithm(learner, work=lambda local: settings.make_work(local.round), report=report)
    role = engine.make_client_role(algorithm, learner, limits.aggregation, limits.allowance)
    await role.program(NestedParty(me, invitation=(server, task), saved=_get_state(me).training, on_save=save))

    if limits.sums_train_metrics:
        number = limits.train_metrics_numbers[task.round - 1]
        await _hold_metrics(me, server, HeldMetrics(number, metrics, bind_to_call(replace(task, counted=0))))


def _require_unclipped(update: Update, model: Params) -> None:
    """Reject an update that the default bound would shorten. The driver could not tell that from the sum."""
    if np.linalg.norm(update.delta.array[: model.layout.trained]) > DEFAULT_CLIP_NORM:
        raise ConfigError(
            f"the update's L2 norm exceeds {DEFAULT_CLIP_NORM:g}, the default bound of a secure sum; give the plan the"
            " aggregation stages clip, with a clip_norm of your own, and secure_sum"
        )


async def _evaluate(limits: Limits, me: Party, server: str, call: EvaluateCall) -> None:
    """Evaluate the driver's model, and send the metrics that the output checker releases, or hold them for a sum."""
    digest = _digest_call(call.params, call.settings)
    if not await claim_number(me, server, "evaluate", call.round, limits.evaluation_numbers, digest):
        return

    settings = await _read_settings(limits, me, server, call.round, call.settings, is_training=False)
    learner = settings.configure(limits.learner)
    nested = NestedParty(me, saved=_get_state(me).training)
    try:
        task = EvaluateTask(call.after_round, call.params)
        scores = await compute_scores(make_algorithm(learner), learner, None, nested, task)
    except Exception as error:
        await me.send(server, Withdraw(call.round, type(error).__name__))
        raise

    metrics = scores.flatten()
    if limits.shows_replies:
        await me.send(server, PartyMetrics(call.round, metrics))
    else:
        await _hold_metrics(me, server, HeldMetrics(call.round, metrics, bind_to_call(call)))


async def _finish_script(limits: Limits, me: Party, server: str, task: EvaluateTask) -> None:
    """Give the party's script the driver's final model, once. The answer is a constant, so it releases nothing."""
    if await claim_number(me, server, "finish", 1, range(1, 2), _digest_call(task.params, b"")):
        nested = NestedParty(me, saved=_get_state(me).training)
        await finish_script(make_algorithm(limits.learner), limits.learner, nested, server, task, reports=False)


async def _hold_metrics(me: Party, server: str, held: HeldMetrics) -> None:
    await me.save(replace(_get_state(me), held=held))
    await me.send(server, MetricNames(held.round, sorted(held.metrics)))


async def _sum_metrics(limits: Limits, me: Party, server: str, request: SumMetrics) -> None:
    """Contribute the held metrics, once: two sums over different parties would reveal their difference."""
    held = _get_state(me).held
    if held is None or held.round != request.round:
        return

    is_training = request.round in limits.train_metrics_numbers
    kind = "train metrics" if is_training else "evaluation metrics"
    numbers = limits.train_metrics_numbers if is_training else limits.evaluation_numbers
    if not await claim_number(me, server, kind, request.round, numbers, digest=b""):
        return

    # A driver can have the same model measured twice, and two differently weighted sums reveal more than one.
    state = _get_state(me)
    requested = [name for name in request.names if name.removesuffix(TOTAL) in held.metrics]
    summed = {*state.repeatable, *(f"{kind}: {name}" for name in requested)}
    for name in held.metrics:
        if {f"{kind}: {name}", f"{kind}: {name}{TOTAL}"} <= summed:
            await _refuse(me, server, request.round, "the driver asks for both the mean and the total of a metric")

    await me.save(replace(state, repeatable=dict.fromkeys(sorted(summed), b"") | state.repeatable))
    await contribute_metrics(limits, me, server, request, held)


async def _answer_question(limits: Limits, me: Party, server: str, question: Question) -> None:
    """Answer one exchange of the declared query to which its wire number belongs."""
    name = next((name for name, numbers in limits.query_numbers.items() if question.round in numbers), None)
    if name is None:
        await _refuse(me, server, question.round, "the driver asks more queries than the plan declares")

    # The number of parties sets the scale of a summand, so with a false one the coordinator could separate this party's.
    is_secure = limits.aggregation.is_secure
    if is_secure and question.parties != len(me.roster["client"]):
        await _refuse(me, server, question.round, "the driver's query does not address all parties")

    # A new attempt runs an interrupted query again from its start. Secure sums are exact, so they lead to the same
    # states again. Plain sums may be rounded otherwise, and each passes this party's output checker on its own.
    digest = bind_to_call(question) if is_secure else b""
    numbers = limits.query_numbers[name]
    if not await claim_number(me, server, f"query {name}", question.round, numbers, digest, may_restart=True):
        return

    analysis = limits.analyses[name]
    role = analysis.roles(limits.learner, make_summation(limits.aggregation, analysis.terms()))["client"]
    await role.program(NestedParty(me, offset=numbers.start - 1, invitation=(server, question)))


async def _read_settings(
    limits: Limits, me: Party, server: str, number: int, encoded: bytes, *, is_training: bool
) -> LocalSettings:
    try:
        return decode_settings(encoded, limits.learner, is_training=is_training)
    except ConfigError as error:
        await _refuse(me, server, number, str(error))


async def _refuse(me: Party, server: str, number: int, reason: str) -> NoReturn:
    """Withdraw from a call, so that the coordinator stops waiting, and raise, so that the node records why."""
    await me.send(server, Withdraw(number, MessageRefused.__name__))
    raise MessageRefused(reason)


def _get_state(me: Party) -> ClientState:
    return me.saved if isinstance(me.saved, ClientState) else ClientState()
