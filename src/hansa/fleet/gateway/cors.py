"""Cross-origin resource sharing, by which a browser lets a web app of another origin call the API.

The API uses no cookies, so the list of origins grants nothing that a token does not.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from aiohttp import hdrs, web

_REQUEST_HEADERS: Final = "Authorization, Content-Type, If-None-Match, If-Range, Range"
_EXPOSED_HEADERS: Final = "Accept-Ranges, Content-Range, ETag, Retry-After"
_PREFLIGHT_SECONDS: Final = 7200


def allow_origins(application: web.Application, origins: Collection[str]) -> None:
    """Let pages of these origins read the application's responses; ``"*"`` stands for all."""
    allows_all = "*" in origins

    async def add_headers(request: web.Request, response: web.StreamResponse) -> None:
        headers = response.headers
        if allows_all:
            origin = "*"
        else:
            headers[hdrs.VARY] = "Origin"  # or a CDN would serve one origin's copy of a blob to another
            origin = request.headers.get(hdrs.ORIGIN, "")
            if origin not in origins:
                return

        headers[hdrs.ACCESS_CONTROL_ALLOW_ORIGIN] = origin
        headers[hdrs.ACCESS_CONTROL_EXPOSE_HEADERS] = _EXPOSED_HEADERS

    application.on_response_prepare.append(add_headers)


def answer_preflight(methods: str) -> web.Response:
    """Return the answer to an OPTIONS request. A browser accepts it only if :func:`allow_origins` adds its origin."""
    headers = {
        "Allow": methods,
        "Access-Control-Allow-Methods": methods,
        "Access-Control-Allow-Headers": _REQUEST_HEADERS,
        "Access-Control-Max-Age": str(_PREFLIGHT_SECONDS),
    }
    return web.Response(status=204, headers=headers)
