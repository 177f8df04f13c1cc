"""``GET /requests`` lists the runs that await the node owner's approval, and ``POST /requests/RUN`` answers one."""

from __future__ import annotations

from difflib import unified_diff
from hashlib import sha256
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

from starlette.responses import Response

from hansa.console.pages import form, frame
from hansa.console.routing import Context, Router, redirect
from hansa.core.escaping import unmistakable
from hansa.reporting import html as blocks
from hansa.reporting.html import paragraph, section
from hansa.reporting.svg_charts import text

if TYPE_CHECKING:
    from hansa.deployment.node.owner_socket import AskedList, Waiting
    from hansa.privacy.statement import Statement

router: Final = Router()


@router.get("/requests")
def _show_requests(context: Context) -> str:
    return render_requests(context.top, context.view.member.list_requests(), context.csrf_token)


@router.post("/requests/{run}", scriptable=True)
def _answer(context: Context) -> Response:
    answer = context.form.get("answer", "")
    if answer not in ("approve", "refuse"):
        return context.error("the answer must be 'approve' or 'refuse'", 400)
    context.view.member.answer(context.path["run"], answer)
    return redirect("/requests")


def render_requests(top: str, pending: AskedList, csrf_token: str = "") -> str:
    """Render the runs that await the node owner's approval, with their plans, and the node's privacy budgets."""
    parts = [_render_request(item, csrf_token) for item in pending.runs] or [
        paragraph("No runs await your approval.", "lead")
    ]
    rows = [
        [item.data, f"{item.epsilon:g}", f"{item.limit:g}", f"{item.epsilon / item.limit:.0%}", item.scope]
        for item in pending.spent
    ]
    budgets = section("Privacy budgets", blocks.table(["data", "cumulative epsilon", "limit", "spent", "scope"], rows))
    return frame("Requests", [top, "<main><h1>Requests</h1>", *parts, budgets, "</main>"])


def _render_request(request: Waiting, csrf_token: str) -> str:
    facts = {
        "submitter": unmistakable(request.submitter),
        "data": unmistakable(request.data),
        "privacy cost": request.privacy,
        "plan's SHA-256": sha256(request.plan.encode()).hexdigest(),
        "awaiting approval by": " and ".join(request.missing),
    }
    plan = _escape_plan(request.plan)
    signing_hint = (
        paragraph(f"This node requires signed approvals: hansa approve {request.run} --key FILE")
        if request.text
        else ""
    )
    answers = ["refuse"] if request.text else ["approve", "refuse"]
    buttons = "".join(f'<button name="answer" value="{answer}">{answer.title()}</button> ' for answer in answers)
    return section(
        unmistakable(request.name),
        blocks.key_value_table([(name, value) for name, value in facts.items() if value]),
        "" if request.statement is None else _render_statement(request.statement),
        f"<pre>{text(plan)}</pre>",
        _render_plan_diff(request.before, request.plan),
        signing_hint,
        form(f"/requests/{quote(request.run, safe='')}", csrf_token, f'<p class="above">{buttons}</p>'),
    )


def _render_statement(statement: Statement) -> str:
    """Render the guarantee, and what each role learns."""
    disclosures = [[entry.receiver, entry.senders, entry.discloses] for entry in statement.disclosures]
    return blocks.key_value_table([(label.strip(), value) for label, value in statement.rows()]) + blocks.table(
        ["receiver", "sender", "what the receiver learns"], disclosures
    )


def _render_plan_diff(before: str, plan: str) -> str:
    """Render a diff against the last plan that the node accepted for the same data."""
    if not before:
        return paragraph("This node has not used this dataset in a run before.", "above")
    if before == plan:
        return paragraph("The plan is identical to the last one that this node ran on this dataset.", "above")
    lines = [*unified_diff(before.split("\n"), plan.split("\n"), lineterm="", n=1)][2:]
    about = "Changes from the last plan that this node ran on this dataset:"
    return paragraph(about, "above") + f"<pre>{text(_escape_plan(chr(10).join(lines)))}</pre>"


def _escape_plan(plan: str) -> str:
    """Escape the characters of a plan that could be mistaken for others."""
    return "\n".join(unmistakable(line, len(line)) for line in plan.split("\n"))
