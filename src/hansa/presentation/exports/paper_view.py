"""An answer as the workbook and the LaTeX tables show it, which are read by people."""

from __future__ import annotations

from msgspec.structs import replace

from hansa.presentation.answer_view import AnswerView
from hansa.presentation.baseline_table import FORMATTED, make_baseline_table
from hansa.presentation.effects import list_shown_remarks, make_model_table
from hansa.presentation.incomplete_answers import select_gaps
from hansa.presentation.plain_words import PlainWords

_ESTIMATES = "estimates"


def prepare_for_paper(
    answer: AnswerView, words: PlainWords | None = None, *, adds_estimates: bool = False
) -> AnswerView:
    """Return an answer with the short form of each Table 1, and with labels in its remarks.

    Args:
        answer: the answer, with any labels.
        words: rewords the remarks; None leaves the names of settings in them.
        adds_estimates: whether the short form of each model becomes a further table.
    """
    tables = dict(answer.tables)
    if answer.kind == "table_one" and FORMATTED in tables:
        baseline = make_baseline_table(answer)
        tables[FORMATTED] = replace(baseline, remarks=[*select_gaps(answer.remarks), *baseline.remarks])
    tables = {name: prepare_for_paper(table, words, adds_estimates=adds_estimates) for name, table in tables.items()}

    references = list_shown_remarks(answer)  # a model's short form is made from these
    remarks = []
    for remark in answer.remarks:
        if remark in references:
            remarks.append(remark)
        elif text := remark if words is None else words.reword(remark):
            remarks.append(answer.labels.name_in_sentence(text))

    estimates = make_model_table(answer) if adds_estimates else None
    if estimates is not None:
        qualifications = [remark for remark in remarks if remark not in references]
        estimates = replace(estimates, remarks=qualifications, accounting=answer.accounting, labels=answer.labels)
        tables = {_ESTIMATES: estimates, **tables}
    return replace(answer, tables=tables, remarks=remarks)
