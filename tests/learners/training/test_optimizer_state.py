"""With ``keep_optimizer``, a party's local trainings continue one optimizer, as a single PyTorch training would."""

from __future__ import annotations

import shutil
from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.core.site import Site
from hansa.distillation import Distillation, FedMD
from hansa.errors import ConfigError, PlanError
from hansa.horizontal.hierarchical.protocol import Hierarchical
from hansa.simulation.engine.network import Device, Devices
from hansa.testing import laws

torch = pytest.importorskip("torch")

X = np.random.default_rng(0).normal(size=(24, 4)).astype(np.float32)
Y = X[:, :3].argmax(axis=1)
MOMENTUM = hs.SGD(0.1, momentum=0.9, weight_decay=0.01)
ADAM = hs.Adam(0.05)
OPTIMIZERS = [MOMENTUM, hs.SGD(0.1, momentum=0.5, nesterov=True), ADAM, hs.AdamW(0.05, weight_decay=0.1)]


def make_model():
    model = torch.nn.Linear(4, 3)
    torch.nn.init.zeros_(model.weight)
    torch.nn.init.zeros_(model.bias)
    return model


def train_centrally(optimizer, steps, is_bias_trained=lambda step: True):
    """Return the weight and the bias after full-batch steps of PyTorch's own optimizer."""
    model = make_model()
    options = {"lr": optimizer.learning_rate, "weight_decay": optimizer.weight_decay}
    if isinstance(optimizer, hs.SGD):
        options |= {"momentum": optimizer.momentum, "nesterov": optimizer.nesterov}
    reference = getattr(torch.optim, type(optimizer).__name__)(model.parameters(), **options)

    for step in range(steps):
        reference.zero_grad()
        model.bias.requires_grad_(is_bias_trained(step))
        torch.nn.functional.cross_entropy(model(torch.from_numpy(X)), torch.from_numpy(Y)).backward()
        reference.step()

    return {name: value.detach().numpy() for name, value in model.named_parameters()}


def make_learner(kind, optimizer, **settings):
    settings = {"optimizer": optimizer, "batch_size": len(X), "keep_optimizer": True} | settings
    if kind in ("batched", "book"):
        return hs.learners.Softmax(engine=kind, **settings)
    if kind == "pretrained":
        return hs.learners.Pretrained(base=torch.nn.Identity, head=hs.learners.Softmax(**settings))
    if kind == "jax":
        jnp = pytest.importorskip("jax.numpy")

        def init(key, x):
            return {"weight": jnp.zeros((3, 4)), "bias": jnp.zeros(3)}

        return hs.learners.Jax(model=(init, lambda p, x: x @ p["weight"].T + p["bias"]), **settings)
    return hs.learners.Torch(model=make_model, **settings)


def assert_equal_weights(params, expected):
    for name, value in expected.items():
        np.testing.assert_allclose(params[name], value, rtol=1e-4, atol=1e-5)


def fit_in_rounds(learner, data, works):
    params = learner.init(Key.root(0), Examples(X, Y))
    for work in works:
        params = params + learner.fit(params, data, work, Key.of_secret(bytes(32))).delta.array
    return params


@pytest.fixture
def data(tmp_path):
    return Examples(X, Y).at(Site("north", tmp_path))


def make_identical_parties(count=4):
    return hs.data.from_parties({f"party-{index}": (X, Y) for index in range(count)}, test=0.0)


def make_distinct_parties(count=4):
    return hs.data.from_parties({f"party-{index}": (X[index:], Y[index:]) for index in range(count)}, test=0.2)


KINDS = ["batched", "book", "torch", "pretrained", pytest.param("jax", marks=pytest.mark.slow)]


@pytest.mark.slow(except_for=["adam-batched", "adam-book", "nesterov-torch"])
@pytest.mark.grid(cover=["kind", "optimizer"])
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("optimizer", OPTIMIZERS, ids=["momentum", "nesterov", "adam", "adamw"])
def test_rounds_equal_one_training_in_which_frozen_tensors_keep_their_state(kind, optimizer, data):
    frozen_rounds = (1, 3)
    works = [
        LocalWork(round, steps=2, trainable=frozenset({"weight"}) if round in frozen_rounds else None)
        for round in range(1, 6)
    ]

    params = fit_in_rounds(make_learner(kind, optimizer), data, works)

    assert_equal_weights(params, train_centrally(optimizer, 10, lambda step: step // 2 + 1 not in frozen_rounds))


def test_an_unfrozen_layer_starts_its_own_bias_correction(data):
    learner = make_learner("torch", ADAM, unfreeze_at_round={"bias": 4})
    params = fit_in_rounds(learner, data, [LocalWork(round) for round in range(1, 7)])
    assert_equal_weights(params, train_centrally(ADAM, 6, lambda step: step >= 3))


def test_lazy_data_keeps_the_state(tmp_path):
    dataset = torch.utils.data.TensorDataset(torch.from_numpy(X), torch.from_numpy(Y))
    lazy = LocalData(lambda: dataset).at(Site("north", tmp_path))
    params = fit_in_rounds(make_learner("torch", ADAM), lazy, [LocalWork(round) for round in range(1, 5)])
    assert_equal_weights(params, train_centrally(ADAM, 4))


@pytest.mark.parametrize("kind", ["batched", pytest.param("torch", marks=pytest.mark.slow)])
def test_dp_sgd_keeps_the_state(kind, data):
    negligible = hs.learners.DPSGDConfig(noise_multiplier=1e-9, max_grad_norm=100.0)
    learner = make_learner(kind, ADAM, dp_sgd=negligible)
    params = fit_in_rounds(learner, data, [LocalWork(round) for round in range(1, 5)])
    assert_equal_weights(params, train_centrally(ADAM, 4))


@pytest.mark.slow
def test_a_jax_model_with_statistics_keeps_the_state(data):
    linen = pytest.importorskip("flax.linen")

    class Normalized(linen.Module):
        @linen.compact
        def __call__(self, x, train=False):
            return linen.Dense(3)(linen.BatchNorm(use_running_average=not train)(x))

    learner = hs.learners.Jax(model=Normalized, optimizer=ADAM, training={"train": True}, keep_optimizer=True)
    in_rounds = fit_in_rounds(learner, data, [LocalWork(round) for round in range(1, 5)])
    at_once = fit_in_rounds(replace(learner, keep_optimizer=False), data, [LocalWork(1, steps=4)])
    assert_equal_weights(in_rounds, at_once.tensors())


def test_a_repeated_round_a_diverged_one_and_fine_tuning_leave_no_trace(data):
    learner = make_learner("batched", ADAM)
    params = fit_in_rounds(learner, data, [LocalWork(1), LocalWork(2)])

    learner.fit(params.replaced(np.full_like(params.flat, np.inf)), data, LocalWork(3), Key.root(0))
    learner.fit(params, data, LocalWork(), Key.root(0))
    learner.fit(params, data, LocalWork(4, steps=7), Key.root(0))
    update = learner.fit(params, data, LocalWork(4), Key.root(0))

    assert_equal_weights(params + update.delta.array, train_centrally(ADAM, 3))


@pytest.mark.slow(except_for=["FedSAM-batched", "FedSGD-batched", "Hierarchical-batched"])
@pytest.mark.parametrize("kind", ["batched", "torch"])
@pytest.mark.parametrize(
    "protocol",
    [
        hs.FedAvg(rounds=6, cohort=4),
        hs.FedSGD(rounds=6, cohort=4),
        hs.Ditto(rounds=6, cohort=4),
        hs.FedSAM(rounds=6, cohort=4, rho=0.0),
        hs.FedBuff(rounds=6, concurrency=4, buffer_size=4),
        Hierarchical(rounds=2, edges=2, cohort=2, edge_rounds=3),
        hs.decentralized.DecentralizedSGD(rounds=6),
        hs.decentralized.GradientTracking(rounds=6),
        hs.decentralized.ExactDiffusion(rounds=6),
        hs.decentralized.PushSum(rounds=6),
    ],
    ids=lambda protocol: type(protocol).__name__,
)
def test_identical_parties_equal_centralized_training(protocol, kind):
    run = hs.simulate(hs.Plan(protocol, make_learner(kind, MOMENTUM)), make_identical_parties())
    assert_equal_weights(run.params, train_centrally(MOMENTUM, 6))


def test_one_party_equals_centralized_training_in_cyclic_transfer():
    run = hs.simulate(hs.Plan(hs.Cyclic(rounds=5), make_learner("batched", ADAM)), make_identical_parties(1))
    assert_equal_weights(run.params, train_centrally(ADAM, 5))


def test_one_of_the_learners_of_fedmd_can_keep_its_state():
    learners = {"party-1": make_learner("batched", ADAM)}
    protocol = FedMD(rounds=3, synthetic_examples=4, distillation=Distillation(epochs=0), learners=learners)
    run = hs.simulate(hs.Plan(protocol, hs.learners.Softmax()), make_identical_parties(2))
    assert_equal_weights(run.personal("party-1"), train_centrally(ADAM, 4))  # the last round is followed by a revisit


class _Interruption:
    """A tracker that copies the run folder at the report of one round, as a crash would leave it."""

    def __init__(self, folder, copy, round):
        self.folder = folder
        self.copy = copy
        self.crash_round = round

    def begin(self, info):
        pass

    def round(self, record):
        if record.round == self.crash_round:
            shutil.copytree(self.folder, self.copy)

    def end(self, end):
        pass


@pytest.mark.slow
@pytest.mark.parametrize(
    "protocol",
    [
        hs.FedAvg(rounds=8, cohort=3),
        hs.FedBuff(rounds=8, concurrency=4, buffer_size=2),
        Hierarchical(rounds=8, edges=2, cohort=2, edge_rounds=3),
        hs.decentralized.DecentralizedSGD(rounds=8),
        hs.decentralized.GoSGD(rounds=8),
    ],
    ids=lambda protocol: type(protocol).__name__,
)
def test_a_run_resumes_identically_although_parties_have_trained_past_its_checkpoint(protocol, tmp_path):
    plan = hs.Plan(protocol, make_learner("batched", ADAM, batch_size=8))
    data = make_distinct_parties(6)
    settings = {
        "checkpoint_every": 4,
        "devices": Devices(named={"party-3": Device(latency=3.0), "party-1": Device(latency=0.4)}),
    }
    interruption = _Interruption(tmp_path / "whole", tmp_path / "interrupted", round=7)

    whole = hs.simulate(plan, data, folder=interruption.folder, trackers=[interruption], **settings)
    resumed = hs.simulate(plan, data, folder=interruption.copy, resume=True, **settings)

    np.testing.assert_array_equal(resumed.raise_if_failed().params.flat, whole.params.flat)


@pytest.mark.slow
@pytest.mark.parametrize(
    "protocol", [hs.Ditto(rounds=3, cohort=3), hs.decentralized.DecentralizedSGD(rounds=3)], ids=type
)
def test_replay_and_a_network_give_the_same_result(protocol):
    plan = hs.Plan(protocol, make_learner("batched", ADAM, batch_size=8))
    laws.survives_replay(plan, make_distinct_parties())
    laws.runs_over_a_network(plan, make_distinct_parties())


@pytest.mark.slow
def test_worker_processes_share_the_state():
    plan = hs.Plan(hs.FedAvg(rounds=6, cohort=4), make_learner("torch", ADAM))
    run = hs.simulate(plan, make_identical_parties(), workers=2)
    assert_equal_weights(run.params, train_centrally(ADAM, 6))


def test_the_setting_is_absent_from_a_plan_that_does_not_use_it():
    assert "keep_optimizer" not in hs.Plan(hs.FedAvg(rounds=1, cohort=2), hs.learners.MLP()).to_toml()


def test_an_optimizer_without_state_is_reported():
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=2), make_learner("batched", hs.SGD(0.1)))
    with pytest.warns(UserWarning, match="keep_optimizer has no effect"):
        hs.simulate(plan, make_identical_parties())


def test_an_algorithm_whose_formula_needs_a_fresh_momentum_rejects_the_setting():
    with pytest.raises(PlanError, match="remove keep_optimizer"):
        hs.Plan(hs.FedNova(rounds=1, cohort=2), make_learner("batched", hs.SGD(0.1, momentum=0.9)))


def test_a_code_bundle_rejects_the_setting(tmp_path):
    (tmp_path / "kept_model.py").write_text("from torch import nn\ndef make(): return nn.Linear(4, 3)\n")
    learner = hs.learners.Torch(model="kept_model:make", optimizer=ADAM, keep_optimizer=True)
    with pytest.raises(ConfigError, match="no storage between rounds; remove keep_optimizer"):
        hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=2), learner, code=tmp_path), make_identical_parties())


def test_a_fast_engine_rejects_the_setting():
    with pytest.raises(ConfigError, match="cannot keep the optimizer's state"):
        make_learner("torch", MOMENTUM, engine="batched")
