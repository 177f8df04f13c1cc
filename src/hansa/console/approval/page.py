"""``GET /requests`` reviews the runs that await the node owner's approval, and ``POST /requests/RUN`` answers one."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

import msgspec
from starlette.responses import Response

from hansa.console import pages
from hansa.console.approval.approved_definitions import render_approved_definitions
from hansa.console.approval.code_review import render_code
from hansa.console.approval.refusal_form import read_reason, render_refusal_form
from hansa.console.routing import Context, Route, redirect
from hansa.core.escaping import unmistakable
from hansa.core.plurals import format_count
from hansa.presentation.html_blocks import paragraph
from hansa.presentation.svg_charts import text
from hansa.reporting.html import progress

if TYPE_CHECKING:
    from hansa.deployment.node.owner_messages import PendingList, PendingRun, Spent
    from hansa.deployment.node.review.model import Item, Section
    from hansa.deployment.wire.definitions import DefinitionApproval

_OUTCOMES: Final = {
    "approve": "You approved the run.",
    "approve-definitions": "You approved the run, and its definitions for later runs.",
    "reject": "You rejected the run.",
    "revoke": "You revoked the approval of the definitions.",
}


def _show_requests(context: Context) -> str:
    outcome = _OUTCOMES.get(context.query("done"), "")
    member = context.view.member
    pending = member.list_requests()

    code = {}
    for request in pending.runs:
        if request.facts and request.facts.bundle:
            code[request.run] = render_code(member.read_bundle(request.run))

    return render_requests(
        context.top,
        pending,
        context.csrf_token,
        outcome,
        code=code,
        read_only=not member.may_decide,
        definitions=member.list_definitions(),
    )


def _answer(context: Context) -> Response:
    answer = context.form.get("answer", "")
    if answer == "refuse":  # the former spelling
        answer = "reject"

    if answer in ("approve", "approve-definitions") and _has_changed_since_shown(context):
        message = "this request has changed since it was shown, so it is not approved; review it again under Requests"
        return context.error(message, 409)

    if answer == "approve-definitions":
        context.view.member.approve_with_definitions(context.path["run"])
    elif answer in ("approve", "reject"):
        context.view.member.answer(context.path["run"], answer, read_reason(context))
    else:
        return context.error("the answer must be 'approve' or 'reject'", 400)
    return redirect(f"/requests?done={answer}")


def _has_changed_since_shown(context: Context) -> bool:
    """Return whether an approval comes from an outdated page, such as an old tab or a form that a reload sends again."""
    shown_digest = context.form.get("review")
    if shown_digest is None:  # a program that posts its answer has seen no page
        return False

    for request in context.view.member.list_requests().runs:
        if request.run == context.path["run"]:
            return _digest_review(request) != shown_digest
    return False  # The node itself answers that the run is not pending.


def _digest_review(request: PendingRun) -> str:
    """Return a digest of what an approval covers. It omits the budget, which other runs change and the node enforces."""
    facts = request.facts
    covered = None if facts is None else (facts.digest, facts.attempt, facts.data, facts.definitions)
    return hashlib.sha256(msgspec.json.encode(covered, order="sorted")).hexdigest()


def render_requests(
    top: str,
    pending: PendingList,
    csrf_token: str = "",
    outcome: str = "",
    *,
    code: Mapping[str, str] = {},
    read_only: bool = False,
    definitions: Sequence[DefinitionApproval] = (),
) -> str:
    """Render the review of each pending run, and the node's privacy budgets.

    Args:
        top: the page header.
        pending: the node's answer.
        csrf_token: the session's token.
        outcome: a sentence on the user's last decision.
        code: the rendered code bundle of each run that has one.
        read_only: whether the user may not decide.
        definitions: the definitions that are approved for later runs.
    """
    content = [
        top,
        '<main class="requests"><h1>Requests</h1>',
        paragraph(outcome, "notice"),
        _render_overview(pending.runs),
        *(_render_request(request, csrf_token, code.get(request.run, ""), read_only) for request in pending.runs),
        render_approved_definitions(definitions, csrf_token, read_only),
        _render_budgets(pending.spent),
        "</main>",
    ]
    return pages.frame("Requests", content, styles=["approval.css"])


def _render_overview(requests: Sequence[PendingRun]) -> str:
    """Render a list of links to the requests, which a single request does not need."""
    if not requests:
        return pages.panel("", paragraph("No runs await your approval."))
    if len(requests) == 1:
        return ""

    links = ""
    for request in requests:
        name = text(unmistakable(request.name))
        submitter = text(unmistakable(request.submitter))
        dataset = text(unmistakable(request.data))
        links += f'<li><a href="#run-{text(request.run)}">{name}</a> by {submitter}, on {dataset}</li>'
    return pages.panel(f"{format_count(len(requests), 'run')} await your approval", f"<ul>{links}</ul>")


def _render_request(request: PendingRun, csrf_token: str, code: str, read_only: bool) -> str:
    from hansa.deployment.node.review.sections import compare_plans, review_run

    sections = review_run(request)
    comparison, diff = compare_plans(request)
    panels = [
        *(_render_section(section, request) for section in sections),
        code,
        pages.panel("Changes", paragraph(comparison), render_diff(diff), level=3),
        pages.panel("Plan", _render_plan(request), level=3),
    ]

    run = text(request.run)
    heading = f"<h2>{text(unmistakable(request.name))} <small>run {run}</small></h2>"
    decision = _render_decision(request, sections, csrf_token, read_only)
    return (
        f'<article id="run-{run}">{heading}<div class="review"><div>{"".join(panels)}</div>{decision}</div></article>'
    )


def _render_section(section: Section, request: PendingRun) -> str:
    """Render one section of a review as a panel, with its details folded away."""
    details = _render_items(item for item in section.items if item.is_detail)
    lead_class = f"notice {section.tone}" if section.tone else "answer"
    budget_bar = _render_budget_bar(request) if section.key == "cost" else ""
    folded_details = f"<details><summary>Details</summary>{details}</details>" if details else ""

    return pages.panel(
        section.title,
        paragraph(section.lead, lead_class),
        budget_bar,
        _render_items(item for item in section.items if not item.is_detail),
        folded_details,
        kind=section.key,
        level=3,
    )


def _render_items(items: Iterable[Item]) -> str:
    rows = []
    for item in items:
        body = text(item.text)
        if item.names:
            names = "".join(f"<li><code>{text(name)}</code></li>" for name in item.names)
            body = f'<ul class="names">{names}</ul>{body}'
        if item.points:
            points = "".join(f"<li>{text(point)}</li>" for point in item.points)
            body += f"<ul>{points}</ul>"
        tone = f' class="{item.tone}"' if item.tone else ""
        rows.append(f"<div{tone}><dt>{text(item.label)}</dt><dd>{body}</dd></div>")

    return f'<dl class="facts">{"".join(rows)}</dl>' if rows else ""


def _render_budget_bar(request: PendingRun) -> str:
    """Render the dataset's privacy budget as a bar of what is spent, what this run costs, and what remains."""
    budget = request.facts.budget if request.facts else None
    if budget is None or budget.cost is None or not budget.limit:
        return ""

    percent_before = min(100.0, 100 * budget.before / budget.limit)
    percent_after = min(100.0, 100 * budget.after / budget.limit)

    # Each bar starts at the left edge and covers part of the one before it.
    return (
        '<svg class="budget" viewBox="0 0 100 1" preserveAspectRatio="none" aria-hidden="true">'
        '<rect class="free" width="100" height="1"/>'
        f'<rect class="cost" width="{percent_after:.2f}" height="1"/>'
        f'<rect class="spent" width="{percent_before:.2f}" height="1"/></svg>'
        '<p class="legend" aria-hidden="true">'
        "<span class=spent>spent</span><span class=cost>this run</span><span class=free>remaining</span></p>"
    )


def render_diff(lines: Sequence[str]) -> str:
    """Render the lines of a unified diff in colour. Each keeps its sign, so colour is not the only cue."""
    body = ""
    for line in lines:
        tag = {"+": "ins", "-": "del"}.get(line[:1], "span")
        body += f"<{tag}>{text(line)}\n</{tag}>"
    return f'<pre class="diff">{body}</pre>' if body else ""


def _render_plan(request: PendingRun) -> str:
    from hansa.deployment.node.review.sections import list_plan_lines

    return "<pre>" + "\n".join(map(text, list_plan_lines(request))) + "</pre>"


def _render_decision(request: PendingRun, sections: Sequence[Section], csrf_token: str, read_only: bool) -> str:
    """Render the buttons in two forms, so that Enter in the reason field cannot approve."""
    action = f"/requests/{quote(request.run, safe='')}"
    recap = "".join(
        paragraph(section.lead, f"notice {section.tone}".strip())
        for section in sections
        if section.key in ("findings", "guarantee", "cost")
    )
    digest = f"<p><small>Plan digest</small><code>{text(request.facts.digest)}</code></p>" if request.facts else ""
    if read_only:
        note = paragraph("An approver decides. As an auditor, you can only read this request.")
        return pages.panel("Decision", recap, digest, note, kind="decision", level=3)

    requires_signature = bool(request.text)  # It is the text that an approver signs.
    if request.is_loading:
        approve = '<p><a href="/requests">Reload this page</a> to approve, once the data has been read.</p>'
    elif requires_signature:
        approve = (
            f"<p>This node requires signed approvals: <code>hansa approve {text(request.run)} --key FILE</code></p>"
        )
    else:
        review = f'<input type="hidden" name="review" value="{_digest_review(request)}">'
        button = '<button class="primary" name="answer" value="approve">Approve</button>'
        approve = pages.form(action, csrf_token, review, button)
        if request.facts and request.facts.definitions and not request.problem:
            button = '<button name="answer" value="approve-definitions">Approve, and keep the definitions</button>'
            approve += pages.form(action, csrf_token, review, button)

    reject = render_refusal_form(action, csrf_token, "reject")
    return pages.panel("Your decision", recap, digest, approve, reject, kind="decision", level=3)


def _render_budgets(budgets: Sequence[Spent]) -> str:
    rows = []
    for budget in budgets:
        spent = f"{budget.epsilon:g} of {budget.limit:g} ({budget.epsilon / budget.limit:.0%})"
        bar = progress(100 * budget.epsilon / budget.limit, 100, f"budget spent on {budget.data}")
        remaining = max(0.0, budget.limit - budget.epsilon)
        rows.append([f"<strong>{text(budget.data)}</strong>", spent + bar, f"{remaining:.3g}", text(budget.scope)])

    head = ("dataset", "ε of runs with a budget", "remaining", "scope")
    return pages.panel("Privacy budgets", pages.table(head, rows))


ROUTES: Final = (
    Route("/requests", _show_requests),
    Route("/requests/{run}", _answer, methods=["POST"], scriptable=True),
)
