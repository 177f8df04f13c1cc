"""The report's section on the parties: who was invited, who contributed, and whose updates stood out."""

from __future__ import annotations

from typing import Final

from hansa.artifacts import saved_run
from hansa.artifacts.saved_run import SavedRun
from hansa.reporting import facts
from hansa.reporting.details import render_party_charts
from hansa.reporting.html import count, paragraph, table
from hansa.reporting.robust_verdicts import OUTLIER_SCORE, summarize_verdicts
from hansa.reporting.svg_charts import text

MAX_NAMES: Final = 40
"""The maximum number of parties listed by name."""
_MAX_OUTLIERS: Final = 8
"""The maximum number of outlying or excluded parties named in the summary."""


def render_participants(run: SavedRun, recent: int | None) -> str:
    """Render the section; ``recent`` limits the rounds that are scanned, and None scans all."""
    members = {str(name): str(reason or "") for name, reason in run.table("members").items()}
    contributors = facts.list_contributors(run, recent)
    if recent is not None and len(run.records) > recent and len(contributors or ()) != run.number("parties"):
        contributors = None  # the others may have contributed earlier

    parts = [paragraph(_summarize(run, contributors))]
    failures = run.table("failures")
    if failures:
        parts.append(paragraph(f"{count(len(failures), 'party', 'parties')} raised an error; see Party errors below."))

    parts += _render_verdicts(run, recent)
    chart = _render_quality(run)
    if facts.get_placement(run, "hosts"):
        return "".join([*parts, _render_placement(run, members, contributors), chart])

    present = [name for name, reason in members.items() if not reason] if contributors is None else contributors
    total = (run.number("parties") or 0) if contributors is None else len(contributors)
    more = [f"and {total - MAX_NAMES:,.0f} more"] if total > MAX_NAMES else []
    parts.append(chart or _render_names(present[:MAX_NAMES] + more))
    absent = [f"{name}: {reason}" for name, reason in members.items() if reason]
    if absent:
        parts += [paragraph("Invited, but not participating:", "above"), _render_names(absent[:MAX_NAMES])]

    return "".join(parts)


def _summarize(run: SavedRun, contributors: list[str] | None) -> str:
    joined = run.number("parties")
    kind = facts.get_kind(run)
    if joined is None:
        return ""

    parties = count(joined, "party", "parties")
    ended = facts.get_status(run) in facts.ENDED
    if facts.get_status(run) == "queued" and not facts.has_started(run):
        return "The nodes will be asked when the run leaves the queue."

    if not facts.has_started(run):
        accepted = f"{parties} accepted" if joined else "No party accepted"
        if facts.has_started(run) is None:
            return f"{accepted} the run."
        if ended:
            return f"{accepted} the run. It never started."
        return f"{accepted} the run so far. It has not started."

    answered = run.metrics.get("parties") if kind.output == "answer" else None
    if contributors is not None or answered is not None:
        number = len(contributors) if contributors is not None else answered or 0
        subject = parties if number >= joined else f"{number:,.0f} of {parties}"
        return (
            f"{subject} {'answered' if kind.output == 'answer' else 'contributed updates'}{'' if ended else ' so far'}."
        )

    if kind.layout == "horizontal" and kind.output == "model" and facts.count_rounds(run):
        return f"{parties} joined the run. Its rounds do not record which of them were sampled."
    return f"{parties} {'took part' if facts.get_status(run) == 'completed' else 'joined the run'}."


def _render_placement(run: SavedRun, members: dict[str, str], contributors: list[str] | None) -> str:
    """Render each party's machine, role, dataset and state in a networked run."""
    hosts, roles, datasets = (facts.get_placement(run, key) for key in ("hosts", "roles", "datasets"))
    started = facts.has_started(run)
    status = facts.get_status(run)

    def describe_state(party: str) -> str:
        if party not in members:
            return ""
        if status == "queued":
            return "not asked yet"

        reason = members[party]
        if reason:
            return f"left out; {reason}" if started and status != "waiting" else reason
        if contributors is None or status == "waiting":
            return "joined" if started and status != "waiting" else "accepted"
        if party in contributors:
            return "contributed updates"

        return "joined; no update aggregated"

    rows = [
        [host, roles.get(party, ""), datasets.get(party, ""), describe_state(party)]
        for party, host in list(hosts.items())[:MAX_NAMES]
    ]
    more = paragraph(f"The first {MAX_NAMES} are listed.", "faint") if len(hosts) > MAX_NAMES else ""
    return table(["machine", "role", "data", "state"], rows, kind="words placement") + more


def _render_verdicts(run: SavedRun, recent: int | None) -> list[str]:
    judged = run.records if recent is None else run.records[-recent:]
    parts = []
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

    return parts


def _render_quality(run: SavedRun) -> str:
    metric = saved_run.select_primary_metric(run.records)
    charts = render_party_charts(run, only=metric) if metric else []
    if not charts:
        return ""

    tested = next(len(record.parties) for record in reversed(run.records) if record.parties)
    who = "each party" if tested == run.number("parties") else count(tested, "party", "parties")
    worst = "worst decile" if tested > 10 else "worst party"

    return (
        f'<p class="faint above">Model quality for {who}, on local test data. <span class="swatch"></span> {worst}</p>'
        f'<div class="hero">{charts[0]}</div>'
    )


def _render_names(names: list[str]) -> str:
    if names:
        return f'<ul class="names">{"".join(f"<li>{text(name)}</li>" for name in names)}</ul>'
    return ""
