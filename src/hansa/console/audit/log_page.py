"""The audit log page. It shows the records as stored, and its script verifies each against the signed tree head.

*Limit*: the page, the script and the tree head all come from the console, so they detect tampering with the log on
disk, but not a malicious console.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec
from starlette.responses import Response

from hansa.console.pages import frame
from hansa.console.routing import PAGE_SIZE, Context, Router
from hansa.reporting.html import paragraph
from hansa.reporting.svg_charts import text

if TYPE_CHECKING:
    from hansa.crypto.transparency.signed_note import Checkpoint

router: Final = Router()


@router.get("/audit")
def _show_log(context: Context) -> str:
    log, page = context.view.member.audit(), context.page_number
    head = log.head()
    end = max(0, head.size - (page - 1) * PAGE_SIZE)
    first = max(0, end - PAGE_SIZE)
    return audit(context.top, head, log.records(first, end - first), first, end, page)


@router.get("/audit/tile/{path:path}")
def _get_tile(context: Context) -> Response:
    return Response(context.view.member.audit().tile(context.path["path"]), media_type="application/octet-stream")


def audit(top: str, head: Checkpoint, lines: Sequence[bytes], first: int, end: int, page: int) -> str:
    """Render one page of audit records, newest first.

    Args:
        top: the page header.
        head: the log's signed tree head.
        lines: the records.
        first, end: their zero-based index range in the signed log. ``lines`` is shorter if the log was truncated.
        page: the page number, starting at 1.
    """
    rows = "".join(_render_record(number, line) for number, line in reversed([*enumerate(lines, first + 1)]))
    cells = "".join(f'<th scope="col">{name}</th>' for name in ("record", "time, UTC", "kind", "fields", "proof"))
    about = (
        f"{head.size:,} records; the signed head is {head.size}:{head.root.hex()}. This page comes from the"
        " console; if you do not trust its owner, verify the log yourself with hansa audit verify --log"
    )
    head_attributes = f' data-size="{head.size}" data-root="{head.root.hex()}" data-origin="{text(head.origin)}"'
    missing = end - first - len(lines)
    links = [f'<a href="/audit?page={page - 1}">newer</a>'] if page > 1 else []
    links += [f'<a href="/audit?page={page + 1}">{first:,} older</a>'] if first else []
    return frame(
        "Audit log",
        [
            top,
            '<main><h1>Audit log</h1><p id="live" role="status">Verifying the inclusion proofs requires JavaScript.</p>',
            paragraph(f"{missing} of these records are missing: the log was truncated.", "wrong") if missing else "",
            f'<div class="wide" tabindex="0" role="region" aria-label="Records"><table class="words" id="records"{head_attributes}><thead><tr>{cells}</tr></thead><tbody>{rows}</tbody></table></div>',
            f'<nav aria-label="Pages"><p>{" ".join(links)}</p></nav>' if links else "",
            paragraph(about, "faint"),
            "</main>",
        ],
        ["audit.js"],
    )


def _render_record(number: int, line: bytes) -> str:
    """Render a record as a table row, or its raw bytes if it cannot be parsed."""
    columns: Sequence[Any]
    try:
        record = msgspec.json.decode(line, type=dict[str, Any])
        fields = msgspec.json.encode(record.get("fields")).decode()
        columns = str(record.get("time"))[:19].replace("T", " "), record.get("kind"), fields
    except (msgspec.MsgspecError, RecursionError, UnicodeError):
        columns = "", "", line.decode("ascii", "backslashreplace")
    cells = "".join(f"<td>{text(cell)}</td>" for cell in columns)
    return f'<tr data-record="{number}"><th scope="row">{number:,}</th>{cells}<td>not checked</td></tr>'
