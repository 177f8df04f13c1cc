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
from functools import partial
from typing import Final
from urllib.parse import urlencode

from markupsafe import Markup

from hansa.artifacts.assessment_text import NOT_COMPARABLE
from hansa.artifacts.metric_text import format_metric
from hansa.console.run_rows import RunRow, format_time
from hansa.console.runs.selection import (
    FACETS,
    FIELDS,
    Selection,
    choose_columns,
    get_value,
    list_varying_settings,
    select_rows,
)
from hansa.core.assessment import DIFFERENCE_METRICS
from hansa.core.metric_names import get_split, strip_split
from hansa.core.privacy.strength import describe_weakness
from hansa.errors import ConfigError
from hansa.learners.evaluation.metric_distribution import smaller_is_better
from hansa.presentation.svg_charts import shorten
from hansa.presentation.templating import render, render_page
from hansa.reporting.facts import STATUS_CLASSES
from hansa.reporting.units import duration

_MAX_CHOICES: Final = 60
"""The maximum number of values in a drop-down filter, and of metrics and settings in the column chooser."""
_ALWAYS_SHOWN: Final = ("name", "status")
_NUMERIC: Final = frozenset({"round", "seconds", "epsilon"})


def render_run_list(
    top: str, rows: Sequence[RunRow], selection: Selection, page: int, size: int, deleted: Sequence[str] = ()
) -> str:
    """Render one page of the table.

    Args:
        top: the page header.
        rows: all runs.
        selection: the filters, order and columns.
        page, size: the page number, starting at 1, and the number of rows on a page.
        deleted: the runs that the browser must no longer select.
    """
    notice = ""
    try:
        matches = select_rows(rows, selection)
    except ConfigError as error:
        matches = []
        notice = str(error)

    varying = list_varying_settings(matches)
    columns = _list_columns(matches, varying, selection)

    last_page = max(1, math.ceil(len(matches) / size))
    page = min(page, last_page)
    start = (page - 1) * size
    rows_on_page = matches[start : start + size]

    return render_page(
        "console/run/list.html",
        top=top,
        notice=notice,
        deleted=deleted,
        caveat=NOT_COMPARABLE if _has_scores_of_several_runs(matches) else "",
        filters=_render_filters(rows, matches, varying, columns, selection) if rows else "",
        n_runs=len(rows),
        n_matches=len(matches),
        start=start,
        previous_url=_make_url(selection, page - 1) if page > 1 else "",
        next_url=_make_url(selection, page + 1) if page < last_page else "",
        rows=rows_on_page,
        columns={key: _get_css_class(key) for key in columns},
        sort=selection.sort,
        tones=STATUS_CLASSES,
        label=_label,
        has_values=_has_values,
        format_cell=_format_cell,
        make_sort_url=partial(_make_sort_url, rows_on_page, selection),
    )


def _has_scores_of_several_runs(rows: Sequence[RunRow]) -> bool:
    """Return whether several runs on nodes have a score of the sites' rows, which may have changed between them."""
    return sum(bool(row.owner) and get_split(row.primary) == "party" for row in rows) > 1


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
    """Return the URL of one page of a selection."""
    parameters = [("text", selection.text), *selection.facets.items(), ("sort", selection.sort)]
    parameters += [("column", key) for key in selection.columns]
    if page > 1:
        parameters.append(("page", str(page)))

    query = urlencode([(name, value) for name, value in parameters if value], errors="replace")
    return f"/?{query}"


def _label(key: str) -> str:
    """Return the heading of a column."""
    kind, _, name = key.partition(":")
    if not name:
        return FIELDS.get(key, key)
    if kind == "setting":
        return name

    metric = name.replace("_", " ")
    return f"best {metric}" if kind == "best" else metric


def _render_filters(
    rows: Sequence[RunRow],
    matches: Sequence[RunRow],
    varying: Sequence[str],
    columns: Sequence[str],
    selection: Selection,
) -> Markup:
    """Render the toolbar. The drop-down filters offer the values of all ``rows``, and not only of the ``matches``."""
    facets = {}
    for name in FACETS:
        occurring = list(dict.fromkeys(getattr(row, name) for row in rows))[:_MAX_CHOICES]
        values = sorted({*occurring, selection.facets.get(name, "")} - {""})
        if values:
            facets[name] = {"": "all"} | {value: value for value in values}

    # The column chooser offers each metric of the matching runs, and each setting in which they differ.
    metric_names = dict.fromkeys(name for row in matches for name in row.final)
    metrics = [f"final:{name}" for name in metric_names][:_MAX_CHOICES]
    settings = [f"setting:{name}" for name in varying[:_MAX_CHOICES]]

    return render(
        "console/run/list_filters.html",
        selection=selection,
        can_reset=selection != Selection(),
        facets=facets,
        orders=_list_orders(columns, selection),
        columns=columns,
        offered_columns=dict.fromkeys([*columns, *metrics, *settings]),
        label=_label,
    )


def _list_orders(columns: Sequence[str], selection: Selection) -> dict[str, str]:
    """Return the caption of each order, for the list that a narrow screen shows in place of the table's heading."""
    orders = {}
    for key in columns:
        orders[f"-{key}"] = f"{_label(key)} ↓"
        orders[key] = f"{_label(key)} ↑"

    orders.setdefault(selection.sort, _label(selection.sort.removeprefix("-")))
    return orders


def _make_sort_url(rows: Sequence[RunRow], selection: Selection, key: str) -> str:
    """Return the URL that sorts by a column, best or newest first, or that reverses the current order."""
    is_current = selection.sort.removeprefix("-") == key
    descending = selection.sort == key if is_current else _sorts_descending_first(key, rows)
    return _make_url(replace(selection, sort=f"-{key}" if descending else key))


def _sorts_descending_first(key: str, rows: Sequence[RunRow]) -> bool:
    """Return whether the first click on a column sorts downwards, which puts the best or the newest run first."""
    kind, _, name = key.partition(":")
    if kind in ("final", "best"):
        declared = {metric: traits for row in rows for metric, traits in row.declared.items()}
        return not smaller_is_better(name, declared=declared)
    return key == "began"


def _get_css_class(key: str) -> str:
    if key in _NUMERIC or key.startswith("final:"):
        return "number"
    return "setting" if ":" in key else key


def _format_cell(row: RunRow, key: str) -> tuple[str, str]:
    """Return a cell's text, and a note that is shown beside it or in its tooltip."""
    kind, _, name = key.partition(":")
    if kind == "final" and name in row.final:
        return _format_metric(row, name)

    value = get_value(row, key)
    if value is None:
        return "", ""
    if key == "round":
        # The number of rounds of an analysis is only a bound.
        planned = "" if row.rounds is None or row.protocol == "analysis" else f"{row.rounds:,.0f}"
        return f"{value:,}", planned
    if key == "epsilon":
        # Until the run reports what it has spent, the row has only the epsilon of its plan.
        is_upper_bound = "epsilon" not in row.final and row.status != "completed"
        epsilon = f"≤ {value:.3g}" if is_upper_bound else f"{value:.3g}"
        weakness = describe_weakness(value, delta=0.0)  # a row has no delta; the run's page rates that too
        return (f"{epsilon} (weak)", weakness) if weakness else (epsilon, "")
    if key == "seconds":
        return duration(value), ""
    if key == "began":
        return format_time(value)

    return shorten(str(value), 32), str(value)[:500]


def _format_metric(row: RunRow, name: str) -> tuple[str, str]:
    """Return a metric's final value, and its best value if that reads differently."""
    gain, low, high = map(row.final.get, DIFFERENCE_METRICS)
    if name == DIFFERENCE_METRICS[0] and gain is not None and low is not None and high is not None:
        other = shorten(str(row.settings.get("protocol.other_name", "the other model")), 32)
        return f"{gain:+.4f} ({low:+.3f} to {high:+.3f}) against {other}", ""

    value = row.final[name]
    final = "not finite" if value is None else format_metric(strip_split(name), value, row.declared)
    best = format_metric(strip_split(name), row.best[name], row.declared) if name in row.best else ""
    return final, "" if best == final else best
