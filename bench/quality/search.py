"""quality/search: hyperparameter search with FedEx against grid search, on scikit-learn's digits.

A fifth of the 1,797 images is the test set, and the rest is split by Dirichlet(0.5) over 30 clients. A hidden layer of
64 trains for 60 rounds of ten clients, with batch size 10, one epoch and clip norm 1. The learning rate is 0.1 times
0.01, 0.1, 1, 10 or 100. Test accuracies are means over five seeds.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np

import hansa as hs
from bench.figure import Figure, Figures, Size
from hansa.core.protocol import Protocol
from hansa.data import FederatedData

FACTORS: Final = (0.01, 0.1, 1.0, 10.0, 100.0)
SEEDS: Final = 5


def _accuracy(protocol: Protocol, rate: float, data: FederatedData, seed: int) -> float:
    learner = hs.learners.MLP((64,), optimizer=hs.SGD(rate), batch_size=10)
    plan = hs.Plan(protocol, learner, hs.clip(1.0) | hs.mean(), seed=seed)
    return hs.simulate(plan, data).metrics["test_accuracy"]


def measure(size: Size) -> Figures:
    """Compare one FedEx run with one FedAvg run per learning rate."""
    rounds = size.of(60, 5)
    seeds = range(size.of(SEEDS, 1))
    data = hs.data.load("sklearn:digits").partition(hs.data.Dirichlet(0.5), parties=30, seed=0)
    common: dict[str, Any] = {"rounds": rounds, "cohort": 10, "evaluation": hs.Evaluation(every=rounds, parties=0)}
    grid = [[_accuracy(hs.FedAvg(**common), 0.1 * factor, data, seed) for seed in seeds] for factor in FACTORS]

    grid_means = [float(np.mean(accuracy)) for accuracy in grid]
    variants: dict[str, dict[str, Any]] = {"fedex": {}, "halving": {"rate": 0.0, "halve_every": max(1, rounds // 6)}}
    figures = []
    for name, settings in variants.items():
        search = hs.FedEx(**common, learning_rates=FACTORS, **settings)
        accuracy = float(np.mean([_accuracy(search, 0.1, data, seed) for seed in seeds]))
        baseline = f"grid search (all: {', '.join(f'{value:.3f}' for value in grid_means)})"
        figures.append(Figure(f"quality/search/{name}", accuracy, "accuracy", baseline, max(grid_means)))

    return figures
