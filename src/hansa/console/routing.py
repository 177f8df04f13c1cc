"""Routes. A module of pages defines ``ROUTES``, and ``app.ROUTES`` includes them.

A handler takes a :class:`Context` and returns HTML or a Starlette response. It is called only for a logged-in user, in
a worker thread unless it is a coroutine function. A :class:`~hansa.errors.HansaError` that it raises becomes an error
page. A route changes nothing; forms go to :mod:`hansa.console.actions`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Final, final

from markupsafe import Markup
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response

from hansa.console import pages
from hansa.console.member_view import MemberView
from hansa.console.outcomes import Mistake, Outcome
from hansa.console.sessions import Principal
from hansa.presentation.templating import render_page

PAGE_SIZE: Final = 50
"""The number of runs or audit records per page."""


@final
@dataclass(frozen=True)
class Context:
    """A request of a logged-in user.

    Args:
        request: the HTTP request.
        view: the runs and pages that the user may see.
        principal: the user.
        csrf_token: the session's secret and, after a dot, a random ID of this page. The macro ``form`` adds it to a form.
        reauthenticate: raises a ``HansaError`` if the session has ended or its member was revoked. For long responses.
        is_cached: returns whether ``reauthenticate`` can answer without asking the hub. It raises if the session has ended.
        form: the fields of a POST request.
        outcome: the result of the action that has led to this page, if any.
    """

    request: Request
    view: MemberView
    principal: Principal
    csrf_token: str
    reauthenticate: Callable[[], object]
    is_cached: Callable[[], bool]
    form: Mapping[str, str] = field(default_factory=dict)
    outcome: Outcome | None = None

    @property
    def top(self) -> Markup:
        """The page header: the federation, the navigation, the user and the outcome of their action."""
        return pages.header(
            self.view.links,
            self.view.federation,
            self.principal,
            self.csrf_token,
            self.request.url.path,
            pending=self.view.count_requests(),
            outcome=self.outcome,
        )

    @property
    def mistake(self) -> Mistake | None:
        """The mistake in the form that has led back to this page, if any."""
        return None if self.outcome is None else self.outcome.mistake

    @property
    def path(self) -> Mapping[str, str]:
        """The parameters in the route's path."""
        return self.request.path_params

    @property
    def page_number(self) -> int:
        """The requested page number, starting at 1."""
        text = self.query("page")
        if text.isascii() and text.isdecimal() and len(text) < 9:
            return max(1, int(text))
        return 1

    def query(self, name: str) -> str:
        """Return a query parameter, or "" if it is absent."""
        return self.request.query_params.get(name, "")

    def render(self, template: str, /, **values: object) -> str:
        """Render a page with this user's header and CSRF token."""
        return render_page(template, top=self.top, csrf_token=self.csrf_token, **values)

    def error(self, message: str, status: int) -> Response:
        """Return an error page."""
        return HTMLResponse(pages.render_error(self.top, message, status), status)


Handler = Callable[[Context], str | Response | Awaitable[Response]]


@final
@dataclass(frozen=True)
class Route:
    """A handler and the GET requests that it serves. Routes are matched in order.

    Args:
        path: the path, with Starlette's ``{name}`` parameters.
        handler: the handler.
    """

    path: str
    handler: Handler


def redirect(url: str) -> Response:
    """Send the browser to another page."""
    return RedirectResponse(url, 303)
