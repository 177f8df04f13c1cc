"""A run's event log page, filterable by kind and text."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final

from hansa.console.feed import RunEvent
from hansa.console.pages import frame, make_run_url, option, panel, table
from hansa.core.plurals import format_count
from hansa.presentation.html_blocks import paragraph
from hansa.presentation.svg_charts import text

MAX_EVENTS: Final = 500
"""Maximum number of events on the page. The newest are shown."""


def render_log(header: str, name: str, events: Sequence[RunEvent], kind: str, query: str) -> str:
    """Render the event log page.

    Args:
        header: the page header.
        name: the run's name.
        events: all of the run's events, oldest first.
        kind: the event kind to show; empty for all.
        query: a case-insensitive substring to filter by; empty for all.
    """
    matches = [
        event for event in events if kind in ("", event.kind) and query.lower() in f"{event.party} {event.text}".lower()
    ]
    rows = [_render_cells(event) for event in reversed(matches[-MAX_EVENTS:])]

    summary = f"{format_count(len(matches), 'event')} of {len(events):,}"
    if len(matches) > MAX_EVENTS:
        summary += f"; showing the newest {MAX_EVENTS}"

    kinds = ["", *sorted({event.kind for event in events})]
    choices = "".join(option(choice, choice or "all", kind) for choice in kinds)
    run_url = make_run_url(name)

    content = [
        header,
        f'<main><h1>Events of {text(name)}</h1><p><a href="{run_url}">Back to the run</a></p>',
        f'<form action="{run_url}/log" class="toolbar"><label>Kind <select name="kind" aria-label="Kind">{choices}</select></label>',
        f'<label>Text <input name="text" value="{text(query)}"></label> <button>Filter</button></form>',
        paragraph(f"{summary}.", "faint"),
        panel("", table(["time, UTC", "kind", "round", "party", "message"], rows, "log")),
        "</main>",
    ]
    return frame(f"Events of {name}", content, styles=["runs.css"])


def _render_cells(event: RunEvent) -> list[str]:
    round_number = "" if event.round is None else f"{event.round:,}"
    cells = [_format_time(event.time) or "–", event.kind, round_number, event.party, event.text]
    return [text(cell) for cell in cells]


def _format_time(seconds: float | None) -> str:
    """Format a POSIX timestamp in UTC; return an empty string if it is missing or out of range."""
    if seconds is None:
        return ""

    try:
        return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%d %H:%M:%S}"
    except (ValueError, OverflowError, OSError):
        return ""
