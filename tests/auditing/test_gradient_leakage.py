"""The gradient leakage audit attacks only what the plan reveals to the server."""

from __future__ import annotations

import io
from typing import Any

import numpy as np
import pytest
from PIL import Image

import hansa as hs
from hansa.attacks import invert_first_layer, single_updates
from hansa.auditing import audit_leak
from hansa.auditing.gradient_leakage import INVERSIONS, Leak
from hansa.errors import ConfigError
from hansa.horizontal.engine.round import RoundState
from hansa.testing import LeastSquares, regression

LEARNER = hs.learners.Softmax(classes=3)
FAST = {"first dense layer": invert_first_layer}


def parties(count: int, each: int) -> Any:
    rng = np.random.Generator(np.random.Philox(5))
    y = np.arange(each) % 3
    return hs.data.from_parties(
        {f"clinic-{i}": (rng.uniform(size=(each, 49)).astype(np.float32), y) for i in range(count)}, test=0.0
    )


def leak(aggregation: Any, each: int = 1, inversions: Any = FAST, cohort: int = 4) -> Leak:
    plan = hs.Plan(hs.FedSGD(rounds=5, cohort=cohort), LEARNER, aggregation)
    return audit_leak(plan, parties(cohort, each), updates=2, inversions=inversions)


def test_example_is_recovered_from_individual_update() -> None:
    # Central DP does not protect clients from the server that adds the noise.
    result = leak(hs.clip(0.01) | hs.mean("uniform") | hs.gaussian(5.0))
    assert (result.recovered, len(result.baseline_psnr), result.group_size, result.labels) == (2, 2, 1, 1.0)
    assert "the server sees every update; 2 were attacked, with 2 examples behind them" in str(result)
    assert "SSIM 1.00" in str(result) and "not seen: a malicious server that sends altered models" in str(result)


@pytest.mark.parametrize("protected", [hs.secure_sum(), hs.encrypted_sum(), hs.two_server_sum()])
def test_attack_fails_under_secure_aggregation(protected: Any) -> None:
    result = leak(hs.clip(1.0) | protected, each=9)
    assert (result.recovered, len(result.baseline_psnr), result.group_size) == (0, 36, 4)
    assert "no single update, only the sum of 4, with 36 examples behind it" in str(result)


def test_imprint_defeats_secure_aggregation_without_noise() -> None:
    learner, protocol = hs.learners.MLP(classes=3, hidden=(60,)), hs.FedSGD(rounds=1, cohort=4, quorum=1.0)
    summed, noised = hs.clip(1.0) | hs.secure_sum(), hs.clip(1.0) | hs.skellam(1.0) | hs.secure_sum()
    honest, altered, protected = (
        audit_leak(hs.Plan(protocol, learner, stages), parties(4, 30), inversions=FAST, altered=imprint)
        for stages, imprint in ((summed, False), (summed, True), (noised, True))
    )
    assert honest.recovered <= 3 and altered.recovered >= 12 and not protected.recovered
    assert "altered models" in honest.limitations[0] and "altered models" not in str(altered)
    with pytest.raises(ConfigError, match="imprint attack"):
        audit_leak(hs.Plan(protocol, LEARNER), parties(4, 9), altered=True)


@pytest.mark.parametrize("stages", [hs.mean(), hs.clip(1.0) | hs.secure_sum()])
def test_parties_that_know_initial_model_reject_imprint(stages: Any) -> None:
    learner = hs.learners.MLP(classes=3, hidden=(60,))
    protocol = hs.FedAvg(rounds=1, cohort=4, quorum=1.0, init_seed=7)
    rejected = audit_leak(hs.Plan(protocol, learner, stages), parties(4, 30), inversions=FAST, altered=True)
    assert rejected.refused and not rejected.recovered and "send the server nothing" in str(rejected)
    honest = audit_leak(hs.Plan(protocol, learner, stages), parties(4, 30), inversions=FAST)
    assert not honest.refused and len(honest.baseline_psnr) == 120


@pytest.mark.slow
def test_attacks_succeed_in_the_clear_and_fail_with_noise_or_secure_sum() -> None:
    unprotected = leak(hs.mean(), inversions=INVERSIONS)
    assert all((psnr > unprotected.baseline_psnr + 10).all() for psnr in unprotected.psnr.values()) and set(
        unprotected.psnr
    ) == set(INVERSIONS)
    for aggregation in (hs.clip(1.0) | hs.local_gaussian(3.0) | hs.mean("uniform"), hs.clip(1.0) | hs.secure_sum()):
        protected = leak(aggregation, inversions=INVERSIONS, cohort=12)
        assert set(protected.psnr) == set(INVERSIONS) and not protected.recovered


@pytest.mark.parametrize("codec", [hs.quantize(16), hs.quantize(8) | hs.zstd(), hs.random_k(0.5)])
def test_attacker_decodes_compressed_updates(codec: Any) -> None:
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=3), LeastSquares(), codec | hs.mean())
    data = regression((4, 5, 6), features=40)
    plain = hs.simulate(hs.Plan(plan.protocol, plan.learner, hs.mean()), data, record=("server",))
    coded = hs.simulate(plan, data, record=("server",))
    first = next(j.saved for j in plain.journals["server"] if isinstance(j.saved, RoundState))
    true, observed = (
        {
            update.parties: update.delta
            for update in single_updates(run.view("server"), {1: first.params}, run.plan.aggregation)
        }
        for run in (plain, coded)
    )
    assert set(true) == set(observed) and len(true) == 3
    for party, delta in true.items():
        assert delta @ observed[party] > 0.5 * np.linalg.norm(delta) * np.linalg.norm(observed[party])


def test_grid_shows_originals_above_reconstructions() -> None:
    image = leak(hs.mean()).picture()
    assert image is not None
    pixels = np.asarray(Image.open(io.BytesIO(image)), int)
    # The reconstruction is exact, so its row of the grid equals the row of originals.
    row = 6 + 70
    assert np.abs(pixels[:row] - pixels[row : 2 * row]).max() <= 1 < pixels.std()


def test_decentralized_protocol_is_rejected() -> None:
    with pytest.raises(ConfigError, match="DecentralizedSGD has no rounds in which a server collects updates"):
        audit_leak(hs.Plan(hs.decentralized.DecentralizedSGD(rounds=1), LeastSquares()), regression((3, 3, 3)))
