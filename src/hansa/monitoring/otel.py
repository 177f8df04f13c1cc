"""OpenTelemetry tracing of a simulated run, with one trace per round."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from typing import final

from hansa.artifacts.records import RoundRecord, RunEnd, RunInfo
from hansa.monitoring.spans import DEFAULT_ENDPOINT as DEFAULT_ENDPOINT  # noqa: PLC0414
from hansa.monitoring.spans import Span, SpanExporter, read_endpoint, trace_of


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
        self._last = 0
        self._batches: list[tuple[str, int, int, int]] = []

    def begin(self, info: RunInfo) -> None:
        """Assign a run id from the plan digest and the start time."""
        self._last = self._clock()
        self._run = f"{info.digest[:16]}-{self._last}"

    def batch(self, name: str, parties: int, start: int, end: int) -> None:
        """Record a compute batch, merging consecutive batches of the same function into one span."""
        if self._batches and self._batches[-1][0] == name:
            _, before, start, _ = self._batches.pop()
            parties += before
        self._batches.append((name, parties, start, end))

    def round(self, record: RoundRecord) -> None:
        """Send the spans of a round."""
        now = self._clock()
        trace = trace_of(self._run, 1, record.round)
        attributes: dict[str, str | float] = {"hansa.run": self._run, "hansa.round": record.round}
        for number, (name, parties, start, end) in enumerate(self._batches):
            self._exporter.add(
                Span(
                    trace=trace,
                    path=(str(number),),
                    name=name,
                    start=start,
                    end=end,
                    attributes={**attributes, "hansa.count": parties},
                )
            )

        self._exporter.add(
            Span(
                trace=trace,
                path=(),
                name="round",
                start=self._last,
                end=now,
                attributes={**attributes, "hansa.virtual_seconds": record.time},
            )
        )
        self._last = now
        self._batches = []

    def end(self, end: RunEnd) -> None:
        """Flush the remaining spans."""
        self._exporter.close()
