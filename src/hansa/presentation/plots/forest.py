"""Forest plots: of a model's terms, also by subgroup, and of a meta-analysis's sites and pooled estimates.

The row labels are on the left, the intervals in the middle, and the numbers on the right. Ratios have a logarithmic axis.
"""

from __future__ import annotations

import math
import textwrap
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import accumulate
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from hansa.presentation.answer_view import ASSUMES_INDEPENDENT_GROUPS, AnswerView
from hansa.presentation.effects import (
    INTERCEPT,
    REFERENCE,
    Effect,
    list_effects,
    list_group_models,
    list_model_lines,
    list_subgroup_lines,
    name_ratio,
    name_scale,
)
from hansa.presentation.incomplete_answers import states_omission
from hansa.presentation.number_formats import DASH, format_decimals, format_estimate, state_p_value
from hansa.presentation.paper_numbers import DAGGER, ROUNDING_NOTE, replace_marks, unmark_effect
from hansa.presentation.plain_words import drop_advice
from hansa.presentation.plots.chart import (
    BLUE,
    Chart,
    make_empty_chart,
    make_label,
    set_tooltips,
    write_below,
)
from hansa.presentation.plots.effect_axis import choose_range, draw_effect_axis
from hansa.presentation.plots.splines import plot_splines
from hansa.presentation.rounded_numbers import MARK
from hansa.presentation.svg_charts import estimate_width, is_plottable

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_MAX_ROWS: Final = 100
_MAX_LABEL_LENGTH: Final = 72
_NOTE_WIDTH: Final = 100
_PLOT_WIDTH: Final = 250
_ROW_HEIGHT: Final = 20
_APPROXIMATE: Final = "The estimates are therefore approximate"
"""Part of the remark on a Cox model's merged times, of which an answer has no other record."""


class _Row(NamedTuple):
    """One line of a forest plot.

    Args:
        effect: its label, estimate and interval.
        last_cell: the text of the rightmost column.
        marker_size: the side of the estimate's square.
        is_pooled: whether a diamond stands for the estimate and its interval.
    """

    effect: Effect
    last_cell: str
    marker_size: float = 7.0
    is_pooled: bool = False


def plot_model(answer: AnswerView, _: Mapping[str, Any]) -> list[Chart]:
    """Plot a model's terms without the intercept, which is no effect, and whose scale would dwarf them."""
    effects = [effect for effect in list_model_lines(answer) if effect.label != INTERCEPT or len(answer.rows) == 1]
    curves = plot_splines(answer)
    if curves and all(math.isnan(effect.coefficient) for effect in effects):
        return curves

    rows = [_Row(effect, effect.p_text) for effect in effects]
    return [_make_forest(answer, f"{name_scale(answer)}s with 95% confidence intervals", rows, "p", []), *curves]


def plot_subgroups(answer: AnswerView, _: Mapping[str, Any]) -> list[Chart]:
    """Plot a model's coefficients in all groups, each below a heading with its test of interaction."""
    models = list_group_models(answer)
    rows = [_Row(effect, effect.p_text) for effect in _mark_hidden_counts(list_subgroup_lines(answer))]
    if not rows:
        return []

    footer = ["Interaction: Wald test of equal coefficients in the groups (Cochran's Q)."] if answer.notes else []
    if ASSUMES_INDEPENDENT_GROUPS in answer.remarks:
        footer.append(ASSUMES_INDEPENDENT_GROUPS)

    title = f"{name_scale(models[0])}s by subgroup with 95% confidence intervals"
    return [_make_forest(models[0], title, rows, "p", footer)]


def plot_effects(model: AnswerView, title: str, effects: Sequence[Effect]) -> Chart:
    """Plot lines of several models, on the scale of ``model``. The p-value of a heading is its test of interaction."""
    rows = []
    for effect in effects:
        rows.append(_Row(effect._replace(text="interaction") if effect.is_heading else effect, effect.p_text))
    return _make_forest(model, title, rows, "p", [])


def plot_meta_analysis(answer: AnswerView, settings: Mapping[str, Any]) -> list[Chart]:
    """Plot each site as a square whose area grows with its weight, and each pooled estimate as a diamond."""
    weights = answer.get_column("weight")
    largest_weight = max((weight for weight in weights if 0 < weight < math.inf), default=1.0)

    effects = _mark_hidden_counts(list_effects(answer))
    rows = []
    variances = []
    for effect, weight, tau2 in zip(effects, weights, answer.get_column("tau2"), strict=True):
        if 0 <= weight < math.inf:
            marker_size = max(3.0, 13 * math.sqrt(weight / largest_weight))
            rows.append(_Row(effect, f"{format_decimals(weight, 1)}%", marker_size))
        else:
            # A site without an estimate has no weight either.
            is_pooled = not math.isnan(effect.coefficient)
            rows.append(_Row(effect, "", is_pooled=is_pooled))
            if not math.isnan(tau2) and effect.label != "fixed":
                variances.append(f"{format_estimate(0.0 if tau2 < 5e-9 else tau2)} ({effect.label})")

    footer = [_describe_heterogeneity(answer.marked_notes)]
    if variances:
        footer.append(f"Between-site variance: τ² = {', '.join(variances)}")

    terms = settings.get("terms")
    subject = f" of {terms[0]}" if isinstance(terms, list) and len(terms) == 1 else ""
    return [_make_forest(answer, f"Meta-analysis{subject} with 95% confidence intervals", rows, "Weight", footer)]


def _describe_heterogeneity(notes: Mapping[str, float]) -> str:
    statistics = []
    if math.isfinite(notes.get("I2", math.nan)):
        statistics.append(f"I² = {notes['I2']:.0%}")
    if math.isfinite(notes.get("Q", math.nan)):
        statistics.append(f"Q = {format_estimate(notes['Q'])}")
    if math.isfinite(notes.get("p_value", math.nan)):
        statistics.append(state_p_value(notes["p_value"]))
    return f"Heterogeneity: {', '.join(statistics)}" if statistics else ""


def _make_forest(
    answer: AnswerView, title: str, rows: Sequence[_Row], last_heading: str, footer: Sequence[str]
) -> Chart:
    if len(rows) > _MAX_ROWS:
        title += f", first {_MAX_ROWS}"
        rows = rows[:_MAX_ROWS]
    if not any(is_plottable(row.effect.coefficient) for row in rows):
        return make_empty_chart(title)

    rows = [_unmark_row(row, is_ratio=bool(name_ratio(answer))) for row in rows]
    footer = list(map(replace_marks, footer))
    if any(DAGGER in text for text in (*footer, *(row.effect.label + row.last_cell for row in rows))):
        footer.append(ROUNDING_NOTE)

    footer += _explain_protection(answer, rows)
    description = "; ".join(f"{row.effect.label}: {row.effect.text}" for row in rows[:10])
    size = (_PLOT_WIDTH, _ROW_HEIGHT * (len(rows) + 0.7))
    return Chart(title, description, size, partial(_draw, answer, rows, last_heading, footer))


def _unmark_row(row: _Row, *, is_ratio: bool) -> _Row:
    # A long label is cut, and must still have room for its dagger.
    label = make_label(row.effect.label, _MAX_LABEL_LENGTH - 2) if MARK in row.effect.text else row.effect.label
    effect = unmark_effect(row.effect._replace(label=label, p_text=row.last_cell), is_ratio=is_ratio)
    return row._replace(effect=effect, last_cell=effect.p_text)


def _explain_protection(answer: AnswerView, rows: Sequence[_Row]) -> list[str]:
    """Return the footnotes on disclosure control, since a figure is often read without its table."""
    notes = []
    if any(DASH in (row.effect.text, *row.effect.counts) for row in rows):
        notes.append(f"{DASH} Hidden to protect individuals, or not available.")
    if any(_APPROXIMATE in remark for remark in answer.remarks):
        notes.append("The estimates are approximate, because event times were merged to protect individuals.")

    remarks = list(answer.remarks)
    if answer.kind == "groups":
        for group, model in answer.tables.items():
            remarks += [f"{answer.labels.name_line(group)}: {remark}" for remark in model.remarks]

    for remark in filter(states_omission, remarks):
        sentence = answer.labels.name_in_sentence(drop_advice(remark))
        notes += [make_label(line, _NOTE_WIDTH) for line in textwrap.wrap(sentence, _NOTE_WIDTH)]
    return notes


def _mark_hidden_counts(effects: Sequence[Effect]) -> list[Effect]:
    """Return the lines of groups or sites with dashes where counts are missing that others under their heading have."""
    sections = list(accumulate(int(effect.is_heading) for effect in effects))
    counted_sections = {section for section, effect in zip(sections, effects, strict=True) if any(effect.counts)}

    marked = []
    for section, effect in zip(sections, effects, strict=True):
        is_hidden = section in counted_sections and not effect.is_heading and not any(effect.counts)
        marked.append(effect._replace(counts=(DASH, DASH)) if is_hidden else effect)
    return marked


def _draw(answer: AnswerView, rows: Sequence[_Row], last_heading: str, footer: Sequence[str], axes: Axes) -> None:
    is_ratio = bool(name_ratio(answer))
    limits = choose_range([row.effect for row in rows], is_ratio)
    draw_effect_axis(axes, "x", name_scale(answer), limits, is_ratio)

    # The columns of text stand beside the axes. Their edges are in points from the axes' left edge.
    heading = f"{name_scale(answer)} (95% CI)"
    labels = [make_label(row.effect.label, _MAX_LABEL_LENGTH) for row in rows]
    left = _draw_counts(axes, rows) - max(map(estimate_width, labels))
    interval_edge = _PLOT_WIDTH + 20 + max(map(estimate_width, [heading, *(row.effect.text for row in rows)]))
    right = interval_edge + max(56, 14 + max(estimate_width(row.last_cell) for row in rows))

    def write_row(y: float, cells: tuple[str, str, str], weight: str) -> None:
        for cell, x, side in zip(cells, (left, interval_edge, right), ("left", "right", "right"), strict=True):
            axes.text(x / _PLOT_WIDTH, y + 0.2, cell, ha=side, weight=weight, transform=axes.get_yaxis_transform())

    write_row(-1.2, ("", heading, last_heading), "bold")
    axes.plot([left / _PLOT_WIDTH, right / _PLOT_WIDTH], [1, 1], "k", linewidth=0.8, transform=axes.transAxes)

    for y, row, label in zip(_place_rows(rows), rows, labels, strict=True):
        is_bold = row.is_pooled or row.effect.is_heading
        write_row(y, (label, row.effect.text, row.last_cell), "bold" if is_bold else "normal")
        _draw_estimate(axes, row, y, limits, is_ratio)
    axes.set(ylim=(len(rows), -0.7), yticks=[])

    for index, line in enumerate(filter(None, footer)):
        write_below(axes, left, 52 + 16 * index, line)


def _place_rows(rows: Sequence[_Row]) -> list[float]:
    """Return the height of each row, with a gap that sets the pooled rows apart from the sites."""
    first_pooled = next((index for index, row in enumerate(rows) if row.is_pooled), len(rows))
    return [index if index < first_pooled else index + 0.4 for index in range(len(rows))]


def _draw_counts(axes: Axes, rows: Sequence[_Row]) -> float:
    """Write the events and people of both arms to the left of the axes, and return where the labels must end."""
    edge = -16.0
    level_cells = [row.effect.counts[0] for row in rows]
    reference_cells = [row.effect.counts[1] for row in rows]
    if not any(level_cells):
        return edge

    unit = "events/N" if any("/" in cell for cell in level_cells) else "N"
    write = partial(axes.text, ha="right", transform=axes.get_yaxis_transform())
    for heading, cells in (("Reference", reference_cells), ("Exposed", level_cells)):
        write(edge / _PLOT_WIDTH, -1.7, heading, weight="bold")
        write(edge / _PLOT_WIDTH, -1.0, unit, weight="bold")
        for y, cell in zip(_place_rows(rows), cells, strict=True):
            write(edge / _PLOT_WIDTH, y + 0.2, cell)
        edge -= 16 + max(map(estimate_width, [heading, *cells]))
    return edge


def _draw_estimate(axes: Axes, row: _Row, y: float, limits: tuple[float, float], is_ratio: bool) -> None:
    """Draw a row's estimate and interval. An arrow marks the end of an interval that leaves the axis."""
    effect = row.effect
    low, high = limits
    if effect.text == REFERENCE:
        axes.plot(1 if is_ratio else 0, y, "s", color=BLUE, fillstyle="none", markersize=6)
    if math.isnan(effect.coefficient):
        return

    def place(value: float) -> float:
        known_value = effect.coefficient if math.isnan(value) else value
        visible_value = min(max(known_value, low), high)
        return math.exp(visible_value) if is_ratio else visible_value

    start, middle, end = map(place, (effect.low, effect.coefficient, effect.high))
    tooltips = [f"{effect.label}: {effect.text}"]
    if row.is_pooled:
        (diamond,) = axes.fill([start, middle, end, middle], [y, y - 0.3, y, y + 0.3], "k")
        set_tooltips(diamond, tooltips)
    else:
        axes.plot([start, end], [y, y], "k", linewidth=1)
        if low <= effect.coefficient <= high:
            (square,) = axes.plot(middle, y, "s", color=BLUE, markersize=row.marker_size, markeredgewidth=0)
            set_tooltips(square, tooltips)

    if effect.low < low or effect.coefficient < low:
        axes.plot(place(low), y, "k<", markersize=5)
    if effect.high > high or effect.coefficient > high:
        axes.plot(place(high), y, "k>", markersize=5)
