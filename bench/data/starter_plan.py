"""data/starter: the CPU time of ``hs.starter_plan`` on three sites' CSV files, against reading them with pandas.

One set of files is wide, and the other has a text that identifies each row. Neither side's time includes its imports.
"""

from __future__ import annotations

import tempfile
from pathlib import Path

import numpy as np
import pandas as pd

import hansa as hs
from bench.clock import time_interleaved
from bench.figure import Disagreement, Figure, Figures, Size

SITES = 3


def measure(size: Size) -> Figures:
    """Measure both shapes of table.

    Raises:
        Disagreement: the plan has other features than the table's measurements.
    """
    rng = np.random.default_rng(0)
    wide = [_draw_measurements(rng, 100, size.of(20_000, 20)) for _ in range(SITES)]

    long = [_draw_measurements(rng, size.of(1_000_000, 600) // SITES, 3) for _ in range(SITES)]
    for frame in long:
        frame["record"] = [f"R{number:012x}" for number in rng.integers(0, 2**47, len(frame))]

    return [_compare("data/starter/wide", wide), _compare("data/starter/identifiers", long)]


def _draw_measurements(rng: np.random.Generator, rows: int, columns: int) -> pd.DataFrame:
    frame = pd.DataFrame(rng.normal(size=(rows, columns)).round(3)).add_prefix("x")
    frame["outcome"] = rng.integers(0, 2, rows)
    return frame


def _compare(name: str, frames: list[pd.DataFrame]) -> Figure:
    measurements = [column for column in frames[0] if column.startswith("x")]
    with tempfile.TemporaryDirectory() as folder:
        paths = [Path(folder, f"site{index}.csv") for index in range(SITES)]
        for frame, path in zip(frames, paths, strict=True):
            frame.to_csv(path, index=False)

        def draft() -> None:
            plan = hs.starter_plan(f"{folder}/*.csv", "outcome")
            if list(plan.features) != measurements:
                raise Disagreement(f"{name}: the plan's features are not the table's measurements")

        seconds = time_interleaved({"hansa": draft, "pandas": lambda: list(map(pd.read_csv, paths))}, repeats=1)
    return Figure(name, seconds["hansa"], "s", "pandas.read_csv", seconds["pandas"])
