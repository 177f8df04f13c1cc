"""Version negotiation: which release a peer runs, and which runs it can take part in.

Releases 0.1.0 and 0.2.0 both announce software "0.1.0" and protocol 1, although they encode several messages
differently under the same tags. Later releases use 0.2.0's encodings, so they must recognise 0.1.0 by its behaviour:
it rejects the tags that 0.2.0 added, and its requests lack the fields that 0.2.0 added.

Peers that can talk to each other may still be unable to share a run, because some algorithms changed their rules with
protocol 2. :func:`required_protocol` recognises those runs, mostly by the tags of the messages that they use.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, final

import msgspec

from hansa._compat.sentences import rejects_tag
from hansa._compat.wire.changed_rules import LEARNER_RUN_PROTOCOLS, REGRESSION_PROTOCOLS, REWEIGHTED_PROTOCOLS
from hansa.core.message import Frame, Message, fields_of, tag_in
from hansa.deployment.wire import api
from hansa.deployment.wire.packets import OLDEST, PROTOCOL, SOFTWARE, LogHead, Refused
from hansa.deployment.wire.worker_messages import Described
from hansa.errors import HansaError, VersionMismatch

FIRST_RELEASE: Final = "0.1.0"
"""The release that is incompatible with all later ones. Release 0.2.0 also announces this version."""
_PROTOCOL_OF_0_3: Final = 2
_PROTOCOL_OF_0_4: Final = 3
_PROTOCOL_OF_0_5: Final = 4
QUERY_SLOTS_PROTOCOL: Final = _PROTOCOL_OF_0_5
"""A node keeps separate run slots for queries if both it and its hub have this version."""
FEATURES: Final = {_PROTOCOL_OF_0_3: ("secure aggregation", "0.3.0")}
"""By protocol version: the feature that an error names unless it finds a more specific one, and the first release."""

_SECURE_TAGS: Final = ("hansa.secure-sum.", "hansa.encrypted-sum.", "hansa.two-server-sum.", "hansa.proven-sum.")
_LABEL_PROTECTION_TAGS: Final = (
    "hansa.regression-begin/1",  # vertical_regression: hosts announce their number of features, for the target noise
    "hansa.shared-regression.",  # mpc_regression: the guest adds target noise
    "hansa.tree-transfer-choices/1",  # secureboost with OT: the AES keys are salted
)
"""Mark the vertical protocols whose protection of the labels needs protocol 2."""
_BINNING_TAGS: Final = (
    "hansa.leaf-task/1",
    "hansa.edge-task/1",
    "hansa.bin-task/1",
    "hansa.bin-sums/1",
    "hansa.label-sums/1",
)
"""Mark boosting, SecureBoost and the information value, in which a party of 0.2.0 would merge distinct values."""
_SPLIT_LAYOUT_TAG: Final = "hansa.split-derivatives/1"
"""Marks SecureBoost under textbook Paillier, whose plaintexts 0.4.0 packs in another way."""
_VERTICAL_TAG: Final = "hansa.same-rows/1"
_FIRST_RELEASE_FIELDS: Final = {
    api.Submit.tag: {"plan", "name", "data", "parties", "least", "server", "seconds"},
    api.Fetch.tag: {"run"},
}
"""The fields that 0.1.0 sends in the requests to which all later releases add one field."""
_PROTOCOLS_WITH_CORRECTED_SETTINGS: Final = ("cross_site", "feddf", "fedex", "fedgkt", "fedmd")
"""The protocols in which a party of 0.3.0 ignores some settings."""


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

    @property
    def predates_0_3(self) -> bool:
        """Whether it lacks protocol version 2, and with it the messages and fields that release 0.3.0 added."""
        return self.protocol < _PROTOCOL_OF_0_3

    @property
    def predates_0_4(self) -> bool:
        """Whether it lacks protocol version 3, and with it the messages that release 0.4.0 added."""
        return self.protocol < _PROTOCOL_OF_0_4

    @property
    def predates_0_5(self) -> bool:
        """Whether it lacks protocol version 4, and with it the messages that release 0.5.0 added."""
        return self.protocol < _PROTOCOL_OF_0_5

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


# Recognising release 0.1.0.

NODE_PROBE: Final = LogHead((1 << 63) - 1, "", [], "")
"""A 0.2.0 node ignores this unsolicited tree head; a 0.1.0 node rejects its tag."""


def rejects_node_probe(refused: Refused) -> bool:
    """Return whether a node's refusal shows that it runs 0.1.0."""
    return not refused.run and rejects_tag(refused.reason, LogHead.tag)


def make_hub_probe() -> Message:
    """Return a request that a hub of 0.1.0 rejects for its tag, and one of 0.2.0 for its field, whose name it logs."""
    return _make_message(api.Attest.tag, f"harmless version probe by Hansa {SOFTWARE}")


def rejects_hub_probe(error: HansaError) -> bool:
    """Return whether a hub's answer to :func:`make_hub_probe` shows that it runs 0.1.0."""
    return rejects_tag(str(error), api.Attest.tag)


def make_hub_notice() -> Message:
    """Return a request that explains the mismatch to the operator of a 0.1.0 hub, which logs 80 characters of an unknown tag."""
    return _make_message(f"Hansa {SOFTWARE} cannot work with this hub's {FIRST_RELEASE}: upgrade the hub", "notice")


def is_first_release_request(frame: Frame) -> bool:
    """Return whether a request that failed to decode has the encoding of 0.1.0.

    Raises:
        MalformedMessage: it is no frame.
    """
    fields = _FIRST_RELEASE_FIELDS.get(tag_in(frame))
    return fields is not None and fields == set(fields_of(frame))


def _make_message(tag: str, field: str) -> Message:
    """Return a message of a throwaway class, defined outside the package so that Hansa's message listings omit it."""
    kind = msgspec.defstruct(
        "Probe", [("value", bool)], bases=(Message,), module="probe", namespace={"tag": tag}, rename={"value": field}
    )
    message = kind(True)
    assert isinstance(message, Message)
    return message


# Runs that need a newer protocol.


def required_protocol(plan: Described) -> int:
    """Return the protocol version that every machine of a run must speak.

    The aggregation declares it. The tags cover descriptions stored by 0.2.0, and third-party code that wraps a secure sum.
    """
    if _SPLIT_LAYOUT_TAG in plan.classes:
        return max(plan.summary.min_protocol, _PROTOCOL_OF_0_5)

    rules_changed = _uses_tags(plan, _SECURE_TAGS + _LABEL_PROTECTION_TAGS + _BINNING_TAGS)
    is_analytics = bool(plan.summary.question)
    if rules_changed or is_analytics:
        return max(plan.summary.min_protocol, _PROTOCOL_OF_0_3)
    return max(plan.summary.min_protocol, 1)


def uses_secure_aggregation(plan: Described) -> bool:
    """Return whether a role of the plan receives the messages of a secure sum."""
    return _uses_tags(plan, _SECURE_TAGS)


def _uses_tags(plan: Described, prefixes: tuple[str, ...]) -> bool:
    """Return whether a role of the plan receives a message whose tag starts with one of ``prefixes``."""
    return any(tag.startswith(prefixes) for tag in plan.classes)


def _name_feature(plan: Described, required: int) -> tuple[str, str]:
    """Return the feature of the plan that needs this protocol version, and the first release that speaks it."""
    if _SPLIT_LAYOUT_TAG in plan.classes:
        return "SecureBoost with textbook Paillier encryption", "0.5.0"
    if required == _PROTOCOL_OF_0_5 and plan.summary.protocol == "transfer_learning":
        return "transfer learning", "0.5.0"
    if required == _PROTOCOL_OF_0_5 and plan.summary.definitions is not None:
        return "a plan with linked tables", "0.5.0"
    if "hansa.encrypted-sum.paillier-key/1" in plan.classes:
        return "encrypted_sum with Paillier encryption", "0.5.0"
    if any("max_norm" in stage.numbers and stage.name == "adaptive_clip" for stage in plan.summary.stages):
        return "an estimated clip norm, which a privacy budget adds to a plan without clip", "0.5.0"
    if required == _PROTOCOL_OF_0_5 and plan.summary.terms.has_devices:
        return "a fleet with verify_norms, prefix or server_noise", "0.5.0"
    if plan.summary.terms.has_devices:
        return "a fleet of devices", "0.4.0"
    if plan.driver:
        return "a driver", "0.4.0"
    if plan.summary.definitions is not None:
        return "a plan with a cohort, variables, a target or features", "0.4.0"
    if required == _PROTOCOL_OF_0_4:
        return _name_feature_of_0_4(plan.summary.protocol), "0.4.0"

    feature, release = FEATURES.get(required, ("its aggregation", "a newer release"))
    if plan.bundle:
        return "a code bundle", release
    if plan.summary.question:
        return "federated analytics", release

    # Secure aggregation and label protection are named in preference to LoRA and binning.
    uses_pretrained_model = any(name.startswith("hf:") for name in plan.summary.code)
    if uses_pretrained_model and not _uses_tags(plan, _SECURE_TAGS):
        return "LoRA", release
    uses_binning = any(tag in plan.classes for tag in _BINNING_TAGS)
    if uses_binning and not _uses_tags(plan, _SECURE_TAGS + _LABEL_PROTECTION_TAGS):
        return "feature binning", release
    if _VERTICAL_TAG in plan.classes:
        return "label protection", release
    return feature, release


def _name_feature_of_0_4(algorithm: str) -> str:
    """Return what makes a plan need release 0.4.0, given the name of its federated protocol."""
    if algorithm == "analysis":
        return "a clustering, or an exact query with min_rows above 1"
    if algorithm == "information_value":
        return "the binning of information_value"
    if algorithm in REGRESSION_PROTOCOLS:
        return "vertical logistic regression"
    if algorithm in LEARNER_RUN_PROTOCOLS & REWEIGHTED_PROTOCOLS:
        return f'this learner, or else {algorithm} without mean("uniform")'
    if algorithm in (*LEARNER_RUN_PROTOCOLS, *_PROTOCOLS_WITH_CORRECTED_SETTINGS):
        return f"{algorithm} with these settings"
    if algorithm in REWEIGHTED_PROTOCOLS:
        return f'{algorithm} without mean("uniform")'
    return f"{algorithm} with this plan's clipping, compression or weights"


def began_under_old_rules(plan: Described) -> bool:
    """Return whether 0.2.0 admitted this attempt at a run whose rules have changed since."""
    is_described_by_old_release = plan.summary.min_protocol == 0
    return is_described_by_old_release and required_protocol(plan) > 1


def explain_outdated(plan: Described, peer: Peer, old: str, new: str) -> str:
    """Return why the machine ``old`` cannot take part in a run, or "" if it can; ``new`` names this machine."""
    if peer == UNSUPPORTED:
        return str(reject_first_release(old, new))

    required = required_protocol(plan)
    if peer.protocol >= required:
        return ""

    feature, release = _name_feature(plan, required)
    return (
        f"{old} runs Hansa {peer.release} and {new} {SOFTWARE}; {feature} needs protocol {required} (Hansa {release}) "
        f"on every machine of the run: upgrade {old}"
    )


def explain_no_model_files(peer: Peer, node: str) -> str:
    """Return why a node of an earlier release cannot run a server that starts from an uploaded model."""
    return f"{node} runs Hansa {peer.release}, and a server on a node needs 0.4.0 to start from a model file: upgrade {node}"


def require_bundle_support(hub: Peer) -> None:
    """Check that a hub relays code bundles.

    Raises:
        VersionMismatch: it is too old.
    """
    if hub.predates_0_3:
        raise VersionMismatch(
            f"the hub runs Hansa {hub.release} and this machine {SOFTWARE}; a code bundle needs protocol 2 (Hansa 0.3.0)"
            " on every machine of the run: upgrade the hub"
        )


def explain_upgraded(plan: Described, machine: str) -> str:
    """Return why ``machine`` cannot continue an attempt for which :func:`began_under_old_rules` holds."""
    feature, _ = _name_feature(plan, required_protocol(plan))
    return (
        f"{machine} was upgraded from Hansa 0.2.0 to {SOFTWARE} during this attempt, and the rules of {feature} differ"
    )
