"""The DP-SGD audit detects each injected fault and passes a correct learner."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from hansa import _noise
from hansa.aggregation.dp import noise_share
from hansa.auditing.dp_sgd import audit_examples
from hansa.core.examples import Examples
from hansa.errors import AuditError, ConfigError
from hansa.learners import MLP, DPSGDConfig, Linear, Softmax
from hansa.learners.numpy import dp_sgd
from hansa.privacy.dp_sgd import PrivateSteps

Patch = pytest.MonkeyPatch
CLIPPED, DRAW_STEPS = dp_sgd.clipped_sum, _noise.draw_steps
DATA = Examples(np.random.default_rng(0).normal(size=(5, 6)).astype(np.float32), np.array([0, 1, 2, 0, 1]))
PRIVATE_LEARNER = Softmax(dp_sgd=DPSGDConfig(5.0, max_grad_norm=0.5))


def halve_noise(patch: Patch) -> None:
    patch.setattr(_noise, "draw_steps", lambda *args: 0.5 * DRAW_STEPS(*args))


def disable_clipping(patch: Patch) -> None:
    def unclipped(network: Any, flat: Any, x: Any, y: Any, factors: Any, bound: float) -> Any:
        return CLIPPED(network, flat, x, y, factors, 1e9 * bound)

    patch.setattr(dp_sgd, "clipped_sum", unclipped)


def disable_sampling(patch: Patch) -> None:
    patch.setattr(PrivateSteps, "batch", lambda steps, key, step, rows=None: np.arange(steps.examples))


@pytest.mark.slow
@pytest.mark.parametrize("inject", [halve_noise, disable_clipping, disable_sampling])
def test_each_injected_fault_is_detected(inject: Callable[[Patch], None], monkeypatch: Patch) -> None:
    inject(monkeypatch)
    with pytest.raises(AuditError, match="privacy claim refuted"):
        audit_examples(PRIVATE_LEARNER, DATA)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("learner", "y"),
    [
        (PRIVATE_LEARNER, DATA.y),
        (MLP(dp_sgd=DPSGDConfig(2.0)), DATA.y),
        (Linear(dp_sgd=DPSGDConfig(2.0)), DATA.x[:, 0]),
    ],
)
def test_correct_dp_sgd_passes(learner: Any, y: Any) -> None:
    finding = audit_examples(learner, Examples(DATA.x, y), draws=500)
    assert finding.epsilon <= finding.claim.epsilon
    assert finding.claim.unit == "example"


def test_learner_without_dp_is_rejected() -> None:
    with pytest.raises(ConfigError, match="Softmax adds no noise"):
        audit_examples(Softmax(), DATA)


@pytest.mark.slow
@pytest.mark.parametrize("honest_sites", [2, 8])
def test_shared_noise_passes_unless_the_sites_add_a_tenth_of_it(honest_sites: int, monkeypatch: Patch) -> None:
    assert audit_examples(PRIVATE_LEARNER, DATA, draws=300, honest_sites=honest_sites).verdict == "passed"

    sample = noise_share.discrete_gaussian
    monkeypatch.setattr(noise_share, "discrete_gaussian", lambda key, size, variance: sample(key, size, variance / 100))
    with pytest.raises(AuditError, match="privacy claim refuted"):
        audit_examples(PRIVATE_LEARNER, DATA, draws=300, honest_sites=honest_sites)
