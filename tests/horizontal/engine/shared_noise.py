"""Plans whose sites share the noise of DP-SGD, and a trusted curator's training to compare them with."""

import numpy as np
from scipy.special import softmax

import hansa as hs
from hansa.privacy import PrivacyBudget

CLIP_NORM = 0.3
RATE = 0.5
MOMENTUM = 0.9


def make_rows(count, features=3):
    rng = np.random.default_rng(0)
    x = rng.normal(size=(count, features)).astype(np.float32)
    return x, (x[:, 0] + rng.normal(size=count) > 0).astype(np.int64)


def make_data(sizes, features=3, test=0.0):
    x, y = make_rows(sum(sizes), features)
    edges = np.cumsum(sizes)[:-1]
    sites = zip(np.split(x, edges), np.split(y, edges), strict=True)
    return hs.data.from_parties({f"node-{number}": rows for number, rows in enumerate(sites)}, test=test)


def make_plan(sites=3, rounds=2, *, learner=None, aggregation=None, budget=None, **protocol):
    learner = learner or hs.learners.Softmax(batch_size=10, dp_sgd=hs.learners.DPSGDConfig(max_grad_norm=CLIP_NORM))
    return hs.Plan(
        hs.FedAvg(rounds=rounds, cohort=sites, **protocol),
        learner,
        aggregation or hs.clip(100.0) | hs.secure_sum(),
        privacy=PrivacyBudget(3.0, unit="example", noise="shared", **(budget or {})),
    )


def train_as_curator(weight, bias, x, y, rounds, steps):
    """Return a softmax regression after clipped gradient descent on the pooled rows, whose momentum restarts each round."""
    model = np.c_[weight, bias].astype(np.float64)
    inputs = np.c_[x, np.ones(len(x))]
    for _ in range(rounds):
        velocity = 0.0
        for _ in range(steps):
            residuals = softmax(inputs @ model.T, axis=1) - np.eye(2)[y]
            gradients = residuals[:, :, None] * inputs[:, None, :]
            factors = np.minimum(1, CLIP_NORM / np.linalg.norm(gradients, axis=(1, 2)))
            velocity = MOMENTUM * velocity + np.tensordot(factors, gradients, 1) / len(x)
            model -= RATE * velocity

    return np.r_[model[:, :-1].ravel(), model[:, -1]]
