"""scaling/...: time and memory of whole simulations at ten times the parties, parameters, rows or rounds.

Every run writes its run folder and evaluates as it does by default. A ratio of 10 is linear growth. Time is CPU time.
Memory is the peak of what the run allocates through Python and NumPy, without its input data, in a second run.
"""

from __future__ import annotations

import gc
import tempfile
import tracemalloc
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from time import process_time
from typing import Any, Final, TypeAlias

import numpy as np

import hansa as hs
from bench.figure import Figure, Size
from hansa.analytics import Analysis, Statistics
from hansa.core.tensor import Array

FACTOR: Final = 10


@dataclass(frozen=True)
class Shape:
    """The size of a job. ``rows`` is per party; ``columns`` sets the number of parameters."""

    parties: int
    columns: int
    rows: int
    rounds: int


Job: TypeAlias = tuple[hs.Plan, Any, Mapping[str, Any]]
"""A plan, its data and its inputs."""


def _generate(rows: int, columns: int) -> tuple[Array, Array]:
    x = np.random.default_rng(0).standard_normal((rows, columns), np.float32)
    return x, (x[:, 0] + x[:, 1] * x[:, 2] > 0).astype(np.int64)


def _partition(shape: Shape) -> hs.data.FederatedData:
    names = [f"x{column}" for column in range(shape.columns)]
    table = hs.data.arrays(*_generate(shape.parties * shape.rows, shape.columns), features=names)
    return table.partition(hs.data.IID(), parties=shape.parties)


def _train(protocol: Any, shape: Shape, **parts: Any) -> Job:
    learner = hs.learners.MLP(hidden=(100,), optimizer=hs.SGD(0.01), batch_size=32)
    return hs.Plan(protocol, learner, **parts), _partition(shape), {}


def make_fedavg(shape: Shape) -> Job:
    """Return FedAvg on an MLP, in which all parties train in each round."""
    return _train(hs.FedAvg(rounds=shape.rounds, cohort=shape.parties), shape, aggregation=hs.mean())


def _secure_sum(shape: Shape) -> Job:
    protocol = hs.FedAvg(rounds=shape.rounds, cohort=shape.parties)
    return _train(protocol, shape, aggregation=hs.clip(1.0) | hs.secure_sum())


def _central_dp(shape: Shape) -> Job:
    aggregation = hs.clip(1.0) | hs.mean(weights="uniform") | hs.gaussian(noise_multiplier=1.0)
    return _train(hs.FedAvg(rounds=shape.rounds, cohort=shape.parties), shape, aggregation=aggregation)


def _decentralized(shape: Shape) -> Job:
    return _train(hs.decentralized.DecentralizedSGD(rounds=shape.rounds), shape)


def _boosting(shape: Shape) -> Job:
    protocol = hs.FederatedGBDT(rounds=shape.rounds, reveal_histograms=True)
    return (
        hs.Plan(protocol, hs.learners.BoostedTrees(max_depth=4, max_bins=64, colsample_bynode=1.0)),
        _partition(shape),
        {},
    )


def _statistics(shape: Shape) -> Job:
    query = Statistics(tuple(f"x{column}" for column in range(shape.columns)))
    return hs.Plan(Analysis(query=query), aggregation=hs.mean()), _partition(shape), {}


def _split_columns(shape: Shape) -> dict[str, Any]:
    x, y = _generate(shape.rows, shape.columns)
    ids = np.arange(shape.rows)
    half = shape.columns // 2
    return {"guest": hs.data.arrays(x[:, :half], y, ids=ids), "host": hs.data.arrays(x[:, half:], None, ids=ids)}


def _psi(shape: Shape) -> Job:
    return hs.Plan(hs.vertical.PSI(method="kkrt")), _split_columns(shape), {}


def _secureboost(shape: Shape) -> Job:
    plan, parties, _ = _psi(shape)
    aligned = hs.simulate(plan, parties, progress=False)
    protocol = hs.vertical.SecureBoost(
        trees=hs.learners.GradientBoosting(rounds=shape.rounds, max_depth=3, max_bins=16, validation_fraction=0.0)
    )
    return hs.Plan(protocol, inputs={"alignment": "run:aligned"}), parties, {"alignment": aligned}


@dataclass(frozen=True)
class Case:
    """A job at its usual size, and the dimensions that grow."""

    name: str
    build: Callable[[Shape], Job]
    shape: Shape
    dimensions: tuple[str, ...]


CASES: Final = (
    Case("fedavg", make_fedavg, Shape(20, 100, 50, 20), ("parties", "columns", "rows", "rounds")),
    Case("secure_sum", _secure_sum, Shape(10, 500, 20, 1), ("parties", "columns")),
    Case("central_dp", _central_dp, Shape(5, 20, 20, 50), ("rounds",)),
    Case("decentralized", _decentralized, Shape(10, 100, 20, 10), ("parties", "rounds")),
    Case("boosting", _boosting, Shape(4, 10, 1000, 10), ("parties", "rows", "rounds")),
    Case("statistics", _statistics, Shape(50, 10, 500, 1), ("parties", "rows")),
    Case("psi", _psi, Shape(2, 4, 5000, 1), ("rows",)),
    Case("secureboost", _secureboost, Shape(2, 10, 2000, 3), ("rows", "rounds")),
)


def measure_time(size: Size) -> Iterator[Figure]:
    """Measure the growth of CPU time."""
    return _compare(size, "time", "s", _time)


def measure_memory(size: Size) -> Iterator[Figure]:
    """Measure the growth of peak memory."""
    return _compare(size, "memory", "MB", _trace)


def _compare(size: Size, quantity: str, unit: str, cost: Callable[[Job], float]) -> Iterator[Figure]:
    for case in CASES:
        shape = Shape(min(case.shape.parties, 3), 4, 60, 1) if size.quick else case.shape
        _simulate(case.build(shape))  # imports and caches
        usual = cost(case.build(shape))  # on new data, which like the larger jobs' has cached nothing
        for dimension in case.dimensions:
            value = getattr(shape, dimension)
            grown = case.build(replace(shape, **{dimension: value * size.of(FACTOR, 2)}))
            name = f"scaling/{quantity}/{case.name}/{dimension}"
            yield Figure(name, cost(grown), unit, f"{value:,} {dimension}", usual)


def _simulate(job: Job) -> None:
    plan, data, inputs = job
    with tempfile.TemporaryDirectory() as folder:
        hs.simulate(plan, data, inputs=inputs, folder=f"{folder}/run", progress=False)


def _time(job: Job) -> float:
    gc.collect()
    start = process_time()
    _simulate(job)
    return process_time() - start


def _trace(job: Job) -> float:
    gc.collect()
    tracemalloc.start()

    try:
        _simulate(job)
        return tracemalloc.get_traced_memory()[1] / 1e6
    finally:
        tracemalloc.stop()
