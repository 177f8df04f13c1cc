"""What an answer lacks, and why."""

from __future__ import annotations

import math

from hansa.core.plurals import format_count
from hansa.presentation.answer_view import COLLECTIONS, DISPLAY_TABLES, AnswerView, TablePath
from hansa.presentation.effects import MODEL_KINDS, format_term
from hansa.reporting.facts import format_setting


def list_withheld(answer: AnswerView, path: TablePath = (), *, may_suppress: bool) -> list[tuple[str, str]]:
    """Return the name of each table that is missing or has gaps, with the reason.

    Args:
        answer, path: an answer, and where it lies in the run's.
        may_suppress: whether the plan suppresses small cells. If not, a value without a number is merely undefined.
    """
    reasons = []
    if answer.kind == "withheld":
        reasons += ["No answer.", *answer.remarks]

    rows_with_gaps = _list_rows_with_gaps(answer)
    if rows_with_gaps and may_suppress:
        named_rows = format_setting(rows_with_gaps)
        reasons.append(
            f"Values are suppressed as small cells, or undefined, in {format_count(len(rows_with_gaps), 'row')}: {named_rows}."
        )

    if answer.accounting is not None:
        steps = [step for step, rows in answer.accounting.list_counts() if rows is None]
        if steps:
            reasons.append(
                f"These counts are below the minimum cell size, or would reveal one that is: {'; '.join(steps)}."
            )

    entries = [(answer.labels.name_table(path) or "answer", " ".join(reasons))] if reasons else []
    for name, table in answer.tables.items():
        # Other further tables, such as those of tests, have empty cells by design, and share the gaps of the main one.
        if answer.kind in COLLECTIONS or table.kind not in ("", *DISPLAY_TABLES) or name == "calibration":
            entries += list_withheld(table, (*path, name), may_suppress=may_suppress)
    return entries


def _list_rows_with_gaps(answer: AnswerView) -> list[str]:
    if answer.kind in COLLECTIONS:  # Its own table only lists the parts.
        return []

    # A meta-analysis has columns that apply only to sites or only to pooled estimates.
    columns = ["coefficient"] if answer.kind == "meta_analysis" else None
    rows = zip(answer.rows, answer.get_matrix(columns), strict=True)
    names = [format_term(label) for label, values in rows if any(map(math.isnan, values))]
    return list(map(answer.labels.name_term, names)) if answer.kind in MODEL_KINDS else names
