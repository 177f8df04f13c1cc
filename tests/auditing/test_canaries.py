"""The one-run canary audit detects missing noise and client sampling that deviates from the plan."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.auditing import audit_run
from hansa.auditing.canaries import CanaryStage
from hansa.auditing.membership_inference import _derive_claim
from hansa.errors import AuditError, ConfigError
from hansa.horizontal import Poisson
from hansa.privacy import GaussianEvent, SelfComposed, account
from hansa.testing import LeastSquares, regression

NOISED = hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(1.0)


def plan(aggregation: Any = NOISED, **settings: Any) -> hs.Plan:
    return hs.Plan(hs.FedAvg(evaluation=hs.Evaluation(parties=0), **settings), LeastSquares(), aggregation)


@pytest.mark.slow
def test_missing_noise_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    data = regression((3,) * 200, features=400)
    once = plan(hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(3.0), rounds=1, cohort=200)
    finding = audit_run(once, data)
    assert 0 <= finding.epsilon <= finding.claim.epsilon < 3
    assert finding.verdict == "passed"
    assert finding.unseen[0].startswith("an epsilon above 2.8: ")
    monkeypatch.setattr("hansa._noise.draw_steps", lambda stream, first, count: np.zeros(count))
    with pytest.raises(AuditError, match="privacy claim refuted"):
        audit_run(once, data)


@pytest.mark.slow
def test_missing_poisson_sampling_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    data = regression((3,) * 300, features=600)
    sampled = plan(rounds=20, cohort=15, sampling=Poisson())
    assert audit_run(sampled, data, share=1.0).claim.epsilon < 2
    monkeypatch.setattr(Poisson, "draw", lambda sampling, rng, population, cohort, round: list(population))
    with pytest.raises(AuditError, match="the sampling"):
        audit_run(sampled, data, share=1.0)


@pytest.mark.slow
@pytest.mark.parametrize(("noise_multiplier", "features"), [(1.0, 400), (4.0, 1)], ids=["large claim", "tiny model"])
def test_audit_that_misses_absent_noise_is_inconclusive(noise_multiplier, features, monkeypatch):
    monkeypatch.setattr("hansa._noise.draw_steps", lambda stream, first, count: np.zeros(count))
    stages = hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(noise_multiplier)
    finding = audit_run(plan(stages, rounds=1, cohort=60), regression((3,) * 60, features=features), share=1.0)
    assert finding.verdict == "inconclusive" and "use more parties" in str(finding)


@pytest.mark.slow
def test_control_runs_under_a_privacy_budget():
    budgeted = hs.Plan(
        hs.FedAvg(rounds=1, cohort=60),
        LeastSquares(),
        privacy=hs.privacy.PrivacyBudget(1.0, unit="client"),
        aggregation=hs.clip(1.0) | hs.mean("uniform"),
    )
    finding = audit_run(budgeted, regression((3,) * 60, features=400), share=1.0)
    assert finding.verdict == "passed", str(finding)


def test_secure_sum_claim_does_not_use_amplification_by_sampling() -> None:
    secure = plan(hs.clip(1.0) | hs.secure_sum() | hs.gaussian(4.0), rounds=1, cohort=10)
    data, all_parties = regression((3,) * 20), account(SelfComposed(GaussianEvent(4.0), 1))
    assert audit_run(secure, data, share=1.0).claim == all_parties
    example = _derive_claim(secure, data, 1e-5)
    assert example is not None and example.epsilon == 2 * all_parties.epsilon


def test_non_canary_parties_train() -> None:
    canaries, data = CanaryStage(seed=0, share=0.5), regression((3,) * 12)
    plain, audited = (
        dict[str, Any](hs.simulate(plan(stages, rounds=1, cohort=12), data, record=("server",)).view("server").messages)
        for stages in (hs.mean("uniform"), canaries | hs.mean("uniform"))
    )
    same = {name for name in data.names if np.array_equal(plain[name].delta.array, audited[name].delta.array)}
    assert same == {name for name in data.names if not canaries.is_canary(name)} and 0 < len(same) < 12


def test_plan_without_dp_is_rejected() -> None:
    with pytest.raises(ConfigError, match="no stage adds noise"):
        audit_run(plan(hs.clip(1.0) | hs.mean(), rounds=1, cohort=10), regression((3,) * 10), share=1.0)
    with pytest.raises(ConfigError, match="at least 10 canaries, not 9"):
        audit_run(plan(rounds=1, cohort=9), regression((3,) * 9), share=1.0)
