"""``GET /requests`` reviews the runs that await the node owner's approval, and ``POST /requests/RUN`` answers one.

Every page of a node polls ``GET /requests/count``; see ``static/requests.js``.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from typing import TYPE_CHECKING, Final

import msgspec
from markupsafe import Markup
from starlette.exceptions import HTTPException
from starlette.responses import JSONResponse, Response

from hansa.console.actions import Action, blaming_the_form
from hansa.console.approval.code_review import render_code
from hansa.console.approval.refusal_form import MAX_REASON_CHARS, read_reason
from hansa.console.approval.refused_requests import render_refused
from hansa.console.outcomes import Mistake, Outcome
from hansa.console.routing import Context, Route
from hansa.core.escaping import unmistakable
from hansa.errors import ConfigError
from hansa.presentation.templating import render, render_page

if TYPE_CHECKING:
    from hansa.deployment.node.owner_messages import PendingList, PendingRun
    from hansa.deployment.store.tables.bundles import StandingApproval
    from hansa.deployment.wire.definitions import DefinitionApproval

_NOTICES: Final = {
    "approve": "You approved the run {}.",
    "approve-definitions": "You approved the run {}, and its definitions for later runs.",
    "approve-standing": "You approved the run {}, and its code for later runs.",
    "reject": "You rejected the run {}.",
}
"""What the page says after each answer."""


def _show_requests(context: Context) -> str:
    top = context.top  # It has the requests' version, which must not be newer than the list.
    member = context.view.member
    pending = member.list_requests()

    code = {}
    for request in pending.runs:
        if request.facts.bundle:
            code[request.run] = render_code(
                member.read_bundle(request.run),
                member.check_requirements(request.run),
                hardware=member.check_hardware(request.run),
            )

    return render_requests(
        top,
        pending,
        context.csrf_token,
        mistake=context.mistake,
        code=code,
        read_only=not member.may_decide,
        definitions=member.list_definitions(),
        refused=render_refused(context),
        standing=member.list_standing(),
    )


def _count_requests(context: Context) -> Response:
    return JSONResponse(msgspec.structs.asdict(context.view.member.count_requests()))


def _answer(context: Context) -> Outcome:
    answer = context.form.get("answer", "")
    if answer not in _NOTICES:
        raise HTTPException(400, "the answer must be 'approve' or 'reject'")

    # If the run is not pending, the node refuses any answer, and says what has become of the run.
    member = context.view.member
    run = context.path["run"]
    request = next((request for request in member.list_requests().runs if request.run == run), None)
    if request is not None and _has_changed_since_shown(context, request):
        raise ConfigError("this request has changed since it was shown, so it is not approved; review it again")

    if answer == "approve-definitions":
        member.approve_with_definitions(run)
    elif answer == "approve-standing":
        with nullcontext() if request is None else blaming_the_form():  # only a pending run still has its form
            _approve_standing(context)
    else:
        member.answer(run, answer, read_reason(context))

    name = run if request is None else f"'{unmistakable(request.name)}' ({run})"
    return Outcome("/requests", _NOTICES[answer].format(name))


def _approve_standing(context: Context) -> None:
    """Approve a run's bundle within the form's limits. Each free setting is a field ``vary:NAME``."""
    form = context.form
    try:
        runs = int(form["runs"][:9]) if "runs" in form else None
        days = float(form["days"]) if "days" in form else None
    except ValueError:
        raise ConfigError("the runs must be a whole number, and the days a number") from None

    vary = tuple(field.removeprefix("vary:") for field in form if field.startswith("vary:"))
    context.view.member.approve_standing(context.path["run"], runs, days, vary)


def _has_changed_since_shown(context: Context, request: PendingRun) -> bool:
    """Return whether an approval comes from an outdated page. A rejection has no digest, and nor has a program's answer."""
    return context.form.get("review") not in (None, _digest_review(request))


def _digest_review(request: PendingRun) -> str:
    """Return a digest of what an approval covers. It omits the budget, which other runs change and the node enforces."""
    facts = request.facts
    covered = (facts.digest, facts.attempt, facts.data, facts.definitions)
    return hashlib.sha256(msgspec.json.encode(covered, order="sorted")).hexdigest()


def render_requests(
    top: str,
    pending: PendingList,
    csrf_token: str = "",
    *,
    mistake: Mistake | None = None,
    code: Mapping[str, str] = {},
    read_only: bool = False,
    definitions: Sequence[DefinitionApproval] = (),
    refused: str = "",
    standing: Sequence[StandingApproval] = (),
) -> str:
    """Render the review of each pending run, and the node's privacy budgets.

    Args:
        top: the page header.
        pending: the node's answer.
        csrf_token: the session's token.
        mistake: the mistake in the form that the user has just sent, if any.
        code: the rendered code bundle of each run that has one.
        read_only: whether the user may not decide.
        definitions: the definitions that are approved for later runs.
        refused: the rendered requests that the node has refused.
        standing: the bundles that are approved for later runs.
    """
    return render_page(
        "console/approval/requests.html",
        top=top,
        csrf_token=csrf_token,
        pending=pending,
        reviews=[
            _render_request(request, csrf_token, code.get(request.run, ""), read_only, mistake)
            for request in pending.runs
        ],
        definitions=definitions,
        refused=refused,
        standing=standing,
        read_only=read_only,
    )


def _render_request(
    request: PendingRun, csrf_token: str, code: str, read_only: bool, mistake: Mistake | None
) -> Markup:
    from hansa.deployment.guard.standing.settings import list_variable
    from hansa.deployment.node.review.overview import split_review
    from hansa.deployment.node.review.sections import compare_plans, list_plan_lines

    overview, folded = split_review(request)
    comparison, diff = compare_plans(request)
    return render(
        "console/approval/request.html",
        request=request,
        overview=overview,
        folded=folded,
        code=code,
        variable=list_variable(request.statement) if code else [],
        comparison=comparison,
        diff=diff,
        plan_lines=list_plan_lines(request),
        review_digest=_digest_review(request),
        csrf_token=csrf_token,
        read_only=read_only,
        mistake=mistake,
        max_reason_chars=MAX_REASON_CHARS,
    )


ROUTES: Final = (
    Route("/requests", _show_requests),
    Route("/requests/count", _count_requests),
    Action("/requests/{run}", _answer, page="/requests", scriptable=True),
)
