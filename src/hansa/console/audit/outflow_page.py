"""``GET /sent``: what left this node, totalled from its audit log by run, receiver and kind of message."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from starlette.responses import Response

from hansa.console import pages
from hansa.console.audit.filters import make_url, read_filter, render_filter, render_integrity
from hansa.console.routing import Context, Route
from hansa.core.escaping import printable
from hansa.errors import ConfigError
from hansa.reporting.html import count, figures, paragraph, size
from hansa.reporting.svg_charts import text

if TYPE_CHECKING:
    from hansa.deployment.audit_log.activity import Filter, RunLabel, Transfer

RUNS_PER_PAGE: Final = 20


def _show_outflow(context: Context) -> str | Response:
    files = context.view.member.audit()
    page = context.page_number

    try:
        wanted = read_filter(context)
    except ConfigError as error:
        return context.error(str(error), 400)

    log = files.view(wanted)
    by_run: dict[str, list[Transfer]] = {}
    for transfer in log.transfers:
        by_run.setdefault(transfer.run, []).append(transfer)

    runs = [run for run in reversed(list(log.runs)) if run in by_run]
    machines = sorted({log.runs[run].locate(transfer.receiver) for run in runs for transfer in by_run[run]})
    totals = [
        ("runs", f"{len(runs):,}", ""),
        ("receivers", f"{len(machines):,}", printable(", ".join(machines), 80)),
        ("messages", f"{sum(transfer.messages for transfer in log.transfers):,}", ""),
        ("size", size(sum(transfer.bytes for transfer in log.transfers)), ""),
    ]
    shown = runs[(page - 1) * RUNS_PER_PAGE : page * RUNS_PER_PAGE]

    if runs:
        panels = [_render_run(run, log.runs[run], by_run[run], wanted) for run in shown]
    elif log.receivers:
        panels = [pages.panel("", paragraph("No messages match."))]
    else:
        panels = [pages.panel("", paragraph("Nothing has left this site."))]

    links = []
    if page > 1:
        links.append(f'<a class="button" href="{make_url("/sent", wanted, page=page - 1)}">Newer runs</a>')
    older = len(runs) - page * RUNS_PER_PAGE
    if older > 0:
        links.append(
            f'<a class="button" href="{make_url("/sent", wanted, page=page + 1)}">{count(older, "older run")}</a>'
        )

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
        render_filter("/sent", wanted, log, log.message_kinds),
        figures(totals),
        *panels,
        f'<nav class="actions" aria-label="Pages">{"".join(links)}</nav>' if links else "",
        "</main>",
    ]
    return pages.frame("What left this site", content, styles=["audit.css"])


def _render_run(run: str, label: RunLabel, transfers: Sequence[Transfer], wanted: Filter) -> str:
    from hansa.deployment.audit_log.activity import name_kind

    rows = []
    for transfer in sorted(transfers, key=lambda transfer: (transfer.receiver, -transfer.bytes)):
        kind = name_kind(transfer.tag)
        log_url = make_url("/audit", wanted, run=run, receiver=transfer.receiver, kind=kind)
        rows.append(
            [
                f"<strong>{text(label.name_receiver(transfer.receiver))}</strong>",
                f'<a href="{log_url}">{text(kind)}</a>',
                text(transfer.discloses),
                f"{transfer.messages:,}",
                size(transfer.bytes),
            ]
        )

    facts = [f"{label.time[:16].replace('T', ' ')} UTC"]
    if label.submitter:
        facts.append(f"submitted by {label.submitter}")
    if label.data:
        facts.append(f"dataset {label.data}")

    n_messages = sum(transfer.messages for transfer in transfers)
    n_bytes = sum(transfer.bytes for transfer in transfers)
    facts += [f"run {run}", f"{count(n_messages, 'message')}, {size(n_bytes)}"]

    return pages.panel(
        printable(label.name or run),
        paragraph(" · ".join(facts), "faint"),
        pages.table(("receiver", "kind", "what the receiver learns", "messages", "size"), rows, "transfers"),
    )


ROUTES: Final = (Route("/sent", _show_outflow),)
