"""Writes a privacy statement for releases up to 0.6.0, which read only its sentences and reject a field that they do not know.

This module removes today's fields for the commands of those releases, and keeps them apart in ``status.json``. Those commands
still search for fixed phrases, so rewording one of today's statements can cost their review a detail. No decision of a node
depends on it. :mod:`.statement_facts` converts in the other direction.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from hansa.privacy.statement_record import Statement

_ADDED_FIELDS: Final = ("facts", "leaks", "leak_remedy", "two_site_leaks", "idle_protections", "guarantee_alone")
_ADDED_DISCLOSURE_FIELDS: Final = ("sender_roles", "content_kind")


def store_statement(statement: Statement) -> dict[str, Any]:
    """Return a statement's entries of ``status.json``. The added fields stand apart, where earlier releases ignore them."""
    former = msgspec.to_builtins(statement)
    if statement.facts is None:
        return {"statement": former}

    added = {name: former.pop(name) for name in _ADDED_FIELDS if name in former}
    added["disclosures"] = [
        {name: disclosure.pop(name) for name in _ADDED_DISCLOSURE_FIELDS} for disclosure in former["disclosures"]
    ]
    return {"statement": former, "statement_facts": added}


class _StoredFacts(msgspec.Struct):
    """The part of ``statement_facts`` whose shape must be checked before it is merged."""

    disclosures: list[dict[str, Any]]


def load_statement(status: Mapping[str, Any]) -> Statement | None:
    """Invert :func:`store_statement`; return None if the status has no statement.

    Raises:
        msgspec.ValidationError: the entries are malformed.
    """
    former: Statement | None = msgspec.convert(status.get("statement"), Statement | None)
    added = status.get("statement_facts")
    if former is None or added is None:
        return former

    added_disclosures = msgspec.convert(added, _StoredFacts).disclosures
    if len(added_disclosures) != len(former.disclosures):  # an earlier release has replaced the statement since
        return former

    fields = status["statement"]
    disclosures = [stored | more for stored, more in zip(fields["disclosures"], added_disclosures, strict=True)]
    return msgspec.convert({**fields, **added, "disclosures": disclosures}, Statement)
