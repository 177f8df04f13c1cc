"""The tensors that a learner freezes keep their values under every stage and protocol, and train once they are unfrozen."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import pytest
from msgspec import structs

import hansa as hs
from hansa.algorithms import Algorithm, Capabilities, Layout, Params, Synchronous
from hansa.core.rng import Key
from hansa.testing import laws
from tests.horizontal import pipelines

X = np.random.default_rng(0).normal(size=(84, 4)).astype(np.float32)
DATA = hs.data.arrays(X, (X[:, 0] > 0).astype(int)).partition(hs.data.IID(), parties=9, seed=0)
MLP = hs.learners.MLP(hidden=(3,), optimizer=hs.SGD(0.3))
INITIAL = MLP.init(Key.root(0), DATA.example)
BODY = INITIAL.layout.names[0]
ROUNDS: dict[str, Any] = {"rounds": 3, **pipelines.COHORT}
ONE_BIT = hs.quantize(1)


@dataclass(frozen=True)
class FrozenBody:
    """An MLP that trains its first weight matrix only from ``first_round`` on."""

    first_round: int = 100

    def list_frozen(self, layout: Layout, round: int) -> frozenset[str]:
        return frozenset({BODY} if round < self.first_round else ())

    def capabilities(self) -> Capabilities:
        return replace(MLP.capabilities(), frozen_tensors=self.list_frozen)

    def init(self, rng: Key, example: Any) -> Params:
        return INITIAL

    def fit(self, params: Params, data: Any, work: Any, rng: Key) -> Any:
        trainable = frozenset(params.layout.names) - self.list_frozen(params.layout, work.round)
        return MLP.fit(params, data, structs.replace(work, trainable=trainable), rng)

    def evaluate(self, params: Params, data: Any) -> Any:
        return MLP.evaluate(params, data)


@dataclass(frozen=True, kw_only=True)
class ServerWeightDecay(Synchronous):
    def algorithm(self, learner: Any) -> Algorithm:
        return Algorithm(lambda params, slots, mean, round, fraction: (0.9 * params.flat + mean.delta, slots))


def train(protocol: Any, aggregation: Any = None, first_round: int = 100) -> hs.Run:
    plan = hs.Plan(protocol, FrozenBody(first_round), aggregation or hs.mean())
    return hs.simulate(plan, DATA)


def assert_only_the_body_is_unchanged(params: Params) -> None:
    np.testing.assert_array_equal(params[BODY], INITIAL[BODY])
    assert not np.array_equal(params.flat, INITIAL.flat)


@pytest.mark.slow(except_for=["local_gaussian", "screen", "signsgd"])
@pytest.mark.parametrize("stage", pipelines.ALL)
def test_no_stage_moves_a_frozen_tensor(stage: str) -> None:
    protocol = hs.FedAvg(**ROUNDS | {"rounds": 1})
    assert_only_the_body_is_unchanged(train(protocol, pipelines.ALL[stage]()).params)


@pytest.mark.slow(except_for=["FedAdam-Pipeline-int", "FedAvg-NoneType-int"])
@pytest.mark.parametrize(
    ("protocol", "aggregation", "last_round"),
    [
        (hs.FedAdam(**ROUNDS, server_learning_rate=0.1), ONE_BIT | hs.mean(), 3),
        (ServerWeightDecay(**ROUNDS), None, 3),
        (hs.FedDyn(**ROUNDS), ONE_BIT | hs.mean(), 3),
        (hs.FedAvg(**ROUNDS, broadcast=ONE_BIT), None, 3),
        (hs.FedBuff(rounds=3, concurrency=4, buffer_size=4), ONE_BIT | hs.mean(), 3),
        (hs.horizontal.Cyclic(rounds=3), ONE_BIT | hs.mean(), 3),
        (hs.horizontal.Hierarchical(rounds=2, edges=2, cohort=3, edge_rounds=2), ONE_BIT | hs.mean(), 4),
        (hs.decentralized.Choco(rounds=3, codec=ONE_BIT, gamma=0.5), None, 3),
        (hs.decentralized.DecentralizedSGD(rounds=3), None, 3),
        (hs.decentralized.GradientTracking(rounds=3), None, 3),
    ],
    ids=lambda value: type(value).__name__,
)
def test_no_protocol_moves_a_tensor_before_it_is_unfrozen(protocol: Any, aggregation: Any, last_round: int) -> None:
    assert_only_the_body_is_unchanged(train(protocol, aggregation, first_round=last_round + 1).params)

    unfrozen = train(protocol, aggregation, first_round=last_round).params
    assert not np.array_equal(unfrozen[BODY], INITIAL[BODY])


def test_clients_receive_frozen_tensors_exactly() -> None:
    outcome = train(hs.FedAvg(**ROUNDS, broadcast=ONE_BIT))
    assert outcome.states["server"].broadcast.changes, "the clients received compressed changes"
    assert_only_the_body_is_unchanged(outcome.states[DATA.names[0]].model)


@pytest.mark.slow
def test_clients_receive_an_algorithms_frozen_head_over_a_network() -> None:
    data = hs.data.arrays(X, (X[:, 0] > 0).astype(int)).partition(hs.data.IID(), parties=2, seed=0)
    plan = hs.Plan(hs.FedBABU(rounds=3, cohort=2, quorum=1.0, broadcast=ONE_BIT), MLP)

    outcome = laws.runs_over_a_network(plan, data)

    head = INITIAL.layout.names[-1]
    np.testing.assert_array_equal(outcome.states[data.names[0]].model[head], outcome.params[head])


def test_server_and_client_state_collect_no_noise_for_frozen_tensors() -> None:
    outcome = train(hs.FedDyn(**ROUNDS), ONE_BIT | hs.mean())
    for state in outcome.states.values():
        h = INITIAL.replaced(state.slots["h"].array)
        assert h.flat.any() and not h[BODY].any()


@pytest.mark.slow
@pytest.mark.parametrize("setting", [{"layer_lr_scales": {"0": 0}}, {"unfreeze_at_round": {"0": 4}}], ids=str)
def test_torch_declares_its_frozen_layers(setting: dict[str, Any]) -> None:
    nn = pytest.importorskip("torch.nn")

    def make_model() -> Any:
        body = nn.Linear(4, 4, bias=False)
        nn.init.eye_(body.weight)
        return nn.Sequential(body, nn.Linear(4, 2))

    learner = hs.learners.Torch(model=make_model, **setting)
    plan = hs.Plan(hs.FedAvg(**ROUNDS, broadcast=ONE_BIT), learner, pipelines.NOISE["gaussian"]())
    np.testing.assert_array_equal(hs.simulate(plan, DATA).params["0.weight"], np.eye(4))


def test_algorithm_may_change_the_tensors_that_it_derives() -> None:
    """FLoRA merges the adapters into base weights that no client trains."""

    @dataclass(frozen=True, kw_only=True)
    class DecaysTheBody(ServerWeightDecay):
        def algorithm(self, learner: Any) -> Algorithm:
            return replace(super().algorithm(learner), derived_layers=lambda layout: frozenset({BODY}))

    np.testing.assert_allclose(train(DecaysTheBody(**ROUNDS)).params[BODY], 0.9**3 * INITIAL[BODY], rtol=1e-5)
