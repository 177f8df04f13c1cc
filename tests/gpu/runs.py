"""The data, the learners and the simulation that the tests share."""

from functools import partial

import numpy as np
import torch
from torch.nn import functional as F

import hansa as hs
from hansa.core.examples import Examples
from hansa.learners import Lightning, Torch, TorchLoop

X = np.random.default_rng(0).normal(size=(24, 3, 2))
Y = (X[:, -1, 0] > 0).astype(np.int64)
DATA = Examples(X, Y)
DP_SGD_ROUNDS = 1
"""The rounds in which two devices agree. The key of DP-SGD's noise covers the model, and so its rounding errors too."""


def train(model, batches):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for x, y in batches:
        optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward()
        optimizer.step()


LEARNERS = {
    "torch": partial(Torch, metrics=("accuracy", "roc_auc")),
    "loop": partial(TorchLoop, train=train),
    "lightning": Lightning,
}


def make_unequal_parties(count):
    """Return parties with 12, 16, 20, ... examples, a quarter of which they hold out for testing."""
    random = np.random.default_rng(1)

    def draw(rows):
        x = random.normal(size=(rows, 3, 2)).astype(np.float32)
        return x, (x[:, -1, 0] > 0).astype(np.int64)

    return hs.data.from_parties({f"p{party}": draw(12 + 4 * party) for party in range(count)}, test=0.25)


def simulate(protocol, learner, data=None, *, aggregation=None, privacy=None, **settings):
    data = data or hs.data.arrays(X, Y).partition(hs.data.IID(), parties=2)
    parts = {"aggregation": aggregation, "privacy": privacy}
    plan = hs.Plan(protocol, learner, **{name: part for name, part in parts.items() if part is not None})
    return hs.simulate(plan, data, workers=1, progress=False, **settings)


def summarize(run):
    """Return a run's weights and losses as one vector. Some algorithms have no global model."""
    losses = [value for name, value in sorted(run.metrics.items()) if name.endswith("loss")]
    assert losses, run.metrics
    return np.concatenate([[] if run.params is None else run.params.flat, losses])
