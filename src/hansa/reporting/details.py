"""The collapsible detail sections of a run report: metrics, curves, traffic, notes and settings.

:data:`DETAILS`, at the end of the module, lists the sections. A static report renders them all. The console shows only
their headings, and renders a section when it is opened, since that may read every round of a long run.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, final

from markupsafe import Markup

from hansa.artifacts import emulation_labels, metric_series
from hansa.artifacts.credit import describe_credits, total_credits
from hansa.artifacts.manifest import flatten
from hansa.artifacts.metric_text import format_metric, get_full_scale
from hansa.artifacts.records import RoundRecord
from hansa.artifacts.saved_run import SavedRun
from hansa.artifacts.strict_json import finite
from hansa.config.toml import tables_of
from hansa.core.metric_names import get_split, parse_metric_name, strip_split
from hansa.core.plurals import format_count
from hansa.errors import ConfigError
from hansa.learners.evaluation.metric_distribution import smaller_is_better
from hansa.plan.resolved import omit_defaults, shorten
from hansa.presentation import svg_charts
from hansa.presentation.html_blocks import (
    EMPTY,
    captioned,
    chart_grid,
    key_value_table,
    paragraph,
    preformatted,
    table,
)
from hansa.presentation.svg_charts import Series, number
from hansa.reporting import facts
from hansa.reporting.assessments import find_repeated_metric, list_assessments
from hansa.reporting.headline import get_baselines
from hansa.reporting.participation import render_participation
from hansa.reporting.quality import qualify_site_mean
from hansa.reporting.robust_verdicts import summarize_verdicts
from hansa.reporting.round_times import render_timing
from hansa.reporting.units import size

MAX_ROWS: Final = 200
"""The maximum number of rows in a table of notes, failures, verdicts or credits."""

_SPLIT_LINES: Final = {"test": "central test set", "train": "clients of the round", "party": "over sites"}
"""Metrics that differ only in these splits share a chart. Each split has the label of its line."""
_VERTICAL_LINES: Final = {"central test set": "guest's test rows", "clients of the round": "training rows"}
"""The labels that replace those above in vertical FL."""
_PRIVACY_LINES: Final = {"epsilon": "spent", "epsilon_limit": "budget"}
_STATISTIC_LINES: Final = {"worst_decile": "worst decile of sites", "mean": "", "median": ""}
"""The labels of the statistics over parties. One with an empty label is not plotted."""


@final
@dataclass(frozen=True)
class Detail:
    """A collapsible section of the report.

    Args:
        title: the heading.
        has_content: a cheap check of whether a run may have content for the section.
        render: renders the content as HTML; empty if there is none.
    """

    title: str
    has_content: Callable[[SavedRun], object]
    render: Callable[[SavedRun], Markup]


def render_party_charts(run: SavedRun, only: str = "", skip: str = "") -> list[str]:
    """Render one chart per per-party metric, from the last round that has any.

    Args:
        run: the run.
        only: restrict to this metric, named as in the round metrics; empty for all.
        skip: a metric to omit, named likewise.
    """
    last = next((record for record in reversed(run.records) if record.parties), None)
    if last is None:
        return []

    names = dict.fromkeys(metric for values in last.parties.values() for metric in values if metric != "examples")
    if only:
        selected = [name for name in names if name == strip_split(only)]
    else:
        selected = [name for name in names if name != strip_split(skip)]
    return [_party_chart(run, last, metric) for metric in selected]


def _party_chart(run: SavedRun, last: RoundRecord, metric: str) -> str:
    """Chart a metric of each party, with the worst decile marked: as bars, or as a histogram if there are many."""
    values = {party: party_metrics[metric] for party, party_metrics in last.parties.items() if metric in party_metrics}
    minimize = smaller_is_better(metric, declared=run.declared_metrics)
    is_quality_metric = metric_series.is_quality_metric(f"party_{metric}", declared=run.declared_metrics)

    # The worst first; a value that is not finite counts as worse than any number.
    ordered = sorted(values, key=lambda party: _badness(values[party], minimize), reverse=True)
    worst_decile = max(1, len(ordered) // 10)
    worst = ordered[:worst_decile] if is_quality_metric else []

    name = metric.replace("_", " ")
    if len(values) <= svg_charts.MAX_BARS:
        bars = {party: values[party] for party in ordered}
        title = f"{name[:1].upper()}{name[1:]} by site, round {last.round}"
        return svg_charts.bars(
            title, bars, frozenset(worst), lambda value: format_metric(metric, value, run.declared_metrics)
        )

    title = f"Distribution of {name} over sites, round {last.round}"
    return svg_charts.histogram(title, list(values.values()), [values[party] for party in worst], name)


def _badness(value: float, small_is_better: bool) -> float:
    """Return a sort key that is larger for a worse value."""
    number_value = finite(value)
    if number_value is None:
        return float("inf")
    return number_value if small_is_better else -number_value


def metrics(run: SavedRun) -> Markup:
    """Return a table of all metrics: the first value, the last and the best."""
    assessments = list_assessments(run)
    repeated = find_repeated_metric(assessments, run.metrics)
    is_completed = facts.get_status(run) == "completed"  # Until then, a run may have no assessments.

    rows = []
    for metric in metric_series.list_metric_names(run.records):
        if metric == repeated:
            continue

        points = metric_series.series(run.records, metric)
        finite_points = [(record, value) for record, value in points if value is not None]

        best_cells = ["", ""]
        if finite_points and metric_series.is_quality_metric(metric, declared=run.declared_metrics):
            pick = min if smaller_is_better(metric, declared=run.declared_metrics) else max
            best_record, best_value = pick(finite_points, key=lambda point: point[1])
            best_cells = [number(best_value), str(best_record.round)]

        _, first = points[0]
        _, last = points[-1]
        remark = qualify_site_mean(metric, assessments) if is_completed else ""
        rows.append([metric.replace("_", " ") + remark, _number(first), _number(last), *best_cells])

    return table(["metric", "first", "last", "best", "best round"], rows)


def _number(value: float | None) -> str:
    return "not finite" if value is None else number(value)


def _render_verdicts(run: SavedRun) -> Markup:
    summaries = summarize_verdicts(run.records)
    if not summaries:
        return EMPTY
    rows = [
        [
            summary.party,
            f"{summary.rounds:,}",
            f"{summary.excluded:,}",
            number(summary.median_score),
            number(summary.max_score),
            summary.reason,
        ]
        for summary in summaries[:MAX_ROWS]
    ]
    caption = "A score is the distance of an update to the aggregate, as a multiple of the round's median distance."
    html = table(["site", "rounds", "excluded", "median score", "maximum score", "last exclusion reason"], rows)
    return paragraph(caption, "faint") + html + _truncation_note(len(summaries), len(rows), "metrics.jsonl")


def _render_credits(run: SavedRun) -> Markup:
    totals = total_credits(run.records)
    if not totals:
        return EMPTY
    rows = [
        [total.party, f"{total.rounds:,}", number(total.value), number(total.error) if total.error else "none"]
        for total in totals[:MAX_ROWS]
    ]
    caption = describe_credits(run.records)
    html = table(["site", "rounds", "credit", "standard error"], rows)
    return paragraph(caption, "faint") + html + _truncation_note(len(totals), len(rows), "metrics.jsonl")


def _render_baselines(run: SavedRun) -> Markup:
    baselines = {name: values for name, values in run.table("baselines").items() if isinstance(values, Mapping)}
    if not baselines:
        return EMPTY

    metric_names = list(dict.fromkeys(metric for values in baselines.values() for metric in values))
    repeated = find_repeated_metric(list_assessments(run), run.metrics)
    final = {}
    for metric in metric_names:
        split = "party" if f"test_{metric}" == repeated else "test"
        points = metric_series.series(run.records, f"{split}_{metric}")
        if points:
            _, last_value = points[-1]
            final[metric] = last_value

    compared: dict[str, Mapping[str, Any]] = {"this run": final, **baselines}
    rows = []
    for name, values in compared.items():
        cells = [_number(finite(values[metric])) if metric in values else "–" for metric in metric_names]
        rows.append([name, *cells])

    return paragraph("Baselines, evaluated on the central test set:", "above") + table(
        ["training", *metric_names], rows
    )


def curves(run: SavedRun) -> Markup:
    """Return a chart of each metric over the rounds, and over virtual time where there is one."""
    records = run.records
    groups = curve_groups(run)
    if not groups:
        return EMPTY

    charts = [_render_curve(run, chart, metric_by_line, virtual=False) for chart, metric_by_line in groups.items()]

    has_virtual_time = run.virtual and len({record.time for record in records}) > 1
    if has_virtual_time:
        for chart, metric_by_line in groups.items():
            if any(
                metric_series.is_quality_metric(metric, declared=run.declared_metrics)
                for metric in metric_by_line.values()
            ):
                charts.append(_render_curve(run, chart, metric_by_line, virtual=True))

    return chart_grid(charts)


def curve_groups(run: SavedRun) -> dict[str, dict[str, str]]:
    """Group the plottable metrics as {chart: {line label: metric}}."""
    groups: dict[str, dict[str, str]] = {}
    records = run.records
    vertical = facts.get_kind(run).layout == "vertical"
    for metric in metric_series.list_metric_names(records):
        chart, line = _chart_and_line(metric)
        if vertical:
            line = _VERTICAL_LINES.get(line, line)

        values = [value for _, value in metric_series.series(records, metric)]
        is_plotted = line != ""
        if not is_plotted or len(values) <= 1:
            continue

        # A constant counter is skipped, unless it is a limit that is drawn in an existing chart.
        varies = len(set(values)) > 1
        joins_existing_chart = chart in groups
        if metric_series.is_quality_metric(metric, declared=run.declared_metrics) or varies or joins_existing_chart:
            groups.setdefault(chart, {})[line] = metric

    return groups


def find_full_scale(run: SavedRun, metrics: Iterable[str]) -> float:
    """Return the value that the axis of a chart of these metrics must reach; 0 if their values decide."""
    declared = run.declared_metrics
    scores = [metric for metric in metrics if metric_series.is_quality_metric(metric, declared=declared)]
    return max((get_full_scale(strip_split(metric), declared) for metric in scores), default=0.0)


def baseline_levels(run: SavedRun, metrics: Mapping[str, str]) -> dict[str, float]:
    """Return the baseline values to draw as horizontal lines in a chart.

    Args:
        run: the run.
        metrics: the chart's metrics, keyed by line label.
    """
    tested = next((metric for metric in metrics.values() if get_split(metric) == "test"), "")
    return get_baselines(tested, run.table("baselines"))


def _render_curve(run: SavedRun, stem: str, metrics: Mapping[str, str], *, virtual: bool) -> Markup:
    """Render the chart named ``stem``, with a line for each of ``metrics``, over virtual time or else over rounds."""

    def get_x(record: RoundRecord) -> float:
        return record.time if virtual else record.round

    series = []
    for line, metric in metrics.items():
        points = [(get_x(record), value) for record, value in metric_series.series(run.records, metric)]
        series.append(Series(line, points))

    remark = ""
    missing = sum(value is None for curve in series for _, value in curve.points)
    if missing:
        verb = "is" if missing == 1 else "are"
        remark = f"{format_count(missing, 'value')} {verb} not finite; the line has gaps there."

    start = get_x(run.records[0])
    end = get_x(run.records[-1])
    for name, level in baseline_levels(run, metrics).items():
        series.append(Series(name, [(start, level), (end, level)]))

    name = stem.replace("_", " ")
    full = find_full_scale(run, metrics.values())
    if virtual:
        chart = svg_charts.lines(f"{name} over virtual time", series, "seconds of virtual time", full=full)
    else:
        chart = svg_charts.lines(f"{name} over rounds", series, "round", whole=True, full=full)

    return captioned(chart, remark)


def _chart_and_line(metric: str) -> tuple[str, str]:
    """Return a metric's (chart, line label); the label is empty for metrics that are not plotted.

    >>> _chart_and_line("test_accuracy"), _chart_and_line("party_accuracy_worst_decile"), _chart_and_line("contributors")
    (('accuracy', 'central test set'), ('accuracy', 'worst decile of sites'), ('contributors', 'contributors'))
    """
    if metric in _PRIVACY_LINES:
        return "epsilon", _PRIVACY_LINES[metric]

    if metric.startswith("reports_"):
        return "reports", metric.removeprefix("reports_").replace("_", " ")

    if metric == "party_count":
        return "site count", ""

    name = parse_metric_name(metric)
    if name.is_spread:
        return name.with_statistic("").without_split, _STATISTIC_LINES[name.statistic]
    if name.split in _SPLIT_LINES:
        return name.without_split, _SPLIT_LINES[name.split]
    return metric, metric


def _render_emulation(run: SavedRun) -> Markup:
    """Render the remark above the messages of a run that emulated its secure sums; empty for any other run."""
    remark = emulation_labels.qualify_traffic(run.secure_sum_emulation)
    return paragraph(f"The messages of this simulation{remark}:") if remark else EMPTY


def _render_traffic(traffic: Mapping[str, Mapping[str, int]]) -> Markup:
    if not traffic:
        return EMPTY

    total_bytes = sum(counts["bytes"] for counts in traffic.values())
    largest_first = sorted(traffic.items(), key=lambda item: -item[1]["bytes"])
    rows = []
    for kind, counts in largest_first:
        n_messages = counts["messages"]
        n_bytes = counts["bytes"]
        mean_size = size(n_bytes / n_messages) if n_messages else "–"
        rows.append([kind, f"{n_messages:,}", size(n_bytes), mean_size, _format_percentage(n_bytes, total_bytes)])

    total_messages = sum(counts["messages"] for counts in traffic.values())
    total = ["total", f"{total_messages:,}", size(total_bytes), "", ""]
    return table(["message", "count", "bytes", "mean size", "fraction"], rows, foot=total)


def _format_percentage(part: float, whole: float) -> str:
    if not whole:
        return "–"
    return "< 1%" if 0 < part / whole < 0.005 else f"{part / whole:.0%}"


def render_failures(run: SavedRun) -> Markup:
    """Return the table of the parties' errors."""
    failures = run.table("failures")
    rows = list(failures.items())[:MAX_ROWS]
    return key_value_table(rows, ("participant", "error")) + _truncation_note(len(failures), len(rows), "status.json")


def _render_notes(run: SavedRun) -> Markup:
    notes = [(str(record.round), record.note) for record in run.records if record.note]
    parts = [
        key_value_table(notes[:MAX_ROWS], ("round", "note")),
        _truncation_note(len(notes), min(len(notes), MAX_ROWS), "metrics.jsonl"),
    ]
    if run.unread:
        lines = "One line" if run.unread == 1 else f"{run.unread} lines"
        parts.append(paragraph(f"{lines} of metrics.jsonl could not be parsed.", "faint"))

    return EMPTY.join(parts)


def _truncation_note(total: int, n_shown: int, file: str) -> Markup:
    if total > n_shown:
        return paragraph(f"The first {n_shown} of {total:,}; all are in {file}.", "faint")
    return EMPTY


def _defaults(run: SavedRun) -> list[tuple[str, Any]]:
    """Return the effective settings that the plan file does not set explicitly."""
    statement = run.statement
    if statement is None:
        return []

    try:
        explicit = flatten(omit_defaults(tables_of(run.plan)))
    except ConfigError:
        explicit = {}

    effective = flatten(facts.drop_unused_data(run, statement.settings))
    return [(name, "none" if value is None else value) for name, value in effective.items() if name not in explicit]


def _render_party_metrics(run: SavedRun) -> Markup:
    # The primary metric's chart is in the section on the participants.
    charts = render_party_charts(
        run, skip=metric_series.select_primary_metric(run.records, declared=run.declared_metrics)
    )
    return chart_grid(map(captioned, charts))


def _render_plan(run: SavedRun) -> Markup:
    digest = run.status.get("digest")
    plan = preformatted(shorten(run.plan))

    has_data_table = "data" in facts.get_table(run.table("statement"), "settings")
    if has_data_table and not facts.reads_plan_data(run):
        plan = paragraph("The run did not read this plan's [data] table.") + plan
    if digest:
        plan += paragraph(f"Digest: {digest}", "faint")
    return plan


def _render_environment(run: SavedRun) -> Markup:
    rows = key_value_table(flatten(run.environment).items())
    if rows and not run.virtual:
        return paragraph("This is the hub's; the nodes' may differ.", "faint") + rows
    return rows


def _in_any_round(get_content: Callable[[RoundRecord], object]) -> Callable[[SavedRun], bool]:
    """Return a predicate for whether any of a run's records has the given content."""
    return lambda run: any(map(get_content, run.records))


DETAILS: Final[Mapping[str, Detail]] = {
    "curves": Detail(
        "Curves",
        has_content=lambda run: len(run.records) > 1 and facts.get_kind(run).output != "answer",
        render=curves,
    ),
    "metrics": Detail(
        "All metrics",
        has_content=_in_any_round(lambda record: record.metrics),
        render=lambda run: metrics(run) + _render_baselines(run),
    ),
    "parties": Detail(
        "Per-site metrics",
        has_content=_in_any_round(lambda record: record.parties),
        render=_render_party_metrics,
    ),
    "participation": Detail(
        "Participation by round",
        has_content=_in_any_round(lambda record: record.invited),
        render=lambda run: render_participation(run.records),
    ),
    "times": Detail(
        "Timing and stragglers",
        has_content=_in_any_round(lambda record: record.pace.phases or record.pace.answers),
        render=lambda run: render_timing(run.records, run.virtual),
    ),
    "verdicts": Detail(
        "Robust aggregation verdicts",
        has_content=_in_any_round(lambda record: record.verdicts),
        render=_render_verdicts,
    ),
    "credits": Detail(
        "Contribution valuation",
        has_content=_in_any_round(lambda record: record.credits),
        render=_render_credits,
    ),
    "messages": Detail(
        "Messages",
        has_content=lambda run: run.traffic,
        render=lambda run: _render_emulation(run) + _render_traffic(run.traffic),
    ),
    "notes": Detail(
        "Notes",
        has_content=lambda run: run.unread or any(record.note for record in run.records),
        render=_render_notes,
    ),
    # This one is so cheap to render that rendering serves as its check.
    "plan": Detail("Plan file", has_content=_render_plan, render=_render_plan),
    "defaults": Detail(
        "Default settings",
        has_content=lambda run: run.statement,
        render=lambda run: key_value_table(_defaults(run)),
    ),
    "settings": Detail(
        "Runtime settings",
        has_content=lambda run: run.table("settings"),
        render=lambda run: key_value_table(flatten(run.table("settings")).items()),
    ),
    "environment": Detail("Environment", has_content=lambda run: run.environment, render=_render_environment),
}
"""The collapsible sections by name, in display order."""
