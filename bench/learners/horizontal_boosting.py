"""horizontal/boosting: what secure aggregation adds to horizontal GBDT, in the simulator.

Three clients hold a table of 30,000 rows and 60 features, and grow trees of depth 6 on 255 bins. The figures are the CPU
time of all parties together, without evaluation: for one tree, and for the search for bin edges that precedes the first.
The baseline of both is one tree with plaintext sums. Both runs must give the same model, bit for bit.
"""

from __future__ import annotations

from statistics import median
from typing import Any, NamedTuple

import numpy as np

import hansa as hs
from bench.clock import BlockTimer
from bench.figure import Disagreement, Figure, Figures, Size
from hansa.core.params import Params
from hansa.core.protocol import Aggregation

ROWS = 30_000
COLUMNS = 60
DEPTH = 6
BINS = 255
PARTIES = 3


class Timing(NamedTuple):
    """A run's model, and its CPU seconds per tree and for everything before the first tree."""

    model: Params
    tree: float
    setup: float


def time_run(aggregation: Aggregation[Any, Any], size: Size, parties: int = PARTIES) -> Timing:
    """Train on a table of normal features, whose labels depend on half of them."""
    rng = np.random.default_rng(0)
    x = rng.normal(size=(size.of(ROWS, 300), size.of(COLUMNS, 4))).astype(np.float32)
    y = (x[:, ::2].sum(axis=1) + rng.logistic(size=len(x)) > 0).astype(np.int64)
    data = hs.data.arrays(x, y).partition(hs.data.IID(), parties=parties, test=0.0)
    protocol = hs.FederatedGBDT(
        rounds=size.of(6, 2), reveal_histograms=True, evaluation=hs.Evaluation(every=0, parties=0)
    )
    plan = hs.Plan(protocol, hs.learners.BoostedTrees(max_depth=size.of(DEPTH, 2), max_bins=BINS), aggregation)
    timer = BlockTimer(rounds=1, warm=1)
    run = hs.simulate(plan, data, trackers=[timer], progress=False).raise_if_failed()

    return Timing(run.params, timer.seconds_per_round, timer.first - timer.seconds_per_round)


def measure(size: Size) -> Figures:
    """Time alternating runs with plaintext and with secure sums.

    Raises:
        Disagreement: their models differ.
    """
    aggregations: tuple[Aggregation[Any, Any], ...] = (hs.mean(), hs.clip(1.0) | hs.secure_sum())
    plain, secure = zip(*([time_run(each, size) for each in aggregations] for _ in range(size.of(5, 1))), strict=True)
    if not secure[0].model.equals(plain[0].model):
        raise Disagreement("the trees from secure sums differ from those from plaintext sums")

    name = "horizontal/boosting"
    baseline = ("one tree with plaintext sums", median(run.tree for run in plain))

    return [
        Figure(name, median(run.tree for run in secure), "s", *baseline),
        Figure(f"{name}/bins", median(run.setup for run in secure), "s", *baseline),
    ]
