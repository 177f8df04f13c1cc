"""One synchronous round at the server: sample a cohort, broadcast the model, aggregate the updates and step."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Protocol

from msgspec.structs import replace as replaced

from hansa.aggregation.attribution import Attribution, Evaluator, Valuation
from hansa.aggregation.compression.downlink import Broadcast, hash_model
from hansa.core.frozen_tensors import FrozenTensors, restore_tensors
from hansa.core.learner import Learner, has_local_statistics
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.party import Party, broadcast
from hansa.core.protocol import (
    Aggregation,
    Collected,
    CollectRequest,
)
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import Terms, share_of
from hansa.core.update import Seen
from hansa.errors import RunError
from hansa.horizontal.engine.algorithm import Algorithm, Slots, count_update_elements, finalize_model, unwrap_mean
from hansa.horizontal.engine.client import (
    ChangeTask,
    TrainTask,
    make_round_context,
    needs_confirmation,
)
from hansa.horizontal.engine.early_stopping import Best
from hansa.horizontal.engine.extra_tensors import size_extras
from hansa.horizontal.engine.local_tensors import expand_aggregate, expand_vector
from hansa.horizontal.engine.single_client import MODEL_REQUEST, can_send_model
from hansa.learners.metrics import own_metrics, split_count, values

if TYPE_CHECKING:
    from hansa.horizontal.engine.shared_steps import SharedSteps

_NO_PARAMS = Params.of({})
_MAX_NAMED_DROPOUTS = 8
"""The maximum number of dropped-out clients that a round's note lists by name; the rest are counted."""
_TIMEOUT_NOTE = "no answer in time"


class RoundState(Message, frozen=True):
    """The server's checkpoint after a round.

    Args:
        round, params: the round, and the global model after it.
        slots: the algorithm's server state.
        best: the best result so far.
        counted: the last round that aggregated each client's contribution; see ``TrainTask.counted``.
        memory: the state of the aggregation's stages.
        agreement: identifies the attempt of the run that saved it.
        broadcast: which clients hold which model, under downlink compression or if clients send no model updates.
        valuation: the state of contribution valuation, if its method has one.
    """

    tag = "hansa.round-state/1"
    discloses = "nothing: it stays with the server"

    round: int
    params: Params
    slots: dict[str, Tensor]
    best: Best
    counted: dict[str, int] = {}
    memory: dict[str, Tensor] = {}
    agreement: bytes = b""
    broadcast: Broadcast | None = None
    valuation: Valuation | None = None

    @property
    def kept_round(self) -> int:
        """The round whose model this state holds."""
        return self.round


class RoundSettings(Protocol):
    """What a round reads from :class:`~hansa.horizontal.Synchronous`."""

    @property
    def cohort(self) -> int:
        """The number of clients per round."""

    @property
    def over_selection(self) -> float:
        """The multiple of the cohort that is invited."""

    @property
    def quorum(self) -> float:
        """The minimum fraction of the cohort that must contribute."""

    @property
    def missed_quorum(self) -> str:
        """``"stop"`` or ``"skip"``."""

    @property
    def deadline(self) -> float:
        """The round timeout in seconds."""

    @property
    def attribution(self) -> Attribution | None:
        """How contributions are valued."""

    def invited(self, key: Key, clients: Sequence[str], round: int) -> list[str]:
        """Sample the clients to invite."""

    def terms(self) -> Terms:
        """Return the protocol's terms."""


async def gather(
    protocol: RoundSettings,
    algorithm: Algorithm,
    learner: Learner,
    aggregation: Aggregation[Any, Any],
    me: Party,
    clients: Sequence[str],
    state: RoundState,
    round: int,
    secret: bool,
    *,
    shared_steps: SharedSteps | None = None,
) -> tuple[Collected[Any], dict[str, str], dict[str, str]] | None:
    """Sample a cohort, send it the model and aggregate its updates.

    With ``shared_steps``, the server takes part in the clients' training before their updates arrive.

    Returns:
        The aggregate, notes on dropouts and rejections, and for each invited client the reason why it did not
        contribute (empty if it did). None if no client was sampled.
    """
    key = Key.of_secret(me.secret("cohort", round)) if secret else me.rng("cohort", round)
    invited = protocol.invited(key, clients, round)
    if not invited and not secret:
        return None

    shared = {name: state.slots[name] for name in algorithm.broadcast_state}
    model = state.params
    if state.broadcast is not None:
        model = state.broadcast.params

    target, quorum = _count_needed(protocol, len(invited), secret)
    announced_quorum = 1 if secret else quorum  # the true one would reveal the size of a secret cohort

    # A run's only client may send its trained model in place of an update.
    needs_updates = len(clients) > 1 or protocol.attribution is not None or state.broadcast is not None
    accepts_model = not needs_updates and can_send_model(algorithm, learner, aggregation, model)
    hints = MODEL_REQUEST if accepts_model else aggregation.get_broadcast_settings(state.memory)

    task = TrainTask(
        round=round,
        params=model,
        shared=shared,
        counted=0,
        seconds=protocol.deadline,
        quorum=announced_quorum,
        told=dict(hints),
    )

    # Confirmations and compressed changes differ between clients, so each then gets an invitation of its own.
    if needs_confirmation(algorithm, aggregation) or state.broadcast is not None:
        for name in invited:
            own_task = replaced(task, counted=state.counted.get(name, 0))
            await me.send(name, _make_invitation(name, own_task, state.broadcast, algorithm.sends_model))
    else:
        await broadcast(me, invited, task)

    collector = me if shared_steps is None else await shared_steps.serve(me, round, model)

    updates: Seen | None = None if protocol.attribution is None else {}
    context = make_round_context(me, algorithm, learner, task, aggregation=aggregation)
    layout = context.params.layout
    collected: Collected[Any] = await aggregation.collect(
        collector,
        CollectRequest(
            invited=dict.fromkeys(invited, round),
            deadline=me.now() + protocol.deadline,
            quorum=quorum,
            enough=target,
            size=count_update_elements(algorithm, layout),
            dtype=layout.dtype,
            statistics=layout.size - layout.trained,
            occasion=context,
            cohort=protocol.terms().target_contributions(clients),
            seen=updates,
            accepts_model=accepts_model,
            extras=size_extras(algorithm, model.layout),
        ),
        state.memory,
    )
    collected = expand_aggregate(collected, context)
    if protocol.attribution is not None and updates:
        updates = {names: (expand_vector(vector, context), weight) for names, (vector, weight) in updates.items()}
        collected = await _add_credits(protocol.attribution, algorithm, learner, me, state, collected, updates, round)

    notes, outcomes = _explain_absences(collected, invited, target)
    return collected, notes, outcomes


def _count_needed(protocol: RoundSettings, invited: int, secret: bool) -> tuple[int, int]:
    """Return the number of contributions at which a round ends, and the number below which it fails."""
    # With over-selection, the round ends once a full cohort has contributed.
    target = min(protocol.cohort, invited) if protocol.over_selection > 1 else invited

    # Skipping a round would release no fresh noise, and so reveal that a secret cohort was small.
    if secret and (not invited or protocol.missed_quorum != "stop"):
        return target, 0
    return target, share_of(target, protocol.quorum)


def _explain_absences(
    collected: Collected[Any], invited: Sequence[str], target: int
) -> tuple[dict[str, str], dict[str, str]]:
    """Return the round's notes, and for each invited client why it did not contribute (empty if it did)."""
    notes = {**collected.refused, **collected.notes}
    contributors = set(collected.contributors)
    default_reason = _TIMEOUT_NOTE if len(contributors) < target else "the round had enough without it"
    outcomes = {name: "" if name in contributors else notes.get(name, default_reason) for name in invited}

    if len(collected.contributors) < target:
        dropouts = [name for name in invited if name not in notes and name not in contributors]
        notes |= dict.fromkeys(dropouts[:_MAX_NAMED_DROPOUTS], _TIMEOUT_NOTE)
        if len(dropouts) > _MAX_NAMED_DROPOUTS:
            notes["others"] = f"{_TIMEOUT_NOTE} from {len(dropouts) - _MAX_NAMED_DROPOUTS} more"

    return notes, outcomes


async def _add_credits(
    attribution: Attribution,
    algorithm: Algorithm,
    learner: Learner,
    me: Party,
    state: RoundState,
    collected: Collected[Any],
    updates: Seen,
    round: int,
) -> Collected[Any]:
    """Return ``collected`` with each contributor's valuation and the notes from computing it."""
    mean = unwrap_mean(collected)
    layout = state.params.layout
    frozen = FrozenTensors.of(learner, algorithm.derived_layers)

    def model(delta: Array) -> Params:
        subset = Collected(replace(mean, delta=delta), ())
        return apply_step(
            algorithm,
            confirmed=False,
            state=state,
            collected=subset,
            round=round,
            population=mean.divisor,
            server=me.name,
            frozen=frozen,
        ).params

    def measure(params: Params) -> dict[str, float]:
        metrics, _ = split_count(learner.evaluate(params, me.data.test), me.data.test)
        return values(metrics)

    # The server can score a subset's model only if it has a test set and the whole model.
    evaluated = None
    if len(me.data.test) and not algorithm.personal_layers(layout) and not has_local_statistics(learner, state.params):
        evaluated = Evaluator(model, state.params, measure, own_metrics(learner))

    # A bound method stays in this process, where the updates are.
    credits, notes, valuation = await me.compute(
        attribution.credits, updates, layout.trained, evaluated, me.rng("attribution", round), state.valuation
    )
    return replace(collected, credits=credits, notes={**collected.notes, **notes}, valuation=valuation)


def _make_invitation(
    name: str, task: TrainTask, broadcast: Broadcast | None, sends_model: bool
) -> TrainTask | ChangeTask:
    """Return one client's invitation, with compressed changes instead of the model if it holds an earlier one."""
    if broadcast is None:
        return task

    # If clients send no model updates, the model never changes, and a client that holds it needs no changes.
    changes = broadcast.get_missing_changes(name)
    is_up_to_date = not sends_model and name in broadcast.held
    if not changes and not is_up_to_date:
        return task
    return ChangeTask(replaced(task, params=_NO_PARAMS), list(changes), hash_model(task.params))


def apply_step(
    algorithm: Algorithm,
    confirmed: bool,
    state: RoundState,
    collected: Collected[Any],
    round: int,
    population: int,
    server: str,
    frozen: FrozenTensors,
) -> RoundState:
    """Apply the server step after a round that reached its quorum, and return the new state.

    Args:
        algorithm, state, collected, round: the algorithm, the state before the round, and the round's aggregate.
        confirmed: whether to record who contributed; see :func:`~hansa.horizontal.engine.client.needs_confirmation`.
        population: the number of clients from which the cohort was drawn.
        server: this party's name, for errors.
        frozen: the tensors that the learner freezes.
    """
    mean = unwrap_mean(collected)
    frozen_names = frozen.list_names(state.params.layout, round)
    for name in algorithm.scalars:
        if name not in mean.scalars:
            raise RunError(
                f"the algorithm needs the mean of the client scalar {name!r}, which this round's aggregate lacks",
                party=server,
                round=round,
                remedy="have the learner or the hook report put it into Update.scalars, and use an aggregation without noise",
            )

    arrays: Slots = {name: tensor.array for name, tensor in state.slots.items()}
    if mean.is_model:
        params = state.params.replaced(mean.delta)
        slots = arrays
    else:
        if frozen_names:
            mean = replace(mean, delta=frozen.zero(mean.delta, state.params.layout, round))
        flat, slots = algorithm.server_step(state.params, arrays, mean, round, mean.divisor / population)
        params = finalize_model(state.params, flat, mean.delta, round, server)

    # These tensors keep their values, although noise and the server's optimizer reach every coordinate.
    not_aggregated = algorithm.personal_layers(params.layout) | algorithm.frozen_layers(params.layout) | frozen_names
    params = restore_tensors(params, state.params, not_aggregated)

    counted = state.counted
    if confirmed:
        counted = {**counted, **dict.fromkeys(collected.contributors, round)}

    downlink = state.broadcast
    if downlink is not None:
        downlink = downlink.record_responses(collected.contributors, collected.refused, round)

    return replaced(
        state,
        round=round,
        params=params,
        slots={name: Tensor(value) for name, value in slots.items()},
        counted=counted,
        memory=dict(collected.memory),
        broadcast=downlink,
        valuation=collected.valuation,
    )
