"""OpenTelemetry tracing of a simulated run, with one trace per round."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from typing import NamedTuple, final

from hansa.artifacts.records import RoundRecord, RunEnd, RunInfo
from hansa.monitoring.spans import Span, SpanExporter, read_endpoint, trace_of


class _Batch(NamedTuple):
    """A function that a number of parties computed between two Unix times in nanoseconds."""

    name: str
    parties: int
    start: int
    end: int


@final
class OpenTelemetry:
    """A tracker that exports each round as a trace, with a span for each function that the parties computed.

    Time outside these spans is messaging and aggregation. Spans use wall-clock time.

    Args:
        address: the collector's endpoint; defaults to ``OTEL_EXPORTER_OTLP_TRACES_ENDPOINT``, then to ``v1/traces``
            under ``OTEL_EXPORTER_OTLP_ENDPOINT`` or :data:`DEFAULT_ENDPOINT`.
        clock: returns the Unix time in nanoseconds.

    Raises:
        MissingExtra: the OpenTelemetry SDK is not installed.
        ConfigError: the address is invalid.
    """

    def __init__(self, address: str | None = None, clock: Callable[[], int] = time.time_ns) -> None:
        self._exporter = SpanExporter(address or read_endpoint(os.environ), "hansa-simulation", exact=not address)
        self._clock = clock
        self._run = ""
        self._round_start = 0
        self._batches: list[_Batch] = []

    def begin(self, info: RunInfo) -> None:
        """Assign a run id from the plan digest and the start time."""
        self._round_start = self._clock()
        self._run = f"{info.digest[:16]}-{self._round_start}"

    def batch(self, name: str, parties: int, start: int, end: int) -> None:
        """Record a compute batch, merging consecutive batches of the same function into one span."""
        if self._batches and self._batches[-1].name == name:
            previous = self._batches.pop()
            parties += previous.parties
            start = previous.start
        self._batches.append(_Batch(name, parties, start, end))

    def round(self, record: RoundRecord) -> None:
        """Send the spans of a round."""
        now = self._clock()
        trace = trace_of(self._run, 1, record.round)
        attributes: dict[str, str | float] = {"hansa.run": self._run, "hansa.round": record.round}

        for number, batch in enumerate(self._batches):
            batch_span = Span(
                trace=trace,
                path=(str(number),),
                name=batch.name,
                start=batch.start,
                end=batch.end,
                attributes={**attributes, "hansa.count": batch.parties},
            )
            self._exporter.add(batch_span)

        round_span = Span(
            trace=trace,
            path=(),
            name="round",
            start=self._round_start,
            end=now,
            attributes={**attributes, "hansa.virtual_seconds": record.time},
        )
        self._exporter.add(round_span)

        self._round_start = now
        self._batches = []

    def end(self, end: RunEnd) -> None:
        """Flush the remaining spans."""
        self._exporter.close()
