"""Offsets on the logits and an algorithm's batch size in a user's own loop, against the same loop in plain PyTorch."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.errors import ConfigError
from hansa.learners import TorchLoop

KEY = Key.root(0)
X = np.random.default_rng(0).normal(size=(8, 3)).astype(np.float32)
Y = np.arange(8) % 2
ARRAYS = Examples(X, Y)
DATASET = TensorDataset(torch.from_numpy(X), torch.from_numpy(Y))
LAZY = LocalData(lambda: DataLoader(DATASET, 8))
OFFSETS = np.array([-0.5, 1.0, -np.inf])


def make_mlp():
    return nn.Sequential(nn.Linear(3, 3), nn.Tanh(), nn.Linear(3, 3))


def make_log_softmax():
    return nn.Sequential(*make_mlp(), nn.LogSoftmax(dim=1))


class HeadFirst(nn.Module):
    def __init__(self):
        super().__init__()
        self.head = nn.Linear(3, 3)
        self.body = nn.Linear(3, 3)

    def forward(self, x):
        return self.head(self.body(x).tanh())


class Temperature(HeadFirst):
    def forward(self, x):
        return super().forward(x) / 4


def train(model, batches, offsets=0.0):
    optimizer = torch.optim.AdamW(model.parameters(), 0.05, weight_decay=0.1, eps=1e-3)
    for _ in range(3):
        for x, y in batches:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x) + offsets, y).backward()
            optimizer.step()


@pytest.mark.parametrize(
    ("model", "data"),
    [(make_mlp, ARRAYS), (make_mlp, LAZY), (make_log_softmax, ARRAYS), (HeadFirst, ARRAYS), (Temperature, ARRAYS)],
)
def test_offsets_enter_the_loss_and_not_the_weights(model, data):
    learner = TorchLoop(model=model, train=train)
    start = learner.init(KEY, ARRAYS)
    update = learner.fit(start, data, LocalWork(logit_offsets=OFFSETS), KEY)

    expected = learner.to_native(start)
    train(expected, DataLoader(DATASET, 8), torch.tensor(OFFSETS, dtype=torch.float32))
    weights = nn.utils.parameters_to_vector(expected.parameters()).detach()
    np.testing.assert_allclose(start.flat + update.delta.array, weights, atol=1e-5)


def test_offsets_on_a_hidden_layer_are_rejected():
    learner = TorchLoop(model=HeadFirst, train=train)
    with pytest.raises(ConfigError, match="output layer cannot be identified"):
        learner.fit(learner.init(KEY, ARRAYS), LAZY, LocalWork(logit_offsets=OFFSETS), KEY)


def test_algorithm_sets_the_batch_size_unless_the_loader_does():
    learner = TorchLoop(model=make_mlp, train=train)
    start = learner.init(KEY, ARRAYS)
    for data in (ARRAYS, LocalData(lambda: DATASET)):
        assert learner.fit(start, data, LocalWork(batch_size=2), KEY).scalars["steps"] == 3 * 4

    with pytest.raises(ConfigError, match="batches of 2 examples"):
        learner.fit(start, LAZY, LocalWork(batch_size=2), KEY)
