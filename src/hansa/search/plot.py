"""Plot a hyperparameter search: the objective by trial number and against each numeric hyperparameter."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any, Final

from hansa.learners.metric_distribution import smaller_is_better
from hansa.reporting import svg_charts
from hansa.reporting.svg_charts import Series
from hansa.search.space import Range
from hansa.search.trial import Trial

MAX_CHARTED_SETTINGS: Final = 3
"""The maximum number of hyperparameters that get a chart."""


def plot_search(trials: Sequence[Trial], metric: str, space: Mapping[str, Range | tuple[Any, ...]]) -> str:
    """Render the search's charts as a standalone SVG document.

    >>> from hansa.search import Trial
    >>> trials = [Trial(number, {"rate": 0.1**number}, "complete", 0.1 * number) for number in (1, 2, 3)]
    >>> plot_search(trials, "test_accuracy", {"rate": Range(0.001, 0.1, log=True)}).count("<circle")
    6

    Args:
        trials: the search's trials; only completed ones with a value are plotted.
        metric: the objective metric.
        space: the search space, by setting.
    """
    completed = [(trial, trial.value) for trial in trials if trial.state == "complete" and trial.value is not None]
    name = metric.replace("_", " ")
    best = accumulate((value for _, value in completed), min if smaller_is_better(metric) else max)

    steps = [(trial.number, value) for (trial, _), value in zip(completed, best, strict=True)]
    order = [_scatter("trial", [(trial.number, value) for trial, value in completed]), Series("best so far", steps)]
    charts = [svg_charts.lines(name, order, "trial", whole=True)]
    for setting, values in space.items():
        log = isinstance(values, Range) and values.log
        samples = [(trial.settings[setting], value) for trial, value in completed]
        if len(charts) <= MAX_CHARTED_SETTINGS and samples and all(type(x) in (int, float) for x, _ in samples):
            points = sorted((math.log10(x) if log else x, value) for x, value in samples)
            label = setting.rpartition(".")[2].replace("_", " ")
            charts.append(
                svg_charts.lines(
                    f"{name} by {label}", [_scatter("trial", points)], f"{label} (log10)" if log else label
                )
            )

    return svg_charts.standalone(*charts)


def _scatter(name: str, points: Sequence[tuple[float, float]]) -> Series:
    """Build a scatter series, with a gap after each point so that no line is drawn."""
    return Series(name, [point for x, y in points for point in ((x, y), (x, None))])
