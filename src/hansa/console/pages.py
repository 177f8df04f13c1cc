"""What all pages share. Their templates are in ``presentation/templates/console/``, and are readable without JavaScript."""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

from markupsafe import Markup

from hansa.console.outcomes import Outcome
from hansa.console.sessions import Principal
from hansa.presentation.templating import render, render_page

if TYPE_CHECKING:
    from hansa.deployment.node.owner_messages import PendingCount

CSRF_FIELD: Final = "csrf"
"""The name of the form field that holds the session's CSRF token."""
OIDC_PATH: Final = "/login/oidc"
"""Where single sign-on starts."""


def make_run_url(name: str) -> str:
    """Return the path of a run's page."""
    return f"/runs/{quote(name, safe='', errors='replace')}"


def header(
    links: Mapping[str, str],
    federation: str = "",
    principal: Principal | None = None,
    csrf_token: str = "",
    path: str = "",
    *,
    pending: PendingCount | None = None,
    outcome: Outcome | None = None,
) -> Markup:
    """Render the bar at the top of every page.

    Args:
        links: the URLs of the pages besides the runs, by label.
        federation: the federation's name; empty if the console shows a folder.
        principal: the logged-in user; None before the login.
        csrf_token: the session's token.
        path: the requested path, whose link is marked as current.
        pending: the requests that wait at a node; None if that is not known.
        outcome: the result of the action that has led to this page.
    """
    if path.startswith(("/runs/", "/compare")):
        current = "/"
    elif path in links.values():
        current = path
    else:
        first_segment = path.split("/")[:2]  # the empty string before the leading slash, and the name after it
        current = "/".join(first_segment)

    if principal is not None:
        links = {"Runs": "/", **links}

    return render(
        "console/header.html",
        links=links,
        current=current,
        federation=federation,
        principal=principal,
        csrf_token=csrf_token,
        pending=pending,
        outcome=outcome,
    )


def render_error(top: str, message: str, status: int) -> str:
    """Render an error page."""
    title = HTTPStatus(status).phrase.capitalize()
    return render_page("console/dialog.html", top=top, title=title, message=message)
