"""Delivery of a run to a remote experiment tracker, whose outage must neither stall nor fail the run.

A tracker describes its service as a :class:`Destination`, whose calls may block or raise. A :class:`Delivery` makes these
calls on a thread of its own, in order, and repeats each until it succeeds. The run only appends to a queue, and waits a
limited time at its end. The run folder has the same rounds, so ``hansa track`` can send later what is still missing then.
"""

from __future__ import annotations

import logging
import re
import secrets
import sys
import threading
import time
import warnings
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from hashlib import sha256
from http import HTTPStatus
from itertools import islice
from typing import Final, NamedTuple, Protocol, final

from hansa._installation import join_command
from hansa.artifacts.records import RoundRecord, RunEnd, RunInfo
from hansa.core.escaping import printable
from hansa.errors import LinkError, hide_url_secrets

START_TIMEOUT = 5.0
"""Seconds for which a service may delay the start of a run while its settings are checked."""
RETRY_DELAYS = (0.5, 1.0, 2.0, 5.0, 10.0)
"""Seconds before each retry; the last delay repeats."""
OUTAGE_STATUSES: Final = (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS)
"""The HTTP statuses below 500 that mean an outage rather than a mistake in the settings."""
_FINAL_ATTEMPTS: Final = 3
"""The number of failed attempts after which the end of a run stops waiting."""
_ROUNDS_PER_CALL: Final = 20
_MAX_REASON_LENGTH: Final = 400
_AUTHORIZATION: Final = re.compile(r"\b(Basic|Bearer) [\w+/=.~-]{8,}")
"""The value of the header with a request's credentials, which a server's error may quote."""
_THREAD_NAME: Final = "hansa-tracker"
_NO_FOLDER: Final = "the rest is sent only while this process lives, because the run has no folder for hansa track"


class Point(NamedTuple):
    """What a tracker logs of a round: its number, its metrics and clocks, and the Unix time at which it ended."""

    round: int
    values: dict[str, float]
    time: float

    @classmethod
    def from_record(cls, record: RoundRecord, time: float) -> Point:
        """Copy a round's values, because they may be sent much later."""
        return cls(
            record.round, {**record.metrics, "virtual_seconds": record.time, "real_seconds": record.seconds}, time
        )


class Destination(Protocol):
    """One run in a tracking service. A call that raised is repeated, and must then log nothing twice."""

    def open(self) -> None:
        """Create the run in the service, or find it there."""
        ...

    def log(self, points: Sequence[Point]) -> None:
        """Log the points that the service does not have yet."""
        ...

    def close(self, end: RunEnd) -> None:
        """Log how the run ended."""
        ...


class Service(NamedTuple):
    """What the delivery must know of a tracking service.

    Args:
        name: its name and address for messages, without credentials.
        options: the options of ``hansa track`` that select it.
        timeout: the seconds after which a call counts as unanswered.
        secrets: texts that no message may contain.
        hint: what else ``hansa track`` needs; empty or beginning with a comma.
    """

    name: str
    options: Sequence[str]
    timeout: float
    secrets: Sequence[str] = ()
    hint: str = ""

    def describe(self, error: BaseException) -> str:
        """Return an error as one line without secrets. Libraries quote URLs, and servers may quote credentials."""
        text = str(error).strip() or type(error).__name__
        first_line = mask(text, self.secrets).split("\n", 1)[0]
        return printable(first_line, _MAX_REASON_LENGTH)


def mask(text: str, hidden: Iterable[str]) -> str:
    """Return a text without the ``hidden`` ones, and without the credentials of any URL or request."""
    for secret in sorted(filter(None, hidden), key=len, reverse=True):
        text = text.replace(secret, "***")
    return hide_url_secrets(_AUTHORIZATION.sub(r"\1 ***", text))


def is_certificate_error(error: Exception) -> bool:
    """Return whether a server's TLS certificate is not trusted. Libraries keep only the text of that error."""
    return "CERTIFICATE_VERIFY_FAILED" in str(error)


def identify_run(info: RunInfo) -> str:
    """Return the ID by which a service recognizes a run that it has a part of. The run folder determines it."""
    if info.run_id:
        return info.run_id
    if not info.began:
        return secrets.token_hex(8)
    return sha256(f"{info.digest} {float(info.began)!r}".encode()).hexdigest()[:16]


def list_totals(end: RunEnd) -> dict[str, float]:
    """Return a run's traffic and baselines as named values."""
    totals: dict[str, float] = {}
    for kind, counts in end.traffic.items():
        totals |= {f"traffic/{kind}/{unit}": count for unit, count in counts.items()}
    for name, metrics in end.baselines.items():
        totals |= {f"baseline/{name}/{metric}": value for metric, value in metrics.items()}
    return totals


def is_tracker_thread() -> bool:
    """Return whether the current thread is one that calls a tracking service."""
    return threading.current_thread().name == _THREAD_NAME


def _is_from_other_thread(record: logging.LogRecord) -> bool:
    return record.threadName != _THREAD_NAME


def drop_library_logs(loggers: Iterable[str]) -> None:
    """Drop what these loggers record during calls to a tracking service, because they quote URLs with their secrets."""
    for name in loggers:
        logging.getLogger(name).addFilter(_is_from_other_thread)


def try_call(function: Callable[[], object], timeout: float | None) -> Exception | None:
    """Call a service on a thread that may hang, and return its error; None if it succeeded or has not answered in time."""
    errors: list[Exception] = []

    def call() -> None:
        try:
            function()
        except Exception as error:
            errors.append(error)

    thread = threading.Thread(target=call, name=_THREAD_NAME, daemon=True)
    thread.start()
    thread.join(timeout)
    return errors[0] if errors else None


def send_now(service: Service, destination: Destination, points: Sequence[Point], end: RunEnd) -> None:
    """Send a whole run and wait for it, without retries.

    Raises:
        LinkError: the service failed.
    """

    def send() -> None:
        destination.open()
        for start in range(0, len(points), _ROUNDS_PER_CALL):
            destination.log(points[start : start + _ROUNDS_PER_CALL])
        destination.close(end)

    error = try_call(send, timeout=None)
    if error is not None:
        raise LinkError(f"{service.name} did not take the run: {service.describe(error)}")


@final
class LocalDelivery:
    """The counterpart of :class:`Delivery` for a tracker that writes to this machine: it calls the destination at once."""

    def __init__(self, destination: Destination) -> None:
        self._destination = destination
        destination.open()

    def add(self, point: Point) -> None:
        """Log a round."""
        self._destination.log([point])

    def finish(self, end: RunEnd) -> None:
        """Log the run's end."""
        self._destination.close(end)


@final
class Delivery:
    """Sends one run to a remote service in the background.

    *Guarantees*: no method raises an error of the service. :meth:`add` never waits, and :meth:`finish` waits only while the
    service makes progress. Rounds arrive in order. The user is warned of the first outage only.

    Args:
        service: describes the service.
        destination: the run there, which is opened at once.
        info: the run.
    """

    def __init__(self, service: Service, destination: Destination, info: RunInfo) -> None:
        self._service = service
        self._destination = destination
        self._remedy = _describe_remedy(service, info)
        self._has_warned = False

        # The condition guards the fields below, and signals each change of them.
        self._changed = threading.Condition()
        self._queue: deque[Point] = deque()  # a point leaves it when the service has confirmed it
        self._end: RunEnd | None = None
        self._is_open = False
        self._is_complete = False
        self._is_abandoned = False
        self._call_began: float | None = None  # the monotonic time of the call in progress
        self._progress_time = 0.0  # the monotonic time of the last successful call, or of the run's end
        self._failures = 0  # the failed calls since then
        self._error: Exception | None = None  # the first one, even if a retry has succeeded

        threading.Thread(target=self._run, name=_THREAD_NAME, daemon=True).start()

    def wait_until_open(self) -> Exception | None:
        """Wait briefly for the first attempt to open the run, and return its error, if there is one by then."""
        with self._changed:
            self._changed.wait_for(lambda: self._is_open or self._error is not None, START_TIMEOUT)
            return self._error

    def add(self, point: Point) -> None:
        """Queue a round."""
        with self._changed:
            self._queue.append(point)
            self._changed.notify_all()
            is_hanging = self._call_began is not None and time.monotonic() - self._call_began > self._service.timeout

        if is_hanging or self._error is not None:
            self._warn_once()

    def finish(self, end: RunEnd) -> None:
        """Queue the run's end, and wait until everything is sent or the service has proved unavailable."""
        with self._changed:
            self._end = end
            self._note_progress()
            while not self._is_complete and self._failures < _FINAL_ATTEMPTS:
                remaining = self._progress_time + self._service.timeout - time.monotonic()
                if remaining <= 0:
                    break
                self._changed.wait(remaining)

            # A run that can be sent later is left to that command, because two senders could log a round twice.
            is_complete = self._is_complete
            if self._remedy:
                self.abandon()

        if self._has_warned and not is_complete:
            _show(f"{self._service.name} still lacks a part of this run; {self._remedy or _NO_FOLDER}")
        elif self._error is not None or not is_complete:
            self._warn_once()

    def abandon(self) -> None:
        """Make no further call."""
        with self._changed:
            self._is_abandoned = True
            self._changed.notify_all()

    def _warn_once(self) -> None:
        """Warn of the outage. The run's thread does this, because warning filters are not thread-safe."""
        if self._has_warned:
            return
        self._has_warned = True

        reason = "it does not answer" if self._error is None else self._service.describe(self._error)
        if self._is_complete:
            outlook = "It has since received the whole run"
        elif self._end is None:
            outlook = f"Missed rounds are sent when it returns; if the run ends first, {self._remedy or _NO_FOLDER}"
        else:
            outlook = f"It lacks a part of the run; {self._remedy or _NO_FOLDER}"

        message = f"{self._service.name} had an outage, which does not affect the run ({reason}). {outlook}"
        try:
            warnings.warn(message, stacklevel=4)
        except UserWarning:  # a filter turns warnings into errors, which would fail the run after all
            _show(f"warning: {message}")

    def _run(self) -> None:
        """Make the calls in order, until the run is complete or abandoned."""
        while True:
            with self._changed:
                self._changed.wait_for(self._has_work)
                if self._is_complete or self._is_abandoned:
                    return
                self._call_began = time.monotonic()

            try:
                self._send_next()
            except Exception as error:  # the libraries raise whatever their transports and stores raise
                self._pause_after(error)

    def _has_work(self) -> bool:
        return self._is_abandoned or not self._is_open or bool(self._queue) or self._end is not None

    def _send_next(self) -> None:
        """Make the next call, and note its success."""
        with self._changed:
            points = list(islice(self._queue, _ROUNDS_PER_CALL))
            end = self._end

        is_complete = False
        if not self._is_open:
            points = []
            self._destination.open()
        elif points:
            self._destination.log(points)
        elif end is not None:
            self._destination.close(end)
            is_complete = True

        with self._changed:
            for _ in points:
                self._queue.popleft()
            self._is_open = True
            self._is_complete = is_complete
            self._call_began = None
            self._note_progress()

    def _note_progress(self) -> None:
        self._progress_time = time.monotonic()
        self._failures = 0
        self._changed.notify_all()

    def _pause_after(self, error: Exception) -> None:
        """Note a failed call, and wait for the retry. The run's end resets the count of failures, which ends the wait."""
        with self._changed:
            delay = RETRY_DELAYS[min(self._failures, len(RETRY_DELAYS) - 1)]
            self._error = self._error or error
            self._failures += 1
            self._call_began = None
            self._changed.notify_all()
            self._changed.wait_for(lambda: self._is_abandoned or not self._failures, delay)


def _describe_remedy(service: Service, info: RunInfo) -> str:
    """Return how to send the missing part of a run later; empty for a simulation without a folder."""
    if info.folder:
        command = join_command(["hansa", "track", info.folder, *service.options])
        return f"send the rest later{service.hint}: {command}"
    if info.run_id:
        command = join_command(["hansa", "track", "FOLDER", *service.options])
        return f"send the rest later from the fetched run's folder{service.hint}: {command}"
    return ""


def _show(text: str) -> None:
    sys.stderr.write(f"{text}\n")
    sys.stderr.flush()
