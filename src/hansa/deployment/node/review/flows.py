"""What leaves this node and who sees it, from the protocol's declared messages and the run's placement."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final

from hansa.core.initial_model import SCHEME
from hansa.core.protocol import OBSERVER
from hansa.deployment.identity.names import HUB
from hansa.deployment.node.review.model import Item, Section, as_sentence, join_words, name_machines
from hansa.deployment.node.run_facts import RunFacts
from hansa.privacy.statement import Disclosure, Statement

_SIZES: Final = re.compile(
    r"how many (ids|trees) [\w ]+(; the blinded ids are pseudorandom)?|the size of the intersection"
    r"|(a host's|a party's|the sender's) number of features(; (the [\w ]+ (is|are) masked|only the sender can decrypt [\w ]+))?"
    r"|the number of rows and features; the values are masked|only its size: the content is pseudorandom"
)
_MECHANICS: Final = re.compile(
    r"nothing(:| but its round-trip time).*|(an|two) ephemeral public keys?|encrypted Shamir shares, .*cannot decrypt"
    r"|(a signature on |the clients' signatures on )?the survivor list|shares that together unmask the sum, but no individual vector"
    r"|the round's participants and their public keys|the list of dealers, and the encrypted shares for this client"
    r"|that (this party could not take part|the round goes on|the tree is complete|the training begins|a peer).*"
    r"|punctured PRF keys, which are pseudorandom|a digest of the intersection, which the receiver already knows"
    r"|the step and attempt of the sender's checkpoints; blinded digests that reveal nothing else|masked shares"
)
"""Disclosures that carry only counts, and those that carry only keys and signals. Any other text is shown prominently."""
_OVERLAP: Final = re.compile(
    r"the positions of the intersection in a shuffled list; to the list's owner, the intersection itself"
    r"|which of the guest's ids the host has, and how many ids it has; the rest is pseudorandom"
    r"|to a host, how many ids the guest has; to the guest, which of its ids the host has"
)
"""The alternative PSI protocols' ways to disclose the intersection."""
_TEST_METRICS: Final = re.compile(r"one (party|peer)'s metrics and counts on its own test examples.*")
_REPORT: Final = "a report on each round: metrics, also those of single sites, who took part, and a hash of the model"


def list_senders(disclosure: Disclosure) -> set[str]:
    """Return the roles that send a message.

    >>> sorted(list_senders(Disclosure("host", "guest or other hosts", "Blinded", "", 0)))
    ['guest', 'host']
    """
    own = f"other {disclosure.receiver}s"
    return {disclosure.receiver if sender == own else sender for sender in disclosure.senders.split(" or ")}


def list_outgoing(statement: Statement, facts: RunFacts) -> list[Disclosure]:
    """Return the message classes that a party on this node can send to another machine."""
    here = {role for role, placed in facts.roles.items() if placed.here}
    return [
        disclosure
        for disclosure in _list_possible(statement, facts)
        if list_senders(disclosure) & here
        and (disclosure.receiver == OBSERVER or _is_elsewhere(disclosure.receiver, facts))
    ]


def describe_outflow(statement: Statement, facts: RunFacts) -> Section:
    """Describe what can leave this node, by receiver."""
    outgoing = list_outgoing(statement, facts)
    items = list[Item]()
    for role in dict.fromkeys(disclosure.receiver for disclosure in outgoing):
        if role == OBSERVER:
            items.append(Item("To the hub, for the submitter", points=(_REPORT,)))
        else:
            label = f"To {name_machines(facts.roles[role])} ({role})"
            items += _group(label, (each.discloses for each in outgoing if each.receiver == role))

    # An effect's further sentences concern rounding and weighting, not privacy.
    effects = [
        effect.partition(". ")[0] for _, effect in statement.protections if not effect.startswith("has no effect")
    ]
    if facts.data is not None and effects:
        items.append(Item("The aggregation", points=tuple(effects)))

    answer = "this site's answer" + (", with its numbers of features and classes" if facts.data else "")
    items.append(Item("To the hub, in any run", as_sentence(f"{answer}, and error messages"), is_detail=True))
    lead = f"{_summarize_contribution(statement, facts)} Hansa sends at most the messages below, and logs each.".strip()
    if facts.programs or facts.bundle or any(not reference.startswith(SCHEME) for reference in facts.code):
        text = "The plan runs code that is not Hansa's. That code decides what an update contains, and can open its own connections unless it is sandboxed."
        items.insert(0, Item("Other code", text, tone="open"))

    return Section("leaves", "What leaves this site", lead, tuple(items))


def _summarize_contribution(statement: Statement, facts: RunFacts) -> str:
    """Say in one sentence what this node contributes to an aggregate on another machine; empty if it does not."""
    server = facts.roles.get("server")
    if facts.data is None or server is None or server.here:
        return ""

    what = "Statistics of this site's rows" if facts.is_query or not statement.model else "This site's model updates"
    if statement.visibility.startswith("no party sees a single update"):
        return f"{what}, protected by secure aggregation."

    if "sees every update" in statement.visibility:
        noised = "after its sender has added the noise" in statement.visibility
        return f"{what}, {'with noise added here' if noised else 'readable by their receiver'}."
    return ""


def describe_audience(statement: Statement, facts: RunFacts, submitter: str) -> Section:
    """Describe who receives this node's messages, who receives something derived from them, and who gets the result."""
    outgoing = list_outgoing(statement, facts)
    direct = {disclosure.receiver for disclosure in outgoing} - {OBSERVER}
    items = []
    for role, placed in sorted(facts.roles.items(), key=lambda pair: pair[0] not in direct):
        if not _is_elsewhere(role, facts):
            continue

        relayed = [
            each.discloses
            for each in _list_possible(statement, facts)
            if each.receiver == role
            and each not in outgoing
            and list_senders(each) - {role}
            and _is_prominent(each.discloses)
            and any(_is_elsewhere(sender, facts) for sender in list_senders(each) & direct)
        ]
        text = "The messages above, from this site." if role in direct else "No message from this site."
        text += " From other parties, and possibly derived from this site's data:" if relayed else ""
        machines = "The hub" if placed.machines == (HUB,) else name_machines(placed)
        items.append(Item(f"{machines} ({role})", text, tuple(dict.fromkeys(relayed))))

    receivers = [name_machines(facts.roles[role]) for role in facts.roles if role in direct]
    if any(facts.roles[role].machines != (HUB,) for role in direct):
        text = "Messages to other sites are encrypted end to end. The hub may relay them, and sees their size and time."
        items.append(Item("The hub as a relay", text))

    results = tuple(_locate_results(facts, submitter))
    if results:
        items.append(Item("The result", points=results))

    readers = f"{submitter}, the federation's operators and observers, and the sites that take part"
    items.append(Item("Metrics and report", f"Stored on the hub, for {readers}."))
    here = {role for role, placed in facts.roles.items() if placed.here}
    incoming = [each.discloses for each in _list_possible(statement, facts) if each.receiver in here]
    items.append(Item("This site receives", points=tuple(dict.fromkeys(incoming)), is_detail=True))
    reports = ", and report to the hub" * any(disclosure.receiver == OBSERVER for disclosure in outgoing)
    lead = f"This site can send to {join_words(receivers) or 'no other party'}{reports}."

    return Section("audience", "Who sees it", lead, tuple(items))


def _locate_results(facts: RunFacts, submitter: str) -> Iterator[str]:
    """Yield where each role's result ends up. The hub's access rights decide who can fetch one that it stores."""
    for role, placed in facts.roles.items():
        if placed.holds and placed.machines == (HUB,):
            readers = [submitter, "the federation's operators"]
            readers += ["the sites that take part"] if placed.holds in ("model", "answer") else []
            yield f"the hub stores the {placed.holds}; {join_words(readers)} can fetch it"
        elif placed.holds:
            places = ", ".join(filter(None, ("this site" * placed.here, name_machines(placed))))
            yield f"the {role}'s {placed.holds} stays with its owner: {places}"


def _list_possible(statement: Statement, facts: RunFacts) -> list[Disclosure]:
    return [
        each for each in statement.disclosures if facts.reports_metrics or not _TEST_METRICS.fullmatch(each.discloses)
    ]


def _is_elsewhere(role: str, facts: RunFacts) -> bool:
    placed = facts.roles.get(role)
    return placed is not None and bool(placed.machines or placed.unnamed)


def _is_prominent(disclosure: str) -> bool:
    return not any(pattern.fullmatch(disclosure) for pattern in (_SIZES, _MECHANICS, _OVERLAP))


def _group(label: str, disclosures: Iterable[str]) -> list[Item]:
    """List what a receiver learns about the data, sum up the other messages briefly, and keep those as a detail."""
    texts = list(dict.fromkeys(disclosures))
    minor = [text for text in texts if not _is_prominent(text)]
    kinds = ["counts of rows, IDs or columns"] if any(map(_SIZES.fullmatch, minor)) else []
    kinds += ["keys and control signals"] if any(map(_MECHANICS.fullmatch, minor)) else []
    summary = ["which records (IDs) the sites have in common"] if any(map(_OVERLAP.fullmatch, minor)) else []
    summary += [f"protocol messages with {', '.join(kinds)}"] if kinds else []
    items = [Item(label, points=(*filter(_is_prominent, texts), *summary))]
    if minor:
        return [*items, Item(f"{label}: protocol messages", points=tuple(minor), is_detail=True)]

    return items
