"""Recorded steps give the plain module's updates, and a model that cannot be recorded trains without them.

The emulated device has neither streams nor graphs. There, stand-ins call each step directly, which tests the rest.
"""

from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch import nn

import hansa as hs
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.learners import DPSGDConfig, Torch
from hansa.learners.torch.accelerators.recorded import engine, replica
from hansa.learners.torch.engines import dp_sgd, recorded_clipping
from hansa.learners.torch.engines.cuda_graphs import Recorder
from tests.gpu.device import DEVICE, IS_EMULATED, ROUNDING, needs_float64
from tests.gpu.networks import NETWORKS, dense, with_batch_norm, with_dropout, with_group_norm

pytestmark = needs_float64

X = np.random.default_rng(0).normal(size=(200, 3, 2)).astype(np.float32)
Y = (X[:, -1, 0] > 0).astype(np.int64)
SIZES = (30, 6, 19, 8, 26, 14, 3, 22, 11, 18, 15, 10)
PARTIES = [Examples(X, Y, rows) for rows in np.split(np.arange(sum(SIZES)), np.cumsum(SIZES)[:-1])]
KEYS = [Key.root(party) for party in range(len(SIZES))]
SECRET = Key.of_secret(bytes(32))


class DirectRecorder:
    """Stands in for ``Recorder`` on the emulated device."""

    def __init__(self, device):
        self.stream = Mock()
        self._state = None

    def seed(self, number):
        self._state = torch.Generator().manual_seed(number).get_state()

    def run(self, key, function):
        backend = torch.get_device_module(DEVICE)
        previous = backend.get_rng_state()
        backend.set_rng_state(self._state)
        try:
            function()
        finally:
            self._state = backend.get_rng_state()
            backend.set_rng_state(previous)
        torch.cuda.CUDAGraph.replay(None)


@pytest.fixture
def replays(monkeypatch):
    """Return a list that grows with each replay of a graph."""
    calls = []
    if not IS_EMULATED:
        if DEVICE != "cuda":
            pytest.skip(f"{DEVICE} has no graphs")

        replay = torch.cuda.CUDAGraph.replay
        monkeypatch.setattr(torch.cuda.CUDAGraph, "replay", lambda graph: calls.append(replay(graph)))
        return calls

    monkeypatch.setattr(torch.cuda.CUDAGraph, "replay", calls.append)
    for module in (replica, recorded_clipping):
        monkeypatch.setattr(module, Recorder.__name__, DirectRecorder)
    for module in (engine, dp_sgd):
        monkeypatch.setattr(module, "can_record", lambda device: device.type == DEVICE)
    for name in ("current_stream", "set_stream"):
        monkeypatch.setattr(torch.cuda, name, Mock())
    for name in ("device", "stream"):
        monkeypatch.setattr(torch.cuda, name, nullcontext)
    monkeypatch.setattr(torch.Tensor, "record_stream", Mock())
    monkeypatch.setattr(engine, "get_free_memory", lambda device: 2**30)
    return calls


def make_learner(model, **settings):
    """The model gets a factory of its own, so that no earlier test has left a module or a verdict for it."""
    return Torch(model=partial(model), device=DEVICE, **{"batch_size": 4, **settings})


def train(learner, parties=PARTIES, work=None):
    """Return each party's update and loss as a row."""
    params = learner.init(Key.root(0), parties[0])
    updates = learner.fit_many(params, parties, [work or LocalWork()] * len(parties), KEYS[: len(parties)])
    return np.array([[*update.delta.array, update.scalars["loss"]] for update in updates])


def assert_equals_sequential(replays, model, parties=PARTIES, work=None, tolerance=1e-5 * ROUNDING, **settings):
    """Compare three rounds, which consist of ordinary calls, recordings and replays. The last one must only replay."""
    expected = train(make_learner(model, engine="sequential", **settings), parties, work)
    assert not replays

    learner = make_learner(model, **settings)
    rounds = [train(learner, parties, work) for _ in range(2)]
    replays.clear()
    rounds.append(train(learner, parties, work))

    assert len(replays) == sum(-(-len(party) // 4) for party in parties)
    np.testing.assert_allclose(rounds[0], expected, atol=tolerance)
    np.testing.assert_array_equal(rounds[1], rounds[0])
    np.testing.assert_array_equal(rounds[2], rounds[0])


@pytest.mark.parametrize(
    "name",
    [
        "batch_norm",
        "dropout",
        *(pytest.param(name, marks=pytest.mark.real_gpu) for name in NETWORKS if name != "batch_norm"),
    ],
)
def test_unequal_parties_get_the_updates_of_the_plain_module(name, replays, backend):
    assert_equals_sequential(replays, with_dropout if name == "dropout" else NETWORKS[name])


SETTINGS = {
    "momentum": {"optimizer": hs.SGD(0.05, momentum=0.9, weight_decay=0.01), "max_grad_norm": 0.3},
    "adamw": {"optimizer": hs.AdamW(0.01), "layer_lr_scales": {"1": 0.1}},
    "proximal": {"work": LocalWork(proximal=0.5, lr_scale=0.5)},
    "correction": {"work": LocalWork(gradient_correction=np.linspace(-1, 1, 38, dtype=np.float32))},
    "frozen layer": {"work": LocalWork(trainable=frozenset({"3.weight", "3.bias"}))},
    "class weights": {"loss": {"name": "cross_entropy", "weight": [1.0, 3.0]}},
}


@pytest.mark.parametrize("name", SETTINGS)
def test_settings_act_as_in_the_plain_module(name, replays, backend):
    assert_equals_sequential(replays, dense, PARTIES[:3], **SETTINGS[name])


def test_local_statistics_are_not_sent(replays, backend):
    assert_equals_sequential(replays, with_batch_norm, PARTIES[:2], buffers="local")


@pytest.mark.parametrize("loss", ["cross_entropy", {"name": "cross_entropy", "label_smoothing": 0.1}])
def test_a_batch_without_labels_changes_nothing(loss, replays, backend):
    parties = [Examples(X[:8], np.full(8, -100)), Examples(X[:8], np.where(np.arange(8) % 3, Y[:8], -100))]
    assert_equals_sequential(replays, dense, parties, loss=loss)

    on_cpu = train(Torch(model=dense, device="cpu", batch_size=4, loss=loss), parties)
    np.testing.assert_allclose(train(make_learner(dense, loss=loss), parties), on_cpu, atol=1e-5 * ROUNDING)
    assert not on_cpu[0].any()


@pytest.mark.real_gpu
def test_bfloat16_is_recorded(replays, backend):
    assert_equals_sequential(replays, with_group_norm, precision="bfloat16", tolerance=1e-3)


def test_an_update_does_not_depend_on_the_other_parties(replays, backend):
    learner = make_learner(with_dropout)
    np.testing.assert_array_equal(train(learner, PARTIES[:1])[0], train(learner)[0])


class Unusual(nn.Module):
    def __init__(self, change):
        super().__init__()
        self.layers = dense()
        self.change = change

    def forward(self, x):
        return self.change(self.layers(x))


UNRECORDABLE = {
    "reads a value": lambda z: z if z.sum() > 0 else -z,
    "selects by value": lambda z: z + z[z > 0].sum(),
    "draws on the CPU": lambda z: z * 2 if torch.rand(()) > 0.02 else z,
    "copies from the CPU": lambda z: z + torch.ones(2).to(z.device),
}


@pytest.mark.real_gpu
@pytest.mark.skipif(IS_EMULATED, reason="only a real recorder declines these")
@pytest.mark.parametrize("name", UNRECORDABLE)
def test_a_model_that_needs_the_host_is_not_recorded(name, replays, backend):
    model = partial(Unusual, UNRECORDABLE[name])
    actual = train(make_learner(model))

    assert not replays
    np.testing.assert_array_equal(actual, train(make_learner(model, engine="sequential")))
    assert_equals_sequential(replays, with_dropout)  # the failure has left the device usable


TEMPERATURE = 1.0


class Tempered(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = dense()

    def forward(self, x):
        return self.layers(x) / TEMPERATURE


def test_a_changed_global_variable_takes_effect(replays, backend, monkeypatch):
    learner = make_learner(Tempered)
    for _ in range(2):
        train(learner, PARTIES[:2])
    assert replays

    monkeypatch.setitem(globals(), "TEMPERATURE", 3.0)
    expected = train(make_learner(Tempered, engine="sequential"), PARTIES[:2])
    np.testing.assert_allclose(train(learner, PARTIES[:2]), expected, atol=1e-5 * ROUNDING)


def train_privately(model, data, **settings):
    learner = make_learner(model, dp_sgd=DPSGDConfig(0.01, max_grad_norm=0.5), batch_size=20, steps=8, **settings)
    return learner.fit(learner.init(Key.root(0), data), data, LocalWork(), SECRET).delta.array


def with_few_positions():
    """Its second convolution is clipped without per-sample gradients."""
    layers = [nn.Unflatten(1, (1, 3)), nn.Conv2d(1, 16, 2, padding=1), nn.Tanh(), nn.Conv2d(16, 16, 3), nn.Tanh()]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(32, 2))


@pytest.mark.parametrize(
    "model", [with_few_positions, pytest.param(NETWORKS["attention"], marks=pytest.mark.real_gpu), with_group_norm]
)
def test_recorded_dp_sgd_equals_one_backward_pass_for_each_example(model, replays, backend):
    data = Examples(X, Y)
    expected = train_privately(model, data, engine="sequential")
    assert not replays

    np.testing.assert_allclose(train_privately(model, data), expected, atol=1e-5 * ROUNDING)
    assert replays


def test_recorded_dp_sgd_drops_an_example_whose_gradient_is_not_finite(replays, backend):
    x = X.copy()
    x[::15] = np.nan
    data = Examples(x, Y)

    actual = train_privately(dense, data)
    assert replays
    assert np.isfinite(actual).all()
    np.testing.assert_allclose(actual, train_privately(dense, data, engine="sequential"), atol=1e-5 * ROUNDING)


def test_two_losses_on_one_model_have_their_own_graphs(replays, backend):
    def model():
        return nn.Sequential(nn.PReLU(), dense())  # no layer rule covers PReLU, so both use the same method

    data = Examples(X, Y)
    for loss in ("cross_entropy", {"name": "cross_entropy", "label_smoothing": 0.5}):
        learner = Torch(model=model, device=DEVICE, loss=loss, dp_sgd=DPSGDConfig(0.01, 5.0), batch_size=8, steps=4)
        params = learner.init(Key.root(0), data)
        actual, expected = (
            trainer.fit(params, data, LocalWork(), SECRET).delta.array
            for trainer in (learner, replace(learner, engine="sequential"))
        )
        np.testing.assert_allclose(actual, expected, atol=1e-5 * ROUNDING)

    assert replays


def test_recorded_dp_sgd_with_dropout_follows_its_key(replays, backend):
    data = Examples(X, Y)
    np.testing.assert_array_equal(train_privately(with_dropout, data), train_privately(with_dropout, data))
    assert replays
