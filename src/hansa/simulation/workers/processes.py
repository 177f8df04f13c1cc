"""The local backend: forked worker processes, which inherit the learner and the data.

Requests are small frames in Hansa's codec, sent over a pipe; nothing received is unpickled or executed. Large vectors
are exchanged through shared memory, which is allocated before the fork:

- A model goes into one of a few *slots* that all workers share, and a request names its slot.
- A worker writes a sum of updates into the next buffer of its own ring, and answers with an empty frame.
"""

from __future__ import annotations

import atexit
import gc
import mmap
import multiprocessing
import multiprocessing.util
import signal
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import cycle
from multiprocessing.connection import Connection, wait
from typing import Any, final

import numpy as np

from hansa.core.learner import BatchLearner
from hansa.core.message import decode, encode
from hansa.core.params import Params
from hansa.core.tensor import Array, Tensor
from hansa.core.threads import limit_threads
from hansa.errors import WorkerLost
from hansa.simulation.workers.backend import MAX_PENDING_QUERIES, MODEL_SLOTS, Answer, Form, Workers, decode_answer
from hansa.simulation.workers.worker import REQUESTS, Measured, Population, Run, Worker


@final
class Processes(Workers):
    """Forked worker processes.

    Args:
        count: the number of workers.
        learner: trains and evaluates.
        data: the parties' examples.
        params: a template model that gives the layout and dtype.
        threads: threads per process.
    """

    def __init__(self, count: int, learner: BatchLearner, data: Population, params: Params, threads: int = 1) -> None:
        self.count = count
        context = multiprocessing.get_context("fork")
        self._models = [_allocate_shared(params.flat) for _ in range(MODEL_SLOTS)]
        self._children: list[_Child] = []

        for _ in range(count):
            parent_end, child_end = context.Pipe()
            sums = [_allocate_shared(params.flat) for _ in range(MAX_PENDING_QUERIES)]
            # The child closes its copies of the parent's ends, or else no worker would see the parent exit.
            inherited = [child.pipe for child in self._children] + [parent_end]
            worker = Worker(learner, data, params)
            process = context.Process(
                target=_serve, args=(child_end, inherited, worker, self._models, sums, threads), daemon=True
            )
            with _pause_gc(), _keep_exit_handlers():
                process.start()

            child_end.close()
            self._children.append(_Child(process, parent_end, cycle(sums)))

    def share(self, slot: int, model: Array) -> None:
        """Copy a model into a shared slot, where all workers can read it."""
        self._models[slot][:] = model

    def send(self, worker: int, request: bytes, slot: int | None = None, answer: Form = "frame") -> None:
        """Send a request. It names its slot itself, and the answer shows its own form, so both hints are unused."""
        # A dead worker is detected on receive.
        with suppress(OSError):
            self._children[worker].pipe.send_bytes(request)

    def receive(self, workers: Collection[int]) -> list[tuple[int, Answer | None]]:
        """Wait until at least one of the workers has answered, and return the answers that are ready, by worker."""
        if len(workers) == 1:
            return [(worker, self._receive(worker)) for worker in workers]

        worker_by_pipe: dict[Any, int] = {self._children[worker].pipe: worker for worker in workers}
        ready = [worker_by_pipe[pipe] for pipe in wait(list(worker_by_pipe))]
        return [(worker, self._receive(worker)) for worker in ready]

    def _receive(self, worker: int) -> Answer | None:
        """Wait for a worker's next answer; return None if the worker has died."""
        child = self._children[worker]
        try:
            frame = child.pipe.recv_bytes()
        except EOFError, OSError:
            return None

        if not frame:  # the answer is a sum, in the next shared buffer
            return next(child.sums).copy()
        return decode_answer(frame)

    def replace(self, worker: int) -> None:
        """Raise ``WorkerLost``: a dead worker is not respawned."""
        process = self._children[worker].process
        process.join(timeout=1)

        # Do not respawn: the likely cause is memory exhaustion, and a replacement would need as much.
        raise WorkerLost(
            f"a worker process exited unexpectedly (exit code {process.exitcode})",
            remedy="it may have run out of memory; use fewer workers",
        )

    def close(self) -> None:
        """Stop the workers. Each exits when its pipe closes, and is killed if it has not after five seconds."""
        for child in self._children:
            child.pipe.close()
        for child in self._children:
            child.process.join(timeout=5)
            if child.process.is_alive():
                child.process.kill()
                child.process.join()


@dataclass
class _Child:
    """The parent's handle on a worker process.

    Args:
        pipe: the connection to the worker.
        sums: a ring of shared buffers for sums. Both sides advance it in request order.
    """

    process: Any
    pipe: Connection
    sums: cycle[Array]


def _serve(
    pipe: Connection,
    inherited: Sequence[Connection],
    worker: Worker,
    models: Sequence[Array],
    sums: Sequence[Array],
    threads: int,
) -> None:
    """Run a worker process: serve requests until the pipe closes, so that it never outlives its parent.

    Args:
        pipe: the connection to the parent.
        inherited: the parent's ends of the pipes, which the fork copied and this process must close.
        worker: computes the answers.
        models, sums: the shared model slots, and this worker's ring of buffers.
        threads: the limit on this process's threads.
    """
    # Never finalize the parent's garbage: closing a connection would block on threads that fork did not copy.
    gc.freeze()
    gc.enable()

    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent handles an interrupt.
    multiprocessing.current_process().daemon = False  # only in this process, so that a DataLoader may start workers
    for connection in inherited:
        connection.close()

    buffers = cycle(sums)
    with limit_threads(threads):
        while True:
            try:
                request = decode(pipe.recv_bytes(), REQUESTS)
            except EOFError, OSError:
                return

            # Copy, because the slot may be reused for another model while rows of this batch still refer to it.
            model = models[request.slot].copy() if isinstance(request, Run) else None
            answer = worker.answer(request, model)
            if answer is None:
                continue

            if not isinstance(answer, np.ndarray):
                frame = encode(answer)
            elif answer.size == sums[0].size:
                next(buffers)[:] = answer
                frame = b""
            else:  # it does not fit the shared buffers; see LocalWork.reports_gradient
                frame = encode(Measured(Tensor(answer)))

            try:
                pipe.send_bytes(frame)
            except OSError:
                return


@contextmanager
def _pause_gc() -> Iterator[None]:
    """Disable garbage collection across a fork, until :func:`_serve` has frozen the inherited objects."""
    was_enabled = gc.isenabled()
    gc.disable()

    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


@contextmanager
def _keep_exit_handlers() -> Iterator[None]:
    """Make a child that is forked meanwhile neither free nor run the handlers of :mod:`atexit`.

    :mod:`multiprocessing` clears them in the child, which finalizes whatever only they refer to. Ray's hold a connection,
    and closing that without Ray's threads crashes. The child never leaves this context, and at its exit it only cleans up
    after :mod:`multiprocessing`.
    """
    functions = vars(atexit)
    replacements = {"_clear": lambda: None, "_run_exitfuncs": vars(multiprocessing.util)["_exit_function"]}
    originals = {name: functions[name] for name in replacements}
    functions.update(replacements)

    try:
        yield
    finally:
        functions.update(originals)


def _allocate_shared(like: Array) -> Array:
    """Return a vector with the size and dtype of ``like``, in memory that later forks share with this process."""
    memory = mmap.mmap(-1, max(1, like.nbytes))
    return np.frombuffer(memory, dtype=like.dtype, count=like.size)
