"""The federation's members. The hub authorizes each action as the logged-in member's, and records it under that name.

===============================  ================================================
``GET /members``                 the members and the open invitations
``POST /members/invite``         creates an invitation
``GET /members/invite``          shows its token, to the session that created it
``POST /members/NAME/cancel``    cancels an invitation, and no membership
``GET /members/NAME/revoke``     asks for confirmation
``POST /members/NAME/revoke``    revokes a member
===============================  ================================================
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from starlette.exceptions import HTTPException
from starlette.responses import Response

from hansa.console.actions import Action, blaming_the_form
from hansa.console.outcomes import Mistake, Outcome
from hansa.console.routing import Context, Route, redirect
from hansa.errors import ConfigError, NotAuthorized
from hansa.presentation.templating import render_page

if TYPE_CHECKING:
    from hansa.deployment.wire.api import CredentialList, MemberView, OpenInvitation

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
    return render_members(context.top, context.csrf_token, members, credentials, now, context.mistake)


def render_members(
    top: str,
    csrf_token: str,
    members: Sequence[MemberView],
    credentials: CredentialList,
    now: float,
    mistake: Mistake | None = None,
) -> str:
    """Render the members and the open invitations at the POSIX time ``now``, and any ``mistake`` in the form to invite."""
    nodes = [view for view in members if view.kind == "node" and view.state != "revoked"]
    return render_page(
        "console/operations/members.html",
        top=top,
        csrf_token=csrf_token,
        members=members,
        credentials=credentials,
        now=now,
        mistake=mistake,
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


def _find_invitation(context: Context, name: str) -> OpenInvitation | None:
    """Return an open invitation of this name, if there is one."""
    from hansa.deployment.wire import api

    invitations = context.view.member.ask(api.ListCredentials(), api.CredentialList).invitations
    return next((invitation for invitation in invitations if invitation.name == name), None)


def _invite(context: Context) -> Outcome:
    from hansa.deployment.wire import api

    name = context.form.get("name", "").strip()
    kind = context.form.get("kind", "node")
    with blaming_the_form():
        if _find_invitation(context, name) is not None:
            raise ConfigError(f"{name!r} already has an open invitation; to get a new token, cancel it first")
        invited = context.view.member.ask(api.Invite(name, kind), api.Invited)

    return Outcome("/members/invite", invitation=invited.token)


def _show_invitation(context: Context) -> str | Response:
    """Show the token that this session has just created, for as long as it can be used."""
    from hansa.deployment.identity.invitation import read_invitation

    token = "" if context.outcome is None else context.outcome.invitation
    invitation = _find_invitation(context, read_invitation(token).name) if token else None
    if invitation is None:
        return redirect("/members")

    return context.render(
        "console/operations/invitation.html",
        name=invitation.name,
        kind=invitation.kind,
        token=token,
        expires=_format_time(invitation.expires),
    )


def _cancel_invitation(context: Context) -> Outcome:
    from hansa.deployment.wire import api

    name = context.path["name"]
    try:
        expires = float(context.form.get("expires", ""))
    except ValueError:
        raise HTTPException(400, "the form must name the invitation by its expiry time") from None

    context.view.member.ask(api.CancelInvitation(name, expires), api.Done)
    return Outcome("/members", f"You cancelled the invitation of {name}.")


def _confirm_revocation(context: Context) -> str:
    name = context.path["name"]
    if not context.view.member.may("revoke", "member"):
        raise NotAuthorized("only operators may revoke members")

    return context.render("console/operations/revoke.html", name=name)


def _revoke(context: Context) -> Outcome:
    from hansa.deployment.wire import api

    member = context.view.member
    name = context.path["name"]
    states = {view.name: view.state for view in member.ask(api.ListMembers(), api.MemberList).members}
    if states.get(name) == "revoked":
        raise ConfigError(f"{name} is already revoked")

    member.ask(api.Revoke(name), api.Done)
    return Outcome("/members", f"You revoked {name}.")


def _format_time(seconds: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M", time.gmtime(seconds))


ROUTES: Final = (
    Route("/members", _show_members),
    Route("/members/invite", _show_invitation),
    Action("/members/invite", _invite, page="/members"),
    Action("/members/{name}/cancel", _cancel_invitation, page="/members"),
    Route("/members/{name}/revoke", _confirm_revocation),
    Action("/members/{name}/revoke", _revoke, page="/members"),
)
