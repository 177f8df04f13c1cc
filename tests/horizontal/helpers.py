"""Helpers that simulate a horizontal protocol on a small least-squares problem."""

from __future__ import annotations

from typing import Any

from hansa import Evaluation, Plan
from hansa.aggregation import mean
from hansa.core.protocol import Aggregation, Protocol
from hansa.data import FederatedData
from hansa.simulation import Run
from hansa.simulation.simulate import try_simulate
from hansa.testing import LeastSquares, laws
from hansa.testing.small_data import Vector

LEARNER: Any = LeastSquares()
AVERAGE: Aggregation[Any, Any] = mean()
QUIET = Evaluation(every=0, parties=0)


def run(
    protocol: Protocol,
    data: FederatedData,
    learner: Any = LEARNER,
    aggregation: Aggregation[Any, Any] = AVERAGE,
    **settings: Any,
) -> Run:
    """Simulate a protocol and record the server's view. Failures are returned in the run's ``error``."""
    return try_simulate(Plan(protocol, learner, aggregation), data, **{"record": ("server",), **settings})


def model(outcome: Run) -> Vector:
    """Return the server's final model."""
    return laws.outcome(outcome.raise_if_failed(), "server")


def values(outcome: Run, metric: str) -> list[float]:
    """Return a metric's values over the rounds that report it."""
    return [value for _, value in outcome.curve(metric)]
