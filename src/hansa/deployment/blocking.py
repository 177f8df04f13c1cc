"""Blocking calls into coroutines, also from a thread that already runs an event loop, such as a notebook's.

The coroutines run on a background thread. Concurrent and nested calls share its loop, because gRPC's completion
queue wakes every loop that uses it; the thread ends with the last call, so that the process can fork afterwards.
"""

from __future__ import annotations

import asyncio
import contextlib
import queue
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from functools import partial
from typing import Any, Final, TypeVar, final

T = TypeVar("T")

_POLL_INTERVAL: Final = 0.2
"""Seconds between wake-ups of the waiting thread. A signal that another thread received interrupts it only then."""


@final
class _SharedLoop:
    """An event loop on a background thread, which runs while it has users."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._users = 0
        self._loop: asyncio.AbstractEventLoop
        self._thread: threading.Thread

    @contextlib.contextmanager
    def use(self) -> Iterator[asyncio.AbstractEventLoop]:
        """Yield the running loop."""
        with self._lock:
            if not self._users:
                self._loop = asyncio.new_event_loop()
                self._thread = threading.Thread(target=_serve, args=(self._loop,), name="hansa client", daemon=True)
                self._thread.start()
            self._users += 1
        try:
            yield self._loop
        finally:
            with self._lock:
                self._users -= 1
                if not self._users:
                    self._loop.call_soon_threadsafe(self._loop.stop)
                    self._thread.join()


def _serve(loop: asyncio.AbstractEventLoop) -> None:
    """Run a loop until it is stopped. On exit, the runner cancels and awaits the remaining tasks, and closes the loop."""
    with asyncio.Runner(loop_factory=lambda: loop):
        loop.run_forever()


_SHARED: Final = _SharedLoop()


def keep_loop_running() -> contextlib.AbstractContextManager[asyncio.AbstractEventLoop]:
    """Return a context in which all blocking calls run on the same event loop, which it yields."""
    return _SHARED.use()


@final
class BlockingCall:
    """One coroutine, whose callbacks run on the thread that waits for it."""

    def __init__(self) -> None:
        self._callbacks: queue.SimpleQueue[Callable[[], object]] = queue.SimpleQueue()

    def relay(self, callback: Callable[[T], object]) -> Callable[[T], None]:
        """Return a function for the coroutine that queues ``callback`` for the waiting thread."""
        return lambda argument: self._callbacks.put(partial(callback, argument))

    def run(self, coroutine: Coroutine[Any, Any, T], timeout: float | None = None) -> T:
        """Return the coroutine's result. An interrupt, a timeout or an error in a callback cancels the coroutine.

        Raises:
            TimeoutError: it has not finished after ``timeout`` seconds.
        """
        deadline = None if timeout is None else time.monotonic() + timeout
        with _SHARED.use() as loop:
            future = asyncio.run_coroutine_threadsafe(coroutine, loop)
            # An empty callback wakes the waiting thread as soon as the coroutine ends.
            future.add_done_callback(lambda _: self._callbacks.put(lambda: None))

            try:
                # Callbacks that are still queued when the coroutine ends are run too.
                while not (future.done() and self._callbacks.empty()):
                    remaining = _POLL_INTERVAL if deadline is None else deadline - time.monotonic()
                    if remaining <= 0 and not future.done():
                        raise TimeoutError(f"timed out after {timeout:g} s")
                    try:
                        callback = self._callbacks.get(timeout=max(0.0, min(remaining, _POLL_INTERVAL)))
                    except queue.Empty:
                        continue
                    callback()
                return future.result()
            finally:
                future.cancel()


def run_blocking[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Like :func:`asyncio.run`, but callable while this thread runs an event loop."""
    return BlockingCall().run(coroutine)
