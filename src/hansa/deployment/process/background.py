"""Failures of background work, which has no caller to raise them to.

:func:`report_failure` logs each one and updates its task's record. The records feed both the metric
``hansa_background_failures_total`` and ``hansa doctor``. Each is one small file in the home, because the doctor and a
gateway's HTTP server are processes of their own. It is also kept in memory, so that the metric counts on a full disk.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
import time
from collections.abc import Awaitable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Literal, TypeAlias, final, get_args

import msgspec

from hansa.core.escaping import LONGEST, printable
from hansa.core.platforms import write_atomically
from hansa.deployment.process.logs import Log, Value, to_scalar
from hansa.errors import HansaError

Task: TypeAlias = Literal[
    "audit-checkpoint",
    "catalogue",
    "certificate",
    "child-process",
    "cleanup",
    "connections",
    "device-reports",
    "health-report",
    "model-releases",
    "notifications",
    "object-store",
    "runs",
    "settings",
    "tracing",
    "other",
]
TASKS: Final[tuple[Task, ...]] = get_args(Task)

FOLDER: Final = "failures"
"""The folder of the records in a home."""


@final
class Failures(msgspec.Struct, frozen=True):
    """How often a task has failed in this home, with the POSIX time and the description of its latest failure."""

    count: int = 0
    time: float = 0.0
    text: str = ""


@dataclass
class _Recorder:
    """Where this process reports failures. Outside a daemon it has no home."""

    log: Log
    home: Path | None = None
    records: dict[Task, Failures] = field(default_factory=dict)


_recorders: Final = [_Recorder(Log("background"))]
"""A stack, of which the last recorder is in use."""
_lock: Final = threading.RLock()  # reentrant, because the garbage collector may report a task at any moment


def report_failure(task: Task, event: str, cause: BaseException | str, /, **fields: Value) -> None:
    """Report a failure to the log, the metrics and ``hansa doctor``. Any thread may call this.

    Args:
        task: the metric's label.
        event: what did not happen, such as "certificate not renewed".
        cause: the error or its description. An error that is not one of Hansa's own is logged with its traceback.
        fields: further fields for the log.
    """
    log = _recorders[-1].log
    if isinstance(cause, str | HansaError):
        log.warning(event, reason=str(cause), **fields)
    else:
        log.failed(event, cause, **fields)

    _record(task, f"{event}: {to_scalar(cause)}")


@contextlib.contextmanager
def reporting(task: Task, event: str, /, **fields: Value) -> Iterator[None]:
    """Report any error of the block with :func:`report_failure`, and continue after the block."""
    try:
        yield
    except Exception as error:
        report_failure(task, event, error, **fields)


def spawn[T](task: Task, work: Awaitable[T]) -> asyncio.Future[T]:
    """Start work whose result nobody reads, and report its error. The caller must keep the returned future.

    asyncio itself logs such an error only when the future is garbage-collected, and never once it was told to cancel.
    """

    def report_error(future: asyncio.Future[T]) -> None:
        error = None if future.cancelled() else future.exception()
        if isinstance(error, Exception):
            report_failure(task, "background task failed", error, task=task)

    future = asyncio.ensure_future(work)
    future.add_done_callback(report_error)
    return future


@contextlib.contextmanager
def recording_failures(home: Path, log: Log) -> Iterator[None]:
    """Record this process's failures in ``home`` within the context, also uncaught ones of threads, tasks and timers."""

    def report_thread(uncaught: threading.ExceptHookArgs) -> None:
        report_failure("other", "background thread failed", uncaught.exc_value or uncaught.exc_type.__name__)

    handlers = {"asyncio": _LibraryErrors("other"), "opentelemetry": _LibraryErrors("tracing")}
    for library, handler in handlers.items():
        logging.getLogger(library).addHandler(handler)
    former_hook = threading.excepthook
    threading.excepthook = report_thread
    _recorders.append(_Recorder(log, home))

    try:
        yield
    finally:
        _recorders.pop()
        threading.excepthook = former_hook
        for library, handler in handlers.items():
            logging.getLogger(library).removeHandler(handler)


def read_failures(home: Path, task: Task) -> Failures:
    """Return a task's record in a home. A missing or damaged one counts as empty, and the next failure replaces it."""
    try:
        return msgspec.json.decode((home / FOLDER / f"{task}.json").read_bytes(), type=Failures)
    except OSError, ValueError, msgspec.DecodeError:
        return Failures()


def count_failures(task: Task) -> int:
    """Return how often a task has failed, in this process and in others with the same home."""
    recorder = _recorders[-1]
    in_memory = recorder.records.get(task, Failures()).count
    on_disk = 0 if recorder.home is None else read_failures(recorder.home, task).count
    return max(in_memory, on_disk)


def _record(task: Task, text: str) -> None:
    """Add a failure that has been logged to its task's record."""
    recorder = _recorders[-1]
    with _lock:
        record = Failures(count_failures(task) + 1, time.time(), printable(text, 2 * LONGEST))
        recorder.records[task] = record
        if recorder.home is None:
            return

        with contextlib.suppress(OSError):  # the doctor finds a full or read-only disk by itself
            (recorder.home / FOLDER).mkdir(mode=0o700, exist_ok=True)
            write_atomically(recorder.home / FOLDER / f"{task}.json", msgspec.json.encode(record), private=True)


@final
class _LibraryErrors(logging.Handler):
    """Records the errors that a library catches in its own background work, and only logs."""

    def __init__(self, task: Task) -> None:
        super().__init__(logging.ERROR)
        self._task = task

    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else None
        _record(self._task, f"{record.name}: {to_scalar(error or record.getMessage())}")
