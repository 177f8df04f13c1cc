"""Starting a run from the final party states of an earlier run."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import hansa
from hansa import Cyclic, FedAvg, FedBuff, Plan
from hansa.artifacts import party_states
from hansa.decentralized.d_psgd import DecentralizedSGD, PeerModel
from hansa.errors import ConfigError, PlanError
from hansa.horizontal.engine.client import PartyState
from hansa.horizontal.engine.evaluation import Evaluation
from hansa.horizontal.engine.round import RoundState
from hansa.learners import MLP, SGD, Softmax
from hansa.simulation.simulate import try_simulate
from tests.deployment.federation import iris

NO_PARTY_EVALUATION = Evaluation(parties=0)
LEARNER = Softmax(batch_size=8, optimizer=SGD(0.05))


def train(folder: Path | None = None, protocol: Any = None, **parts: Any) -> hansa.Run:
    plan = Plan(protocol or FedAvg(rounds=2, cohort=4, evaluation=NO_PARTY_EVALUATION), LEARNER, name="first", **parts)
    return hansa.simulate(plan, iris(), folder=folder)


@pytest.mark.parametrize(
    "protocol",
    [
        FedAvg(rounds=1, cohort=4, evaluation=NO_PARTY_EVALUATION),
        FedBuff(rounds=1, concurrency=4, buffer_size=4, evaluation=NO_PARTY_EVALUATION),
        Cyclic(rounds=1, evaluation=NO_PARTY_EVALUATION),
    ],
)
def test_run_starts_from_earlier_model(protocol: Any) -> None:
    first = train()
    assert first.params is not None
    second = hansa.simulate(Plan(protocol, LEARNER, seed=3), iris(), inputs={"model": first})
    assert second.history[0].metrics["test_loss"] == first.history[-1].metrics["test_loss"]


def test_each_peer_starts_from_its_own_model() -> None:
    first = train(protocol=DecentralizedSGD(rounds=2))
    frozen = Softmax(batch_size=8, optimizer=SGD(1e-30))
    second = hansa.simulate(
        Plan(DecentralizedSGD(rounds=1), frozen), iris(), inputs={"model": first}, record=("node-0",)
    )
    models = {sender: message.model.array for sender, message in second.raise_if_failed().view("node-0").messages
              if isinstance(message, PeerModel)}  # fmt: skip
    assert len(models) == 2
    for name, model in models.items():
        np.testing.assert_array_equal(model, first.results[name].flat)


@pytest.mark.slow
def test_input_name_resolves_to_newest_run_folder(tmp_path: Path) -> None:
    *_, newest = [train(tmp_path / f"first-{number}", seed=number) for number in (1, 2, 10)]
    plan = Plan(FedAvg(rounds=1, cohort=4, evaluation=NO_PARTY_EVALUATION), LEARNER, inputs={"model": "run:first"})
    assert Plan(plan.protocol, LEARNER).digest != plan.digest
    by_name = hansa.simulate(plan, iris(), folder=tmp_path / "second")
    by_value = hansa.simulate(plan, iris(), inputs={"model": newest})
    assert by_name.params is not None and by_value.params is not None
    np.testing.assert_array_equal(by_name.params.flat, by_value.params.flat)


@pytest.mark.slow
def test_failed_run_is_not_used_as_input(tmp_path: Path) -> None:
    completed = train(tmp_path / "first-1")
    broken = Plan(FedAvg(rounds=2, cohort=4), Softmax(batch_size=8, optimizer=SGD(1e300)), name="first")
    assert try_simulate(broken, iris(), folder=tmp_path / "first-2").status == "failed"
    plan = Plan(FedAvg(rounds=1, cohort=4, evaluation=NO_PARTY_EVALUATION), LEARNER, inputs={"model": "run:first"})
    second = hansa.simulate(plan, iris(), folder=tmp_path / "second")
    assert second.history[0].metrics["test_loss"] == completed.history[-1].metrics["test_loss"]
    pinned = Plan(FedAvg(rounds=1, cohort=4), LEARNER, inputs={"model": "run:first-2"})
    with pytest.raises(ConfigError, match=r"no run called 'first-2' in .* is complete"):
        try_simulate(pinned, iris(), folder=tmp_path / "third")


def test_invalid_inputs_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(PlanError, match="write run:NAME"):
        Plan(FedAvg(rounds=1, cohort=4), LEARNER, inputs={"model": "../../etc"})
    plan = Plan(FedAvg(rounds=1, cohort=4), LEARNER, inputs={"model": "run:nowhere"})
    with pytest.raises(ConfigError, match="no run called 'nowhere'"):
        hansa.simulate(plan, iris(), folder=tmp_path / "second")
    other = Plan(FedAvg(rounds=1, cohort=4), MLP((4,)))
    with pytest.raises(ConfigError, match="holds no model of this plan's learner"):
        hansa.simulate(other, iris(), inputs={"model": train()})


def test_party_states_round_trip(tmp_path: Path) -> None:
    states: dict[str, Any] = {"server": train().states["server"], "ä": PartyState(2, {})}
    party_states.write(tmp_path, states)
    loaded = party_states.read(tmp_path, (RoundState, PartyState)).states
    assert loaded["ä"] == states["ä"]
    np.testing.assert_array_equal(loaded["server"].params.flat, states["server"].params.flat)  # type: ignore[attr-defined]
    file = tmp_path / party_states.FILE
    intact = file.read_bytes()
    for damaged in (intact[:-65], intact[:5], b"\xff" * 100, intact + b"x"):
        file.write_bytes(damaged)
        with pytest.raises(ConfigError, match="damaged"):
            party_states.read(tmp_path, (RoundState, PartyState))
