"""The federation's members. The hub authorizes each action as the logged-in member's, and records it under that name.

===============================  ================================================
``GET /members``                 the members and the open invitations
``POST /members/invite``         creates an invitation, and shows its token once
``GET /members/NAME/revoke``     asks for confirmation
``POST /members/NAME/revoke``    revokes a member or an invitation
===============================  ================================================
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

from starlette.responses import Response

from hansa.console import pages
from hansa.console.routing import Context, Route, redirect
from hansa.core.plurals import format_count
from hansa.errors import ConfigError, IdentityError, MessageError, NotAuthorized, VersionMismatch
from hansa.presentation.html_blocks import paragraph
from hansa.presentation.svg_charts import text

if TYPE_CHECKING:
    from hansa.deployment.wire.api import CredentialList, MemberView

_DAY: Final = 86400.0
_GRACE: Final = 0.05
"""The part of the renewal window, from the due time to the expiry, that may pass before a renewal counts as overdue."""
_KINDS: Final = {
    "node": "node: a site with data",
    "submitter": "submitter: starts runs",
    "observer": "observer: follows runs",
    "operator": "operator: all rights",
}
"""The kinds of member that can be invited, with their labels in the form."""
_STATES: Final = {"connected": ("connected", "good"), "away": ("offline", "open"), "member": ("active", "")}
"""The label and the badge's tone for each state that the hub reports."""
_REMEDIES: Final = {
    "node": "renewal overdue: see the node's log",
    "operator": "renewal due: any command of this operator renews it",
}
"""The warning for an overdue renewal, for the kinds of member whose certificates are renewed automatically."""


def _show_members(context: Context) -> str:
    from hansa.deployment.wire import api

    member = context.view.member
    now = time.time()
    members = member.ask(api.ListMembers(), api.MemberList).members

    try:
        credentials = member.ask(api.ListCredentials(), api.CredentialList)
    except (MessageError, VersionMismatch):  # a hub of 0.2.0
        credentials = api.CredentialList({}, ())

    nodes = [view for view in members if view.kind == "node" and view.state != "revoked"]
    connected = sum(view.state == "connected" for view in nodes)
    head = ("member", "kind", "state", "last seen (UTC)", "certificate expires (UTC)", "version", "actions")
    rows = [render_member(view, credentials.renewals.get(view.name), now) for view in members]
    content = [
        context.top,
        "<main><h1>Members</h1>",
        paragraph(f"{connected} of {format_count(len(nodes), 'node')} connected.", "faint"),
        pages.panel("", pages.table(head, rows, "members")),
        f'<div class="grid">{_render_invite_form(context.csrf_token)}{_render_invitations(credentials)}</div></main>',
    ]

    return pages.frame("Members", content)


def render_member(member: MemberView, renew_at: float | None, now: float) -> list[str]:
    """Render the cells of a member's row.

    Args:
        member: the member.
        renew_at: when its certificate is due for renewal; None if the hub does not say.
        now: the POSIX time.
    """
    is_revoked = member.state == "revoked"
    label, tone = _STATES.get(member.state, (member.state, ""))
    if not is_revoked and now > member.expires:
        label = "expired"
        tone = "bad"
    backlog = f"<small>{format_count(member.waiting, 'queued message')}</small>" if member.waiting else ""

    expiry = ""
    actions = ""
    if not is_revoked:
        expiry = _format_time(member.expires) + _render_expiry_warning(member, renew_at, now)
        actions = _render_revoke_link(member.name)

    return [
        f"<strong>{text(member.name)}</strong><small>{text(member.fingerprint)}</small>",
        text(member.kind),
        pages.badge(label, tone) + backlog,
        _render_last_seen(member),
        expiry,
        text(member.software),
        actions,
    ]


def _render_last_seen(member: MemberView) -> str:
    if member.state == "connected":
        return "now"
    if member.seen:
        return _format_time(member.seen)
    return "never connected" if member.kind == "node" else "no request recorded"


def _render_expiry_warning(member: MemberView, renew_at: float | None, now: float) -> str:
    """Warn only where someone must act: a renewal is overdue, or a certificate that nothing renews nears its end."""
    if now > member.expires and member.kind == "node":
        return '<small class="wrong">expired: start the node, or after the grace period invite it again</small>'
    if now > member.expires:
        return '<small class="wrong">expired: invite this member again</small>'

    if renew_at is None:
        # A node's lead time is the threshold of the alert HansaCertificateEnds. Users' certificates last longer.
        lead_time = _DAY if member.kind == "node" else 7 * _DAY
        renew_at = member.expires - lead_time

    overdue_at = renew_at + _GRACE * (member.expires - renew_at)
    if now < overdue_at:
        return ""

    remedy = _REMEDIES.get(member.kind, "nothing renews it: revoke this member and invite it again")
    css_class = "wrong" if member.kind == "node" else "caution"
    return f'<small class="{css_class}">{remedy}</small>'


def _render_revoke_link(name: str) -> str:
    return f'<a class="button small" href="{_make_revoke_url(name)}" aria-label="Revoke {text(name)}">Revoke</a>'


def _render_invite_form(csrf_token: str) -> str:
    kinds = "".join(f'<option value="{kind}">{label}</option>' for kind, label in _KINDS.items())
    return pages.panel(
        "Invite a member",
        pages.form(
            "/members/invite",
            csrf_token,
            '<label>Name <input name="name" required autocomplete="off" placeholder="hospital-a"></label>',
            f'<label>Kind <select name="kind">{kinds}</select></label>',
            '<button class="primary">Invite</button>',
            kind="toolbar",
        ),
        paragraph("A name has lower-case letters, digits and hyphens. You get a single-use token to pass on.", "faint"),
    )


def _render_invitations(credentials: CredentialList) -> str:
    rows = [
        [
            f"<strong>{text(invitation.name)}</strong>",
            text(invitation.kind),
            _format_time(invitation.expires),
            _render_revoke_link(invitation.name),
        ]
        for invitation in credentials.invitations
    ]
    return pages.panel("Open invitations", pages.table(("name", "kind", "expires (UTC)", "actions"), rows))


def _invite(context: Context) -> str | Response:
    from hansa.deployment.wire import api

    member = context.view.member
    name = context.form.get("name", "").strip()
    kind = context.form.get("kind", "node")
    try:
        invited = member.ask(api.Invite(name, kind), api.Invited)
    except (ConfigError, IdentityError) as error:
        return context.error(str(error), 400)

    content = pages.panel(
        "",
        paragraph(
            "This token is a secret, and is shown only once. Send it over a confidential channel.", "notice open"
        ),
        f'<textarea class="token" rows="12" readonly aria-label="Invitation token">{text(invited.token)}</textarea>',
        f"<p>It works once, until {_format_time(invited.expires)} UTC. The invitee runs <code>hansa join -</code> and pastes it.</p>",
        '<a class="button" href="/members">Back to the members</a>',
    )
    title = f"Invitation for {kind} {name}"
    return pages.frame(title, [context.top, f'<main class="narrow"><h1>{text(title)}</h1>', content, "</main>"])


def _confirm_revocation(context: Context) -> str:
    name = context.path["name"]
    if not context.view.member.may("revoke", "member"):
        raise NotAuthorized("only operators may revoke members")

    return pages.render_confirmation(
        context.top,
        f"Revoke {name}?",
        [
            f"The certificates and open invitations of {name} become invalid at once.",
            "Runs that it submitted are stopped, and runs in which it takes part lose it as a party.",
            "This cannot be undone: to return, it needs a new invitation. The hub's audit log records that you revoked it.",
        ],
        pages.form(
            _make_revoke_url(name), context.csrf_token, f'<button class="primary danger">Revoke {text(name)}</button>'
        ),
        "/members",
    )


def _revoke(context: Context) -> Response:
    from hansa.deployment.wire import api

    member = context.view.member
    try:
        member.ask(api.Revoke(context.path["name"]), api.Done)
    except ConfigError as error:
        return context.error(str(error), 409)

    return redirect("/members")


def _make_revoke_url(name: str) -> str:
    return f"/members/{quote(name, safe='', errors='replace')}/revoke"


def _format_time(seconds: float) -> str:
    return f'<span class="when">{time.strftime("%Y-%m-%d %H:%M", time.gmtime(seconds))}</span>'


ROUTES: Final = (
    Route("/members", _show_members),
    Route("/members/invite", _invite, methods=["POST"]),
    Route("/members/{name}/revoke", _confirm_revocation),
    Route("/members/{name}/revoke", _revoke, methods=["POST"]),
)
