"""The table of runs, which ``runs.js`` keeps up to date. It is sorted and filtered on the server, across all pages.

This module renders what :mod:`hansa.console.runs.selection` selects. A column is identified by its *key*. A fixed column
has a plain key, such as ``status``. The others contain a colon: ``final:METRIC`` and ``best:METRIC`` are a metric's last
and best value, which share one column, and ``setting:NAME`` is a setting of the plan. The whole selection is in the
page's URL, so every link and form must carry it along.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import Final
from urllib.parse import urlencode

from hansa.console.pages import badge, frame, make_run_url, option, panel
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
from hansa.core.plurals import format_count
from hansa.core.privacy.strength import describe_weakness
from hansa.errors import ConfigError
from hansa.learners.evaluation.metric_distribution import smaller_is_better
from hansa.presentation.html_blocks import paragraph
from hansa.presentation.metric_text import format_metric
from hansa.presentation.svg_charts import shorten, text
from hansa.reporting.facts import STATUS_CLASSES
from hansa.reporting.headline import strip_split
from hansa.reporting.html import duration, progress

_MAX_CHOICES: Final = 60
"""The maximum number of values in a drop-down filter, and of metrics and settings in the column chooser."""
_ALWAYS_SHOWN: Final = ("name", "status")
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
        matches = []
        notice = str(error)

    varying = list_varying_settings(matches)
    columns = _list_columns(matches, varying, selection)

    last_page = max(1, math.ceil(len(matches) / size))
    page = min(page, last_page)
    rows_on_page = matches[(page - 1) * size : page * size]

    bar = ""
    if rows_on_page:
        listing = _render_table(rows_on_page, columns, selection)
        bar = _render_bar(len(matches), len(rows), selection, page, size)
    elif rows:
        listing = paragraph("No run matches.", "lead")
    else:
        listing = paragraph("No runs yet. Start one with: hansa simulate plan.toml, or hansa submit plan.toml", "lead")

    filters = _render_filters(rows, matches, varying, columns, selection) if rows else ""
    content = [
        top,
        '<main><h1>Runs</h1><p id="live" role="status"></p>',
        filters,
        f'<form id="runs" action="/compare">{paragraph(notice, "notice open")}{panel("", bar, listing)}</form></main>',
    ]
    return frame("Runs", content, ["runs.js"], styles=["runs.css"])


def _list_columns(matches: Sequence[RunRow], varying: Sequence[str], selection: Selection) -> list[str]:
    """Return the keys of the fixed columns that have a value, and then those of metrics and settings."""
    fixed = [key for key in FIELDS if key in _ALWAYS_SHOWN or _has_values(matches, key)]

    chosen_by_user = list(dict.fromkeys(key for key in selection.columns if ":" in key))
    extra = chosen_by_user[:_MAX_CHOICES] or choose_columns(matches, varying)

    # The column that orders the table is always shown. A best value appears in the column of the final one.
    sort_key = selection.sort.removeprefix("-").replace("best:", "final:", 1)
    if ":" in sort_key and sort_key not in extra:
        extra.append(sort_key)

    return fixed + extra


def _has_values(rows: Sequence[RunRow], key: str) -> bool:
    return any(get_value(row, key) is not None for row in rows)


def _make_url(selection: Selection, page: int = 1) -> str:
    """Return the URL of one page of a selection, escaped for an HTML attribute."""
    parameters = [("text", selection.text), *selection.facets.items(), ("sort", selection.sort)]
    parameters += [("column", key) for key in selection.columns]
    if page > 1:
        parameters.append(("page", str(page)))

    query = urlencode([(name, value) for name, value in parameters if value], errors="replace")
    return text(f"/?{query}")


def _label(key: str) -> str:
    """Return the heading of a column."""
    kind, _, name = key.partition(":")
    if not name:
        return FIELDS.get(key, key)
    if kind == "setting":
        return name

    metric = name.replace("_", " ")
    return f"best {metric}" if kind == "best" else metric


def _render_select(name: str, label: str, options: Sequence[tuple[str, str]], chosen: str, css_class: str = "") -> str:
    """Render the drop-down list for the query parameter ``name``. Each option is a value and its caption."""
    listed = "".join(option(value, shorten(caption, 40), chosen) for value, caption in options)
    return f'<label class="{css_class}">{label}<select name="{name}" aria-label="{label}">{listed}</select></label>'


def _render_filters(
    rows: Sequence[RunRow],
    matches: Sequence[RunRow],
    varying: Sequence[str],
    columns: Sequence[str],
    selection: Selection,
) -> str:
    """Render the toolbar. The drop-down filters offer the values of all ``rows``, and not only of the ``matches``."""
    search = f'<input type="search" name="text" value="{text(selection.text)}" placeholder="{text(_SEARCH_HINT)}">'
    controls = [f'<label class="query">Search{search}</label>']

    for name in FACETS:
        chosen = selection.facets.get(name, "")
        occurring = list(dict.fromkeys(getattr(row, name) for row in rows))[:_MAX_CHOICES]
        values = sorted({*occurring, chosen} - {""})
        if values:
            options = [("", "all"), *((value, value) for value in values)]
            controls.append(_render_select(name, FIELDS[name].capitalize(), options, chosen))

    controls.append(_render_sort_select(columns, selection))
    controls.append("<button>Apply</button>")
    if selection != Selection():
        controls.append('<a href="/">Reset</a>')
    controls.append(_render_column_chooser(matches, varying, columns, selection))

    return f'<form class="toolbar" role="search" action="/">{"".join(controls)}</form>'


def _render_sort_select(columns: Sequence[str], selection: Selection) -> str:
    """Render the drop-down list of orders, which a narrow screen shows in place of the table's heading."""
    orders = []
    for key in columns:
        orders.append((f"-{key}", f"{_label(key)} ↓"))
        orders.append((key, f"{_label(key)} ↑"))

    if selection.sort not in dict(orders):
        orders.append((selection.sort, _label(selection.sort.removeprefix("-"))))
    return _render_select("sort", "Sort by", orders, selection.sort, "narrow-only")


def _render_column_chooser(
    matches: Sequence[RunRow], varying: Sequence[str], columns: Sequence[str], selection: Selection
) -> str:
    """Render a checkbox for each metric of the matching runs, and for each setting in which they differ."""
    metric_names = dict.fromkeys(name for row in matches for name in row.final)
    metrics = [f"final:{name}" for name in metric_names][:_MAX_CHOICES]
    settings = [f"setting:{name}" for name in varying[:_MAX_CHOICES]]
    keys = dict.fromkeys([*columns, *metrics, *settings])

    groups = ""
    for legend, prefix in (("Metrics", "final:"), ("Settings that differ", "setting:")):
        boxes = "".join(_render_checkbox(key, key in columns) for key in keys if key.startswith(prefix))
        groups += f"<fieldset><legend>{legend}</legend>{boxes}</fieldset>"

    # A chooser that the user has not touched is not submitted, so that the columns keep following the filter.
    marker = " data-chosen" if selection.columns else ""
    return f'<details id="columns"{marker}><summary>Columns</summary><div>{groups}</div></details>'


def _render_checkbox(key: str, is_checked: bool) -> str:
    checked = " checked" if is_checked else ""
    return f'<label><input type="checkbox" name="column" value="{text(key)}"{checked}>{text(_label(key))}</label>'


def _render_bar(matches: int, total: int, selection: Selection, page: int, size: int) -> str:
    """Render the bar above the table: the buttons that compare runs, the number of runs and the page links."""
    first = (page - 1) * size + 1
    last = min(matches, page * size)

    summary = format_count(matches, "run")
    if matches > size:
        summary = f"{first:,}–{last:,} of {summary}"
    if matches < total:
        summary += f", filtered from {total:,}"

    links = ""
    if page > 1:
        links += f'<a href="{_make_url(selection, page - 1)}" rel="prev">Previous</a>'
    if last < matches:
        links += f'<a href="{_make_url(selection, page + 1)}" rel="next">Next</a>'

    return (
        '<div class="bar"><button id="compare" class="primary">Compare selected runs</button>'
        '<button id="unselect" type="button" hidden>Clear selection</button>'
        f"<span>{summary}</span>{links}</div>"
    )


def _render_sort_link(key: str, label: str, rows: Sequence[RunRow], selection: Selection) -> str:
    """Render a link that sorts by a column, best or newest first, or reverses the current order."""
    content = text(label).replace(".", ".<wbr>")  # A dotted setting may wrap after each dot.

    if selection.sort == key:
        content += "&nbsp;↑"
        next_sort = f"-{key}"
    elif selection.sort == f"-{key}":
        content += "&nbsp;↓"
        next_sort = key
    else:
        next_sort = f"-{key}" if _sorts_descending_first(key, rows) else key

    url = _make_url(replace(selection, sort=next_sort))
    return f'<a href="{url}" aria-label="Sort by {text(_label(key))}">{content}</a>'


def _sorts_descending_first(key: str, rows: Sequence[RunRow]) -> bool:
    """Return whether the first click on a column sorts downwards, which puts the best or the newest run first."""
    kind, _, name = key.partition(":")
    if kind in ("final", "best"):
        directions = {metric: better for row in rows for metric, better in row.directions.items()}
        return not smaller_is_better(name, directions=directions)
    return key == "began"


def _get_css_class(key: str) -> str:
    if key in _NUMERIC or key.startswith("final:"):
        return "number"
    return "setting" if ":" in key else key


def _render_table(rows: Sequence[RunRow], columns: Sequence[str], selection: Selection) -> str:
    head = ['<th scope="col" class="pick"><span class="hidden">compare</span></th>']
    head += [_render_heading(key, rows, selection) for key in columns]
    body = "".join(_render_row(row, columns) for row in rows)
    return (
        '<div class="wide" tabindex="0" role="region" aria-label="Runs"><table class="runs">'
        f"<thead><tr>{''.join(head)}</tr></thead><tbody>{body}</tbody></table></div>"
    )


def _render_heading(key: str, rows: Sequence[RunRow], selection: Selection) -> str:
    """Render a column's heading, which sorts by it. A metric has a second link, which sorts by its best value."""
    links = _render_sort_link(key, _label(key), rows, selection)

    best_key = key.replace("final:", "best:", 1)
    is_metric = best_key != key
    if is_metric and _has_values(rows, best_key):
        links += f"<small>{_render_sort_link(best_key, 'best', rows, selection)}</small>"

    sorted_by = ""
    if selection.sort.removeprefix("-") in (key, best_key):
        order = "descending" if selection.sort.startswith("-") else "ascending"
        sorted_by = f' aria-sort="{order}"'
    return f'<th scope="col" class="{_get_css_class(key)}"{sorted_by}>{links}</th>'


def _render_row(row: RunRow, columns: Sequence[str]) -> str:
    """Render a run's row. The first of ``columns`` is always the name, which becomes the row's heading."""
    box = f'<input type="checkbox" name="run" value="{text(row.key)}" aria-label="compare {text(row.name)}">'
    link = f'<a href="{make_run_url(row.key)}">{text(row.name)}</a>'
    identifier = f"<small>{text(row.key[:8])}</small>" if row.key != row.name else ""
    cells = "".join(
        f'<td class="{_get_css_class(key)}" data-name="{text(_label(key))}">{_render_cell(row, key)}</td>'
        for key in columns[1:]
    )

    return (
        f'<tr data-run="{text(row.key)}"><td class="pick">{box}</td><th scope="row">{link}{identifier}</th>{cells}</tr>'
    )


def _render_cell(row: RunRow, key: str) -> str:
    kind, _, name = key.partition(":")
    if key == "status":
        return _render_status(row)
    if kind == "final" and name in row.final:
        return _render_metric(row, name)

    value = get_value(row, key)
    if value is None:
        return ""
    if key == "round":
        return _render_rounds(row, value)
    if key == "epsilon":
        # Until the run reports what it has spent, the row has only the epsilon of its plan.
        is_upper_bound = "epsilon" not in row.final and row.status != "completed"
        epsilon = f"≤ {value:.3g}" if is_upper_bound else f"{value:.3g}"
        weakness = describe_weakness(value, delta=0.0)  # a row has no delta; the run's page rates that too
        return f'<span title="{text(weakness)}">{epsilon} (weak)</span>' if weakness else epsilon
    if key == "seconds":
        return duration(value)
    if key == "began":
        return _render_time(value)

    return f'<span title="{text(str(value)[:500])}">{text(shorten(str(value), 32))}</span>'


def _render_status(row: RunRow) -> str:
    tone = "" if row.status == "stopped" else STATUS_CLASSES.get(row.status, "open")
    html = badge(row.status, tone)
    if row.note:
        html += f'<small title="{text(row.note[:1000])}">{text(row.note[:300])}</small>'
    return html


def _render_metric(row: RunRow, name: str) -> str:
    """Render a metric's final value, and its best value if that reads differently."""
    value = row.final[name]
    final = "not finite" if value is None else format_metric(strip_split(name), value)
    html = f"<strong>{text(final)}</strong>"

    if name in row.best:
        best = format_metric(strip_split(name), row.best[name])
        if best != final:
            html += f"<small>best {text(best)}</small>"
    return html


def _render_rounds(row: RunRow, done: int) -> str:
    # The number of rounds of an analysis is only a bound.
    if row.rounds is None or row.protocol == "analysis":
        return f"{done:,}"

    html = f"{done:,} of {row.rounds:,.0f}"
    if row.status == "running":
        html += progress(done, row.rounds, "rounds done")
    return html


def _render_time(seconds: float) -> str:
    try:
        moment = datetime.fromtimestamp(seconds, UTC)
    except (ValueError, OverflowError, OSError):
        return ""
    return f"{moment:%Y-%m-%d} <small>{moment:%H:%M} UTC</small>"
