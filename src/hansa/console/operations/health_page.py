"""``GET /members/health``: each node's health, and the runs that it blocks."""

from __future__ import annotations

from typing import Final

from hansa.console.routing import Context, Route


def _show_health(context: Context) -> str:
    from hansa.deployment.operations import status

    rows = [status.to_row(node) for node in status.read_status(context.view.member.credentials)]
    return context.render("console/operations/health.html", heads=status.HEADS, rows=rows)


ROUTES: Final = (Route("/members/health", _show_health),)
