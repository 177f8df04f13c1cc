"""Lays out the estimates of a study's exposure: as a table with footnotes, as a forest plot, and for a terminal."""

from __future__ import annotations

import string
import textwrap
from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from hansa.artifacts.saved_run import SavedRun
from hansa.core.plurals import format_count
from hansa.presentation.answer_view import AnswerView
from hansa.presentation.effects import name_ratio, name_scale
from hansa.presentation.incomplete_answers import states_omission
from hansa.presentation.paper_numbers import DAGGER, ROUNDING_NOTE, unmark_effect
from hansa.presentation.plain_text import MAX_WIDTH, format_answer
from hansa.presentation.plots.chart import Chart
from hansa.presentation.plots.forest import plot_effects
from hansa.presentation.rounded_numbers import MARK
from hansa.reporting.exposure.estimates import Line, Panel, list_panels

_SCREEN_LINES: Final = 32
"""The terminal gets no further footnotes beyond this many lines."""


class Row(NamedTuple):
    """A line as text. ``marks`` are the letters of its footnotes."""

    label: str
    marks: str
    cells: list[str]
    is_heading: bool
    is_nested: bool


class MainTable(NamedTuple):
    """The table of one panel.

    Args:
        title: its caption.
        head: the names of the columns after that of the labels.
        rows: its lines.
        footnotes: the remarks by their letter.
        methods: what each analysis has computed.
    """

    title: str
    head: list[str]
    rows: list[Row]
    footnotes: dict[str, str]
    methods: list[str]

    def to_view(self) -> AnswerView:
        """Return the table as texts, for the exports. Its remarks are the footnotes."""
        labels = [f"{'  ' * row.is_nested}{row.label}" + (f" [{row.marks}]" if row.marks else "") for row in self.rows]

        # An empty text would stand for the cell's number, so a blank cell has a space.
        texts = {name: [row.cells[index] or " " for row in self.rows] for index, name in enumerate(self.head)}
        values = [[0.0] * len(labels) for _ in self.head]
        remarks = [f"[{mark}] {remark}" for mark, remark in self.footnotes.items()]
        return AnswerView(rows=labels, names=self.head, values=values, texts=texts, remarks=[*remarks, *self.methods])


def tabulate_panel(panel: Panel, *, has_counts: bool = True) -> MainTable:
    """Return a panel's table, without the columns that no line fills. ``has_counts`` adds each arm's people and events."""
    scale = "Estimate" if panel.model is None else name_scale(panel.model)
    is_ratio = panel.model is not None and bool(name_ratio(panel.model))
    unit = "events/N" if any("/" in line.effect.counts[0] for line in panel.lines) else "N"
    head = ["N", f"Exposed, {unit}", f"Reference, {unit}", f"{scale} (95% CI)", "p", "p for interaction"]

    marks: dict[str, str] = {}
    rows = []
    for line in panel.lines:
        effect = unmark_effect(line.effect, is_ratio=is_ratio)
        p_values = ["", effect.p_text] if effect.is_heading else [effect.p_text, ""]
        letters = [marks.setdefault(remark, _make_mark(len(marks))) for remark in dict.fromkeys(line.remarks)]
        counts = effect.counts if has_counts else ("", "")
        cells = [line.rows, *counts, effect.text, *p_values]
        rows.append(Row(effect.label, ",".join(sorted(letters)), cells, effect.is_heading, line.is_nested))

    footnotes = {mark: remark.replace(f"({MARK})", f"({DAGGER})") for remark, mark in marks.items()}
    if any(DAGGER in text for row in rows for text in (row.label, *row.cells)):
        footnotes[DAGGER] = ROUNDING_NOTE.removeprefix(f"{DAGGER} ")

    filled = [index for index in range(len(head)) if any(row.cells[index] for row in rows)]
    rows = [row._replace(cells=[row.cells[index] for index in filled]) for row in rows]
    return MainTable(panel.title, [head[index] for index in filled], rows, footnotes, panel.methods)


def _make_mark(index: int) -> str:
    """Return the letters of a footnote.

    >>> _make_mark(0), _make_mark(27)
    ('a', 'bb')
    """
    repeats, position = divmod(index, len(string.ascii_lowercase))
    return string.ascii_lowercase[position] * (repeats + 1)


def plot_panels(panels: Sequence[Panel]) -> list[Chart]:
    """Return a forest plot for each panel that has an answer."""
    charts = []
    for panel in panels:
        if panel.model is not None:
            # A figure is often read without its table, so it repeats whom or what an estimate lacks.
            remarks = [remark for line in panel.lines for remark in _name_omissions(line)]
            model = replace(panel.model, remarks=list(dict.fromkeys(remarks)))
            charts.append(plot_effects(model, panel.title, [line.effect for line in panel.lines]))
    return charts


def _name_omissions(line: Line) -> list[str]:
    """Return a line's remarks, with its label before those that say which people or covariates its estimate lacks."""
    # The prefix in the test keeps a remark that opens with ``INCOMPLETE`` from matching by that opening alone.
    return [f"{line.effect.label}: {remark}" if states_omission(f": {remark}") else remark for remark in line.remarks]


def summarize_exposure(run: SavedRun) -> list[str]:
    """Return the main table for a terminal, with as many footnotes as fit a screen; nothing if the run has no exposure."""
    tables = [tabulate_panel(panel, has_counts=False) for panel in list_panels(run)]
    if not tables:
        return []

    blocks = [[table.title, *format_answer(replace(table.to_view(), remarks=[])).splitlines()] for table in tables]
    room = _SCREEN_LINES - sum(map(len, blocks))
    unprinted = 0
    for table, block in zip(tables, blocks, strict=True):
        for mark, remark in table.footnotes.items():
            wrapped = textwrap.wrap(f"[{mark}] {remark}", MAX_WIDTH - 2, subsequent_indent="    ")
            if len(wrapped) <= room:
                block += wrapped
                room -= len(wrapped)
            else:
                unprinted += 1

    further = f", and {format_count(unprinted, 'further footnote')}" if unprinted else ""
    return [*(line for block in blocks for line in block), f"The report has all of the study's tables{further}."]
