"""``GET /results`` lists the results that wait or are withheld, and ``/results/RUN`` shows and decides on one.

``/results/RUN/log`` shows and releases the log of the run's program.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from starlette.exceptions import HTTPException

from hansa.console.actions import Action
from hansa.console.approval.refusal_form import MAX_REASON_CHARS, read_reason
from hansa.console.outcomes import Outcome
from hansa.console.routing import Context, Route
from hansa.core.escaping import unmistakable
from hansa.errors import ConfigError

if TYPE_CHECKING:
    from hansa.deployment.guard.release.owner_messages import PendingRelease


def _show_list(context: Context) -> str:
    results = [pending.result for pending in context.view.member.list_releases()]
    return context.render("console/approval/results.html", results=results)


def _find_result(context: Context) -> PendingRelease:
    """Return the unreleased result of the run in the request's path."""
    run = context.path["run"]
    for pending in context.view.member.list_releases(run):
        if pending.result.run == run:
            return pending
    raise ConfigError(f"no result of run {run[:80]!r} waits for release; it is already released, or was deleted")


def _show_result(context: Context) -> str:
    from hansa.deployment.outputs.preview import read_preview

    member = context.view.member
    run = context.path["run"]
    pending = _find_result(context)

    result = pending.result
    preview = read_preview(member.credentials, run)
    return context.render(
        "console/approval/result.html",
        result=result,
        preview=preview,
        run_facts={"submitter": unmistakable(result.submitter), "dataset": unmistakable(result.data), **preview.facts},
        requires_signature=bool(pending.text),
        read_only=not member.may_decide,
        max_reason_chars=MAX_REASON_CHARS,
    )


def _answer(context: Context) -> Outcome:
    answer = context.form.get("answer", "")
    if answer not in ("release", "withhold"):
        raise HTTPException(400, "the answer must be 'release' or 'withhold'")

    # A release is final, so a page that is older than a decision to withhold must not overrule it.
    result = _find_result(context).result
    if result.state == "withheld" and context.form.get("state") == "held":
        raise ConfigError(f"the result of run {result.run} is already withheld")

    context.view.member.answer_release(result.run, release=answer == "release", reason=read_reason(context))
    verb = "released" if answer == "release" else "withheld"
    return Outcome("/results", f"You {verb} the result of '{unmistakable(result.name)}', run {result.run}.")


def _show_log(context: Context) -> str:
    log = context.view.member.read_log(context.path["run"])
    return context.render("console/approval/log.html", log=log, result=log.release.result)


def _release_log(context: Context) -> Outcome:
    run = context.path["run"]
    context.view.member.release_log(run, context.form.get("digest", ""))
    return Outcome("/results", f"You released the log of run {run}.")


ROUTES: Final = (
    Route("/results", _show_list),
    Route("/results/{run}", _show_result),
    Route("/results/{run}/log", _show_log),
    Action("/results/{run}/log", _release_log, page="/results/{run}/log"),
    Action("/results/{run}/decision", _answer, page="/results"),
)
