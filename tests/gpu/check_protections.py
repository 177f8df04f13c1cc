"""Clipping, differential privacy, secure sums, robust rules and compression. Their noise is the same on every device."""

from dataclasses import MISSING, fields

import numpy as np
import pytest
from torch import nn

import hansa as hs
from hansa.config import registry
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.pipeline_typing import compose
from hansa.core.rng import Key
from hansa.learners import DPSGDConfig, Torch
from hansa.privacy import PrivacyBudget
from tests.gpu.device import DEVICE, assert_repeats, assert_same_on_both, with_and_without_float64
from tests.gpu.networks import NETWORKS, Recurrent, dense, with_dropout
from tests.gpu.runs import DATA, DP_SGD_ROUNDS, make_unequal_parties, simulate, summarize

PARTIES = 7
"""Bulyan needs 4 f + 3 parties."""
CLIP_NORM = 0.05
"""Some of the updates are longer than this, and some are shorter."""

ROBUST_RULES = (
    "median trimmed_mean meamed krum multi_krum bulyan mda caf centered_clip geometric_median dnc fltrust flame"
    " foolsgold fed_mgda norm_bound"
)
PIPELINES = [
    "clip mean",
    "adaptive_clip mean",
    # Central and local DP.
    "clip mean gaussian",
    "clip mean dp_ftrl",
    *(f"clip {noise} mean" for noise in ("local_gaussian", "local_laplace", "duchi", "priv_unit")),
    # Secure sums, with and without distributed DP.
    *(f"clip {stage}" for stage in ("secure_sum", "encrypted_sum", "two_server_sum", "verifiable_sum")),
    *(f"clip {noise} secure_sum" for noise in ("skellam", "discrete_gaussian")),
    # Robust rules, and what precedes them.
    *ROBUST_RULES.split(),
    *(f"{stage} median" for stage in ("arc", "nnm", "bucketing", "screen", "quarantine", "worker_momentum")),
    # Compression, and the defence against gradient inversion.
    *(f"{codec} mean" for codec in ("quantize", "top_k", "random_k", "count_sketch", "signsgd", "powersgd", "soteria")),
]
IN_CI = {"clip mean", "clip mean gaussian", "clip local_gaussian mean", "clip secure_sum", "krum", "top_k mean"}
SETTINGS = {
    "clip": {"clip_norm": CLIP_NORM},
    "adaptive_clip": {"initial_bound": CLIP_NORM},
    "mean": {"weights": "uniform"},
    "dp_ftrl": {"correlation": registry.find("correlations", "tree")(restart=2)},
    "centered_clip": {"radius": CLIP_NORM},
    **{codec: {"fraction": 0.5} for codec in ("top_k", "random_k", "count_sketch")},
    "fltrust": {"trusted": "p0"},
    "verifiable_sum": {"linf_bound": CLIP_NORM / 2},
}
COMMON_SETTINGS = {"byzantine": 1, "noise_multiplier": 0.5, "epsilon": 8.0}


def build_stage(name):
    kind = registry.find("stages", name)
    required = {field.name for field in fields(kind) if field.default is MISSING}
    common = {setting: value for setting, value in COMMON_SETTINGS.items() if setting in required}
    return kind(**common, **SETTINGS.get(name, {}))


def train_with(pipeline, device, **settings):
    names = pipeline.split()
    aggregation = compose([build_stage(name) for name in names], names)
    sampling = {"sampling": hs.horizontal.RoundRobin()} if "dp_ftrl" in names else {}
    protocol = hs.FedAvg(rounds=2, cohort=PARTIES, quorum=1.0, **sampling)
    learner = Torch(model=dense, optimizer=hs.SGD(0.1), device=device)
    return summarize(simulate(protocol, learner, make_unequal_parties(PARTIES), aggregation=aggregation, **settings))


@pytest.mark.filterwarnings("ignore:.* can lose much accuracy")
@pytest.mark.parametrize(
    "pipeline",
    [pytest.param(pipeline, marks=() if pipeline in IN_CI else pytest.mark.real_gpu) for pipeline in PIPELINES],
)
def test_aggregation(pipeline):
    assert_same_on_both(lambda device: train_with(pipeline, device))


@pytest.mark.parametrize("pipeline", ["clip secure_sum", "clip skellam secure_sum"])
def test_emulated_secure_sum_equals_the_real_one(pipeline):
    def compute(device):
        return train_with(pipeline, device, emulate_secure_sums=True)

    assert_same_on_both(compute)
    np.testing.assert_array_equal(compute(DEVICE), train_with(pipeline, DEVICE))


def train_privately(model, device):
    learner = Torch(model=model, device=device, dp_sgd=DPSGDConfig(1.0), batch_size=8, steps=2)
    return learner.fit(learner.init(Key.root(0), DATA), DATA, LocalWork(), Key.of_secret(bytes(32))).delta.array


@with_and_without_float64
@pytest.mark.parametrize("model", [dense, Recurrent])
def test_dp_sgd(model, backend):
    assert_same_on_both(lambda device: train_privately(model, device))


def run_with_dp_sgd(model, noise, device, rounds=DP_SGD_ROUNDS):
    """Return the summary of a run whose sites each add all the noise, or only their share of it."""
    learner = Torch(model=model, batch_size=4, steps=3, dp_sgd=DPSGDConfig(), device=device)
    protections = {
        "aggregation": hs.clip(100.0) | hs.secure_sum(),
        "privacy": PrivacyBudget(8.0, unit="example", noise=noise),
    }
    return summarize(simulate(hs.FedAvg(rounds=rounds, cohort=3), learner, make_unequal_parties(3), **protections))


@pytest.mark.real_gpu
@pytest.mark.parametrize("noise", ["own", "shared"])
@pytest.mark.parametrize("network", ["mlp", "group_norm", "lstm", "attention"])
def test_run_with_dp_sgd(network, noise):
    assert_same_on_both(lambda device: run_with_dp_sgd(NETWORKS[network], noise, device))


@pytest.mark.real_gpu
@pytest.mark.parametrize("noise", ["own", "shared"])
def test_run_with_dp_sgd_and_dropout(noise):
    assert_repeats(lambda device: run_with_dp_sgd(with_dropout, noise, device, rounds=2))


def test_dp_sgd_drops_an_example_with_a_token_outside_the_embedding():
    tokens = np.random.default_rng(0).integers(5, size=(12, 3))
    tokens[[2, 7], 1] = [5, -1]
    data = Examples(tokens, tokens[:, 0] % 2)

    def model():
        return nn.Sequential(nn.Embedding(5, 4), nn.Flatten(), nn.Linear(12, 2))

    def compute(device):
        learner = Torch(model=model, device=device, dp_sgd=DPSGDConfig(0.01), batch_size=12, steps=3)
        return learner.fit(learner.init(Key.root(0), data), data, LocalWork(), Key.of_secret(bytes(32))).delta.array

    assert_same_on_both(compute)
