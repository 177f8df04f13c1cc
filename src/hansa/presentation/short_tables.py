"""The short form of a table, which a page shows first: few digits, and each estimate in one cell with its interval."""

from __future__ import annotations

import re
from typing import Final

from hansa.presentation.answer_view import AnswerView
from hansa.presentation.baseline_table import FORMATTED, make_baseline_table
from hansa.presentation.effects import format_term, list_effects, make_model_table, tabulate_effects
from hansa.presentation.number_formats import format_cell, format_estimate, format_interval, format_p_value
from hansa.presentation.rounded_numbers import Rounded

_P_VALUE: Final = re.compile(r"(.*[ _])?p_(value|kruskal|fisher)", re.DOTALL)
_MAX_COLUMNS: Final = 9
"""A table of survival curves with more would not fit a page, so it keeps only its estimates."""


def shorten_table(answer: AnswerView) -> AnswerView | None:
    """Return the short form of an answer's own table; None if it would show the same."""
    if answer.kind == "table_one" and FORMATTED in answer.tables:
        return make_baseline_table(answer)

    model_table = make_model_table(answer)
    if model_table is not None:
        return model_table
    if {"coefficient", "ci_lower", "ci_upper"} <= set(answer.names):  # such as contrasts
        labelled = zip(answer.rows, list_effects(answer), strict=True)
        return tabulate_effects(
            answer, [effect._replace(label=label.replace("[T.", "[")) for label, effect in labelled]
        )

    texts = _format_columns(answer)
    labels = list(map(format_term, answer.rows))
    if labels == answer.rows and list(texts.values()) == [
        list(map(format_cell, cells)) for cells in answer.list_cells()
    ]:
        return None

    values = [[0.0] * len(answer.rows) for _ in texts]
    return AnswerView(rows=labels, names=list(texts), values=values, texts=texts, kind=answer.kind)


def _format_columns(answer: AnswerView) -> dict[str, list[str]]:
    # An estimate's limits follow it, or are named after it.
    intervals = {}
    for previous, name in zip(answer.names, answer.names[1:], strict=False):
        if name.endswith("ci_lower") and previous.endswith(("survival", "incidence")):
            estimate = previous
            upper = name.removesuffix("ci_lower") + "ci_upper"
        elif name.endswith("_low"):
            estimate = name.removesuffix("_low")
            upper = f"{estimate}_high"
        else:
            continue

        if estimate in answer.names and upper in answer.names:
            intervals[estimate] = [estimate, name, upper]

    merged = {name for names in intervals.values() for name in names}
    is_too_wide = (
        bool(intervals) and answer.kind == "survival" and len(answer.names) - 2 * len(intervals) > _MAX_COLUMNS
    )

    texts = {}
    for name, cells in zip(answer.names, answer.list_cells(), strict=True):
        if name in intervals:
            rows = answer.get_matrix(intervals[name])
            texts[f"{name} (95% CI)"] = [format_interval(*row, format_number=_format_number) for row in rows]
        elif name not in merged and not is_too_wide:
            texts[name] = [format_statistic(name, cell) for cell in cells]
    return texts


def format_statistic(name: str, cell: float | str) -> str:
    """Format a cell of the column, or the note, of this name.

    >>> format_statistic("p_value", 0.0), format_statistic("auc", 0.787766), format_statistic("rows", 19435.0)
    ('<0.001', '0.788', '19435')
    """
    if isinstance(cell, str):
        return cell
    return format_p_value(cell) if _P_VALUE.fullmatch(name) else _format_number(cell)


def _format_number(value: float) -> str:
    if isinstance(value, Rounded) or float(value).is_integer() or abs(value) >= 1e5:
        return format_cell(value)
    return f"{value:.3f}" if 0.01 <= abs(value) < 10 else format_estimate(value)
