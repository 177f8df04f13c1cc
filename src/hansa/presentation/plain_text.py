"""An answer as text for a terminal."""

from __future__ import annotations

import json
import math
import textwrap
from typing import Final

from hansa.presentation.answer_view import CURVE, DISPLAY_TABLES, TERM_ORDER, AnswerView, TablePath, format_path
from hansa.presentation.incomplete_answers import drop_gaps, select_gaps
from hansa.presentation.model_layout import arrange_model
from hansa.presentation.rounded_numbers import Rounded

MAX_WIDTH: Final = 120
"""The width at which a table continues below, with its row labels repeated."""
_GAP: Final = "  "


def format_answer(answer: AnswerView, *, complete: bool = False) -> str:
    """Return an answer's table, notes and remarks, and then each further table under its name.

    Args:
        answer: the answer.
        complete: whether to show covariance matrices, curves and the parameters of fits too, as an owner who releases them needs.
    """
    return "\n\n".join(_list_blocks(answer, (), complete))


def _list_blocks(answer: AnswerView, path: TablePath, complete: bool) -> list[str]:
    """Return the text of an answer, followed by those of its further tables."""
    lines = [f"== {format_path(path)} =="] if path else []
    lines += select_gaps(answer.remarks)
    lines += _format_table(arrange_model(answer))
    lines += [f"{name}: {_format_cell(value)}" for name, value in answer.marked_notes.items()]
    if answer.accounting:
        lines.append(str(answer.accounting))
    lines += drop_gaps(answer.remarks)
    if complete and answer.fit:
        lines += textwrap.wrap(f"fit: {json.dumps(answer.fit, ensure_ascii=False)}", MAX_WIDTH)

    further_blocks = []
    for name, table in answer.tables.items():
        if table.kind == TERM_ORDER or (table.kind in DISPLAY_TABLES and not complete):
            continue
        if (answer.is_covariance(name) or table.kind == CURVE) and not complete:
            lines.append(f"Not shown: the table '{name}'.")
        else:
            further_blocks += _list_blocks(table, (*path, name), complete)

    return ["\n".join(lines), *further_blocks] if lines else further_blocks


def _format_table(answer: AnswerView) -> list[str]:
    """Return the lines of an answer's own table, in as many parts as its width needs."""
    if not answer.rows and not answer.names:
        return []

    labels = ["", *answer.rows]
    label_width = max(map(len, labels))
    padded_labels = [label.ljust(label_width) for label in labels]

    parts = [[padded_labels]]
    line_width = label_width
    for heading, cells in zip(answer.names, answer.list_cells(), strict=True):
        texts = [heading, *map(_format_cell, cells)]
        width = max(map(len, texts))

        has_column = len(parts[-1]) > 1
        if has_column and line_width + len(_GAP) + width > MAX_WIDTH:
            parts.append([padded_labels])
            line_width = label_width

        parts[-1].append([text.rjust(width) for text in texts])
        line_width += len(_GAP) + width

    lines: list[str] = []
    for columns in parts:
        if lines:
            lines.append("")
        lines += [_GAP.join(row).rstrip() for row in zip(*columns, strict=True)]
    return lines


def _format_cell(cell: float | str) -> str:
    if isinstance(cell, str):
        return cell
    if isinstance(cell, Rounded):
        return cell.text
    if math.isnan(cell):
        return "-"
    if 1e5 <= abs(cell) < 1e16:  # six digits would print a count or a timestamp inexactly
        return f"{cell:.0f}"
    return f"{cell:.6g}"
