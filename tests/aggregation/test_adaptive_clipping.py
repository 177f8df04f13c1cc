"""The adaptive clip norm tracks a quantile, bounds everything a client sends, and is known to both sides."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation import AdaptiveClip, StageContext, adaptive_clipping, compose, contributions
from hansa.core.params import Params
from hansa.core.pipeline import Draws
from hansa.core.protocol import Aggregation, RoundContext
from hansa.core.rng import Key
from hansa.core.tensor import Tensor
from hansa.core.update import Bounded, Update
from hansa.errors import AuditError, ConfigError, MessageError
from hansa.privacy import audit_mechanism
from hansa.privacy.pipeline_harness import run_pipeline
from hansa.testing import FakeParty, LeastSquares, laws, regression

NORMS = range(1, 10)


def mean_clipped_norms(pipeline: Aggregation[Any, Any], rounds: int, norms: range = NORMS) -> list[float]:
    """Return the mean clipped norm in each round, for clients whose updates have these norms."""
    changes = {f"party-{norm}": np.tile([0.6 * norm, 0.8 * norm], (rounds, 1)) for norm in norms}
    return [float(np.hypot(*delta)) for delta in run_pipeline(pipeline, changes, len(changes), Key.root(1))]


@pytest.mark.parametrize(("quantile", "bound"), [(0.5, 5.0), (0.8, 8.0)])
def test_clip_norm_converges_to_quantile(quantile: float, bound: float) -> None:
    mean_norms = mean_clipped_norms(hs.adaptive_clip(quantile, initial_bound=0.1) | hs.mean("uniform"), 100)
    assert mean_norms[0] == pytest.approx(0.1)
    # The clip norm oscillates between the norms on either side of the quantile.
    assert mean_norms[-1] == pytest.approx(np.minimum(NORMS, bound).mean(), rel=0.05)


def test_indicator_need_not_be_revealed() -> None:
    """Secure aggregation with negligible noise gives the same next clip norm as the plain mean."""
    stage = hs.adaptive_clip(initial_bound=2.0, learning_rate=1.0)
    plain = mean_clipped_norms(stage | hs.mean("uniform"), 2, range(1, 5))
    np.testing.assert_allclose(
        mean_clipped_norms(stage | hs.skellam(1e-3) | hs.secure_sum(), 2, range(1, 5)), plain, rtol=0.01
    )
    assert plain[0] != plain[1]


@pytest.mark.parametrize("broken", [1e6, math.nan])
def test_faulty_update_is_zeroed_under_secure_aggregation(broken: float) -> None:
    changes = {f"party-{i}": np.array([[0.6, 0.8]]) for i in range(4)} | {"party-9": np.array([[broken, 0.0]])}
    for zero_above, expected in ((10.0, [0.48, 0.64]), (None, [0.88, 0.64])):
        if zero_above is None and math.isnan(broken):
            continue
        pipeline = hs.adaptive_clip(initial_bound=2.0, zero_above=zero_above) | hs.secure_sum()
        np.testing.assert_allclose(run_pipeline(pipeline, changes, 5, Key.root(1))[0], expected, atol=1e-3)


def stage_context(bound: float | None) -> StageContext:
    context = RoundContext(1, bytes(32), Params.of({"weight": np.zeros(2, np.float32)}), 1.0)
    return StageContext(
        context, Draws(FakeParty("client-0"), 1, 0), {} if bound is None else {"bound": Tensor(np.array([bound]))}
    )


@pytest.mark.parametrize(("norm", "sign"), [(1e-3, 1), (1.999, 1), (2.001, -1), (1e6, -1)])
def test_one_mechanism_covers_update_and_count(norm: float, sign: int) -> None:
    sent, _ = AdaptiveClip().on_client(
        Update(Tensor(np.array([0.6 * norm, -0.8 * norm])), 1.0, {}), stage_context(2.0), {}
    )
    *update, indicator = sent.update.delta.array
    assert np.hypot(*update) == pytest.approx(min(norm, 2.0)) and indicator == pytest.approx(0.2 * sign)
    # The sensitivity bound covers exactly the update and the indicator, so the noise splits as in the paper.
    multiplier = 1.3
    for_updates, for_count = multiplier * sent.bound / 2.0, multiplier * sent.bound / (2 * abs(indicator))
    assert (for_updates**-2 + (2 * for_count) ** -2) ** -0.5 == pytest.approx(multiplier)


@pytest.mark.parametrize(
    "announced",
    [
        {"bound": Tensor(np.array([math.nan]))},
        {"bound": Tensor(np.array([-1.0]))},
        {
            "bound": Tensor(np.array([8e-46]))
        },  # float32 would round a coordinate above this norm, beyond what the noise covers
        {"bound": Tensor(np.array([1.0, 2.0]))},
        {"bound": Tensor(np.array([1.0], np.float32))},
        {"other": Tensor(np.array([1.0]))},
    ],
)
def test_client_rejects_invalid_clip_norm(announced: dict[str, Tensor]) -> None:
    with pytest.raises(MessageError, match="the server announced"):
        AdaptiveClip().bound_told(announced)


def test_passes_round_conformance_tests() -> None:
    """A restarted server broadcasts its saved clip norm, and a projected update keeps its indicator."""
    pipeline = hs.random_k(0.5) | hs.adaptive_clip(initial_bound=2.0) | hs.mean("uniform") | hs.gaussian(0.01)
    protocol = hs.FedAvg(rounds=3, cohort=4, quorum=1.0, evaluation=hs.Evaluation(parties=0))
    plan, data = hs.Plan(protocol, LeastSquares(), pipeline), regression((8, 9, 7, 10), features=9)
    laws.survives_state_loss(plan, data)


@pytest.mark.parametrize(
    ("stages", "error_text"),
    [
        (lambda: [AdaptiveClip(), hs.random_k(0.1), hs.mean()], "appends a number to updates; write it first"),
        (lambda: [AdaptiveClip(), hs.powersgd(2), hs.mean()], "changes the length of updates"),
        (lambda: [hs.mean(), AdaptiveClip()], "belongs before the updates are combined"),
        (lambda: [AdaptiveClip(1.0)], "quantile must lie between 0 and 1"),
        (lambda: [AdaptiveClip(initial_bound=0.0)], "initial_bound must be at least 1e-30"),
    ],
)
def test_invalid_position_or_setting_is_rejected(stages: Any, error_text: str) -> None:
    with pytest.raises(ConfigError, match=error_text):
        compose(stages())


@pytest.mark.slow
def test_audit_detects_disabled_clipping(monkeypatch: pytest.MonkeyPatch) -> None:
    pipeline = hs.adaptive_clip() | hs.mean("uniform") | hs.gaussian(2.1)
    assert audit_mechanism(pipeline, draws=40).epsilon < 1
    monkeypatch.setattr(adaptive_clipping, "clip_update", lambda update, bound, statistics: Bounded(update, bound))
    monkeypatch.setattr(contributions, "_NORM_TOLERANCE", math.inf)
    with pytest.raises(AuditError, match="privacy claim refuted"):
        audit_mechanism(pipeline, draws=40)
