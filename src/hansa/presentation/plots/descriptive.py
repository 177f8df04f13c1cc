"""The plots of descriptive statistics: bars, histograms, intervals and heat maps."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Any

from hansa.presentation.answer_view import AnswerView
from hansa.presentation.number_formats import format_cell
from hansa.presentation.plots.basic import make_bars, make_heatmap, make_histogram, make_intervals
from hansa.presentation.plots.chart import Chart
from hansa.presentation.rounded_numbers import Rounded


def plot_columns(answer: AnswerView, _: Mapping[str, Any]) -> list[Chart]:
    """Plot each column as bars by row."""
    return [make_bars(name.replace("_", " "), answer.rows, answer.get_column(name)) for name in answer.names]


def plot_histogram(answer: AnswerView, settings: Mapping[str, Any]) -> list[Chart]:
    """Plot the counts by bin."""
    column = str(settings.get("column", ""))
    return [
        make_histogram(
            f"Histogram of {column}" if column else "Histogram", answer.rows, answer.get_column("count"), column
        )
    ]


def plot_statistics(answer: AnswerView, _: Mapping[str, Any]) -> list[Chart]:
    """Plot each of the data's columns, which is a row of the answer, on its own axis, since their units differ."""
    # If the query asked for histograms, their bins are the columns with a slash in their name.
    bins = [name for name in answer.names if "/" in name]
    if bins:
        return [
            make_histogram(f"Histogram of {row}", bins, counts, "bin, from low to high")
            for row, counts in zip(answer.rows, answer.get_matrix(bins), strict=True)
        ]

    plots = []
    for index, (mean, std) in enumerate(answer.get_matrix(["mean", "std"])):
        row = answer.rows[index]
        interval = (mean - std, mean, mean + std)
        plots.append(make_intervals(f"{row}: mean ± standard deviation", {row: interval}, _get_unit(answer, index)))
    return plots


def _get_unit(answer: AnswerView, row: int) -> str:
    """Return the axis label of a row that holds dates, whose text has a hyphen that is no minus sign; else nothing."""
    if any(re.search(r"\d-", texts[row]) for texts in answer.texts.values()):
        return "days since 1970"
    return ""


def plot_quantiles(answer: AnswerView, _: Mapping[str, Any]) -> list[Chart]:
    """Plot each row's quantiles as dots, which are intervals without ends."""
    plots = []
    for index, (row, quantiles) in enumerate(zip(answer.rows, answer.get_matrix(), strict=True)):
        dots = {name: (math.nan, value, math.nan) for name, value in zip(answer.names, quantiles, strict=True)}
        plots.append(make_intervals(f"Quantiles of {row}", dots, _get_unit(answer, index) or row))
    return plots


def plot_correlation(answer: AnswerView, _: Mapping[str, Any]) -> list[Chart]:
    """Plot the matrix as a heat map."""
    return [
        make_heatmap("Pearson correlation", answer.rows, answer.names, answer.get_matrix(), "{:.2f}".format, full=1)
    ]


def plot_contingency(answer: AnswerView, _: Mapping[str, Any]) -> list[Chart]:
    """Plot the counts as a heat map."""
    return [make_heatmap("Counts", answer.rows, answer.names, answer.get_matrix(answer.names), format_cell)]


def plot_components(answer: AnswerView, _: Mapping[str, Any]) -> list[Chart]:
    """Plot the explained variance, which is the answer's last row, and the loadings in the rows before it."""
    *loadings, ratios = answer.get_matrix(answer.names)
    ratio_format = "~{:.0%}" if any(isinstance(ratio, Rounded) for ratio in ratios) else "{:.1%}"
    names = [name.replace("component ", "PC") for name in answer.names]

    return [
        make_bars("Explained variance", names, ratios, ratio_format.format),
        make_heatmap("Loadings", answer.rows[:-1], names, loadings, "{:.2f}".format, full=1),
    ]


def plot_quality(answer: AnswerView, _: Mapping[str, Any]) -> list[Chart]:
    """Plot every column but the total number of rows."""
    names = [name for name in answer.names if name != "rows"]
    return [
        make_bars(f"{name.replace('_', ' ').capitalize()} (number of values)", answer.rows, answer.get_column(name))
        for name in names
    ]


def plot_comparison(answer: AnswerView, settings: Mapping[str, Any]) -> list[Chart]:
    """Plot each group's mean with its standard error."""
    groups = zip(answer.rows, answer.get_matrix(["count", "mean", "std"]), strict=True)
    rows = {}
    for row, (n, mean, std) in groups:
        error = std / math.sqrt(n) if n > 0 else math.nan
        rows[row] = (mean - error, mean, mean + error)
    return [make_intervals("Group means ± standard error", rows, str(settings.get("column", "")))]


def plot_counts(answer: AnswerView, settings: Mapping[str, Any]) -> list[Chart]:
    """Plot the count of each value as a bar."""
    return [make_bars(f"Rows by {settings.get('column', 'value')}", answer.rows, answer.get_column("count"))]


def plot_distinct(answer: AnswerView, _: Mapping[str, Any]) -> list[Chart]:
    """Plot each estimate with its standard error."""
    estimates = zip(answer.rows, answer.get_matrix(["distinct", "standard_error"]), strict=True)
    rows = {row: (value - error, value, value + error) for row, (value, error) in estimates}
    return [make_intervals("Distinct values ± standard error", rows, "distinct values")]
