"""Multi-person approval: a run is accepted only after every approver has signed the same text with an SSH key.

The text names the node, run, attempt, plan, submitter, dataset and its version, and includes the hash of the whole offer, so a
signature cannot be replayed for another run, plan, node or attempt. Signatures are stored in the database, and are
verified against the keys in ``node.toml`` on every read.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping
from typing import Final, final

import msgspec

from hansa.core.escaping import unmistakable
from hansa.core.message import encode
from hansa.crypto.primitives.ssh_signature import fingerprint, read_key, verify_ssh_signature
from hansa.deployment.identity.names import Identity
from hansa.deployment.store import NodeRunTable
from hansa.deployment.wire.packets import Offer
from hansa.errors import ConfigError, TrustError

NAMESPACE: Final = "hansa-approval"
"""The SSH signature namespace of an approval."""


@final
class Approval(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A verified approval.

    Args:
        name: the approver's name in ``node.toml``.
        key: the fingerprint of the signing key.
        time: the POSIX time at which the node received it.
    """

    name: str
    key: str
    time: float


@final
class Approvals:
    """The signed approvals at one node.

    Args:
        node: the node's identity.
        approvers: returns an offer's required approvers, as in :class:`~hansa.deployment.guard.policy.Policy`.
        runs: stores the signatures.
        clock: returns the POSIX time.
    """

    def __init__(
        self,
        node: Identity,
        approvers: Callable[[Offer], Mapping[str, str]],
        runs: NodeRunTable,
        clock: Callable[[], float],
    ) -> None:
        self._node = node
        self._approvers = approvers
        self._runs = runs
        self._clock = clock

    def text(self, offer: Offer) -> str:
        """Return the text that each approver signs."""
        if offer.bundle:
            code = f"code: sha256:{hashlib.sha256(offer.bundle).hexdigest()}\n"
        else:
            code = ""
        return (
            f"approval of a run by {self._node}\n"
            f"run: {offer.run}, attempt {offer.attempt}\n"
            f"submitter: {unmistakable(offer.submitter)}\n"
            f"data: {unmistakable(offer.data)}\n{self._describe_version(offer)}"
            f"plan: {offer.digest}\n{code}"
            f"offer: {hashlib.sha256(encode(offer)).hexdigest()}\n"
        )

    def _describe_version(self, offer: Offer) -> str:
        """Return the line of the signed text that names the data's version; empty if the node has read no data."""
        review = self._runs.review(offer.run)
        if review is None or review.version is None:
            return ""
        later = ", and later versions" if review.may_change else ""
        return f"data version: {review.version}{later}\n"

    def valid(self, offer: Offer) -> list[Approval]:
        """Return an offer's valid approvals: those signed by a currently configured approver with the configured key."""
        approvers = self._approvers(offer)
        text = self.text(offer)
        approvals = []
        for name, signature, time in self._runs.approvals(offer.run):
            if name in approvers and is_signed_by(approvers[name], signature, text):
                approvals.append(Approval(name, fingerprint(read_key(approvers[name])), time))

        return approvals

    def missing(self, offer: Offer) -> list[str]:
        """Return the approvers who have not yet approved an offer."""
        approved = {approval.name for approval in self.valid(offer)}
        return [name for name in self._approvers(offer) if name not in approved]

    def add(self, offer: Offer, signature: str) -> Approval:
        """Verify and store one approver's signature.

        Raises:
            ConfigError: the signature is missing, is not for this offer, is not an approver's, or is a duplicate.
        """
        approvers = self._approvers(offer)
        if not signature:
            raise ConfigError(
                f"this node requires signed approval from {' and '.join(approvers)}. Run: hansa approve {offer.run} "
                "--key FILE"
            )

        name = find_signer(approvers, signature, self.text(offer), offer.run)
        missing = self.missing(offer)
        if missing and name not in missing:
            raise ConfigError(f"{name} has already approved run {offer.run}; waiting for {' and '.join(missing)}")

        self._runs.keep_approval(offer.run, name, signature, self._clock())
        return Approval(name, fingerprint(read_key(approvers[name])), self._clock())


def is_signed_by(public_key: str, signature: str, text: str) -> bool:
    """Return whether ``signature`` is a valid one of ``text`` by a key, given as the line of its ``.pub`` file."""
    try:
        return verify_ssh_signature(signature, text.encode(), NAMESPACE) == read_key(public_key)
    except TrustError:
        return False


def find_signer(approvers: Mapping[str, str], signature: str, text: str, run: str) -> str:
    """Return the approver who has signed a text about a run.

    Raises:
        ConfigError: the signature is not one of this text, or not an approver's.
    """
    try:
        key = verify_ssh_signature(signature, text.encode(), NAMESPACE)
    except TrustError as error:
        raise ConfigError(f"invalid approval signature for run {run}: {error}") from None

    name = next((name for name, line in approvers.items() if read_key(line) == key), None)
    if name is None:
        raise ConfigError(f"key {fingerprint(key)} does not belong to an approver ({', '.join(approvers)})")
    return name
