"""No engine gathers the batches of all epochs at once. The tests measure the largest array of features that one makes."""

import tracemalloc

import numpy as np
import pytest
import torch
from torch import nn
from torch.overrides import TorchFunctionMode

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.learners import Torch
from hansa.learners.optimizers import SGD, Adam
from hansa.learners.training.minibatches import Minibatches, iter_batches, list_orders

FEATURES = 1024


class LargestTensor(TorchFunctionMode):
    size = 0

    def __torch_function__(self, func, types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        if isinstance(result, torch.Tensor):
            self.size = max(self.size, result.numel())
        return result


def make_mlp():
    return nn.Sequential(nn.Linear(FEATURES, 4), nn.ReLU(), nn.Linear(4, 2))


@pytest.mark.parametrize(
    "settings",
    [
        pytest.param({"model": make_mlp, "engine": "sequential"}, id="sequential"),
        pytest.param({"model": make_mlp, "optimizer": Adam()}, id="batched, whose largest party ends alone"),
        pytest.param({"model": lambda: nn.Linear(FEATURES, 2), "optimizer": SGD(0.001)}, id="softmax regression"),
    ],
)
def test_more_epochs_gather_no_more_features(settings):
    rng = np.random.default_rng(0)
    datas = [Examples(rng.random((size, FEATURES), np.float32), rng.integers(0, 2, size)) for size in (1200, *[20] * 7)]

    def measure(epochs):
        learner = Torch(epochs=epochs, batch_size=20, **settings)
        params = learner.init(Key.root(0), datas[0])
        arguments = (params, datas, [LocalWork()] * len(datas), [Key.root(party) for party in range(len(datas))])
        learner.fit_many(*arguments)  # runs the trials

        with LargestTensor() as largest:
            learner.fit_many(*arguments)
        return largest.size

    assert measure(epochs=4) <= 1.1 * measure(epochs=1)


@pytest.mark.parametrize(
    "schedule",
    [
        Minibatches(examples=18, batch=10, per_epoch=2, steps=3),
        Minibatches(examples=9001, batch=1000, per_epoch=10, steps=25),
        Minibatches(examples=9001, batch=1000, per_epoch=9, steps=27),
        Minibatches(examples=9001, batch=1000, per_epoch=10, steps=20, resamples=True),
    ],
)
def test_orders_of_single_epochs_equal_that_of_the_whole_training(schedule):
    (order,) = list_orders([schedule], [Key.root(3)])
    steps = list(iter_batches(schedule, Key.root(3)))
    assert list(map(len, steps)) == schedule.sizes()
    np.testing.assert_array_equal(np.concatenate(steps), order)


def test_long_training_holds_the_order_of_few_epochs():
    def measure(epochs):
        schedule = Minibatches(examples=50_000, batch=5000, per_epoch=10, steps=10 * epochs)
        tracemalloc.start()
        try:
            for _ in iter_batches(schedule, Key.root(0)):
                pass
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert measure(epochs=20) <= 1.1 * measure(epochs=2)
