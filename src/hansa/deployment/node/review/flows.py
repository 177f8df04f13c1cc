"""What leaves this node and who sees it, from the protocol's declared messages and the run's placement.

This builds two sections of the review that an owner reads before approving a run: :func:`describe_outflow` and
:func:`describe_audience`. Their inputs are the plan's privacy ``Statement``, which has a ``Disclosure`` for each message
class and receiving role, and the ``RunFacts``, which say on which machines each role runs.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from hansa.config.checkpoints.names import is_pinned
from hansa.core.initial_model import SCHEME
from hansa.core.protocol import OBSERVER
from hansa.deployment.guard.run_facts import RunFacts
from hansa.deployment.identity.names import HUB
from hansa.deployment.node.review.disclosure_texts import is_prominent, summarize_disclosures
from hansa.deployment.node.review.model import Item, Section, as_sentence, escape, join_words, name_machines
from hansa.privacy.query_text import format_driver_queries
from hansa.privacy.statement import Disclosure, Statement

_REPORT: Final = (
    "a report on each round: the metrics (including those of individual sites), who took part, and a hash of the model"
)
_WEIGHTS_REVEAL: Final = (
    "That sum is weighted by examples, so the server learns their total number, and this site's own if it misses a round."
    " The larger this site's share, the closer the sum is to its own update."
)
_PROPOSED_SPLITS_TAG: Final = "hansa.proposed-splits/1"
_OTHER_CODE: Final = (
    "The plan runs code that is not Hansa's. That code decides what an update contains, and can open its own "
    "connections unless it is sandboxed."
)
_SUBMITTED_CODE: Final = (
    "The code decides what its updates and metrics contain, and can put rows into them, so read it before you approve."
)
_TO_DEVICES: Final = (
    "Each round's public task, and the model if the run has one. The audit log does not list these downloads."
)


def list_senders(disclosure: Disclosure) -> set[str]:
    """Return the roles that send one of a statement's disclosures."""
    return set(disclosure.sender_roles or ())


def list_outgoing(statement: Statement, facts: RunFacts) -> list[Disclosure]:
    """Return the message classes that a party on this node can send to another machine."""
    local_roles = _list_local_roles(facts)
    outgoing = []
    for disclosure in _list_run_disclosures(statement, facts):
        leaves_node = disclosure.receiver == OBSERVER or _is_elsewhere(disclosure.receiver, facts)
        if leaves_node and list_senders(disclosure) & local_roles:
            outgoing.append(disclosure)
    return outgoing


def describe_outflow(statement: Statement, facts: RunFacts) -> Section:
    """Describe what can leave this node, by receiver."""
    items: list[Item] = []
    imports_code = any(not reference.startswith(SCHEME) and not is_pinned(reference) for reference in facts.code)
    if facts.risks.confinement:
        items.append(Item("Submitted code", f"{facts.risks.confinement} {_SUBMITTED_CODE}", tone="open"))
    elif facts.programs or facts.bundle or imports_code:
        items.append(Item("Other code", _OTHER_CODE, tone="open"))

    by_receiver: dict[str, list[Disclosure]] = {}
    for disclosure in list_outgoing(statement, facts):
        by_receiver.setdefault(disclosure.receiver, []).append(disclosure)
    for role, disclosures in by_receiver.items():
        if role == OBSERVER:
            items.append(Item("To the hub, for the submitter", points=(_REPORT,)))
        else:
            items += summarize_disclosures(f"To {name_machines(facts.roles[role])} ({role})", disclosures)

    if _serves_devices(facts):
        items.append(Item("To devices, over HTTP", _TO_DEVICES))

    effects = _list_effects(statement)
    if facts.data is not None and effects:
        items.append(Item("The aggregation", points=effects))

    answer = "This site's answer"
    if facts.data:
        answer += ", with its numbers of features and classes"
    items.append(Item("To the hub, in any run", f"{answer}, and error messages.", is_detail=True))

    lead = f"{_summarize_contribution(statement, facts)} Hansa sends at most the messages below, and logs each.".strip()
    return Section("leaves", "What leaves this site", lead, tuple(items))


def summarize_outflow(statement: Statement, facts: RunFacts, submitter: str) -> Section:
    """Sum up what leaves this node, who receives it, and who gets the result."""
    outgoing = list_outgoing(statement, facts)
    contribution = _summarize_contribution(statement, facts)
    receivers = _summarize_receivers({disclosure.receiver for disclosure in outgoing}, facts)

    # One sentence sums up a contribution to an aggregate. Without it, only the messages themselves tell what leaves.
    items = []
    if outgoing and not contribution:
        listed = [replace(each, discloses=_REPORT) if each.receiver == OBSERVER else each for each in outgoing]
        messages, *_ = summarize_disclosures("Messages", listed)
        items.append(messages)

    if facts.data is not None and facts.data.shared and not facts.data.problem:
        items.append(Item("Names shared", "; ".join(map(escape, facts.data.shared))))

    results = list(_locate_results(facts, submitter))
    if facts.requires_release:
        results.append("it is held back until you release it")
    if results:
        items.append(Item("The result", " ".join(map(as_sentence, results))))

    return Section("leaves", "What leaves this site", f"{contribution} {receivers}".strip(), tuple(items))


def _serves_devices(facts: RunFacts) -> bool:
    return bool(facts.population) and "gateway" in _list_local_roles(facts)


def _list_effects(statement: Statement) -> tuple[str, ...]:
    """Return the first sentence on each effective protection. Later ones concern rounding and weighting, not privacy."""
    return tuple(effect.partition(". ")[0] for effect in statement.effects)


def _summarize_contribution(statement: Statement, facts: RunFacts) -> str:
    """Say in one sentence what this node contributes to an aggregate on another machine; empty if it does not."""
    server = facts.roles.get("server")
    if facts.data is None or server is None or server.here:
        return ""

    if facts.scored_weights and (facts.bundle or facts.programs):
        contribution = "The metrics that the model's own code computes, and their number of examples"
    elif facts.scored_weights:
        contribution = "Counts of the model's scores by class, or sums of its errors, and counts of unusable rows"
    elif facts.is_query or not statement.model:
        contribution = "Statistics of this site's rows"
    elif not statement.sends_model:
        contribution = "The tensors listed below, which this site computes from its data"
    elif statement.sends_extras:
        contribution = "This site's model updates and the method's extra tensors"
    else:
        contribution = "This site's model updates"

    if statement.model and format_driver_queries(statement.settings):
        contribution += ", and statistics of its rows for each query"

    outgoing = list_outgoing(statement, facts)
    further = ""
    if any(each.tag == _PROPOSED_SPLITS_TAG for each in outgoing):
        further += " The splits of the trees that this site proposes leave without a mask."
    if any(each.content_kind == "test metrics" for each in outgoing):
        further += " The model's metrics on this site's held-out rows also leave the site."

    if statement.sums_example_counts:
        further = f" {_WEIGHTS_REVEAL}{further}"

    if statement.hides_updates:
        return (
            f"{contribution}, masked by secure aggregation. The server can still read the sum of the sites'"
            f" contributions.{further}"
        )
    if not statement.shows_updates:
        return ""
    if statement.senders_add_noise:
        return f"{contribution}, with noise added here.{further}"
    return f"{contribution}, readable by their receiver.{further}"


def describe_audience(statement: Statement, facts: RunFacts, submitter: str) -> Section:
    """Describe who receives this node's messages, who receives something derived from them, and who gets the result."""
    outgoing = list_outgoing(statement, facts)
    receivers = {disclosure.receiver for disclosure in outgoing}
    direct_roles = receivers - {OBSERVER}

    remote_roles = [role for role in facts.roles if _is_elsewhere(role, facts)]
    remote_roles.sort(key=lambda role: role not in direct_roles)  # direct receivers come first
    items = [_describe_receiver(role, statement, facts, outgoing) for role in remote_roles]

    if any(facts.roles[role].machines != (HUB,) for role in direct_roles):
        text = "Messages to other sites are encrypted end to end. The hub may relay them, and sees their size and time."
        items.append(Item("The hub as a relay", text))

    results = tuple(_locate_results(facts, submitter))
    if results:
        items.append(Item("The result", points=results))

    readers = f"{submitter}, the federation's operators and observers, and the sites that take part"
    items.append(Item("Metrics and report", f"Stored on the hub, for {readers}."))

    if facts.requires_release:
        text = (
            "The hub holds back the result and the metrics until you release them. "
            "That does not hold back the messages above."
        )
        items.append(Item("Your release", text))

    local_roles = _list_local_roles(facts)
    incoming = [each.discloses for each in _list_run_disclosures(statement, facts) if each.receiver in local_roles]
    items.append(Item("This site receives", points=tuple(dict.fromkeys(incoming)), is_detail=True))

    return Section("audience", "Who sees it", _summarize_receivers(receivers, facts), tuple(items))


def _summarize_receivers(receivers: set[str], facts: RunFacts) -> str:
    """Say in one sentence to which machines this node can send, given the roles that receive its messages."""
    direct_roles = receivers - {OBSERVER}
    machines = [name_machines(placed) for role, placed in facts.roles.items() if role in direct_roles]
    destinations = join_words(machines) or "no other party"
    if _serves_devices(facts):
        destinations += ", and to every device that the app admits"
    if OBSERVER in receivers:
        destinations += ", and report to the hub"
    return f"This site can send messages to {destinations}."


def _describe_receiver(role: str, statement: Statement, facts: RunFacts, outgoing: list[Disclosure]) -> Item:
    """Describe what a role on other machines gets from this node, directly or through this node's receivers."""
    direct_roles = {disclosure.receiver for disclosure in outgoing} - {OBSERVER}

    # These are the messages that the role gets from this node's receivers, and that may thus derive from its data.
    relayed = []
    for disclosure in _list_run_disclosures(statement, facts):
        if disclosure.receiver != role or disclosure in outgoing or not is_prominent(disclosure):
            continue
        senders = list_senders(disclosure)
        from_other_role = bool(senders - {role})
        from_direct_receiver = any(_is_elsewhere(sender, facts) for sender in senders & direct_roles)
        if from_other_role and from_direct_receiver:
            relayed.append(disclosure.discloses)

    text = "The messages above, from this site." if role in direct_roles else "No message from this site."
    if relayed:
        origin = "this site's messages" if facts.population else "this site's data"
        text += f" From other parties, and possibly derived from {origin}:"

    placed = facts.roles[role]
    machines = "The hub" if placed.machines == (HUB,) else name_machines(placed)
    return Item(f"{machines} ({role})", text, points=tuple(dict.fromkeys(relayed)))


def _locate_results(facts: RunFacts, submitter: str) -> Iterator[str]:
    """Yield where each role's result ends up. The hub's access rights decide who can fetch one that it stores."""
    if facts.scored_weights:
        readers_of_report = f"{submitter}, the federation's operators and observers, and the sites that take part"
        yield f"the hub stores the metrics, curves and thresholds, for {readers_of_report}"

    for role, placed in facts.roles.items():
        if not placed.holds:
            continue

        if placed.machines == (HUB,):
            readers = [submitter, "the federation's operators"]
            if placed.holds in ("model", "answer"):
                readers.append("the sites that take part")
            yield f"the hub stores the {placed.holds}; {join_words(readers)} can fetch it"
        else:
            places = ["this site"] if placed.here else []
            if _is_elsewhere(role, facts):
                places.append(name_machines(placed))
            yield f"the {role}'s {placed.holds} stays with its owner: {', '.join(places)}"


def _list_local_roles(facts: RunFacts) -> set[str]:
    return {role for role, placed in facts.roles.items() if placed.here}


def _list_run_disclosures(statement: Statement, facts: RunFacts) -> list[Disclosure]:
    """Return the disclosures of all roles, without the test metrics if this node reports none."""
    return [each for each in statement.disclosures if facts.reports_metrics or each.content_kind != "test metrics"]


def _is_elsewhere(role: str, facts: RunFacts) -> bool:
    """Return whether a role has a party on another machine, whether or not this node knows that machine's name."""
    placed = facts.roles.get(role)
    return placed is not None and bool(placed.machines or placed.unnamed)
