"""An answer as HTML, with its plots, for reports and notebooks."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from markupsafe import Markup

from hansa.presentation.answer_view import AnswerView, TablePath, format_path
from hansa.presentation.effects import make_model_table
from hansa.presentation.html_blocks import EMPTY, paragraph, paragraphs, table
from hansa.presentation.number_formats import DASH, explain_mark, format_cell
from hansa.presentation.plots.choice import (
    COLLECTIONS,
    draw_table,
    get_part_query,
    has_plots,
    repeats_first_table,
)
from hansa.presentation.plots.inline_svg import make_document
from hansa.presentation.svg_charts import read_size
from hansa.presentation.templating import render_macro, render_page

MAX_ROWS: Final = 200
"""The maximum number of rows that a table shows."""
_MAX_OPEN_ROWS: Final = 30
"""A longer table is collapsed if a plot shows it, as a survival curve does."""
_FORMATTED: Final = "formatted"


def render_for_notebook(answer: AnswerView, remarks: Sequence[str] = ()) -> str:
    """Render an answer as a fragment with its own styles, followed by ``remarks``."""
    content = _render_answer(answer, {}, (), draw_table(answer, {}), make_document)
    return render_page("notebook/answer.html", content=content, remarks=remarks)


def render_for_report(answer: AnswerView, query: Mapping[str, Any]) -> Markup:
    """Render an answer for a page that has the report's style sheet. ``query`` has the name and settings of its query."""
    return _render_answer(answer, query, (), draw_table(answer, query), _embed_in_report)


def render_further_tables(answer: AnswerView, query: Mapping[str, Any]) -> Markup:
    """Render what :func:`render_for_report` shows below the answer's own table."""
    return _render_further_tables(answer, query, (), _embed_in_report)


def _embed_in_report(chart: str) -> str:
    """Give a chart its natural width, so that the text of all charts has the same size."""
    width, _ = read_size(chart)
    return chart.replace('<svg class="chart"', f'<svg class="chart sized" width="{1.2 * width:.0f}"', 1)


def render_table(answer: AnswerView) -> Markup:
    """Render an answer's own table, with notes on suppressed cells and omitted rows."""
    columns = [[format_cell(cell) for cell in cells[:MAX_ROWS]] for cells in answer.list_cells()]
    rows = list(zip(answer.rows[:MAX_ROWS], *columns, strict=True))

    notes = []
    if any(DASH in row for row in rows):
        notes.append(explain_mark("A dash"))
    if len(answer.rows) > MAX_ROWS:
        notes.append(f"The first {MAX_ROWS} of {len(answer.rows):,} rows; the CSV file has all.")

    head = ["", *(heading.replace("_", " ") for heading in answer.headings)]
    return table(head, rows) + paragraph(" ".join(notes), "faint")


def _render_answer(
    answer: AnswerView, query: Mapping[str, Any], path: TablePath, charts: list[str], embed: Callable[[str], str]
) -> Markup:
    """Render an answer's table, notes, remarks and ``charts``, and then its further tables."""
    if repeats_first_table(answer):
        return _render_further_tables(answer, query, path, embed)

    short_form = answer.tables.get(_FORMATTED) if answer.kind == "table_one" else make_model_table(answer)
    short_table = EMPTY if short_form is None else render_table(short_form)
    plot_suffices = bool(charts) and (len(answer.rows) > _MAX_OPEN_ROWS or answer.kind == "meta_analysis")
    is_folded = short_form is not None or plot_suffices

    notes = "; ".join(f"{name.replace('_', ' ')}: {format_cell(value)}" for name, value in answer.marked_notes.items())
    remarks = answer.remarks if short_form is None else [*answer.remarks, *short_form.remarks]
    small_print = paragraphs([notes, _describe_accounting(answer), " ".join(dict.fromkeys(remarks))], "faint")

    html = render_macro(
        "answer.html", "analysis", short_table, render_table(answer), is_folded, small_print, map(embed, charts)
    )
    return html + _render_further_tables(answer, query, path, embed)


def _describe_accounting(answer: AnswerView) -> str:
    if answer.accounting is None:
        return ""
    return "; ".join(line.strip() for line in str(answer.accounting).splitlines())


def _render_further_tables(
    answer: AnswerView, query: Mapping[str, Any], path: TablePath, embed: Callable[[str], str]
) -> Markup:
    blocks = []
    for name, further in answer.tables.items():
        if answer.kind == "table_one" and name == _FORMATTED:
            continue

        further_query = get_part_query(answer, query, name)
        charts = draw_table(further, further_query) if has_plots(answer, further) else []
        content = _render_answer(further, further_query, (*path, name), charts, embed)

        title = format_path((*path, name))
        is_analysis = answer.kind in COLLECTIONS and not path
        blocks.append(
            render_macro("answer.html", "further_table", title, content, answer.is_covariance(name), is_analysis)
        )
    return EMPTY.join(blocks)
