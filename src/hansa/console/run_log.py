"""A run's event log page, filterable by kind and text."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final
from urllib.parse import quote

from hansa.console.feed import RunEvent
from hansa.console.pages import frame, panel, table
from hansa.reporting.html import count, paragraph
from hansa.reporting.svg_charts import text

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
        item for item in events if kind in ("", item.kind) and query.lower() in f"{item.party} {item.text}".lower()
    ]
    rows = [
        [
            _format_time(item.time) or "–",
            item.kind,
            "" if item.round is None else f"{item.round:,}",
            item.party,
            item.text,
        ]
        for item in reversed(matches[-MAX_EVENTS:])
    ]
    kinds = ["", *sorted({item.kind for item in events})]
    choices = "".join(
        f'<option value="{text(item)}"{" selected" if item == kind else ""}>{text(item or "all")}</option>'
        for item in kinds
    )
    run_url = f"/runs/{quote(name, safe='', errors='replace')}"
    truncation_note = f"; showing the newest {MAX_EVENTS}" if len(matches) > MAX_EVENTS else ""

    return frame(
        f"Events of {name}",
        [
            header,
            f'<main><h1>Events of {text(name)}</h1><p><a href="{run_url}">Back to the run</a></p>',
            f'<form action="{run_url}/log" class="toolbar"><label>Kind <select name="kind" aria-label="Kind">{choices}</select></label>',
            f'<label>Text <input name="text" value="{text(query)}"></label> <button>Filter</button></form>',
            paragraph(f"{count(len(matches), 'event')} of {len(events):,}{truncation_note}.", "faint"),
            panel(
                "",
                table(
                    ["time, UTC", "kind", "round", "party", "message"], (list(map(text, row)) for row in rows), "log"
                ),
            ),
            "</main>",
        ],
        styles=["runs.css"],
    )


def _format_time(seconds: float | None) -> str:
    """Format a POSIX timestamp in UTC; return an empty string if it is missing or out of range."""
    try:
        if seconds is None:
            return ""
        return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%d %H:%M:%S}"
    except (ValueError, OverflowError, OSError):
        return ""
