"""The audit log as sentences. The page's script verifies each record's inclusion proof against the signed tree head.

=============================  ==========================================================================
``GET /audit``                 50 records per page, filtered by ``run``, ``receiver``, ``kind``, ``since``, ``until``
``GET /audit/tile/PATH``       the log's tiles, for verification in the browser
=============================  ==========================================================================

*Limit*: the page, the script and the tree head all come from the console, so they detect tampering with the log on
disk, but not a malicious console.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from starlette.responses import Response

from hansa.console import pages
from hansa.console.audit.filters import make_url, read_filter, render_filter, render_integrity
from hansa.console.routing import PAGE_SIZE, Context, Route
from hansa.core.escaping import printable
from hansa.core.plurals import format_count
from hansa.errors import ConfigError
from hansa.presentation.html_blocks import paragraph
from hansa.presentation.svg_charts import text

if TYPE_CHECKING:
    from hansa.console.audit_files import LogView
    from hansa.deployment.audit_log.activity import Filter


def _show_log(context: Context) -> str | Response:
    files = context.view.member.audit()
    page = context.page_number

    try:
        wanted = read_filter(context)
    except ConfigError as error:
        return context.error(str(error), 400)

    log = files.view(wanted)
    head = log.head
    newest_first = log.positions[::-1]
    rows = ""
    for position in newest_first[(page - 1) * PAGE_SIZE : page * PAGE_SIZE].tolist():
        for line in files.records(position, 1):  # A truncated log lacks the line.
            rows += _render_record(position + 1, line, log, wanted)

    # The page's script reads the signed head from these attributes.
    attributes = f'data-size="{head.size}" data-root="{head.root.hex()}" data-origin="{text(head.origin)}"'
    cells = "".join(f'<th scope="col">{name}</th>' for name in ("record", "time (UTC)", "run", "event", "proof"))
    table = (
        f'<table class="words" id="records" {attributes}><thead><tr>{cells}</tr></thead><tbody>{rows}</tbody></table>'
    )

    links = []
    if page > 1:
        links.append(f'<a class="button" href="{make_url("/audit", wanted, page=page - 1)}">Newer</a>')
    older = len(log.positions) - page * PAGE_SIZE
    if older > 0:
        links.append(f'<a class="button" href="{make_url("/audit", wanted, page=page + 1)}">{older:,} older</a>')

    about = (
        f"The signed head is {head.size}:{head.root.hex()}. This page comes from the console; if you do not trust its"
        " owner, ask for an export of the log, and check it with hansa audit verify --log FOLDER --key KEY."
    )
    content = [
        context.top,
        "<main><h1>Audit log</h1>",
        render_integrity(log),
        '<p id="live" class="notice" role="status">Verifying the inclusion proofs requires JavaScript.</p>',
        render_filter("/audit", wanted, log, [*log.record_kinds, *log.message_kinds]),
        pages.panel(
            "",
            paragraph(f"{len(log.positions):,} of {format_count(head.size, 'record')}, newest first.", "faint"),
            table,
        ),
        f'<nav class="actions" aria-label="Pages">{"".join(links)}</nav>' if links else "",
        paragraph(about, "faint above"),
        "</main>",
    ]
    return pages.frame("Audit log", content, ["audit.js"], styles=["audit.css"])


def _get_tile(context: Context) -> Response:
    return Response(context.view.member.audit().tile(context.path["path"]), media_type="application/octet-stream")


def _render_record(number: int, line: bytes, log: LogView, wanted: Filter) -> str:
    """Render a record as a sentence that unfolds to the stored line, which the script compares with the proven one."""
    from hansa.console.audit_files import parse_record
    from hansa.deployment.audit_log.activity import RunLabel
    from hansa.deployment.audit_log.sentences import describe_record

    record = parse_record(line)
    run = str(record.fields.get("run", ""))
    label = log.runs.get(run, RunLabel())
    sentence = describe_record(record.kind, record.fields, label) if record.kind else "This line is not a valid record."

    link = ""
    if run:
        run_name = printable(label.name or run[:8], 40)
        link = f'<a href="{make_url("/audit", wanted, run=run)}">{text(run_name)}</a>'

    time = text(record.time[:19].replace("T", " "))
    stored_line = text(line.decode("utf-8", "replace"))
    event = f"<details><summary>{text(sentence)}</summary><code>{stored_line}</code></details>"
    cells = "".join(f"<td>{cell}</td>" for cell in (time, link, event, "not checked"))
    return f'<tr data-record="{number}"><th scope="row">{number:,}</th>{cells}</tr>'


ROUTES: Final = (
    Route("/audit", _show_log),
    Route("/audit/tile/{path:path}", _get_tile),
)
