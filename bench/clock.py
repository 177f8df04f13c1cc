"""Interleaved timing, so that drift in the machine's speed affects Hansa and its baseline alike.

A figure is the median over blocks of consecutive rounds. Single-process suites use CPU time, which approximates the
wall time of an idle machine and counts every thread. Multi-process suites use wall time.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from statistics import median
from time import process_time
from unittest.mock import patch

from hansa.artifacts.records import RoundRecord, RunEnd, RunInfo
from hansa.crypto.parallel import CORES_VARIABLE


class BlockTimer:
    """A tracker that times a simulation in blocks, and runs a callback between them.

    Args:
        rounds: rounds per block.
        warm: warm-up rounds, excluded because they build, compile or fork.
        between: called after each block, outside the timing.
        clock: the time source.
    """

    def __init__(
        self,
        rounds: int,
        warm: int,
        between: Callable[[], None] | None = None,
        clock: Callable[[], float] = process_time,
    ) -> None:
        self.rounds = rounds
        self.warm = warm
        self.between = between
        self.clock = clock
        self.seconds: list[float] = []
        self.first = 0.0
        self._run_start = self._block_start = clock()

    def begin(self, info: RunInfo) -> None:
        """Record the time at which the run begins."""
        self._run_start = self.clock()

    def round(self, record: RoundRecord) -> None:
        """Record the time of a block that this round completes."""
        now = self.clock()
        done = record.round - self.warm
        if done < 0:
            return

        if done == 0:
            self.first = now - self._run_start
        elif done % self.rounds:
            return
        else:
            self.seconds.append((now - self._block_start) / self.rounds)

        if self.between is not None:
            self.between()

        self._block_start = self.clock()

    def end(self, end: RunEnd) -> None:
        """Do nothing; the last block has already ended."""

    @property
    def seconds_per_round(self) -> float:
        """The median time per round, in seconds."""
        return median(self.seconds)


def time_interleaved(
    functions: Mapping[str, Callable[[], object]], repeats: int, clock: Callable[[], float] = process_time
) -> dict[str, float]:
    """Call the functions alternately and return each one's median time, excluding one warm-up call."""
    seconds: dict[str, list[float]] = {name: [] for name in functions}

    # The CPU clock does not count the children that cryptography forks.
    with patch.dict(os.environ, {CORES_VARIABLE: "1"} if clock is process_time else {}):
        for repeat in range(repeats + 1):
            for name, call in functions.items():
                start = clock()
                call()
                if repeat:
                    seconds[name].append(clock() - start)

    return {name: median(values) for name, values in seconds.items()}
