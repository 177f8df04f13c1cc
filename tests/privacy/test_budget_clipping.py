"""A budget without a clip estimates the norm within its epsilon, and counts the roster."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation import AdaptiveClip, norm_histogram
from hansa.core.params import Params
from hansa.core.pipeline import stages
from hansa.core.rng import Key
from hansa.core.tensor import Tensor
from hansa.core.update import Update
from hansa.deployment.guard.policy.checks import _check_stages
from hansa.deployment.guard.policy.table import Policy, Required
from hansa.deployment.wire.plan_summary import summary_of
from hansa.errors import PlanError
from hansa.plan import parse
from hansa.privacy import PrivacyBudget
from hansa.privacy.noise_to_signal import describe_excess_noise
from hansa.privacy.pipeline_harness import run_pipeline
from hansa.remote import roster
from hansa.remote.plan_source import read_source
from hansa.simulation import Simulation
from hansa.testing import laws, regression

BUDGET = PrivacyBudget(epsilon=4, unit="client")


def make_plan(*aggregation: Any, rounds: int = 10, cohort: Any = 100, **fields: Any) -> hs.Plan:
    fields = {"privacy": BUDGET, **fields}
    return hs.Plan(hs.FedAvg(rounds=rounds, cohort=cohort), hs.learners.Linear(), *aggregation, **fields)


def aggregate(pipeline: Any, updates: Any) -> Any:
    """Return each round's aggregate, given the updates with the shape (parties, rounds, size)."""
    return run_pipeline(pipeline, {f"party-{i}": rows for i, rows in enumerate(updates)}, len(updates), Key.root(0))


@pytest.mark.parametrize("norm", [1e-4, 0.013, 0.7])
@pytest.mark.parametrize("estimation_rounds", [0.36, 1.0, 2.36])
def test_model_moves_only_at_the_estimated_norm(norm: float, estimation_rounds: float) -> None:
    pipeline = hs.adaptive_clip(max_norm=2.0, estimation_rounds=estimation_rounds) | hs.mean("uniform")
    direction = np.array([0.6, 0.0, -0.8])
    steps = aggregate(pipeline, np.tile(norm * direction, (4, 4, 1)))

    last = int(np.ceil(estimation_rounds)) - 1
    assert not steps[:last].any()
    np.testing.assert_allclose(steps[last], (0.8 if estimation_rounds % 1 else 0) * norm * direction, rtol=0.05)
    np.testing.assert_allclose(steps[last + 1], norm * direction, rtol=0.05)


@pytest.mark.parametrize("norm", [0.0, 1e-35, 1e-9, 0.02, 2.0, 1e30])
@pytest.mark.parametrize("estimation_rounds", [0.01, 0.5, 1.0])
def test_estimate_has_the_sensitivity_of_a_clipped_update(norm: float, estimation_rounds: float) -> None:
    """The noise is calibrated to the bound, so the epsilon holds if the update and the vote together respect it."""
    stage = hs.adaptive_clip(max_norm=2.0, estimation_rounds=estimation_rounds)
    params = Params.of({"weight": np.zeros(3, np.float32)})
    context = SimpleNamespace(told=stage.get_broadcast_settings({}), occasion=SimpleNamespace(params=params))
    update = Update(Tensor(np.array([norm, 0, 0], np.float32)), 1.0, {})

    sent, _ = stage.on_client(update, context, {})
    assert np.linalg.norm(sent.update.delta.array.astype(float)) <= sent.bound == stage.bound_told(context.told)


def test_votes_carry_the_noise_of_the_round(monkeypatch: pytest.MonkeyPatch) -> None:
    histograms = []
    monkeypatch.setattr(norm_histogram, "estimate_norm", lambda histogram, _: histograms.append(histogram) or 1.0)
    pipeline = hs.adaptive_clip(max_norm=2.0, estimation_rounds=1) | hs.mean("uniform") | hs.gaussian(3.0)
    for seed in range(20):
        run_pipeline(pipeline, dict.fromkeys("abcd", np.zeros((1, 3))), 4, Key.root(seed))
    assert np.std(histograms) == pytest.approx(3.0 * 2.0 / 4, rel=0.1)


@pytest.mark.slow
@pytest.mark.parametrize(("aggregation", "rate"), [(hs.secure_sum(), 1.0), (hs.mean("uniform"), 0.2)])
def test_epsilon_equals_that_of_dp_accounting(aggregation: Any, rate: float) -> None:
    import dp_accounting as dp

    plan = make_plan(aggregation, privacy=replace(BUDGET, population=round(100 / rate)))
    assert isinstance(stages(plan.aggregation)[0], AdaptiveClip)
    assert plan.protocol.terms().rounds == 10  # the estimate adds no release

    (multiplier,) = [stage.noise_multiplier for stage in stages(plan.aggregation) if hasattr(stage, "guarantee")]
    release = dp.PoissonSampledDpEvent(rate, dp.GaussianDpEvent(multiplier))
    epsilon = dp.pld.PLDAccountant().compose(release, 10).get_epsilon(1e-5)
    assert 3.9 < epsilon <= 4.0


@pytest.mark.slow
def test_policy_that_requires_clip_accepts_the_estimate_within_its_limit() -> None:
    summary = summary_of(make_plan())
    assert not list(_check_stages(Policy(require_stages=(Required("clip", max={"clip_norm": 1.0}),)), summary))
    assert list(_check_stages(Policy(require_stages=(Required("clip", max={"clip_norm": 0.5}),)), summary))


@pytest.mark.slow
@pytest.mark.parametrize("aggregation", [hs.secure_sum(), hs.random_k(0.5) | hs.secure_sum()], ids=["all", "random_k"])
def test_estimate_over_several_rounds_resumes_and_is_emulated(aggregation: Any) -> None:
    data = regression((8,) * 4)
    plan = make_plan(aggregation, rounds=8, cohort=4)
    assert [stage.estimation_rounds for stage in stages(plan.aggregation) if isinstance(stage, AdaptiveClip)] == [1.6]
    laws.resumes_identically(plan, data)

    run = hs.simulate(plan, data)
    assert ["clip norm:" in record.note for record in run.history[1:4]] == [False, True, False]
    emulated = hs.simulate(plan, data, settings=Simulation(emulate_secure_sums=True))
    np.testing.assert_array_equal(emulated.params.flat, run.params.flat)


@pytest.mark.slow
def test_default_takes_the_population_from_the_roster(monkeypatch: pytest.MonkeyPatch) -> None:
    plan = make_plan(cohort=4)
    stated = make_plan(cohort=4, privacy=replace(BUDGET, population=12))
    assert hs.simulate(plan, regression((8,) * 12)).plan == stated
    assert plan.for_parties(4).privacy == plan.privacy
    assert make_plan(cohort=hs.PartyShare(1 / 3)).for_parties(12) == stated

    # A submission counts only the nodes without which the run does not start.
    for n_nodes, placement in [(12, {}), (20, {"min_parties": 12})]:
        nodes = [SimpleNamespace(name=f"node-{i}", connected=True) for i in range(n_nodes)]
        monkeypatch.setattr(roster.client, "list_nodes", lambda _, nodes=nodes: nodes)
        submitted = roster.fix_roster(None, read_source(plan, [], print).place(**placement), print)
        assert parse(submitted.text, {})[0].digest == stated.digest


def test_advice_on_noise_never_gives_up_privacy() -> None:
    fixed = describe_excess_noise([hs.clip(1.0), hs.gaussian(4.0)], 10)
    estimated = describe_excess_noise([hs.adaptive_clip(max_norm=1.0, estimation_rounds=1), hs.gaussian(4.0)], 10)
    assert "lower the clip norm" in fixed and "lower the clip norm" not in estimated
    assert "epsilon" not in fixed + estimated

    larger = describe_excess_noise([hs.adaptive_clip(max_norm=1.0, estimation_rounds=1), hs.gaussian(4.0)], 100)
    assert "reliable estimate" in estimated and "clients per round" in larger and "reliable estimate" not in larger


@pytest.mark.slow
@pytest.mark.parametrize(
    "aggregation",
    [hs.secure_groups(hs.trimmed_mean(1), groups=3, min_group_size=3), hs.verifiable_sum(), hs.trimmed_mean(1)],
    ids=["secure_groups", "verifiable_sum", "trimmed_mean"],
)
def test_aggregation_without_noise_is_rejected_with_a_remedy_that_works(aggregation: Any) -> None:
    for pipeline in (aggregation, hs.clip(1.0) | aggregation)[not hasattr(aggregation, "combine") :]:
        with pytest.raises(PlanError, match=r"does not support client-level DP.*unit = 'example'") as caught:
            make_plan(pipeline)
        assert "clip" not in str(caught.value)

    data = hs.data.load("sklearn:iris").partition(hs.data.IID(), parties=9, seed=0)
    protocol = hs.FedAvg(rounds=1, cohort=9, quorum=1.0)
    budget = PrivacyBudget(epsilon=4, unit="example")
    hs.simulate(hs.Plan(protocol, hs.learners.Softmax(classes=3), hs.clip(1.0) | aggregation, privacy=budget), data)


@pytest.mark.slow
@pytest.mark.parametrize("learning_rate", [0.03, 3.0])
def test_estimate_is_about_as_good_as_the_best_fixed_norm(learning_rate: float) -> None:
    data = hs.data.load("sklearn:digits").partition(hs.data.IID(), parties=100, seed=0)
    learner = hs.learners.Softmax(classes=10, optimizer=hs.SGD(learning_rate))

    def score(aggregation: Any) -> float:
        plans = [
            hs.Plan(hs.FedAvg(rounds=10, cohort=100), learner, aggregation, privacy=BUDGET, seed=seed)
            for seed in range(3)
        ]
        return np.mean([hs.simulate(plan, data, emulate_secure_sums=True).metrics["test_accuracy"] for plan in plans])

    best = max(score(hs.clip(norm) | hs.secure_sum()) for norm in (0.01, 0.03, 0.3, 1.0))
    assert score(hs.secure_sum()) > best - 0.05
