"""The attrition diagram, in the style of CONSORT: the remaining rows from top to bottom, and each exclusion to the side."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from hansa.presentation.accounting import Accounting
from hansa.presentation.answer_view import AnswerView
from hansa.presentation.plots.chart import (
    FAINT,
    Chart,
    make_label,
)
from hansa.presentation.rounded_numbers import MARK, Rounded

if TYPE_CHECKING:
    from matplotlib.axes import Axes

_WIDTH: Final = 540
_BOX_WIDTH: Final = 280
_SIDE_LEFT: Final = 300
_LINE_HEIGHT: Final = 15
_PADDING: Final = 7
_CHARACTER_WIDTH: Final = 6.4
_MAX_SITES: Final = 12
_TEXT_STYLES: Final[tuple[dict[str, Any], ...]] = ({}, {"weight": "bold"}, {"color": FAINT})
_ARROW: Final[dict[str, Any]] = {"color": "black", "head_width": 6, "head_length": 6, "length_includes_head": True}


class _Stage(NamedTuple):
    """One box of the diagram's main column.

    Args:
        label, rows: what the rows have in common, and their number; NaN if it is withheld.
        excluded, reason: the number of rows that were removed since the previous box, and why.
        detail: a further line, such as the rows per site.
        mark: the sign before an approximate number of rows.
    """

    label: str
    rows: float
    excluded: float = math.nan
    reason: str = ""
    detail: str = ""
    mark: str = ""


def plot_attrition(answer: AnswerView, _: Mapping[str, Any]) -> list[Chart]:
    """Plot an attrition table, whose last column is the total over the sites in the columns before it."""
    if not answer.names:
        return []

    stages = []
    previous_total = math.nan
    for label, (*site_rows, total) in zip(answer.rows, answer.get_matrix(), strict=True):
        detail = ""
        if len(site_rows) <= _MAX_SITES and not all(map(math.isnan, site_rows)):
            counts = zip(answer.names, site_rows, strict=False)
            detail = ", ".join(f"{site}\N{NO-BREAK SPACE}{_format_count(rows)}" for site, rows in counts)

        mark = MARK if isinstance(total, Rounded) else ""
        stages.append(_Stage(label, total, previous_total - total, f"not: {label}", detail, mark))
        previous_total = total
    return [_make_chart(stages)]


def plot_cohort(accounting: Accounting) -> Chart:
    """Plot the criteria in an answer's accounting. It omits the rows that a single analysis left out of the cohort."""
    remaining = _to_float(accounting.rows_read)
    stages = [_Stage("all records", remaining)]
    for step in accounting.excluded:
        excluded = _to_float(step.rows)
        remaining -= excluded
        label = " and ".join(step.list_criteria())
        reason = ", or ".join([f"not: {label}", *step.further_reasons])
        stages.append(_Stage(label, remaining, excluded, reason))

    # After a withheld count, the later ones may still follow from the rows that were used.
    remaining = _to_float(accounting.rows_used) + sum(_to_float(step.rows) for step in accounting.left_out)
    for index in reversed(range(len(stages))):
        if math.isnan(stages[index].rows):
            stages[index] = stages[index]._replace(rows=remaining)
        remaining += stages[index].excluded

    n_approximate = {"": 0, "read": 1, "all": len(stages)}[accounting.approximate]
    stages[:n_approximate] = [stage._replace(mark=MARK) for stage in stages[:n_approximate]]
    return _make_chart(stages)


def _to_float(count: int | None) -> float:
    return math.nan if count is None else count


def _format_count(count: float) -> str:
    return f"{count:,.0f}" if math.isfinite(count) else "withheld"


def _state_count(count: float, mark: str = "") -> str:
    return f"n = {mark}{_format_count(count)}" if math.isfinite(count) else "n withheld"


def _make_chart(stages: Sequence[_Stage]) -> Chart:
    description = "; ".join(f"{stage.label}: {_format_count(stage.rows)}" for stage in stages)
    return Chart("Attrition", description, (_WIDTH, _LINE_HEIGHT), partial(_draw, stages))


def _draw(stages: Sequence[_Stage], axes: Axes) -> None:
    # One unit is one point. The diagram grows downwards beyond the axes, as far as its texts require.
    axes.set(xlim=(0, _WIDTH), ylim=(_LINE_HEIGHT, 0))
    axes.set_axis_off()

    middle = _BOX_WIDTH / 2
    top = 0.0
    for index, stage in enumerate(stages):
        if index:
            previous_mark = stages[index - 1].mark
            excluded = f"Excluded: {_state_count(stage.excluded, previous_mark or stage.mark)}"
            gap = 8 + _draw_box(axes, _SIDE_LEFT, _WIDTH, top + 4, ("", excluded, stage.reason))
            axes.arrow(middle, top, 0, gap, **_ARROW)
            axes.arrow(middle, top + gap / 2, _SIDE_LEFT - middle, 0, **_ARROW)
            top += gap

        top += _draw_box(axes, 0, _BOX_WIDTH, top, (stage.label, _state_count(stage.rows, stage.mark), stage.detail))


def _draw_box(axes: Axes, left: float, right: float, top: float, texts: tuple[str, str, str]) -> float:
    """Draw a box around a plain, a bold and a faint text, each wrapped and centred. Return its height."""
    line_length = int((right - left - 2 * _PADDING) / _CHARACTER_WIDTH)
    bottom = top + _PADDING
    for content, style in zip(texts, _TEXT_STYLES, strict=True):
        for line in textwrap.wrap(content, line_length):
            bottom += _LINE_HEIGHT
            axes.text((left + right) / 2, bottom - 4, make_label(line), ha="center", **style)

    bottom += _PADDING
    axes.fill([left, right, right, left], [top, top, bottom, bottom], fill=False, edgecolor="black")
    return bottom - top
