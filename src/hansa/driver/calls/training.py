"""A driver's calls ``sample`` and ``train``."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from hansa.config import validation
from hansa.core.frozen_tensors import FrozenTensors
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.patterns.nested_party import NestedParty
from hansa.core.patterns.skipped_rounds import MODEL_STAYS
from hansa.core.protocol import MAX_LISTED_PARTIES, Collected, CollectRequest, RoundContext
from hansa.core.round_notes import CodedText, RoundSkipped, make_note
from hansa.core.terms import share_of
from hansa.core.update import Seen
from hansa.driver.calls.arguments import Settings, list_departed, prepare_settings, require_finite, require_replies
from hansa.driver.client import SETTINGS, make_algorithm
from hansa.driver.coordinator import Coordinator
from hansa.driver.messages import pack_memory, wrap_bytes
from hansa.driver.metric_sums import bind_to_call, collect_names
from hansa.driver.replies import list_failures, note_failures
from hansa.errors import ConfigError, QuorumNotReached
from hansa.horizontal.engine.algorithm import unwrap_mean
from hansa.horizontal.engine.client import TrainTask, make_round_context
from hansa.horizontal.engine.early_stopping import Best
from hansa.horizontal.engine.local_tensors import expand_aggregate, expand_vector
from hansa.horizontal.engine.round import RoundState, apply_step
from hansa.horizontal.engine.sampling import Uniform
from hansa.learners.metrics import values
from hansa.privacy import spent


async def sample(
    coordinator: Coordinator, count: int | None = None, fraction: float | None = None, at_least: int = 1
) -> list[str]:
    """Return a cohort."""
    limits = coordinator.limits
    roster = coordinator.me.roster["client"]
    planned = limits.terms.target_contributions(roster)

    if fraction is not None:
        if count is not None:
            raise ConfigError("sample() takes a count or a fraction, not both")
        validation.in_unit("sample(fraction)", fraction, zero=False)
        count = math.floor(round(fraction * len(roster), 9))
    elif count is not None:
        validation.count("sample(count)", count)

    size = max(at_least, planned if count is None else count)
    if size > len(roster):
        raise ConfigError(f"the driver samples {size} parties, but the run has {len(roster)}")

    if not limits.shows_replies:
        if size != planned:
            raise ConfigError(f"the driver samples {size} parties, but the plan's sums are over {planned}; set cohort")
        return limits.list_turn(roster, coordinator.state.rounds + 1)

    coordinator.update(samples=coordinator.state.samples + 1)
    return Uniform().draw(coordinator.me.rng("cohort", coordinator.state.samples), roster, size)


async def train(
    coordinator: Coordinator,
    model: Params,
    parties: Sequence[str] | None,
    settings: Settings,
    per_party: Mapping[str, Settings],
    return_updates: bool,
) -> dict[str, Any]:
    """Run a round, and return the fields of its result."""
    limits = coordinator.limits
    if return_updates:
        require_replies(coordinator, "asks for single updates")
    if parties is None:
        parties = await sample(coordinator)
    elif not limits.shows_replies and set(parties) != set(await sample(coordinator)):
        require_replies(coordinator, "chooses the parties of a round, in place of those of sample()")

    require_finite(model)
    encoded = prepare_settings(coordinator, parties, settings, per_party, is_training=True)
    round = coordinator.count_round()
    await coordinator.begin_record()
    if limits.allowance is not None:
        epsilon = await coordinator.me.compute(spent, limits.allowance, round)
        coordinator.record({"epsilon": epsilon, "epsilon_limit": limits.allowance.epsilon})

    # The interrupted attempt may have released this round's sum, and epsilon covers only one.
    if limits.is_private and coordinator.repeats_call:
        return _skip_round(coordinator, model, parties, "the round was interrupted, and DP allows no repetition")

    try:
        return await _run_round(coordinator, model, parties, encoded, return_updates)
    except QuorumNotReached as missed:
        if not limits.terms.skips:
            raise
        return _skip_round(coordinator, model, parties, missed.what)


def _skip_round(coordinator: Coordinator, model: Params, parties: Sequence[str], reason: str) -> dict[str, Any]:
    coordinator.add_notes(make_note(MODEL_STAYS, CodedText(reason, RoundSkipped())))
    return {
        "round": coordinator.state.rounds,
        "model": model,
        "metrics": {},
        "contributors": [],
        "failures": dict.fromkeys(parties, "the round was skipped"),
        "updates": {},
    }


async def _run_round(
    coordinator: Coordinator, model: Params, parties: Sequence[str], settings: Mapping[str, bytes], return_updates: bool
) -> dict[str, Any]:
    """Send each party its task, aggregate the updates, and record the round."""
    me = coordinator.me
    limits = coordinator.limits
    task = await _send_tasks(coordinator, model, settings, quorum=share_of(len(parties), limits.terms.quorum))
    context = make_round_context(
        me, make_algorithm(limits.learner), limits.learner, task, aggregation=limits.aggregation
    )
    collected, updates = await _collect_updates(coordinator, context, list(settings), return_updates)

    failures = list_failures(parties, collected.contributors, {**list_departed(parties, settings), **collected.refused})
    contributors = [name for name in parties if name not in failures]
    metrics = {name: float(value) for name, value in sorted(values(unwrap_mean(collected).scalars).items())}
    held = {}
    if limits.sums_train_metrics:  # the caller sums them
        number = limits.train_metrics_numbers[task.round - 1]
        names, _ = await collect_names(limits, me, contributors, number)
        held["held"] = (names, number, bind_to_call(replace(task, counted=0)))
    else:
        coordinator.record({f"train_{name}": value for name, value in metrics.items()})

    coordinator.record({"contributors": float(len(contributors))}, verdicts=dict(collected.verdicts))
    coordinator.add_notes(*note_failures({**failures, **collected.notes}))
    if len(parties) <= MAX_LISTED_PARTIES:
        coordinator.record({}, invited={name: failures.get(name, "") for name in parties})

    return {
        "round": task.round,
        "model": _apply_aggregate(coordinator, model, collected),
        "metrics": metrics,
        "contributors": contributors,
        "failures": failures,
        "updates": updates,
        **held,
    }


async def _send_tasks(coordinator: Coordinator, model: Params, settings: Mapping[str, bytes], quorum: int) -> TrainTask:
    """Invite the parties in ``settings`` to the current round, and return the last task."""
    state = coordinator.state
    limits = coordinator.limits
    hints = dict(limits.aggregation.get_broadcast_settings(state.stage_memory))

    # A runtime stores a message only once if it is sent to several parties in a row.
    groups: dict[tuple[bytes, int], list[str]] = {}
    for name, encoded in settings.items():
        groups.setdefault((encoded, state.counted.get(name, 0)), []).append(name)

    task = TrainTask(round=state.rounds, params=model, seconds=limits.deadline, quorum=quorum, told=hints)
    for (encoded, counted), names in groups.items():
        task = replace(task, shared={SETTINGS: wrap_bytes(encoded)}, counted=counted)
        await coordinator.me.send_many(names, task)
    return task


async def _collect_updates(
    coordinator: Coordinator, context: RoundContext, parties: Sequence[str], return_updates: bool
) -> tuple[Collected[Any], dict[str, Any]]:
    """Return the round's aggregate and, if they are wanted, the fields of each party's own update."""
    me = coordinator.me
    limits = coordinator.limits
    layout = context.params.layout
    seen: Seen = {}
    party_metrics: dict[str, dict[str, float]] = {}

    def keep_metrics(sender: str, message: Message) -> None:
        if getattr(message, "round", None) == context.round and hasattr(message, "scalars"):
            party_metrics.setdefault(sender, dict(message.scalars))

    request = CollectRequest(
        invited=dict.fromkeys(parties, context.round),
        deadline=me.now() + limits.deadline,
        quorum=context.quorum,
        enough=len(parties),
        size=layout.size,
        dtype=layout.dtype,
        statistics=layout.size - layout.trained,
        occasion=context,
        cohort=len(parties),
        seen=seen if return_updates else None,
    )
    receiver = NestedParty(me, on_receive=keep_metrics) if return_updates else me
    collected = await limits.aggregation.collect(receiver, request, coordinator.state.stage_memory)

    updates = {}
    for name in parties:
        if (name,) in seen:
            vector, weight = seen[name,]
            if len(vector) != layout.size:
                raise ConfigError("the aggregation restores only the mean of the updates; remove its compression")
            delta = expand_vector(vector, context)
            updates[name] = {"delta": delta, "weight": weight, "metrics": party_metrics.get(name, {})}
    return expand_aggregate(collected, context), updates


def _apply_aggregate(coordinator: Coordinator, model: Params, collected: Collected[Any]) -> Params:
    """Take FedAvg's server step, keep the new state of the aggregation's stages, and return the new model."""
    limits = coordinator.limits
    state = coordinator.state
    algorithm = make_algorithm(limits.learner)
    after = apply_step(
        algorithm,
        confirmed=limits.aggregation.is_stateful,
        state=RoundState(state.rounds - 1, model, {}, Best(), counted=state.counted),
        collected=collected,
        round=state.rounds,
        population=len(coordinator.me.roster["client"]),
        server=coordinator.me.name,
        frozen=FrozenTensors.of(limits.learner, algorithm.derived_layers),
    )

    coordinator.update(
        counted=after.counted, memory=pack_memory(after.memory, state.footprints, coordinator.state.notes)
    )
    return after.params
