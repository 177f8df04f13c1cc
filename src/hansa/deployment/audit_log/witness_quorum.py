"""Witness quorums: a hub asks external witnesses to cosign its audit log checkpoints, and nodes require the cosignatures.

Without witnesses, a hub can show nodes different logs (a split view) until their owners compare checkpoints. A witness
that all of them share prevents this.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Final, final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from hansa.crypto.transparency.signed_note import read_key
from hansa.crypto.transparency.witness import list_cosigners
from hansa.deployment.process.http_client import check_url
from hansa.errors import AuditError, ConfigError

MAX_WITNESSES: Final = 10
"""Maximum number of witnesses per log; their cosignatures are sent with every checkpoint."""


@final
@dataclass(frozen=True)
class RequiredWitnesses:
    """``require_witnesses`` in a node's policy. If empty, no witness is required.

    *Guarantee.* Any two quorums of the same witnesses intersect, so a split view needs a witness that is dishonest or
    that accepts two logs for one federation.

    Args:
        quorum: how many witnesses must cosign the hub's checkpoint before the node does; must be a majority.
        keys: the witnesses' verifier keys, one line of text each.
    """

    quorum: int = 0
    keys: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        _parse_witnesses(self.keys, self.quorum)
        if self.keys and 2 * self.quorum <= len(self.keys):
            raise ConfigError(
                f"quorum must be more than half of the {len(self.keys)} witnesses, not {self.quorum}: a smaller one "
                "allows a split view"
            )

    def require(self, note: str) -> None:
        """Check that a quorum of witnesses cosigned the checkpoint.

        Raises:
            AuditError: there are too few cosignatures.
        """
        cosigners = list_cosigners(note, _parse_witnesses(self.keys, self.quorum))
        if len(cosigners) < self.quorum:
            raise AuditError(
                f"{len(cosigners)} of {len(self.keys)} witnesses cosigned the hub's checkpoint; the policy requires "
                f"{self.quorum}"
            )


@final
@dataclass(frozen=True)
class AskedWitnesses:
    """The ``[witnesses]`` table of a hub. It shows nodes only checkpoints that ``quorum`` witnesses have cosigned.

    Args:
        quorum: the required number of cosignatures.
        keys: each witness's verifier key, by its URL.
    """

    quorum: int = 0
    keys: Mapping[str, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        _parse_witnesses(self.keys.values(), self.quorum)
        for number, address in enumerate(self.keys, 1):
            try:
                check_url(address)
            except ConfigError:
                raise ConfigError(
                    f"entry {number} of keys has an invalid witness URL; use an address such as https://witness.example"
                ) from None


def _parse_witnesses(keys: Collection[str], quorum: int) -> list[tuple[str, Ed25519PublicKey]]:
    """Parse the witnesses' keys, and check that they are distinct and can form a quorum."""
    if not keys and not quorum:
        return []

    try:
        witnesses = [read_key(key, witness=True) for key in keys]
    except AuditError as error:
        raise ConfigError(f"keys: {error}") from None

    # A witness that is listed twice could be a quorum of its own.
    distinct_keys = {key.public_bytes_raw() for _, key in witnesses}
    if len(distinct_keys) < len(witnesses):
        raise ConfigError("keys contains a duplicate witness key")
    if len(witnesses) > MAX_WITNESSES:
        raise ConfigError(f"keys has {len(witnesses)} witnesses; the maximum is {MAX_WITNESSES}")
    if not 0 < quorum <= len(witnesses):
        raise ConfigError(f"quorum must be between 1 and the number of keys ({len(witnesses)}), not {quorum}")
    return witnesses
