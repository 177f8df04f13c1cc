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
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from starlette.responses import Response

from hansa.console.routing import Context, Route, redirect
from hansa.errors import ConfigError, IdentityError, NotAuthorized
from hansa.presentation.templating import render_page

if TYPE_CHECKING:
    from hansa.deployment.wire.api import CredentialList, MemberView

_DAY: Final = 86400.0
_GRACE: Final = 0.05
"""The part of the renewal window, from the due time to the expiry, that may pass before a renewal counts as overdue."""
_STATES: Final = {"connected": ("connected", "good"), "away": ("offline", "open"), "member": ("active", "")}
"""The label and the badge's tone for each state that the hub reports."""
_REMEDIES: Final = {
    "node": "renewal overdue: see the node's log",
    "operator": "renewal due: any command of this operator renews it",
}
"""The warning for an overdue renewal, for the kinds of member whose certificates the hub always renews."""


def _show_members(context: Context) -> str:
    from hansa.deployment.wire import api

    member = context.view.member
    now = time.time()
    members = member.ask(api.ListMembers(), api.MemberList).members
    credentials = member.ask(api.ListCredentials(), api.CredentialList)
    return render_members(context.top, context.csrf_token, members, credentials, now)


def render_members(
    top: str, csrf_token: str, members: Sequence[MemberView], credentials: CredentialList, now: float
) -> str:
    """Render the members and the open invitations at the POSIX time ``now``."""
    nodes = [view for view in members if view.kind == "node" and view.state != "revoked"]
    return render_page(
        "console/operations/members.html",
        top=top,
        csrf_token=csrf_token,
        members=members,
        credentials=credentials,
        now=now,
        n_nodes=len(nodes),
        n_connected=sum(view.state == "connected" for view in nodes),
        states=_STATES,
        describe_expiry=_describe_expiry,
        format_time=_format_time,
    )


def _describe_expiry(member: MemberView, renew_at: float | None, now: float) -> str:
    """Warn only where someone must act: a renewal is overdue, or a certificate has expired."""
    if now > member.expires and member.kind == "node":
        return "expired: start the node, or after the grace period invite it again"
    if now > member.expires:
        return "expired: invite this member again"

    if renew_at is None:  # The hub does not say when the renewal is due.
        # A node's lead time is the threshold of the alert HansaCertificateEnds. Users' certificates last longer.
        lead_time = _DAY if member.kind == "node" else 7 * _DAY
        renew_at = member.expires - lead_time

    overdue_at = renew_at + _GRACE * (member.expires - renew_at)
    if now < overdue_at:
        return ""

    return _REMEDIES.get(member.kind, "renewal due: any command of this member renews it, if the hub allows that")


def _invite(context: Context) -> str | Response:
    from hansa.deployment.wire import api

    member = context.view.member
    name = context.form.get("name", "").strip()
    kind = context.form.get("kind", "node")
    try:
        invited = member.ask(api.Invite(name, kind), api.Invited)
    except (ConfigError, IdentityError) as error:
        return context.error(str(error), 400)

    expires = _format_time(invited.expires)
    return context.render(
        "console/operations/invitation.html", name=name, kind=kind, token=invited.token, expires=expires
    )


def _confirm_revocation(context: Context) -> str:
    name = context.path["name"]
    if not context.view.member.may("revoke", "member"):
        raise NotAuthorized("only operators may revoke members")

    return context.render("console/operations/revoke.html", name=name)


def _revoke(context: Context) -> Response:
    from hansa.deployment.wire import api

    member = context.view.member
    try:
        member.ask(api.Revoke(context.path["name"]), api.Done)
    except ConfigError as error:
        return context.error(str(error), 409)

    return redirect("/members")


def _format_time(seconds: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M", time.gmtime(seconds))


ROUTES: Final = (
    Route("/members", _show_members),
    Route("/members/invite", _invite, methods=["POST"]),
    Route("/members/{name}/revoke", _confirm_revocation),
    Route("/members/{name}/revoke", _revoke, methods=["POST"]),
)
