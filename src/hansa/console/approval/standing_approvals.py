"""``POST /definitions/revoke`` and ``POST /bundles/revoke`` revoke what the owner has approved for later runs."""

from __future__ import annotations

from typing import Final

from starlette.responses import Response

from hansa.console.routing import Context, Route, redirect


def _revoke_definitions(context: Context) -> Response:
    context.view.member.revoke_definitions(context.form.get("data", ""), context.form.get("digest", ""))
    return redirect("/requests?done=revoke")


def _revoke_bundle(context: Context) -> Response:
    context.view.member.revoke_standing(context.form.get("run", ""))
    return redirect("/requests?done=revoke")


ROUTES: Final = (
    Route("/definitions/revoke", _revoke_definitions, methods=["POST"]),
    Route("/bundles/revoke", _revoke_bundle, methods=["POST"]),
)
