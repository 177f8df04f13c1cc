"""``GET /sent``: what left this node, totalled from its audit log by run, receiver and kind of message."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from starlette.responses import Response

from hansa.console import pages
from hansa.console.audit.filters import make_url, read_filter, render_filter, render_integrity
from hansa.console.routing import Context, Route
from hansa.core.escaping import printable
from hansa.core.plurals import format_count
from hansa.errors import ConfigError
from hansa.presentation.html_blocks import paragraph
from hansa.presentation.svg_charts import text
from hansa.reporting.html import figures, key_value_table, size

if TYPE_CHECKING:
    from hansa.deployment.audit_log.activity import Filter, RunLabel, Transfer

RUNS_PER_PAGE: Final = 20


def _show_outflow(context: Context) -> str | Response:
    """Render the totals of the messages that match the request's filter, and one page of their runs, newest first."""
    files = context.view.member.audit()
    page = context.page_number

    try:
        log_filter = read_filter(context)
    except ConfigError as error:
        return context.error(str(error), 400)

    # A transfer is the total of the messages of one kind that a run sent to one receiver.
    log = files.view(log_filter)
    by_run: dict[str, list[Transfer]] = {}
    for transfer in log.transfers:
        by_run.setdefault(transfer.run, []).append(transfer)
    runs = [run for run in reversed(list(log.runs)) if run in by_run]

    machines = set[str]()
    for run in runs:
        machines.update(log.runs[run].locate(transfer.receiver) for transfer in by_run[run])

    if runs:
        runs_on_page = runs[(page - 1) * RUNS_PER_PAGE : page * RUNS_PER_PAGE]
        panels = [_render_run(run, log.runs[run], by_run[run], log_filter) for run in runs_on_page]
    elif log.receivers:
        panels = [pages.panel("", paragraph("No messages match."))]
    else:
        panels = [pages.panel("", paragraph("Nothing has left this site."))]

    about = (
        "Every message of a run that this node sent, from its signed audit log."
        " Its answers to offers, error reports and published schemas are in the log itself."
    )
    if log.continues_legacy:
        about += " Messages from before the upgrade from 0.1.0 are only in the output of hansa audit."

    content = [
        context.top,
        "<main><h1>What left this site</h1>",
        paragraph(about, "faint"),
        render_integrity(log),
        render_filter("/sent", log_filter, log, log.message_kinds),
        _render_totals(len(runs), sorted(machines), log.transfers),
        *panels,
        _render_page_links(len(runs), page, log_filter),
        "</main>",
    ]
    return pages.frame("What left this site", content, styles=["audit.css"])


def _render_totals(n_runs: int, machines: Sequence[str], transfers: Sequence[Transfer]) -> str:
    """Render the figures at the top of the page, which cover the matching runs of all pages."""
    n_messages, n_bytes = _add_up(transfers)
    totals = [
        ("runs", f"{n_runs:,}", ""),
        ("receivers", f"{len(machines):,}", printable(", ".join(machines), 80)),
        ("messages", f"{n_messages:,}", ""),
        ("size", size(n_bytes), ""),
    ]
    return figures(totals)


def _add_up(transfers: Sequence[Transfer]) -> tuple[int, int]:
    """Return the total number of messages and of bytes."""
    return sum(transfer.messages for transfer in transfers), sum(transfer.bytes for transfer in transfers)


def _render_page_links(n_runs: int, page: int, log_filter: Filter) -> str:
    """Render the links to the newer and the older runs, if there are any."""
    links = ""
    if page > 1:
        url = make_url("/sent", log_filter, page=page - 1)
        links += f'<a class="button" href="{url}">Newer runs</a>'

    n_older = n_runs - page * RUNS_PER_PAGE
    if n_older > 0:
        url = make_url("/sent", log_filter, page=page + 1)
        links += f'<a class="button" href="{url}">{format_count(n_older, "older run")}</a>'

    return f'<nav class="actions" aria-label="Pages">{links}</nav>' if links else ""


def _render_run(run: str, label: RunLabel, transfers: Sequence[Transfer], log_filter: Filter) -> str:
    """Render a run's panel: its terms, and a row for each receiver and kind of message that links to those entries of the log."""
    from hansa.deployment.audit_log.activity import name_kind

    rows = []
    for transfer in sorted(transfers, key=lambda transfer: (transfer.receiver, -transfer.bytes)):
        kind = name_kind(transfer.tag)
        log_url = make_url("/audit", log_filter, run=run, receiver=transfer.receiver, kind=kind)
        rows.append(
            [
                f"<strong>{text(label.name_receiver(transfer.receiver))}</strong>",
                f'<a href="{log_url}">{text(kind)}</a>',
                text(transfer.discloses),
                f"{transfer.messages:,}",
                size(transfer.bytes),
            ]
        )

    return pages.panel(
        printable(label.name or run),
        paragraph(_describe_run(run, label, transfers), "faint"),
        key_value_table(label.describe_terms()),
        pages.table(("receiver", "kind", "what the receiver learns", "messages", "size"), rows, "transfers"),
    )


def _describe_run(run: str, label: RunLabel, transfers: Sequence[Transfer]) -> str:
    """Return the line under a run's name: its time, submitter, dataset, ID and totals."""
    date_and_minute = label.time[:16].replace("T", " ")
    facts = [f"{date_and_minute} UTC"]
    if label.submitter:
        facts.append(f"submitted by {label.submitter}")
    if label.data:
        facts.append(f"dataset {label.data}")

    n_messages, n_bytes = _add_up(transfers)
    facts += [f"run {run}", f"{format_count(n_messages, 'message')}, {size(n_bytes)}"]
    return " · ".join(facts)


ROUTES: Final = (Route("/sent", _show_outflow),)
