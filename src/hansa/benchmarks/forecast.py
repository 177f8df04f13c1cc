"""Progress of a benchmark in a log, with an estimate of the time that remains."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, TextIO, final

from hansa.artifacts.records import RoundRecord, RunEnd, RunInfo
from hansa.reporting.units import duration

_INTERVAL_SECONDS: Final = 30.0


@final
class Forecast:
    """A tracker for consecutive runs, one per seed, which estimates from the rounds so far when the last will end.

    It prints a line after the second round, since the first may be slow, and then about twice a minute.

    Args:
        stream: where to print.
        seeds: the seeds of the runs, in their order.
    """

    def __init__(self, stream: TextIO, seeds: Sequence[int]) -> None:
        self._stream = stream
        self._seeds = seeds
        self._finished_runs = 0
        self._rounds_per_run = 0
        self._timed_rounds = 0
        self._seconds = 0.0
        self._next_line_at = 0.0
        self._last_test = ""

    def begin(self, info: RunInfo) -> None:
        """Note the length of the next run."""
        self._rounds_per_run = info.rounds or 0
        self._last_test = ""

    def round(self, record: RoundRecord) -> None:
        """Print the round, the latest test accuracy and the estimate, if a line is due."""
        if record.round == 0:
            return

        if "test_accuracy" in record.metrics:
            self._last_test = f"test accuracy {record.metrics['test_accuracy']:.4f} in round {record.round:,}"

        self._timed_rounds += 1
        self._seconds += record.seconds
        if self._timed_rounds < 2 or self._seconds < self._next_line_at:
            return
        self._next_line_at = self._seconds + _INTERVAL_SECONDS

        remaining_rounds = (len(self._seeds) - self._finished_runs) * self._rounds_per_run - record.round
        remaining_seconds = max(remaining_rounds, 0) * self._seconds / self._timed_rounds
        position = f"seed {self._seeds[self._finished_runs]}, round {record.round:,}/{self._rounds_per_run:,}"
        parts = [position, f"about {duration(remaining_seconds)} left in all", self._last_test]
        print("; ".join(part for part in parts if part), file=self._stream, flush=True)

    def end(self, end: RunEnd) -> None:
        """Count the run."""
        self._finished_runs += 1
