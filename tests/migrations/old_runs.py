"""Runs with faults and work in flight, as the earlier releases stored them in ``archives/RELEASE.tar.xz``.

The cases describe the archived runs in today's names, so that a test can start a new run from their models.
"""

from pathlib import Path

import numpy as np

import hansa as hs

ARCHIVES = Path(__file__).with_name("archives")


def network():
    from torch import nn

    class Network(nn.Module):
        """Its layers are not in alphabetical order, and it has frozen parameters and buffers."""

        def __init__(self):
            super().__init__()
            self.stem, self.norm, self.head = nn.Linear(4, 6).requires_grad_(False), nn.BatchNorm1d(6), nn.Linear(6, 2)

        def forward(self, x):
            return self.head(self.norm(self.stem(x)).relu())

    return Network()


STORED_MODULE = "tests.compat.old_runs"
"""The name under which the stored plans import this module."""
network.__module__ = STORED_MODULE


def federation():
    x = np.random.default_rng(0).normal(size=(240, 4)).astype(np.float32)
    return hs.data.arrays(x, (x.sum(axis=1) > 0).astype(np.int64)).partition(hs.data.IID(), parties=12, seed=0)


def _rounds(**more):
    return {"rounds": 6, "cohort": 4, "deadline": 4, "missed_quorum": "skip", "over_selection": 1.5} | more


def _fedbuff():
    return hs.FedBuff(rounds=6, concurrency=5, buffer_size=2, deadline=20, server_momentum=0.5)


def _secure(cohort, **more):
    settings = _rounds(cohort=cohort, deadline=30, evaluation=hs.Evaluation(every=0), **more)
    return hs.FedAvg(**settings), hs.learners.Softmax(), hs.clip(1.0) | hs.secure_sum()


def _sklearn():
    from sklearn.linear_model import SGDClassifier

    return hs.FedAvg(**_rounds()), hs.learners.Sklearn(SGDClassifier(alpha=0.01))


def _torch():
    return hs.Scaffold(**_rounds()), hs.learners.Torch(model=network, loss="cross_entropy", batch_size=8)


CASES = {
    "0.1.0": {
        "scaffold": lambda: (hs.Scaffold(**_rounds()), hs.learners.MLP(hidden=(6,))),
        "fedbuff": lambda: (_fedbuff(), hs.learners.Softmax()),
        "cyclic": lambda: (hs.Cyclic(rounds=6, order="shuffled", deadline=5, quorum=0.1), hs.learners.Softmax()),
        "dpsgd": lambda: (hs.decentralized.DecentralizedSGD(rounds=6, steps=None, deadline=30), hs.learners.Softmax()),
        "sklearn": _sklearn,
        "torch": _torch,
    },
    "0.2.0": {
        "secure": lambda: _secure(8),
        "small-roster": lambda: _secure(12, over_selection=1, quorum=0.25),
    },
}


def simulate(release, name, **more):
    return hs.simulate(hs.Plan(*CASES[release][name](), seed=2), federation(), **more)
