"""The report of an analysis: its question in words, its answer as tables, and the plots that suit it.

The answer is read from the run's status as plain data, so no query's code is needed.
"""

from __future__ import annotations

import csv
import re
from collections import defaultdict
from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import quote

from markupsafe import Markup

from hansa.artifacts import result_table
from hansa.artifacts.saved_run import SavedRun
from hansa.config.built_in_entries import QUERIES
from hansa.presentation.answer_html import (
    embed_in_report,
    explain_dashes,
    render_for_report,
    render_further_tables,
    render_table,
)
from hansa.presentation.answer_view import COLLECTIONS, AnswerView, format_path
from hansa.presentation.effects import MODEL_KINDS
from hansa.presentation.html_blocks import (
    EMPTY,
    collapsible,
    figures,
    key_value_table,
    paragraph,
    paragraphs,
    preformatted,
)
from hansa.presentation.incomplete_answers import drop_gaps, select_gaps
from hansa.presentation.number_formats import DASH
from hansa.presentation.plain_words import PlainWords
from hansa.presentation.plots.chart import Plot
from hansa.presentation.plots.choice import draw_table, get_part_query
from hansa.presentation.shared_remarks import merge_line_remarks
from hansa.presentation.short_tables import format_statistic
from hansa.presentation.templating import render_macro
from hansa.reporting import answer_files, facts, fleet
from hansa.reporting.exposure.estimates import list_panels
from hansa.reporting.exposure.main_table import plot_panels, tabulate_panel
from hansa.reporting.facts import format_setting
from hansa.reporting.methods.estimators import describe_estimator
from hansa.reporting.methods.paragraph import write_methods
from hansa.reporting.methods.withheld import list_withheld
from hansa.reporting.wording import label_query, label_run_answer, make_plain_words, read_labels

CSV: Final = "answer.csv"
"""The name under which a browser downloads the answer."""
_TEMPLATE: Final = "report/answers.html"
_MAX_INLINE_CSV: Final = 1 << 20
"""The maximum length of a CSV file that a static page embeds."""
_STACKED_KINDS: Final = (*COLLECTIONS, "table_one", "meta_analysis")
"""The kinds of answer whose own table is not what a reader looks for first."""


def describe_question(name: str, settings: Mapping[str, Any]) -> str:
    """Return a query as a question; for a user's own query, its name.

    >>> describe_question("correlation", {"columns": ["age", "chol", "bmi"]})
    'How are age, chol and bmi correlated?'
    """
    fields = defaultdict(lambda: "…", {key: format_setting(value) for key, value in settings.items()})
    fields["query"] = facts.look_up("queries", facts.get_table(settings, "query").get("name")).name
    fields["grouping"] = f", by {settings['by']}" if settings.get("by") else ""
    if name in MODEL_KINDS and settings.get("formula"):
        return f"What are the coefficients of the model {settings['formula']}?"
    if name in QUERIES:
        return QUERIES[name].question.format_map(fields)
    return f"The query {name or 'of the plan'}."


def _describe_fleet_question(run: SavedRun) -> str:
    """Return the question of a ``fleet_statistics`` run."""
    protocol = facts.get_table(facts.read_settings(run), "protocol")
    measurements = {**facts.get_table(protocol, "means"), **facts.get_table(protocol, "histograms")}
    return f"What values do the devices have for {format_setting(list(measurements))}?"


def render_answer(run: SavedRun, at: str) -> Markup:
    """Render an analysis's question and, once it has one, its answer.

    Args:
        run: the run.
        at: the URL prefix of its files; empty for a static page, which embeds the CSV file.
    """
    name, settings = facts.get_query(run)
    lead = (
        _describe_fleet_question(run)
        if fleet.is_fleet(run)
        else describe_question(name, label_query(settings, read_labels(run)))
    )
    question = paragraph(lead, "lead")
    answer = result_table.read_answer(run.status)
    if answer is None:
        printed = result_table.get_answer(run.status, "text")
        if printed:
            return question + preformatted(printed) + _render_download(run, at)
        return question + paragraph(_explain_absence(run))

    words = make_plain_words(run)
    answer = label_run_answer(run, answer)
    query = {**settings, "name": name}
    file_locations = render_macro(_TEMPLATE, "file_locations", at, answer_files.ARCHIVE, result_table.ANSWER_FOLDER)
    footer = file_locations + _render_advice(answer, words)
    if answer.kind in _STACKED_KINDS:
        tables = render_for_report(answer, query, _write_captions(answer, query), words=words)
        opening = _render_exposure(run) or question
        return opening + explain_dashes(answer) + tables + _render_download(run, at) + footer

    notes = [
        (key.replace("_", " "), format_statistic(key, value), "")
        for key, value in answer.marked_notes.items()
        if key != "rounds"
    ]
    remarks = map(words.reword, merge_line_remarks(drop_gaps(answer.remarks), answer.rows))
    summary = (
        figures(notes) + _render_accounting(run) + paragraphs(map(answer.labels.name_in_sentence, remarks), "faint")
    )
    numbers = render_table(answer) + explain_dashes(answer) + _render_download(run, at)
    main = render_macro(_TEMPLATE, "side_by_side", draw_table(answer, query), numbers)
    gaps = paragraphs(map(words.reword, select_gaps(answer.remarks)), "above")
    return question + gaps + summary + main + render_further_tables(answer, query, words) + footer


def _render_exposure(run: SavedRun) -> Markup:
    """Render the main table and figure, and the heading of the appendix; empty unless a study names its exposure."""
    from hansa.presentation.plots.rendering import render_svg

    panels = []
    for panel in list_panels(run):
        charts = [embed_in_report(render_svg([Plot((), chart)])) for chart in plot_panels([panel])]
        panels.append((tabulate_panel(panel), charts))
    return render_macro(_TEMPLATE, "exposure", panels) if panels else EMPTY


def _write_captions(answer: AnswerView, query: Mapping[str, Any]) -> dict[str, str]:
    """Return a sentence on each analysis of a study, because its table names neither its outcome nor its method."""
    variables = facts.get_table(label_query(query, answer.labels), "variables")
    captions = {}
    for name in facts.get_table(query, "analyses") if answer.kind == "study" else ():
        part_query = label_query(get_part_query(answer, query, name), answer.labels)
        phrase = describe_estimator(part_query, variables)
        captions[name] = f"{phrase[:1].upper()}{phrase[1:]}."
    return captions


def _render_advice(answer: AnswerView, words: PlainWords) -> Markup:
    """Render the full text of each remark that the page rewords, folded away."""
    titles_by_remark: dict[str, list[str]] = {}
    for path, part in answer.walk():
        for remark in part.remarks:
            if words.reword(remark) != remark:
                titles_by_remark.setdefault(remark, []).append(format_path(path) or "answer")

    rows = [(", ".join(titles), remark) for remark, titles in titles_by_remark.items()]
    return collapsible("For the analyst: the remarks with their settings and remedies", key_value_table(rows))


def render_withheld(run: SavedRun) -> Markup:
    """Render what the answer lacks, and why; empty if the run has no answer."""
    answer = result_table.read_answer(run.status)
    if answer is None:
        return EMPTY

    words = make_plain_words(run)
    entries = list_withheld(label_run_answer(run, answer), may_suppress=facts.get_min_rows(run) > 1)
    rows = [(title, words.reword(reason)) for title, reason in entries]
    return key_value_table(rows) or paragraph("Nothing was withheld.")


def render_methods(run: SavedRun) -> Markup:
    """Render the methods paragraph and the definitions of the plan's variables; empty if the run has no answer."""
    methods = write_methods(run)
    variables = facts.get_table(facts.read_settings(run), "variables") if methods else {}
    definitions = [(name, _describe_definition(definition)) for name, definition in variables.items()]

    # As one paragraph, the methods of a large study would fill a page.
    parts = [part for text in methods for part in re.split(r" (?=The analysis “)", text)]
    return paragraphs(parts) + collapsible(
        "Definitions of the variables", key_value_table(definitions, ("Variable", "Definition"))
    )


def _describe_definition(definition: object) -> str:
    """Return a variable's definition for a reader.

    >>> _describe_definition({"from": "code", "recode": {"1": "dead", "9": ""}})
    'from: code; recode: 1 → dead, 9 → missing'
    """
    if isinstance(definition, Mapping) and "recode" in definition:
        codes = facts.get_table(definition, "recode")
        pairs = [f"{old} → {format_setting(new) or 'missing'}" for old, new in codes.items()]
        return format_setting({**definition, "recode": ", ".join(pairs)})
    return format_setting(definition)


def _render_accounting(run: SavedRun) -> Markup:
    """Render the rows and sites behind the answer as tiles; empty if they were not counted."""
    lines = result_table.get_answer(run.status, "accounting").splitlines()
    counts = [row for row in csv.reader(lines[1:]) if len(row) == 2]
    labels = read_labels(run)
    return figures(
        (labels.name_in_sentence(step), count or DASH, "" if count else "withheld") for step, count in counts
    )


def _render_download(run: SavedRun, at: str) -> Markup:
    """Render the link to the answer's CSV file; empty if a static page would have to embed too large a file."""
    content = result_table.get_answer(run.status, "csv")
    if at:
        url = at + CSV
    elif len(content) <= _MAX_INLINE_CSV:
        url = f"data:text/csv;charset=utf-8,{quote(content, errors='replace')}"
    else:
        return EMPTY

    return render_macro(_TEMPLATE, "download", url, CSV)


def _explain_absence(run: SavedRun) -> str:
    status = facts.get_status(run)
    if status not in facts.ENDED:
        return "There is no answer yet."
    if status != "completed":
        return "The run ended without an answer."
    return "The answer is not among these files: it is on the server's machine, or you may not fetch it."
