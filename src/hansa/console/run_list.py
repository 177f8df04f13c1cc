"""The table of runs, which ``runs.js`` keeps up to date. It is sorted and filtered on the server, across all pages."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import Final
from urllib.parse import quote, urlencode

from hansa.console.pages import badge, frame, panel
from hansa.console.run_rows import RunRow
from hansa.console.runs.selection import (
    FACETS,
    FIELDS,
    Selection,
    choose_columns,
    get_value,
    list_varying_settings,
    select_rows,
)
from hansa.errors import ConfigError
from hansa.learners.metric_distribution import smaller_is_better
from hansa.reporting.facts import STATUS_CLASSES
from hansa.reporting.headline import format_metric, strip_split
from hansa.reporting.html import count, duration, paragraph, progress
from hansa.reporting.svg_charts import shorten, text

_MAX_CHOICES: Final = 60
"""The maximum number of values in a drop-down filter, and of metrics and settings in the column chooser."""
_NUMERIC: Final = frozenset({"round", "seconds", "epsilon"})
_SEARCH_HINT: Final = "name, or test_accuracy > 0.8 seed = 1"


def render_run_list(top: str, rows: Sequence[RunRow], notice: str, selection: Selection, page: int, size: int) -> str:
    """Render one page of the table.

    Args:
        top: the page header.
        rows: all runs.
        notice: what the source says about its rows, if anything.
        selection: the filters, order and columns.
        page, size: the page number, starting at 1, and the number of rows on a page.
    """
    try:
        matches = select_rows(rows, selection)
    except ConfigError as error:
        matches, notice = [], str(error)

    varying = list_varying_settings(matches)
    extra = list(dict.fromkeys(key for key in selection.columns if ":" in key))[:_MAX_CHOICES]
    extra = extra or choose_columns(matches, varying)
    sort_key = selection.sort.removeprefix("-").replace("best:", "final:", 1)
    extra += [sort_key] * (":" in sort_key and sort_key not in extra)
    fixed = [
        key for key in FIELDS if key in ("name", "status") or any(get_value(row, key) is not None for row in matches)
    ]
    columns = [*fixed, *extra]
    page = min(page, max(1, -(-len(matches) // size)))
    shown = matches[(page - 1) * size : page * size]

    if rows:
        empty = "No run matches."
    else:
        empty = "No runs yet. Start one with: hansa simulate plan.toml, or hansa submit plan.toml"

    listing = _render_table(shown, columns, selection) if shown else paragraph(empty, "lead")
    bar = _render_bar(len(matches), len(rows), selection, page, size) if shown else ""
    content = [
        top,
        '<main><h1>Runs</h1><p id="live" role="status"></p>',
        _render_filters(rows, matches, varying, columns, selection) if rows else "",
        f'<form id="runs" action="/compare">{paragraph(notice, "notice open")}{panel("", bar, listing)}</form></main>',
    ]
    return frame("Runs", content, ["runs.js"], styles=["runs.css"])


def _make_url(selection: Selection, page: int = 1) -> str:
    pairs = [("text", selection.text), *selection.facets.items(), ("sort", selection.sort)]
    pairs += [*(("column", key) for key in selection.columns), ("page", str(page) * (page > 1))]
    return text(f"/?{urlencode([pair for pair in pairs if pair[1]], errors='replace')}")


def _label(key: str) -> str:
    kind, _, name = key.partition(":")
    if not name:
        return FIELDS.get(key, key)
    if kind == "setting":
        return name
    return f"{'best ' * (kind == 'best')}{name.replace('_', ' ')}"


def _render_select(name: str, label: str, options: Sequence[tuple[str, str]], chosen: str, kind: str = "") -> str:
    listed = "".join(
        f'<option value="{text(value)}"{" selected" * (value == chosen)}>{text(shorten(shown, 40))}</option>'
        for value, shown in options
    )
    return f'<label class="{kind}">{label}<select name="{name}" aria-label="{label}">{listed}</select></label>'


def _render_filters(
    rows: Sequence[RunRow],
    matches: Sequence[RunRow],
    varying: Sequence[str],
    columns: Sequence[str],
    selection: Selection,
) -> str:
    search = f'<input type="search" name="text" value="{text(selection.text)}" placeholder="{text(_SEARCH_HINT)}">'
    controls = [f'<label class="query">Search{search}</label>']
    for name in FACETS:
        chosen = selection.facets.get(name, "")
        values = sorted({*list(dict.fromkeys(getattr(row, name) for row in rows))[:_MAX_CHOICES], chosen} - {""})
        if values:
            options = [("", "all"), *((value, value) for value in values)]
            controls.append(_render_select(name, FIELDS[name].capitalize(), options, chosen))

    orders = [(sign + key, f"{_label(key)} {arrow}") for key in columns for sign, arrow in (("-", "↓"), ("", "↑"))]
    orders += [(selection.sort, _label(selection.sort.removeprefix("-")))] * (selection.sort not in dict(orders))
    controls.append(_render_select("sort", "Sort by", orders, selection.sort, "narrow-only"))
    metrics = [f"final:{name}" for name in dict.fromkeys(name for row in matches for name in row.final)]
    keys = dict.fromkeys([*columns, *metrics[:_MAX_CHOICES], *(f"setting:{name}" for name in varying[:_MAX_CHOICES])])
    groups = "".join(
        f"<fieldset><legend>{legend}</legend>"
        + "".join(
            f'<label><input type="checkbox" name="column" value="{text(key)}"{" checked" * (key in columns)}>'
            f"{text(_label(key))}</label>"
            for key in keys
            if key.startswith(prefix)
        )
        + "</fieldset>"
        for legend, prefix in (("Metrics", "final:"), ("Settings that differ", "setting:"))
    )

    # A chooser that the user has not touched is not submitted, so that the columns keep following the filter.
    chooser = f'<details id="columns"{" data-chosen" * bool(selection.columns)}><summary>Columns</summary><div>{groups}</div></details>'
    reset = '<a href="/">Reset</a>' * (selection != Selection())
    return f'<form class="toolbar" role="search" action="/">{"".join(controls)}<button>Apply</button>{reset}{chooser}</form>'


def _render_bar(matches: int, total: int, selection: Selection, page: int, size: int) -> str:
    first = (page - 1) * size + 1
    last = min(matches, page * size)
    span = f"{first:,}–{last:,} of " * (matches > size)
    links = [f'<a href="{_make_url(selection, page - 1)}" rel="prev">Previous</a>'] * (page > 1)
    links += [f'<a href="{_make_url(selection, page + 1)}" rel="next">Next</a>'] * (last < matches)

    return (
        '<div class="bar"><button id="compare" class="primary">Compare selected runs</button>'
        '<button id="unselect" type="button" hidden>Clear selection</button>'
        f"<span>{span}{count(matches, 'run')}{f', filtered from {total:,}' * (matches < total)}</span>{''.join(links)}</div>"
    )


def _render_sort_link(key: str, label: str, selection: Selection) -> str:
    """Render a link that sorts by a column, best or newest first, or reverses the current order."""
    kind, _, name = key.partition(":")
    descending = not smaller_is_better(name) if kind in ("final", "best") else key == "began"
    arrow = {key: "↑", f"-{key}": "↓"}.get(selection.sort, "")
    descending = arrow == "↑" if arrow else descending
    url = _make_url(replace(selection, sort="-" * descending + key))
    breakable = text(label).replace(".", ".<wbr>")

    return f'<a href="{url}" aria-label="Sort by {text(_label(key))}">{breakable}{f"&nbsp;{arrow}" * bool(arrow)}</a>'


def _get_class(key: str) -> str:
    if key in _NUMERIC or key.startswith("final:"):
        return "number"
    return "setting" if ":" in key else key


def _render_table(rows: Sequence[RunRow], columns: Sequence[str], selection: Selection) -> str:
    head = ['<th scope="col" class="pick"><span class="hidden">compare</span></th>']
    for key in columns:
        best = key.replace("final:", "best:", 1)
        links = _render_sort_link(key, _label(key), selection)
        if best != key and any(get_value(row, best) is not None for row in rows):
            links += f"<small>{_render_sort_link(best, 'best', selection)}</small>"
        order = "descending" if selection.sort.startswith("-") else "ascending"
        sorted_by = f' aria-sort="{order}"' * (selection.sort.removeprefix("-") in (key, best))
        head.append(f'<th scope="col" class="{_get_class(key)}"{sorted_by}>{links}</th>')

    body = "".join(_render_row(row, columns) for row in rows)
    return (
        '<div class="wide" tabindex="0" role="region" aria-label="Runs"><table class="runs">'
        f"<thead><tr>{''.join(head)}</tr></thead><tbody>{body}</tbody></table></div>"
    )


def _render_row(row: RunRow, columns: Sequence[str]) -> str:
    link = f'<a href="/runs/{quote(row.key, safe="", errors="replace")}">{text(row.name)}</a>'
    identifier = f"<small>{text(row.key[:8])}</small>" * (row.key != row.name)
    cells = "".join(
        f'<td class="{_get_class(key)}" data-name="{text(_label(key))}">{_render_cell(row, key)}</td>'
        for key in columns[1:]
    )
    box = f'<input type="checkbox" name="run" value="{text(row.key)}" aria-label="compare {text(row.name)}">'

    return (
        f'<tr data-run="{text(row.key)}"><td class="pick">{box}</td><th scope="row">{link}{identifier}</th>{cells}</tr>'
    )


def _render_cell(row: RunRow, key: str) -> str:
    value = get_value(row, key)
    kind, _, name = key.partition(":")
    if key == "status":
        note = f'<small title="{text(row.note[:1000])}">{text(row.note[:300])}</small>' * bool(row.note)
        return badge(row.status, STATUS_CLASSES.get(row.status, "" if row.status == "stopped" else "open")) + note

    if kind == "final" and name in row.final:
        shown = "not finite" if value is None else format_metric(strip_split(name), value)
        best = format_metric(strip_split(name), row.best[name]) if name in row.best else shown
        return f"<strong>{text(shown)}</strong>" + f"<small>best {text(best)}</small>" * (best != shown)

    if value is None:
        return ""

    if key == "round":
        planned = None if row.protocol == "analysis" else row.rounds
        bar = progress(value, planned, "rounds done") * (row.status == "running")
        return f"{value:,}" if planned is None else f"{value:,} of {planned:,.0f}{bar}"

    if key == "epsilon":
        return f"{'≤ ' * ('epsilon' not in row.final and row.status != 'completed')}{value:.3g}"
    if key in ("seconds", "began"):
        return duration(value) if key == "seconds" else _render_time(value)
    return f'<span title="{text(str(value)[:500])}">{text(shorten(str(value), 32))}</span>'


def _render_time(seconds: float) -> str:
    try:
        moment = datetime.fromtimestamp(seconds, UTC)
    except (ValueError, OverflowError, OSError):
        return ""
    return f"{moment:%Y-%m-%d} <small>{moment:%H:%M} UTC</small>"
