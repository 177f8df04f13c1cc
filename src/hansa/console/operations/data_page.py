"""``GET /data``: the nodes, and the datasets that they publish."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from hansa.console.routing import Context, Route
from hansa.presentation.templating import render_page

if TYPE_CHECKING:
    from hansa.deployment.wire.catalogue import NodeEntry


def _show_data(context: Context) -> str:
    from hansa.deployment import client

    return render_data(context.top, client.list_nodes(context.view.member.credentials))


def render_data(top: str, nodes: Sequence[NodeEntry]) -> str:
    """Render the nodes, then each dataset's columns at each node."""
    from hansa.deployment.catalogue import listing

    return render_page(
        "console/operations/data.html",
        top=top,
        heads=listing.HEADS,
        rows=listing.list_rows(nodes),
        datasets=listing.compare_datasets(nodes),
    )


ROUTES: Final = (Route("/data", _show_data),)
