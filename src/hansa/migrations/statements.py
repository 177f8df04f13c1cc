"""The privacy statements that earlier releases stored in run folders and in the descriptions of a home's runs.

There were three generations of the format, and each only added fields to the one before:

1. **Prose** (0.2.0). Even the epsilon is only a part of the sentence in ``guarantee``.
2. **Claims** (up to 0.6.0). The DP guarantees and the run's ancestors are records. Anything else that code needs to know, such
   as whether the server sees single updates, is still a fixed phrase in a sentence.
3. **Facts** (since 0.7.0). Whatever code decides on has a field. ``facts`` is None exactly in the first two generations.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from hansa.migrations.claims import parse_claims, upgrade_claim
from hansa.migrations.statement_facts import add_facts
from hansa.privacy.statement_record import Statement


class _StoredFacts(msgspec.Struct):
    """The part of ``statement_facts`` whose shape must be checked before it is merged."""

    disclosures: list[dict[str, Any]]


def upgrade_statement(statement: Statement) -> Statement:
    """Return a stored statement with all of today's fields."""
    if statement.facts is not None:
        return statement

    statement = add_facts(statement)

    # Only 0.2.0 kept its claims in prose, and it stored neither of these fields.
    claims = statement.dp
    if not claims and not statement.fingerprints:
        claims = parse_claims(statement.own_guarantee)

    ancestors = []
    for ancestor in statement.ancestors:
        own_claims = None if ancestor.claims is None else tuple(map(upgrade_claim, ancestor.claims))
        ancestors.append(replace(ancestor, claims=own_claims))

    return replace(statement, dp=tuple(map(upgrade_claim, claims)), ancestors=tuple(ancestors))


def read_statement(status: Mapping[str, Any]) -> Statement | None:
    """Return the statement in the content of a ``status.json``; None if it has none.

    Raises:
        msgspec.ValidationError: the entries are malformed.
    """
    statement: Statement | None = msgspec.convert(status.get("statement"), Statement | None)
    if statement is None:
        return None

    # 0.7.0 and 0.8.0 kept the fields of the third generation apart, where the releases before them did not look.
    added = status.get("statement_facts")
    if added is not None and statement.facts is None:
        added_disclosures = msgspec.convert(added, _StoredFacts).disclosures
        fields = status["statement"]
        if len(added_disclosures) == len(statement.disclosures):  # otherwise one of those has replaced the statement
            disclosures = [stored | more for stored, more in zip(fields["disclosures"], added_disclosures, strict=True)]
            statement = msgspec.convert({**fields, **added, "disclosures": disclosures}, Statement)

    return upgrade_statement(statement)
