"""Algorithms against client drift, each compared with a reference loop from its paper."""

from __future__ import annotations

import re
from dataclasses import MISSING, fields
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation import Contribution
from hansa.config import registry
from hansa.core.examples import Examples
from hansa.core.params import Params
from hansa.core.protocol import CollectRequest
from hansa.core.rng import Key
from hansa.core.tensor import Tensor
from hansa.core.update import Mean, Update
from hansa.errors import ConfigError, PlanError, RunError
from hansa.horizontal import ClientRound, Fixed
from hansa.horizontal.engine.client import PartyState, TrainTask, make_round_context
from hansa.horizontal.engine.logit_adjustment import count_classes
from hansa.horizontal.engine.server import Synchronous
from hansa.horizontal.optimization.moon import compute_contrastive_gradient
from hansa.testing import FakeParty, LeastSquares, SmallData, regression
from hansa.testing.small_data import Vector
from tests.horizontal.helpers import QUIET, model, run, values
from tests.horizontal.reference_sgd import (
    BATCH,
    EPOCHS,
    RATE,
    SIZES,
    assert_matches,
    batches,
    gradient,
    initial_model,
    settings,
)

DATA = regression(SIZES)
WEIGHTS = np.array(SIZES) / sum(SIZES)


def corrected_update(w: Vector, index: int, round: int, scale: float, correction: Vector) -> tuple[Vector, int]:
    """Return a client's update after steps along ``scale * gradient + correction``, and the number of steps."""
    v, (x, y) = w, DATA.arrays[index]
    steps = batches(f"client-{index}", round, len(y))
    for rows in steps:
        v = v - RATE * (scale * gradient(v, x[rows], y[rows]) + correction)
    return v - w, len(steps)


def test_fedcm_matches_reference() -> None:
    w, direction = initial_model(), np.zeros(3)
    for round in range(1, 7):
        updates = [corrected_update(w, index, round, 0.3, 0.7 * direction) for index in range(len(DATA))]
        change = sum(weight * delta for weight, (delta, _) in zip(WEIGHTS, updates, strict=True))
        direction = -change / (RATE * sum(weight * steps for weight, (_, steps) in zip(WEIGHTS, updates, strict=True)))
        w = w + 0.8 * change
    assert_matches(model(run(hs.FedCM(**settings(alpha=0.3, server_learning_rate=0.8)), DATA)), w)


def test_mimelite_applies_fixed_server_momentum_locally() -> None:
    w, momentum = initial_model(), np.zeros(3)
    for round in range(1, 7):
        deltas = [corrected_update(w, index, round, 0.4, 0.6 * momentum)[0] for index in range(len(DATA))]
        grads = [gradient(w, x, y) for x, y in DATA.arrays]
        w, momentum = w + WEIGHTS @ deltas, 0.4 * (WEIGHTS @ grads) + 0.6 * momentum
    assert_matches(model(run(hs.MimeLite(**settings(momentum=0.6)), DATA)), w)


def test_fedexp_extrapolates_when_updates_disagree() -> None:
    w, rates = initial_model(), []
    for round in range(1, 7):
        deltas = np.array([corrected_update(w, index, round, 1.0, np.zeros(3))[0] for index in range(len(DATA))])
        mean = deltas.mean(0)
        rates.append(min(3.0, max(1.0, float((deltas**2).sum() / (2 * len(deltas) * (mean @ mean + 1e-3))))))
        w = w + rates[-1] * mean
    outcome = run(
        hs.FedExP(**settings(max_server_learning_rate=3.0, average_iterates=False)),
        DATA,
        aggregation=hs.mean("uniform"),
    )
    assert_matches(model(outcome), w)
    assert values(outcome, "server_learning_rate") == pytest.approx(rates)
    assert min(rates) < 3.0 == max(rates), "the limit was never reached, or always"


def test_fedsam_takes_gradient_at_perturbed_weights() -> None:
    w = initial_model()
    for round in range(1, 7):
        ends = []
        for index, (x, y) in enumerate(DATA.arrays):
            v = w
            for rows in batches(f"client-{index}", round, len(y)):
                grad = gradient(v, x[rows], y[rows])
                v = v - RATE * gradient(v + 0.3 * grad / np.linalg.norm(grad), x[rows], y[rows])
            ends.append(v)
        w = WEIGHTS @ ends
    assert_matches(model(run(hs.FedSAM(**settings(rho=0.3, epochs=EPOCHS, batch_size=BATCH)), DATA)), w)


def test_fedlc_lowers_logits_of_rare_classes_during_training() -> None:
    rng = np.random.default_rng(3)
    x, y = rng.normal(size=(12, 4)), np.array([0] * 8 + [2] * 3 + [3])
    data = hs.data.from_parties({"a": (x, y), "b": (x[::-1], np.arange(12) % 4)}, test=0.0)
    learner: Any = hs.learners.Softmax(dtype="float64", batch_size=100, optimizer=hs.SGD(0.5), classes=4)
    protocol = hs.FedLC(rounds=1, cohort=1, sampling=Fixed(("a",)), tau=2.0, evaluation=QUIET)
    params: Any = run(protocol, data, learner).params
    scores = -2.0 * np.array([8.0, np.inf, 3.0, 1.0]) ** -0.25  # the initial model's logits are 0
    scores[1] = -np.inf  # a class that the client lacks
    grad = np.exp(scores) / np.exp(scores).sum() - np.eye(4)[y]
    np.testing.assert_allclose(params["weight"], -0.5 * grad.T @ x / 12, atol=1e-7)
    np.testing.assert_allclose(params["bias"], -0.5 * grad.mean(0), atol=1e-7)
    assert not params["weight"][1].any()


def test_bias_probe_tolerates_large_logits() -> None:
    learner, rows = hs.learners.Softmax(), Examples(np.ones((3, 2), np.float32), np.arange(3))
    large = learner.init(Key.root(0), rows) + np.full(9, 1e8, np.float32)
    assert count_classes(learner, large, rows, "FedLC") == 3


@pytest.mark.slow(except_for=["protocol0", "protocol4"])
@pytest.mark.parametrize(
    "protocol",
    [
        hs.FedSAM(**settings(rho=0.0, epochs=EPOCHS, batch_size=BATCH)),
        hs.FedCM(**settings(alpha=1.0)),
        hs.AdaBest(**settings(beta=0.0, mu=0.0, weights="examples")),
        hs.MimeLite(**settings(momentum=0.0)),
        hs.FedExP(**settings(max_server_learning_rate=1.0)),
    ],
)
def test_each_reduces_to_fedavg(protocol: Any) -> None:
    np.testing.assert_allclose(model(run(protocol, DATA)), model(run(hs.FedAvg(**settings()), DATA)), atol=1e-13)


def test_fedexp_does_not_extrapolate_identical_clients() -> None:
    same_rows = SmallData([DATA.arrays[0]] * 3)
    learner = LeastSquares(batch_size=100)
    outcome = run(hs.FedExP(**{**settings(rounds=2), "cohort": 3}), same_rows, learner)
    assert values(outcome, "server_learning_rate") == [1.0] * 2
    clipped = run(hs.FedExP(**{**settings(rounds=2), "cohort": 3}), same_rows, learner, hs.clip(0.01) | hs.mean())
    assert values(clipped, "server_learning_rate") == [1.0] * 2, (
        "clipping shrinks the mean, but the squared norms are reported before clipping"
    )


@pytest.mark.parametrize(
    ("protocol", "number"),
    [
        (hs.QFedAvg(**settings(rounds=1)), "curvature"),
        (hs.FedNova(**settings(rounds=1)), "reach"),
        (hs.FedCM(**settings(rounds=1)), "steps"),
        (hs.TERM(**settings(rounds=1)), "tilt"),
    ],
)
def test_negative_client_scalar_cannot_reverse_the_step(protocol: Any, number: str) -> None:
    learner = LeastSquares()
    params = learner.init(Key.root(0), DATA.example)
    task = TrainTask(1, params, {"level": Tensor(np.zeros(1))} if number == "tilt" else {})
    context = make_round_context(FakeParty("server"), protocol.algorithm(learner), learner, task)
    updates = {"a": 3.0, "b": 1.0, "c": -1e6}
    sent = [(name, Contribution(1, Tensor(np.ones(3)), 1.0, {number: value})) for name, value in updates.items()]
    me, results = FakeParty("server", received=sent), []

    async def collect(me: Any) -> None:
        request = CollectRequest(dict.fromkeys(updates, 1), 1.0, 1, 3, 3, dtype="float64", occasion=context)
        results.append(await hs.mean().collect(me, request, {}))

    me.run(collect)
    assert set(results[0].contributors) == {"a", "b"}
    secure: Mean[Any] = Mean(np.ones(3), 3.0, 3, {number: -1e6})
    algorithm = protocol.algorithm(learner)
    with pytest.raises(RunError, match=f"mean '{number}' is -1e\\+06.*positive"):
        algorithm.server_step(params, algorithm.init_server_state(params), secure, 1, 1.0)


@pytest.mark.parametrize(
    "protocol",
    [
        hs.QFedAvg(**settings(rounds=2, q=1.5)),
        hs.FedNova(**settings(rounds=2)),
        hs.FedCM(**settings(rounds=2)),
        hs.FedExP(**settings(rounds=2)),
    ],
)
def test_client_scalars_pass_through_secure_aggregation(protocol: Any) -> None:
    clear = run(protocol, DATA, aggregation=hs.clip(100.0) | hs.mean())
    secure = run(protocol, DATA, aggregation=hs.clip(100.0) | hs.secure_sum())
    np.testing.assert_allclose(model(secure), model(clear), atol=1e-4)
    for noised in (
        hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(1.0),
        hs.clip(1.0) | hs.local_gaussian(1.0) | hs.mean("uniform"),
    ):
        with pytest.raises(ConfigError, match="DP stages do not release"):
            run(protocol, DATA, aggregation=noised)


def test_secure_aggregation_preserves_precision_of_small_losses() -> None:
    near = SmallData([(x, x @ (initial_model() + 0.1)) for x, _ in DATA.arrays])
    ends: list[Any] = [hs.clip(1.0) | hs.mean("uniform"), hs.clip(1.0) | hs.secure_sum()]
    clear, secure = (model(run(hs.QFedAvg(**settings(q=3.0, rounds=8)), near, aggregation=end)) for end in ends)
    np.testing.assert_allclose(secure, clear, atol=1e-4)


def test_large_scalar_passes_through_secure_aggregation() -> None:
    far, protocol = SmallData([(x, 1e4 * y) for x, y in DATA.arrays]), hs.QFedAvg(**settings(q=3.0))
    plain, secure = (run(protocol, far, aggregation=hs.clip(100.0) | end) for end in (hs.mean(), hs.secure_sum()))
    curvature = plain.history[1].metrics["train_curvature"]
    assert curvature > 2**20 and secure.history[1].metrics["train_curvature"] == pytest.approx(curvature)


def test_unsupported_configuration_is_rejected() -> None:
    adam: Any = hs.learners.Softmax(optimizer=hs.Adam())
    for kind in (hs.FedCM, hs.MimeLite):
        with pytest.raises(PlanError, match="needs a learner whose optimizer is SGD"):
            hs.Plan(kind(**settings()), adam)
    with pytest.raises(ConfigError, match=r"FedExP\.max_server_learning_rate must be at least 1"):
        hs.FedExP(**settings(max_server_learning_rate=0.5))


def test_adabests_drift_estimate_decays_with_staleness() -> None:
    """Cohorts rotate, so clients return after skipping rounds."""
    beta, mu, w, last = 0.5, 0.3, initial_model(), initial_model()
    drift = {index: (0, np.zeros(3)) for index in range(5)}
    cohorts = [[0, 1], [1, 2], [3, 4], [0, 2]]
    algorithm = hs.AdaBest(**settings(beta=beta, mu=mu)).algorithm(LeastSquares())
    params, states = Params.of({"w": w}, dtype="float64"), dict[int, Any]()
    slots = algorithm.init_server_state(params)
    for round, cohort in enumerate(cohorts, 1):
        total, ends = np.zeros(3), []
        for index in cohort:
            last_round, h = drift[index]
            change, _ = corrected_update(w, index, round, 1.0, -h)
            ends.append(w + change)
            drift[index] = round, h / (round - last_round) - mu * change
            local = ClientRound(round, params, {}, states.get(index, {}))
            key = Key.root(0).child(f"client-{index}/fit", round)
            update = LeastSquares().fit(params, DATA.shard(index).train, algorithm.work(local), key)
            update, states[index] = algorithm.report(local, update)
            total += update.delta.array / 2
        average = np.mean(ends, axis=0)
        w, last = average + beta * (average - last), average
        flat, slots = algorithm.server_step(params, slots, Mean(total, 2.0, 2, {}), round, 0.4)
        params = params.replaced(flat)
    assert_matches(params.flat, w)


@pytest.mark.parametrize("protocol", [hs.AdaBest(**settings()), hs.AFL(**settings())])
def test_repeated_round_is_idempotent(protocol: Any) -> None:
    """An interrupted server repeats the round with the same model."""
    client, first = (
        protocol.roles(LeastSquares(), hs.mean())["client"],
        Params.of({"w": initial_model()}, dtype="float64"),
    )
    shared = {"level": Tensor(np.zeros(1))} if isinstance(protocol, hs.AFL) else {}
    task, saved, sent = TrainTask(4, first, shared), None, []
    for _ in range(2):
        me = FakeParty("client-0", received=[("server", task)], data=DATA.shard(0), saved=saved)
        me.run(client.program)
        saved = me.saved
        sent.append(next(message for _, message in me.sent if isinstance(message, Contribution)))
    assert sent[0].scalars == sent[1].scalars
    np.testing.assert_array_equal(sent[0].delta.array, sent[1].delta.array)
    assert isinstance(saved, PartyState)
    assert all(np.isfinite(slot.array).all() for slot in saved.slots.values())


def test_adabests_corrections_survive_a_new_run() -> None:
    """Round numbers restart in a new run, so the stored round says nothing about staleness."""
    algorithm = hs.AdaBest(**settings(mu=0.0)).algorithm(LeastSquares())
    state = {"h": np.ones(3), "round": np.array([50])}
    for round in (1, 50):
        local = ClientRound(round, Params.of({"w": np.zeros(3)}, dtype="float64"), {}, state)
        slots = algorithm.report(local, Update(Tensor(np.zeros(3)), 1.0, {}))[1]
        np.testing.assert_array_equal(slots["h"], np.ones(3))


def test_moons_contrastive_gradient_matches_its_loss() -> None:
    rng = np.random.default_rng(5)
    local, global_z, last = rng.normal(size=(3, 4, 6))

    def loss(z: Vector) -> float:
        positive, negative = (
            (z * other).sum(1) / np.linalg.norm(z, axis=1) / np.linalg.norm(other, axis=1) for other in (global_z, last)
        )
        return float(-np.log(np.exp(positive / 0.5) / (np.exp(positive / 0.5) + np.exp(negative / 0.5))).sum())

    actual, perturbations = (
        compute_contrastive_gradient(local, global_z, last, 0.5),
        1e-6 * np.eye(24).reshape(24, 4, 6),
    )
    grads = [(loss(local + h) - loss(local - h)) / 2e-6 for h in perturbations]
    np.testing.assert_allclose(actual.reshape(-1), grads, atol=1e-8)


def test_moons_steps_follow_the_gradient_of_its_objective() -> None:
    """The contrastive term also acts in the second step, when the local model differs from the global one."""
    rng, learner = np.random.default_rng(6), hs.learners.MLP((3,), dtype="float64", optimizer=hs.SGD(0.2))
    rows: Any = Examples(rng.normal(size=(9, 2)), np.arange(9) % 2)
    received = learner.init(Key.root(1), rows)
    last = received + rng.normal(size=received.size)
    algorithm = hs.MOON(**settings(mu=2.0, temperature=0.4, epochs=2, batch_size=9)).algorithm(learner)

    def objective(w: Vector) -> float:
        z, global_z, before = (learner.represent(params, rows.x) for params in (received.replaced(w), received, last))
        positive, negative = (
            (z * other).sum(1) / np.linalg.norm(z, axis=1) / np.linalg.norm(other, axis=1)
            for other in (global_z, before)
        )
        contrast = np.log1p(np.exp((negative - positive) / 0.4)).mean()
        return float(learner.evaluate(received.replaced(w), rows)["loss"] + 2.0 * contrast)

    w, perturbations = received.flat, 1e-6 * np.eye(received.size)
    for _ in range(2):
        w = w - 0.2 * np.array([(objective(w + h) - objective(w - h)) / 2e-6 for h in perturbations])
    local = ClientRound(2, received, {}, {"last model": last.flat})
    update, slots = algorithm.report(local, learner.fit(received, rows, algorithm.work(local), Key.root(2)))
    np.testing.assert_allclose(slots["last model"], w, atol=1e-7)
    np.testing.assert_allclose(update.delta.array, w - received.flat, atol=1e-7)


def test_moon_matches_fedavg_in_first_round_or_at_zero_mu() -> None:
    data = hs.data.from_parties({f"p{index}": (x, (y > 0).astype(int)) for index, (x, y) in enumerate(DATA.arrays)})
    learner: Any = hs.learners.MLP((5,), dtype="float64", batch_size=4, optimizer=hs.SGD(0.2))
    for rounds, mu in ((3, 0.0), (1, 5.0)):
        common: Any = {"rounds": rounds, "cohort": 5, "evaluation": QUIET}
        moon, plain = hs.MOON(mu=mu, batch_size=4, **common), hs.FedAvg(**common)
        actual, expected = (run(protocol, data, learner).raise_if_failed().params for protocol in (moon, plain))
        assert actual is not None and expected is not None
        np.testing.assert_allclose(actual.flat, expected.flat, atol=1e-12)


@pytest.mark.parametrize("aggregation", [hs.median(), hs.clip(1.0) | hs.multi_krum(1)])
def test_robust_rules_are_rejected_with_client_scalars(aggregation: Any) -> None:
    with pytest.raises(ConfigError, match="which a robust rule does not return"):
        run(hs.IFCA(**settings()), DATA, aggregation=aggregation)


def test_docs_list_algorithms_that_need_client_scalars() -> None:
    text, learner = (
        Path("docs/train/plans.md").read_text(encoding="utf-8"),
        hs.learners.MLP(optimizer=hs.SGD(0.01)),
    )
    (line,) = (part for part in text.split("\n\n") if "need averages of client scalars" in " ".join(part.split()))
    needing = set()
    for name in registry.names("protocols"):
        kind = registry.find("protocols", name)
        if issubclass(kind, Synchronous):
            required = {
                field.name: 0.1
                for field in fields(kind)
                if field.default is field.default_factory is MISSING or field.name == "scale"
            }
            algorithm = kind(**{**required, "rounds": 1, "cohort": 5}).algorithm(learner)
            needing |= {name} if algorithm.scalars else set()
    assert set(re.findall("`([a-z_]+)`", line.partition(" need ")[0])) == needing
