"""The refused requests on the Requests page. ``POST /requests/RUN/change`` accepts the change that admits one."""

from __future__ import annotations

from typing import Final

from markupsafe import Markup
from starlette.responses import Response

from hansa.console.routing import Context, Route, redirect
from hansa.errors import ConfigError
from hansa.presentation.templating import render


def render_refused(context: Context) -> Markup:
    """Render each refused request with its change; empty if there are none."""
    from hansa.deployment.node.review.model import as_sentence
    from hansa.deployment.node.review.overview import quote_purpose

    member = context.view.member
    return render(
        "console/approval/refused.html",
        requests=member.list_refused(),
        may_accept=member.may_change_policy,
        csrf_token=context.csrf_token,
        as_sentence=as_sentence,
        quote_purpose=quote_purpose,
    )


def _accept(context: Context) -> Response:
    try:
        context.view.member.accept_change(context.path["run"], context.form.get("change", ""))
    except ConfigError as error:
        return context.error(str(error), 409)
    return redirect("/requests?done=change")


ROUTES: Final = (Route("/requests/{run}/change", _accept, methods=["POST"]),)
