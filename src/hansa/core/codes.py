"""Codes: the machine-readable form of a refusal, an event or a verdict.

A sentence for people may be reworded in any release, so no program can branch on it. A :class:`Code` holds the same
facts as typed fields, and renders the sentence from them. Messages and database rows carry both: the sentence, and the
code as JSON in a field named ``detail``, or ``details`` for the verdicts of a progress report. A reader that does not know
a code can therefore still show its sentence.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec


class Code(msgspec.Struct, frozen=True, tag_field="code"):
    """The base class of codes. A subclass names its code with ``tag=``, and renders its sentence in ``__str__``.

    Codes are stored, so a released code keeps its name and its fields. It may gain a field
    with a default, because readers ignore the fields that they do not know.
    """


class _Header(msgspec.Struct):
    code: str


def encode_code(code: Code | None) -> bytes:
    """Return a code as JSON, or no bytes for None."""
    if code is None:
        return b""
    return msgspec.json.encode(code)


def decode_code[C: Code](detail: bytes, kinds: Iterable[type[C]]) -> C | None:
    """Return the code in ``detail`` if it is one of ``kinds``, and otherwise None.

    This never raises: the code may come from a newer release, and a message must not be rejected because of it.

    >>> class Late(Code, frozen=True, tag="late"):
    ...     seconds: float
    >>> decode_code(b'{"code": "late", "seconds": 2.5, "added_later": true}', [Late])
    Late(seconds=2.5)
    >>> decode_code(b'{"code": "added-later"}', [Late]) is None
    True
    """
    if not detail:
        return None

    try:
        name = msgspec.json.decode(detail, type=_Header).code
        for kind in kinds:
            if kind.__struct_config__.tag == name:
                return msgspec.json.decode(detail, type=kind)
    except msgspec.MsgspecError, UnicodeError, RecursionError:
        return None
    return None
