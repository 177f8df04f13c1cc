"""Version negotiation: which release a peer runs, and which runs it can take part in.

Peers that can talk to each other may still be unable to share a run, because its plan needs a feature that one of them
lacks. :mod:`hansa.core.wire_features` has the table of features.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final, final

from packaging.version import InvalidVersion, Version

from hansa._compat.wire.first_release import FIRST_RELEASE
from hansa._compat.wire.message_tags import find_tagged_features
from hansa._compat.wire.refusals import is_unreadable_plan
from hansa.core.wire_features import FIRST_RELEASES, UNKNOWN_PEERS, Peers, WireFeature, find_min_protocol
from hansa.deployment.wire.packets import (
    OLDEST,
    PROTOCOL,
    SOFTWARE,
    Start,
    StartOfCurrentRun,
    StartWithProtocol,
    sentence,
)
from hansa.deployment.wire.worker_messages import Described
from hansa.errors import VersionMismatch


@final
@dataclass(frozen=True)
class Peer:
    """The versions that another machine announced in its handshake.

    Args:
        software: the version of its program.
        protocol: the newest protocol version that it speaks; 0 once it was recognised as release 0.1.0.
    """

    software: str
    protocol: int

    @property
    def ambiguous(self) -> bool:
        """Whether this may be release 0.1.0 or 0.2.0."""
        return (self.software, self.protocol) == (FIRST_RELEASE, 1)

    def supports(self, feature: WireFeature) -> bool:
        """Return whether it has a feature."""
        return Peers(self.protocol).support(feature)

    @property
    def supports_everything(self) -> bool:
        """Whether it has all the features that this machine has."""
        return all(map(self.supports, WireFeature))

    @property
    def is_earlier_release(self) -> bool:
        """Whether it runs an earlier release than this machine. Two releases can speak the same protocol version."""
        if not self.supports_everything:
            return True

        try:
            return Version(self.software) < Version(SOFTWARE)
        except InvalidVersion:  # another implementation of the protocol
            return False

    @property
    def release(self) -> str:
        """Its release, for display. An ambiguous peer counts as 0.2.0 until a probe shows otherwise."""
        return "0.2.0" if self.ambiguous else self.software[:40]


UNSUPPORTED: Final = Peer(FIRST_RELEASE, 0)
"""A peer that was recognised as release 0.1.0."""


def reject_protocol(newest: int, oldest: int, software: str) -> VersionMismatch:
    """Return the error for a peer that supports only protocol versions ``oldest`` to ``newest``."""
    relation = "older" if newest < OLDEST else "newer"
    return VersionMismatch(
        f"protocol version mismatch: the peer (Hansa {software[:40]}) speaks versions {oldest} to {newest}, "
        f"and this side (Hansa {SOFTWARE}) {OLDEST} to {PROTOCOL}. The peer is {relation}; upgrade the older "
        "side."
    )


def reject_first_release(old: str, new: str) -> VersionMismatch:
    """Return the error for a peer ``old`` that runs 0.1.0; ``new`` names this side. Both sides print it."""
    return VersionMismatch(
        f"{old} runs Hansa {FIRST_RELEASE}, which cannot work with Hansa {SOFTWARE} at {new}: upgrade {old}"
    )


def require_hub_protocol(software: str, newest: int, oldest: int) -> None:
    """Check that a hub, which speaks the versions ``oldest`` to ``newest``, shares one with this program.

    Raises:
        VersionMismatch: it does not.
    """
    if newest < OLDEST or oldest > PROTOCOL:
        older_side = "the hub" if newest < OLDEST else "this machine"
        raise VersionMismatch(
            f"the hub runs Hansa {software[:40]} (protocol {oldest} to {newest}), which cannot work with Hansa "
            f"{SOFTWARE} (protocol {OLDEST} to {PROTOCOL}) at this machine: upgrade {older_side}"
        )


# What the machines of a run support.


def combine_peers(nodes: Iterable[str], known: Mapping[str, Peer]) -> Peers:
    """Return what this machine and all of ``nodes`` support. One that is not ``known`` may have any release."""
    protocols = [known[node].protocol if node in known else OLDEST for node in nodes]
    return Peers(min([PROTOCOL, *protocols]))


def list_lacking(feature: WireFeature, nodes: Iterable[str], known: Mapping[str, Peer]) -> list[str]:
    """Return those of ``nodes`` that are known to lack a feature, sorted."""
    return sorted({node for node in nodes if node in known and not known[node].supports(feature)})


def find_admitted_peers(plan: Described) -> Peers:
    """Return what every machine supports that can be admitted to a run of this plan."""
    return Peers(required_protocol(plan))


def find_confirmed_peers(plan: Described, start: Start) -> Peers:
    """Return what a node can rely on in a run that the hub has started with this message."""
    if isinstance(start, StartWithProtocol):
        return Peers(min(start.protocol, PROTOCOL))
    if not isinstance(start, StartOfCurrentRun):
        return UNKNOWN_PEERS

    # Only a server on the hub extends the sums of a query whose plan does not require that.
    protocol = max(WireFeature.CONFIRMED_PEERS.protocol, required_protocol(plan))
    return Peers(protocol, unconfirmed=frozenset({WireFeature.EXTENDED_QUERY_SUMS}))


# What a plan needs.


def list_required_features(plan: Described) -> list[WireFeature]:
    """Return the features that every machine of a run must have, in the order of their table."""
    found = find_tagged_features(plan.classes)
    if plan.summary.question:  # also in a stored summary that lists no features
        found.add(WireFeature.ANALYTICS)

    listed = plan.summary.wire_features or ()
    return [feature for feature in WireFeature if feature in found or feature.name in listed]


def required_protocol(plan: Described) -> int:
    """Return the protocol version that every machine of a run must speak."""
    return max(plan.summary.min_protocol, find_min_protocol(list_required_features(plan)))


def excludes_some_peers(plan: Described) -> bool:
    """Return whether a machine could connect to this one, and yet be too old for the plan."""
    return required_protocol(plan) > OLDEST


def uses_secure_aggregation(plan: Described) -> bool:
    """Return whether a role of the plan receives the messages of a secure sum."""
    return WireFeature.SECURE_AGGREGATION in find_tagged_features(plan.classes)


def _name_newest_feature(plan: Described) -> str:
    """Return the name of the feature that determines :func:`required_protocol`."""
    required = required_protocol(plan)
    for feature in list_required_features(plan):
        if feature.protocol == required:
            return feature.label.format(algorithm=plan.summary.protocol)

    return "this plan"  # a plugin, or a summary that an earlier release stored, states only a version


def began_under_old_rules(plan: Described) -> bool:
    """Return whether 0.2.0 admitted this attempt at a run whose rules have changed since."""
    is_described_by_old_release = plan.summary.min_protocol == 0
    return is_described_by_old_release and excludes_some_peers(plan)


def explain_outdated(plan: Described, peer: Peer, old: str, new: str) -> str:
    """Return why the machine ``old`` cannot take part in a run, or "" if it can; ``new`` names this machine."""
    if peer == UNSUPPORTED:
        return str(reject_first_release(old, new))

    required = required_protocol(plan)
    if peer.protocol >= required:
        return ""

    feature = _name_newest_feature(plan)
    release = FIRST_RELEASES.get(required, "a newer release")
    return (
        f"{old} runs Hansa {peer.release} and {new} {SOFTWARE}; {feature} needs protocol {required} (Hansa {release}) "
        f"on every machine of the run: upgrade {old}"
    )


def explain_outdated_hub(hub: Peer, feature: WireFeature) -> str:
    """Return why a hub that lacks a feature cannot serve a request."""
    return f"the hub runs Hansa {hub.release}, and {feature.label} needs {feature.release}; upgrade the hub"


def explain_refusal(peer: Peer, reason: str) -> str:
    """Return a node's reason for refusing a plan that the hub has read, led by its release if that is the cause.

    This needs no list of what each release knows, so it also covers the settings that are added later.
    """
    if not peer.is_earlier_release or not is_unreadable_plan(reason):
        return reason

    details = "; ".join(line.removeprefix("plan: ") for line in reason.splitlines())
    return sentence(
        f"it needs an upgrade to Hansa {SOFTWARE}, because its release {peer.release} cannot read this plan: {details}"
    )


def explain_no_model_files(peer: Peer, node: str) -> str:
    """Return why a node of an earlier release cannot run a server that starts from an uploaded model."""
    return f"{node} runs Hansa {peer.release}, and a server on a node needs 0.4.0 to start from a model file: upgrade {node}"


def require_bundle_support(hub: Peer) -> None:
    """Check that a hub relays code bundles.

    Raises:
        VersionMismatch: it is too old.
    """
    if not hub.supports(WireFeature.CODE_BUNDLES):
        raise VersionMismatch(
            f"the hub runs Hansa {hub.release} and this machine {SOFTWARE}; a code bundle needs protocol 2 (Hansa 0.3.0)"
            " on every machine of the run: upgrade the hub"
        )


def explain_upgraded(plan: Described, machine: str) -> str:
    """Return why ``machine`` cannot continue an attempt for which :func:`began_under_old_rules` holds."""
    feature = _name_newest_feature(plan)
    return (
        f"{machine} was upgraded from Hansa 0.2.0 to {SOFTWARE} during this attempt, and the rules of {feature} differ"
    )
