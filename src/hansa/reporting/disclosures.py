"""The report's section on data flows: what each role received or can receive, and the privacy guarantee.

A *disclosure* is one message class of the protocol, with its sending role, its receiving role and what the receiver
learns. The report must not claim that a message was, or was not, sent unless the run's counts show it. Whether a run
started and whether a message was sent therefore have three values: True, False, and None for unknown.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final

from markupsafe import Markup

from hansa.artifacts import emulation_labels
from hansa.artifacts.saved_run import SavedRun
from hansa.core.plurals import format_count
from hansa.core.protocol import OBSERVER
from hansa.presentation.html_blocks import EMPTY, key_value_table, paragraph, paragraphs
from hansa.presentation.plain_words import PlainWords
from hansa.presentation.templating import render
from hansa.privacy.statement import Disclosure, Statement
from hansa.reporting import facts
from hansa.reporting.units import size

_HUB: Final = "hub"
_MAX_MACHINES: Final = 6
_MAX_LARGEST: Final = 4


def render_disclosures(run: SavedRun) -> Markup:
    """Render the protocol's declared disclosures, in the past tense only for messages that were counted."""
    statement = run.statement
    if statement is None:
        return EMPTY

    started = facts.has_started(run)
    ended = facts.get_status(run) in facts.ENDED
    if started is False and ended:
        return paragraph("The run never started, so no party sent a message.")

    sent = [disclosure for disclosure in statement.disclosures if _was_sent(run, disclosure)]
    possible = [disclosure for disclosure in statement.disclosures if _was_sent(run, disclosure) is None]
    lead, possible_verb = _introduce(run, any_sent=bool(sent), any_possible=bool(possible))

    cards = _list_cards(run, sent, "received") + _list_cards(run, possible, possible_verb)

    # An analysis's report goes to co-authors.
    reword: Callable[[str], str] = str
    if facts.get_kind(run).output == "answer":
        reword = PlainWords(facts.get_min_rows(run)).replace_settings

    guarantee = _render_guarantee(statement, "Guarantee" if started else "Planned guarantee", reword)
    flows = render(
        "report/disclosures.html",
        lead=lead,
        cards=cards,
        effects=facts.list_stage_effects(run),
        threats=paragraphs(statement.threat_models),
    )
    return paragraph(statement.caveat) + guarantee + flows


def list_largest(run: SavedRun) -> list[str]:
    """Describe the message classes with the largest traffic, each in a clause that names its receiver."""
    declared = () if run.statement is None else run.statement.disclosures
    sent = [item for item in declared if item.receiver != OBSERVER and _was_sent(run, item)]
    sent.sort(key=lambda item: -run.get_traffic(item.message).get("bytes", 0))

    clauses = [
        f"{'each' if item.several else 'the'} {name_role(run, item.receiver)} got {item.discloses}" for item in sent
    ]
    return list(dict.fromkeys(clauses))[:_MAX_LARGEST]


def _introduce(run: SavedRun, any_sent: bool, any_possible: bool) -> tuple[str, str]:
    """Return the section's lead, and the verb for the messages that are possible but not known to have been sent."""
    if run.secure_sum_emulation:
        lead = f"Secure aggregation was {emulation_labels.SUMMARY}. With the real protocol, only these messages leave a party."
        return lead, "would receive"
    if facts.has_started(run) is False:
        return "Nothing has been sent. If the run starts, only these messages can leave a party.", "would receive"
    if facts.get_status(run) not in facts.ENDED:
        return "Only these messages can leave a party. They are counted when the run ends.", "can receive"
    if any_possible:
        reason = "nodes can exchange messages directly, or sealed" if run.traffic else "the run has no message counts"
        return f"Only these messages could leave a party. Not all are counted: {reason}.", "may have received"

    lead = "Only these messages left a party." if any_sent else "No party sent a message."
    return lead, ""


def _was_sent(run: SavedRun, disclosure: Disclosure) -> bool | None:
    """Return whether a message of this class was sent; None if the run cannot tell, or not yet."""
    if facts.get_status(run) not in facts.ENDED or run.secure_sum_emulation:
        return None
    if disclosure.receiver == OBSERVER:
        return bool(run.records)
    if run.get_traffic(disclosure.message).get("messages"):
        return True
    if not run.traffic:
        return None

    # A hub knows the class of only those messages that one of its own programs sends or receives.
    at_hub = any(_list_machines(run, role) == [_HUB] for role in (disclosure.receiver, disclosure.senders))
    return False if run.virtual or at_hub else None


def _list_machines(run: SavedRun, role: str) -> list[str]:
    """Return the machines of a role's parties, without those of parties that a started run left out."""
    parties = [party for party, party_role in facts.get_placement(run, "roles").items() if party_role == role]
    if facts.has_started(run):
        absence_reasons = run.table("members")
        parties = [party for party in parties if not absence_reasons.get(party)]

    hosts = facts.get_placement(run, "hosts")
    return list(dict.fromkeys(hosts.get(party, party) for party in parties))


def name_role(run: SavedRun, role: str) -> str:
    """Return a role's name with its machines, if they are few."""
    machines = _list_machines(run, role)
    if 0 < len(machines) <= _MAX_MACHINES:
        return f"{role} ({', '.join(machines)})"
    return role


def _list_cards(run: SavedRun, disclosures: Sequence[Disclosure], verb: str) -> list[tuple[str, list[tuple[str, str]]]]:
    """Return a card for each receiving role: the heading "The ROLE ``verb``", and what it learns from whom."""
    n_receivers = Counter(disclosure.message for disclosure in disclosures)
    cards = []
    for receiver in dict.fromkeys(disclosure.receiver for disclosure in disclosures):
        received = [disclosure for disclosure in disclosures if disclosure.receiver == receiver]
        name = name_role(run, receiver)
        if receiver == OBSERVER:
            owner = run.table("settings").get("owner")
            name = f"run's owner ({owner})" if owner else "run's owner"
        elif received[0].several:
            # The role is named in the plural, since the counts do not show that each of its parties got every message.
            machines = name.removeprefix(receiver)
            name = f"{receiver}s{machines}"

        items = [
            (item.discloses, _describe_source(run, item, shared=n_receivers[item.message] > 1)) for item in received
        ]
        cards.append((f"The {name} {verb}", list(dict.fromkeys(items))))

    return cards


def _describe_source(run: SavedRun, disclosure: Disclosure, shared: bool) -> str:
    """Return a message's senders and volume; ``shared`` is whether other roles receive it too, and share its counts."""
    volume = ""
    sent = run.get_traffic(disclosure.message)
    if sent and not run.secure_sum_emulation:
        bytes_sent = size(sent["bytes"]).replace(" ", "\N{NO-BREAK SPACE}")
        volume = f": {format_count(sent['messages'], 'message')}, {bytes_sent}"
        if shared:
            volume += " to all roles"

    machines = _list_machines(run, disclosure.senders)
    senders = f"{disclosure.senders} ({machines[0]})" if len(machines) == 1 else disclosure.senders

    return senders + volume


def _render_guarantee(statement: Statement, label: str, reword: Callable[[str], str] = str) -> Markup:
    """Render the guarantee: as a table of its DP claims, or else as a sentence with its warnings."""
    rating = statement.rating
    rows = [(name.strip(), reword(value)) for name, value in statement.rows()] if statement.dp else []
    return render(
        "report/guarantee.html",
        label=label,
        tone="good" if rating.is_strong else "open",
        claims=key_value_table(rows),
        sentences=map(reword, [f"{statement.guarantee}.", *rating.warnings, *statement.warnings]),
    )
