"""A metric's mean and standard deviation over seeds, as a function of rounds, traffic or simulated time.

Two seeds rarely evaluate their models at the same time, or after the same number of bytes. A run's curve is therefore
read as a step function: its value at x is that of its latest evaluation up to x. The mean is taken wherever one of the
runs has an evaluation, once all of them have one. A run that has ended keeps its last value. Every point thus averages the
same runs, and the last point is the mean of the final values.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Sequence
from typing import Final, NamedTuple

from hansa.artifacts.records import RoundRecord
from hansa.artifacts.saved_run import SavedRun
from hansa.errors import ConfigError
from hansa.reporting.experiments.experiment import average

AXES: Final = ("round", "bytes", "time")
"""What a curve can be drawn against."""


class CurvePoint(NamedTuple):
    """The mean and the sample standard deviation at ``x``. Both are NaN where a run's value is not finite."""

    x: float
    mean: float
    deviation: float


def compute_mean_curve(runs: Sequence[SavedRun], metric: str, axis: str) -> list[CurvePoint]:
    """Return the mean curve of runs against one of the :data:`AXES`; empty if one of them never evaluated the metric.

    Raises:
        ConfigError: a run does not record that axis.
    """
    curves = [_trace_run(run, metric, axis) for run in runs]
    if not curves or not all(curves):
        return []

    positions = [sorted(curve) for curve in curves]
    start = max(xs[0] for xs in positions)

    points = []
    for x in sorted({x for xs in positions for x in xs if x >= start}):
        latest_values = [curve[xs[bisect_right(xs, x) - 1]] for curve, xs in zip(curves, positions, strict=True)]
        spread = average(latest_values)
        if spread is None:
            points.append(CurvePoint(x, math.nan, math.nan))
        else:
            points.append(CurvePoint(x, spread.mean, spread.deviation))
    return points


def _trace_run(run: SavedRun, metric: str, axis: str) -> dict[float, float]:
    """Return a metric's values by their position on the axis."""
    if axis == "time" and not any(record.time for record in run.records):
        raise ConfigError(
            f"no simulated time passes in {run.folder}, because its devices and links are infinitely fast; set"
            " [simulation] devices, or plot against round or bytes"
        )

    return {_locate(record, axis, run): record.metrics[metric] for record in run.records if metric in record.metrics}


def _locate(record: RoundRecord, axis: str, run: SavedRun) -> float:
    if axis == "round":
        return record.round
    if axis == "time":
        return record.time

    if run.secure_sum_emulation == "direct":
        raise ConfigError(
            f"{run.folder} emulated its secure sums, so its bytes are not those of the real protocol; plot against round,"
            " or repeat the run with emulate_secure_sums = false under [simulation]"
        )
    if record.traffic is None:
        raise ConfigError(
            f"{run.folder} does not record its bytes by round, as is the case for networked runs and secret client"
            " sampling; plot against round, and list the total as the metric 'bytes'"
        )
    return record.traffic
