"""``GET /results`` lists the results that wait for the node's owner, and ``/results/RUN`` shows and decides on one.

``/results/RUN/log`` shows and releases the log of the run's program.
"""

from __future__ import annotations

from typing import Final

from starlette.responses import Response

from hansa.console.approval.refusal_form import MAX_REASON_CHARS, read_reason
from hansa.console.routing import Context, Route, redirect
from hansa.core.escaping import unmistakable
from hansa.errors import ConfigError

_OUTCOMES: Final = {
    "release": "You released the result.",
    "withhold": "You withheld the result.",
    "log": "You released the log.",
}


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
    if answer not in ("release", "withhold"):
        return context.error("the answer must be 'release' or 'withhold'", 400)

    reason = read_reason(context)
    context.view.member.answer_release(context.path["run"], release=answer == "release", reason=reason)
    return redirect(f"/results?done={answer}")


def _show_log(context: Context) -> str:
    log = context.view.member.read_log(context.path["run"])
    return context.render("console/approval/log.html", log=log, result=log.release.result)


def _release_log(context: Context) -> Response:
    context.view.member.release_log(context.path["run"], context.form.get("digest", ""))
    return redirect("/results?done=log")


ROUTES: Final = (
    Route("/results", _show_list),
    Route("/results/{run}", _show_result),
    Route("/results/{run}/log", _show_log),
    Route("/results/{run}/log", _release_log, methods=["POST"]),
    Route("/results/{run}/decision", _answer, methods=["POST"]),
)
