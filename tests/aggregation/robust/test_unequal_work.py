"""Filters and rules exclude no honest party for its size, and still exclude attackers of any reported size."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation import robust
from hansa.aggregation.robust.unequal_work import read_agreed_steps
from hansa.core.capabilities import Capabilities
from hansa.core.tensor import Tensor
from hansa.core.update import Update
from hansa.errors import MessageError
from hansa.testing import laws

WATCHED = hs.screen() | hs.quarantine() | hs.trimmed_mean(0.2)
SOFTMAX = hs.learners.Softmax(classes=4, batch_size=10)
ONE_LARGE = [500] + [50] * 9
MOST_LARGE = pytest.param(
    [500] * 6 + [50] * 4,
    marks=pytest.mark.xfail(reason="near convergence, a party with 50 rows fits its own sampling error", strict=True),
)


def federate(sizes):
    """Return parties of these sizes, which all sample one population."""
    centres = np.random.default_rng(0).normal(size=(4, 12))

    def draw(party):
        generator = np.random.default_rng(party + 1)
        y = generator.integers(4, size=sizes[party])
        return 0.3 * (centres[y] + generator.normal(size=(len(y), 12))), y

    return hs.data.from_function(draw, parties=len(sizes), test=0.0)


def train(sizes, stages=WATCHED, learner=SOFTMAX, algorithm=hs.FedAvg, **settings):
    plan = hs.Plan(algorithm(rounds=8, cohort=len(sizes), quorum=1.0), learner, stages)
    return hs.simulate(plan, federate(sizes), **settings)


def list_excluded(records):
    return {party for record in records for party, verdict in record.verdicts.items() if verdict.reason}


@dataclass(frozen=True)
class OwnLoop:
    """A learner that, like a script, takes no number of steps and reports none."""

    def init(self, rng, example):
        return SOFTMAX.init(rng, example)

    def evaluate(self, params, data):
        return SOFTMAX.evaluate(params, data)

    def fit(self, params, data, work, rng):
        update = SOFTMAX.fit(params, data, type(work)(round=work.round), rng)
        return Update(update.delta, update.weight, {})

    def capabilities(self):
        return Capabilities(features=frozenset())


@dataclass(frozen=True)
class Flipping:
    """The parties with ``rows`` examples flip their updates, and multiply their reported size by ``lie``."""

    rows: int
    lie: float
    scale: float

    def init(self, rng, example):
        return SOFTMAX.init(rng, example)

    def evaluate(self, params, data):
        return SOFTMAX.evaluate(params, data)

    def capabilities(self):
        return SOFTMAX.capabilities()

    def fit(self, params, data, work, rng):
        if len(data) != self.rows:
            return SOFTMAX.fit(params, data, work, rng)

        update = SOFTMAX.fit(params, data, type(work)(round=work.round), rng)  # it ignores the agreed steps
        scalars = {**update.scalars, "steps": self.lie * update.scalars["steps"]}
        return Update(Tensor(-self.scale * update.delta.array), self.lie * update.weight, scalars)


@pytest.mark.slow
@pytest.mark.parametrize(
    "sizes",
    [ONE_LARGE, [3000] + [50] * 9, [50] + [500] * 9, [500] * 5 + [50] * 5, MOST_LARGE, [1000] + [500] * 9],
    ids=["ten times", "sixty times", "one small", "half", "most large", "twice"],
)
def test_filters_exclude_no_honest_party(sizes: list[int]) -> None:
    run = train(sizes)
    assert not list_excluded(run.history)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", [hs.FedProx, hs.Ditto])
def test_other_algorithms_follow_the_agreed_steps(algorithm: Any) -> None:
    def make(**settings):
        return algorithm(**settings, mu=0.01) if algorithm is hs.FedProx else algorithm(**settings)

    assert not list_excluded(train([50] + [500] * 9, algorithm=make).history)


@pytest.mark.slow
@pytest.mark.parametrize(
    "rule",
    [robust.multi_krum(2), robust.mda(2), robust.dnc(2), robust.caf(2), robust.norm_bound(1.5, exclude=True)],
    ids=lambda rule: rule.called,
)
def test_rules_use_the_large_party(rule: Any) -> None:
    used = [record.verdicts["client-0"].used for record in train(ONE_LARGE, rule).history[1:]]
    assert sum(used) >= len(used) / 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rows", "lie", "scale"),
    [(51, 1.0, 1.0), (501, 1.0, 1.0), (501, 0.1, 1.0), (51, 1000.0, 1.0), (51, 1000.0, 100.0), (51, 0.01, 1.0)],
    ids=["small", "large", "claims small", "claims large", "claims large and scales", "claims tiny"],
)
def test_sign_flippers_are_excluded_whatever_size_they_report(rows: int, lie: float, scale: float) -> None:
    run = train([rows, rows, 500] + [50] * 7, learner=Flipping(rows, lie, scale))
    assert list_excluded(run.history) == {"client-0", "client-1"}
    assert all(list_excluded([record]) == {"client-0", "client-1"} for record in run.history[2:])


@pytest.mark.slow
def test_steps_that_cannot_be_set_are_noted_and_the_large_party_stays() -> None:
    run = train(ONE_LARGE, learner=OwnLoop())
    assert not list_excluded(run.history)
    assert "number of local steps" in run.history[0].note
    assert "number of local steps" not in train(ONE_LARGE).history[0].note


@pytest.mark.slow
def test_rule_alone_runs_as_published_on_similar_sizes() -> None:
    """With a bound that no update reaches, the rule is the uniform mean."""
    sizes = [100, 50, 50, 50, 30]
    expected = train(sizes, hs.mean("uniform")).params.flat
    np.testing.assert_allclose(train(sizes, robust.norm_bound(100.0, exclude=True)).params.flat, expected, atol=1e-6)


@pytest.mark.slow
def test_agreed_steps_survive_a_resume() -> None:
    plan = hs.Plan(hs.FedAvg(rounds=3, cohort=4, quorum=1.0), SOFTMAX, hs.screen() | hs.median())
    laws.resumes_identically(plan, federate([200, 20, 50, 50]))


@pytest.mark.parametrize("steps", [np.array([0]), np.array([10**9]), np.array([5.0]), np.array([5, 5])])
def test_invalid_number_of_steps_is_rejected(steps: Any) -> None:
    with pytest.raises(MessageError):
        read_agreed_steps({"2/median_local_steps": Tensor(steps)})
