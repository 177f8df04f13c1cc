"""In mixed precision, the learner trains as a plain PyTorch loop does."""

from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

import hansa as hs
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.learners import Torch
from tests.learners.plain_loop import (
    BATCHES,
    OPTIMIZERS,
    SEEN,
    SETTINGS,
    Mixed,
    assert_equals_plain_loop,
    assert_trains_to,
    train_dense,
    train_plainly,
)

pytestmark = pytest.mark.slow
PLAIN_SGD = partial(torch.optim.SGD, lr=0.1)


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
@pytest.mark.parametrize("precision", ["float16", "bfloat16"])
def test_training_equals_a_plain_loop(precision, optimizer):
    assert_equals_plain_loop(optimizer, getattr(torch, precision), precision=precision)


def test_proximal_term_equals_a_plain_loop():
    expected, _ = train_plainly(BATCHES, PLAIN_SGD, torch.bfloat16, proximal=2.0)
    learner = Torch(model=Mixed, optimizer=hs.SGD(0.1), precision="bfloat16")
    assert_trains_to(expected, learner, work=LocalWork(proximal=2.0))


def test_reentrant_checkpointing_works_in_full_precision_too():
    expected, _ = train_plainly(BATCHES, PLAIN_SGD, None)
    assert_trains_to(expected, Torch(model=Mixed, optimizer=hs.SGD(0.1)))

    learner = Torch(model=Mixed)
    arrays = Examples(*(part.numpy() for part in BATCHES[0]))
    params = learner.init(Key.root(0), arrays)
    assert params.replaced(learner.fit(params, arrays, LocalWork(), Key.root(0)).delta.array)["hidden.weight"].any()
    assert params.replaced(learner.gradient(params, arrays))["hidden.weight"].any()


def scaled_loss(output, target):
    """The label 2 marks a batch whose gradient is far larger than the others'."""
    return nn.functional.cross_entropy(output, target % 2) * (1e6 if target[0] == 2 else 10)


def test_first_step_finds_the_scale_and_a_later_overflow_is_skipped():
    batches = [*BATCHES[:2], (BATCHES[2][0], BATCHES[2][1] + 2), *BATCHES[3:]]
    optimizer = partial(torch.optim.SGD, lr=0.001)
    assert train_plainly(batches[:1], optimizer, torch.float16, loss=scaled_loss)[1].get_scale() < 65536
    expected, scaler = train_plainly(batches, optimizer, torch.float16, scale=4096.0, loss=scaled_loss)
    assert scaler.get_scale() == 2048

    assert_trains_to(
        expected, Torch(model=Mixed, loss=scaled_loss, optimizer=hs.SGD(0.001), precision="float16"), batches
    )
    assert len(SEEN) == len(batches)  # no batch ran twice


def test_divergence_is_not_hidden_by_skipping_every_step():
    learner = Torch(model=Mixed, precision="float16")
    data = LocalData(lambda: [(x * 1e9, y) for x, y in BATCHES])
    params = learner.init(Key.root(0), data)
    assert np.isnan(learner.fit(params, data, LocalWork(), Key.root(0)).delta.array[: params.layout.trained]).any()


@pytest.mark.parametrize(("protocol", "settings"), SETTINGS)
def test_settings_and_algorithms_act_as_in_full_precision(protocol, settings):
    expected = train_dense(protocol, **settings)
    np.testing.assert_allclose(train_dense(protocol, precision="float16", **settings), expected, atol=5e-3)
