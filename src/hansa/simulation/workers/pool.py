"""The worker pool, which distributes a run's batches over worker processes.

Requests are small: party references and RNG keys. A worker keeps the updates that it computes and returns weighted
sums on request, so an individual client's update crosses a process boundary only if a program reads it.

Losing a worker loses only its batches. Unanswered batches are requeued, and a batch whose updates the worker held is
retrained when a program next needs them. Requests are deterministic, so the run's results do not change.

The pool makes three kinds of request:

- A *batch* trains or evaluates several parties on one model, and is identified by its *ticket*. The updates of a
  training batch are the *rows* of a matrix, which stays on the worker.
- A *query* asks the worker that holds a batch for a weighted sum, the norms or the Gram matrix of its rows.
- A *call* runs any other pure function.

Models are not part of the requests. The backend shares each with all workers through one of a few *slots*, and a batch
names the slot of its model.

The pool has no thread of its own. Responses are received, and queued requests are sent, only while a caller submits
work or waits for a result.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final, final

import numpy as np
import numpy.typing as npt

from hansa.core.learner import BatchLearner, Learner
from hansa.core.message import encode, wire_size
from hansa.core.params import Params
from hansa.core.tensor import Array, Rows, Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError, MessageError, WorkerLost
from hansa.plan import NoLearner
from hansa.simulation.engine.batching import Batch
from hansa.simulation.workers.backend import MAX_PENDING_QUERIES, MODEL_SLOTS, Answer, Workers
from hansa.simulation.workers.serialization import Unpackable, get_import_name, pack, unpack
from hansa.simulation.workers.worker import (
    Call,
    Called,
    Failed,
    Forget,
    Norms,
    Products,
    Ran,
    Run,
    Sum,
    Work,
    serialize_works,
)

_MAX_IN_FLIGHT: Final = 2
"""The maximum number of in-flight batches per worker, enough that it never idles between batches."""
_MAX_SHORT_IN_FLIGHT = 4
"""The same for short batches, of which two can end while this process waits for a core."""
_SHORT_SECONDS = 0.02
"""The run time below which a batch counts as short."""
_MAX_CALL_BYTES: Final = 1 << 25
"""The size limit for a call's arguments; sending more would take longer than running most functions locally."""
_MAX_WORKER_LOSSES: Final = 3
"""The number of workers that may die holding one batch before the run aborts, assuming that the batch kills them."""
_RUN_LOCALLY: Final = Called(returned=False, value=None)
"""The response to a call that no worker has run, which makes the caller run it in this process."""


def require_batch_learner(learner: Learner) -> BatchLearner:
    """Return the learner after checking that it supports batched training, which workers require.

    Raises:
        ConfigError: it does not.
    """
    if not isinstance(learner, BatchLearner | NoLearner):
        raise ConfigError(f"simulation: {type(learner).__name__} does not support batched training; use workers = 1")
    return learner  # type: ignore[return-value]


@final
class WorkerPool:
    """Distributes batches and compute calls over workers.

    Args:
        workers: the worker backend.
        params: a template model that gives the layout and dtype.
    """

    def __init__(self, workers: Workers, params: Params) -> None:
        self.layout = params.with_scaling(b"").layout
        self.dtype = params.flat.dtype
        self.workers = workers
        self._loads = [_WorkerLoad() for _ in range(workers.count)]
        self._slots = [_Slot() for _ in range(MODEL_SLOTS)]
        self._next_ticket = 0
        self._max_in_flight = _MAX_IN_FLIGHT  # it follows the run time of the latest batch

        # The batches that are unfinished or whose rows are still in use, by ticket.
        self._batches: dict[int, _SubmittedBatch] = {}

        # The batches and calls that wait for a worker.
        self._queue: deque[_SubmittedBatch] = deque()
        self._calls: deque[_Call] = deque()

    def submit(self, batch: Batch) -> bool:
        """Start a batch; return False if workers cannot get its examples, model or work, so that it must run locally."""
        examples = [call[0] for call in batch.calls]
        refs = [data.ref for data in examples]
        if (
            any(ref is None for ref in refs)
            or batch.params is None
            or batch.params.with_scaling(b"").layout != self.layout
        ):
            return False

        works = []
        keys = []
        if batch.name == "fit":
            # A step rule or loss term is a closure, and the algorithm may read what it recorded during the training.
            local_works = [work for _, work, _ in batch.calls]
            if any(work.has_callables for work in local_works):
                return False

            works = serialize_works(local_works)
            keys = [key.digest for _, _, key in batch.calls]

        sites = [(str(data.site.folder), data.site.round) for data in examples if data.site]
        submitted = _SubmittedBatch(
            ticket=self._next_ticket,
            name=batch.name,
            params=batch.params,
            refs=refs,
            works=works,
            keys=keys,
            sites=sites,
        )
        batch.ticket = self._next_ticket
        self._next_ticket += 1
        self._batches[submitted.ticket] = submitted
        self._queue.append(submitted)
        self._dispatch()

        return True

    def finish(self, batch: Batch) -> list[Any]:
        """Wait for a batch, and return for each of its parties the result or the exception."""
        assert batch.ticket is not None
        submitted = self._batches[batch.ticket]
        response = self._wait_for_batch(submitted)
        batch.seconds = response.seconds

        # A batch with updates stays registered until its rows are garbage collected, which calls forget().
        rows = None
        if batch.name == "fit" and response.size:
            rows = _RemoteRows(self, response, self.dtype)
        else:
            del self._batches[batch.ticket]

        return _unpack_outcomes(rows, batch, response)

    def call(self, function: Callable[..., Any], arguments: tuple[Any, ...]) -> Callable[[], Any]:
        """Start a call and return a callable that blocks for its result.

        A call that cannot be serialized, or that fails on the worker, runs locally instead.
        """
        call = _Call(function, arguments)
        self._calls.append(call)
        self._dispatch()

        def finish() -> Any:
            while call.answer is None:
                self._receive()
            if call.answer.returned:
                return unpack(call.answer.value)
            return function(*arguments)

        return finish

    def begin(self, query: Sum | Products | Norms) -> Callable[[], Tensor | Array]:
        """Request a weighted sum, Gram matrix or norms of a batch's rows; return a callable that blocks for the result."""
        pending = self._send_query(query)

        def finish() -> Tensor | Array:
            nonlocal pending
            while pending.answer is None:
                if pending.lost:
                    pending = self._send_query(query)
                else:
                    self._receive()

            return pending.answer

        return finish

    def forget(self, ticket: int) -> None:
        """Tell the worker that holds a batch to free its rows."""
        submitted = self._batches.pop(ticket)
        if submitted.worker is not None:
            self.workers.send(submitted.worker, encode(Forget(ticket)), answer="none")

    def close(self) -> None:
        """Shut down the workers."""
        self.workers.close()

    def _wait_for_batch(self, submitted: _SubmittedBatch) -> Ran:
        """Return a batch's response, running the batch again if its rows were lost with a worker."""
        if submitted.lost:
            submitted.lost = False
            self._queue.appendleft(submitted)

        while submitted.answer is None:
            self._receive()

        return submitted.answer

    def _send_query(self, query: Sum | Products | Norms) -> _Query:
        """Send a query to the worker that holds its batch, once that worker has room for it."""
        submitted = self._batches[query.ticket]

        # The holder may die while this waits, so it is looked up again on each pass.
        while True:
            self._wait_for_batch(submitted)
            assert submitted.worker is not None
            load = self._loads[submitted.worker]
            if len(load.queries) < MAX_PENDING_QUERIES:
                break
            self._receive()

        pending = _Query(submitted.worker)
        load.queries.append(pending)
        self.workers.send(submitted.worker, encode(query), answer="sum" if isinstance(query, Sum) else "frame")
        return pending

    def _dispatch(self) -> None:
        """Dispatch queued calls to idle workers, and queued batches to the least loaded workers with capacity."""
        for worker, load in enumerate(self._loads):
            while self._calls and load.call is None and not load.n_batches:
                self._send_call(worker, self._calls.popleft())

        while self._queue:
            chosen = self._choose_worker()
            if chosen is None:
                return
            slot = self._acquire_slot(self._queue[0].params)
            if slot is None:
                return
            self._send_batch(chosen, slot, self._queue.popleft())

    def _choose_worker(self) -> int | None:
        """Return the least loaded worker that can take another batch; None if there is none."""
        # Skip workers with a pending call: writing a large request while they write a large response deadlocks.
        candidates = [
            worker
            for worker, load in enumerate(self._loads)
            if load.call is None and load.n_batches < self._max_in_flight
        ]
        return min(candidates, key=lambda worker: self._loads[worker].n_batches, default=None)

    def _send_batch(self, worker: int, slot: int, submitted: _SubmittedBatch) -> None:
        """Send a batch to a worker. It occupies the worker and the slot until it is answered or the worker dies."""
        submitted.worker = worker
        submitted.slot = slot
        self._loads[worker].n_batches += 1
        self._slots[slot].users += 1

        request = Run(
            ticket=submitted.ticket,
            name=submitted.name,
            slot=slot,
            refs=submitted.refs,
            works=submitted.works,
            keys=submitted.keys,
            sites=submitted.sites,
            scaling=submitted.params.layout.scaling,
        )
        self.workers.send(worker, encode(request), slot)

    def _acquire_slot(self, params: Params) -> int | None:
        """Return the slot that holds a model, sharing it with the workers if necessary; None if all slots are in use."""
        for index, slot in enumerate(self._slots):
            if slot.params is params:
                return index

        for index, slot in enumerate(self._slots):
            if slot.users == 0:
                slot.params = params
                self.workers.share(index, params.flat)
                return index

        return None

    def _send_call(self, worker: int, call: _Call) -> None:
        """Send a call to an idle worker, or mark it to run locally if it cannot be sent."""
        frame = _encode_call(call)
        if frame is None:
            call.answer = _RUN_LOCALLY
            return

        self._loads[worker].call = call
        self.workers.send(worker, frame)

    def _receive(self) -> None:
        """Wait for a response from any busy worker. Waiting for a particular one would let the others run out of work."""
        self._dispatch()
        busy = [worker for worker, load in enumerate(self._loads) if load.n_batches or load.call or load.queries]
        for worker, answer in self.workers.receive(busy):
            if answer is None:
                self._on_worker_lost(worker)
            else:
                self._on_response(worker, answer)

        self._dispatch()

    def _on_response(self, worker: int, answer: Answer) -> None:
        """Store a response with its request, where the waiting caller finds it, and release the worker's capacity."""
        load = self._loads[worker]
        if isinstance(answer, Ran):
            load.n_batches -= 1
            submitted = self._batches[answer.ticket]
            submitted.answer = answer
            self._max_in_flight = _MAX_SHORT_IN_FLIGHT if answer.seconds < _SHORT_SECONDS else _MAX_IN_FLIGHT
            self._slots[submitted.slot].users -= 1
        elif isinstance(answer, Called):
            assert load.call is not None
            load.call.answer = answer
            load.call = None
        else:  # a worker answers its queries in order
            load.queries.popleft().answer = answer

    def _on_worker_lost(self, worker: int) -> None:
        """Replace a dead worker and requeue its unanswered batches."""
        self.workers.replace(worker)
        load = self._loads[worker]
        self._loads[worker] = _WorkerLoad()
        for pending in load.queries:
            pending.lost = True

        if load.call is not None:
            load.call.answer = _RUN_LOCALLY

        # Newest first, because each goes to the front of the queue.
        held = [submitted for submitted in self._batches.values() if submitted.worker == worker]
        for submitted in reversed(held):
            self._recover_batch(submitted)

    def _recover_batch(self, submitted: _SubmittedBatch) -> None:
        """Requeue a dead worker's batch if it was unanswered, and otherwise mark its rows as lost."""
        submitted.losses += 1
        if submitted.losses == _MAX_WORKER_LOSSES:
            raise WorkerLost(
                f"{_MAX_WORKER_LOSSES} workers in a row died while running the same batch",
                remedy="they may have run out of memory; use fewer workers",
            )

        if submitted.answer is None:
            self._slots[submitted.slot].users -= 1
            self._queue.appendleft(submitted)
        else:
            submitted.lost = True  # it runs again only if its result or rows are needed

        submitted.worker = None
        submitted.answer = None


@dataclass(eq=False)
class _Call:
    """A call to a pure function, and its response once received."""

    function: Callable[..., Any]
    arguments: tuple[Any, ...]
    answer: Called | None = None


@dataclass(eq=False)
class _Query:
    """A query about a batch's rows, and its response once received."""

    worker: int
    answer: Tensor | Array | None = None
    lost: bool = False


@dataclass(eq=False)
class _WorkerLoad:
    """The outstanding requests of one worker: the number of its batches, its call, and its queries in order."""

    n_batches: int = 0
    call: _Call | None = None
    queries: deque[_Query] = field(default_factory=deque)


@dataclass(eq=False)
class _Slot:
    """A model shared with the workers, and the number of outstanding batches that use it."""

    params: Params | None = None
    users: int = 0


@dataclass(eq=False)
class _SubmittedBatch:
    """A submitted batch and its status.

    Args:
        ticket, name, params, refs, works, keys, sites: the request sent to a worker.
        worker: the index of the worker that holds the batch.
        slot: the slot of its model, valid until the response arrives.
        answer: the worker's response, once received.
        lost: whether the worker died after responding, so that the rows are gone.
        losses: the number of workers that died holding this batch.
    """

    ticket: int
    name: str
    params: Params
    refs: list[tuple[int, int]]
    works: list[Work]
    keys: list[bytes]
    sites: list[tuple[str, int | None]]
    worker: int | None = None
    slot: int = 0
    answer: Ran | None = None
    lost: bool = False
    losses: int = 0


@final
class _RemoteRows(Rows):
    """A proxy for the rows of a batch that a worker holds."""

    def __init__(self, pool: WorkerPool, response: Ran, dtype: np.dtype[Any]) -> None:
        self.pool = pool
        self.ticket = response.ticket
        self.count = response.finite.shape[0]
        self.size = response.size
        self.dtype = dtype
        self._finite = response.finite.array
        self._norms: dict[int, npt.NDArray[np.float64]] = {}

        # The worker frees the rows once no update refers to this proxy.
        weakref.finalize(self, pool.forget, response.ticket).atexit = False

    def weighted_sum(self, coefficients: npt.NDArray[np.float64]) -> Array:
        return self.begin_sum(coefficients)()

    def begin_sum(self, coefficients: npt.NDArray[np.float64]) -> Callable[[], Array]:
        wait_for = self.pool.begin(Sum(self.ticket, Tensor(coefficients)))

        def finish() -> Array:
            answer = wait_for()
            summed = answer.array if isinstance(answer, Tensor) else answer
            # Referencing self keeps the batch alive until now, so that it can be retrained if its worker dies.
            assert summed.size == self.size
            return summed

        return finish

    def norms(self, size: int | None = None) -> npt.NDArray[np.float64]:
        size = self.size if size is None else size
        if size not in self._norms:
            norms = self.pool.begin(Norms(self.ticket, size))()
            assert isinstance(norms, Tensor)
            self._norms[size] = norms.array

        return self._norms[size]

    def finite(self) -> npt.NDArray[np.bool_]:
        return self._finite

    def gram(self) -> npt.NDArray[np.float64]:
        products = self.pool.begin(Products(self.ticket))()
        assert isinstance(products, Tensor)
        return products.array


def _encode_call(call: _Call) -> bytes | None:
    """Return a call's request; None if it cannot be serialized, or is too large to be worth sending."""
    try:
        module, name = get_import_name(call.function)
        request = Call(module, name, pack(call.arguments))
        return encode(request) if wire_size(request) <= _MAX_CALL_BYTES else None
    except Unpackable, MessageError:
        return None


def _unpack_outcomes(rows: Rows | None, batch: Batch, response: Ran) -> list[Any]:
    """Return each call's update, metrics or exception. The response has a row only for each call that succeeded."""
    errors = {failure.place: _rebuild_error(failure) for failure in response.failed}
    scalar_rows = response.scalars.array.tolist()
    present = response.present.array.tolist()
    weights = response.weights.array.tolist()

    outcomes: list[Any] = []
    row = 0
    for index in range(len(batch.calls)):
        if index in errors:
            outcomes.append(errors[index])
            continue

        columns = zip(response.names, scalar_rows[row], present[row], strict=True)
        scalars = {name: float(value) for name, value, is_present in columns if is_present}
        if rows is None:
            outcomes.append(scalars)
        else:
            outcomes.append(Update(Tensor(None, rows, row), float(weights[row]), scalars))
        row += 1

    return outcomes


def _rebuild_error(failed: Failed) -> Exception:
    """Return a stand-in for a worker's exception, with the same class name and text."""
    error: Exception = type(failed.kind, (Exception,), {})(failed.text)
    error.add_note(f"in a worker process:\n{failed.traceback}")
    return error
