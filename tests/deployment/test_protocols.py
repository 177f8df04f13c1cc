"""Every registered protocol produces the same model in deployment as in simulation, bit for bit.

The simulator's batched training sums in a different order, so the oracle uses an unbatched learner, and the batched
simulation need only be close. FedNova scales each update before sending it: the simulator keeps the row and its factor,
while the network rounds the product to float32. FedBuff is independent of arrival order here, because its buffer,
its concurrency and the federation have the same size. ``tests/vertical`` covers the vertical protocols.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, cast

import numpy as np
import pytest

from hansa import plan as plans
from hansa.config import registry
from hansa.core.capabilities import Capabilities, get_capabilities
from hansa.core.examples import Examples
from hansa.core.learner import Learner, LocalWork, Metrics, SupportsGradients, SupportsPredict, SupportsRepresentations
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array, Rows
from hansa.core.update import Update
from hansa.learners.optimizers import Optimizer
from hansa.plan import Plan
from hansa.simulation import Run
from hansa.simulation.simulate import try_simulate
from tests.deployment.federation import Federation, drive, federation, iris
from tests.required_settings import is_required

TESTED_ELSEWHERE = {
    "fedbn",
    "analysis",
    "cross_site",
    "evaluate",
    "boosting",
    "gosgd",
    "fedmd",
    "feddf",
    "one_shot",
    "fedgkt",
    "fedex_lora",
    "flora",
    "hetlora",
    "fleet",
    "fleet_statistics",
    "driver",
    "flower",
}
"""Protocols that need their own setup and are deployed in their own tests.

FedBN needs a model that the policy lists, analytics and evaluate train none, cross-site evaluation has many, boosting grows trees,
GoSGD depends on arrival order, the distillation protocols learn from predictions, the LoRA variants need adapters, a fleet
needs devices, and a driver or a Flower app needs a coordinator.
"""
PROTOCOLS = sorted(
    name
    for name, place in registry.names("protocols").items()
    if ".vertical" not in place and name not in TESTED_ELSEWHERE
)
CLOSE_ONLY = {"fednova", "term", "afl"}
"""Protocols that scale an update before sending it; see the module docstring."""
AS_FEDAVG = {"apfl", "ditto", "fedbuff", "federaser"}
"""Protocols whose global model equals FedAvg's under full participation."""
FAST = {"fedavg", "scaffold", "fedbuff", "d_psgd"}
"""The fast subset: synchronous, stateful clients, asynchronous, decentralized. `make slow` runs the others."""
REQUIRED_SETTINGS = {
    "mu": 0.1,
    "server_learning_rate": 0.1,
    "codec": '{ name = "quantize", bits = 8 }',
    "gamma": 1.0,
    "edges": 1,
}
"""Values of the settings that have no default."""
SIZES = {"rounds": 3, "cohort": 4, "concurrency": 4, "buffer_size": 4, "alternating_tensors": ["weight", "bias"]}
"""Full participation and this model's tensor names, for the protocols that have these settings."""
LEARNER = """
[learner]
name = "softmax"
batch_size = 8
optimizer = { name = "sgd", learning_rate = 0.1 }
"""

LAYERED = LEARNER.replace('"softmax"', '"mlp"\nhidden = [4]')
LEARNERS = dict.fromkeys(("fedper", "fedrep", "fedbabu", "lg_fedavg", "moon"), LAYERED)
"""Learner overrides for the protocols that need hidden layers."""


def make_plan(name: str, seed: int = 7) -> str:
    """Return a small plan for a protocol, with all its required settings."""
    fields = dataclasses.fields(registry.find("protocols", name))
    required = {f.name for f in fields if is_required(f)}
    settings = {name: value for name, value in REQUIRED_SETTINGS.items() if name in required}
    settings |= {f.name: SIZES[f.name] for f in fields if f.name in SIZES}
    assert required <= set(settings), f"{name} has a new setting without a default: add it to REQUIRED_SETTINGS"
    lines = "\n".join(f"{key} = {value}" for key, value in settings.items())
    return f'name = "{name}"\nseed = {seed}\n[protocol]\nname = "{name}"\n{lines}\n{LEARNERS.get(name, LEARNER)}'


@dataclass(frozen=True)
class UnbatchedLearner:
    """Wraps a learner and hides its batched training, so that the simulator trains clients one at a time."""

    learner: Learner
    optimizer: Optimizer
    epochs: int
    batch_size: int

    def init(self, rng: Key, example: Examples) -> Params:
        return self.learner.init(rng, example)

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        return self.learner.fit(params, data, work, rng)

    def evaluate(self, params: Params, data: Examples) -> Metrics:
        return self.learner.evaluate(params, data)

    def capabilities(self) -> Capabilities:
        return get_capabilities(self.learner)

    def gradient(self, params: Params, data: Examples) -> Array:
        gradient: Array = cast(SupportsGradients, self.learner).gradient(params, data)
        return gradient

    def gradients(self, params: Params, datas: Sequence[Examples]) -> Rows:
        return cast(SupportsGradients, self.learner).gradients(params, datas)

    def predict(self, params: Params, x: Array) -> Array:
        return cast(SupportsPredict, self.learner).predict(params, x)

    def represent(self, params: Params, x: Array) -> Array:
        return cast(SupportsRepresentations, self.learner).represent(params, x)

    def representation_vjp(self, params: Params, x: Array, cotangent: Array) -> Array:
        return cast(SupportsRepresentations, self.learner).representation_vjp(params, x, cotangent)


@cache
def simulate_plan(text: str, one_by_one: bool = True) -> Run:
    plan: Plan = plans.parse(text, {})[0]
    if one_by_one:
        learner: Any = plan.learner
        plan = dataclasses.replace(
            plan, learner=UnbatchedLearner(learner, learner.optimizer, learner.epochs, learner.batch_size)
        )
    run = try_simulate(plan, iris())
    assert run.status == "completed", run.cause
    return run


def assert_same_models(run: Run, models: dict[str, Params], name: str) -> None:
    """Assert that the deployed models match the simulation's, party by party."""
    expected = {party: result for party, result in run.results.items() if isinstance(result, Params)}
    assert expected
    assert set(models) == set(expected)
    for party, params in models.items():
        assert params.layout == expected[party].layout
        if name in CLOSE_ONLY:
            np.testing.assert_allclose(params.flat, expected[party].flat, rtol=1e-5, atol=1e-6)
        else:
            np.testing.assert_array_equal(params.flat, expected[party].flat)


async def deploy_plan(fed: Federation, text: str, **fields: Any) -> dict[str, Params]:
    run = await fed.submit(text, **fields)
    view = await fed.end(run)
    assert view.status == "completed", (view.status, view.cause, view.party, view.remedy)
    return fed.models(run)


each_protocol = pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[] if name in FAST else [pytest.mark.slow]) for name in PROTOCOLS]
)


@each_protocol
def test_deployment_matches_simulation(name: str, tmp_path: Path) -> None:
    text = make_plan(name)
    oracle = simulate_plan(text)

    async def scenario() -> None:
        async with federation(tmp_path) as fed:
            if name in FAST:
                assert_same_models(oracle, await deploy_plan(fed, text), name)
            # With the server on a client's node, remote messages are sealed and local ones bypass the hub.
            assert_same_models(oracle, await deploy_plan(fed, text, server="node-2"), name)

    drive(scenario())


@each_protocol
def test_batched_simulation_is_close_to_unbatched(name: str) -> None:
    text = make_plan(name)
    plain, batched = simulate_plan(text), simulate_plan(text, one_by_one=False)
    for party, result in plain.results.items():
        if isinstance(result, Params):
            np.testing.assert_allclose(batched.results[party].flat, result.flat, rtol=1e-5, atol=1e-6)


@pytest.mark.slow
def test_protocols_produce_distinct_models() -> None:
    models = {name: simulate_plan(make_plan(name)).results for name in PROTOCOLS if name not in AS_FEDAVG}
    flats = [
        next(iter(value for value in results.values() if isinstance(value, Params))).flat for results in models.values()
    ]
    different = {flat.tobytes() for flat in flats}
    assert len(different) == len(models)


@pytest.mark.slow
def test_concurrent_runs_match_their_simulations(tmp_path: Path) -> None:
    names = ["scaffold", "d_psgd", "fedbuff"]
    texts = [make_plan(name, seed) for seed, name in enumerate(names)]
    servers = ["node-0", "hub", "node-3"]

    async def scenario() -> None:
        async with federation(tmp_path) as fed:
            results = await asyncio.gather(
                *(deploy_plan(fed, text, server=server) for text, server in zip(texts, servers, strict=True))
            )
            for name, text, models in zip(names, texts, results, strict=True):
                assert_same_models(simulate_plan(text), models, name)

    drive(scenario())


@pytest.mark.slow
def test_run_uses_only_invited_nodes(tmp_path: Path) -> None:
    text, invited = make_plan("fedavg").replace("cohort = 4", "cohort = 2"), ("node-3", "node-1")

    async def scenario() -> list[int | None]:
        async with federation(tmp_path) as fed:
            run = await fed.submit(text, parties=invited)
            view = await fed.end(run)
            assert view.status == "completed", view.cause
            assert [seat.party for seat in view.participants] == ["server", *invited]
            return [event.round for event in await fed.events(run, "round")]

    assert drive(scenario()) == [0, 1, 2, 3]


@pytest.mark.slow
def test_worker_processes_match_simulation(tmp_path: Path) -> None:
    text = make_plan("fedavg")

    async def scenario() -> None:
        async with federation(tmp_path, processes=True) as fed:
            models = await deploy_plan(fed, text)
            oracle = simulate_plan(text)
            np.testing.assert_allclose(models["server"].flat, oracle.results["server"].flat, rtol=1e-6, atol=1e-7)

    drive(scenario(), 120.0)
