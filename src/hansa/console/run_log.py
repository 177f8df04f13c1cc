"""A run's event log page, filterable by kind and text."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final

from hansa.console.feed import RunEvent
from hansa.console.pages import make_run_url
from hansa.presentation.templating import render_page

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
    return render_page(
        "console/run/log.html",
        top=header,
        name=name,
        url=make_run_url(name),
        kinds=["", *sorted({event.kind for event in events})],
        kind=kind,
        query=query,
        rows=[_list_cells(event) for event in reversed(matches[-MAX_EVENTS:])],
        n_matches=len(matches),
        n_events=len(events),
    )


def _list_cells(event: RunEvent) -> list[str]:
    round_number = "" if event.round is None else f"{event.round:,}"
    return [_format_time(event.time) or "–", event.kind, round_number, event.party, event.text]


def _format_time(seconds: float | None) -> str:
    """Format a POSIX timestamp in UTC; return an empty string if it is missing or out of range."""
    if seconds is None:
        return ""

    try:
        return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%d %H:%M:%S}"
    except ValueError, OverflowError, OSError:
        return ""
