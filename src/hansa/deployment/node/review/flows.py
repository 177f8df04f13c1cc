"""What leaves this node and who sees it, from the protocol's declared messages and the run's placement.

This builds the parts of the review that an owner reads before approving a run: the list on the first screen
(:func:`list_outflow`), and the sections :func:`describe_outflow` and :func:`describe_audience`. Their inputs are the plan's
privacy ``Statement``, which has a ``Disclosure`` for each message class and receiving role, and the ``RunFacts``, which say
on which machines each role runs.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from hansa.config.checkpoints.names import is_pinned
from hansa.core.initial_model import SCHEME
from hansa.core.message import CONTROL
from hansa.core.protocol import OBSERVER
from hansa.deployment.guard.run_facts import RunFacts
from hansa.deployment.identity.names import HUB
from hansa.deployment.node.review.model import Item, Section, as_sentence, escape, join_words, name_machines
from hansa.privacy.statement import Disclosure, Statement

_TITLE: Final = "What leaves this site"
_SECURE_SUM: Final = "A secure sum shows only the total of its sites."
_WEIGHTS_REVEAL: Final = (
    "Updates are weighted by rows, so the server learns this site's number of rows if it misses a round. The larger this"
    " site's share, the closer the total is to its own update."
)
_OWN_METRICS: Final = "its own test metrics, if all sites allow output per site, as this one does"
_SURVEY: Final = "This site's own histograms of its numeric columns, and its frequent categories, with noise."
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
    for disclosure in statement.disclosures:
        leaves_node = disclosure.receiver == OBSERVER or _is_elsewhere(disclosure.receiver, facts)
        if leaves_node and list_senders(disclosure) & local_roles:
            outgoing.append(disclosure)
    return outgoing


def list_outflow(statement: Statement, facts: RunFacts, submitter: str) -> Section:
    """List the contents of all messages that can leave this node, by receiver and protection, and who gets the result."""
    outgoing = list_outgoing(statement, facts)
    items = [Item(label, points=points) for label, points in _group_contents(outgoing, facts).items()]
    items += _list_other_outflow(statement, facts)

    results = list(_locate_results(facts, submitter))
    if facts.requires_release:
        results.append("it is held back until you release it")
    if results:
        items.append(Item("The result", " ".join(map(as_sentence, results))))

    has_secure_sum = any(disclosure.is_masked for disclosure in outgoing)
    sentences = ["This site sends at most the following."]
    if has_secure_sum:
        sentences.append(_SECURE_SUM)
    if has_secure_sum and statement.sums_example_counts:
        sentences.append(_WEIGHTS_REVEAL)
    return Section("leaves", _TITLE, " ".join(sentences), tuple(items))


def _group_contents(outgoing: Sequence[Disclosure], facts: RunFacts) -> dict[str, tuple[str, ...]]:
    """Return the distinct contents of some messages, by their label. Secure sums come first, and reports last."""
    has_secure_sum = any(disclosure.is_masked for disclosure in outgoing)

    groups: dict[str, list[str]] = {}
    for disclosure in sorted(outgoing, key=lambda each: (not each.is_masked, each.receiver == OBSERVER)):
        contents = list(disclosure.contents or (disclosure.discloses,))

        has_metrics = disclosure.content_kind == "test metrics" and facts.reports_metrics
        if has_metrics and has_secure_sum and facts.allows_per_site_output:
            contents.append(_OWN_METRICS)

        # The line on what the hub always gets already has these.
        is_for_hub = disclosure.receiver == OBSERVER or facts.roles[disclosure.receiver].machines == (HUB,)
        if is_for_hub and contents == [CONTROL]:
            continue
        groups.setdefault(label_disclosure(disclosure, facts), []).extend(contents)

    for points in groups.values():
        points.sort(key=lambda point: point == CONTROL)
    return {label: tuple(dict.fromkeys(points)) for label, points in groups.items()}


def label_disclosure(disclosure: Disclosure, facts: RunFacts) -> str:
    """Say who receives a message from this node, and whether only as a part of a secure sum."""
    receiver = _name_receiver(disclosure.receiver, facts)
    if disclosure.receiver == OBSERVER:
        return receiver
    return f"{receiver}, in a secure sum" if disclosure.is_masked else f"{receiver}, not in a secure sum"


def _name_receiver(role: str, facts: RunFacts) -> str:
    if role == OBSERVER:
        return "To the hub, for the submitter"

    placed = facts.roles[role]
    if role == "server" and placed.machines == (HUB,):
        return "To the hub"
    return f"To {name_machines(placed)} ({role})"


def _list_other_outflow(statement: Statement, facts: RunFacts) -> Iterator[Item]:
    """Yield what the node itself sends for a run, apart from the messages of the plan's protocol."""
    if _serves_devices(facts):
        yield Item("To devices, over HTTP", _TO_DEVICES)
    if facts.sends_survey:
        yield Item("To the hub, for the private setup", _SURVEY)

    answer = "Your decision"
    if facts.data is not None:
        answer += ", the data's version and format"
    if facts.data is not None and statement.model and not statement.dp:
        answer += ", the value of any constant feature"
    yield Item("To the hub, always", f"{answer}, errors, control signals and keys.")

    if facts.data is not None and facts.data.shared and not facts.data.problem:
        yield Item("Names shared", "; ".join(map(escape, facts.data.shared)))


def describe_outflow(statement: Statement, facts: RunFacts) -> Section:
    """Describe each class of message that can leave this node, by receiver, and the code and stages that fill them."""
    items: list[Item] = []
    imports_code = any(not reference.startswith(SCHEME) and not is_pinned(reference) for reference in facts.code)
    if facts.risks.confinement:
        items.append(Item("Submitted code", f"{facts.risks.confinement} {_SUBMITTED_CODE}", tone="open"))
    elif facts.programs or facts.bundle or imports_code:
        items.append(Item("Other code", _OTHER_CODE, tone="open"))

    by_receiver: dict[str, list[str]] = {}
    for disclosure in _omit_unreported(list_outgoing(statement, facts), facts):
        by_receiver.setdefault(disclosure.receiver, []).append(disclosure.discloses)
    for role, texts in by_receiver.items():
        items.append(Item(_name_receiver(role, facts), points=tuple(dict.fromkeys(texts))))

    effects = _list_effects(statement)
    if facts.data is not None and effects:
        items.append(Item("The aggregation", points=effects))

    lead = "The protocol sends at most the messages below, and the node logs each."
    return Section("leaves", _TITLE, lead, tuple(items))


def _is_prominent(disclosure: Disclosure) -> bool:
    """Return whether a message holds more than the keys, counts and matches that any run of its kind needs."""
    return disclosure.content_kind not in ("sizes", "control", "overlap")


def _serves_devices(facts: RunFacts) -> bool:
    return bool(facts.population) and "gateway" in _list_local_roles(facts)


def _list_effects(statement: Statement) -> tuple[str, ...]:
    """Return the first sentence on each effective protection. Later ones concern rounding and weighting, not privacy."""
    return tuple(effect.partition(". ")[0] for effect in statement.effects)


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
    incoming = [
        each.discloses for each in _omit_unreported(statement.disclosures, facts) if each.receiver in local_roles
    ]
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
    for disclosure in _omit_unreported(statement.disclosures, facts):
        if disclosure.receiver != role or disclosure in outgoing or not _is_prominent(disclosure):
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


def _omit_unreported(disclosures: Iterable[Disclosure], facts: RunFacts) -> list[Disclosure]:
    """Return some disclosures without the test metrics if this node reports none."""
    return [each for each in disclosures if facts.reports_metrics or each.content_kind != "test metrics"]


def _is_elsewhere(role: str, facts: RunFacts) -> bool:
    """Return whether a role has a party on another machine, whether or not this node knows that machine's name."""
    placed = facts.roles.get(role)
    return placed is not None and bool(placed.machines or placed.unnamed)
