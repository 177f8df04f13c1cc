"""Summaries of runs for a table: settings, last and extreme metrics, and running time.

A run's events are read once, a page at a time so that other callers are served in between; later requests read only
the new ones.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final, final

import msgspec

from hansa.deployment.hub.reports.facts import list_datasets
from hansa.deployment.store import Record, RunTable
from hansa.deployment.wire import packets
from hansa.deployment.wire.api import Event
from hansa.deployment.wire.summaries import RunSummaries, RunSummary, SummarizeRuns
from hansa.deployment.wire.timeline import Timeline

_CACHED_RUNS: Final = 4096
_MAX_SECONDS: Final = 2.0
"""The time after which a response covers no further run, far below the client's timeout."""
_MAX_SETTINGS_BYTES: Final = 1 << 16
_MAX_NAME_CHARS: Final = 100
"""Longer metric names are left out, so that one summary always fits in a packet."""
_MAX_RESPONSE_BYTES: Final = packets.MAX_PACKET // 2


@dataclass
class _Tally:
    """What a run's events up to the number ``after`` amount to. ``metrics`` has each one's last, lowest and highest value."""

    after: int = 0
    timeline: Timeline = field(default_factory=Timeline)
    metrics: dict[str, tuple[float, float, float]] = field(default_factory=dict)

    def add(self, event: Event) -> None:
        """Count the run's next event. Only the record of a round has metrics."""
        record = self.timeline.add(event)
        self.after = event.number
        if record is None:
            return

        for name, value in record.metrics.items():
            if len(name) > _MAX_NAME_CHARS:
                continue
            _, low, high = self.metrics.get(name, (value, math.inf, -math.inf))
            if math.isfinite(value):
                low = min(low, value)
                high = max(high, value)
            self.metrics[name] = (value, low, high)


@final
class Summaries:
    """Answers requests for summaries.

    Args:
        table: the hub's runs.
        clock: returns the POSIX time.
    """

    def __init__(self, table: RunTable, clock: Callable[[], float]) -> None:
        self._table = table
        self._clock = clock
        # This returns the same tally for a run every time, or an empty one if the cache has evicted it.
        self._get_tally = lru_cache(_CACHED_RUNS)(lambda _run: _Tally())

    async def answer(
        self, request: SummarizeRuns, may_see: Callable[[Record], bool], is_hidden: Callable[[str], bool]
    ) -> RunSummaries:
        """Summarize those of the requested runs whose metrics the caller may see.

        The response is limited in size and in time. It says how many of the requested runs it covers, so that the caller
        can ask again for the rest. A run that ``is_hidden`` until its release is summarized without metrics.
        """
        summaries = list[RunSummary]()
        size = 0
        covered = 0
        start = time.monotonic()
        for run in request.runs:
            record = self._table.get(run)
            if record is not None and may_see(record):
                summary = await self._summarize(record)
                if is_hidden(run):
                    summary = msgspec.structs.replace(summary, metrics={})
                size += len(msgspec.msgpack.encode(summary))
                if summaries and size > _MAX_RESPONSE_BYTES:
                    break
                summaries.append(summary)

            covered += 1
            if time.monotonic() - start > _MAX_SECONDS:
                break

        return RunSummaries(tuple(summaries), covered)

    async def _summarize(self, record: Record) -> RunSummary:
        """Bring a run's tally up to date with its new events, and return its summary."""
        tally = self._get_tally(record.run)
        statement = record.described.statement

        while events := self._table.events(record.run, tally.after):
            for event in events:
                tally.add(event)
            await asyncio.sleep(0)

        seconds = None
        if tally.timeline.began is not None:
            seconds = tally.timeline.measure_seconds(record.ended or self._clock())

        settings = msgspec.json.encode({} if statement is None else statement.settings)
        return RunSummary(
            run=record.run,
            settings=settings if len(settings) <= _MAX_SETTINGS_BYTES else b"{}",
            datasets=tuple(dict.fromkeys(list_datasets(record).values())),
            metrics=dict(tally.metrics),
            seconds=seconds,
            epsilon=statement.dp[0].epsilon if statement is not None and statement.dp else None,
        )
