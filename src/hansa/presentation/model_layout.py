"""How output for people arranges a model's table. Programs may index it by position, so the answer keeps its own order."""

from __future__ import annotations

import math
from typing import Final

from msgspec.structs import replace

from hansa.presentation.answer_view import LEVEL_COUNTS, TERM_ORDER, AnswerView

RISK_RATIO: Final = "risk_ratio"
RATE_RATIO: Final = "rate_ratio"
COUNT_COLUMNS: Final = ("level_rows", "level_event_rows", "reference_rows", "reference_event_rows")
"""The people and the events in the level that a line describes, and in the level with which it is compared."""


def arrange_model(table: AnswerView) -> AnswerView:
    """Return a table with its terms in the formula's order, and with a risk ratio under that name alone."""
    order = table.tables.get(TERM_ORDER)
    has_risk_ratios = RISK_RATIO in table.names and "standard_error" in table.names
    if order is None and not has_risk_ratios:
        return table

    indices = list(range(len(table.rows)))
    if order is not None and order.kind == TERM_ORDER:
        positions = {label: position for position, label in enumerate(order.rows)}
        indices.sort(key=lambda index: positions.get(table.rows[index], len(positions)))

    columns = dict(zip(table.names, table.values, strict=True))
    names = [name for name in columns if not (has_risk_ratios and name.startswith(RATE_RATIO))]
    return replace(
        table,
        rows=[table.rows[index] for index in indices],
        names=names,
        values=[[columns[name][index] for index in indices] for name in names],
        texts={name: [texts[index] for index in indices] for name, texts in table.texts.items() if name in names},
    )


def format_counts(table: AnswerView) -> dict[str, tuple[str, str]]:
    """Return the counts of each line that has some, such as ``12/150``: those of its level, and those of its reference."""
    counts = table.tables.get(LEVEL_COUNTS, table)  # A meta-analysis has them among its own columns.

    texts = {}
    for label, line in zip(counts.rows, counts.get_matrix(COUNT_COLUMNS), strict=True):
        if not math.isnan(line[0]):
            texts[label] = (_format_arm(*line[:2]), _format_arm(*line[2:]))
    return texts


def _format_arm(people: float, events: float) -> str:
    return f"{people:.0f}" if math.isnan(events) else f"{events:.0f}/{people:.0f}"
