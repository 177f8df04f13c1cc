"""Offloading pure functions: values round-trip, unserializable calls run locally, and results do not change."""

from __future__ import annotations

import multiprocessing
import os
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import hansa as hs
from hansa import secure_sum
from hansa.aggregation import Contribution
from hansa.core.learner import LocalWork
from hansa.core.message import decode, encode
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import BFLOAT16, Dense, Tensor
from hansa.core.update import Bounded, Update
from hansa.learners import Softmax
from hansa.simulation.engine import batching
from hansa.simulation.engine.batching import Batching
from hansa.simulation.workers.pool import WorkerPool
from hansa.simulation.workers.processes import Processes
from hansa.simulation.workers.serialization import Unpackable, pack, unpack
from hansa.simulation.workers.worker import Called
from tests.simulation.cases import PARTIES, federation

forks = pytest.mark.skipif("fork" not in multiprocessing.get_all_start_methods(), reason="this platform cannot fork")
DATA = federation()

simple = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.floats(allow_nan=False),
    st.text(st.characters(codec="utf-8")),
    st.binary(),
)
values = st.recursive(
    simple,
    lambda inner: st.one_of(
        st.lists(inner, max_size=4),
        st.lists(inner, max_size=4).map(tuple),
        st.dictionaries(simple, inner, max_size=4),
        st.frozensets(simple, max_size=4),
    ),
    max_leaves=12,
)


def round_trip(value: Any) -> Any:
    received = decode(encode(Called(True, pack(value))), Called)
    return unpack(received.value)


def strictly_equal(left: Any, right: Any) -> bool:
    """Compare values and their types recursively, so that 1, 1.0 and True differ."""
    if type(left) is not type(right):
        return False
    if isinstance(left, list | tuple):
        return len(left) == len(right) and all(map(strictly_equal, left, right, strict=True))
    if isinstance(left, dict):
        return len(left) == len(right) and all(map(strictly_equal, left.items(), right.items(), strict=True))
    return bool(left == right)


@given(values)
def test_plain_values_round_trip(value: Any) -> None:
    assert strictly_equal(round_trip(value), value)


def test_arrays_params_and_records_round_trip() -> None:
    rows = Dense(np.arange(6, dtype=np.float32).reshape(2, 3))
    update = Update(Tensor(None, rows, 1, 2.0), 3.0, {"loss": 1.5})
    params = Params.of({"a": np.ones((2, 3)), "b": np.zeros(2)}, buffers=["b"], dtype="float64")
    third = Tensor(np.full(3, 1 / 3, np.float32))
    halves = third.cast(np.dtype(np.float16)), third.cast(BFLOAT16), Tensor(np.ones((2, 2), np.float16))
    for value in (update, Bounded(update, 4.0), Contribution(1, Tensor(np.arange(3)), 1.0, {}), Key.root(3), *halves):
        received = round_trip(value)
        assert type(received) is type(value) and received == value
    received = round_trip(params)
    assert received.layout == params.layout and received.flat.tobytes() == params.flat.tobytes()
    for array in (np.arange(6, dtype=np.uint32).reshape(2, 3), np.zeros((0, 2), np.float16), np.array(3.5)):
        received = round_trip(array)
        assert (received.dtype, received.shape, received.tobytes()) == (array.dtype, array.shape, array.tobytes())
        assert received.flags.writeable and type(received) is np.ndarray
    assert type(round_trip(np.float32(1.5))) is np.float32


class Local:
    pass


@pytest.mark.parametrize(
    "value",
    [object(), Local(), Local, len, lambda: 1, np.ones((2, 3)).T, np.array(["a"]), np.array([1j]), [1, {2: Local()}], {1, 2}],
)  # fmt: skip
def test_unsupported_values_are_rejected(value: Any) -> None:
    with pytest.raises(Unpackable):
        pack(value)


def pid_and_increment(array: Any) -> tuple[int, Any]:
    """Return the process id and an array as large as the argument."""
    return os.getpid(), array + 1


def raise_lookup_error(number: int) -> int:
    raise LookupError(f"there is no {number}")


def writes(array: Any) -> float:
    array += 1
    return float(array.sum())


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> Iterator[Batching]:
    """Yield a batcher with two workers that offloads every function."""
    monkeypatch.setattr(batching, "MIN_OFFLOAD_SECONDS", -1.0)
    learner = Softmax()
    params = learner.init(Key.root(0), DATA.example)
    pool = WorkerPool(Processes(2, learner, DATA, params), params)
    yield Batching(learner, pool)
    pool.close()


@pytest.mark.slow
@forks
def test_calls_are_offloaded_and_keep_order(calls: Batching) -> None:
    jobs = [calls.submit(pid_and_increment, (np.full(200_000, number, np.float32),)) for number in range(9)]
    received = [calls.result(job) for job in jobs]
    assert [array[0] for _, array in received] == list(range(1, 10))
    processes = [process for process, _ in received]
    assert processes[0] == os.getpid(), "the first call is timed locally"
    assert os.getpid() not in processes[1:] and len(set(processes[1:])) == 2


@pytest.mark.slow
@forks
def test_large_requests_and_responses_do_not_deadlock(calls: Batching) -> None:
    learner = calls.learner
    params = learner.init(Key.root(0), DATA.example)
    calls.result(calls.submit(pid_and_increment, (np.zeros(1),)))
    linear = np.ones(params.size, np.float32)
    jobs = []
    for number in range(12):
        jobs.append(calls.submit(pid_and_increment, (np.full(300_000, number),)))
        work = LocalWork(round=1, gradient_correction=linear)
        arguments = (params, DATA.shard(number % PARTIES).train, work, Key.root(number))
        jobs.append(calls.submit(learner.fit, arguments))
    results = [calls.result(job) for job in reversed(jobs)]
    assert [array[0] for _, array in results[1::2]] == list(range(12, 0, -1))
    assert all(np.isfinite(update.delta.array).all() for update in results[::2])


@pytest.mark.slow
@forks
def test_offloaded_call_raises_original_error(calls: Batching) -> None:
    jobs = [calls.submit(raise_lookup_error, (number,)) for number in range(3)]
    for number, job in enumerate(jobs):
        with pytest.raises(LookupError, match=f"there is no {number}"):
            calls.result(job)


@pytest.mark.slow
@forks
def test_unserializable_call_runs_locally(calls: Batching) -> None:
    assert calls.result(calls.submit(pid_and_increment, (np.zeros(1),)))[0] == os.getpid()
    for argument in (np.ones((3, 2)).T, np.zeros(5_000_000)):
        process, array = calls.result(calls.submit(pid_and_increment, (argument,)))
        assert process == os.getpid() and np.array_equal(array, argument + 1)
    number = 3
    assert calls.result(calls.submit(lambda: (number, os.getpid()), ())) == (3, os.getpid())


@pytest.mark.slow
@forks
def test_fast_function_runs_locally(calls: Batching, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batching, "MIN_OFFLOAD_SECONDS", 1e9)
    jobs = [calls.submit(pid_and_increment, (np.zeros(1),)) for _ in range(4)]
    assert {calls.result(job)[0] for job in jobs} == {os.getpid()}


@pytest.mark.slow
@forks
def test_secure_aggregation_is_identical_with_workers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batching, "MIN_OFFLOAD_SECONDS", -1.0)
    protocol = hs.FedAvg(rounds=2, cohort=4, evaluation=hs.Evaluation(every=0, parties=0))
    plan = hs.Plan(protocol, Softmax(), hs.clip(1.0) | secure_sum())
    serial, parallel = (hs.simulate(plan, DATA, workers=workers, digest=True) for workers in (1, 2))
    assert serial.log.digest() == parallel.log.digest()
