"""Each algorithm matches a reference loop from its paper, which shares only the minibatch order with Hansa."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from hansa.aggregation import Contribution, mean
from hansa.errors import ConfigError, PlanError
from hansa.horizontal.engine.client import PartyState
from hansa.horizontal.engine.round import RoundState
from hansa.horizontal.optimization.fedavg import FedAvg
from hansa.horizontal.optimization.fednova import FedNova, compute_displacement
from hansa.horizontal.optimization.fedopt import FedAdagrad, FedAdam, FedAvgM, FedYogi
from hansa.horizontal.optimization.fedprox import FedProx
from hansa.horizontal.optimization.fedsgd import FedSGD
from hansa.horizontal.optimization.scaffold import Scaffold
from hansa.learners.optimizers import SGD, Adam
from hansa.learners.schedules import Exponential, StepDecay
from hansa.simulation import Run
from hansa.testing import LeastSquares, SmallData, regression
from hansa.testing.laws import TOLERANCE
from hansa.testing.small_data import Vector
from tests.horizontal.helpers import model, run
from tests.horizontal.reference_sgd import (
    RATE,
    ROUNDS,
    SIZES,
    assert_matches,
    batches,
    gradient,
    initial_model,
    local_sgd,
    settings,
)


@pytest.fixture(scope="module")
def data() -> SmallData:
    return regression(SIZES)


def cohorts(outcome: Run) -> dict[int, list[str]]:
    """Return the contributors of each round."""
    result: dict[int, list[str]] = {}
    for sender, message in outcome.view("server").messages:
        if isinstance(message, Contribution):
            result.setdefault(message.round, []).append(sender)
    return result


def reference_fedavg(
    data: SmallData, server: Callable[[Vector, Vector, int], Vector], weights: Any = None, mu: float = 0.0
) -> Vector:
    """Return the FedAvg model (McMahan et al., 2017), with ``server(w, mean update, round)`` as the server step."""
    w = initial_model()
    p = np.array([len(y) for _, y in data.arrays], float) if weights is None else np.asarray(weights, float)
    for t in range(1, ROUNDS + 1):
        locals_ = [local_sgd(w, x, y, f"client-{k}", t, mu) for k, (x, y) in enumerate(data.arrays)]
        w = server(w, sum(p_k * (v - w) for p_k, v in zip(p / p.sum(), locals_, strict=True)), t)
    return w


def test_fedavg_is_the_weighted_average_of_local_models(data: SmallData) -> None:
    assert_matches(model(run(FedAvg(**settings()), data)), reference_fedavg(data, lambda w, delta, t: w + delta))


def test_fedavg_with_uniform_weights_and_a_server_rate(data: SmallData) -> None:
    actual = model(run(FedAvg(**settings(server_learning_rate=0.5)), data, aggregation=mean("uniform")))
    assert_matches(actual, reference_fedavg(data, lambda w, delta, t: w + 0.5 * delta, weights=np.ones(len(data))))


def test_fedsgd_is_gradient_descent_on_the_union(data: SmallData) -> None:
    w = initial_model()
    x, y = np.concatenate([x for x, _ in data.arrays]), np.concatenate([y for _, y in data.arrays])
    for t in range(1, ROUNDS + 1):
        w = w - 0.2 * 0.9 ** (t - 1) * gradient(w, x, y)
    learner = LeastSquares(SGD(0.2, schedule=Exponential(0.9)))
    assert_matches(model(run(FedSGD(**settings()), data, learner=learner)), w)


def test_fedprox_adds_the_proximal_gradient(data: SmallData) -> None:
    actual = model(run(FedProx(**settings(mu=0.7)), data))
    assert_matches(actual, reference_fedavg(data, lambda w, delta, t: w + delta, mu=0.7))
    assert np.abs(actual - model(run(FedAvg(**settings()), data))).max() > 1e-3


def test_fedprox_with_zero_mu_is_fedavg(data: SmallData) -> None:
    np.testing.assert_array_equal(model(run(FedProx(**settings(mu=0.0)), data)), model(run(FedAvg(**settings()), data)))


def test_fedavgm_applies_server_momentum(data: SmallData) -> None:
    velocity = np.zeros(3)

    def server(w: Vector, delta: Vector, t: int) -> Vector:
        nonlocal velocity
        velocity = 0.6 * velocity + delta
        return w + 0.5 * velocity

    expected = reference_fedavg(data, server)
    assert_matches(model(run(FedAvgM(**settings(server_learning_rate=0.5, momentum=0.6)), data)), expected)


@pytest.mark.parametrize("name", ["adagrad", "yogi", "adam"])
def test_adaptive_servers_follow_the_papers_formulas(data: SmallData, name: str) -> None:
    eta, b1, b2, tau = 0.1, 0.8, 0.95, 1e-2
    m, v = np.zeros(3), np.full(3, tau**2)

    def server(w: Vector, delta: Vector, t: int) -> Vector:
        nonlocal m, v
        m = b1 * m + (1 - b1) * delta
        if name == "adagrad":
            v = v + delta**2
        elif name == "yogi":
            v = v - (1 - b2) * delta**2 * np.sign(v - delta**2)
        else:
            v = b2 * v + (1 - b2) * delta**2
        return w + eta * m / (np.sqrt(v) + tau)

    protocol = {
        "adagrad": FedAdagrad(**settings(server_learning_rate=eta, beta_1=b1, tau=tau)),
        "yogi": FedYogi(**settings(server_learning_rate=eta, beta_1=b1, beta_2=b2, tau=tau)),
        "adam": FedAdam(**settings(server_learning_rate=eta, beta_1=b1, beta_2=b2, tau=tau)),
    }[name]
    assert_matches(model(run(protocol, data)), reference_fedavg(data, server))


def scaffold(
    data: SmallData, cohorts: dict[int, list[str]], server_rate: float, decay: float
) -> tuple[Vector, Vector, Any]:
    """Run SCAFFOLD (Karimireddy et al., 2020), with control variates computed from the model update."""
    x_server, c, n = initial_model(), np.zeros(3), len(data)
    c_i = [np.zeros(3) for _ in data.arrays]
    for t in sorted(cohorts):
        rate, dy, dc = RATE * decay ** (t - 1), np.zeros(3), np.zeros(3)
        for name in cohorts[t]:
            i = int(name.removeprefix("client-"))
            x, y = data.arrays[i]
            y_i, steps = x_server.copy(), batches(name, t, len(y))
            for rows in steps:
                y_i = y_i - rate * (gradient(y_i, x[rows], y[rows]) - c_i[i] + c)
            c_plus = c_i[i] - c + (x_server - y_i) / (len(steps) * rate)
            dy, dc = dy + (y_i - x_server), dc + (c_plus - c_i[i])
            c_i[i] = c_plus
        size = len(cohorts[t])
        x_server, c = x_server + server_rate * dy / size, c + (size / n) * dc / size
    return x_server, c, c_i


@pytest.mark.parametrize("cohort", [2, 5])
def test_scaffold_follows_algorithm_1(data: SmallData, cohort: int) -> None:
    learner = LeastSquares(SGD(RATE, schedule=Exponential(0.9)))
    outcome = run(Scaffold(**settings(cohort=cohort, server_learning_rate=0.8)), data, learner=learner)
    expected, c, c_i = scaffold(data, cohorts(outcome), 0.8, 0.9)
    assert_matches(model(outcome), expected)
    state = outcome.states["server"]
    assert isinstance(state, RoundState)
    np.testing.assert_allclose(state.slots["c"].array, c, rtol=0, atol=TOLERANCE)
    for i, control in enumerate(c_i):
        client_state = outcome.states.get(f"client-{i}", PartyState(0, {}))
        assert isinstance(client_state, PartyState)
        client_control = client_state.slots["c"].array if client_state.slots else np.zeros(3)
        np.testing.assert_allclose(client_control, control, rtol=0, atol=TOLERANCE)
    np.testing.assert_allclose(c, np.mean(c_i, axis=0), rtol=0, atol=TOLERANCE)


@pytest.mark.slow
def test_scaffold_finds_the_optimum_where_fedavg_drifts(data: SmallData) -> None:
    # With several local steps on non-IID data, FedAvg's fixed point does not minimize the mean loss.
    learner = LeastSquares(SGD(0.3), batch_size=64, epochs=3)
    optimum = np.linalg.solve(
        sum(x.T @ x / len(y) for x, y in data.arrays), sum(x.T @ y / len(y) for x, y in data.arrays)
    )
    many = settings(rounds=30)
    drift = model(run(FedAvg(**many), data, learner=learner, aggregation=mean("uniform")))
    exact = model(run(Scaffold(**many), data, learner=learner))
    assert np.linalg.norm(exact - optimum) < 1e-6
    assert np.linalg.norm(drift - optimum) > 1e-3


def fednova(data: SmallData, momentum: float, mu: float, nesterov: bool = False) -> Vector:
    """Wang et al. 2020, with tau_eff = sum p_i ||a_i||_1; a_i found by differentiating through the local steps."""
    w = initial_model()
    p = np.array([len(y) for _, y in data.arrays], float)
    p /= p.sum()
    for t in range(1, ROUNDS + 1):
        d, norms = [], []
        for k, (x, y) in enumerate(data.arrays):
            steps = batches(f"client-{k}", t, len(y))
            v, b = w.copy(), np.zeros(3)
            a, velocity, coefficients = np.zeros(len(steps)), np.zeros(len(steps)), np.zeros(len(steps))
            for s, rows in enumerate(steps):
                g = gradient(v, x[rows], y[rows]) + mu * (v - w)
                b = momentum * b + g
                v = v - RATE * (g + momentum * b if nesterov else b)
                # Apply the same recursion to each gradient's coefficient in the update.
                unit = np.eye(len(steps))[s] - mu * RATE * coefficients
                velocity = momentum * velocity + unit
                coefficients = coefficients + (unit + momentum * velocity if nesterov else velocity)
                a = coefficients
            norms.append(np.abs(a).sum())
            d.append((w - v) / (RATE * norms[-1]))
        tau_eff = p @ norms
        w = w - RATE * tau_eff * sum(p_i * d_i for p_i, d_i in zip(p, d, strict=True))
    return w


@pytest.mark.parametrize(
    ("momentum", "mu", "nesterov"),
    [(0.0, 0.0, False), (0.6, 0.0, False), (0.0, 0.9, False), (0.5, 0.3, False), (0.5, 0.0, True)],
)
def test_fednova_normalises_uneven_steps(data: SmallData, momentum: float, mu: float, nesterov: bool) -> None:
    learner = LeastSquares(SGD(RATE, momentum=momentum, nesterov=nesterov))
    assert_matches(model(run(FedNova(**settings(mu=mu)), data, learner=learner)), fednova(data, momentum, mu, nesterov))


def test_fednova_with_equal_steps_is_fedavg() -> None:
    data = regression([8, 8, 8])
    nova = model(run(FedNova(**settings(cohort=3)), data))
    np.testing.assert_allclose(nova, model(run(FedAvg(**settings(cohort=3)), data)), rtol=0, atol=TOLERANCE)


def test_fednova_is_consistent_where_fedavg_is_not() -> None:
    data = regression([40, 8, 8], spread=2.0)
    learner = LeastSquares(SGD(0.05), batch_size=4, epochs=4)
    x, y = np.concatenate([x for x, _ in data.arrays]), np.concatenate([y for _, y in data.arrays])
    optimum = np.linalg.lstsq(x, y, rcond=None)[0]
    many = settings(cohort=3, rounds=10)
    nova = np.linalg.norm(model(run(FedNova(**many), data, learner=learner)) - optimum)
    plain = np.linalg.norm(model(run(FedAvg(**many), data, learner=learner)) - optimum)
    assert nova < 0.7 * plain


@pytest.mark.parametrize("steps", [1, 2, 7])
def test_displacement_matches_fednova_closed_forms(steps: int) -> None:
    rho, eta, mu = 0.7, 0.1, 0.9
    alpha = eta * mu
    assert compute_displacement(steps, lambda s: 1.0) == steps
    closed = (steps - rho * (1 - rho**steps) / (1 - rho)) / (1 - rho)
    assert compute_displacement(steps, lambda s: 1.0, momentum=rho) == pytest.approx(closed, rel=1e-12)
    assert compute_displacement(steps, lambda s: eta, mu=mu) / eta == pytest.approx(
        (1 - (1 - alpha) ** steps) / alpha, rel=1e-12
    )


INCOMPATIBLE: list[tuple[Any, Any, str]] = [
    (FedSGD(**settings()), LeastSquares(Adam()), "SGD"),  # type: ignore[arg-type]
    (Scaffold(**settings()), LeastSquares(Adam()), "SGD"),  # type: ignore[arg-type]
    (Scaffold(**settings()), LeastSquares(SGD(0.1, momentum=0.9)), "momentum"),
    (Scaffold(**settings()), LeastSquares(SGD(0.1, schedule=StepDecay(1, 0.5, over="steps"))), "schedule over steps"),
    (FedNova(**settings()), LeastSquares(Adam()), "SGD"),  # type: ignore[arg-type]
    (FedNova(**settings()), LeastSquares(SGD(0.1, schedule=StepDecay(1, 0.5, over="epochs"))), "schedule over epochs"),
]


@pytest.mark.parametrize(("protocol", "learner", "word"), INCOMPATIBLE)
def test_incompatible_optimizers_are_rejected(protocol: Any, learner: Any, word: str) -> None:
    with pytest.raises(PlanError, match=word):
        protocol.roles(learner, mean())


def test_learner_without_optimizer_is_rejected() -> None:
    class NoOptimizer:
        init = evaluate = fit = None

    with pytest.raises(PlanError, match="this one has an unknown one"):
        Scaffold(**settings()).roles(NoOptimizer(), mean())  # type: ignore[arg-type]


INVALID_SETTINGS: list[tuple[type[Any], dict[str, Any]]] = [
    (FedAvg, {"rounds": 0}),
    (FedAvg, {"cohort": 0}),
    (FedAvg, {"over_selection": 0.9}),
    (FedAvg, {"over_selection": float("inf")}),
    (FedAvg, {"quorum": 0.0}),
    (FedAvg, {"quorum": 1.1}),
    (FedAvg, {"deadline": 0.0}),
    (FedAvg, {"deadline": float("nan")}),
    (FedAvg, {"missed_quorum": "shrug"}),
    (FedAvg, {"server_learning_rate": 0.0}),
    (FedAvg, {"server_learning_rate": float("nan")}),
    (FedProx, {"mu": -1.0}),
    (FedAvgM, {"momentum": 1.0}),
    (FedAdagrad, {"server_learning_rate": 0.0}),
    (FedAdam, {"server_learning_rate": 1.0, "beta_2": 1.0}),
    (FedYogi, {"server_learning_rate": 1.0, "tau": 0.0}),
    (Scaffold, {"server_learning_rate": -1.0}),
    (FedNova, {"mu": -0.1}),
    (FedNova, {"server_learning_rate": float("inf")}),
]


@pytest.mark.parametrize(("kind", "changes"), INVALID_SETTINGS)
def test_invalid_settings_are_rejected(kind: type[Any], changes: dict[str, Any]) -> None:
    with pytest.raises(ConfigError):
        kind(**settings(**changes))
