"""Role-based access control for the hub: one permission table, deny by default.

A permission (:class:`Permission`) lets a kind of identity apply a verb to a type of object, given their relation: the object
belongs to the identity, to a run in which it is a party, to someone else, or to the federation. There are no groups,
inheritance or wildcards, and no permission depends on a quantity or on a claim in the request. Callers take the kind
and name from the verified certificate, and the object from the store.

An operator may perform every action that applies to another member's object. Actions taken *as* a member (submitting,
renewing a certificate, holding a node's link, redeeming an invitation) are allowed only in one's own name, even for
operators. An operator's console acts on behalf of its logged-in members, with their permissions (``api.DELEGABLE``).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal, NoReturn, get_args

from hansa.errors import NotAuthorized

Kind = Literal["operator", "submitter", "node", "observer", "invited"]
Verb = Literal[
    "see",
    "submit",
    "watch",
    "stop",
    "release",
    "resume",
    "forget",
    "approve",
    "fetch",
    "invite",
    "revoke",
    "enrol",
    "renew",
    "link",
    "record",
    "represent",
]
ResourceType = Literal["run", "model", "metrics", "logs", "member", "invitation", "audit", "link", "catalogue"]
Relation = Literal["own", "part", "other", "federation"]

KINDS: Final[tuple[Kind, ...]] = get_args(Kind)
VERBS: Final[tuple[Verb, ...]] = get_args(Verb)
RESOURCE_TYPES: Final[tuple[ResourceType, ...]] = get_args(ResourceType)
RELATIONS: Final[tuple[Relation, ...]] = get_args(Relation)


@dataclass(frozen=True)
class Resource:
    """A resource on the hub, with its owner.

    Args:
        thing: the resource type. A run's model, metrics (including its report) and logs inherit the run's owner and
            parties.
        owner: the owner's kind and name: the submitter of a run, the member itself for a member or a link, and
            ``("invited", name)`` for an invitation's holder. None for federation-wide resources: the member list, the
            invitations and the hub's audit log.
        parties: names of the participating nodes, if the resource is a run or belongs to one.
    """

    thing: str
    owner: tuple[str, str] | None = None
    parties: frozenset[str] = frozenset()

    def __post_init__(self) -> None:
        # In a string, "in" would also find parts of names.
        if not isinstance(self.parties, frozenset):
            raise TypeError(f"parties must be a frozenset of names, got {type(self.parties).__name__}")


@dataclass(frozen=True)
class Permission:
    """A row of the permission table: ``kind`` may apply ``verbs`` to a ``thing`` in one of the relations ``whose``."""

    kind: Kind
    thing: ResourceType
    verbs: tuple[Verb, ...]
    whose: tuple[Relation, ...]


OWN: Final[tuple[Relation, ...]] = ("own",)
PART: Final[tuple[Relation, ...]] = ("part",)
ALL: Final[tuple[Relation, ...]] = RELATIONS

PERMISSIONS: Final[tuple[Permission, ...]] = (
    Permission("operator", "run", ("submit",), OWN),
    Permission("operator", "run", ("see", "watch", "stop", "release", "resume", "forget", "approve"), ALL),
    Permission("operator", "model", ("fetch",), ALL),
    Permission("operator", "metrics", ("see", "watch", "fetch"), ALL),
    Permission("operator", "logs", ("see",), ALL),
    Permission("operator", "member", ("renew",), OWN),
    Permission("operator", "member", ("see", "revoke", "represent"), ALL),
    Permission("operator", "invitation", ("see", "invite", "revoke"), ALL),
    Permission("operator", "audit", ("see", "record"), ALL),
    Permission("operator", "link", ("see",), ALL),
    Permission("operator", "catalogue", ("see",), ALL),
    Permission("submitter", "run", ("submit", "see", "watch", "stop", "resume", "forget"), OWN),
    Permission("submitter", "model", ("fetch",), OWN),
    Permission("submitter", "metrics", ("see", "watch", "fetch"), OWN),
    Permission("submitter", "logs", ("see",), OWN),
    Permission("submitter", "catalogue", ("see",), ALL),
    Permission("submitter", "member", ("renew",), OWN),
    Permission("observer", "run", ("see", "watch"), ALL),
    Permission("observer", "metrics", ("see", "watch", "fetch"), ALL),
    Permission("observer", "member", ("renew",), OWN),
    Permission("node", "run", ("see", "approve"), PART),
    Permission("node", "model", ("fetch",), PART),
    Permission("node", "metrics", ("see", "fetch"), PART),
    Permission("node", "member", ("renew",), OWN),
    Permission("node", "link", ("link",), OWN),
    Permission("node", "catalogue", ("see",), OWN),
    Permission("invited", "invitation", ("enrol",), OWN),
)
"""The permission table."""

_ALLOWED: Final = frozenset(
    (permission.kind, relation, verb, permission.thing)
    for permission in PERMISSIONS
    for verb in permission.verbs
    for relation in permission.whose
)


def get_relation(kind: str, name: str, on: Resource) -> Relation:
    """Return an identity's relation to an object. Names are scoped by kind: a node never matches a submitter's name.

    >>> get_relation("submitter", "ada", Resource("run", ("submitter", "ada")))
    'own'
    >>> get_relation("node", "ada", Resource("run", ("submitter", "ada"), frozenset({"lund"})))
    'other'
    """
    if on.owner is None:
        return "federation"
    if on.owner == (kind, name):
        return "own"
    return "part" if kind == "node" and name in on.parties else "other"


def allow(kind: str, name: str, verb: str, on: Resource) -> None:
    """Check that an identity may apply ``verb`` to ``on``.

    If the requested object does not exist, call :func:`refuse` instead, which raises the same error message.

    Args:
        kind, name: the caller's identity, from its certificate.
        verb: the requested action.
        on: the object, from the store.

    Raises:
        NotAuthorized: permission is denied. The message reveals nothing about the object.

    >>> allow("submitter", "ada", "stop", Resource("run", ("submitter", "ada")))
    >>> allow("submitter", "ada", "stop", Resource("run", ("submitter", "bob")))
    Traceback (most recent call last):
    hansa.errors.NotAuthorized: this run does not exist, or submitter 'ada' may not stop it
    """
    well_formed = all(isinstance(text, str) and text for text in (kind, name, verb, on.thing))
    if not well_formed or (kind, get_relation(kind, name, on), verb, on.thing) not in _ALLOWED:
        refuse(kind, name, verb, on.thing)


def may(kind: str, name: str, verb: str, on: Resource) -> bool:
    """Return whether :func:`allow` would succeed. Listings use this to omit what the caller may not see."""
    try:
        allow(kind, name, verb, on)
    except NotAuthorized:
        return False
    return True


def refuse(kind: str, name: str, verb: str, thing: str) -> NoReturn:
    """Deny access to a missing or forbidden object, so that the caller cannot distinguish the two cases.

    Raises:
        NotAuthorized: always. The message depends only on the request and the caller's identity.

    >>> refuse("observer", "olga", "submit", "run")
    Traceback (most recent call last):
    hansa.errors.NotAuthorized: observer 'olga' may not submit runs
    >>> refuse("observer", "olga", "fetch", "model")
    Traceback (most recent call last):
    hansa.errors.NotAuthorized: this run does not exist, or observer 'olga' may not fetch its model
    """
    recognized = verb in VERBS and thing in RESOURCE_TYPES and kind in KINDS
    if not recognized or not isinstance(name, str):
        raise NotAuthorized("this object does not exist, or this identity may not do that to it")

    caller = f"{kind} {name!a}"
    phrase = _OBJECTLESS_ACTIONS.get((verb, thing))
    if phrase is not None:
        raise NotAuthorized(f"{caller} may not {phrase}")

    if thing in _RUN_RESOURCES:
        raise NotAuthorized(f"this run does not exist, or {caller} may not {verb} its {thing}")

    command = "delete" if verb == "forget" else verb
    raise NotAuthorized(f"this {thing} does not exist, or {caller} may not {command} it")


_RUN_RESOURCES: Final = ("model", "metrics", "logs")
_OBJECTLESS_ACTIONS: Final[dict[tuple[str, str], str]] = {
    ("submit", "run"): "submit runs",
    ("invite", "invitation"): "invite members",
    ("revoke", "invitation"): "cancel invitations",
    ("revoke", "member"): "revoke members",
    ("see", "member"): "see the members",
    ("see", "catalogue"): "list the nodes and their data",
    ("represent", "member"): "do this on behalf of another member",
    ("see", "audit"): "see the hub's audit log",
    ("record", "audit"): "record a backup in the hub's audit log",
    ("link", "link"): "take part as a node",
    ("enrol", "invitation"): "enrol without an invitation",
    ("renew", "member"): "renew its certificate; ask the operator for a new invitation",
}
"""Actions on the caller itself or on the federation, whose denial message mentions no object."""
