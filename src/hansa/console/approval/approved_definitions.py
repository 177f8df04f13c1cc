"""``POST /definitions/revoke`` revokes definitions that the owner has approved for later runs."""

from __future__ import annotations

from typing import Final

from starlette.responses import Response

from hansa.console.routing import Context, Route, redirect


def _revoke(context: Context) -> Response:
    context.view.member.revoke_definitions(context.form.get("data", ""), context.form.get("digest", ""))
    return redirect("/requests?done=revoke")


ROUTES: Final = (Route("/definitions/revoke", _revoke, methods=["POST"]),)
