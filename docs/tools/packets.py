"""Generates the message tables of specs/wire-messages.md from the message classes; a test checks that they are current.

After changing a class, run ``python docs/tools/packets.py`` and review the diff.
"""

from __future__ import annotations

import inspect
import json
import re
import types
import typing
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Annotated, Any, Final, Literal, get_args, get_origin

import msgspec

from hansa.core.codes import Code
from hansa.core.message import Message
from hansa.core.patterns.progress import REPORTS
from hansa.core.protocol import VERDICT_CODES
from hansa.core.round_notes import NOTE_CODES
from hansa.deployment.hub.authorization import ALL, OWN, PERMISSIONS
from hansa.deployment.wire import api, events, fleet_releases, packets, reasons

PAGE: Final = Path(__file__).resolve().parents[2] / "specs" / "wire-messages.md"
SPECIFICATION: Final = PAGE.with_name("wire-protocol.md")
BEGIN: Final = "<!-- made by docs/tools/packets.py from here -->"
END: Final = "<!-- to here -->"

LISTS: Final[tuple[tuple[str, str, Sequence[type[Message]]], ...]] = (
    ("Link", "Either side of a Link stream sends these packets.", packets.LINK),
    ("Control, from the hub to a node", "The hub sends these as the bodies of parcels on the control lane.", packets.TO_NODE),
    ("Control, from a node to the hub", "A node sends these as the bodies of parcels on the control lane.", packets.TO_HUB),
    ("In a run, from a node to the hub",
     "A node sends this on a run's lane, as the body of a parcel that has a sender and no receiver.", packets.IN_RUN),
    ("Requests",
     "A client sends `fetch` to the method Fetch, `read-events` to Watch, and the others to Call. A `submit` with files, and `release-file`, go to Submit.",
     (*(kind for kind in api.REQUESTS if kind is not api.ReadEvents), api.ReadEvents, api.Fetch, fleet_releases.ReleaseFile)),
    ("Responses", "The hub responds to requests with these messages.", api.ANSWERS),
    ("Progress", "A program's progress reports are nested as frames inside `report` and `event`.", REPORTS),
)  # fmt: skip
"""Every message class except the protocols' own, in the order of the page."""

CODES: Final[tuple[tuple[str, Sequence[type[Code]]], ...]] = (
    ("answer, Participant", reasons.ANSWER_CODES),
    ("trouble", reasons.TROUBLE_CODES),
    ("problem", reasons.PROBLEM_CODES),
    ("progress, pooled-progress, assessed-progress", VERDICT_CODES),
    ("RoundNote", NOTE_CODES),
    ("event", events.EVENT_CODES),
)
"""Every code, with the messages whose ``detail`` or ``details`` hold it."""

_RIGHTS: Final = """\
The hub grants the rights in this table and denies everything else. It takes the caller's identity from its certificate, and the
owner of a resource from its own database. So that a caller cannot probe for other members' resources, a denial reads the same as
for a resource that does not exist. A node's owner approves runs at the node itself.

The right `represent` lets a console act for a member who is logged in. The console sends that member's certificate in the metadata
`hansa-member-bin`. It can then list, watch, fetch, stop, resume, invite, cancel or revoke with that member's rights, and the audit record
names both. For a single sign-on user, it sends `hansa-user-bin` instead. That is a JSON object with `issuer`, `subject`, `name`,
`role` and optionally `submitter`, which must agree with the hub's `[oidc]` settings."""
_NAMES: Final = {
    str: "text",
    bytes: "bytes",
    int: "int",
    float: "float",
    bool: "bool",
    type(None): "nil",
    msgspec.UnsetType: "absent",
}
_BOUNDED: Final = {
    packets.Count: "count", packets.Number: "number", packets.RunName: "run", packets.LaneName: "lane", packets.Name: "name",
    packets.Epoch: "epoch", packets.Known: "epoch or empty",
    packets.Tag: "tag", packets.Sentence: "sentence",
}  # fmt: skip
_ROLE: Final = re.compile(r":(?:class|func|mod):`~?([\w.]+)`")


def structs(kind: type[Any]) -> list[type[Any]]:
    """Return the structs that the fields of a class hold, inner ones too, in their order."""
    result: list[type[Any]] = []
    for hint in typing.get_type_hints(kind).values():
        for inner in _inner(hint):
            result += [inner, *structs(inner)]
    return result


def _inner(hint: Any) -> list[type[Any]]:
    if isinstance(hint, type) and issubclass(hint, msgspec.Struct):
        return [hint]
    return [inner for argument in get_args(hint) for inner in _inner(argument)]


def wire_type(hint: Any) -> str:
    """Return a type as the page names it.

    >>> wire_type(dict[str, tuple[str, ...]]), wire_type(packets.Count), wire_type(bytes | None)
    ('map of array of text', 'count', 'bytes or nil')
    """
    if hint in _BOUNDED:
        return _BOUNDED[hint]
    origin, arguments = get_origin(hint), get_args(hint)
    if origin is Annotated:
        return wire_type(arguments[0])
    if origin is Literal:
        return "one of " + ", ".join(f"`{json.dumps(value)}`" for value in arguments)
    if origin in (list, tuple):
        return f"array of {wire_type(arguments[0])}"
    if origin is dict:
        return f"map of {wire_type(arguments[1])}"
    if origin in (types.UnionType, typing.Union):
        return " or ".join(wire_type(argument) for argument in arguments)
    if isinstance(hint, type) and issubclass(hint, Message):
        return f"map of the fields of `{hint.tag}`"
    return _NAMES.get(hint) or str(hint.__name__)


def about(kind: type[Any]) -> str:
    """Return the first paragraph of a class's docstring."""
    return _plain(" ".join((inspect.getdoc(kind) or "").split("\n\n", maxsplit=1)[0].split()))


def meanings(kind: type[Any]) -> dict[str, str]:
    """Return each field's description from the ``Args`` section; fields listed together share one.

    A subclass inherits the descriptions of its parent's fields.
    """
    _, _, section = (inspect.getdoc(kind) or "").partition("Args:\n")
    parent = kind.__mro__[1]
    result = meanings(parent) if getattr(parent, "__struct_fields__", ()) else {}
    for match in re.finditer(r"^    (\w[\w, ]*): (.*(?:\n {5,}.*)*)", section, re.MULTILINE):
        result |= dict.fromkeys(match[1].split(", "), _plain(" ".join(match[2].split())))
    return result


def _plain(text: str) -> str:
    return _ROLE.sub(lambda role: f"`{role[1].rsplit('.', 1)[-1]}`", text).replace("``", "`").replace("|", "\\|")


def field_types(kind: type[Any]) -> dict[str, str]:
    """Return each field's type in wire order, with its default if the encoder omits a field that has the default."""
    hints = typing.get_type_hints(kind, include_extras=True)
    result = {}
    for field in msgspec.structs.fields(kind):
        result[field.name] = wire_type(hints[field.name])

        # Of the defaults that come from a factory, msgspec omits only those of list, dict and set.
        default = field.default_factory() if field.default_factory in (list, dict, set) else field.default
        if kind.__struct_config__.omit_defaults and default not in (msgspec.NODEFAULT, msgspec.UNSET):
            shown_default = "nil" if default is None else f"`{json.dumps(default)}`"
            result[field.name] += f", absent if {shown_default}"
    return result


def _title(kind: type[Any]) -> str:
    return f"`{kind.tag}`" if issubclass(kind, Message) else kind.__name__


def described(kind: type[Any], documented: Collection[type[Any]]) -> str:
    """Return a class's summary and a table of its fields in wire order.

    If the class only appends fields to a parent that is already ``documented``, one row stands for the parent's fields.
    """
    fields = list(field_types(kind).items())
    descriptions = meanings(kind)
    rows: list[tuple[list[str], str, str]] = []

    parent = kind.__mro__[1]
    inherited = list(field_types(parent).items()) if parent in documented else []
    if inherited and fields[: len(inherited)] == inherited:
        rows.append((["..."], "", f"all fields of {_title(parent)}"))
        fields = fields[len(inherited) :]

    # Neighbours share a row only if both their type and their description are the same.
    for name, field_type in fields:
        meaning = descriptions.get(name, "").removesuffix(".")
        if rows and rows[-1][1:] == (field_type, meaning):
            rows[-1][0].append(f"`{name}`")
        else:
            rows.append(([f"`{name}`"], field_type, meaning))

    title = _title(kind) if issubclass(kind, Message) else f"{kind.__name__}, a map."
    lines = [f"**{title}** {about(kind)}"]
    if rows:
        lines += ["", "| field | type | meaning |", "|---|---|---|"]
    lines += [f"| {', '.join(names)} | {field_type} | {meaning} |" for names, field_type, meaning in rows]
    return "\n".join(lines)


def table() -> str:
    """Return the sections that describe the messages, and the maps inside them."""
    parts: list[str] = []
    documented: set[type[Any]] = set()
    for title, introduction, kinds in LISTS:
        parts += [f"## {title}", introduction]
        for kind in kinds:
            for struct in (kind, *structs(kind)):
                if struct not in documented:
                    parts.append(described(struct, documented))
                    documented.add(struct)
    return "\n\n".join(parts)


def index() -> str:
    """Return a table of all tags, with their section and what the receiver learns."""
    rows = ["| tag | section | what the receiver learns |", "|---|---|---|"]
    for title, _, kinds in LISTS:
        rows += [f"| `{kind.tag}` | {title} | {kind.discloses} |" for kind in kinds]
    return "\n".join(rows)


def codes() -> str:
    """Return the table of all codes."""
    rows = ["| message | code | fields | meaning |", "|---|---|---|---|"]
    for place, kinds in CODES:
        for kind in kinds:
            hints = typing.get_type_hints(kind)
            fields = ", ".join(f"`{name}` ({wire_type(hints[name])})" for name in kind.__struct_fields__)
            rows.append(f"| {place} | `{kind.__struct_config__.tag}` | {fields} | {about(kind).removesuffix('.')} |")
    return "\n".join(rows)


def rights() -> str:
    """Return the table of the hub's permissions."""
    rows = ["| caller | resource | actions | whose resources |", "|---|---|---|---|"]
    for right in PERMISSIONS:
        whose = "all" if right.whose == ALL else "own" if right.whose == OWN else "of runs in which it takes part"
        rows.append(f"| {right.kind} | {right.thing} | {', '.join(right.verbs)} | {whose} |")
    return "\n".join(rows)


def with_table(text: str) -> str:
    """Return the page with its generated part brought up to date."""
    before, _, rest = text.partition(BEGIN)
    _, _, after = rest.partition(END)
    sections = (
        table(),
        "## Table of codes",
        codes(),
        "## Rights",
        _RIGHTS,
        rights(),
        "## What each message discloses",
        index(),
    )
    return f"{before}{BEGIN}\n\n" + "\n\n".join(sections) + f"\n\n{END}{after}"


if __name__ == "__main__":
    PAGE.write_text(with_table(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
