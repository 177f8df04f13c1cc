"""Parallel execution of simulations, one per process."""

from __future__ import annotations

import os
import signal
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from concurrent.futures.process import BrokenProcessPool
from contextlib import contextmanager, suppress
from itertools import islice
from multiprocessing import current_process, get_context, parent_process
from multiprocessing.connection import Connection
from multiprocessing.reduction import ForkingPickler
from pathlib import Path
from threading import Event, Thread, current_thread, main_thread
from typing import Any, Final, TypeVar

from hansa.core.platforms import WINDOWS
from hansa.errors import WorkerLost

T = TypeVar("T")
R = TypeVar("R")
_MAX_ON_WINDOWS: Final = 61  # the limit of ProcessPoolExecutor
_WAIT_SECONDS: Final = 0.2  # on Windows, Ctrl-C takes effect only when a wait ends
_is_interrupted: Final = Event()
"""Set in a child once its parent has interrupted it, so that it starts no further call."""


@contextmanager
def process_pool_map(count: int) -> Iterator[Callable[[Callable[[T], R], Iterable[T]], Iterable[R]]]:
    """Yield a parallel ``map`` over ``count`` processes, or the built-in ``map`` if ``count`` is 1.

    Ctrl-C raises ``KeyboardInterrupt`` in each running call, and no child process outlives its parent.

    >>> with process_pool_map(1) as parallel_map:
    ...     list(parallel_map(abs, [-1, 2]))
    [1, 2]

    Raises:
        WorkerLost: a process died during a call.
    """
    if count == 1:
        yield map
        return

    with _open_pool(count) as pool:

        def parallel_map(function: Callable[[T], R], items: Iterable[T]) -> Iterable[R]:
            with _ignore_sigint():  # children inherit SIG_IGN, so Ctrl-C cannot kill one that is importing or idle
                futures = deque(pool.submit(_call, function, item) for item in items)
            return _yield_results(futures)

        yield parallel_map


def _yield_results[R](futures: deque[Future[R]]) -> Iterator[R]:
    """Yield the results in order, and cancel the remaining calls if the iteration ends early."""
    try:
        while futures:
            if wait([futures[0]], _WAIT_SECONDS).done:
                yield futures.popleft().result()
    finally:
        for future in futures:
            future.cancel()


def run_in_processes[T, R](
    count: int, function: Callable[[T], R], items: Iterable[T], receive: Callable[[R], None]
) -> None:
    """Call ``function`` on each item in ``count`` processes, and pass each result to ``receive`` as soon as it is ready.

    An item is taken only when a process is free, so ``items`` may build large ones lazily. Ctrl-C and the death of a
    process are handled as in :func:`process_pool_map`.
    """
    remaining_items = iter(items)
    running: set[Future[R]] = set()
    with _open_pool(count) as pool:
        while True:
            for item in islice(remaining_items, count - len(running)):
                with _ignore_sigint():
                    running.add(pool.submit(_call, function, item))
            if not running:
                return

            finished, running = wait(running, _WAIT_SECONDS, return_when=FIRST_COMPLETED)
            for future in finished:
                receive(future.result())


def explain_unsendable(values: Iterable[object]) -> str:
    """Return why one of the values cannot be sent to a local worker process; empty if all can."""
    # A worker finds the main module's definitions by importing its file, which a notebook does not have.
    main_file = getattr(sys.modules["__main__"], "__file__", "")
    can_import_main = Path(main_file or "").is_file()

    for value in values:
        try:
            pickled = ForkingPickler.dumps(value)
        except Exception as error:  # The error's class depends on the value.
            return str(error)

        if not can_import_main and b"__main__" in bytes(pickled):
            return "it uses a function or class that was defined interactively"
    return ""


def is_starting_worker() -> bool:
    """Return whether this is a worker process that is still importing its parent's script."""
    return bool(getattr(current_process(), "_inheriting", False))  # multiprocessing itself checks this attribute


@contextmanager
def _open_pool(count: int) -> Iterator[ProcessPoolExecutor]:
    """Yield a pool whose running calls are interrupted if the block raises."""
    # Spawn rather than fork: JAX cannot run in a forked process, and torch may hang in one.
    context = get_context("spawn")

    if WINDOWS:
        count = min(count, _MAX_ON_WINDOWS)

    # Closing this pipe interrupts the children. os.kill(pid, SIGINT) would terminate them on Windows.
    reader, writer = context.Pipe(duplex=False)
    try:
        with (
            reader,
            writer,
            ProcessPoolExecutor(count, context, initializer=_follow_parent, initargs=(reader,)) as pool,
        ):
            try:
                yield pool
            except BaseException:
                writer.close()  # notebooks, for example, signal only the parent process
                raise
    except BrokenProcessPool:
        raise WorkerLost(
            f"one of {count} parallel simulation processes died, probably out of memory; run fewer in parallel"
        ) from None


@contextmanager
def _ignore_sigint() -> Iterator[None]:
    if current_thread() is not main_thread():  # only the main thread may set signal handlers
        yield
        return

    previous_handler = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, previous_handler)


def _follow_parent(interrupted: Connection) -> None:
    """Interrupt this child when the parent closes the pipe, and end it when the parent ends."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Windows does not inherit it

    def follow() -> None:
        with suppress(EOFError, OSError):
            interrupted.recv_bytes()
        _is_interrupted.set()

        if WINDOWS:
            signal.raise_signal(signal.SIGINT)
        else:  # directed at the main thread, so that it also ends a blocking call there
            signal.pthread_kill(main_thread().ident or 0, signal.SIGINT)

        parent = parent_process()
        if parent is not None:
            parent.join()
            os._exit(1)

    Thread(target=follow, daemon=True).start()


def _call[T, R](function: Callable[[T], R], item: T) -> R:
    """Run one call in a child, which reacts to SIGINT only during the call."""
    signal.signal(signal.SIGINT, _interrupt)
    try:
        if _is_interrupted.is_set():
            raise KeyboardInterrupt
        return function(item)
    finally:
        signal.signal(signal.SIGINT, signal.SIG_IGN)


def _interrupt(signum: int, frame: Any) -> None:
    # The same Ctrl-C may come twice: from the terminal and from the parent.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    raise KeyboardInterrupt
