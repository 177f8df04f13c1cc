"""Constant buffers block no stage, and secure sums average BatchNorm's running statistics."""

import numpy as np
import pytest
import torch
from torch import nn

import hansa as hs
from hansa.errors import ConfigError
from hansa.simulation.simulate import try_simulate

X = np.random.default_rng(0).normal(size=(120, 4)).astype(np.float32)
DATA = hs.data.arrays(1000 * X + 5000, (X[:, 0] > 0).astype(int)).partition(hs.data.Dirichlet(alpha=5.0), parties=6)
NOISE = {
    "gaussian": hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(0.1),
    "local": hs.clip(1.0) | hs.local_gaussian(0.1) | hs.mean("uniform"),
    "skellam": hs.clip(1.0) | hs.skellam(0.1) | hs.secure_sum(),
}
STAGES = {
    **NOISE,
    "secure": hs.clip(1.0) | hs.secure_sum(),
    "verifiable": hs.clip(1.0) | hs.verifiable_sum(),
}
FEDAVG = hs.FedAvg(rounds=1, cohort=3)


class Positions(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("table", torch.sin(torch.arange(8000.0)).reshape(2000, 4))
        self.norm, self.last = nn.BatchNorm1d(4).eval(), nn.Linear(4, 2)

    def forward(self, x):
        return self.last(self.norm(x) / 5000 + self.table[1])


class Watchful(nn.Linear):
    """Updates its buffer only on large inputs, which the trial on synthetic features does not have."""

    def __init__(self):
        super().__init__(4, 2)
        self.register_buffer("peak", torch.full((1,), 100.0))

    def forward(self, x):
        self.peak = torch.maximum(self.peak, x.max().detach())
        return super().forward(x / 5000)


def batch_norm():
    return nn.Sequential(nn.BatchNorm1d(4), Positions())


def simulate(model, aggregation, protocol=FEDAVG):
    return try_simulate(hs.Plan(protocol, hs.learners.Torch(model=model), aggregation), DATA, progress=False)


@pytest.mark.slow(except_for=["local-protocol5", "skellam-protocol2"])
@pytest.mark.parametrize(
    ("stage", "protocol"),
    [
        *((name, FEDAVG) for name in STAGES if name != "verifiable"),
        ("skellam", hs.horizontal.Hierarchical(rounds=1, edges=2, cohort=3)),
        ("local", hs.horizontal.Cyclic(rounds=2)),
        ("local", hs.FedBuff(rounds=1, concurrency=3, buffer_size=2)),
    ],
)
def test_constant_buffers_stay_unchanged(stage, protocol):
    run = simulate(Positions, STAGES[stage], protocol).raise_if_failed()
    assert (
        all(map(torch.equal, run.model().buffers(), Positions().buffers(), strict=True)) and "test_loss" in run.metrics
    )


@pytest.mark.slow(except_for=["True-encrypted_sum"])
@pytest.mark.parametrize("secure", ["secure_sum", "two_server_sum", "encrypted_sum"])
@pytest.mark.parametrize("compressed", [False, True])
def test_secure_sums_average_running_statistics_far_above_the_clip_norm(secure, compressed):
    before = hs.clip(0.1) | hs.random_k(0.5) if compressed else hs.clip(0.1)
    ends = hs.mean(), getattr(hs, secure)(weights="examples", max_weight=100)
    plain, run = (simulate(batch_norm, before | end).raise_if_failed() for end in ends)
    assert plain.params["0.running_var"].min() > 1000
    np.testing.assert_allclose(run.params.flat, plain.params.flat, rtol=1e-6, atol=1e-6)


@pytest.mark.parametrize("stage", [*NOISE, "verifiable"])
def test_error_names_running_statistics_and_supported_ways(stage):
    with pytest.raises(ConfigError, match=r"\('0.running_mean', '0.running_var'\).*eval\(\).*FedBN.*GroupNorm"):
        simulate(batch_norm, STAGES[stage]).raise_if_failed()


def test_buffer_that_only_real_data_changes_is_never_released_or_silently_dropped():
    for aggregation in NOISE.values():
        run = simulate(Watchful, aggregation).raise_if_failed()
        assert run.params["peak"] == 100 and not run.failures
    assert "'peak'" in str(simulate(Watchful, STAGES["verifiable"]).failures[0].error)
