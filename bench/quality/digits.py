"""quality/digits: FedAvg against centralized training on scikit-learn's digits.

A quarter of the 1,797 images is the test set, and the rest is split IID over 20 clients with full participation.
Softmax regression and a hidden layer of 64 train with batch size 10, for 30 rounds of one epoch or 30 centralized
epochs. Each side tunes its learning rate on the same validation fifth. Results are means over three seeds.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
import numpy.typing as npt
from torch import nn

import hansa as hs
from bench.figure import Figure, Figures, Size
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.core.threads import limit_threads
from hansa.data import FederatedData
from hansa.learners import Torch
from hansa.simulation.baselines.training import pool_examples

Indices = npt.NDArray[np.int64]

PARTIES = 20
ROUNDS = 30
BATCH = 10
RATES: Final = (0.1, 0.3, 1.0, 3.0)
SEEDS: Final = (0, 1, 2)


def softmax() -> nn.Module:
    """Return a softmax regression of 650 parameters."""
    return nn.Linear(64, 10)


def mlp() -> nn.Module:
    """Return a network with one hidden layer of 64: 4,810 parameters."""
    return nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))


MODELS: Final[dict[str, Callable[[], nn.Module]]] = {"softmax": softmax, "mlp": mlp}


@dataclass(frozen=True)
class Digits:
    """The data with the validation split as its test set, and with the real test set."""

    validation: FederatedData
    final: FederatedData


def digits() -> Digits:
    """Split the digits: a quarter for testing, and a fifth of the rest for validation."""
    source = hs.data.load("sklearn:digits")
    x = source.x
    y = source.y
    order = Key.root(0).child("digits").permutation(len(y))
    train, test = np.split(order, [len(y) - len(y) // 4])
    fit, validation = np.split(train, [len(train) - len(train) // 5])

    def partition(rows: Indices, tests: Indices) -> FederatedData:
        data = hs.data.arrays(x[rows], y[rows], test=(x[tests], y[tests]), classes=source.classes)
        return data.partition(hs.data.IID(), parties=PARTIES, seed=0, test=0.0)

    return Digits(partition(fit, validation), partition(train, test))


def learner(model: Callable[[], nn.Module], rate: float) -> Torch:
    """Return a learner with one epoch of SGD in batches of 10."""
    return Torch(model=model, optimizer=hs.SGD(rate), batch_size=BATCH, epochs=1, engine="sequential")


def train_federated(model: Callable[[], nn.Module], rate: float, data: FederatedData, seed: int) -> float:
    """Return the test accuracy of FedAvg with all parties in every round."""
    plan = hs.Plan(
        protocol=hs.FedAvg(rounds=ROUNDS, cohort=PARTIES, evaluation=hs.Evaluation(every=ROUNDS, parties=0)),
        learner=learner(model, rate),
        aggregation=hs.mean(),
    )
    return hs.simulate(plan, data, seed=seed).metrics["test_accuracy"]


def train_centralized(model: Callable[[], nn.Module], rate: float, data: FederatedData, seed: int) -> float:
    """Return the test accuracy of centralized training for as many epochs, from the same initial model."""
    trainer = learner(model, rate)
    rows = pool_examples(data)
    key = Key.root(seed)
    with limit_threads(1):
        params = trainer.init(key.child("server/init"), Examples(*data.central_test.base))
        for epoch in range(ROUNDS):
            params = params + trainer.fit(params, rows, LocalWork(round=epoch + 1), key.child("fit", epoch)).delta.array
        return trainer.evaluate(params, data.central_test)["accuracy"]


Train = Callable[[Callable[[], nn.Module], float, FederatedData, int], float]


def tune(
    train: Train, model: Callable[[], nn.Module], data: Digits, seeds: Sequence[int] = SEEDS
) -> tuple[float, float]:
    """Return the best learning rate on the validation split, and its mean test accuracy."""
    rate = max(RATES, key=lambda rate: sum(train(model, rate, data.validation, seed) for seed in seeds))
    return rate, float(np.mean([train(model, rate, data.final, seed) for seed in seeds]))


def measure(size: Size) -> Figures:
    """Compare federated and centralized training, each at its best learning rate."""
    seeds = SEEDS[: size.of(len(SEEDS), 1)]
    data = digits()
    figures: Figures = []
    for name, model in MODELS.items():
        if size.quick and name != "softmax":
            continue
        rate, accuracy = tune(train_federated, model, data, seeds)
        central_rate, reference = tune(train_centralized, model, data, seeds)
        baseline = f"centralized training (rates {rate:g} and {central_rate:g})"
        figures.append(Figure(f"quality/digits/{name}", accuracy, "accuracy", baseline, reference))

    return figures
