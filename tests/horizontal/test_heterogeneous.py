"""FedDyn, q-FedAvg, Per-FedAvg and pFedMe on clients with heterogeneous objectives."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.core.learner import LocalWork
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Tensor
from hansa.core.update import Mean, Update
from hansa.errors import PlanError
from hansa.horizontal import ClientRound
from hansa.testing import LeastSquares, SmallData, regression
from hansa.testing.small_data import Vector
from tests.horizontal.helpers import QUIET, model, run


def make_non_iid_data() -> SmallData:
    """Return five clients with different sizes and shifted targets."""
    data = regression((6, 9, 12, 8, 7))
    return SmallData([(x, y + index * x[:, 0] - index) for index, (x, y) in enumerate(data.arrays)])


DATA = make_non_iid_data()


def optimum() -> Vector:
    """Return the minimizer of the unweighted mean of the clients' losses."""
    hessian: Any = sum(x.T @ x / len(x) for x, _ in DATA.arrays)
    result: Vector = np.linalg.solve(hessian, sum(x.T @ y / len(x) for x, y in DATA.arrays))
    return result


def run_with_exact_solver(protocol: Any, rounds: int, cohort: int) -> Vector:
    """Return the final model when clients solve their local problems exactly, using only the algorithm's hooks."""
    algorithm = protocol.algorithm(LeastSquares())
    params = Params.of({"w": np.zeros(DATA.arrays[0][0].shape[1])}, dtype="float64")
    slots, states = algorithm.init_server_state(params), dict[int, Any]()
    for round in range(1, rounds + 1):
        total = np.zeros(params.size)
        chosen = np.random.default_rng(round).permutation(len(DATA))[:cohort]
        for index in chosen.tolist():
            x, y = DATA.arrays[index]
            local = ClientRound(round, params, {}, states.get(index, {}))
            work = algorithm.work(local)
            hessian = x.T @ x / len(x) + work.proximal * np.eye(params.size)
            linear = 0.0 if work.gradient_correction is None else work.gradient_correction
            end = np.linalg.solve(hessian, x.T @ y / len(x) + work.proximal * params.flat - linear)
            update, states[index] = algorithm.report(local, Update(Tensor(end - params.flat), float(len(x)), {}))
            total += update.delta.array
        mean: Any = Mean(total / cohort, float(cohort), cohort, {})
        flat, slots = algorithm.server_step(params, slots, mean, round, cohort / len(DATA))
        params = params.replaced(flat)
    return params.flat


@pytest.mark.parametrize(("cohort", "rounds"), [(5, 100), (2, 300)])
def test_feddyn_reaches_global_optimum_where_fedavg_does_not(cohort: int, rounds: int) -> None:
    actual = run_with_exact_solver(hs.FedDyn(rounds=1, cohort=1, alpha=1.0), rounds, cohort)
    np.testing.assert_allclose(actual, optimum(), atol=1e-8)
    assert np.abs(run_with_exact_solver(hs.FedAvg(rounds=1, cohort=1), 50, cohort) - optimum()).max() > 1e-2


def test_feddyn_server_state_is_mean_of_client_states() -> None:
    outcome = run(hs.FedDyn(alpha=0.5, rounds=7, cohort=2, evaluation=QUIET), DATA, LeastSquares(epochs=1))
    server: Any = outcome.states["server"]
    client_states = [outcome.states[name].slots["h"].array for name in DATA.names if name in outcome.states]  # type: ignore[attr-defined]
    np.testing.assert_allclose(server.slots["h"].array, np.sum(client_states, axis=0) / len(DATA), atol=1e-12)


def test_feddyn_first_step_is_twice_fedavg_for_small_alpha() -> None:
    learner: Any = LeastSquares(epochs=1)
    settings: Any = {"rounds": 1, "cohort": 5, "evaluation": QUIET}
    first = learner.init(Key.root(0).child("server/init"), DATA.example).flat
    dynamic = model(run(hs.FedDyn(alpha=1e-7, **settings), DATA, learner)) - first
    plain = model(run(hs.FedAvg(**settings), DATA, learner, hs.mean("uniform"))) - first
    np.testing.assert_allclose(dynamic, 2 * plain, rtol=1e-5)


def test_qfedavg_matches_paper_and_reduces_to_fedavg() -> None:
    learner: Any = LeastSquares(epochs=1)
    settings: Any = {"rounds": 1, "cohort": 5, "evaluation": QUIET}
    plain = model(run(hs.FedAvg(**settings), DATA, learner, hs.mean("uniform")))
    np.testing.assert_allclose(model(run(hs.QFedAvg(q=0.0, **settings), DATA, learner)), plain, rtol=1e-12)
    first, smooth, q = learner.init(Key.root(0).child("server/init"), DATA.example), 1 / 0.05, 1.5
    gradients, curvatures = [], []
    for index, name in enumerate(DATA.names):
        train = DATA.shard(index).train
        loss = learner.evaluate(first, train)["loss"]
        update = learner.fit(first, train, LocalWork(1), Key.root(0).child(f"{name}/fit", 1))
        gradient = -smooth * update.delta.array
        gradients.append(loss**q * gradient)
        curvatures.append(q * loss ** (q - 1) * float(gradient @ gradient) + smooth * loss**q)
    expected = first.flat - sum(gradients) / sum(curvatures)
    np.testing.assert_allclose(model(run(hs.QFedAvg(q=q, **settings), DATA, learner)), expected, rtol=1e-8)


@pytest.mark.slow
def test_larger_q_lowers_worst_client_loss() -> None:
    def worst(q: float) -> float:
        actual = model(run(hs.QFedAvg(rounds=30, cohort=5, q=q, evaluation=QUIET), DATA, LeastSquares(epochs=1)))
        return max(float(np.mean((x @ actual - y) ** 2)) for x, y in DATA.arrays)

    assert worst(3.0) < 0.95 * worst(0.0)


def test_qfedavg_requires_sgd() -> None:
    with pytest.raises(PlanError, match="QFedAvg needs a learner whose optimizer is SGD"):
        hs.Plan(hs.QFedAvg(rounds=1, cohort=1), hs.learners.Softmax(optimizer=hs.Adam()))


def batch_gradient(index: int, rows: Any, at: Vector) -> Vector:
    """Return the gradient of a client's loss on the given rows."""
    x, y = DATA.arrays[index]
    result: Vector = x[rows].T @ (x[rows] @ at - y[rows]) / len(rows)
    return result


@pytest.mark.parametrize(("kind", "parts"), [("first_order", 2), ("hessian_free", 3)])
def test_perfedavg_matches_paper(kind: Any, parts: int) -> None:
    """Least squares has a constant Hessian, so the Hessian-free step must equal the exact MAML gradient."""
    settings: Any = {"inner_learning_rate": 0.3, "local_steps": 2, "batch_size": 3, "approximation": kind}
    learner = LeastSquares(optimizer=hs.SGD(0.1))
    first, ends = learner.init(Key.root(0).child("server/init"), DATA.example).flat, []
    for index, name in enumerate(DATA.names):
        w, count = first, len(DATA.arrays[index][1])
        size = min(3, count // parts)
        for step in range(2):
            order = Key.root(0).child(f"{name}/fit", 1).permutation(count, step)
            batches = [order[size * part : size * (part + 1)] for part in range(parts)]
            outer = batch_gradient(index, batches[1], w - 0.3 * batch_gradient(index, batches[0], w))
            if kind == "hessian_free":
                x = DATA.arrays[index][0][batches[2]]
                outer = outer - 0.3 * x.T @ (x @ outer) / size
            w = w - 0.1 * outer
        ends.append(w)
    outcome = run(hs.PerFedAvg(rounds=1, cohort=5, evaluation=QUIET, **settings), DATA, learner, hs.mean("uniform"))
    np.testing.assert_allclose(model(outcome), np.mean(ends, axis=0), atol=1e-9)


def test_perfedavg_personalizes_with_one_gradient_step() -> None:
    learner: Any = hs.learners.Linear(dtype="float64", optimizer=hs.SGD(0.05))
    settings: Any = {"rounds": 5, "cohort": 5}
    outcome = run(hs.PerFedAvg(inner_learning_rate=0.2, batch_size=3, **settings), DATA, learner)
    plain = run(hs.FedAvg(**settings), DATA, learner)
    assert outcome.metrics["party_loss_mean"] < plain.metrics["party_loss_mean"]
    train, personalized = DATA.shard(0).train, outcome.personal(DATA.names[0], DATA.shard(0).train)
    adapted = model(outcome) - 0.2 * learner.gradient(outcome.params, train)
    np.testing.assert_allclose(personalized.flat, adapted, atol=1e-12)
    private = hs.learners.Softmax(dp_sgd=hs.learners.DPSGDConfig(1.0, max_grad_norm=1.0))
    with pytest.raises(PlanError, match=r"its own gradients in each local step.* with dp_sgd"):
        hs.Plan(hs.PerFedAvg(rounds=1, cohort=1), private)


def test_pfedme_matches_closed_form() -> None:
    """At the proximal point ``theta``, ``pull * (w - theta) = grad F(theta)``, which gives each step in closed form."""
    learner: Any = LeastSquares(optimizer=hs.SGD(0.2))
    settings: Any = {"lam": 2.0, "local_learning_rate": 0.1, "local_steps": 2, "inner_steps": 60, "batch_size": 100}
    first = learner.init(Key.root(0).child("server/init"), DATA.example).flat
    moves = []
    for index, (x, y) in enumerate(DATA.arrays):
        w = first
        for _ in range(2):
            theta = np.linalg.solve(x.T @ x / len(x) + 2.0 * np.eye(len(w)), x.T @ y / len(x) + 2.0 * w)
            np.testing.assert_allclose(2.0 * (w - theta), batch_gradient(index, np.arange(len(x)), theta), atol=1e-12)
            w = w - 0.1 * 2.0 * (w - theta)
        moves.append(w - first)
    outcome = run(hs.PFedMe(rounds=1, cohort=5, server_learning_rate=1.5, **settings), DATA, learner)
    np.testing.assert_allclose(model(outcome), first + 1.5 * np.mean(moves, axis=0), atol=1e-9)
    x, y = DATA.arrays[0]
    centre, personalized = model(outcome), outcome.personal(DATA.names[0], DATA.shard(0).train)
    theta = np.linalg.solve(x.T @ x / len(x) + 2.0 * np.eye(len(first)), x.T @ y / len(x) + 2.0 * centre)
    np.testing.assert_allclose(personalized.flat, theta, atol=1e-9)
    global_losses = [learner.evaluate(outcome.params, DATA.shard(index).test)["loss"] for index in range(len(DATA))]
    assert outcome.metrics["party_loss_mean"] < np.mean(global_losses), "parties evaluate their personal models"
    with pytest.raises(PlanError, match=r"diverges with lam 15 and learning rate 0\.2"):
        hs.Plan(hs.PFedMe(rounds=1, cohort=1), learner)
