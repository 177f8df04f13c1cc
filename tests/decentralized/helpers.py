"""Non-IID peers that take one full-batch gradient step per round, so that references are short matrix recursions."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import numpy as np

from hansa import Plan
from hansa.core.protocol import Protocol
from hansa.core.rng import Key
from hansa.decentralized.mixing import mixing_matrix
from hansa.decentralized.topology import Topology
from hansa.learners.optimizers import SGD
from hansa.simulation import Run
from hansa.simulation.simulate import try_simulate
from hansa.testing import LeastSquares, SmallData, regression
from hansa.testing.small_data import Vector

RATE: Final = 0.1
DEADLINE: Final = 10.0
PEERS: Final = [f"peer-{i}" for i in range(6)]
LEARNER: Final[Any] = LeastSquares(SGD(RATE), batch_size=1000)
DATA: Final = regression((9, 12, 6, 8, 11, 7), names=PEERS)


def run(protocol: Protocol, data: SmallData = DATA, **settings: Any) -> Run:
    return try_simulate(Plan(protocol, LEARNER), data, **settings)


def models(outcome: Run) -> Vector:
    """Return the models of all peers, shape (peers, 3)."""
    outcome.raise_if_failed()
    return np.array([outcome.results[f"peer-{i}"].flat for i in range(len(outcome.results))])


def initial_models(data: SmallData = DATA) -> Vector:
    """Return the shared initial model, once per peer."""
    return np.tile(Key.root(0).child("init").generator().normal(size=3), (len(data), 1))


def gradient_steps(models: Vector, data: SmallData = DATA) -> Vector:
    """Return the learning rate times each peer's gradient at its own model."""
    return np.array([RATE * x.T @ (x @ w - y) / len(y) for w, (x, y) in zip(models, data.arrays, strict=True)])


def optimum(data: SmallData = DATA) -> Vector:
    """Return the model at which the peers' gradients sum to zero."""
    hessian = np.sum([x.T @ x / len(y) for x, y in data.arrays], axis=0)
    result: Vector = np.linalg.solve(hessian, np.sum([x.T @ y / len(y) for x, y in data.arrays], axis=0))
    return result


def weights(topology: Topology) -> Callable[[int], Vector]:
    """Return a function from the round to its mixing matrix."""
    return lambda round: mixing_matrix(topology.graph(len(PEERS), round))
