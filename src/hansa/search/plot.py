"""Plot a hyperparameter search: the objective by trial number and against each numeric hyperparameter."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any, Final

from hansa.learners.evaluation.metric_distribution import smaller_is_better
from hansa.presentation import svg_charts
from hansa.presentation.svg_charts import Series
from hansa.search.space import Range
from hansa.search.trial import Trial

MAX_CHARTED_SETTINGS: Final = 3
"""The maximum number of hyperparameters that get a chart."""


def plot_search(
    trials: Sequence[Trial], metric: str, space: Mapping[str, Range | tuple[Any, ...]], *, minimize: bool | None = None
) -> str:
    """Render the search's charts as a standalone SVG document.

    >>> from hansa.search import Trial
    >>> trials = [Trial(number, {"rate": 0.1**number}, "complete", 0.1 * number) for number in (1, 2, 3)]
    >>> plot_search(trials, "test_accuracy", {"rate": Range(0.001, 0.1, log=True)}).count("<circle")
    6

    Args:
        trials: the search's trials; only completed ones with a value are plotted.
        metric: the objective metric.
        space: the search space, by setting.
        minimize: whether a smaller value is better; None infers it from the metric's name.
    """
    if minimize is None:
        minimize = smaller_is_better(metric)

    completed = [(trial, trial.value) for trial in trials if trial.state == "complete" and trial.value is not None]
    progress_chart = _plot_progress(completed, metric, minimize)

    setting_charts: list[str] = []
    for setting, values in space.items():
        samples = [(trial.settings[setting], value) for trial, value in completed]
        is_numeric = bool(samples) and all(type(x) in (int, float) for x, _ in samples)  # a bool is no number here
        if is_numeric and len(setting_charts) < MAX_CHARTED_SETTINGS:
            is_log_scale = isinstance(values, Range) and values.log
            setting_charts.append(_plot_setting(setting, samples, metric, log=is_log_scale))

    return svg_charts.standalone(progress_chart, *setting_charts)


def _plot_progress(completed: Sequence[tuple[Trial, float]], metric: str, minimize: bool) -> str:
    """Chart each trial's value by its number, with the best value so far."""
    numbers = [trial.number for trial, _ in completed]
    values = [value for _, value in completed]
    best_so_far = accumulate(values, min if minimize else max)

    series = [
        _scatter("trial", list(zip(numbers, values, strict=True))),
        Series("best so far", list(zip(numbers, best_so_far, strict=True))),
    ]
    return svg_charts.lines(metric.replace("_", " "), series, "trial", whole=True)


def _plot_setting(setting: str, samples: Sequence[tuple[float, float]], metric: str, log: bool) -> str:
    """Chart the trials' values against one hyperparameter."""
    label = setting.rpartition(".")[2].replace("_", " ")
    title = f"{metric.replace('_', ' ')} by {label}"
    if log:
        samples = [(math.log10(x), value) for x, value in samples]
        label += " (log10)"
    return svg_charts.lines(title, [_scatter("trial", sorted(samples))], label)


def _scatter(name: str, points: Sequence[tuple[float, float]]) -> Series:
    """Build a scatter series, with a gap after each point so that no line is drawn."""
    with_gaps: list[tuple[float, float | None]] = []
    for x, y in points:
        with_gaps += [(x, y), (x, None)]
    return Series(name, with_gaps)
