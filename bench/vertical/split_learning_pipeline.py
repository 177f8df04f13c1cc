"""vertical/split_learning: pipelined split learning over slow links, against waiting for each gradient.

Times are virtual: each message takes 50 ms, and computation is free.
"""

from __future__ import annotations

import hansa as hs
from bench.figure import Figure, Figures, Size
from bench.quality.split_attacks import EPOCHS, digits
from bench.quality.split_learning import SMALL_NETWORK
from hansa.simulation import Device, Devices
from hansa.vertical import SplitLearning

SLOW = Devices(kinds=((1.0, Device(latency=0.025)),))


def train(depth: int, size: Size) -> tuple[float, float]:
    """Return the virtual training time and the test AUC at a pipeline depth."""
    protocol = SplitLearning(epochs=size.of(EPOCHS, 1), pipeline_depth=depth, **SMALL_NETWORK)
    run = hs.simulate(hs.Plan(protocol), digits(100 if size.quick else None)[0], devices=SLOW)
    return run.time, run.metrics["test_roc_auc"]


def measure(size: Size) -> Figures:
    """Measure time and AUC at pipeline depths 1 and 3."""
    (baseline_seconds, baseline_auc), depth_1, depth_3 = (train(depth, size) for depth in (0, 1, 3))
    reference = "no pipelining"

    return [
        Figure("vertical/split_learning", depth_1[0], "s", reference, baseline_seconds),
        Figure("vertical/split_learning/three", depth_3[0], "s", reference, baseline_seconds),
        Figure("vertical/split_learning/model", depth_1[1], "AUC", reference, baseline_auc),
        Figure("vertical/split_learning/three/model", depth_3[1], "AUC", reference, baseline_auc),
    ]
