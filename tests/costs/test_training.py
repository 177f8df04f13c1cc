"""Budgets for training a cohort with the PyTorch learner."""

import numpy as np
import pytest

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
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


@pytest.mark.parametrize(("model", "budget"), [(lambda: nn.Linear(64, 10), 29), (mlp, 34), (cnn, 117)])
def test_calls_per_client_in_a_cohort_of_25(model, budget):
    rng = np.random.default_rng(0)
    x, y = rng.normal(size=(450, 64)).astype(np.float32), rng.integers(0, 10, 450)
    datas = [Examples(x, y, rows) for rows in np.arange(450).reshape(25, 18)]
    learner, works, keys = Torch(model=model, batch_size=10), [LocalWork()] * 25, [*map(Key.root, range(25))]
    params = learner.init(Key.root(0), datas[0])

    def train():
        for rows in {update.delta.rows for update in learner.fit_many(params, datas, works, keys)}:
            rows.weighted_sum(rows.finite() / 25)

    train()
    check_budget(count_calls(train) / 25, budget)
