"""``GET /results`` lists the results that wait for the node's owner, and ``/results/RUN`` shows and decides on one."""

from __future__ import annotations

from typing import Final

from starlette.responses import Response

from hansa.console.approval.refusal_form import MAX_REASON_CHARS, read_reason
from hansa.console.routing import Context, Route, redirect
from hansa.core.escaping import unmistakable
from hansa.errors import ConfigError

_OUTCOMES: Final = {"release": "You released the result.", "withhold": "You withheld the result."}


def _show_list(context: Context) -> str:
    results = [pending.result for pending in context.view.member.list_releases()]
    outcome = _OUTCOMES.get(context.query("done"), "")
    return context.render("console/approval/results.html", results=results, outcome=outcome)


def _show_result(context: Context) -> str:
    from hansa.deployment.outputs.preview import read_preview

    member = context.view.member
    run = context.path["run"]
    pending = next((pending for pending in member.list_releases(run) if pending.result.run == run), None)
    if pending is None:
        raise ConfigError(f"no result of run {run[:80]!r} waits for release")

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


def _answer(context: Context) -> Response:
    answer = context.form.get("answer", "")
    if answer not in _OUTCOMES:
        return context.error("the answer must be 'release' or 'withhold'", 400)

    reason = read_reason(context)
    context.view.member.answer_release(context.path["run"], release=answer == "release", reason=reason)
    return redirect(f"/results?done={answer}")


ROUTES: Final = (
    Route("/results", _show_list),
    Route("/results/{run}", _show_result),
    Route("/results/{run}/decision", _answer, methods=["POST"]),
)
