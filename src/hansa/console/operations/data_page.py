"""``GET /data``: a node's own datasets and policy, and the datasets that the nodes publish."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from hansa.console.routing import Context, Route
from hansa.errors import ConfigError, LinkError
from hansa.presentation.templating import render_page

if TYPE_CHECKING:
    from hansa.deployment.wire.catalogue import NodeEntry


def _show_data(context: Context) -> str:
    from hansa.console.operations.own_settings import render_settings
    from hansa.deployment import client

    member = context.view.member
    problems = []
    try:
        settings = member.read_node_settings()
    except ConfigError as error:
        settings = None
        problems.append(f"A running node keeps its previous settings, because its file is invalid: {error}")

    nodes: Sequence[NodeEntry] = ()
    try:
        nodes = client.list_nodes(member.credentials)
    except LinkError as error:
        if settings is None:
            raise
        problems.append(f"The hub's catalogue is not shown: {error}")

    return render_data(context.top, nodes, own=render_settings(settings) if settings else "", problems=problems)


def render_data(top: str, nodes: Sequence[NodeEntry], *, own: str = "", problems: Sequence[str] = ()) -> str:
    """Render any ``problems`` and a node's ``own`` settings, then the nodes, and each dataset's columns at each node."""
    from hansa.deployment.catalogue import listing

    return render_page(
        "console/operations/data.html",
        top=top,
        own=own,
        problems=problems,
        heads=listing.HEADS,
        rows=listing.list_rows(nodes),
        datasets=listing.compare_datasets(nodes),
    )


ROUTES: Final = (Route("/data", _show_data),)
