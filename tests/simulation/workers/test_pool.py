"""The process pool: remote rows, worker exceptions and deaths, and cleanup."""

from __future__ import annotations

import gc
import mmap
import multiprocessing
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork, Metrics
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Dense, Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError, WorkerLost
from hansa.learners import Softmax
from hansa.simulation.engine.batching import Batching, Job
from hansa.simulation.simulate import try_simulate
from hansa.simulation.workers.pool import WorkerPool
from hansa.simulation.workers.processes import Processes
from tests.simulation.cases import PARTIES, federation

pytestmark = pytest.mark.skipif(
    "fork" not in multiprocessing.get_all_start_methods(), reason="this platform cannot fork"
)
SOFTMAX = Softmax(optimizer=hs.SGD(0.3), batch_size=5)


@dataclass(frozen=True)
class FaultyLearner:
    """A softmax learner that injects the fault ``fault`` when it trains party 5."""

    fault: str = ""
    inner: Softmax = SOFTMAX
    size: int = 3

    def init(self, rng: Key, example: Examples) -> Params:
        return self.inner.init(rng, example)

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        return self.fit_many(params, [data], [work], [rng])[0]

    def evaluate(self, params: Params, data: Examples) -> Metrics:
        return self.inner.evaluate(params, data)

    def fit_many(
        self, params: Params, datas: Sequence[Examples], works: Sequence[LocalWork], rngs: Sequence[Key]
    ) -> list[Update]:
        for data in datas:
            if data.ref is not None and data.ref[0] == 5 and multiprocessing.parent_process() is not None:
                self.inject_fault()
            if data.ref is not None and data.ref[0] == 5 and self.fault == "raise everywhere":
                planted_failure()
        return self.inner.fit_many(params, datas, works, rngs)

    def inject_fault(self) -> None:
        match self.fault:
            case "raise":
                planted_failure()
            case "exit":
                os._exit(3)
            case "collect":
                gc.collect()

    def evaluate_many(self, params: Params, datas: Sequence[Examples]) -> list[Metrics]:
        return self.inner.evaluate_many(params, datas)

    def clients_per_batch(self, params: Params) -> int:
        return self.size


class PlantedError(Exception):
    pass


def planted_failure() -> None:
    raise PlantedError("party five")


DATA = federation()


@dataclass
class PoolHarness:
    """A worker pool with its batcher."""

    learner: Any
    workers: int = 2
    params: Params = field(init=False)

    def __post_init__(self) -> None:
        self.params = self.learner.init(Key.root(0), DATA.example)
        self.pool = WorkerPool(Processes(self.workers, self.learner, DATA, self.params), self.params)
        self.batching = Batching(self.learner, self.pool)

    def submit(self, parties: Sequence[int], params: Params | None = None) -> list[Job]:
        return [
            self.batching.submit(
                self.learner.fit, (params or self.params, DATA.shard(p).train, LocalWork(round=1), Key.root(p))
            )
            for p in parties
        ]

    def results(self, jobs: Sequence[Job]) -> list[Any]:
        actual: list[Any] = []
        for job in jobs:
            try:
                actual.append(self.batching.result(job))
            except Exception as error:
                actual.append(error)
        return actual


@pytest.fixture
def bench(request: pytest.FixtureRequest) -> Iterator[PoolHarness]:
    harness = PoolHarness(getattr(request, "param", FaultyLearner()))
    yield harness
    harness.pool.close()


def fit_locally(parties: Sequence[int], params: Params) -> Dense:
    updates = [SOFTMAX.fit(params, DATA.shard(p).train, LocalWork(round=1), Key.root(p)) for p in parties]
    return Dense(np.stack([update.delta.array for update in updates]))


def test_remote_rows_match_dense_rows(bench: PoolHarness) -> None:
    updates = bench.results(bench.submit(range(3)))
    rows = updates[0].delta.rows
    oracle = fit_locally(range(3), bench.params)
    assert rows is not None and (rows.count, rows.size, rows.dtype) == (3, oracle.size, oracle.dtype)
    for coefficients in ([1.0, 2.0, 3.0], [0.0, -1.5, 0.0], [0.0, 0.0, 0.0], [1e-3, 0.0, 1e3]):
        actual = rows.weighted_sum(np.array(coefficients))
        np.testing.assert_allclose(actual, coefficients @ oracle.matrix, rtol=1e-5, atol=1e-6)
    np.testing.assert_allclose(rows.norms(), oracle.norms(), rtol=1e-5)
    np.testing.assert_allclose(rows.norms(3), oracle.norms(3), rtol=1e-5)
    np.testing.assert_allclose(rows.gram(), oracle.gram(), rtol=1e-4, atol=1e-7)
    np.testing.assert_allclose(rows.norms(), np.sqrt(np.diag(rows.gram())), rtol=1e-5)
    for index, update in enumerate(updates):
        assert (update.delta.rows, update.delta.index) == (rows, index)
        np.testing.assert_allclose(update.delta.array, oracle.matrix[index], rtol=1e-5, atol=1e-7)
        assert update.weight == len(DATA.shard(index).train)
    assert updates[0].scalars.keys() == {"loss", "steps"}


@pytest.mark.slow
def test_weighted_sum_returns_a_copy(bench: PoolHarness) -> None:
    rows = bench.results(bench.submit(range(3)))[0].delta.rows
    first = rows.weighted_sum(np.ones(3))
    snapshot = first.copy()
    rows.weighted_sum(np.array([5.0, 5.0, 5.0]))
    np.testing.assert_array_equal(first, snapshot)


@pytest.mark.slow
def test_more_models_in_flight_than_slots(bench: PoolHarness) -> None:
    rng = np.random.default_rng(0)
    models = [bench.params.replaced(rng.normal(size=bench.params.size)) for _ in range(9)]
    jobs = [bench.submit([n % PARTIES, (n + 1) % PARTIES], model) for n, model in enumerate(models)]
    for n in reversed(range(9)):
        actual = bench.results(jobs[n])
        oracle = fit_locally([n % PARTIES, (n + 1) % PARTIES], models[n])
        for index, update in enumerate(actual):
            np.testing.assert_allclose(update.delta.array, oracle.matrix[index], rtol=1e-4, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(("short_seconds", "depth"), [(0.0, 2), (np.inf, 4)])
def test_short_batches_are_queued_deeper(bench, monkeypatch, short_seconds, depth):
    monkeypatch.setattr("hansa.simulation.workers.pool._SHORT_SECONDS", short_seconds)
    dispatch, depths = WorkerPool._dispatch, []

    def record_depths(pool):
        dispatch(pool)
        depths.extend(load.n_batches for load in pool._loads)

    monkeypatch.setattr(WorkerPool, "_dispatch", record_depths)
    parties = [n % PARTIES for n in range(60)]
    actual = [update.delta.array for update in bench.results(bench.submit(parties))]
    np.testing.assert_allclose(actual, fit_locally(parties, bench.params).matrix, rtol=1e-5, atol=1e-7)
    assert max(depths) == depth


def test_only_calls_on_one_model_are_batched() -> None:
    """Without workers, interleaved calls on two models give the same results as separate calls."""
    rng = np.random.default_rng(0)
    learner = FaultyLearner(size=8)
    first = learner.init(Key.root(0), DATA.example)
    models = [first.replaced(rng.normal(size=first.size)) for _ in range(2)]
    batching = Batching(learner)
    calls = [(models[n % 2], DATA.shard(n).train, LocalWork(round=1), Key.root(n)) for n in range(6)]
    jobs = [batching.submit(learner.fit, call) for call in calls]
    tests = [batching.submit(learner.evaluate, (models[n % 2], DATA.shard(n).test)) for n in range(6)]
    for n in (5, 0, 3, 1, 2, 4):
        expected = learner.fit(*calls[n])
        actual = batching.result(jobs[n])
        np.testing.assert_allclose(actual.delta.array, expected.delta.array, rtol=1e-5, atol=1e-6)
        expected_metrics = learner.evaluate(models[n % 2], DATA.shard(n).test)
        assert batching.result(tests[n]) == pytest.approx(dict(expected_metrics), rel=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("bench", [FaultyLearner("raise")], indirect=True)
def test_worker_exception_keeps_traceback_and_spares_other_parties(bench: PoolHarness) -> None:
    actual = bench.results(bench.submit(range(9)))
    failed = [index for index, outcome in enumerate(actual) if isinstance(outcome, Exception)]
    assert failed == [5]
    error = actual[5]
    assert type(error).__name__ == "PlantedError" and str(error) == "party five"
    assert "planted_failure" in "".join(error.__notes__)
    oracle = fit_locally(range(9), bench.params)
    for index in (3, 4, 6):
        np.testing.assert_allclose(actual[index].delta.array, oracle.matrix[index], rtol=1e-5, atol=1e-6)


@pytest.mark.slow
def test_worker_exit_fails_run() -> None:
    plan = hs.Plan(protocol=hs.FedAvg(rounds=3, cohort=PARTIES), learner=FaultyLearner("exit"))
    run = try_simulate(plan, DATA, workers=2)
    assert run.status == "failed" and isinstance(run.error, WorkerLost)
    assert "worker process" in run.cause and "fewer workers" in run.cause
    assert not multiprocessing.active_children()


@pytest.mark.slow
def test_worker_killed_between_rounds_fails_run() -> None:
    def kill(record: Any) -> None:
        if record.round == 1:
            for child in multiprocessing.active_children():
                assert child.pid is not None
                os.kill(child.pid, signal.SIGKILL)

    from tests.simulation.cases import CallbackTracker

    plan = hs.Plan(protocol=hs.FedAvg(rounds=3, cohort=PARTIES), learner=FaultyLearner())
    run = try_simulate(plan, DATA, workers=2, trackers=[CallbackTracker(kill)])
    assert run.status == "failed" and isinstance(run.error, WorkerLost)
    assert not multiprocessing.active_children()


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2])
def test_party_failure_is_reported_with_any_worker_count(workers: int) -> None:
    protocol = hs.FedAvg(rounds=2, cohort=PARTIES, quorum=0.5)
    plan = hs.Plan(protocol=protocol, learner=FaultyLearner("raise everywhere"))
    run = hs.simulate(plan, DATA, workers=workers)
    assert {failure.party for failure in run.failures} == {DATA.names[5]}
    assert "PlantedError" in run.failures[0].traceback and "in planted_failure" in run.failures[0].traceback
    assert run.history[1].metrics["contributors"] == PARTIES - 1
    assert run.history[1].note == f"{DATA.names[5]}: PlantedError"
    stopped = try_simulate(plan, DATA, workers=workers, on_failure="stop")
    assert stopped.status == "failed" and "PlantedError: party five" in stopped.cause
    assert DATA.names[5] in stopped.cause


@pytest.mark.slow
def test_no_process_outlives_run() -> None:
    def interrupt(record: Any) -> None:
        raise KeyboardInterrupt

    def fail(record: Any) -> None:
        raise OSError("the disk is full")

    from tests.simulation.cases import CallbackTracker

    plan = hs.Plan(protocol=hs.FedAvg(rounds=2, cohort=4), learner=FaultyLearner())
    assert try_simulate(plan, DATA, workers=2).status == "completed"
    assert not multiprocessing.active_children()
    assert try_simulate(plan, DATA, workers=2, trackers=[CallbackTracker(interrupt)]).status == "interrupted"
    assert not multiprocessing.active_children()
    with pytest.raises(ConfigError):
        try_simulate(plan, DATA, workers=2, record=("nobody",))
    assert not multiprocessing.active_children()
    try_simulate(plan, DATA, workers=2, trackers=[CallbackTracker(fail)])
    assert not multiprocessing.active_children()


@pytest.mark.slow
def test_worker_does_not_finalize_parent_garbage() -> None:
    """Finalizing a threaded library's connection, such as Ray's, would block on threads that a forked process lacks."""
    destroyed, parent = mmap.mmap(-1, 1), os.getpid()

    class Connection:
        def __init__(self) -> None:
            self.itself = self

        def __del__(self) -> None:
            if os.getpid() != parent:
                destroyed[0] = 1

    gc.disable()
    try:
        Connection()
        bench = PoolHarness(FaultyLearner("collect"))
        assert len(bench.results(bench.submit(range(6)))) == 6
        bench.pool.close()
    finally:
        gc.enable()
    assert destroyed[0] == 0


def test_unreferenced_batch_is_freed() -> None:
    bench = PoolHarness(FaultyLearner(), workers=1)
    try:
        sizes = []
        for round in range(6):
            bench.results(bench.submit(range(3), bench.params.replaced(bench.params.flat + np.float32(round))))
            gc.collect(1)
            sizes.append(len(bench.pool._batches))
        assert max(sizes) == 0
    finally:
        bench.pool.close()


def test_pool_requires_batch_learner() -> None:
    @dataclass(frozen=True)
    class Plain:
        inner: Softmax = SOFTMAX

        def init(self, rng: Key, example: Examples) -> Params:
            return self.inner.init(rng, example)

        def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
            return self.inner.fit(params, data, work, rng)

        def evaluate(self, params: Params, data: Examples) -> Metrics:
            return self.inner.evaluate(params, data)

    plan = hs.Plan(protocol=hs.FedAvg(rounds=1, cohort=4), learner=Plain())
    assert hs.simulate(plan, DATA).status == "completed"
    with pytest.raises(ConfigError, match="workers = 1"):
        hs.simulate(plan, DATA, workers=2)


def test_dense_rows_match_numpy() -> None:
    matrix = np.random.default_rng(0).normal(size=(4, 6)).astype(np.float32)
    rows = Dense(matrix)
    for coefficients in (np.array([1.0, 0, 0, 2]), np.zeros(4), np.array([0, 0, 3.0, 0]), np.ones(4)):
        np.testing.assert_allclose(rows.weighted_sum(coefficients), coefficients @ matrix, rtol=1e-5, atol=1e-6)
    np.testing.assert_allclose(rows.gram(), matrix.astype(float) @ matrix.T.astype(float))
    np.testing.assert_allclose(rows.norms() ** 2, np.diag(rows.gram()))
    scaled = Tensor(None, rows, 2).scaled(-0.5).scaled(3.0)
    assert scaled.norm() == pytest.approx(1.5 * rows.norms()[2])
    np.testing.assert_allclose(scaled.array, -1.5 * matrix[2], rtol=1e-6)


EXIT_HANDLER = """
import atexit, os
import hansa as hs
from tests.simulation.cases import federation

parent = os.getpid()

class Connection:
    def close(self):
        print("closed in", "the parent" if os.getpid() == parent else "a worker", flush=True)

    def __del__(self, getpid=os.getpid, parent=parent):
        if getpid() != parent:
            print("freed in a worker", flush=True)

atexit.register(Connection().close)
hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=2), hs.learners.Softmax()), federation(), workers=2).raise_if_failed()
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="no fork")
def test_workers_neither_run_nor_free_the_exit_handlers_of_their_parent() -> None:
    output = subprocess.check_output([sys.executable, "-c", EXIT_HANDLER], text=True)
    assert output.splitlines() == ["closed in the parent"]
