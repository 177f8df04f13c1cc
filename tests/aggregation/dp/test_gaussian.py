"""Central and distributed DP add the noise that their events claim, and reject unbounded sensitivity."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

import hansa as hs
from hansa.aggregation import Contribution, compose
from hansa.aggregation.dp.distributed import Skellam, round_conditionally
from hansa.aggregation.secure.messages import Keys, Masked, Opened, SessionKey, Shares, Survivors, Witnessed
from hansa.aggregation.secure.secagg import SecureSum
from hansa.aggregation.secure.secure_sum_base import ServerRound
from hansa.core.params import Params
from hansa.core.protocol import Aggregation, CollectRequest, RoundContext
from hansa.core.rng import Key
from hansa.core.tensor import Tensor
from hansa.core.update import Bounded, Update
from hansa.errors import ConfigError, PlanError
from hansa.horizontal import Fixed, RoundRobin
from hansa.privacy import Banded, Tree
from hansa.privacy.pipeline_harness import run_pipeline
from hansa.simulation.engine.network import FaultPlan, NetworkPartition
from hansa.simulation.simulate import try_simulate
from hansa.testing import FakeParty, LeastSquares, laws, regression
from hansa.testing.interception import tampered

SECURE = {Keys, Shares, Masked, Witnessed, Opened}
BOUND, PARTIES, FEATURES = 2.0, 5, 800
PIPELINES: Mapping[str, tuple[Any, Any, set[Any]]] = {
    "gaussian": (lambda z: hs.clip(BOUND) | hs.mean("uniform") | hs.gaussian(z), 1 / PARTIES, {Contribution}),
    "dp_ftrl": (
        lambda z: hs.clip(BOUND) | hs.mean("uniform") | hs.dp_ftrl(z, Banded(3)),
        1 / PARTIES,
        {Contribution},
    ),
    "dp_ftrl behind a secure sum": (
        lambda z: hs.clip(BOUND) | hs.secure_sum() | hs.dp_ftrl(z, Tree(2)),
        1 / PARTIES,
        {SessionKey, Masked},
    ),
    "local_gaussian": (
        lambda z: hs.clip(BOUND) | hs.local_gaussian(z) | hs.mean("uniform"),
        PARTIES**-0.5,
        {Contribution},
    ),
    # Each client's noise share is sized for the four clients that are assumed honest.
    "discrete_gaussian": (
        lambda z: hs.clip(BOUND) | hs.discrete_gaussian(z) | hs.secure_sum(),
        (5 / 4) ** 0.5 / PARTIES,
        SECURE,
    ),
    "skellam": (lambda z: hs.clip(BOUND) | hs.skellam(z) | hs.secure_sum(), (5 / 4) ** 0.5 / PARTIES, SECURE),
}
every_pipeline = pytest.mark.parametrize("name", PIPELINES)


def plan(aggregation: Aggregation[Any, Any], rounds: int = 1, **settings: Any) -> hs.Plan:
    settings = {
        "cohort": PARTIES,
        "sampling": RoundRobin(),
        "quorum": 1.0,
        "evaluation": hs.Evaluation(parties=0),
        **settings,
    }
    return hs.Plan(hs.FedAvg(rounds=rounds, **settings), LeastSquares(), aggregation)


@every_pipeline
def test_noise_has_claimed_std_and_no_scalars_are_released(name: str) -> None:
    pipeline, noise_factor, _ = PIPELINES[name]
    data = regression((8, 9, 7, 10, 6), features=FEATURES)
    exact = laws.outcome(hs.simulate(plan(hs.clip(BOUND) | hs.mean("uniform")), data), "server")
    run = hs.simulate(plan(pipeline(3.0)), data)
    noise = (laws.outcome(run, "server") - exact) / (3.0 * BOUND * noise_factor)
    assert abs(noise.std() - 1) < 5 / np.sqrt(2 * FEATURES) and abs(noise.mean()) < 5 / np.sqrt(FEATURES)
    assert "train_loss" not in run.metrics


@pytest.mark.slow(except_for=["dp_ftrl behind a secure sum", "skellam"])
@every_pipeline
def test_passes_protocol_conformance_tests(name: str) -> None:
    pipeline, _, sent = PIPELINES[name]
    data = regression((8, 9, 7, 10, 6), features=5)
    exact = laws.outcome(hs.simulate(plan(hs.clip(BOUND) | hs.mean("uniform"), rounds=2), data), "server")
    laws.equals_oracle(plan(pipeline(2e-3), rounds=2), data, exact, atol=0.02)
    laws.survives_state_loss(plan(pipeline(1.0), rounds=2), data)
    run = hs.simulate(plan(pipeline(1.0)), data, record=("server",))
    assert {type(message) for _, message in run.view("server").messages} == sent


def test_sum_is_divided_by_expected_cohort_size() -> None:
    data = regression((8, 9, 7, 10, 6), features=5)
    noised = plan(hs.clip(BOUND) | hs.mean("uniform") | hs.gaussian(1e-6), quorum=0.4, deadline=5.0)
    faults = FaultPlan(partitions=tuple(NetworkPartition((name,), 0.0, 1e9) for name in data.names[2:]))
    run = hs.simulate(noised, data, faults=faults)
    two = plan(hs.clip(BOUND) | hs.mean("uniform"), sampling=Fixed(tuple(data.names[:2])))
    start = LeastSquares().init(Key.root(0).child("server/init"), data.example).flat
    step = laws.outcome(hs.simulate(two, data), "server") - start
    np.testing.assert_allclose(laws.outcome(run, "server"), start + step * 2 / 5, atol=1e-5)


def test_clients_do_not_unmask_undernoised_sum() -> None:
    """Four of five clients suffice to unmask the sum, but their noise shares add up to too little."""

    def drop_survivor(sender: str, to: str, message: Any) -> Any:
        return replace(message, names=message.names[:4]) if isinstance(message, Survivors) else message

    noised = plan(hs.clip(BOUND) | hs.skellam(1.0) | hs.secure_sum(), deadline=5.0)
    malicious = hs.Plan(tampered(noised.protocol, drop_survivor), LeastSquares(), noised.aggregation)
    run = try_simulate(malicious, regression((8, 9, 7, 10, 6), features=5), record=("server",))
    assert run.error is not None and not [m for _, m in run.view("server").messages if isinstance(m, Opened)]
    assert "split among 5 clients, but only 4 are in the sum" in str(run.failures[0].error)


@pytest.mark.parametrize(
    ("stage", "error_text"),
    [
        (hs.discrete_gaussian(1e-3), "noise share too small; use 'skellam'"),
        (hs.skellam(1e5), "noise share too large"),
    ],
)
def test_noise_shares_out_of_range_are_rejected(stage: Any, error_text: str) -> None:
    run = try_simulate(plan(hs.clip(BOUND) | stage | hs.secure_sum()), regression((8, 9, 7, 10, 6), features=5))
    assert error_text in str(run.failures[0].error)


def test_conditional_rounding_is_bounded_and_unbiased() -> None:
    values = np.full(400, 0.25)
    results = [round_conditionally(values, 5.0, bytes([attempt]) * 32) for attempt in range(200)]
    assert all(np.sqrt(float(integers @ integers)) <= limit for integers, limit in results)
    integers = np.stack([integers for integers, _ in results])
    # Rejection sampling discards vectors with many ones, so the mean can only be biased downwards.
    assert 0.2 < integers.mean() < 0.25 + 5 * np.sqrt(0.25 * 0.75 / integers.size)


def test_noise_covers_norm_inflation_from_rounding() -> None:
    """With 16 bits for 100 clients, most coordinates of a high-dimensional update fall between two levels."""
    size, parties, stage = 400_000, 100, SecureSum(bits=16)
    part = Bounded(Update(Tensor(np.full(size, size**-0.5)), 1.0, {}), 1.0)
    numbers = stage.numbers(part, parties, (), bytes(32))
    request = CollectRequest({}, 0.0, 1, 1, size, bound=1.0, cohort=parties, fixed=True)
    mean = stage.mean(
        ServerRound(FakeParty("server"), request, RoundContext(1, bytes(32), Params.of({}), 1.0)),
        [(numbers, parties)],
        1,
    )
    inflated_norm = parties * float(np.linalg.norm(mean.delta))
    assert mean.bound is not None and 1.3 < inflated_norm <= mean.bound < 1.6


@pytest.mark.parametrize(
    "pipeline",
    [
        hs.clip(1.0) | hs.local_gaussian(1e-3) | hs.mean("uniform"),
        hs.adaptive_clip() | hs.skellam(0.1) | hs.secure_sum(),
    ],
)
def test_client_does_not_reveal_training_failure(pipeline: Any) -> None:
    """A malicious aggregator can send weights that overflow on a rare value. Noise cannot hide a missing response."""
    changes = {f"client-{i}": np.zeros((1, 5)) for i in range(4)}
    changes["client-0"][0, 2] = np.nan
    assert np.abs(run_pipeline(pipeline, changes, 4, Key.root(0))).max() < 0.1


@pytest.mark.parametrize("stage", [hs.gaussian, hs.local_gaussian, hs.skellam, hs.discrete_gaussian])
@pytest.mark.parametrize("multiplier", [0.0, -1.0, float("inf"), float("nan")])
def test_invalid_noise_multiplier_is_rejected(stage: Any, multiplier: float) -> None:
    with pytest.raises(ConfigError, match="noise_multiplier must be a positive number"):
        stage(multiplier)


@pytest.mark.parametrize(
    ("stages", "error_text"),
    [
        (lambda: hs.clip(1.0) | hs.mean() | hs.gaussian(1.0), "weights = 'uniform'"),
        (
            lambda: compose([hs.aggregation.WeightedMean("uniform"), hs.gaussian(1.0)]),
            "noise is calibrated to the clip norm",
        ),
        (lambda: compose([hs.local_gaussian(1.0), hs.aggregation.WeightedMean()]), "so clip first"),
        (
            lambda: compose([hs.aggregation.Clip(1.0), Skellam(1.0), hs.aggregation.WeightedMean()]),
            "its share of the noise",
        ),
        (
            lambda: compose([hs.aggregation.Clip(1.0), hs.local_gaussian(1.0), hs.secure_sum()]),
            "one party's update with local DP noise",
        ),
        (lambda: hs.clip(1.0) | hs.skellam(1.0) | hs.secure_sum(bits=24), "need bits = 32"),
        (
            lambda: hs.clip(1.0) | hs.skellam(1.0) | hs.secure_sum(weights="examples", max_weight=9),
            "weights = 'uniform'",
        ),
    ],
)
def test_pipeline_without_dp_guarantee_is_rejected(stages: Any, error_text: str) -> None:
    with pytest.raises((ConfigError, PlanError), match=error_text):
        plan(stages())


def test_dp_requires_expected_cohort_size() -> None:
    protocol = hs.FedBuff(rounds=1, concurrency=2, buffer_size=2)
    with pytest.raises((ConfigError, PlanError), match="FedBuff buffers updates from several rounds"):
        hs.Plan(protocol, LeastSquares(), hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(1.0))
