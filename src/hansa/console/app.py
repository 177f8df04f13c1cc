"""The console's ASGI application: logins, security checks, static files and the pages of :data:`ROUTES`.

=============================  ===========================================================
``GET /login``, ``POST``       exchanges a login link's secret for a session
``GET /login/oidc...``         single sign-on; see :mod:`hansa.console.oidc.routes`
``POST /logout``               ends the session
``GET /static/NAME``           a file of ``static/``
=============================  ===========================================================

A session belongs to the console's *owner*, who logs in with the link from the console's terminal; to a *guest*, another
member of the federation who logs in with a token signed under its certificate; or to a single sign-on user. Each sees the
runs and pages of its own :class:`~hansa.console.member_view.MemberView`. A request passes :class:`_SecurityMiddleware`,
and then :meth:`Console._dispatch`, which finds its session and view before it calls the handler of a page or of an
:class:`~hansa.console.actions.Action`.

*Guarantees*: only the login pages and static files are served without a session. The Host header is checked against an
allowlist, which prevents DNS rebinding. A state-changing request needs a matching Origin and the session's CSRF token.
The Content Security Policy allows only the console's own scripts and styles, whatever a run or party is named.

References: W3C Content Security Policy 3; OWASP CSRF Prevention Cheat Sheet, "Synchronizer Token Pattern".
"""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import lru_cache, partial
from importlib import resources
from inspect import iscoroutinefunction
from pathlib import PurePath
from typing import TYPE_CHECKING, Final, cast, final
from urllib.parse import parse_qsl, urlsplit

from anyio import to_thread
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.requests import Request
from starlette.responses import HTMLResponse, PlainTextResponse, Response
from starlette.routing import Route
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from hansa.console import actions, pages, routing, run_routes
from hansa.console.actions import Action
from hansa.console.approval import page as approval_page
from hansa.console.approval import refused_requests, release_page, standing_approvals
from hansa.console.audit import log_page, outflow_page
from hansa.console.feed import Source
from hansa.console.member import Member
from hansa.console.member_view import MemberView
from hansa.console.operations import data_page, health_page, members_page, run_controls
from hansa.console.outcomes import Outcome
from hansa.console.routing import Context, redirect
from hansa.console.runs import own_comparison
from hansa.console.sessions import SESSION_TTL, Principal, Session, Sessions
from hansa.errors import (
    AuditError,
    ConfigError,
    HansaError,
    IdentityError,
    LinkError,
    NotAuthorized,
    TrustError,
    Unavailable,
    Unreachable,
)
from hansa.presentation.templating import render_page

if TYPE_CHECKING:
    from hansa.console.member_logins import MemberLogins
    from hansa.console.oidc.logins import OidcLogins

ROUTES: Final[tuple[routing.Route | Action, ...]] = (
    *members_page.ROUTES,
    *health_page.ROUTES,
    *data_page.ROUTES,
    *run_controls.ROUTES,
    *own_comparison.ROUTES,
    *approval_page.ROUTES,
    *standing_approvals.ROUTES,
    *refused_requests.ROUTES,
    *release_page.ROUTES,
    *outflow_page.ROUTES,
    *log_page.ROUTES,
    *run_routes.ROUTES,
)
"""The console's pages and actions. The first matching route wins."""
COOKIE: Final = "hansa-console"
"""Prefix of the session cookie's name. The port is appended, because browsers share cookies across a host's ports."""
_MAX_SECRET_CHARS: Final = 200
"""Maximum length of a login link's secret. A longer login body is treated as a member's signed login token."""
_MAX_BODY_BYTES: Final = 8192
_POLL_HEADER: Final = "hansa-poll"
"""Marks a request that a page makes by itself, which must not keep an unattended session open."""
_INVALID_CSRF_TOKEN: Final = "missing or invalid CSRF token: reload the page and try again"  # noqa: S105
_VIEW_CACHE_SIZE: Final = 64
"""Maximum number of member views cached in memory."""
_ERROR_STATUSES: Final[tuple[tuple[type[HansaError], int], ...]] = (
    (ConfigError, 404),
    (AuditError, 500),
    (TrustError, 403),
    (Unreachable, 503),
    (Unavailable, 503),
    (LinkError, 502),
)
"""HTTP statuses by error class; the first match wins, and any other error is a 500.

Sources raise :class:`ConfigError` for an unknown run, section or file.
"""

_MEDIA_TYPES: Final = {".js": "text/javascript", ".css": "text/css", ".txt": "text/plain"}
_HEADERS: Final = {
    "content-security-policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self';"
    " form-action 'self'; frame-ancestors 'none'; base-uri 'none'",
    "x-content-type-options": "nosniff",
    "referrer-policy": "same-origin",
    "cross-origin-opener-policy": "same-origin",
    "cache-control": "no-store",
    "x-accel-buffering": "no",  # or nginx would hold back the live updates of a run's page
}


@final
class Console:
    """The console application for one run source.

    Args:
        source: the runs.
        sessions: the session store.
        hosts: the allowed Host header values, with ports.
        show_link: shows a new login link to the console's owner.
        closing: returns whether the server is shutting down, so that open streams end.
        member: the member whose federation pages are also shown, if any.
        secure: whether browsers connect over TLS, which sets the cookie's Secure flag.
        guests: the other members, who can log in with their certificates; None to admit only the owner.
        oidc: single sign-on, if it is configured.
    """

    def __init__(
        self,
        source: Source,
        sessions: Sessions,
        hosts: frozenset[str],
        show_link: Callable[[str], None],
        closing: Callable[[], bool] = lambda: False,
        member: Member | None = None,
        secure: bool = False,
        guests: MemberLogins | None = None,
        *,
        oidc: OidcLogins | None = None,
    ) -> None:
        self._sessions = sessions
        self._secure = secure
        self._guests = guests
        self._show_link = show_link
        self._owner_view = MemberView(source, member)
        self._oidc = oidc
        self._is_sso_only = oidc is not None and oidc.settings.exclusive
        self._get_view = lru_cache(_VIEW_CACHE_SIZE)(self._open_view)

        app = Starlette(
            routes=self._build_routes(),
            middleware=[
                Middleware(_SecurityMiddleware, hosts=hosts, scheme="https" if secure else "http"),
                Middleware(GZipMiddleware),
            ],
            exception_handlers={HansaError: self._handle_error, HTTPException: self._handle_error},
        )
        app.state.closing = closing
        self.app: ASGIApp = app

    def _build_routes(self) -> list[Route]:
        """Return the public routes, followed by those that need a session."""
        routes = [Route("/login", self._login, methods=["GET", "POST"])]
        if self._oidc is not None:
            from hansa.console.oidc.routes import OidcRoutes

            federation = self._owner_view.federation
            routes += OidcRoutes(self._oidc, federation, self._secure, self._start_oidc_session).routes
        routes.append(Route("/static/{name}", _serve_static))

        logout = Action("/logout", self._logout, page="/login", scriptable=True)
        for route in (logout, *ROUTES):
            method = "POST" if isinstance(route, Action) else "GET"
            routes.append(Route(route.path, partial(self._dispatch, route), methods=[method]))

        return routes

    async def _dispatch(self, route: routing.Route | Action, request: Request) -> Response:
        """Authenticate a request, and carry out its action or call its page's handler."""
        try:
            session = self._sessions.require(_session_token(request), is_active=_POLL_HEADER not in request.headers)
        except TrustError:
            if request.url.path in ("/", "/logout"):
                return redirect("/login")
            raise

        # Authentication may have to ask the hub, which must not block the event loop.
        context = await to_thread.run_sync(self._authenticate, request)

        if isinstance(route, Action):
            body = (await _read_body(request)).decode("ascii", "replace")
            context = replace(context, form=dict(parse_qsl(body)))
            if not _passes_csrf_check(route, context, session):
                return await to_thread.run_sync(context.error, _INVALID_CSRF_TOKEN, 403)
            return await to_thread.run_sync(actions.respond, route, context, session.outcomes)

        context = replace(context, outcome=session.outcomes.show(context.query(actions.TICKET_PARAMETER)))
        if iscoroutinefunction(route.handler):
            return await cast(Awaitable[Response], route.handler(context))

        result = cast(str | Response, await to_thread.run_sync(route.handler, context))
        return HTMLResponse(result) if isinstance(result, str) else result

    def _open_view(self, principal: Principal) -> MemberView:
        """Open the view of a guest or a single sign-on user. ``_get_view`` caches the result."""
        if principal.user is not None and self._oidc is not None:
            return MemberView(*self._oidc.open_view(principal.user))
        if principal.certificate and self._guests is not None:
            return MemberView(*self._guests.open_view(principal.certificate))
        raise TrustError(f"this console does not accept logins by {principal.method}")

    def _authenticate(self, request: Request) -> Context:
        """Return the context of a request.

        Raises:
            HansaError: the session has expired, or its member was revoked.
        """
        token = _session_token(request)
        session = self._require_member(token, is_active=False)  # `_dispatch` has counted the request
        if session.principal is None:  # The owner's session has no principal.
            certificate = ""
            view = self._owner_view
        else:
            certificate = session.principal.certificate
            view = self._get_view(session.principal)

        def is_cached() -> bool:
            """Return whether ``reauthenticate`` can answer without asking the hub. Raise if the session has ended."""
            self._sessions.require(token)
            if certificate and self._guests is not None:
                return self._guests.is_cached(certificate)
            return True  # Only a guest's membership is checked with the hub.

        return Context(
            request=request,
            view=view,
            principal=session.principal or view.owner,
            csrf_token=f"{session.csrf_token}.{secrets.token_urlsafe(9)}",
            reauthenticate=partial(self._require_member, token),
            is_cached=is_cached,
        )

    def _require_member(self, token: str, *, is_active: bool = True) -> Session:
        """Return a valid session, and end it if the hub has revoked its member."""
        session = self._sessions.require(token, is_active=is_active)
        if session.principal is not None and session.principal.certificate and self._guests is not None:
            try:
                self._guests.kind(session.principal.certificate)  # raises if the guest is no longer a member
            except IdentityError, NotAuthorized:
                self._sessions.close(token)
                raise

        return session

    async def _login(self, request: Request) -> Response:
        """Show the login page, or start a session for the secret or the login token that the page posts."""
        if request.method == "GET":
            return self._show_login_page()
        if self._is_sso_only:
            return PlainTextResponse("this console accepts only single sign-on", 403)

        # Only its length tells a guest's signed token from the secret of the owner's link.
        credential = (await _read_body(request)).decode("ascii", "replace")
        if self._guests is not None and len(credential) > _MAX_SECRET_CHARS:
            try:
                guest = await to_thread.run_sync(self._guests.admit, credential, request.headers["origin"])
            except HansaError as error:
                return PlainTextResponse(str(error), 403)
            return self._confirm_login(request, self._sessions.begin(guest))

        try:
            session_token = self._sessions.open(credential)
        except TrustError as error:
            self._offer_link()
            return PlainTextResponse(f"{error}; the console's terminal shows a valid one", 403)

        return self._confirm_login(request, session_token)

    def _show_login_page(self) -> Response:
        """Return the login page, after making sure that the console's terminal shows a valid link."""
        self._offer_link()

        provider = "" if self._oidc is None else urlsplit(self._oidc.settings.issuer).netloc
        page = render_page(
            "console/login/start.html",
            top=pages.header({}, self._owner_view.federation),
            admits_guests=self._guests is not None,
            provider=provider,
            is_sso_only=self._is_sso_only,
        )
        return HTMLResponse(page)

    def _confirm_login(self, request: Request, session_token: str) -> Response:
        """Return the reply to a successful login, which sets the session's cookie."""
        response = PlainTextResponse("open")
        self._set_cookie(request, response, session_token, SESSION_TTL)
        return response

    def _start_oidc_session(self, request: Request, response: Response, principal: Principal, ttl: float) -> None:
        self._set_cookie(request, response, self._sessions.begin(principal, ttl=ttl), ttl)

    def _set_cookie(self, request: Request, response: Response, token: str, ttl: float) -> None:
        name = _cookie_name(request)
        response.set_cookie(name, token, max_age=int(ttl), httponly=True, samesite="strict", secure=self._secure)

    def _offer_link(self) -> None:
        """Show a new login link unless one is pending, so that unauthenticated requests cannot invalidate the owner's link."""
        if not self._is_sso_only and not self._sessions.has_link:
            self._show_link(self._sessions.link())

    def _logout(self, context: Context) -> Outcome:
        self._sessions.close(_session_token(context.request))
        return Outcome("/login")

    def _handle_error(self, request: Request, error: Exception) -> Response:
        if isinstance(error, HTTPException):
            status = error.status_code
            message = "there is no such page" if error.status_code == 404 else error.detail
        else:
            status = _get_error_status(error)
            message = str(error)
        return HTMLResponse(pages.render_error(self._render_error_header(request), message, status), status)

    def _render_error_header(self, request: Request) -> str:
        """Render the header without asking the hub, whose failure may be the error."""
        view = self._owner_view
        try:
            session = self._sessions.require(_session_token(request), is_active=False)
        except TrustError:
            return pages.header({"Log in": "/login"}, view.federation)

        principal: Principal = session.principal or view.owner
        is_owner = session.principal is None
        is_oidc_user_at_node = principal.user is not None and view.owner.role == "node"
        if is_owner or is_oidc_user_at_node:
            links = view.links
        else:
            links = view.member.list_links(principal.role, owner=False)

        return pages.header(links, view.federation, principal, session.csrf_token)


@final
class _SecurityMiddleware:
    """Middleware that checks the Host header and the Origin header, and adds security headers to responses."""

    def __init__(self, app: ASGIApp, hosts: frozenset[str], scheme: str) -> None:
        self._app = app
        self._hosts = hosts
        self._scheme = scheme

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            raise NotImplementedError(f"the console answers HTTP requests, not {scope['type']!r}")

        async def with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                other_headers = [(name, value) for name, value in message["headers"] if name.decode() not in _HEADERS]
                security_headers = [(name.encode(), value.encode()) for name, value in _HEADERS.items()]
                message["headers"] = other_headers + security_headers
            await send(message)

        rejection = self._find_rejection(Request(scope))
        responder = rejection or self._app
        await responder(scope, receive, with_headers)

    def _find_rejection(self, request: Request) -> Response | None:
        """Return the error response for a request with a wrong Host or Origin; None if the request may proceed."""
        host = request.headers.get("host", "")
        if host not in self._hosts:
            return PlainTextResponse("invalid Host header", 421)
        if request.method not in ("GET", "HEAD") and request.headers.get("origin") != f"{self._scheme}://{host}":
            return PlainTextResponse("cross-origin request rejected", 403)
        return None


def _passes_csrf_check(action: Action, context: Context, session: Session) -> bool:
    """Return whether a POST request has its session's CSRF token, or needs none."""
    # Only a browser can be made to send a forged request, and a page cannot remove its fetch metadata.
    is_exempt = action.scriptable and "sec-fetch-site" not in context.request.headers
    secret, _, _ = context.form.get(pages.CSRF_FIELD, "").partition(".")
    return is_exempt or secrets.compare_digest(secret.encode(), session.csrf_token.encode())


def _get_error_status(error: Exception) -> int:
    for kind, status in _ERROR_STATUSES:
        if isinstance(error, kind):
            return status
    return 500


def _cookie_name(request: Request) -> str:
    return f"{COOKIE}-{request.url.port or 80}"


def _session_token(request: Request) -> str:
    return request.cookies.get(_cookie_name(request), "")


def _serve_static(request: Request) -> Response:
    name = request.path_params["name"]
    if name not in _load_static():
        raise ConfigError("no such file")
    return Response(_load_static()[name], media_type=_MEDIA_TYPES[PurePath(name).suffix])


@lru_cache
def _load_static() -> Mapping[str, bytes]:
    """Return the files of ``static/``, and the reports' style sheet, which the console's own builds on."""
    files = (resources.files("hansa.console") / "static").iterdir()
    contents = {file.name: file.read_bytes() for file in files if PurePath(file.name).suffix in _MEDIA_TYPES}
    return {**contents, "report.css": render_page("report/style.css").encode()}


async def _read_body(request: Request) -> bytes:
    """Read a request body, truncated to ``_MAX_BODY_BYTES``. The console's own requests are shorter."""
    body = b""
    async for chunk in request.stream():
        body += chunk
        if len(body) > _MAX_BODY_BYTES:
            break

    return body[:_MAX_BODY_BYTES]
