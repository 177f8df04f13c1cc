"""An answer as HTML, with its plots, for reports and notebooks."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, final

from markupsafe import Markup

from hansa.presentation.answer_view import (
    COLLECTIONS,
    CURVE,
    DISPLAY_TABLES,
    INTERACTION,
    AnswerView,
    TablePath,
)
from hansa.presentation.baseline_table import FORMATTED, make_baseline_table
from hansa.presentation.effects import MODEL_KINDS, format_term, list_group_models, list_shown_remarks
from hansa.presentation.html_blocks import EMPTY, collapsible, paragraph, paragraphs, table
from hansa.presentation.incomplete_answers import drop_gaps, select_gaps
from hansa.presentation.model_layout import arrange_model
from hansa.presentation.number_formats import DASH, explain_mark, format_cell
from hansa.presentation.plain_words import CHECK_CODING, PlainWords
from hansa.presentation.plots.choice import (
    draw_table,
    get_part_query,
    has_plots,
    repeats_first_table,
)
from hansa.presentation.plots.inline_svg import make_document
from hansa.presentation.shared_remarks import SharedRemarks, merge_line_remarks
from hansa.presentation.short_tables import format_statistic, shorten_table
from hansa.presentation.svg_charts import read_size
from hansa.presentation.templating import render_macro, render_page

MAX_ROWS: Final = 200
"""The maximum number of rows that a table shows."""
_MAX_OPEN_ROWS: Final = 30
"""A longer table is collapsed if a plot shows it, as a survival curve does."""
_HEADINGS: Final = {
    "aic": "AIC",
    "auc": "AUC",
    "brier": "Brier score",
    "ci": "CI",
    "smd": "SMD",
    "rmse": "RMSE",
    "mae": "MAE",
    "I2": "I²",
}


def render_for_notebook(answer: AnswerView, remarks: Sequence[str] = ()) -> str:
    """Render an answer as a fragment with its own styles, followed by ``remarks``."""
    page = _Page(answer, make_document, {}, has_links=False)
    content = page.render_answer(answer, {}, (), draw_table(answer, {})) + explain_dashes(answer)
    return render_page("notebook/answer.html", content=content, remarks=remarks)


def render_for_report(
    answer: AnswerView, query: Mapping[str, Any], captions: Mapping[str, str], *, words: PlainWords | None = None
) -> Markup:
    """Render an answer for a page that has the report's style sheet.

    Args:
        answer: the answer.
        query: the name and the settings of its query.
        captions: what each analysis of a study estimates.
        words: rewords the remarks for co-authors; None shows them as they are.
    """
    page = _Page(answer, embed_in_report, captions, words=words)
    return page.render_answer(answer, query, (), draw_table(answer, query)) + page.render_rare_values()


def render_further_tables(answer: AnswerView, query: Mapping[str, Any], words: PlainWords) -> Markup:
    """Render what :func:`render_for_report` shows below the answer's own table."""
    return _Page(answer, embed_in_report, {}, words=words).render_further_tables(answer, query, ())


def explain_dashes(answer: AnswerView) -> Markup:
    """Render the meaning of a dash, if any of an answer's tables has one."""
    cells = (cell for _, part in answer.walk() for column in part.list_cells() for cell in column)
    return paragraph(explain_mark("A dash"), "faint") if DASH in map(format_cell, cells) else EMPTY


def embed_in_report(chart: str) -> str:
    """Give a chart its natural width, so that the text of all charts has the same size."""
    width, _ = read_size(chart)
    return chart.replace('<svg class="chart"', f'<svg class="chart sized" width="{1.2 * width:.0f}"', 1)


def render_table(answer: AnswerView, *, is_folded: bool = False) -> Markup:
    """Render the short form of an answer's own table, unless ``is_folded``, and below it the full one, collapsed."""
    answer = arrange_model(answer)
    short_form = None if is_folded else shorten_table(answer)
    if short_form is None and not is_folded:
        return _render_cells(answer)

    if short_form is None:
        return collapsible("All numbers", _render_cells(answer))
    return _render_cells(short_form) + collapsible("All numbers", _render_cells(answer), "extra")


def _render_cells(answer: AnswerView) -> Markup:
    columns = [[format_cell(cell) for cell in cells[:MAX_ROWS]] for cells in answer.list_cells()]
    rows = list(zip(answer.rows[:MAX_ROWS], *columns, strict=True))

    corner = "time" if answer.kind == "survival" else ""
    html = table([corner, *map(_format_heading, answer.names)], rows)
    if len(answer.rows) > MAX_ROWS:
        html += paragraph(f"The first {MAX_ROWS} of {len(answer.rows):,} rows; the CSV file has all.", "faint")
    return html


def _format_heading(name: str) -> str:
    first, *others = name.split("_")
    return " ".join([_HEADINGS.get(first, first), *others])


@final
class _Page:
    """Renders the tables of one answer in their order. A notebook has no links, because it may show several answers."""

    def __init__(
        self,
        answer: AnswerView,
        embed: Callable[[str], str],
        captions: Mapping[str, str],
        *,
        has_links: bool = True,
        words: PlainWords | None = None,
    ) -> None:
        self._embed = embed
        self._captions = captions
        self._has_links = has_links
        self._words = words
        self._labels = answer.labels
        self._rare_values = _find_rare_values(answer) if words and answer.kind in COLLECTIONS else {}
        self._remarks = SharedRemarks(map(self._word_remarks, _list_shown_tables(answer)))

    def _reword(self, text: str) -> str:
        return self._labels.name_in_sentence(self._words.reword(text) if self._words else text)

    def _word_remarks(self, answer: AnswerView) -> list[str]:
        texts = [self._reword(remark) for remark in _list_remarks(answer) if remark not in self._rare_values]
        return list(dict.fromkeys(filter(None, texts)))

    def render_rare_values(self) -> Markup:
        """Render the values that some sites lack, once. A rehearsal cannot find a real site that codes them otherwise."""
        sentences = [
            f"{self._reword(remark)} This concerns {', '.join(names)}." for remark, names in self._rare_values.items()
        ]
        if not sentences:
            return EMPTY
        return render_macro("answer.html", "further_table", "Values that are rare at some sites", paragraphs(sentences))

    def render_answer(
        self,
        answer: AnswerView,
        query: Mapping[str, Any],
        path: TablePath,
        charts: list[str],
        *,
        is_folded: bool = False,
    ) -> Markup:
        """Render an answer's table, notes, remarks and ``charts``, and then its further tables."""
        gaps = paragraphs(map(self._reword, select_gaps(answer.remarks)), "above")
        if repeats_first_table(answer):
            return gaps + self.render_further_tables(answer, query, path)

        if answer.kind == "study" and self._has_links and not path and answer.rows == list(answer.tables):
            sizes = map(format_cell, answer.get_column("rows"))
            numbers = render_macro("answer.html", "contents", zip(answer.tables.items(), sizes, strict=True))
        elif answer.kind == "withheld" and not answer.rows:
            numbers = paragraph("There is no answer.")
        else:
            is_long = len(answer.rows) > _MAX_OPEN_ROWS and answer.kind not in MODEL_KINDS
            plot_suffices = bool(charts) and (is_long or answer.kind == "meta_analysis")
            numbers = render_table(answer, is_folded=is_folded or plot_suffices)

        title = self._labels.name_table(path)
        remarks = [self._remarks.place(text, title) for text in self._word_remarks(answer)]
        small_print = paragraphs([_describe_notes(answer), self._reword(_describe_accounting(answer))], "faint")
        small_print += render_macro("answer.html", "remarks", remarks, self._has_links)

        html = render_macro("answer.html", "analysis", numbers, small_print, map(self._embed, charts))
        return gaps + html + self.render_further_tables(answer, query, path)

    def render_further_tables(self, answer: AnswerView, query: Mapping[str, Any], path: TablePath) -> Markup:
        """Render an answer's further tables. Those that serve further computation come last, and are collapsed."""
        blocks = []
        appendices = []
        for position, (name, further) in enumerate(_get_further_tables(answer).items(), 1):
            is_pooled_term = answer.kind == further.kind == "meta_analysis"
            shown_name = self._labels.name_term(format_term(name)) if is_pooled_term else name
            title = self._labels.name_table((*path, shown_name))
            if answer.is_covariance(name) or further.kind == CURVE:
                content = _render_cells(arrange_model(further))
                appendices.append(render_macro("answer.html", "appendix", title, content, "extra"))
                continue

            if answer.kind == "table_one":  # its short form has the lines and tests that matter
                content = _render_cells(further) + paragraphs(further.remarks, "faint")
                appendices.append(render_macro("answer.html", "appendix", title, content))
                continue

            further_query = get_part_query(answer, query, name)
            charts = draw_table(further, further_query) if has_plots(answer, further) else []
            is_shown_above = bool(list_group_models(answer))
            content = self.render_answer(further, further_query, (*path, shown_name), charts, is_folded=is_shown_above)

            if answer.kind in COLLECTIONS and not path:
                anchor = f"analysis-{position}" if self._has_links else None
                blocks.append(render_macro("answer.html", "part", title, anchor, self._captions.get(name, ""), content))
            else:
                blocks.append(render_macro("answer.html", "further_table", title, content))
        return EMPTY.join([*blocks, *appendices])


def _get_further_tables(answer: AnswerView) -> dict[str, AnswerView]:
    return {name: part for name, part in answer.tables.items() if part.kind not in DISPLAY_TABLES}


def _find_rare_values(collection: AnswerView) -> dict[str, list[str]]:
    """Return each remark on a value that some sites lack, with the analyses or groups that have it."""
    names_by_remark: dict[str, list[str]] = {}
    for name, part in collection.tables.items():
        for remark in dict.fromkeys(remark for _, inner in part.walk() for remark in inner.remarks):
            if remark.endswith(CHECK_CODING):
                names_by_remark.setdefault(remark, []).append(name)
    return names_by_remark


def _list_shown_tables(answer: AnswerView) -> list[AnswerView]:
    if answer.kind == "table_one":
        return [answer]

    further = [part for own in _get_further_tables(answer).values() for part in _list_shown_tables(own)]
    return further if repeats_first_table(answer) else [answer, *further]


def _list_remarks(answer: AnswerView) -> list[str]:
    """Return a table's remarks, without those that a line of it, or a withheld part of it, already gives."""
    remarks = drop_gaps(answer.remarks)
    if answer.kind == "table_one" and FORMATTED in answer.tables:
        remarks += make_baseline_table(answer).remarks

    shown = list_shown_remarks(answer)
    withheld = tuple(
        f"There is no answer for {name}: " for name, part in answer.tables.items() if part.kind == "withheld"
    )
    remarks = [remark for remark in remarks if remark not in shown and not remark.startswith(withheld)]
    return merge_line_remarks(remarks, answer.rows)


def _describe_notes(answer: AnswerView) -> str:
    """Return the notes that the page shows nowhere else."""
    notes = {name: value for name, value in answer.marked_notes.items() if not name.endswith(INTERACTION)}
    notes.pop("rounds", None)  # how long a fit took says nothing about its result
    if answer.accounting and notes.get("rows") == answer.accounting.rows_used:
        notes.pop("rows", None)
    return "; ".join(f"{_format_heading(name)}: {format_statistic(name, value)}" for name, value in notes.items())


def _describe_accounting(answer: AnswerView) -> str:
    if answer.accounting is None:
        return ""

    text = "; ".join(line.strip() for line in str(answer.accounting).splitlines())
    return text.replace("@prediction", "the prediction")
