"""HTML building blocks for run reports: the style sheet, page skeleton, sections and figures.

All text is escaped by :func:`~hansa.presentation.svg_charts.text`, so untrusted names cannot inject markup.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from hansa.presentation.html_blocks import table
from hansa.presentation.svg_charts import text
from hansa.reporting.style_sheet import STYLE


def page(title: str, parts: Iterable[str]) -> str:
    """Render a self-contained page whose Content Security Policy forbids scripts and external resources."""
    return (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">\n'
        "<meta http-equiv=\"Content-Security-Policy\" content=\"default-src 'none'; style-src 'unsafe-inline'\">\n"
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        f"<title>{text(title)}</title>\n<style>{STYLE}</style></head>\n<body><main class=report>\n"
        + "\n".join(filter(None, parts))
        + "\n</main></body></html>\n"
    )


def section(title: str, *content: str, kind: str = "part") -> str:
    """Render a titled section; empty if it has no content."""
    inside = "\n".join(filter(None, content))
    if inside:
        return f'<section class="{kind}"><h2>{text(title)}</h2>\n{inside}\n</section>'
    return ""


def join_blocks(blocks: Iterable[str]) -> str:
    """Wrap each piece of HTML in a ``<div>``, which makes it one cell of a grid."""
    return "".join(f"<div>{block}</div>" for block in blocks)


def figures(rows: Iterable[tuple[str, str, str]]) -> str:
    """Render a grid of (name, value, note) tiles."""
    boxes = ""
    for name, value, note in rows:
        small_note = f"<small>{text(note)}</small>" if note else ""
        boxes += f"<div><dt>{text(name)}</dt><dd>{text(value)}{small_note}</dd></div>"
    return f'<dl class="figures">{boxes}</dl>' if boxes else ""


def key_value_table(rows: Iterable[tuple[str, Any]], head: Sequence[str] = ()) -> str:
    """Render a left-aligned key-value table."""
    return table(head, [[str(name), str(value)] for name, value in rows], kind="words")


def progress(done: float, planned: float | None, label: str) -> str:
    """Render a progress bar; empty if the total is unknown."""
    if not planned:
        return ""
    return f'<progress max="{planned:.0f}" value="{min(done, planned):.0f}" aria-label="{text(label)}"></progress>'


def size(number: float) -> str:
    """Format a byte count with a decimal unit.

    >>> size(0), size(2720), size(4.2e6)
    ('0 B', '2.7 kB', '4.2 MB')
    """
    for unit, unit_bytes in (("TB", 1e12), ("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if number >= unit_bytes:
            return f"{number / unit_bytes:.1f} {unit}"
    return f"{number:.0f} B"


def short_duration(seconds: float) -> str:
    """Format a duration, in milliseconds if it is below one second.

    >>> short_duration(0.0423), short_duration(3.21)
    ('42 ms', '3.2 s')
    """
    return duration(seconds) if seconds >= 1 else f"{1000 * seconds:.0f} ms"


def duration(seconds: float) -> str:
    """Format a duration in seconds, minutes or hours.

    >>> duration(3.21), duration(600), duration(90_000)
    ('3.2 s', '10.0 min', '25.0 h')
    """
    if seconds < 120:
        return f"{seconds:.1f} s"
    if seconds < 7200:
        return f"{seconds / 60:.1f} min"
    return f"{seconds / 3600:,.1f} h"
