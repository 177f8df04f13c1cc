"""FedGKT: small client models and a large server model train on the labels and on each other's logits."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

import hansa as hs
from hansa.core.examples import Examples
from hansa.core.message import Message
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor, softmax
from hansa.distillation import Distillation, FedGKT
from hansa.distillation.fedgkt import Features, ServerScores
from hansa.distillation.training import train_chain
from hansa.errors import PlanError, QuorumNotReached
from hansa.learners import MLP, Softmax
from hansa.simulation.simulate import try_simulate
from hansa.testing import laws
from hansa.testing.interception import tampered
from tests.distillation.blobs import DATA

DISTILLATION = Distillation(epochs=3, optimizer=hs.SGD(0.1))
HEAD = MLP(hidden=(16,), classes=3)


def plan(learner: Any = HEAD, **settings: Any) -> hs.Plan:
    return hs.Plan(
        FedGKT(**{"rounds": 2, "width": 4, "distillation": DISTILLATION, "deadline": 10.0, **settings}), learner
    )


def test_training_follows_gradient_of_label_and_distillation_loss() -> None:
    rng = np.random.default_rng(2)
    x, y, scores = rng.normal(size=(6, 2)), np.arange(6) % 3, rng.normal(size=(6, 3))
    body, head = MLP(hidden=(3,), loss="mse", dtype="float64", activation="tanh"), Softmax(dtype="float64")
    models = [body.init(Key.root(1), Examples(x, np.zeros((6, 2)))), head.init(Key.root(0), Examples(x, y))]
    models[1] = models[1].replaced(rng.normal(size=models[1].size))

    def loss(flats: list[Array]) -> float:
        actual = head.predict(models[1].replaced(flats[1]), body.predict(models[0].replaced(flats[0]), x))
        logs = np.log(softmax(actual))
        return float(-logs[np.arange(6), y].mean() - (softmax(scores) * logs).sum(axis=1).mean())

    config = Distillation(epochs=1, batch_size=6, optimizer=hs.SGD(1.0))
    actual = train_chain(config, [body, head], models, x, scores, y, Key.root(0))
    for index, model in enumerate(models):
        for entry in range(model.size):
            sides = []
            for sign in (1, -1):
                flats = [params.flat.copy() for params in models]
                flats[index][entry] += sign * 1e-5
                sides.append(loss(flats))
            assert model.flat[entry] - actual[index].flat[entry] == pytest.approx(
                (sides[0] - sides[1]) / 2e-5, abs=1e-7
            )


@pytest.mark.slow
def test_server_trains_on_features_and_clients_on_its_logits() -> None:
    run = laws.discloses_only(
        plan(rounds=3, distillation=Distillation(epochs=10, optimizer=hs.Adam(0.02))), DATA,
        {"server": {Features}, "client": {ServerScores}}, record=("client-0",),
    )  # fmt: skip
    assert run.metrics["test_accuracy"] > 0.85
    first, *later = (message.scores for message in run.view("client-0").of(ServerScores))  # type: ignore[attr-defined]
    assert first is None and all(logits.shape == (len(DATA.shard(0).train), 3) for logits in later)
    assert {name.partition(".")[0] for name in run.personal("client-0").layout.names} == {"body", "head"}


@pytest.mark.slow(except_for=["labels-value1-not integers in [0, 3)"])
@pytest.mark.parametrize(
    ("field", "value", "error_text"),
    [
        ("features", np.full((24, 4), np.nan, np.float32), "not finite"),
        ("labels", np.full(24, 7), "not integers in [0, 3)"),
        ("scores", np.zeros((24, 5), np.float32), "logit shape mismatch"),
        ("features", np.zeros((24, 9), np.float32), "feature shape mismatch"),
    ],
)
def test_malformed_features_are_rejected_by_party(field: str, value: Array, error_text: str) -> None:
    def corrupt(sender: str, to: str, message: Message) -> Message:
        is_target = isinstance(message, Features) and sender == "client-1"
        return replace(message, **{field: Tensor(value)}) if is_target else message

    config = plan(rounds=1, quorum=0.5)
    run = try_simulate(hs.Plan(tampered(config.protocol, corrupt), config.learner), DATA, progress=False)
    assert run.metrics["contributors"] == 3
    assert "client-1: " in run.history[-1].note and error_text in run.history[-1].note
    strict = plan(rounds=1, quorum=1.0)
    error = try_simulate(hs.Plan(tampered(strict.protocol, corrupt), strict.learner), DATA, progress=False).error
    assert isinstance(error, QuorumNotReached) and "client-1" in str(error)


@pytest.mark.slow
def test_terminates_under_faults_and_resumes() -> None:
    laws.never_deadlocks(plan(), DATA, within=60.0, examples=4)
    laws.resumes_identically(plan(), DATA)


@pytest.mark.slow
def test_runs_over_network() -> None:
    laws.runs_over_a_network(plan(), DATA)


def test_dp_sgd_is_rejected() -> None:
    private = Softmax(classes=3, dp_sgd=hs.learners.DPSGDConfig(noise_multiplier=1.0))
    with pytest.raises(PlanError, match="remove 'dp_sgd'"):
        plan(private)
