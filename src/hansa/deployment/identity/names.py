"""Party names, and the identities that certificates carry as URIs.

A name is a lower-case DNS label, so it needs no quoting in a file name, URI, log line or roster, and cannot contain
Unicode homoglyphs.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias, cast, final, get_args

from hansa.errors import IdentityError

Kind: TypeAlias = Literal["hub", "operator", "submitter", "node", "observer", "invited"]
"""The kinds of identity. ``invited`` is the holder of an invitation, which may only enrol, once."""
MemberKind: TypeAlias = Literal["operator", "submitter", "node", "observer"]
"""The kinds that join by an invitation."""

HUB: Final = "hub"
"""The name of every federation's hub."""
RESERVED: Final = frozenset({HUB, "observer", "owner"})
"""Names with a meaning of their own in every federation: its hub, the observer of a run, and a party's owner."""

_NAME: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", re.ASCII)
_SCHEME: Final = "hansa://"
_MEMBERS: Final = frozenset(get_args(MemberKind))


def party_name(text: str, what: str = "name") -> str:
    """Validate a party name and return it.

    Guarantees: the name has 1 to 63 of the ASCII characters a-z, 0-9 and '-', with no hyphen at either end, so it
    cannot be a path or an address, or contain Unicode homoglyphs.

    Args:
        text: a name that a user typed or a peer sent.
        what: what to call the name in the error message.

    Raises:
        IdentityError: the name is invalid or reserved.

    >>> party_name("hospital-a")
    'hospital-a'
    >>> party_name("../hub")
    Traceback (most recent call last):
    hansa.errors.IdentityError: the name '../hub' cannot be used: ...
    """
    if not isinstance(text, str) or _NAME.fullmatch(text) is None:
        raise IdentityError(
            f"the {what} {_escape(text)} cannot be used: it must be 1 to 63 of a-z, 0-9 and '-', with no '-' at either end"
        )
    if text in RESERVED:
        raise IdentityError(f"the {what} '{text}' cannot be used: it is reserved in every federation; choose another")
    return text


def member_kind(text: str) -> MemberKind:
    """Check that ``text`` is a kind of member, and return it.

    Raises:
        IdentityError: there is no such kind.
    """
    if text not in _MEMBERS:
        raise IdentityError(f"unknown member kind {_escape(text)}; the kinds are {', '.join(sorted(_MEMBERS))}")
    return cast(MemberKind, text)


@final
@dataclass(frozen=True)
class Identity:
    """An identity in a federation. Each identity has one URI, and each URI one identity.

    Args:
        federation: the name of the federation.
        kind: its kind.
        name: its name there; :data:`HUB` for the hub and no other.
        admits: for ``invited``, the kind that its holder will be; None otherwise.

    Raises:
        IdentityError: there can be no such identity.

    >>> Identity("hearts", "node", "hospital-a").uri
    'hansa://hearts/node/hospital-a'
    >>> Identity.from_uri("hansa://hearts/invited/node/hospital-a")
    Identity(federation='hearts', kind='invited', name='hospital-a', admits='node')
    """

    federation: str
    kind: Kind
    name: str
    admits: MemberKind | None = None

    def __post_init__(self) -> None:
        party_name(self.federation, "federation")
        if self.kind == "hub":
            if self.name != HUB:
                raise IdentityError(f"a hub is called '{HUB}', not {_escape(self.name)}")
        else:
            party_name(self.name)
            if self.kind != "invited":
                member_kind(self.kind)

        if self.kind == "invited":
            member_kind(self.admits or "")
        elif self.admits is not None:
            raise IdentityError(f"only an invitation admits a member; '{self.name}' is a {self.kind}")

    @property
    def uri(self) -> str:
        """The identity as a certificate carries it."""
        if self.admits is not None:
            return f"{_SCHEME}{self.federation}/{self.kind}/{self.admits}/{self.name}"
        return f"{_SCHEME}{self.federation}/{self.kind}/{self.name}"

    @staticmethod
    def from_uri(uri: str) -> Identity:
        """Read an identity from its URI.

        Raises:
            IdentityError: the URI does not name a valid identity.
        """
        if uri.startswith(_SCHEME):
            match uri.removeprefix(_SCHEME).split("/"):
                case [federation, kind, name]:
                    return Identity(federation, cast(Kind, kind), name)
                case [federation, "invited", admits, name]:
                    return Identity(federation, "invited", name, cast(MemberKind, admits))

        raise IdentityError(f"invalid identity URI {_escape(uri)}")

    def __str__(self) -> str:
        if self.admits is not None:
            return f"the invitation of {self.admits} '{self.name}' to federation '{self.federation}'"
        return f"{self.kind} '{self.name}' of federation '{self.federation}'"


def _escape(text: object) -> str:
    """Escape and truncate ``text`` for an error message, to prevent log injection."""
    if isinstance(text, str) and len(text) > 80:
        text = text[:77] + "..."
    return ascii(text)
