"""aggregation/robust: Byzantine-robust rules against ``mean()`` on 50 updates of a million float32 values.

All rules receive and validate messages, and return a verdict on each client. The first row is the recommended
pipeline, NNM with a trimmed mean. Rows under ``/20`` have 20 updates. The last is the recommended pipeline's extra
memory for 100 updates.
"""

from __future__ import annotations

import tracemalloc
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import numpy as np

import hansa as hs
from bench.clock import time_interleaved
from bench.figure import Figure, Figures, Size
from bench.protection.averaging import run_aggregator
from hansa.aggregation import Contribution
from hansa.core.protocol import Aggregation
from hansa.core.tensor import Tensor
from hansa.core.threads import limit_threads

UPDATES = 50
LENGTH = 1_000_000
FAULTY = 10

RULES: Final[Mapping[str, Aggregation[Any, Any]]] = {
    "aggregation/robust": hs.nnm(FAULTY) | hs.trimmed_mean(FAULTY),
    "aggregation/robust/nnm": hs.nnm(FAULTY) | hs.geometric_median(),
    "aggregation/robust/krum": hs.krum(FAULTY),
    "aggregation/robust/multi_krum": hs.multi_krum(FAULTY),
    "aggregation/robust/geometric_median": hs.geometric_median(),
    "aggregation/robust/trimmed_mean": hs.trimmed_mean(FAULTY),
    "aggregation/robust/median": hs.median(),
    "aggregation/robust/meamed": hs.meamed(FAULTY),
    "aggregation/robust/bulyan": hs.bulyan(FAULTY),
    "aggregation/robust/dnc": hs.dnc(FAULTY),
    "aggregation/robust/caf": hs.caf(FAULTY),
    "aggregation/robust/centered_clip": hs.centered_clip(100.0),
    "aggregation/robust/norm_bound": hs.norm_bound(),
    "aggregation/robust/flame": hs.flame(),
    "aggregation/robust/foolsgold": hs.foolsgold(),
    "aggregation/robust/fltrust": hs.fltrust("client-0"),
}


SMALL: Final[Mapping[str, Aggregation[Any, Any]]] = {
    "aggregation/robust/20/krum": hs.krum(4),
    "aggregation/robust/20/nnm": hs.nnm(4) | hs.geometric_median(),
    "aggregation/robust/20/trimmed_mean": hs.trimmed_mean(4),
    "aggregation/robust/20/median": hs.median(),
    "aggregation/robust/20/geometric_median": hs.geometric_median(),
}


def measure(size: Size) -> Figures:
    """Time each rule, interleaved with the mean."""
    length = size.of(LENGTH, 1000)
    repeats = size.of(5, 1)
    updates = random_updates(100, length)
    with limit_threads(1):
        large, small = (
            compare_with_mean(rules, updates[:count], length, repeats)
            for rules, count in ((RULES, UPDATES), (SMALL, 20))
        )
        return [*large, *small, measure_memory(updates, length)]


def random_updates(count: int, length: int) -> Sequence[Contribution]:
    """Return random updates as messages."""
    rng = np.random.default_rng(0)
    return [Contribution(1, Tensor(rng.standard_normal(length, dtype=np.float32)), 18.0, {}) for _ in range(count)]


def compare_with_mean(
    rules: Mapping[str, Aggregation[Any, Any]], updates: Sequence[Contribution], length: int, repeats: int
) -> Figures:
    """Measure some rules and the mean over the same updates."""
    sides: dict[str, Callable[[], object]] = {
        name: partial(run_aggregator, rule, updates, length) for name, rule in {"mean": hs.mean(), **rules}.items()
    }
    seconds = time_interleaved(sides, repeats)
    return [Figure(name, 1e3 * seconds[name], "ms", "mean()", 1e3 * seconds["mean"]) for name in rules]


def measure_memory(updates: Sequence[Contribution], length: int) -> Figure:
    """Measure the recommended pipeline's peak allocation against the size of the updates."""
    faulty = len(updates) // 5
    tracemalloc.start()
    run_aggregator(hs.nnm(faulty) | hs.trimmed_mean(faulty), updates, length)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()

    return Figure("aggregation/robust/memory", peak / 1e6, "MB", "size of the updates", 4 * length * len(updates) / 1e6)
