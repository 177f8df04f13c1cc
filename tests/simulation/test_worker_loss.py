"""Worker loss: the pool requeues a dead worker's batches, and results stay bit-identical."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from itertools import count
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import hansa as hs
from hansa.core.learner import LocalWork
from hansa.core.message import decode, encode
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import WorkerLost
from hansa.learners import Softmax
from hansa.simulation.engine.batching import Batching
from hansa.simulation.simulate import try_simulate
from hansa.simulation.workers.backend import MODEL_SLOTS, Answer, Form, Workers, decode_answer
from hansa.simulation.workers.pool import WorkerPool
from hansa.simulation.workers.worker import REQUESTS, Worker
from tests.simulation.cases import federation

DATA = federation()
LEARNER = Softmax(optimizer=hs.SGD(0.3), batch_size=50)
PARAMS = LEARNER.init(Key.root(0), DATA.example)


@dataclass
class FlakyWorkers(Workers):
    """In-process workers that die on receiving any request whose sequence number satisfies ``dies``."""

    dies: Callable[[int], bool]
    count: int = 2
    requests: int = 0
    lost: set[int] = field(default_factory=set)

    def __post_init__(self) -> None:
        self.models: list[Any] = [None] * MODEL_SLOTS
        self.workers = [Worker(LEARNER, DATA, PARAMS) for _ in range(self.count)]
        self.answers: list[deque[Answer]] = [deque() for _ in range(self.count)]

    def share(self, slot: int, model: Array) -> None:
        self.models[slot] = model.copy()

    def send(self, worker: int, request: bytes, slot: int | None = None, answer: Form = "frame") -> None:
        self.requests += 1
        if self.dies(self.requests):
            self.lost.add(worker)
        if worker in self.lost:
            return
        model = None if slot is None else self.models[slot].copy()
        response = self.workers[worker].answer(decode(request, REQUESTS), model)
        if response is not None:
            self.answers[worker].append(
                response if isinstance(response, np.ndarray) else decode_answer(encode(response))
            )

    def receive(self, workers: Collection[int]) -> list[tuple[int, Answer | None]]:
        assert workers, "no request is in flight, so this would block forever"
        ready: list[tuple[int, Answer | None]] = [
            (worker, self.answers[worker].popleft()) for worker in workers if self.answers[worker]
        ]
        return ready or [(worker, None) for worker in workers if worker in self.lost]

    def replace(self, worker: int) -> None:
        self.lost.remove(worker)
        self.workers[worker] = Worker(LEARNER, DATA, PARAMS)
        self.answers[worker].clear()

    def close(self) -> None:
        pass


def query_batches(dies: Callable[[int], bool]) -> list[bytes]:
    """Return the sums, norms and Gram matrices of batches on three models, queried after all batches have run."""
    batching = Batching(LEARNER, WorkerPool(FlakyWorkers(dies), PARAMS))
    models = [PARAMS.replaced(PARAMS.flat + np.float32(n)) for n in range(3)]
    jobs = [
        batching.submit(LEARNER.fit, (model, DATA.shard(party).train, LocalWork(round=1), Key.root(party)))
        for model in models
        for party in range(4)
    ]
    rows = list({id(r): r for r in [batching.result(job).delta.rows for job in jobs]}.values())
    pending = [r.begin_sum(np.linspace(-1, 1, r.count)) for r in rows]
    weighted_sums = [wait().tobytes() for wait in pending]
    return weighted_sums + [r.norms().tobytes() for r in rows] + [r.gram().tobytes() for r in rows]


EXPECTED = query_batches(lambda request: False)


@pytest.mark.slow
@given(st.sets(st.integers(1, 16), max_size=2))
def test_results_are_identical_after_worker_loss(deaths: set[int]) -> None:
    assert query_batches(deaths.__contains__) == EXPECTED


def test_batch_that_kills_every_worker_aborts_run() -> None:
    with pytest.raises(WorkerLost, match="running the same batch"):
        query_batches(lambda request: request > 4)


def test_pool_failure_is_not_blamed_on_a_party(monkeypatch: pytest.MonkeyPatch) -> None:
    """A full batch is submitted from inside a client's program, so the error surfaces there."""
    shared = count()

    def share(self: FlakyWorkers, slot: int, model: Array) -> None:
        if next(shared) == 2:
            raise WorkerLost("the object store is full")
        self.models[slot] = model.copy()

    monkeypatch.setattr(FlakyWorkers, "share", share)
    monkeypatch.setattr(Softmax, "clients_per_batch", lambda self, params: 3)
    monkeypatch.setattr(
        "hansa.simulation.workers.startup._start_workers", lambda *_: FlakyWorkers(lambda request: False)
    )
    run = try_simulate(hs.Plan(hs.FedAvg(rounds=5, cohort=6), LEARNER), DATA, workers=2)
    assert (run.status, run.cause, run.failures) == ("failed", "the object store is full", [])
