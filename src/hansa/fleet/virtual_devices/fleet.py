"""Runs virtual devices in a pool of threads, each at the pace that the gateway sets for it."""

from __future__ import annotations

import math
import threading
import time
from typing import Final, NamedTuple, Self, final

from hansa.config import validation
from hansa.device.events import Event, Outcome, TrainingFailed
from hansa.fleet.virtual_devices.devices import VirtualApp, VirtualDevices
from hansa.fleet.virtual_devices.schedule import Schedule

_MAX_SLEEP_SECONDS: Final = 0.05
"""The longest time before a waiting thread notices a stop, or a device that has become due earlier."""


class Count(NamedTuple):
    """How often something has happened.

    Args:
        kind, code: as in :class:`~hansa.device.events.Outcome`. A failed computation has the kind ``training``.
        times: the number of occurrences.
        message: the message of the first occurrence.
    """

    kind: str
    code: str
    times: int
    message: str


@final
class VirtualFleet:
    """Virtual devices that check in for the duration of a ``with`` block. A device that waits takes about 50 bytes.

    Args:
        app: what they run.
        n_devices: their number.
        concurrency: the number of devices that may be checking in, training or uploading at once.
        rate: the most check-ins per second of all devices together.

    Raises:
        ConfigError: a setting is invalid. When the block ends, whatever has stopped a device is raised too, such as a
            ``DataError`` for examples that do not fit the model.
    """

    def __init__(self, app: VirtualApp, n_devices: int, *, concurrency: int = 32, rate: float = math.inf) -> None:
        validation.count("devices", n_devices)
        validation.count("concurrency", concurrency)
        if rate != math.inf:
            validation.positive("rate", rate)

        self._stopped = threading.Event()
        self._devices = VirtualDevices(app, n_devices, self._stopped, self._note_step)
        self._schedule = Schedule(n_devices, rate)
        self._threads = [threading.Thread(target=self._work, daemon=True) for _ in range(min(concurrency, n_devices))]

        self._lock = threading.Lock()  # for the schedule and the counts
        self._turn = threading.Lock()  # so that only one idle thread polls the schedule
        self._start = time.monotonic()
        self._counts: dict[tuple[str, str], Count] = {}
        self._error: Exception | None = None
        self._has_seen_round = False
        self._idle_since = math.inf
        self._idle_seconds = 0.0

    def __enter__(self) -> Self:
        self._start = time.monotonic()
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join()
        if self._error is not None:
            raise self._error

    @property
    def seconds(self) -> float:
        """The time since the start."""
        return time.monotonic() - self._start

    @property
    def idle_seconds(self) -> float:
        """For how long the gateway has said that no round is open, after there was one."""
        return self._idle_seconds

    def wait(self, seconds: float) -> bool:
        """Sleep, but return True at once if an error has stopped the devices."""
        return self._stopped.wait(seconds)

    def list_counts(self) -> list[Count]:
        """Return the outcomes so far by cause."""
        with self._lock:
            return sorted(self._counts.values())

    def _work(self) -> None:
        try:
            while (device := self._wait_for_device()) is not None:
                outcome = self._devices.check_in(device)

                with self._lock:
                    self._schedule.put(device, self.seconds + outcome.retry_after)
                    self._count(outcome.kind, outcome.code, outcome.message)
                    self._follow_rounds(outcome)
        except Exception as error:
            self._error = self._error or error
            self._stopped.set()

    def _wait_for_device(self) -> int | None:
        """Return the next device once it is due; None after a stop."""
        with self._turn:
            while not self._stopped.is_set():
                with self._lock:
                    device = self._schedule.take(self.seconds)
                    remaining = self._schedule.next_time - self.seconds
                if device is not None:
                    return device

                self._stopped.wait(min(remaining, _MAX_SLEEP_SECONDS))
        return None

    def _follow_rounds(self, outcome: Outcome) -> None:
        if outcome.kind == "failed":  # it says nothing about the run
            return

        now = self.seconds
        if outcome.code != "no_round":
            self._has_seen_round = True
            self._idle_since = math.inf
        elif self._has_seen_round:
            self._idle_since = min(self._idle_since, now)
        self._idle_seconds = max(now - self._idle_since, 0.0)

    def _note_step(self, event: Event) -> None:
        if isinstance(event, TrainingFailed):
            with self._lock:
                self._count("training", "computation_failed", event.message)

    def _count(self, kind: str, code: str, message: str) -> None:
        earlier = self._counts.get((kind, code), Count(kind, code, 0, message))
        self._counts[kind, code] = earlier._replace(times=earlier.times + 1)
