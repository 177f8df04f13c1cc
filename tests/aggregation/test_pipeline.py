"""Pipeline composition at run time: stage order, associativity, per-stage randomness and state."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import reduce
from operator import or_
from typing import Any, ClassVar

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import hansa
from hansa import FedAvg
from hansa.aggregation import Clip, Contribution, clip, mean
from hansa.core.pipeline import ClientStage, ServerStage, StageContext, stages
from hansa.core.pipeline_typing import compose
from hansa.core.protocol import NOTHING, StageState
from hansa.core.tensor import Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError
from hansa.horizontal.engine.client import PartyState, TrainTask
from hansa.horizontal.engine.evaluation import Evaluation
from hansa.learners import Softmax
from hansa.simulation.engine.network import FaultPlan
from tests.deployment.federation import iris
from tests.typing.stand_ins import gaussian


def test_client_stage_after_aggregation_is_rejected() -> None:
    with pytest.raises(ConfigError, match="'Clip' cannot follow 'WeightedMean': clip bounds one client's influence"):
        mean() | clip(1.0)  # type: ignore[operator]


def test_server_stage_before_aggregation_is_rejected() -> None:
    with pytest.raises(ConfigError, match="'Mechanism' cannot follow 'Clip'"):
        clip(1.0) | gaussian()  # type: ignore[operator]


@pytest.mark.parametrize("right", [3, "mean", None])
def test_non_stage_operand_raises_type_error(right: object) -> None:
    with pytest.raises(TypeError, match="unsupported operand"):
        clip(1.0) | right  # type: ignore[operator]


def test_stages_and_compose_round_trip() -> None:
    pipeline = clip(1.0) | mean("uniform")
    assert compose(stages(pipeline)) == pipeline


# ---- Algebraic properties of |


@dataclass(frozen=True)
class RecordingStage(ClientStage[Update, Update]):
    """A client stage that records its randomness and counts its calls."""

    name: str
    keeps_bound: bool = True
    seen: list[tuple[bytes, bytes]] = field(default_factory=list, compare=False)

    ordering_hint: ClassVar[str] = "the test requires it"
    is_stateful: ClassVar[bool] = True

    def bound_after(self, before: float | None) -> float | None:
        return before if self.keeps_bound else None

    def on_client(self, value: Update, context: StageContext, state: StageState) -> tuple[Update, StageState]:
        self.seen.append((context.draws.public.digest, context.draws.secret))
        times = state["times"].array[0] if "times" in state else 0
        return value, {"times": Tensor(np.array([times + 1]))}


@dataclass(frozen=True)
class RoundCounter(ServerStage[Any, Any]):
    """A server stage that counts rounds and broadcasts the count."""

    ordering_hint: ClassVar[str] = "the test requires it"

    def get_broadcast_settings(self, state: StageState) -> StageState:
        return {"rounds": state["rounds"]} if state else NOTHING

    def on_server(self, value: Any, context: StageContext, state: StageState) -> tuple[Any, StageState]:
        before = state["rounds"].array[0] if state else 0
        return value, {"rounds": Tensor(np.array([before + 1]))}


PARTS = st.lists(
    st.sampled_from(
        [RecordingStage("a"), RecordingStage("b"), RecordingStage("c", keeps_bound=False), Clip(2.0), Clip(0.5)]
    ),
    max_size=4,
)


def parenthesize(parts: Sequence[Any], draw: Callable[[int], int]) -> Any:
    """Join ``parts`` with ``|``, with parentheses placed by ``draw``."""
    if len(parts) == 1:
        return parts[0]
    split = 1 + draw(len(parts) - 1)
    return parenthesize(parts[:split], draw) | parenthesize(parts[split:], draw)


@given(PARTS, st.integers(0, 2), st.data())
def test_composition_is_associative(client: list[Any], server: int, data: st.DataObject) -> None:
    parts = [*client, mean(), *[RoundCounter()] * server]

    def draw(count: int) -> int:
        # A server stage must follow an aggregation, so server stages cannot be parenthesized on their own.
        return data.draw(st.integers(0, count - 1))

    def build(parts: Sequence[Any]) -> Any:
        if isinstance(parts[-1], RoundCounter):
            return build(parts[:-1]) | parts[-1]
        return parenthesize(parts, draw)

    first, second = build(parts), build(parts)
    assert first == second
    assert stages(first) == parts
    if len(parts) > 1:
        bound = None
        for part in client:
            bound = part.bound_after(bound)
        assert first.bound == second.bound == bound


@pytest.mark.parametrize(
    ("parts", "bound"),
    [
        ((Clip(1.0),), 1.0),
        ((Clip(2.0), Clip(1.0)), 1.0),
        ((Clip(1.0), Clip(2.0)), 1.0),
        ((Clip(1.0), RecordingStage("a")), 1.0),
        ((Clip(1.0), RecordingStage("a", keeps_bound=False)), None),
        ((RecordingStage("a"),), None),
    ],
)
def test_norm_bound_propagates_through_stages(parts: Sequence[Any], bound: float | None) -> None:
    assert reduce(or_, [*parts, mean()]).bound == bound


def iris_run(aggregation: Any, **changes: Any) -> Any:
    protocol = FedAvg(rounds=3, cohort=3, evaluation=Evaluation(parties=0))
    return hansa.simulate(hansa.Plan(protocol, Softmax(batch_size=8), aggregation, seed=7), iris(3), **changes)


def test_each_stage_party_and_round_has_its_own_randomness() -> None:
    first, second = RecordingStage("a"), RecordingStage("b")
    iris_run(first | second | mean()).raise_if_failed()
    draws = [*first.seen, *second.seen]
    assert len(draws) == 2 * 3 * 3
    assert len({public for public, _ in draws}) == len({secret for _, secret in draws}) == len(draws)
    assert not {public for public, _ in draws} & {secret for _, secret in draws}


def test_state_is_kept_per_stage_and_broadcast_by_aggregator() -> None:
    run = iris_run(RecordingStage("a") | RecordingStage("b") | mean() | RoundCounter(), record=("node-0",))
    run.raise_if_failed()
    assert {name: int(value.array[0]) for name, value in run.states["node-0"].memory.items()} == {
        "0/times": 3,
        "1/times": 3,
    }
    assert {name: int(value.array[0]) for name, value in run.states["server"].memory.items()} == {"3/rounds": 3}
    broadcasts = [task.told for task in run.view("node-0").of(TrainTask)]
    assert [{name: int(value.array[0]) for name, value in state.items()} for state in broadcasts] == [
        {},
        {"3/rounds": 1},
        {"3/rounds": 2},
    ]


@pytest.mark.parametrize("seed", range(4))
def test_lost_contribution_leaves_stage_state_unchanged(seed: int) -> None:
    protocol = FedAvg(rounds=5, cohort=3, quorum=0.1, missed_quorum="skip", evaluation=Evaluation(parties=0))
    plan = hansa.Plan(protocol, Softmax(batch_size=8), RecordingStage("a") | mean(), seed=seed)
    faults = FaultPlan(drop=0.4, only=("Contribution",))
    run = hansa.simulate(plan, iris(3), faults=faults, record=("server",))
    arrived = [
        (sender, message.round) for sender, message in run.view("server").messages if isinstance(message, Contribution)
    ]
    assert 0 < len(arrived) < 15
    for name in iris(3).names:
        counted = [round for sender, round in arrived if sender == name]
        # The client does not know yet whether its last contribution was accepted, so it keeps both states.
        state = run.states[name]
        assert isinstance(state, PartyState)
        assert int(state.memory["0/times"].array[0]) == sum(round < 5 for round in counted) + 1
