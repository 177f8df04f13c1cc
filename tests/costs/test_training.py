"""Budgets for training a cohort with the PyTorch learner."""

from functools import partial

import numpy as np
import pytest

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.learners.optimizers import SGD, Adam
from tests.costs.meter import check_budget, count_calls

torch = pytest.importorskip("torch")
from torch import nn  # noqa: E402

from hansa.learners.torch import Torch  # noqa: E402


def mlp():
    return nn.Sequential(nn.Linear(64, 80), nn.ReLU(), nn.Linear(80, 10))


def cnn():
    return nn.Sequential(
        nn.Unflatten(1, (1, 8, 8)), nn.Conv2d(1, 16, 3, padding=1), nn.ReLU(), nn.Conv2d(16, 32, 3, padding=1), nn.ReLU(),
        nn.MaxPool2d(2), nn.Dropout(0.25), nn.Flatten(), nn.Linear(512, 180), nn.ReLU(), nn.Linear(180, 10),
    )  # fmt: skip


@pytest.mark.parametrize(("model", "budget"), [(lambda: nn.Linear(64, 10), 29), (mlp, 49), (cnn, 117)])
def test_calls_per_client_in_a_cohort_of_25(model, budget):
    check_budget(count_calls_per_client(Torch(model=model, batch_size=10)), budget)


def count_calls_per_client(learner):
    rng = np.random.default_rng(0)
    x, y = rng.normal(size=(450, 64)).astype(np.float32), rng.integers(0, 10, 450)
    datas = [Examples(x, y, rows) for rows in np.arange(450).reshape(25, 18)]
    works = [LocalWork()] * 25
    keys = [*map(Key.root, range(25))]
    params = learner.init(Key.root(0), datas[0])

    def train():
        for rows in {update.delta.rows for update in learner.fit_many(params, datas, works, keys)}:
            rows.weighted_sum(rows.finite() / 25)

    train()
    return count_calls(train) / 25


class Recurrent(nn.Module):
    def __init__(self, kind):
        super().__init__()
        self.layer = kind(8, 16, batch_first=True)
        self.head = nn.Linear(16, 10)

    def forward(self, x):
        return self.head(self.layer(x.view(-1, 8, 8))[0][:, -1])


def transformer():
    layer = nn.TransformerEncoderLayer(8, 2, 16, batch_first=True)
    return nn.Sequential(nn.Unflatten(1, (8, 8)), layer, nn.Flatten(), nn.Linear(64, 10))


def normalized_cnn():
    convolution = nn.Conv2d(1, 4, 3, padding=1)
    return nn.Sequential(nn.Unflatten(1, (1, 8, 8)), convolution, nn.BatchNorm2d(4), nn.Flatten(), nn.Linear(256, 10))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "engine", "optimizer", "budget"),
    [
        (partial(Recurrent, nn.LSTM), "auto", SGD(0.05), 260),
        (partial(Recurrent, nn.GRU), "auto", SGD(0.05), 255),
        (transformer, "auto", SGD(0.05), 380),
        (transformer, "auto", Adam(0.01), 395),
        (normalized_cnn, "auto", SGD(0.05), 250),
        (partial(Recurrent, nn.LSTM), "sequential", SGD(0.05), 295),
    ],
)
def test_calls_per_client_for_other_architectures(model, engine, optimizer, budget):
    learner = Torch(model=model, batch_size=10, engine=engine, optimizer=optimizer)
    check_budget(count_calls_per_client(learner), budget)
