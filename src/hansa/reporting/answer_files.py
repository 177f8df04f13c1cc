"""The files with an analysis's tables and figures, which are made from the answer in the run's status.

A hub sends only that status. ``hansa fetch`` makes the files where it runs, as a simulation does when it ends.
"""

from __future__ import annotations

import io
import zipfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from hansa.artifacts import result_table, saved_run
from hansa.artifacts.saved_run import SavedRun
from hansa.presentation.answer_view import AnswerView, format_path
from hansa.presentation.exports.csv_files import render_csv_files
from hansa.presentation.exports.latex import render_latex
from hansa.presentation.exports.paper_view import prepare_for_paper
from hansa.presentation.exports.sheets import make_file_stem, make_unique
from hansa.presentation.exports.workbook import render_workbook
from hansa.presentation.figure import make_figure
from hansa.presentation.plots.chart import Plot
from hansa.presentation.plots.choice import draw_table, list_plots, walk_plotted_tables
from hansa.presentation.plots.inline_svg import make_document
from hansa.reporting import facts
from hansa.reporting.exposure.estimates import list_panels
from hansa.reporting.exposure.main_table import plot_panels, tabulate_panel
from hansa.reporting.methods.paragraph import write_methods
from hansa.reporting.wording import label_run_answer, make_plain_words

ARCHIVE: Final = "answer.zip"
"""The name under which a browser downloads them all."""


def list_run_plots(run: SavedRun, answer: AnswerView) -> list[Plot]:
    """Return the plots of a run's answer, labelled from the settings of its query."""
    name, settings = facts.get_query(run)
    main_plots = [Plot((), chart) for chart in plot_panels(list_panels(run))]
    return main_plots + list_plots(label_run_answer(run, answer), {**settings, "name": name})


def render_answer_files(run: SavedRun) -> dict[str, bytes]:
    """Return the contents of the files by name; none if the run has no answer."""
    answer = result_table.read_answer(run.status)
    if answer is None:
        return {}

    files = render_csv_files(answer)
    labelled = label_run_answer(run, answer)
    words = make_plain_words(run)

    # Programs read workbooks too, so the lines keep their keys unless the plan asks for labels.
    has_labels = "labels" in facts.read_settings(run)
    files["tables.xlsx"] = render_workbook(
        prepare_for_paper(labelled, words, adds_estimates=True) if has_labels else answer
    )
    files["tables.tex"] = render_latex(prepare_for_paper(labelled, words)).encode()

    methods = write_methods(run)
    if methods:
        files["methods.txt"] = ("\n\n".join(methods) + "\n").encode(errors="replace")

    name, settings = facts.get_query(run)
    figures = []
    for path, table, query in walk_plotted_tables(labelled, {**settings, "name": name}):
        figures += [(path, svg) for svg in draw_table(table, query)]

    # The file's name says which table it shows, so the figure needs no caption.
    stems = make_unique(make_file_stem(format_path(path) or "figure") for path, _ in figures)
    for stem, (_, svg) in zip(stems, figures, strict=True):
        files[f"{stem}.svg"] = make_document(svg).encode()
    return files | _render_exposure_files(run, stems)


def _render_exposure_files(run: SavedRun, figure_stems: Sequence[str]) -> dict[str, bytes]:
    """Return the main table and the main figure; nothing unless a study names its exposure."""
    panels = list_panels(run)
    if not panels:
        return {}

    titles = make_unique(panel.title for panel in panels)

    def collect_tables(*, has_counts: bool) -> AnswerView:
        views = [tabulate_panel(panel, has_counts=has_counts).to_view() for panel in panels]
        return AnswerView(rows=[], names=[], values=[], tables=dict(zip(titles, views, strict=True)))

    # The arms' counts would not fit the width of an article, and the figure has them too.
    files = {
        "main-table.xlsx": render_workbook(collect_tables(has_counts=True)),
        "main-table.tex": render_latex(collect_tables(has_counts=False)).encode(),
    }

    plots = [Plot((), chart) for chart in plot_panels(panels)]
    if plots:
        (stem,) = make_unique(["main-figure"], reserved=figure_stems)
        files[f"{stem}.svg"] = make_figure(plots).svg.encode()
    return files


def write_answer_files(run_folder: Path) -> list[Path]:
    """Write the files into a run's folder, and return their paths."""
    paths = []
    for name, content in render_answer_files(saved_run.read_tail(run_folder)).items():
        path = run_folder / result_table.ANSWER_FOLDER / name
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(content)
        paths.append(path)
    return paths


def render_archive(run: SavedRun) -> bytes:
    """Return the files as a ZIP archive; empty if the run has no answer."""
    files = render_answer_files(run)
    if not files:
        return b""

    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, content in files.items():
            archive.writestr(f"{result_table.ANSWER_FOLDER}/{name}", content)
    return buffer.getvalue()
