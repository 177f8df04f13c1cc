"""Wall-clock timing of rounds on a device that works asynchronously."""

from __future__ import annotations

from time import perf_counter
from typing import Any
from unittest.mock import patch

import torch

import hansa as hs
from hansa.artifacts.records import RoundRecord, RunEnd, RunInfo
from hansa.data import FederatedData
from hansa.learners.torch.engines import module_cache
from hansa.learners.torch.model.module import LRUCache


def find_device() -> torch.device:
    """Return the GPU, or the CPU if there is none."""
    return torch.device("cuda" if torch.cuda.is_available() else "cpu")


class RoundClock:
    """Times consecutive rounds from its creation on, so the first round includes all setup. It is also a tracker.

    Attributes:
        seconds: the duration of each round.
    """

    def __init__(self) -> None:
        self.seconds: list[float] = []
        self._round_start = _read_when_idle()

    def end_round(self) -> None:
        """Record a round, once the device has finished its work."""
        now = _read_when_idle()
        self.seconds.append(now - self._round_start)
        self._round_start = now

    def begin(self, info: RunInfo) -> None:
        """Do nothing; the clock is already running."""

    def round(self, record: RoundRecord) -> None:
        """Record a round of a simulation. Round 0 is only the initial model."""
        if record.round > 0:
            self.end_round()

    def end(self, end: RunEnd) -> None:
        """Do nothing; the last round has already ended."""


def time_simulation(plan: hs.Plan, data: FederatedData | None = None, **settings: Any) -> list[float]:
    """Simulate a plan, and return the seconds of each round; ``settings`` go to ``hs.simulate``."""
    # A module that an earlier run has left in the cache would shorten the first round, and hide its memory.
    with patch.object(module_cache, "_MODULES", LRUCache()):
        clock = RoundClock()
        hs.simulate(plan, data, trackers=[clock], progress=False, **settings)

    return clock.seconds


def _read_when_idle() -> float:
    if torch.cuda.is_initialized():
        torch.cuda.synchronize()
    return perf_counter()
