"""``POST /definitions/revoke`` and ``POST /bundles/revoke`` revoke what the owner has approved for later runs."""

from __future__ import annotations

from typing import Final

from hansa.console.actions import Action
from hansa.console.outcomes import Outcome
from hansa.console.routing import Context


def _revoke_definitions(context: Context) -> Outcome:
    context.view.member.revoke_definitions(context.form.get("data", ""), context.form.get("digest", ""))
    return Outcome("/requests", "You revoked the approval of the definitions.")


def _revoke_bundle(context: Context) -> Outcome:
    context.view.member.revoke_standing(context.form.get("run", ""))
    return Outcome("/requests", "You revoked the approval of the code.")


ROUTES: Final = (
    Action("/definitions/revoke", _revoke_definitions, page="/requests"),
    Action("/bundles/revoke", _revoke_bundle, page="/requests"),
)
