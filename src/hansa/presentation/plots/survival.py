"""Kaplan-Meier curves or cumulative incidences with confidence bands, above a table of the numbers at risk."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from hansa.presentation.answer_view import FULL_CURVE, AnswerView
from hansa.presentation.number_formats import format_cell, state_p_value
from hansa.presentation.paper_numbers import ROUNDING_NOTE, replace_marks
from hansa.presentation.plots.chart import (
    FAINT,
    Chart,
    draw_legend,
    get_line_style,
    make_empty_chart,
    make_label,
    write_below,
)
from hansa.presentation.risk_table import choose_columns, lay_out_axis
from hansa.presentation.rounded_numbers import Rounded
from hansa.presentation.svg_charts import STYLES, estimate_width, is_plottable, number

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_MAX_REPORTED_TIMES: Final = 12
"""So few times were chosen by the plan, so the table shows all of them that fit."""
_PLOT_WIDTH: Final = 400
_PLOT_HEIGHT: Final = 220
_MIN_COLUMN_WIDTH: Final = 36
_ROW_HEIGHT: Final = 15
_MAX_NAME_LENGTH: Final = 60
_MAX_MARKERS: Final = 25
_WEIGHTED: Final = ("Weights count as frequencies", "with the weights as sampling weights")
"""Parts of the remarks on a weighted curve. The weights may be a site's own, so the query's settings do not tell."""


class _Curve(NamedTuple):
    """A kind of curve: the name of its column, its value at time 0, and its wording."""

    column: str
    start: float
    estimator: str
    y_label: str
    test: str


_SURVIVAL: Final = _Curve("survival", 1.0, "Kaplan-Meier", "Survival probability", "Log-rank")
_INCIDENCE: Final = _Curve("incidence", 0.0, "Aalen-Johansen", "Cumulative incidence", "Cause-specific log-rank")


def plot_survival(answer: AnswerView, settings: Mapping[str, Any]) -> list[Chart]:
    """Plot a curve for each group, whose name is the prefix of its columns. The rows are the times."""
    try:
        times = [float(row) for row in answer.rows]
    except ValueError:
        return []

    kind = _INCIDENCE if any(name.endswith(_INCIDENCE.column) for name in answer.names) else _SURVIVAL
    title = f"{kind.estimator} estimate with 95% confidence band"
    prefixes = [name.removesuffix(kind.column) for name in answer.names if name.endswith(kind.column)]
    if not prefixes or not times or not all(map(is_plottable, times)):
        return [make_empty_chart(title)]

    if len(prefixes) > STYLES:
        title += f", first {STYLES} groups"
    groups = {prefix: _name_group(prefix, settings.get("by")) for prefix in prefixes[:STYLES]}
    draw = partial(_draw, answer, kind, times, groups, str(settings.get("time", "time")))
    return [Chart(title, "; ".join(groups.values()), (_PLOT_WIDTH, _PLOT_HEIGHT), draw)]


def _name_group(prefix: str, column: str | None) -> str:
    """Return the name of a curve, such as ``stage: late``. The prefix of a group with a label ends in a comma."""
    name = prefix.strip()
    if column and name.startswith(f"{column} ") and not name.endswith(","):
        name = f"{column}:{name.removeprefix(column)}"
    return make_label(name.removesuffix(",") or "all rows", _MAX_NAME_LENGTH)


def _draw(
    answer: AnswerView, kind: _Curve, times: Sequence[float], groups: Mapping[str, str], x_label: str, axes: Axes
) -> None:
    """Draw the curves and the table. ``groups`` has each group's name by the prefix of its columns."""
    is_stepped, note = _choose_style(answer, kind, list(groups))
    for index, prefix in enumerate(groups):
        style = get_line_style(index)
        curve, low, high = (
            _trace(*_read_points(answer, prefix + name), is_stepped, kind.start)
            for name in (kind.column, "ci_lower", "ci_upper")
        )
        has_markers = not is_stepped and len(curve) <= _MAX_MARKERS
        axes.plot(*zip(*curve, strict=True), marker="o" if has_markers else "", markersize=6, **style)
        axes.fill(*zip(*low, *reversed(high), strict=True), color=style["color"], alpha=0.15, linewidth=0)

    if len(groups) > 1:
        draw_legend(axes, list(axes.lines), list(groups.values()))

    # An incidence is often small, so its axis ends a little above the bands, with room for the test.
    top = min(1.0, 1.15 * axes.dataLim.y1) if kind is _INCIDENCE and axes.dataLim.y1 > 0 else 1.0
    axes.set(ylim=(0, top), xlabel=make_label(x_label), ylabel=kind.y_label)
    axes.grid(axis="y")

    p_value = answer.marked_notes.get("p_value", math.nan)
    if not math.isnan(p_value):
        height = 8 if kind is _SURVIVAL else _PLOT_HEIGHT - _ROW_HEIGHT
        axes.annotate(f"{kind.test} {state_p_value(p_value)}", (8, height), xycoords="axes points")

    table = [(name, answer.get_column(f"{prefix}at_risk")) for prefix, name in groups.items()]
    is_weighted = any(words in remark for remark in answer.remarks for words in _WEIGHTED)
    _draw_numbers_at_risk(axes, times, table, "Weighted number at risk" if is_weighted else "Number at risk", note)


def _choose_style(answer: AnswerView, kind: _Curve, prefixes: Sequence[str]) -> tuple[bool, str]:
    """Return whether the curves are drawn as steps, and the note on what that simplifies."""
    full_curve = answer.tables.get(FULL_CURVE, answer)
    if set(full_curve.rows) - set(answer.rows):
        return True, " ".join(full_curve.remarks)
    if all(_has_events_only_at_its_times(answer, kind, prefix) for prefix in prefixes):
        return True, ""
    if len(answer.rows) > _MAX_MARKERS:
        return True, "A step may combine several events, and is drawn after the last."
    return False, "Straight lines join the estimates at the reported times."


def _read_points(answer: AnswerView, column: str) -> tuple[list[float], list[float]]:
    """Return the times and values of a curve or a limit. The answer's own table adds its rounded estimates."""
    points = {}
    for table in (answer, answer.tables.get(FULL_CURVE, answer)):
        for label, value in zip(table.rows, table.get_column(column), strict=True):
            if not math.isnan(value):
                points[float(label)] = value

    times = sorted(points)
    return times, [points[time] for time in times]


def _draw_numbers_at_risk(
    axes: Axes, times: Sequence[float], table: Sequence[tuple[str, Sequence[float]]], heading: str, note: str
) -> None:
    """Draw the time axis, and the table below it."""
    round_times, end = lay_out_axis([*times, axes.dataLim.x1])  # the curves may go on after the table
    start = round_times[0]
    positions = [_PLOT_WIDTH * (time - start) / (end - start) for time in times]

    # The answer has the numbers at risk only at its own times. They are the ticks if they suit; otherwise the table names them.
    has_few_times = len(times) <= _MAX_REPORTED_TIMES
    columns = choose_columns(times, prefers_round_times=not has_few_times)
    columns = _drop_crowded(columns, positions)
    tick_times = [times[column] for column in columns]
    are_columns_ticks = len(columns) > 1 and (has_few_times or set(tick_times) <= set(round_times))
    if are_columns_ticks:
        tick_times += [time for time in round_times if time > times[-1] + (end - start) / 14]
    else:
        tick_times = round_times
        table = [("at time", times), *table]
    axes.set_xticks(tick_times, [number(time, tick_times) for time in tick_times])
    axes.set_xlim(start, end)

    left = -24 - max(estimate_width(name) for name, _ in table)
    depth = 50
    write_below(axes, left, depth, heading, weight="bold")
    for name, values in table:
        depth += _ROW_HEIGHT
        write_below(axes, left, depth, name)
        for column in columns:
            write_below(axes, positions[column], depth, replace_marks(format_cell(values[column], 4)), ha="center")

    notes = [note] if note else []
    if any(isinstance(values[column], Rounded) for _, values in table for column in columns):
        notes.append(ROUNDING_NOTE)
    for line in notes:
        depth += _ROW_HEIGHT
        write_below(axes, left, depth + 4, line, color=FAINT)


def _drop_crowded(columns: Sequence[int], positions: Sequence[float]) -> list[int]:
    """Return the columns that still fit side by side if the axis is longer than the table."""
    spaced = list(columns[:1])
    for column in columns[1:]:
        if positions[column] - positions[spaced[-1]] >= _MIN_COLUMN_WIDTH:
            spaced.append(column)
    return spaced


def _has_events_only_at_its_times(answer: AnswerView, kind: _Curve, prefix: str) -> bool:
    """Return whether a curve is constant between the answer's times. Otherwise steps would overstate survival there.

    It is if each change is that of the new events among the rows at risk at that time, S_(j-1) d_j / n_j.
    """
    if f"{prefix}events" not in answer.names:  # An answer without these columns does not tell.
        return True

    lines = answer.get_matrix([prefix + name for name in (kind.column, "events", "at_risk")])
    all_competing = answer.get_column(f"{prefix}competing_events") if kind is _INCIDENCE else [0.0] * len(lines)

    survival = 1.0
    previous_estimate = kind.start
    previous_events = 0.0
    previous_competing = 0.0
    for (estimate, events, at_risk), competing in zip(lines, all_competing, strict=True):
        if math.isnan(estimate):
            continue

        per_event = survival / at_risk if at_risk > 0 else 0.0
        change = per_event * (events - previous_events)
        if not math.isclose(abs(estimate - previous_estimate), change, abs_tol=1e-9):
            return False

        survival -= change + per_event * (competing - previous_competing)
        previous_estimate = estimate
        previous_events = events
        previous_competing = competing
    return True


def _trace(
    times: Sequence[float], values: Sequence[float], is_stepped: bool, start: float
) -> list[tuple[float, float]]:
    """Return the corners of a curve from ``start`` to its last known value. Steps are right-continuous.

    >>> _trace([2.0, 3.0], [0.5, math.nan], is_stepped=True, start=1.0)
    [(0.0, 1.0), (2.0, 1.0), (2.0, 0.5)]
    """
    points = [(min([0.0, *times]), start)]
    for time, value in zip(times, values, strict=True):
        if not 0 <= value <= 1:
            continue

        if is_stepped:
            _, previous_value = points[-1]
            points.append((time, previous_value))
        points.append((time, value))
    return points
