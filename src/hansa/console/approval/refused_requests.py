"""The refused requests on the Requests page. ``POST /requests/RUN/change`` accepts the change that admits one."""

from __future__ import annotations

from typing import Final

from markupsafe import Markup

from hansa.console.actions import Action
from hansa.console.outcomes import Outcome
from hansa.console.routing import Context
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


def _accept(context: Context) -> Outcome:
    context.view.member.accept_change(context.path["run"], context.form.get("change", ""))
    notice = "You changed the policy. The submitter can now ask again, with hansa resume or hansa submit."
    return Outcome("/requests", notice)


ROUTES: Final = (Action("/requests/{run}/change", _accept, page="/requests"),)
