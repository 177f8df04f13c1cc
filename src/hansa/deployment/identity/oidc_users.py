"""Users who logged in to a console by OpenID Connect. They have no certificate: their console vouches for them."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Annotated, Final, NamedTuple, TypeAlias, final

import msgspec

from hansa.core.escaping import printable
from hansa.deployment.identity.certificates import Certificate

MAX_SUBJECT_CHARS: Final = 255
"""The limit of OpenID Connect Core 1.0, section 2."""
MAX_NAME_CHARS: Final = 80


@final
class OidcUser(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A user whom an OpenID provider has authenticated.

    Args:
        issuer, subject: the ``iss`` and ``sub`` claims, which together identify the person.
        name: the display name. Users can often choose it, so no permission depends on it.
        role: the role that the user's groups map to.
        submitter: the member whose runs the user controls, if ``[oidc] submitters`` names one.
    """

    issuer: str
    subject: Annotated[str, msgspec.Meta(min_length=1, max_length=MAX_SUBJECT_CHARS)]
    name: Annotated[str, msgspec.Meta(max_length=MAX_NAME_CHARS)]
    role: str
    submitter: str = ""

    @property
    def hub_name(self) -> str:
        """The name that the hub authorizes. No member's name has a colon, so only an explicit mapping yields one."""
        return self.submitter or f"oidc:{self.subject}"

    @property
    def label(self) -> str:
        """The person as audit records name them. The name is quoted, so that it cannot imitate the rest.

        >>> OidcUser("https://id.example.org", "42", "Ada L.", "submitter", "ada").label
        'submitter "Ada L." (subject "42" at https://id.example.org, as ada)'
        """
        name = json.dumps(self.name, ensure_ascii=False)
        subject = json.dumps(self.subject, ensure_ascii=False)
        member = f", as {self.submitter}" if self.submitter else ""
        return printable(f"{self.role} {name} (subject {subject} at {self.issuer}{member})", 2000)


class DelegateIdentity(NamedTuple):
    """What the hub's permission table needs to know of a caller."""

    federation: str
    kind: str
    name: str


@final
@dataclass(frozen=True)
class Delegate:
    """A user for whom an operator's console calls the hub.

    Args:
        user: the user, as the console states.
        console: the certificate with which the console calls.
    """

    user: OidcUser
    console: Certificate

    @property
    def identity(self) -> DelegateIdentity:
        """The kind and name by which the hub authorizes the user."""
        return DelegateIdentity(self.console.identity.federation, self.user.role, self.user.hub_name)

    @property
    def not_after(self) -> float:
        """The POSIX time at which the console's certificate expires."""
        return self.console.not_after


Actor: TypeAlias = Certificate | Delegate
"""Whom the hub authorizes and audits a request as."""


def describe_actor(actor: Actor, *, with_kind: bool = True) -> str:
    """Return the ``by`` field of an audit record. ``with_kind=False`` names a member without its kind."""
    if isinstance(actor, Delegate):
        return actor.user.label
    if with_kind:
        return f"{actor.identity.kind} {actor.identity.name}"
    return actor.identity.name
