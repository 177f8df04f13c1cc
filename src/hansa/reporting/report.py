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
from typing import Any, Final

from hansa.artifacts import result_table, saved_run
from hansa.artifacts.records import mean_message_sizes
from hansa.artifacts.saved_run import SavedRun
from hansa.artifacts.strict_json import finite
from hansa.config.toml import tables_of
from hansa.core.protocol import OBSERVER
from hansa.errors import ConfigError
from hansa.learners.metric_distribution import smaller_is_better
from hansa.privacy.statement import Disclosure, Statement
from hansa.reporting import svg_charts
from hansa.reporting.details import render_details, render_party_charts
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
from hansa.reporting.html import (
    count,
    duration,
    figures,
    key_value_table,
    page,
    paragraph,
    progress,
    section,
    short_duration,
    size,
)
from hansa.reporting.lineage import render_models
from hansa.reporting.model_comparison import render_model_comparison
from hansa.reporting.robust_verdicts import OUTLIER_SCORE, summarize_verdicts
from hansa.reporting.svg_charts import text

MAX_NAMES: Final = 40
"""The maximum number of parties listed by name."""
_MAX_OUTLIERS: Final = 8
"""The maximum number of outlying or excluded parties named in the summary."""

RECENT_ROUNDS: Final = 500
"""The number of recent rounds that a live report scans for outlying updates; the verdicts section covers all rounds."""

STATUS_CLASSES: Final = {
    "completed": "good",
    "stopped": "good",
    "running": "open",
    "interrupted": "open",
    "failed": "bad",
}
"""The CSS class of each status: good, open or bad."""
_ETA_WINDOW: Final = 20
"""The number of recent rounds used to estimate the remaining time."""
_NO_METRIC: Final = "the run reported no evaluation metric"
_NO_END_RECORDED: Final = "no final status: the run is in progress, or its process was killed and it can be resumed"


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
    metric, points, others = _get_primary_metric(saved_run.read_run(folder))
    if not metric:
        raise ConfigError(f"{folder} has nothing to plot: {_NO_METRIC}")
    return svg_charts.standalone(render_result_chart(metric, points, others))


def render_report(run: SavedRun) -> str:
    """Render the report of a loaded run."""
    return page(f"{run.name}: run report", render_sections(run).values())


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
        "result": section("Result", _render_result(run), render_model_comparison(_latest_metrics(run))),
        "asked": section("Configuration", _render_configuration(run)),
        "members": section("Participants", _render_participants(run, RECENT_ROUNDS if at else None)),
        "views": section("Data flows and privacy", _render_disclosures(run)),
        "cost": section("Cost", _render_cost(run)),
        "models": section("Model", render_models(run, at)),
        "engineers": section("Technical details", about, folded, kind="engineers") if folded else "",
    }


def _render_header(run: SavedRun, live: bool) -> str:
    status = str(run.status.get("status") or "unknown")
    cause = str(run.status.get("cause") or "")
    in_progress = live and status == "running"
    if status in {"running", "unknown"} and not cause and not in_progress:
        cause = _NO_END_RECORDED
    done = max((record.round for record in run.records), default=0)
    planned = run.number("rounds")
    rounds = (
        count(done, "round") if planned is None or planned == done else f"{done:,} of at most {count(planned, 'round')}"
    )
    cause_text = f" <span>{text(cause)}</span>" if cause else ""
    remedy, began = run.status.get("remedy"), finite(run.status.get("began"))
    return (
        f'<p class="faint">Federated training{text(_format_date(began))}</p>\n<h1>{text(run.name)}</h1>\n'
        f'<p class="status {STATUS_CLASSES.get(status, "open")}">{text(status)} after {rounds}{"." if not cause else ":"}{cause_text}</p>'
        + (_render_progress(run, done, planned) if in_progress else "")
        + paragraph(f"Hint: {remedy}" if remedy else "")
    )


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
        get_baselines(metric, run.table("baselines"), everyone) | get_party_baselines(metric, _latest_metrics(run))
        if has_value
        else {}
    )
    return metric, points, baselines


def _render_result(run: SavedRun) -> str:
    if answer := result_table.get_answer(run.status, "text"):
        return f"<pre>{text(answer)}</pre>"
    metric, points, baselines = _get_primary_metric(run)
    if not metric:
        return paragraph(f"{_NO_METRIC[0].upper()}{_NO_METRIC[1:]}.")
    final, name = points[-1][1], describe_metric(strip_split(metric))
    if final is None:
        lead = paragraph(f"The model has diverged: its {name} is not finite.", "lead")
    else:
        article = "an" if name[:1] in "aeiou" else "a"
        subject = "The" if run.status.get("status") in ("completed", "stopped") else "So far, the"
        value = f"<strong>{text(format_metric(strip_split(metric), final))}</strong>"
        first = points[0][1] if points[0][0] == 0 else None
        lead = f'<p class="lead">{subject} federation reaches {article} {text(name)} of {value} {text(describe_split(metric))}.</p>'
        lead += paragraph(describe_result(final, first, baselines, smaller_is_better(metric)))
    chart = (
        f'<div class="hero">{render_result_chart(metric, points, baselines)}</div>'
        if baselines or len(points) > 1
        else ""
    )
    hint = " Set baselines = true in [simulation] to add one." if run.virtual else ""
    caveat = "" if baselines else f"There is no local-only baseline.{hint}"
    return lead + chart + paragraph(caveat, "faint")


def _latest_metrics(run: SavedRun) -> dict[str, float]:
    """Return the last known value of every metric."""
    return {name: value for record in run.records for name, value in record.metrics.items()}


def _render_configuration(run: SavedRun) -> str:
    statement = run.statement
    plan: Mapping[str, Any] = _parse_plan_tables(run) if statement is None else statement.settings
    protocol, learner, data = (_table(plan, key) for key in ("protocol", "learner", "data"))
    method, model = (
        (protocol.get("name"), learner.get("name")) if statement is None else (statement.method, statement.model)
    )
    parameters = run.number("parameters")
    cohort, rounds = finite(protocol.get("cohort")), finite(protocol.get("rounds"))
    rows = {
        "Method": [method],
        "Model": [
            model,
            str(learner.get("model") or learner.get("estimator") or "").rpartition(":")[2],
            parameters and count(parameters, "parameter"),
        ],
        "Data": [data.get("source")],
        "Rounds": [rounds and f"up to {rounds:,.0f}", cohort and f"{count(cohort, 'party', 'parties')} per round"],
        "Submitted by": [run.table("settings").get("owner")],
    }
    items = [(name, ", ".join(str(value_part) for value_part in values if value_part)) for name, values in rows.items()]
    listed = "".join(f"<dt>{name}</dt><dd>{text(value)}</dd>" for name, value in items if value)
    return f'<dl class="asked">{listed}</dl>' if listed else ""


def _parse_plan_tables(run: SavedRun) -> Mapping[str, Any]:
    try:
        return tables_of(run.plan)
    except ConfigError:
        return {}


def _table(plan: Mapping[str, Any], key: str) -> Mapping[str, Any]:
    value = plan.get(key)
    return value if isinstance(value, Mapping) else {}


def _render_participants(run: SavedRun, recent: int | None) -> str:
    members = {str(name): str(reason or "") for name, reason in run.table("members").items()}
    present = [name for name, reason in members.items() if not reason]
    absent = [f"{name}: {reason}" for name, reason in members.items() if reason]
    n_parties = run.number("parties")
    parts = []
    if n_parties is not None:
        parts.append(paragraph(f"{count(n_parties, 'party', 'parties')} contributed data."))
    if failures := run.table("failures"):
        parts.append(paragraph(f"{count(len(failures), 'party', 'parties')} raised an error; see Party errors below."))
    judged = run.records if recent is None else run.records[-recent:]
    outliers = [
        f"{entry.party} ({entry.median_score:,.0f}x)"
        for entry in summarize_verdicts(judged)
        if entry.median_score >= OUTLIER_SCORE
    ]
    if outliers:
        others = f" and {len(outliers) - _MAX_OUTLIERS:,} more" if len(outliers) > _MAX_OUTLIERS else ""
        period = f" in the last {recent} rounds" if len(judged) < len(run.records) else ""
        parts.append(
            paragraph(
                f"Outlying updates{period}, by distance to the aggregate relative to the median: "
                f"{', '.join(outliers[:_MAX_OUTLIERS])}{others}. Check with these parties."
            )
        )
    last = next((record for record in reversed(run.records) if record.verdicts), None)
    if last is not None and (
        excluded := [f"{party}: {entry.reason}" for party, entry in last.verdicts.items() if entry.reason]
    ):
        more = [f"and {len(excluded) - _MAX_OUTLIERS:,} more"] if len(excluded) > _MAX_OUTLIERS else []
        parts += [
            paragraph(f"Excluded from round {last.round}:", "above"),
            _render_names(excluded[:_MAX_OUTLIERS] + more),
        ]
    metric = saved_run.select_primary_metric(run.records)
    charts = render_party_charts(run, only=metric) if metric else []
    if charts:
        tested = next(len(record.parties) for record in reversed(run.records) if record.parties)
        who = "each party" if tested == n_parties else count(tested, "party", "parties")
        worst = "worst decile" if tested > 10 else "worst party"
        parts.append(
            f'<p class="faint">Model quality for {who}, on local test data. <span class="swatch"></span> {worst}</p>'
        )
        parts.append(f'<div class="hero">{charts[0]}</div>')
    elif present:
        more = [f"and {n_parties - MAX_NAMES:,.0f} more"] if n_parties is not None and n_parties > MAX_NAMES else []
        parts.append(_render_names(present[:MAX_NAMES] + more))
    if absent:
        parts += [paragraph("Invited, but not participating:", "above"), _render_names(absent[:MAX_NAMES])]
    return "".join(parts)


def _render_names(names: list[str]) -> str:
    return f'<ul class="names">{"".join(f"<li>{text(name)}</li>" for name in names)}</ul>'


def _render_disclosures(run: SavedRun) -> str:
    """Render the messages that each role received, from the protocol's declared disclosures."""
    statement = run.statement
    if statement is None:
        return ""
    counted = run.virtual and bool(run.traffic)  # a hub does not see what nodes send to each other directly
    cards = []
    for receiver in dict.fromkeys(disclosure.receiver for disclosure in statement.disclosures):
        received = [disclosure for disclosure in statement.disclosures if disclosure.receiver == receiver]
        if counted and receiver != OBSERVER:
            received = [
                disclosure for disclosure in received if disclosure.message in run.traffic
            ]  # the others were never sent
        title = f"{'Each' if any(disclosure.several for disclosure in received) else 'The'} {receiver} received"
        title = "The run's owner received" if receiver == OBSERVER else title
        if received:
            cards.append(
                f"<div><h3>{text(title)}</h3><ul>{''.join(_render_disclosure(disclosure, run) for disclosure in received)}</ul></div>"
            )
    effects = "".join(f"<li>{text(effect)}</li>" for _, effect in statement.protections)
    return (
        paragraph(
            f"Only these messages {'left' if counted else 'can leave'} a party. Each is described by what its receiver learns."
        )
        + f'<div class="cards">{"".join(cards)}</div>'
        + (f'<h3>Aggregation pipeline</h3><ul class="effects">{effects}</ul>' if effects else "")
        + _render_guarantee(statement)
    )


def _render_disclosure(disclosure: Disclosure, run: SavedRun) -> str:
    sent = run.traffic.get(disclosure.message)
    bytes_sent = size(sent["bytes"]).replace(" ", "\N{NO-BREAK SPACE}") if sent else ""
    volume = f": {count(sent['messages'], 'message')}, {bytes_sent}" if sent else ""
    return f"<li>{text(disclosure.discloses)}<small>from {text(disclosure.senders + volume)}</small></li>"


def _render_cost(run: SavedRun) -> str:
    n_parties = run.number("parties")
    virtual = max((record.time for record in run.records), default=0.0) if run.virtual else 0.0
    messages = sum(counts["messages"] for counts in run.traffic.values())
    sent = sum(counts["bytes"] for counts in run.traffic.values())
    rounds = max((record.round for record in run.records), default=0)
    rows = _time_figures(run, rounds)
    if rounds:
        rows.append(("rounds", f"{rounds:,}", "of federated training"))
    if epsilons := saved_run.series(run.records, "epsilon"):
        limit = saved_run.series(run.records, "epsilon_limit")[-1:]
        budget = "".join(f"of a budget of {value:g} per party" for _, value in limit if value is not None)
        if run.statement is not None and run.statement.ancestors:
            budget = f"for this run alone, without its ancestors; {budget}".removesuffix("; ")
        scope = "" if run.statement is None else run.statement.budget_scope
        rows.append(("privacy", f"epsilon {epsilons[-1][1] or math.inf:.3g}", ", ".join(filter(None, (budget, scope)))))
    if virtual > 0:
        rows.append(("virtual time", duration(virtual), "on the simulated clock"))
    if run.traffic:
        rows.append(("data sent" if run.virtual else "data through the hub", size(sent), count(messages, "message")))
        if n_parties:
            rows.append(("per party", size(sent / n_parties), "sent and received, on average"))
        mean_sizes = mean_message_sizes(
            {name: (counts["messages"], counts["bytes"]) for name, counts in run.traffic.items()}
        )
        if mean_sizes is not None:
            saved = (
                f"; compression saves {1 - mean_sizes[0] / mean_sizes[1]:.0%}"
                if mean_sizes[0] < 0.99 * mean_sizes[1]
                else ""
            )
            rows.append(("per update", size(mean_sizes[0]), f"model size {size(mean_sizes[1])}{saved}"))
    audit_hint = "" if run.virtual else "Each party's audit log lists the messages it sent: hansa audit."
    return figures(rows) + paragraph(audit_hint, "faint")


def _time_figures(run: SavedRun, rounds: int) -> list[tuple[str, str, str]]:
    """Return the wall-clock time of the rounds, and the total if it is much longer, for example because of baselines."""
    in_rounds, total = sum(record.seconds for record in run.records), run.number("seconds") or 0.0
    if not in_rounds:
        return [("time", duration(total), "wall-clock total")] if total else []
    trained = sum(record.seconds for record in run.records if record.round)  # round 0 only evaluates
    note = f"{short_duration(trained / rounds)} per round" if rounds else ""
    return [
        ("time", duration(in_rounds), note if total < 1.2 * in_rounds else f"in rounds; {duration(total)} in total")
    ]


def _render_guarantee(statement: Statement) -> str:
    void = any(guarantee.voided_by for guarantee in statement.model_guarantees)
    kind = "good" if statement.protects and not void else "open"
    if not statement.dp:
        warnings = "".join(f" {text(warning)}" for warning in statement.warnings)
        return f'<p class="guarantee {kind}"><strong>Guarantee:</strong> {text(statement.guarantee)}.{warnings}</p>'
    return f'<div class="guarantee {kind}">{key_value_table([(label.strip(), value) for label, value in statement.rows()])}</div>'
