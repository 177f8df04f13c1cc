"""``GET /members/health``: each node's health, and the runs that it blocks."""

from __future__ import annotations

from typing import Final

from hansa.console.pages import frame, panel
from hansa.console.routing import Context, Route
from hansa.presentation.html_blocks import paragraph, table

_EXPLANATION: Final = (
    "Nodes report every five minutes, and an offline node's figures are from its last report. For the details of a check,"
    " the node's owner runs hansa doctor."
)


def _show_health(context: Context) -> str:
    from hansa.deployment.operations import status

    rows = [status.to_row(node) for node in status.read_status(context.view.member.credentials)]
    nodes = table(status.HEADS, rows, kind="words") or paragraph("There are no nodes yet.")
    return frame("Health", [context.top, "<main><h1>Health</h1>", paragraph(_EXPLANATION), panel("", nodes), "</main>"])


ROUTES: Final = (Route("/members/health", _show_health),)
