"""Generate a run's self-contained HTML report from its folder.

The summary comes first: the result against baselines, the configuration, the participants, what each role received, and
the cost. Detailed tables follow in collapsible sections. The Content Security Policy forbids scripts and external
resources, and party and plan names are always escaped.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from hansa.artifacts import result_table, saved_run
from hansa.artifacts.records import mean_message_sizes
from hansa.artifacts.saved_run import SavedRun
from hansa.artifacts.strict_json import finite
from hansa.errors import ConfigError
from hansa.learners.metric_distribution import smaller_is_better
from hansa.reporting import answers, classification, facts, svg_charts
from hansa.reporting.details import render_details
from hansa.reporting.disclosures import render_disclosures
from hansa.reporting.facts import get_table
from hansa.reporting.headline import (
    describe_metric,
    describe_result,
    describe_split,
    format_metric,
    get_baselines,
    get_party_baselines,
    render_result_chart,
    strip_split,
)
from hansa.reporting.html import count, duration, figures, page, paragraph, progress, section, short_duration, size
from hansa.reporting.lineage import render_models
from hansa.reporting.model_comparison import render_model_comparison
from hansa.reporting.participants import render_participants
from hansa.reporting.svg_charts import number, text

RECENT_ROUNDS: Final = 500
"""The number of recent rounds that a live report scans for outlying updates; the verdicts section covers all rounds."""

_ETA_WINDOW: Final = 20
"""The number of recent rounds used to estimate the remaining time."""
_NO_METRIC: Final = "the run reported no evaluation metric"
_NO_END_RECORDED: Final = "no final status: the run is in progress, or its process was killed and it can be resumed"
_COUNTERS: Final = {"common": "rows in common", "predicted": "rows predicted", "columns": "columns"}
"""The metrics with which the protocols that train no model report their result."""


def report(folder: Path) -> str:
    """Render the report for a run folder, whether the run is complete, in progress or was killed.

    Args:
        folder: a folder written by :class:`~hansa.monitoring.run_folder.RunFolder`.

    Returns:
        A single HTML document, responsive and styled for light, dark and print.

    Raises:
        ConfigError: it is not a run folder, or a file is corrupt.
    """
    return render_report(saved_run.read_run(folder))


def result_picture(folder: Path) -> str:
    """Render the report's headline chart as a standalone SVG document.

    Raises:
        ConfigError: it is not a run folder, a file is corrupt, or the run has no quality metric.
    """
    run = saved_run.read_run(folder)
    metric, points, others = _get_primary_metric(run)
    if not metric:
        raise ConfigError(f"{folder} has nothing to plot: {_NO_METRIC}")
    return svg_charts.standalone(render_result_chart(metric, points, others, facts.get_kind(run).layout == "vertical"))


def render_report(run: SavedRun) -> str:
    """Render the report of a loaded run."""
    return page(f"{run.name}: run report", (wrap_section(name, html) for name, html in render_sections(run).items()))


def wrap_section(name: str, html: str) -> str:
    """Wrap a section in the element by which the style sheet places it, and the console replaces it."""
    return f'<div data-part="{name}" id="{name}">{html}</div>'


def render_sections(run: SavedRun, at: str = "") -> dict[str, str]:
    """Render the report's sections by name, in display order; sections without content are empty.

    Args:
        run: the run.
        at: the URL prefix of its files and detail sections; empty for a static page stored in the run folder.
    """
    folded = "".join(render_details(run, at and f"{at}details/"))
    about = paragraph("Click a section to expand it. Only expanded sections are printed.", "faint screen")

    return {
        "head": _render_header(run, live=bool(at)),
        "result": section("Result", _render_result(run, at), render_model_comparison(run.metrics)),
        "asked": section("Configuration", _render_configuration(run)),
        "members": section("Participants", render_participants(run, RECENT_ROUNDS if at else None)),
        "views": section("Data flows and privacy", render_disclosures(run)),
        "cost": section("Cost", _render_cost(run)),
        "models": section("Model", render_models(run, at)),
        "engineers": section("Technical details", about, folded, kind="engineers") if folded else "",
    }


def _render_header(run: SavedRun, live: bool) -> str:
    status = facts.get_status(run)
    done = facts.count_rounds(run)
    cause = str(run.status.get("cause") or "")
    waiting = str(run.table("deployment").get("waiting") or "")
    in_progress = live and status == "running"
    if status in {"running", "unknown"} and run.virtual and not cause and not in_progress:
        cause = _NO_END_RECORDED

    if status in ("queued", "waiting"):
        line = waiting or status
        cause = ""
    else:
        line = _describe_progress(run, status, done)
        cause = cause or waiting

    remedy = run.status.get("remedy")
    began = finite(run.status.get("began"))

    if run.virtual:
        origin = "simulated"
    elif facts.has_started(run):
        origin = "networked"
    else:
        origin = "submitted"

    is_snapshot = not (live or run.virtual or status in facts.ENDED)
    return (
        f'<p class="faint">{facts.get_kind(run).title}, {origin}{text(_format_date(began))}</p>\n<h1>{text(run.name)}</h1>\n'
        f'<p class="status {facts.STATUS_CLASSES.get(status, "open")}" data-status="{text(status)}">{text(line)}'
        + (f": <span>{text(cause)}</span></p>" if cause else ".</p>")
        + (_render_progress(run, done, _get_planned_rounds(run)) if in_progress else "")
        + paragraph(f"Hint: {remedy}" if remedy else "")
        + paragraph("This report shows the run as it was when it was fetched." * is_snapshot, "faint")
    )


def _get_planned_rounds(run: SavedRun) -> float | None:
    """Return the plan's number of rounds. That of a query is only a bound, which allows for restarts."""
    return None if facts.get_kind(run).output == "answer" else run.number("rounds")


def _describe_progress(run: SavedRun, status: str, done: int) -> str:
    planned = _get_planned_rounds(run)
    if done:
        is_all = planned is None or planned == done
        return f"{status} after {count(done, 'round') if is_all else f'{done:,} of at most ' + count(planned or 0, 'round')}"

    if facts.has_started(run) is False:
        return f"{status} before it started"
    if status == "running" and facts.has_started(run) is None:
        return "unfinished, with no round reported"
    if status == "completed" or not planned:
        return status
    return f"{status}, with no round completed"


def _render_progress(run: SavedRun, done: int, planned: float | None) -> str:
    """Render the progress bar and estimated remaining time of a run in progress."""
    last = [record.seconds for record in run.records[-_ETA_WINDOW:] if record.round and record.seconds > 0]
    seconds_per_round = sum(last) / len(last) if last else 0.0
    estimate = f"A round takes {short_duration(seconds_per_round)}" if last else ""
    if planned and done < planned:
        estimate += (
            f", so the remaining {count(planned - done, 'round')} may take {duration(seconds_per_round * (planned - done))}"
            if last
            else ""
        )

    hint = " If progress stalls, the process was killed and the run can be resumed." if run.virtual else ""
    return progress(done, planned, "rounds done") + paragraph(
        f"{estimate}.{hint}" if estimate else hint.strip(), "faint"
    )


def _format_date(began: float | None) -> str:
    if not began:
        return ""

    try:
        day = datetime.fromtimestamp(began, UTC)
    except (ValueError, OverflowError, OSError):
        return ""

    return f", {day.day} {day:%B %Y}"


def _get_primary_metric(run: SavedRun) -> tuple[str, list[tuple[int, float | None]], Mapping[str, float]]:
    """Return the primary metric, its values by round and its baseline values."""
    metric = saved_run.select_primary_metric(run.records)
    points = [(record.round, value) for record, value in saved_run.series(run.records, metric)] if metric else []
    everyone = {run.number("parties")} == {value for _, value in saved_run.series(run.records, "party_count")[-1:]}
    has_value = bool(points) and points[-1][1] is not None
    baselines = (
        get_baselines(metric, run.table("baselines"), everyone) | get_party_baselines(metric, run.metrics)
        if has_value
        else {}
    )

    return metric, points, baselines


def _render_result(run: SavedRun, at: str) -> str:
    kind = facts.get_kind(run)
    status = facts.get_status(run)
    if kind.output == "answer" or result_table.get_answer(run.status, "text"):
        return answers.render_answer(run, at)

    metric, points, baselines = _get_primary_metric(run)
    counters = figures(
        (label, number(run.metrics[name]), "") for name, label in _COUNTERS.items() if name in run.metrics
    )
    if not metric:
        return counters or paragraph(_explain_no_result(run))

    last_round, final = points[-1]
    name = describe_metric(strip_split(metric))
    vertical = kind.layout == "vertical"
    if final is None:
        lead = paragraph(f"The model has diverged: its {name} is not finite.", "lead")
    else:
        subject = "The federation reaches" if status == "completed" else "So far, the federation reaches"
        if (status in facts.ENDED and status != "completed") or last_round < facts.count_rounds(run):
            subject = f"After round {last_round:,}, the model had" if last_round else "Before training, the model had"
        elif not last_round and kind.output == "model":
            subject = "Before training, the model has"
        elif kind.output != "model":
            subject = "The evaluation gives"

        value = f"<strong>{text(format_metric(strip_split(metric), final))}</strong>"
        first = points[0][1] if points[0][0] == 0 else None
        article = "an" if name[:1] in "aeiou" else "a"
        split = describe_split(metric, vertical)
        lead = f'<p class="lead">{subject} {article} {text(name)} of {value} {text(split)}.</p>'
        lead += paragraph(describe_result(final, first, baselines, smaller_is_better(metric)))

    # The console draws the learning curves itself.
    charts = (
        [render_result_chart(metric, points, baselines, vertical)] if baselines or (len(points) > 1 and not at) else []
    )
    charts += classification.draw_classification(run)
    wants_baseline = not baselines and run.virtual and kind.output == "model" and status == "completed"
    caveats = (
        classification.explain_absence(run),
        "There is no local-only baseline. Set baselines = true in [simulation] to add one." * wants_baseline,
    )
    grid = f'<div class="charts">{"".join(f"<div>{chart}</div>" for chart in charts)}</div>' if charts else ""

    return lead + counters + grid + "".join(paragraph(caveat, "faint") for caveat in caveats)


def _explain_no_result(run: SavedRun) -> str:
    ended = facts.get_status(run) in facts.ENDED
    statement = run.statement
    if facts.has_started(run) is False:
        if ended:
            return "There is no result: the run never started."
        return "There is no result yet."

    if not ended:
        return "No evaluation metric has been reported yet."

    hidden = statement is not None and statement.dp and not run.virtual and facts.get_status(run) == "completed"
    hint = " Under differential privacy the parties report none; to measure the model, give the server a test set."
    return f"The run reported no evaluation metric.{hint if hidden else ''}"


def _render_configuration(run: SavedRun) -> str:
    statement = run.statement
    plan = facts.read_settings(run)
    protocol = get_table(plan, "protocol")
    learner = get_table(plan, "learner")
    method, model = (
        (protocol.get("name"), learner.get("name")) if statement is None else (statement.method, statement.model)
    )
    parameters = run.number("parameters")
    query, query_settings = answers.get_query(run)
    cohort = finite(protocol.get("cohort"))
    rounds = finite(protocol.get("rounds"))
    if cohort and facts.has_started(run):
        cohort = min(cohort, run.number("parties") or cohort)

    sampling = protocol.get("sampling")
    on_average = " on average" * ((sampling.get("name") if isinstance(sampling, Mapping) else sampling) == "poisson")
    rows: dict[str, list[object]] = {
        "Method": [not query and method],
        "Model": [
            model,
            str(learner.get("model") or learner.get("estimator") or "").rpartition(":")[2],
            facts.get_kind(run).layout != "vertical"
            and facts.get_kind(run).output != "answer"
            and parameters
            and count(parameters, "parameter"),
        ],
        "Query": [facts.look_up("queries", query)[2] or query],
        **{
            key.replace("_", " ").capitalize(): [answers.format_setting(value)]
            for key, value in query_settings.items()
            if value is not None
        },
        "Minimum cell size": [query and protocol.get("least_rows", protocol.get("min_rows"))],
        "Data": [facts.describe_data(run)],
        "Rounds": [
            rounds and f"up to {rounds:,.0f}",
            cohort and f"{count(cohort, 'party', 'parties')} per round{on_average}",
            query_settings.get("rounds") and f"up to {query_settings['rounds']}",
        ],
        "Submitted by": [run.table("settings").get("owner")],
        "Run ID": [run.table("settings").get("run")],
    }
    items = [(name, ", ".join(str(value_part) for value_part in values if value_part)) for name, values in rows.items()]
    listed = "".join(f"<dt>{text(name)}</dt><dd>{text(value)}</dd>" for name, value in items if value)

    return f'<dl class="asked">{listed}</dl>' if listed else ""


def _render_cost(run: SavedRun) -> str:
    if facts.has_started(run) is False:
        return ""

    virtual = max((record.time for record in run.records), default=0.0) if run.virtual else 0.0
    rounds = facts.count_rounds(run)
    rows = _time_figures(run, rounds)
    if rounds:
        rows.append(("rounds", f"{rounds:,}", ""))

    epsilons = saved_run.series(run.records, "epsilon")
    if epsilons:
        limit = saved_run.series(run.records, "epsilon_limit")[-1:]
        budget = "".join(f"of a budget of {value:g} per party" for _, value in limit if value is not None)
        if run.statement is not None and run.statement.ancestors:
            budget = f"for this run alone, without its ancestors; {budget}".removesuffix("; ")
        scope = "" if run.statement is None else run.statement.budget_scope
        spent = epsilons[-1][1]
        note = ", ".join(filter(None, (budget, scope)))
        rows.append(("privacy", f"epsilon {math.inf if spent is None else spent:.3g}", note))

    if virtual > 0:
        rows.append(("virtual time", duration(virtual), "on the simulated clock"))

    rows += _traffic_figures(run)
    audit_hint = "" if run.virtual or not rows else "Each party's audit log lists the messages it sent: hansa audit."
    return figures(rows) + paragraph(audit_hint, "faint")


def _traffic_figures(run: SavedRun) -> list[tuple[str, str, str]]:
    if not run.traffic:
        return []

    messages, sent = (sum(counts[key] for counts in run.traffic.values()) for key in ("messages", "bytes"))
    rows = [("data sent" if run.virtual else "data through the hub", size(sent), count(messages, "message"))]
    n_parties = run.number("parties")
    if n_parties and (run.virtual or facts.get_kind(run).layout == "horizontal"):
        rows.append(
            ("per party", size(sent / n_parties), f"the total divided by {count(n_parties, 'party', 'parties')}")
        )

    sizes = mean_message_sizes({name: (counts["messages"], counts["bytes"]) for name, counts in run.traffic.items()})
    if sizes is not None:
        update, model = sizes
        # The two messages also differ in their headers, and a ChangeTask holds no dense model to compare with.
        compresses = facts.list_compression_stages(run) and "ChangeTask" not in run.traffic and update < 0.99 * model
        saved = f"; compression saves {1 - update / model:.0%}" if compresses else ""
        rows.append(("per update", size(update), f"{size(model)} per model download{saved}"))

    return rows


def _time_figures(run: SavedRun, rounds: int) -> list[tuple[str, str, str]]:
    """Return the wall-clock time of the rounds, and the total if it is much longer, for example because of baselines."""
    in_rounds = sum(record.seconds for record in run.records)
    total = run.number("seconds") or 0.0
    if not in_rounds:
        return [("time", duration(total), "wall-clock total")] if total else []

    trained = sum(record.seconds for record in run.records if record.round)  # round 0 only evaluates
    note = f"{short_duration(trained / rounds)} per round" if rounds else ""

    return [
        ("time", duration(in_rounds), note if total < 1.2 * in_rounds else f"in rounds; {duration(total)} in total")
    ]
