"""The page that compares runs: their curves, their results and the settings in which they differ."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import zip_longest

from hansa.artifacts import metric_series
from hansa.artifacts.assessment_text import NOT_COMPARABLE
from hansa.artifacts.metric_text import format_metric
from hansa.artifacts.saved_run import SavedRun
from hansa.console.pages import make_run_url
from hansa.console.run_rows import display_name
from hansa.core.metric_names import parse_metric_name, strip_split
from hansa.presentation import svg_charts
from hansa.presentation.html_blocks import captioned
from hansa.presentation.svg_charts import Series
from hansa.presentation.svg_plots import draw_probabilities
from hansa.presentation.templating import render_page
from hansa.reporting import facts
from hansa.reporting.assessments import list_assessments
from hansa.reporting.classification import ROC_AXES
from hansa.reporting.compare import SETTINGS_HEADING, compare_runs
from hansa.reporting.details import find_full_scale


def render_comparison(header: str, runs: Sequence[SavedRun], omissions: Sequence[str] = ()) -> str:
    """Render overlaid curves and the tables of ``hansa compare``; ``omissions`` say why selected runs are missing."""
    names = _name_runs(runs)
    plotted = runs[: svg_charts.STYLES]  # as many as there are distinct line styles
    in_view, folded = _draw_charts(plotted, names)
    tables, notes = _tabulate(runs, names)

    return render_page(
        "console/run/comparison.html",
        top=header,
        runs=[
            (name, make_run_url(run.folder.name), facts.get_status(run)) for run, name in zip(runs, names, strict=True)
        ],
        omissions=omissions,
        tones=facts.STATUS_CLASSES,
        n_plotted=len(plotted),
        in_view=[captioned(chart) for chart in in_view],
        folded=[captioned(chart) for chart in folded],
        caveat=NOT_COMPARABLE if sum(not run.virtual and bool(list_assessments(run)) for run in runs) > 1 else "",
        tables=tables,
        notes=notes,
    )


def _name_runs(runs: Sequence[SavedRun]) -> list[str]:
    """Return each run's name, followed by the start of its ID if another run has the same."""
    titles = [display_name(run) for run in runs]
    names = []
    for run, title in zip(runs, titles, strict=True):
        needs_id = titles.count(title) > 1 and title != run.folder.name
        names.append(f"{title} {run.folder.name[:8]}" if needs_id else title)
    return names


def _tabulate(runs: Sequence[SavedRun], names: Sequence[str]) -> tuple[dict[str, Sequence[Sequence[str]]], list[str]]:
    """Return the lines of each table by its title, the differing settings first, and the notes."""
    comparison = compare_runs(runs, names=names)
    head, *rows = comparison.lines()
    sections, sentences = _split_sections(rows, len(head))
    sentences += comparison.notes
    if not all(run.virtual for run in runs):
        sentences.append("For a networked run, messages and bytes count only what passed through the hub.")

    titles = sorted(sections, key=lambda title: title != SETTINGS_HEADING.capitalize())
    tables: dict[str, Sequence[Sequence[str]]] = {title: [head, *sections[title]] for title in titles}

    experiment_lines = comparison.experiment_lines()
    if experiment_lines:
        tables["Across seeds"] = experiment_lines
    return tables, sentences


def _split_sections(rows: Sequence[Sequence[str]], width: int) -> tuple[dict[str, list[list[str]]], list[str]]:
    """Split the lines of a comparison into tables by title, and sentences.

    A line of one cell is a title if a table row follows it, and otherwise a sentence.
    """
    title = "Results"
    sections: dict[str, list[list[str]]] = {title: []}
    sentences = []
    for row, next_row in zip_longest(rows, rows[1:], fillvalue=()):
        if not row:
            continue

        label, *cells = row
        if cells:
            if title == "Results":  # There, indentation marks a line as part of the one above.
                label = label.replace("  ", "\N{NO-BREAK SPACE}" * 4)
            else:
                label = label.strip()
            padding = [""] * (width - len(row))
            sections[title].append([label, *cells, *padding])
        elif len(next_row) > 1:
            title = label.capitalize()
            sections[title] = []
        else:
            sentences.append(f"{label.strip()}.")

    return sections, sentences


def _draw_charts(runs: Sequence[SavedRun], names: Sequence[str]) -> tuple[list[str], list[str]]:
    """Draw each metric. Return the charts of the quality metrics and epsilon, and then those that are folded away."""
    curves = []
    evaluated_once = []
    others = []
    for metric in _list_metrics(runs):
        series = _list_series(runs, names, metric)
        title = metric.replace("_", " ")
        is_curve = any(len(line.points) > 1 for line in series)
        if is_curve:
            full = max(find_full_scale(run, [metric]) for run in runs)
            chart = svg_charts.lines(title, series, "round", whole=True, full=full)
        else:
            chart = _draw_single_values(f"{title}, evaluated once", series, metric)

        if not _is_always_in_view(metric, runs):
            others.append(chart)
        elif is_curve:
            curves.append(chart)
        else:
            evaluated_once.append(chart)

    return [*curves, *_draw_roc(runs, names), *evaluated_once], others


def _list_metrics(runs: Sequence[SavedRun]) -> list[str]:
    """Return the metrics that any run has, the runs' primary ones first."""
    primary_metrics = [metric_series.select_primary_metric(run.records, declared=run.declared_metrics) for run in runs]
    all_metrics = [name for run in runs for name in metric_series.list_metric_names(run.records)]
    return list(dict.fromkeys([name for name in primary_metrics if name] + all_metrics))


def _is_always_in_view(metric: str, runs: Sequence[SavedRun]) -> bool:
    """Return whether a metric is epsilon, or measures quality and is no summary over the parties."""
    is_quality = any(metric_series.is_quality_metric(metric, declared=run.declared_metrics) for run in runs)
    is_party_summary = parse_metric_name(metric).is_spread
    return metric == "epsilon" or (is_quality and not is_party_summary)


def _list_series(runs: Sequence[SavedRun], names: Sequence[str], metric: str) -> list[Series]:
    """Return a line for each run that has the metric. A run keeps its style in all charts."""
    series = []
    for style, (run, name) in enumerate(zip(runs, names, strict=False)):
        points = [(record.round, value) for record, value in metric_series.series(run.records, metric)]
        if points:
            series.append(Series(name, points, style))
    return series


def _draw_single_values(title: str, series: Sequence[Series], metric: str) -> str:
    """Draw a metric that each run evaluated once as a bar per run."""
    values = {}
    for line in series:
        _, value = line.points[0]
        values[line.name] = float("nan") if value is None else value
    return svg_charts.bars(title, values, format_value=partial(format_metric, strip_split(metric)))


def _draw_roc(runs: Sequence[SavedRun], names: Sequence[str]) -> list[str]:
    """Return one chart with the ROC curves of the binary classifiers; nothing if there are none."""
    series = []
    for style, (run, name) in enumerate(zip(runs, names, strict=False)):
        result = next(iter(list_assessments(run)), None)
        if result is None or len(result.class_shares) != 2:
            continue

        for curve in result.curves:
            points = list(zip(curve.fpr, curve.tpr, strict=True))
            series.append(Series(f"{name}: AUC {curve.auc:.4f}", points, style))

    if not series:
        return []
    return [draw_probabilities("ROC curve, each on its run's test data", series, ROC_AXES, diagonal=True)]
