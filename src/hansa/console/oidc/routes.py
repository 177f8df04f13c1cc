"""The two routes of single sign-on, which need no session.

=============================  =========================================================
``GET /login/oidc``            redirects to the provider; ``?again=1`` forces its prompt
``GET /login/oidc/callback``   the redirect URI: starts a session, or explains why not
=============================  =========================================================

The login starts with a link, because the CSP's ``form-action`` also applies to the redirects that follow a form.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Callable
from typing import Final, final

from anyio import to_thread
from starlette.requests import Request
from starlette.responses import HTMLResponse, Response
from starlette.routing import Route

from hansa.console import pages
from hansa.console.oidc.logins import LOGIN_TTL, OidcLogins
from hansa.console.routing import redirect
from hansa.console.sessions import Principal
from hansa.deployment.oidc.settings import CALLBACK_PATH
from hansa.errors import HansaError, NotAuthorized, TrustError
from hansa.presentation.templating import render_page

StartSession = Callable[[Request, Response, Principal, float], None]

_BROWSER_SECRET: Final = re.compile(r"[\w-]{43}", re.ASCII)


@final
class OidcRoutes:
    """The login routes of one console.

    Args:
        logins: the flow.
        federation: the federation's name, for the page header.
        secure: whether browsers connect over TLS.
        start_session: sets the cookie of a new session with a given lifetime on a response.
    """

    def __init__(self, logins: OidcLogins, federation: str, secure: bool, start_session: StartSession) -> None:
        self._logins = logins
        self._secure = secure
        self._start_session = start_session
        self._top = pages.header({}, federation)

        # The prefix keeps a sibling domain from planting the cookie, and with it a login of its own.
        self._cookie = "__Host-hansa-login" if secure else "hansa-login"
        self.routes = [Route(pages.OIDC_PATH, self._begin), Route(CALLBACK_PATH, self._finish)]

    def _begin(self, request: Request) -> Response:
        browser = request.cookies.get(self._cookie, "")  # kept, so that logins in two tabs both work
        if not _BROWSER_SECRET.fullmatch(browser):
            browser = secrets.token_urlsafe(32)

        try:
            url = self._logins.begin(browser, self._get_origin(request), reauthenticate="again" in request.query_params)
        except HansaError as error:
            return self._refuse(error)

        response = redirect(url)

        # Lax, because the provider's redirect is a cross-site navigation.
        response.set_cookie(self._cookie, browser, LOGIN_TTL, httponly=True, samesite="lax", secure=self._secure)
        return response

    async def _finish(self, request: Request) -> Response:
        browser = request.cookies.get(self._cookie, "")
        try:
            user = await to_thread.run_sync(
                self._logins.finish, browser, self._get_origin(request), request.query_params
            )
        except HansaError as error:
            return self._refuse(error)

        # A redirect would continue the cross-site navigation, in which browsers withhold the SameSite=Strict cookie.
        page = render_page("console/login/done.html", top=self._top)
        response = HTMLResponse(page, headers={"refresh": "0; url=/"})
        principal = Principal(user.name, user.role, "oidc", user=user)
        self._start_session(request, response, principal, self._logins.settings.session)

        return response

    def _get_origin(self, request: Request) -> str:
        return f"{'https' if self._secure else 'http'}://{request.headers['host']}"  # the Host is on the allowlist

    def _refuse(self, error: HansaError) -> Response:
        lacks_access = isinstance(error, NotAuthorized)
        page = render_page("console/login/refused.html", top=self._top, reason=str(error), lacks_access=lacks_access)
        return HTMLResponse(page, 403 if isinstance(error, TrustError) else 502)
