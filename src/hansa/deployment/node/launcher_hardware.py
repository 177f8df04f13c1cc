"""Remembers which GPUs and threads a node's launcher gives to submitted code, so that no run waits for a probe.

A launcher may start a container or queue in a cluster, which can take longer than a small run. The node therefore probes it
in the background: at the start, after a change of the settings, and when a run has used an old or a failed result. It does
not probe at intervals, because each probe may be a job on the owner's cluster.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, final

import msgspec

from hansa.core.plurals import format_count
from hansa.deployment.bundles.review import HardwareReport
from hansa.deployment.machine.hardware import describe_hardware, probe_launcher
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.process.logs import Log
from hansa.deployment.worker.launcher_request import Hardware

MAX_AGE: Final = 3600.0
"""Seconds after which a result is probed again, once a run has used it."""


@final
@dataclass(frozen=True)
class _Result:
    """The result of one probe.

    Args:
        hardware: what it found; None if it failed.
        conditions: the settings under which it ran. The result is void once they change.
        time: when it ended, on the monotonic clock.
    """

    hardware: Hardware | None
    conditions: object
    time: float


@final
class LauncherHardware:
    """The latest probe of the node ``name`` for each of its datasets.

    A launcher's command may include a dataset's options, such as its GPU, so each dataset can get other hardware.
    """

    def __init__(self, name: str, home: Path, settings: Callable[[], NodeSettings], log: Log) -> None:
        self._name = name
        self._home = home
        self._settings = settings
        self._log = log
        self._results: dict[str, _Result] = {}  # by dataset
        self._due: dict[str, None] = {}  # the datasets to probe, as an ordered set
        self._has_work = asyncio.Event()

    def refresh(self) -> None:
        """Schedule a probe for each dataset that has no result under the present settings."""
        for data in self._settings().data:
            if self._get_result(data) is None:
                self._schedule(data)

    def describe(self, data: str, devices: Sequence[str]) -> HardwareReport:
        """Say at once what the code of a run on ``data`` gets, and how old that finding is."""
        result = self._get_result(data)
        if result is None:
            self._schedule(data)
            return HardwareReport("the node is still checking which GPUs and threads the code gets")

        age = time.monotonic() - result.time
        if result.hardware is None or age > MAX_AGE:
            self._schedule(data)

        report = describe_hardware("the code", result.hardware, self._settings().limits, devices)
        return HardwareReport(f"{report.text} (checked {_describe_age(age)} ago)", is_warning=report.is_warning)

    async def run(self) -> None:
        """Carry out the scheduled probes, one at a time, until the node stops."""
        self.refresh()
        while True:
            await self._has_work.wait()
            self._has_work.clear()

            while self._due:
                data = next(iter(self._due))
                await self._probe(data)
                del self._due[data]

            self.refresh()  # the settings may have changed during a probe

    def _schedule(self, data: str) -> None:
        settings = self._settings()
        if settings.bundles.enabled and data in settings.data:
            self._due[data] = None
            self._has_work.set()

    async def _probe(self, data: str) -> None:
        settings = self._settings()
        if not settings.bundles.enabled:
            return

        hardware = None
        try:
            findings = await probe_launcher(self._home, settings, party=self._name, data=data)
            hardware = findings.hardware
        except (OSError, msgspec.DecodeError) as error:
            self._log.warning("cannot check the launcher", data=data, reason=str(error))

        self._results[data] = _Result(hardware, _list_conditions(settings, data), time.monotonic())

    def _get_result(self, data: str) -> _Result | None:
        """Return a dataset's result, unless the settings on which it depends have changed since."""
        result = self._results.get(data)
        if result is None or result.conditions != _list_conditions(self._settings(), data):
            return None
        return result


def _list_conditions(settings: NodeSettings, data: str) -> object:
    """Return the settings that decide how the launcher starts for a dataset."""
    return settings.bundles.launcher, settings.limits, settings.data.get(data)


def _describe_age(seconds: float) -> str:
    """Return an age in its largest whole unit.

    >>> _describe_age(4.2), _describe_age(90), _describe_age(200_000)
    ('4 seconds', '1 minute', '2 days')
    """
    for unit, length in (("day", 86_400), ("hour", 3600), ("minute", 60)):
        if seconds >= length:
            return format_count(int(seconds // length), unit)
    return format_count(int(seconds), "second")
