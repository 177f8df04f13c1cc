"""analytics/statistics: count, mean and standard deviation of 100 columns over 1,000 parties, against NumPy."""

from __future__ import annotations

import numpy as np

import hansa as hs
from bench.clock import time_interleaved
from bench.figure import Disagreement, Figure, Figures, Size
from hansa.analytics import Analysis, Answer, Statistics

PARTIES = 1000
COLUMNS = 100
ROWS = 20
"""``ROWS`` is per party."""


def measure(size: Size) -> Figures:
    """Time the whole query, which takes one round because the column ranges are known.

    Raises:
        Disagreement: the result differs from the pooled table's.
    """
    parties = size.of(PARTIES, 5)
    names = tuple(f"column {number}" for number in range(COLUMNS))
    x = np.random.default_rng(0).normal(50, 9, size=(parties * ROWS, COLUMNS)).astype(np.float32)
    data = hs.data.arrays(x, np.zeros(len(x), int), features=names).partition(hs.data.IID(), parties=parties, test=0.0)
    ranges = (0.0,) * COLUMNS, (100.0,) * COLUMNS
    plan = hs.Plan(Analysis(query=Statistics(names, *ranges)), aggregation=hs.mean())
    answers = list[Answer]()

    def query() -> None:
        answer = hs.simulate(plan, data, progress=False).results["server"]
        assert isinstance(answer, Answer)
        answers.append(answer)

    def pooled() -> None:
        table = x.astype(np.float64)
        table.mean(axis=0)
        table.std(axis=0, ddof=1)

    seconds = time_interleaved({"ask": query, "pooled": pooled}, size.of(5, 1))
    expected = x.astype(np.float64).std(axis=0, ddof=1)
    if not np.allclose(list(answers[0]["std"].values()), expected, rtol=1e-8):
        raise Disagreement("standard deviations differ from the pooled table's")
    return [Figure("analytics/statistics", seconds["ask"], "s", "NumPy, pooled data", seconds["pooled"])]
