"""From a provider's verified claims to a console's user: the second factor, groups and roles."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hansa.core.escaping import printable
from hansa.deployment.identity.oidc_users import MAX_NAME_CHARS, OidcUser
from hansa.deployment.oidc.settings import HUB_ROLES, NODE_ROLES, OidcSettings
from hansa.errors import NotAuthorized


def find_claim(claims: object, path: str) -> object:
    """Return the claim at a dotted path, or None. Names may contain dots themselves, as URLs and client IDs do.

    >>> find_claim({"resource_access": {"hub.example.org": {"roles": ["a"]}}}, "resource_access.hub.example.org.roles")
    ['a']
    """
    if not isinstance(claims, Mapping):
        return None
    if path in claims:
        return claims[path]

    nested = (find_claim(value, path[len(name) + 1 :]) for name, value in claims.items() if path.startswith(f"{name}."))
    return next((value for value in nested if value is not None), None)


def find_display_name(claims: Mapping[str, Any]) -> str:
    """Return the user's printable name; empty if the claims have none."""
    names = (claims.get(claim) for claim in ("name", "preferred_username", "email"))
    return printable(next((name.strip() for name in names if isinstance(name, str) and name.strip()), ""))[
        :MAX_NAME_CHARS
    ]


def authorize_user(settings: OidcSettings, id_token: Mapping[str, Any], userinfo: Mapping[str, Any]) -> OidcUser:
    """Return the user with the role that their groups give them.

    Args:
        settings: the roles and the required authentication.
        id_token: the verified claims of the ID token, which take precedence.
        userinfo: the UserInfo response for the same subject; empty if it was not requested.

    Raises:
        NotAuthorized: a required second factor was not used, or no group has a role.
    """
    subject = id_token["sub"]
    name = find_display_name(id_token) or find_display_name(userinfo) or printable(subject)[:MAX_NAME_CHARS]

    for claim, accepted in (("acr", settings.acr), ("amr", settings.amr)):
        stated = _list_strings(id_token.get(claim))
        if accepted and not set(accepted) & set(stated):
            raise NotAuthorized(
                f"this console requires a stronger login, such as a second factor: {claim} must be"
                f" {' or '.join(accepted)}, and the provider states {printable(', '.join(stated)) or 'none'}"
            )

    values = (find_claim(claims, settings.groups_claim) for claims in (id_token, userinfo))
    value = next((value for value in values if value is not None), None)
    groups = _list_strings(value)
    roles = [role for role in (*HUB_ROLES, *NODE_ROLES) if set(settings.roles.get(role, ())) & set(groups)]
    if not roles:
        found = f"your groups: {printable(', '.join(groups), 1000) or 'none'}"
        if value is None:
            found = f"the provider sent no claim {settings.groups_claim!r}; check [oidc] groups_claim and scopes"
        raise NotAuthorized(
            f"you are logged in at the provider as {name} (subject {printable(subject)}), but none of your groups has"
            f" a role at this console ({found})"
        )

    submitter = _find_submitter(settings, id_token if settings.submitter_claim in id_token else userinfo)
    if submitter and "submitter" in roles and "operator" not in roles:
        return OidcUser(settings.issuer, subject, name, "submitter", submitter)
    return OidcUser(settings.issuer, subject, name, roles[0])


def _find_submitter(settings: OidcSettings, claims: Mapping[str, Any]) -> str:
    value = claims.get(settings.submitter_claim)

    # Many providers let users enter any address. Amazon Cognito's UserInfo has the flag as a string.
    verified = settings.submitter_claim != "email" or claims.get("email_verified") in (True, "true")
    if verified and isinstance(value, str):
        return settings.submitters.get(value, "")
    return ""


def _list_strings(value: object) -> list[str]:
    """Return a claim's strings. Providers send a list, a lone string, or an object keyed by role."""
    return [item for item in (value if isinstance(value, list | dict) else [value]) if isinstance(item, str)]
