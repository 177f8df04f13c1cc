"""``GET /members``: the federation's members."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from hansa.console.pages import frame
from hansa.console.routing import Context, Router
from hansa.reporting.svg_charts import text

router: Final = Router()


@router.get("/members")
def _show_members(context: Context) -> str:
    return members(context.top, context.view.member.members())


def members(top: str, rows: Sequence[Sequence[str]]) -> str:
    """Render the federation's members and their connection status.

    Args:
        top: the page header.
        rows: the result of :meth:`~hansa.console.member.Member.members`.
    """
    head = "".join(
        f'<th scope="col">{name}</th>' for name in ("member", "state", "certificate expires", "last seen", "version")
    )
    body = "".join(map(_render_member, rows))
    table = f'<table class="words stacked"><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table>'
    return frame("Members", [top, "<main><h1>Members</h1>", table, "</main>"])


def _render_member(row: Sequence[str]) -> str:
    name, kind, state, software, waiting, until, seen, fingerprint = map(text, row)
    css_class = {"connected": "good", "member": "good", "away": "open"}.get(state, "bad")
    backlog = f"<small>queued messages: {waiting}</small>" if waiting else ""
    day, _, warning = until.partition(", ")
    expiry = f'{day}<small class="wrong">{warning}</small>' if warning else day
    return (
        f'<tr><th scope="row"><strong>{name}</strong><small>{kind} {fingerprint}</small></th><td><span class="state {css_class}">{state}</span>{backlog}</td>'
        f'<td data-name="certificate expires">{expiry}</td><td data-name="last seen">{seen}</td><td data-name="version">{software}</td></tr>'
    )
