"""The learner ``Torch``: its default device, its engines, its networks and its precisions."""

from functools import partial

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

import hansa as hs
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.learners import Torch
from tests.gpu.device import (
    DEVICE,
    IS_EMULATED,
    ROUNDING,
    assert_repeats,
    assert_same_on_both,
    expect_work,
    needs_float64,
    with_and_without_float64,
)
from tests.gpu.networks import NETWORKS, dense, with_dropout, with_group_norm
from tests.gpu.runs import DATA, LEARNERS, X, Y, make_unequal_parties, simulate, summarize
from tests.learners import plain_loop
from tests.learners.engine_checks import forbid_fallbacks

FEDAVG = hs.FedAvg(rounds=2, cohort=3)
AUTOCAST_TOLERANCES = {"bfloat16": 4e-3, "float16": 1e-3}
MODEL_TOLERANCES = {"bfloat16": 2e-2, "float16": 3e-3}
"""A 16-bit model also rounds its weights in each step. Training moves the weights by 0.03 or more."""


def test_the_default_trains_on_the_device():
    """The learner names no device, and the run has PyTorch's default of TF32 and the default number of workers."""
    data = make_unequal_parties(3)
    expected = summarize(simulate(FEDAVG, Torch(model=with_group_norm, device="cpu"), data))

    torch.backends.cudnn.allow_tf32 = True  # the fixture backend restores it
    with expect_work():
        run = hs.simulate(hs.Plan(FEDAVG, Torch(model=with_group_norm)), data)
    np.testing.assert_allclose(summarize(run), expected, atol=2e-3)


@pytest.mark.parametrize("optimizer", plain_loop.OPTIMIZERS)
def test_training_equals_a_plain_loop(optimizer, monkeypatch):
    monkeypatch.setattr(plain_loop, "assert_trains_to", partial(plain_loop.assert_trains_to, tolerance=1e-6 * ROUNDING))
    with expect_work():
        plain_loop.assert_equals_plain_loop(optimizer, None, device=DEVICE)


@with_and_without_float64
@pytest.mark.parametrize("engine", ["sequential", "layerwise", "batched"])
def test_engines(engine, backend):
    def compute(device):
        learner = Torch(model=dense, device=device, engine=engine, optimizer=hs.SGD(0.1, weight_decay=0.1))
        weighted = Examples(X, Y, weights=np.linspace(1.0, 2.0, len(Y)))
        params = learner.init(Key.root(0), DATA)
        delta = learner.fit_many(params, [DATA, weighted], [LocalWork()] * 2, [Key.root(1)] * 2)[1].delta
        loss = learner.evaluate(params, weighted)["loss"]
        return np.concatenate([delta.rows.norms(), delta.rows.gram().ravel(), delta.array, [loss]])

    with forbid_fallbacks():
        assert_same_on_both(compute, tolerance=1e-6 * ROUNDING)


@pytest.mark.real_gpu
@pytest.mark.parametrize("engine", ["auto", "sequential"])
@pytest.mark.parametrize("network", NETWORKS)
def test_networks_of_unequal_parties(network, engine):
    def compute(device):
        learner = Torch(model=NETWORKS[network], batch_size=4, engine=engine, device=device)
        return summarize(simulate(hs.FedAvg(rounds=3, cohort=5), learner, make_unequal_parties(5)))

    assert_same_on_both(compute)


@pytest.mark.parametrize("buffers", ["average", "local"])
def test_batch_norm(buffers):
    def compute(device):
        return summarize(simulate(FEDAVG, Torch(model=NETWORKS["batch_norm"], buffers=buffers, device=device), parties))

    parties = make_unequal_parties(3)
    assert_same_on_both(compute)


@pytest.mark.parametrize("learner", ["torch", "loop"])
def test_lazy_data(learner):
    def compute(device):
        pairs = list(zip(torch.tensor(X, dtype=torch.float32), torch.tensor(Y), strict=True))
        loaders = {
            "north": DataLoader(pairs, batch_size=8, shuffle=True),
            "south": DataLoader(pairs[:12], batch_size=8),
        }
        trainer = LEARNERS[learner](model=NETWORKS["batch_norm"], device=device)
        return summarize(simulate(hs.FedAvg(rounds=2, cohort=2), trainer, hs.data.from_parties(loaders)))

    assert_same_on_both(compute)


@pytest.mark.parametrize("learner", ["torch", "loop"])
def test_dropout_follows_the_key_and_leaves_the_generator_unchanged(learner, backend):
    trainer = LEARNERS[learner](model=with_dropout, device=DEVICE)
    lazy = LocalData(lambda: [(torch.tensor(X, dtype=torch.float32), torch.tensor(Y))])
    state = backend.get_rng_state()

    for data in (DATA, lazy):
        params = trainer.init(Key.root(0), data)
        with expect_work():
            first, same, other = (
                trainer.fit(params, data, LocalWork(), Key.root(key)).delta.array for key in (1, 1, 2)
            )
        np.testing.assert_array_equal(first, same)
        assert not np.allclose(first, other, atol=1e-4)
        assert np.isfinite(trainer.evaluate(params, data)["loss"])

    assert torch.equal(backend.get_rng_state(), state)


@pytest.mark.real_gpu
def test_a_run_with_dropout_repeats():
    def compute(device):
        learner = Torch(model=with_dropout, batch_size=4, device=device)
        return summarize(simulate(hs.FedAvg(rounds=3, cohort=5), learner, make_unequal_parties(5)))

    assert_repeats(compute)


@pytest.mark.real_gpu
@needs_float64  # as GradScaler does
@pytest.mark.parametrize("precision", AUTOCAST_TOLERANCES)
@pytest.mark.parametrize("network", NETWORKS)
def test_mixed_precision_is_close_to_float32(network, precision, backend):
    """The batches are whole datasets. The gradient of a small one could overflow in float16, which skips the step."""
    optimizer = hs.SGD(1.0 if network in ("lstm", "gru") else 0.1)

    def compute(device, precision=precision):
        settings = {} if device == "cpu" else {"precision": precision}
        learner = Torch(model=NETWORKS[network], optimizer=optimizer, epochs=2, device=device, **settings)
        return summarize(simulate(FEDAVG, learner, make_unequal_parties(3)))

    assert_same_on_both(compute, AUTOCAST_TOLERANCES[precision])
    if not IS_EMULATED:  # which ignores autocast
        assert not np.allclose(compute(DEVICE), compute(DEVICE, "float32"), rtol=0, atol=1e-6), "autocast had no effect"


@pytest.mark.parametrize("dtype", MODEL_TOLERANCES)
@pytest.mark.parametrize("network", ["mlp", pytest.param("group_norm", marks=pytest.mark.real_gpu)])
def test_16_bit_models(network, dtype):
    def make_model():
        return NETWORKS[network]().to(getattr(torch, dtype))

    def compute(device):
        learner = Torch(model=make_model, optimizer=hs.SGD(0.2), batch_size=8, device=device)
        return summarize(simulate(FEDAVG, learner, make_unequal_parties(3)))

    assert_same_on_both(compute, MODEL_TOLERANCES[dtype])
