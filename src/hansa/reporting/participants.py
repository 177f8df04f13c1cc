"""The report's section on the parties: who was invited, who contributed, and whose updates stood out.

The *members* are all invited parties. Those that accepted have *joined*, and the *contributors* are those whose updates
were aggregated. The list of contributors is None where the rounds do not show it.
"""

from __future__ import annotations

from typing import Final

from markupsafe import Markup

from hansa.artifacts import metric_series
from hansa.artifacts.saved_run import SavedRun
from hansa.core.plurals import format_count
from hansa.errors import join_names
from hansa.presentation.html_blocks import EMPTY, collapsible, paragraph, table
from hansa.presentation.templating import render_macro
from hansa.reporting import facts, fleet
from hansa.reporting.details import render_failures, render_party_charts
from hansa.reporting.robust_verdicts import OUTLIER_SCORE, summarize_verdicts

MAX_NAMES: Final = 100
"""The maximum number of parties listed by name."""
_MAX_OUTLIERS: Final = 8
"""The maximum number of outlying or excluded parties named in the summary."""


def render_participants(run: SavedRun, recent: int | None) -> Markup:
    """Render the section; ``recent`` limits the rounds that are scanned, and None scans all."""
    # Each invited party has its reason for not taking part, which is empty if it does.
    members = {str(name): str(reason or "") for name, reason in run.table("members").items()}

    is_fleet = fleet.is_fleet(run)
    contributors = None if is_fleet else facts.list_contributors(run, recent)
    skips_rounds = recent is not None and len(run.records) > recent
    if skips_rounds and len(contributors or ()) != run.number("parties"):
        contributors = None  # The others may have contributed earlier.

    parts = [paragraph(_summarize(run, contributors))]
    changes = run.table("deployment").get("changes")
    if isinstance(changes, list):
        parts += [paragraph(f"When the run was resumed, {change}.") for change in changes]

    failures = run.table("failures")
    if failures:
        parts.append(paragraph(f"{format_count(len(failures), 'participant')} raised an error."))
        parts.append(collapsible("Errors", render_failures(run)))

    parts += [_render_outliers(run, recent), _render_exclusions(run)]
    chart = _render_quality(run)
    is_networked = bool(facts.get_placement(run, "hosts"))
    if is_networked:
        return EMPTY.join([*parts, _render_placement(run, members, contributors), chart])

    if not (is_fleet and run.virtual):
        parts.append(chart or _render_present(run, members, contributors))
    absent = [f"{name}: {reason}" for name, reason in members.items() if reason]
    if absent:
        parts += [paragraph("Invited, but not participating:", "above"), _render_names(absent[:MAX_NAMES])]

    return EMPTY.join(parts)


def _render_present(run: SavedRun, members: dict[str, str], contributors: list[str] | None) -> Markup:
    """List the parties that contributed or, if the rounds do not record them, those that joined."""
    if contributors is None:
        present = [name for name, reason in members.items() if not reason]
        total = run.number("parties") or 0
    else:
        present = contributors
        total = len(contributors)

    names = present[:MAX_NAMES]
    if total > MAX_NAMES:
        names.append(f"and {total - MAX_NAMES:,.0f} more")
    return _render_names(names)


def _summarize(run: SavedRun, contributors: list[str] | None) -> str:
    """Return the sentence that says how many parties took part, as far as the run records it."""
    n_joined = run.number("parties")
    kind = facts.get_kind(run)
    if n_joined is None:
        return ""
    if not facts.has_started(run):
        return _summarize_before_start(run, n_joined)
    if fleet.is_fleet(run):
        return fleet.describe_participants(run)

    n_active: float | None = None
    if contributors is not None:
        n_active = len(contributors)
    elif kind.output == "answer":
        n_active = run.metrics.get("parties")

    parties = format_count(n_joined, "site")
    status = facts.get_status(run)
    if n_active is not None:
        subject = parties if n_active >= n_joined else f"{n_active:,.0f} of {parties}"
        verb = "answered" if kind.output == "answer" else "contributed updates"
        return f"{subject} {verb}." if status in facts.ENDED else f"{subject} {verb} so far."

    if kind.layout == "horizontal" and kind.output == "model" and facts.count_rounds(run):
        return f"{parties} joined the run. Its rounds do not record which of them were sampled."
    if status == "completed":
        return f"{parties} took part."
    return f"{parties} joined the run."


def _summarize_before_start(run: SavedRun, n_joined: float) -> str:
    """Return the sentence for a run that has not started, or is not known to have."""
    status = facts.get_status(run)
    if status == "queued":
        return "The nodes will be asked when the run leaves the queue."

    subject = format_count(n_joined, "site") if n_joined else "No site"
    if facts.has_started(run) is None:
        return f"{subject} accepted the run."
    if status in facts.ENDED:
        return f"{subject} accepted the run. It never started."
    return f"{subject} accepted the run so far. It has not started."


def _render_placement(run: SavedRun, members: dict[str, str], contributors: list[str] | None) -> Markup:
    """Render each party's machine, role, dataset and state in a networked run."""
    hosts = facts.get_placement(run, "hosts")
    roles = facts.get_placement(run, "roles")
    datasets = facts.get_placement(run, "datasets")
    answers = facts.get_placement(run, "answers")
    status = facts.get_status(run)
    is_under_way = facts.has_started(run) and status != "waiting"

    def describe_state(party: str) -> str:
        if party not in members:
            return ""
        if status == "queued":
            return "not asked yet"
        if party in answers:
            return answers[party]

        absence_reason = members[party]
        if absence_reason:
            return f"left out; {absence_reason}" if is_under_way else absence_reason
        if contributors is None or status == "waiting":
            return "joined" if is_under_way else "accepted"
        return "contributed updates" if party in contributors else "joined; no update aggregated"

    rows = [
        [host, roles.get(party, ""), datasets.get(party, ""), describe_state(party)]
        for party, host in list(hosts.items())[:MAX_NAMES]
    ]
    more = paragraph(f"The first {MAX_NAMES} are listed.", "faint") if len(hosts) > MAX_NAMES else ""
    return table(["machine", "role", "data", "state"], rows, kind="words placement") + more


def _render_outliers(run: SavedRun, recent: int | None) -> Markup:
    """Name the parties whose updates were usually far from the aggregate."""
    judged = run.records if recent is None else run.records[-recent:]
    outliers = [
        f"{entry.party} ({entry.median_score:,.0f}x)"
        for entry in summarize_verdicts(judged)
        if entry.median_score >= OUTLIER_SCORE
    ]
    if not outliers:
        return EMPTY

    listed = join_names(outliers, _MAX_OUTLIERS)
    period = f" in the last {format_count(len(judged), 'round')}" if len(judged) < len(run.records) else ""
    return paragraph(
        f"Outlying updates{period}, by distance to the aggregate relative to the median: "
        f"{listed}. Check with these sites."
    )


def _render_exclusions(run: SavedRun) -> Markup:
    """List the parties that a stage excluded from the last round with verdicts."""
    last = next((record for record in reversed(run.records) if record.verdicts), None)
    if last is None:
        return EMPTY

    excluded = [f"{party}: {verdict.reason}" for party, verdict in last.verdicts.items() if verdict.reason]
    if not excluded:
        return EMPTY

    names = excluded[:_MAX_OUTLIERS]
    if len(excluded) > _MAX_OUTLIERS:
        names.append(f"and {len(excluded) - _MAX_OUTLIERS:,} more")
    return paragraph(f"Excluded from round {last.round}:", "above") + _render_names(names)


def _render_quality(run: SavedRun) -> Markup:
    """Render the chart of the primary metric by party; empty if the parties did not report it."""
    metric = metric_series.select_primary_metric(run.records, declared=run.declared_metrics)
    charts = render_party_charts(run, only=metric) if metric else []
    if not charts:
        return EMPTY

    n_tested = next(len(record.parties) for record in reversed(run.records) if record.parties)
    who = "each site" if n_tested == run.number("parties") else format_count(n_tested, "site")
    worst = "worst decile" if n_tested > 10 else "worst site"

    return render_macro("report/parts.html", "party_quality", who, worst, charts[0])


def _render_names(names: list[str]) -> Markup:
    return render_macro("report/parts.html", "names", names)
