"""examples/custom_protocols/vertical_from_scratch.py: equals centralized gradient descent, bounds every wait and discloses no feature."""

from __future__ import annotations

import numpy as np
import pytest

import hansa as hs
from examples.custom_protocols.vertical_from_scratch import (
    PartialPrediction,
    PredictRequest,
    Residual,
    StartRound,
    StepSaved,
    VerticalLinear,
)
from hansa.core.examples import Examples, Shard
from hansa.core.message import Message
from hansa.core.rng import Key
from hansa.data.population import from_parties
from hansa.errors import PlanError
from hansa.testing import laws
from hansa.testing.small_data import Vector

X = Key.root(0).generator().normal(size=(60, 7)).astype(np.float32)
Y = (X @ np.arange(7)).astype(np.float32)


def shard(columns: slice) -> Shard:
    x = X[:, columns]
    return Shard(Examples(x, Y), Examples(x[:0], Y[:0]))


DATA = {
    "guest": from_parties({"guest": shard(slice(0, 3))}),
    "host": from_parties({"bank": shard(slice(3, 5)), "shop": shard(slice(5, 7))}),
}


def plan(rounds: int) -> hs.Plan:
    return hs.Plan(VerticalLinear(rounds=rounds, deadline=10.0))


def expected(rounds: int) -> dict[str, Vector]:
    """Return each party's slice of the centralized model."""
    w = np.zeros(7)
    for _ in range(rounds):
        w -= 0.1 * X.astype(np.float64).T @ (X @ w - Y) / 60
    return {"guest": w[:3], "bank": w[3:5], "shop": w[5:]}


def assert_correct(run: hs.Run) -> None:
    for name, part in expected(2).items():
        np.testing.assert_allclose(laws.outcome(run, name), part, rtol=0, atol=1e-5)


def test_matches_centralized_gradient_descent() -> None:
    laws.equals_oracle(plan(30), DATA, expected(30), atol=1e-5)
    assert all(np.abs(part).max() > 0.5 for part in expected(30).values())


def test_features_are_never_sent() -> None:
    received: dict[str, set[type[Message]]] = {
        "guest": {Residual},
        "host": {PredictRequest, Residual},
        "coordinator": {StartRound, PartialPrediction, StepSaved},
    }
    laws.discloses_only(plan(3), DATA, received)


@pytest.mark.slow
def test_resumes_from_saved_state() -> None:
    laws.resumes_identically(plan(4), DATA)
    laws.survives_state_loss(plan(4), DATA)


@pytest.mark.slow
def test_host_dropout_raises_named_error() -> None:
    laws.survives_dropouts(plan(2), DATA, 0, assert_correct)


@pytest.mark.slow
def test_no_schedule_deadlocks_or_corrupts_result() -> None:
    laws.never_deadlocks(plan(2), DATA, right=assert_correct, within=80.0, examples=25)


@pytest.mark.slow
def test_runs_over_network_on_three_nodes() -> None:
    laws.runs_over_a_network(plan(3), DATA)


def test_missing_role_data_error_names_role() -> None:
    with pytest.raises(PlanError, match="guest, host each own data"):
        hs.simulate(plan(1), DATA["host"])
    with pytest.raises(PlanError, match="no data given for role 'guest'"):
        hs.simulate(plan(1), {"host": DATA["host"]})
