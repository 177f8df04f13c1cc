"""The page that compares runs: their curves, their results and the settings in which they differ."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from hansa.artifacts import saved_run
from hansa.artifacts.saved_run import SavedRun
from hansa.console.pages import badge, frame, panel
from hansa.console.run_rows import display_name
from hansa.console.runs.run_page import make_url
from hansa.reporting import facts, svg_charts
from hansa.reporting.classification import ROC_AXES, select_result
from hansa.reporting.compare import compare_runs
from hansa.reporting.headline import format_metric, strip_split
from hansa.reporting.html import collapsible, paragraph, table
from hansa.reporting.svg_charts import Series, text
from hansa.reporting.svg_plots import draw_probabilities


def render_comparison(header: str, runs: Sequence[SavedRun]) -> str:
    """Render the comparison page: overlaid curves and the tables of ``hansa compare``."""
    titles = [display_name(run) for run in runs]
    names = [
        f"{title} {run.folder.name[:8]}" if titles.count(title) > 1 else title
        for run, title in zip(runs, titles, strict=True)
    ]
    links = "".join(
        f'<li><a href="{make_url(run.folder.name)}">{text(name)}</a> '
        f"{badge(status := facts.get_status(run), facts.STATUS_CLASSES.get(status, 'open'))}</li>"
        for run, name in zip(runs, names, strict=True)
    )
    content = [
        header,
        f'<main><h1>Comparison</h1><ul class="compared">{links}</ul>',
        _render_charts(runs[: svg_charts.STYLES], names, len(runs)),
        f'<div class="{"grid" * (len(runs) <= 3)} tables">{"".join(_render_tables(runs, names))}</div></main>',
    ]

    return frame("Comparison", content, styles=["runs.css"])


def _render_tables(runs: Sequence[SavedRun], names: Sequence[str]) -> list[str]:
    comparison = compare_runs(runs, names=names)
    head, *rows = comparison.lines()

    panels: dict[str, list[list[str]]] = {"Results": []}
    title = "Results"
    sentences = []
    for index, row in enumerate(rows):
        if len(row) > 1:
            label = row[0].replace("  ", "\N{NO-BREAK SPACE}" * 4) if title == "Results" else row[0].strip()
            panels[title].append([label, *row[1:], *[""] * (len(head) - len(row))])
        elif row and any(len(following) > 1 for following in rows[index + 1 : index + 2]):
            panels[title := row[0].capitalize()] = []
        elif row:
            sentences.append(f"{row[0].strip()}.")

    if not all(run.virtual for run in runs):
        sentences.append("For a networked run, messages and bytes count only what passed through the hub.")

    experiments = comparison.experiment_lines()
    return [
        *(panel(title, table(head, panels[title])) for title in sorted(panels, key=lambda t: "differ" not in t)),
        panel("Across seeds", table(experiments[0], experiments[1:]) if experiments else ""),
        panel("Notes", *map(paragraph, sentences)),
    ]


def _render_charts(runs: Sequence[SavedRun], names: Sequence[str], total: int) -> str:
    """Render a chart of each metric: the quality metrics and epsilon in view, the rest folded."""
    primary = list(filter(None, (saved_run.select_primary_metric(run.records) for run in runs)))
    metrics = dict.fromkeys([*primary, *(name for run in runs for name in saved_run.names(run.records))])

    curves: list[str] = []
    finals: list[str] = []
    others: list[str] = []
    for metric in metrics:
        series = [
            Series(name, [(record.round, value) for record, value in points], style)
            for style, (run, name) in enumerate(zip(runs, names, strict=False))
            if (points := saved_run.series(run.records, metric))
        ]
        is_main = saved_run.is_quality_metric(metric) and not metric.endswith(("_mean", "_median", "_worst_decile"))

        title = metric.replace("_", " ")
        is_curve = any(len(line.points) > 1 for line in series)
        if is_curve:
            chart = svg_charts.lines(title, series, "round", whole=True)
        else:
            values = {line.name: float("nan") if (y := line.points[0][1]) is None else y for line in series}
            chart = svg_charts.bars(
                f"{title}, evaluated once", values, format_value=partial(format_metric, strip_split(metric))
            )

        (others if not is_main and metric != "epsilon" else curves if is_curve else finals).append(chart)

    note = f"Only the first {len(runs)} of {total} runs are plotted." * (total > len(runs))
    folded = collapsible(f"{len(others)} other metrics", _arrange(others))
    return panel("Metrics", paragraph(note, "faint"), _arrange([*curves, *_draw_roc(runs, names), *finals]), folded)


def _draw_roc(runs: Sequence[SavedRun], names: Sequence[str]) -> list[str]:
    """Return one chart with the ROC curves of the binary classifiers; nothing if there are none."""
    series = [
        Series(f"{name}: AUC {curve.auc:.3f}", list(zip(curve.fpr, curve.tpr, strict=True)), style)
        for style, (run, name) in enumerate(zip(runs, names, strict=False))
        if (result := select_result(run)) is not None and len(result.confusion) == 2
        for curve in result.curves
    ]
    return [draw_probabilities("ROC curve, each on its run's test data", series, ROC_AXES, diagonal=True)] * bool(
        series
    )


def _arrange(charts: Sequence[str]) -> str:
    if charts:
        return f'<div class="charts">{"".join(f"<div>{chart}</div>" for chart in charts)}</div>'
    return ""
