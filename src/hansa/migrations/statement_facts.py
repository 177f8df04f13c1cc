"""Derives the facts of a privacy statement that a release up to 0.6.0 stored, from the fixed phrases that stood for them.

The text here is frozen, and must not follow today's statements.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from hansa.core.message import ContentKind
from hansa.core.privacy.facts import Fact
from hansa.privacy.statement_fields import Disclosure, StatementFields

_EXPOSURE: Final = "In this run, "
_REMEDY: Final = "The remedy is "
_WITH_ANCESTORS: Final = ". That is for this run alone. With its ancestors: "
_NO_EFFECT: Final = "has no effect"
_NO_MODEL_UPDATE: Final = "has no effect on the extra tensors, and the parties send no model update"
_EXACT_METRICS: Final = "Clients report exact metrics and counts of their test rows, which no epsilon covers."
_OTHER_QUERY: Final = (
    "a query is not Hansa's own, so assume that the server's operator can read single people's records"
)
_SIZES: Final = re.compile(
    r"how many (ids|trees) [\w ]+(; the blinded ids are pseudorandom)?|the size of the intersection"
    r"|(a host's|a party's|the sender's) number of features(; (the [\w ]+ (is|are) masked|only the sender can decrypt [\w ]+))?"
    r"|the number of rows and features; the values are masked|only its size: the content is pseudorandom"
)
"""Disclosures that carry only counts."""
_CONTROL: Final = re.compile(
    r"nothing(:| but its round-trip time).*|(an|two) ephemeral public keys?|encrypted Shamir shares, .*cannot decrypt"
    r"|(a signature on |the clients' signatures on )?the survivor list|shares that together unmask the sum, but no individual vector"
    r"|the round's participants and their public keys|the list of dealers, and the encrypted shares for this client"
    r"|that (this party could not take part|the round goes on|the tree is complete|the training begins|a peer).*"
    r"|a public key for this run|punctured PRF keys, which are pseudorandom|a digest of the intersection, which the receiver already knows"
    r"|the step and attempt of the sender's checkpoints; blinded digests that reveal nothing else|masked shares"
)
"""Disclosures that carry only keys and signals."""
_OVERLAP: Final = re.compile(
    r"the positions of the intersection in a shuffled list; to the list's owner, the intersection itself"
    r"|which of the guest's ids the host has, and how many ids it has; the rest is pseudorandom"
    r"|to a host, how many ids the guest has; to the guest, which of its ids the host has"
)
"""The alternative PSI protocols' ways to disclose the intersection."""
_TEST_METRICS: Final = re.compile(r"one (party|peer)'s metrics .*test.*")
"""The disclosure of a party's test metrics."""


def add_facts[Statement: StatementFields](statement: Statement) -> Statement:
    """Return a statement of an earlier release with the fields that follow from its sentences."""
    leaks = _list_threats_after(statement, _EXPOSURE)
    own_guarantee, separator, _ = statement.guarantee.partition(_WITH_ANCESTORS)
    idle = [index for index, (_, effect) in enumerate(statement.protections) if effect.startswith(_NO_EFFECT)]

    return replace(
        statement,
        disclosures=tuple(map(_add_disclosure_facts, statement.disclosures)),
        facts=tuple(_read_facts(statement, leaks)),
        leaks=leaks,
        leak_remedy="".join(_list_threats_after(statement, _REMEDY)),
        two_site_leaks=tuple(leak for leak in leaks if leak.startswith("with only two sites in a sum")),
        idle_protections=tuple(idle),
        guarantee_alone=own_guarantee if separator else "",
    )


def _list_threats_after(statement: StatementFields, opening: str) -> tuple[str, ...]:
    return tuple(text.removeprefix(opening).removesuffix(".") for text in statement.threats if text.startswith(opening))


def _read_facts(statement: StatementFields, leaks: tuple[str, ...]) -> Iterator[Fact]:
    guarantee = statement.guarantee
    visibility = statement.visibility
    effects = [effect for _, effect in statement.protections]

    holds: dict[Fact, bool] = {
        "protects": not guarantee.startswith("none"),
        "denies_dp": "no differential privacy" in guarantee,
        "has_toy_keys": guarantee.startswith("none. With toy keys"),
        "shows_updates": "sees every update" in visibility,
        "hides_updates": visibility.startswith("no party sees a single update"),
        "senders_add_noise": "after its sender has added the noise" in visibility,
        "coalitions_differ": "the sums of two coalitions differ by one party's contribution" in visibility,
        "sends_extras": any(effect.startswith("each party sends the extra tensor") for effect in effects),
        "omits_model": _NO_MODEL_UPDATE in effects,
        "asks_for_exact_metrics": _EXACT_METRICS in statement.warnings,
        "has_plugin_query": _OTHER_QUERY in leaks,
    }
    return (fact for fact, is_true in holds.items() if is_true)


def _add_disclosure_facts(disclosure: Disclosure) -> Disclosure:
    peers = f"other {disclosure.receiver}s"
    roles = tuple(disclosure.receiver if sender == peers else sender for sender in disclosure.senders.split(" or "))
    return replace(disclosure, sender_roles=roles, content_kind=_read_content_kind(disclosure.discloses))


def _read_content_kind(text: str) -> ContentKind:
    patterns: dict[ContentKind, re.Pattern[str]] = {
        "sizes": _SIZES,
        "control": _CONTROL,
        "overlap": _OVERLAP,
        "test metrics": _TEST_METRICS,
    }
    return next((kind for kind, pattern in patterns.items() if pattern.fullmatch(text)), "data")
