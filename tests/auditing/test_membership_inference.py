"""The membership inference audit detects memorization and refutes a DP claim without noise."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.auditing import Membership, audit_membership
from hansa.errors import AuditError, ConfigError
from hansa.learners import DPSGDConfig, Softmax

NO_EVALUATION = hs.Evaluation(parties=0)


def clinics(each: int, features: int) -> Any:
    """Return clients with random labels, which a model can only memorize."""
    rng = np.random.Generator(np.random.Philox(7))
    return hs.data.from_parties(
        {f"clinic-{i}": (rng.normal(size=(each, features)), rng.integers(2, size=each)) for i in range(3)}, test=0.0
    )


def plan(learner: Any, aggregation: Any = None, rounds: int = 1) -> hs.Plan:
    protocol = hs.FedAvg(rounds=rounds, cohort=3, evaluation=NO_EVALUATION)
    return hs.Plan(protocol, learner, *([] if aggregation is None else [aggregation]))


@pytest.mark.slow
def test_overfitted_model_leaks_members_and_secure_sum_reduces_server_leakage() -> None:
    learner = Softmax(classes=2, optimizer=hs.SGD(1.0), epochs=8)
    result = audit_membership(plan(learner, hs.mean()), clinics(30, 60), runs=4)
    assert set(result.scores) == {"loss threshold", "likelihood ratio", "gradient cosine"} and result.finding is None
    assert all(result.rate(attack, 0.1) > 0.4 for attack in result.scores)
    assert "at 1% FPR" in str(result) and "not seen: attackers with more shadow models: this one has 3" in str(result)
    secure = audit_membership(plan(learner, hs.clip(10.0) | hs.secure_sum()), clinics(30, 60), runs=4)
    assert secure.rate("gradient cosine", 0.1) < result.rate("gradient cosine", 0.1) - 0.1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("learner", "aggregation"),
    [
        (Softmax(classes=2, optimizer=hs.SGD(1.0), dp_sgd=DPSGDConfig(noise_multiplier=10.0)), hs.mean()),
        (Softmax(classes=2, optimizer=hs.SGD(0.01)), hs.clip(30.0) | hs.mean("uniform") | hs.gaussian(10.0)),
    ],
    ids=["example-level", "client-level"],
)
def test_missing_noise_refutes_claim(learner: Any, aggregation: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    data, noised = clinics(200, 2000), plan(replace(learner, batch_size=100, epochs=4), aggregation)
    finding = audit_membership(noised, data, runs=4).finding
    assert finding is not None and 0 <= finding.epsilon <= finding.claim.epsilon < 1.5
    assert finding.claim.unit == "example"
    assert finding.verdict == "passed", str(finding)
    monkeypatch.setattr("hansa._noise.draw_steps", lambda stream, first, count: np.zeros(count))
    with pytest.raises(AuditError, match="privacy claim refuted"):
        audit_membership(noised, data, runs=4)


def test_uninformed_attacker_has_tpr_equal_to_fpr() -> None:
    half = np.arange(400) % 2 == 0
    for scores in (np.zeros(400), np.arange(400) // 10):
        uninformed = Membership({"none": scores}, {"none": half}, None, ())
        assert [uninformed.rate("none", fpr) for fpr in (0.01, 0.1, 0.5)] == pytest.approx([0.01, 0.1, 0.5])


def test_too_few_runs_and_decentralized_protocol_are_rejected() -> None:
    with pytest.raises(ConfigError, match="runs must be at least 4"):
        audit_membership(plan(Softmax()), clinics(9, 2), runs=3)
    with pytest.raises(ConfigError, match="DecentralizedSGD"):
        audit_membership(
            hs.Plan(hs.decentralized.DecentralizedSGD(rounds=1), Softmax(classes=2)), clinics(9, 2), runs=4
        )
