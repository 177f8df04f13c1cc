"""The audit log as sentences. The page's script verifies each record's inclusion proof against the signed tree head.

=============================  ==========================================================================
``GET /audit``                 50 records per page, filtered by ``run``, ``receiver``, ``kind``, ``since``, ``until``
``GET /audit/tile/PATH``       the log's tiles, for verification in the browser
=============================  ==========================================================================

*Limit*: the page, the script and the tree head all come from the console, so they detect tampering with the log on
disk, but not a malicious console.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from starlette.responses import Response

from hansa.console.audit.filters import make_url, read_filter
from hansa.console.routing import PAGE_SIZE, Context, Route
from hansa.core.escaping import printable
from hansa.errors import ConfigError

if TYPE_CHECKING:
    from hansa.console.audit_files import LogView


def _show_log(context: Context) -> str | Response:
    files = context.view.member.audit()
    page = context.page_number

    try:
        wanted = read_filter(context)
    except ConfigError as error:
        return context.error(str(error), 400)

    log = files.view(wanted)
    newest_first = log.positions[::-1]
    records = []
    for position in newest_first[(page - 1) * PAGE_SIZE : page * PAGE_SIZE].tolist():
        lines = files.records(position, 1)  # A truncated log lacks the line.
        records += [_describe_line(position + 1, line, log) for line in lines]

    return context.render(
        "console/audit/log.html",
        log=log,
        wanted=wanted,
        records=records,
        page=page,
        n_older=len(log.positions) - page * PAGE_SIZE,
        make_url=partial(make_url, "/audit", wanted),
    )


def _get_tile(context: Context) -> Response:
    return Response(context.view.member.audit().tile(context.path["path"]), media_type="application/octet-stream")


def _describe_line(number: int, line: bytes, log: LogView) -> dict[str, object]:
    """Return what the table shows of a record: a sentence, which unfolds to the stored line."""
    from hansa.console.audit_files import parse_record
    from hansa.deployment.audit_log.activity import RunLabel
    from hansa.deployment.audit_log.sentences import describe_record

    record = parse_record(line)
    run = str(record.fields.get("run", ""))
    label = log.runs.get(run, RunLabel())
    sentence = describe_record(record.kind, record.fields, label) if record.kind else "This line is not a valid record."

    return {
        "number": number,
        "time": record.time[:19].replace("T", " "),
        "run": run,
        "run_name": printable(label.name or run[:8], 40),
        "sentence": sentence,
        "line": line.decode("utf-8", "replace"),
    }


ROUTES: Final = (
    Route("/audit", _show_log),
    Route("/audit/tile/{path:path}", _get_tile),
)
