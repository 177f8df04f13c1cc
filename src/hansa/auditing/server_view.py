"""The server's view of one round: the individual updates or, under secure aggregation, only the aggregate."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Final, final

from hansa.attacks import ObservedUpdate, single_updates
from hansa.core.capabilities import Requirements
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.pipeline import ServerStage, StageContext, stages
from hansa.core.protocol import Aggregation, StageState, View, Withdraw
from hansa.core.tensor import Tensor
from hansa.core.update import get_mean
from hansa.data import FederatedData
from hansa.errors import ConfigError
from hansa.horizontal.engine.round import RoundState
from hansa.horizontal.engine.server import Synchronous
from hansa.plan import Plan
from hansa.simulation.inputs import ForgedRun
from hansa.simulation.simulate import simulate

SERVER: Final = "server"


@final
@dataclass(frozen=True)
class RecordAggregate(ServerStage[Any, Any]):
    """A stage that records the aggregate in the server's state, as a curious server could."""

    ordering_hint = "it records an aggregate"

    def requirements(self) -> Requirements:
        return Requirements()  # it leaves the aggregate as it is

    def on_server(self, value: Any, context: StageContext, state: StageState) -> tuple[Any, StageState]:
        mean = get_mean(value)
        return value, {"delta": Tensor(mean.delta.copy())}


def require_synchronous(plan: Plan) -> Synchronous:
    """Return the plan's protocol, which must be synchronous and server-based.

    Raises:
        ConfigError: the protocol has no rounds in which a server collects updates.
    """
    if plan.protocol.driver:
        raise ConfigError(
            "this audit sets up the server's rounds itself, so it cannot run a driver; audit a plan with the same learner"
            " and aggregation, and the protocol fedavg"
        )
    if not isinstance(plan.protocol, Synchronous):
        name = type(plan.protocol).__name__
        raise ConfigError(f"{name} has no rounds in which a server collects updates, so there is no view to attack")
    return plan.protocol


class AlteredModel(Message, frozen=True):
    """The model that a malicious server sends instead of the plan's initial model."""

    tag = "hansa.altered-model/1"
    discloses = "nothing: it stays with the server"

    params: Params


def observe_first_round(plan: Plan, data: FederatedData, model: Params | None = None) -> list[ObservedUpdate]:
    """Run one round and return the individual updates that the server sees, or the aggregate if they are hidden.

    Args:
        plan: the plan to audit.
        data: the federated dataset.
        model: the model that the server sends; None for the plan's initial model.

    Raises:
        ConfigError: the plan cannot run, has no synchronous server rounds, or no party contributed.
    """
    plan = plan.for_parties(len(data))
    protocol = require_synchronous(plan)
    aggregation = plan.aggregation
    size = aggregation.group_size
    if size is not None:
        raise ConfigError(
            f"cannot audit secure_groups, where the server sees the mean of each group of {size} or more parties;"
            f" audit the plan with 'secure_sum' and a cohort of {size} instead"
        )

    # The server sees no individual updates under secure aggregation, so a last stage records their aggregate.
    observed_aggregation = aggregation
    if aggregation.is_secure:
        observed_aggregation = aggregation | RecordAggregate()
    one_round = replace(plan, protocol=replace(protocol, rounds=1), aggregation=observed_aggregation)

    # Another model enters the run as an input, as if an earlier run had produced it.
    inputs = {} if model is None else {"model": ForgedRun({SERVER: AlteredModel(model)})}
    run = simulate(one_round, data, inputs=inputs, record=(SERVER,), progress=False)

    # The server's first saved state has the model that it sent.
    view = run.view(SERVER)
    initial_state = next(journal.saved for journal in run.journals[SERVER] if isinstance(journal.saved, RoundState))
    sent_params = initial_state.params
    final_state = run.states[SERVER]
    assert isinstance(final_state, RoundState)

    if aggregation.is_secure:
        updates = [_read_aggregate(view, final_state, sent_params, aggregation, data)]
    else:
        updates = single_updates(view, {1: sent_params}, aggregation)

    if not updates:
        raise ConfigError("no party contributed to the first round; increase the cohort")
    return updates


def _read_aggregate(
    view: View, final_state: RoundState, sent_params: Params, aggregation: Aggregation[Any, Any], data: FederatedData
) -> ObservedUpdate:
    """Return the aggregate that :class:`RecordAggregate` stored after ``aggregation``, as one update of all senders."""
    kinds = tuple(kind for kind in aggregation.messages if kind is not Withdraw)
    senders = dict.fromkeys(sender for sender, message in view.messages if isinstance(message, kinds))
    parties = tuple(name for name in senders if name in data.names)  # skips the second server of a two-server sum

    # A stage's state is stored under its position in the pipeline.
    recorder_position = len(stages(aggregation))
    delta = final_state.memory[f"{recorder_position}/delta"].array[: sent_params.layout.trained]
    return ObservedUpdate(parties=parties, round=1, params=sent_params, delta=delta, examples=1)
