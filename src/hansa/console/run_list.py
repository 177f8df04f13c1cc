"""The run list page, which ``runs.js`` keeps up to date."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from urllib.parse import quote, urlencode

from hansa.artifacts import saved_run
from hansa.artifacts.saved_run import SavedRun
from hansa.console.pages import display_name, frame
from hansa.reporting.facts import STATUS_CLASSES
from hansa.reporting.headline import describe_metric, format_metric, strip_split
from hansa.reporting.html import count, paragraph, progress
from hansa.reporting.svg_charts import text


def render_run_list(header: str, page_runs: Sequence[SavedRun], more: int, page: int, query: str) -> str:
    """Render one page of the run list, newest first.

    Args:
        header: the page header.
        page_runs: the runs on this page.
        more: the number of older runs.
        page: the page number, starting at 1.
        query: the substring that run names were filtered by; empty for all.
    """
    search = (
        f'<form class="search" role="search"><label>Name <input type="search" name="text" value="{text(query)}"></label>'
        " <button>Search</button></form>"
    )
    head = "".join(f'<th scope="col">{name}</th>' for name in ("run", "status", "rounds", "result", "compare"))
    listing = (
        f'<form action="/compare"><table class="words runs"><thead><tr>{head}</tr></thead><tbody>{"".join(map(_render_row, page_runs))}</tbody></table>'
        '<p class="above"><button>Compare selected runs</button></p></form>'
    )
    if not page_runs:
        empty_hint = "No runs yet. Start one with: hansa simulate plan.toml, or hansa submit plan.toml"
        listing = paragraph("No run matches this name." if query else empty_hint, "lead")
    links = [_render_page_link("newer runs", page - 1, query)] if page > 1 else []
    links += [_render_page_link(count(more, "older run"), page + 1, query)] if more else []
    pages = f'<nav aria-label="Pages"><p>{" · ".join(links)}</p></nav>' if links else ""
    content = [
        header,
        '<p id="live" role="status"></p><main><h1>Runs</h1>',
        search if page_runs or query else "",
        listing,
        pages,
        "</main>",
    ]
    return frame("Runs", content, ["runs.js"])


def _render_page_link(name: str, page: int, words: str) -> str:
    query = urlencode({"page": page, **({"text": words} if words else {})})
    return f'<a href="/?{text(query)}">{text(name)}</a>'


def _render_row(run: SavedRun) -> str:
    name = run.folder.name
    metric = saved_run.select_primary_metric(run.records)
    value = saved_run.series(run.records, metric)[-1][1] if metric else None
    result = (
        ""
        if value is None
        else f"<strong>{text(format_metric(strip_split(metric), value))}</strong> {text(describe_metric(strip_split(metric)))}"
    )
    done, planned = max((record.round for record in run.records), default=0), run.number("rounds")
    status, cause = str(run.status.get("status") or "unknown"), str(run.status.get("cause") or "")
    rounds = f"{done:,}" if planned is None else f"{done:,} of {planned:,.0f}"
    alias = name if display_name(run) != name else "" if name.startswith(run.name) else run.name
    facts = [str(run.table("settings").get("owner") or ""), alias]
    about = [_render_start_time(run.number("began")), *map(text, filter(None, facts))]
    bar = progress(done, planned, "rounds done") if status == "running" else ""
    return (
        f'<tr data-run="{text(name)}"><th scope="row"><a href="/runs/{quote(name, safe="", errors="replace")}">{text(display_name(run))}</a>'
        f"<small>{' '.join(about)}</small></th>"
        f'<td><span class="state {STATUS_CLASSES.get(status, "open")}">{text(status)}</span>{f"<small>{text(cause)}</small>" if cause else ""}</td>'
        f"<td>{rounds}{bar}</td><td>{result}</td>"
        f'<td><input type="checkbox" name="run" value="{text(name)}" aria-label="compare {text(display_name(run))}"></td></tr>'
    )


def _render_start_time(seconds: float | None) -> str:
    try:
        return f'<span class="when">{datetime.fromtimestamp(seconds, UTC):%Y-%m-%d %H:%M} UTC</span>' if seconds else ""
    except (ValueError, OverflowError, OSError):
        return ""
