"""Privacy audits detect injected faults, and pass correct mechanisms."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa._noise import draw_steps
from hansa.aggregation import clipping, contributions, weighted_mean
from hansa.aggregation.dp.gaussian import add_gaussian_noise
from hansa.core.pipeline import Draws
from hansa.core.privacy.events import GaussianEvent, SelfComposed
from hansa.core.update import Bounded
from hansa.errors import AuditError, ConfigError
from hansa.privacy import account, audit_mechanism, discrete_sampling, one_run_bound
from hansa.privacy.discrete_sampling import skellam

Patch = pytest.MonkeyPatch
CENTRAL = hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(2.1)
LOCAL = hs.clip(1.0) | hs.local_gaussian(4.2) | hs.mean("uniform")
DISTRIBUTED = hs.clip(1.0) | hs.skellam(2.1) | hs.secure_sum()
MEAN = weighted_mean.Summation.mean


def scale_noise(factor: float) -> Callable[[Patch], None]:
    """Return a fault that scales the noise by ``factor``."""

    def inject(patch: Patch) -> None:
        patch.setattr("hansa._noise.draw_steps", lambda *args: factor * draw_steps(*args))
        patch.setattr(discrete_sampling, "skellam", lambda *args: np.int64(factor) * skellam(*args))

    return inject


def disable_clipping(patch: Patch) -> None:
    """Disable clipping and the aggregator's norm check."""
    patch.setattr(clipping, "clip_update", lambda update, bound, statistics, **_: Bounded(update, bound))
    patch.setattr(contributions, "_NORM_TOLERANCE", math.inf)


def reuse_noise(patch: Patch) -> None:
    """Reuse a stage's secret randomness in every round."""
    patch.setattr(Draws, "secret", property(lambda draws: draws.party.secret("stage", draws.stage)))


def divide_by_realized_count(patch: Patch) -> None:
    """Divide the sum by the realized cohort size instead of the expected one."""
    patch.setattr(weighted_mean.Summation, "mean", lambda summed, bound, cohort: MEAN(summed, bound))


@pytest.mark.parametrize(
    ("pipeline", "inject", "draws"),
    [
        pytest.param(CENTRAL, scale_noise(0.0), 40, id="missing noise"),
        pytest.param(CENTRAL, disable_clipping, 40, id="clip off"),
        pytest.param(CENTRAL, reuse_noise, 40, id="noise reused"),
        pytest.param(CENTRAL, scale_noise(0.5), 1000, id="halved noise", marks=pytest.mark.slow),
        pytest.param(CENTRAL, divide_by_realized_count, 1000, id="realised count", marks=pytest.mark.slow),
        pytest.param(LOCAL, disable_clipping, 40, id="local, clip off"),
        pytest.param(LOCAL, scale_noise(0.5), 1000, id="local, halved noise", marks=pytest.mark.slow),
        pytest.param(DISTRIBUTED, scale_noise(0.0), 40, id="distributed, missing noise", marks=pytest.mark.slow),
    ],
)
def test_audit_detects_injected_fault(pipeline: Any, inject: Any, draws: int, monkeypatch: Patch) -> None:
    assert account(SelfComposed(GaussianEvent(2.1), 2)).epsilon < 3
    inject(monkeypatch)
    with pytest.raises(AuditError, match="privacy claim refuted"):
        audit_mechanism(pipeline, draws=draws)


@pytest.mark.parametrize(
    ("pipeline", "draws"),
    [
        (CENTRAL, 40),
        (LOCAL, 40),
        pytest.param(CENTRAL, 1000, marks=pytest.mark.slow),
        pytest.param(DISTRIBUTED, 40, marks=pytest.mark.slow),
    ],
)
def test_correct_mechanism_passes(pipeline: Any, draws: int) -> None:
    finding = audit_mechanism(pipeline, draws=draws)
    assert 0 <= finding.epsilon <= finding.claim.epsilon < 1


@pytest.mark.slow
def test_audit_uses_the_plans_cohort(monkeypatch):
    def add_flawed_noise(delta, std, secret):
        has_25_clients = math.isclose(std, 2.1 / 25, rel_tol=0.01)
        return add_gaussian_noise(delta, std / 100 if has_25_clients else std, secret)

    monkeypatch.setattr(sys.modules["hansa.aggregation.dp.gaussian"], "add_gaussian_noise", add_flawed_noise)
    plan = hs.Plan(hs.FedAvg(cohort=25), hs.learners.Softmax(), CENTRAL)
    assert audit_mechanism(plan.aggregation, draws=40, cohort=21).verdict == "passed"
    with pytest.raises(AuditError, match="privacy claim refuted"):
        audit_mechanism(plan.aggregation, draws=40)


@pytest.mark.parametrize(("pipeline", "cohort"), [(CENTRAL, 1), (DISTRIBUTED, 3), (LOCAL, 10_000)])
def test_few_trials_are_inconclusive_for_any_cohort(pipeline, cohort):
    finding = audit_mechanism(pipeline, draws=10, cohort=cohort)
    assert finding.verdict == "inconclusive" and "increase draws" in str(finding)


def test_rejects_invalid_audit() -> None:
    with pytest.raises(ConfigError, match="no stage adds noise"):
        audit_mechanism(hs.clip(1.0) | hs.mean())
    with pytest.raises(ConfigError, match="draws must be at least 10"):
        audit_mechanism(CENTRAL, draws=5)


# Canaries, guesses, correct guesses, delta, and the published algorithm's lower bound at 95% confidence.
KNOWN = [
    (100, 100, 70, 0.0, 0.4717),
    (1000, 100, 90, 0.0, 1.6308),
    (1000, 100, 100, 0.0, 3.4930),
    (1000, 100, 100, 1e-5, 3.4654),
    (1000, 1000, 650, 1e-5, 0.5080),
    (1000, 200, 198, 1e-5, 3.4257),
    (10_000, 1000, 1000, 1e-5, 5.5293),
    (1000, 1000, 500, 1e-5, 0.0),
    (10, 10, 0, 1e-5, 0.0),
]


@pytest.mark.parametrize(("canaries", "guesses", "correct", "delta", "epsilon"), KNOWN)
def test_one_run_bound(canaries: int, guesses: int, correct: int, delta: float, epsilon: float) -> None:
    assert one_run_bound(canaries, guesses, correct, delta) == pytest.approx(epsilon, abs=1e-4)


@pytest.mark.parametrize(("canaries", "guesses", "correct"), [(10, 11, 5), (10, 5, 6), (10, 0, 0), (10, 5, -1)])
def test_rejects_inconsistent_guess_counts(canaries: int, guesses: int, correct: int) -> None:
    with pytest.raises(ConfigError, match="each number must be at most the next"):
        one_run_bound(canaries, guesses, correct)
