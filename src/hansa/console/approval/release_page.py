"""``GET /results`` lists the results that wait for the node's owner, and ``/results/RUN`` shows and decides on one."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from starlette.responses import Response

from hansa.console import pages
from hansa.console.approval.refusal_form import read_reason, render_refusal_form
from hansa.console.routing import Context, Route, redirect
from hansa.core.escaping import unmistakable
from hansa.errors import ConfigError
from hansa.presentation.html_blocks import paragraph
from hansa.presentation.svg_charts import text

if TYPE_CHECKING:
    from hansa.deployment.guard.release.owner_messages import PendingRelease
    from hansa.deployment.outputs.preview import Preview

_OUTCOMES: Final = {"release": "You released the result.", "withhold": "You withheld the result."}


def _show_list(context: Context) -> str:
    rows = []
    for pending in context.view.member.list_releases():
        result = pending.result
        link = f'<a href="/results/{text(result.run)}">{text(unmistakable(result.name))}</a>'
        rows.append([link, text(result.run), text(unmistakable(result.submitter)), text(unmistakable(result.data))])

    listing = paragraph('No results wait for your release. They do if the policy has release = "manual".')
    if rows:
        listing = pages.table(("name", "run", "submitter", "dataset"), rows)

    outcome = paragraph(_OUTCOMES.get(context.query("done"), ""), "notice")
    return _frame(context, outcome, pages.panel("", listing))


def _show_result(context: Context) -> str:
    from hansa.deployment.outputs.preview import read_preview

    member = context.view.member
    run = context.path["run"]
    pending = next((pending for pending in member.list_releases(run) if pending.result.run == run), None)
    if pending is None:
        raise ConfigError(f"no result of run {run[:80]!r} waits for release")

    heading = f"<h2>{text(unmistakable(pending.result.name))} <small>run {text(run)}</small></h2>"
    preview = _render_preview(pending, read_preview(member.credentials, run))
    decision = _render_decision(pending, context.csrf_token, read_only=not member.may_decide)
    return _frame(context, f'<article>{heading}<div class="review"><div>{preview}</div>{decision}</div></article>')


def _answer(context: Context) -> Response:
    answer = context.form.get("answer", "")
    if answer not in _OUTCOMES:
        return context.error("the answer must be 'release' or 'withhold'", 400)

    reason = read_reason(context)
    context.view.member.answer_release(context.path["run"], release=answer == "release", reason=reason)
    return redirect(f"/results?done={answer}")


def _frame(context: Context, *content: str) -> str:
    main = ['<main class="requests"><h1>Results</h1>', *content, "</main>"]
    return pages.frame("Results", [context.top, *main], styles=["approval.css"])


def _render_preview(pending: PendingRelease, preview: Preview) -> str:
    result = pending.result
    facts = {"submitter": unmistakable(result.submitter), "dataset": unmistakable(result.data), **preview.facts}
    items = "".join(f"<div><dt>{text(label)}</dt><dd>{text(fact)}</dd></div>" for label, fact in facts.items())
    report = f'<p>A release also covers <a href="{pages.make_run_url(result.run)}">the run\'s report and files</a>.</p>'
    panels = [pages.panel("Run", f'<dl class="facts">{items}</dl>', *map(paragraph, preview.notes), report, level=3)]

    if preview.answer:
        lines = "\n".join(map(text, preview.answer))
        panels.append(pages.panel("The answer, as the submitter would get it", f"<pre>{lines}</pre>", level=3))
    if preview.metrics:
        rows = [[text(name), f"{value:.6g}"] for name, value in preview.metrics.items()]
        panels.append(pages.panel("Metrics", pages.table(("metric", "last value"), rows), level=3))
    return "".join(panels)


def _render_decision(pending: PendingRelease, csrf_token: str, *, read_only: bool) -> str:
    """Render the buttons in two forms, so that Enter in the reason field cannot release."""
    if read_only:
        note = paragraph("An approver decides. As an auditor, you can only read this result.")
        return pages.panel("Decision", note, kind="decision", level=3)

    run = text(pending.result.run)
    action = f"/results/{run}/decision"
    if pending.text:
        release = f"<p>This node requires signed releases: <code>hansa release {run} --key FILE</code></p>"
    else:
        button = '<button class="primary" name="answer" value="release">Release</button>'
        release = pages.form(action, csrf_token, button)

    withhold = render_refusal_form(action, csrf_token, "withhold")
    state = "You have withheld this result. " if pending.result.state == "withheld" else ""
    warning = paragraph(f"{state}A release cannot be undone.", "notice")
    return pages.panel("Your decision", warning, release, withhold, kind="decision", level=3)


ROUTES: Final = (
    Route("/results", _show_list),
    Route("/results/{run}", _show_result),
    Route("/results/{run}/decision", _answer, methods=["POST"]),
)
