"""Key committee for one-shot secure aggregation (OPA): reconstructs the sum of the clients' keys, never a single key.

Every client Shamir-shares its key among the committee members (the key holders) and encrypts each share for its
holder. A holder that is asked for a sum first signs the set of clients in it. Once a quorum has signed the same set,
each holder sends the sum of its shares, once. Sharing is linear, so any ``threshold`` of these sums reconstruct the
sum of the keys.

The paper's committee trusts the aggregator to ask every member for the same set. The signatures replace that trust.

Reference: Karthikeyan and Polychroniadou, "OPA: One-shot Private Aggregation with Single Client Interaction",
CRYPTO 2025.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import final

import numpy as np

from hansa.core.tensor import Array
from hansa.crypto.mpc.shamir_vectors import PRIME, reconstruct_vector, share_vector
from hansa.crypto.primitives.key_agreement import PrivateKey, seal, unseal
from hansa.crypto.secagg.thresholds import count_corrupt
from hansa.errors import SealError


def signature_quorum(holders: int, cohort: int, corrupt: float) -> int:
    """Return the smallest quorum of key holders such that any two quorums share an honest holder.

    >>> [signature_quorum(holders, cohort, 0.2) for holders, cohort in [(4, 4), (5, 10), (100, 100), (3, 20)]]
    [3, 4, 61, 4]
    """
    return (holders + count_corrupt(cohort, corrupt)) // 2 + 1


def decryption_threshold(cohort: int, corrupt: float) -> int:
    """Return the reconstruction threshold of a shared key: one more than the number of corrupt clients, and at least 2."""
    return max(2, count_corrupt(cohort, corrupt) + 1)


@final
@dataclass(frozen=True)
class KeyHolders:
    """The key committee of one round.

    Args:
        parties: all clients of the round, the key holders first.
        sealing: their public encryption keys, in the same order.
        count: the committee size.
        binding: a 32-byte digest that binds the round, the model and the roster.
        corrupt: the fraction of the cohort that may collude with the server.
        cohort: the planned number of clients, or the size of the roster if that is larger.
    """

    parties: tuple[str, ...]
    sealing: tuple[bytes, ...]
    count: int
    binding: bytes
    corrupt: float
    cohort: int

    @property
    def names(self) -> tuple[str, ...]:
        """The committee members."""
        return self.parties[: self.count]

    @property
    def witnesses(self) -> int:
        """The number of holders that must sign the same set of clients."""
        return signature_quorum(self.count, self.cohort, self.corrupt)

    @property
    def threshold(self) -> int:
        """The number of holders that decrypt together."""
        return decryption_threshold(self.cohort, self.corrupt)

    @cached_property
    def _indices(self) -> Mapping[str, int]:
        return {name: index for index, name in enumerate(self.parties)}

    def deal(self, me: str, sealing: bytes, key: Array, coins: bytes) -> dict[str, bytes]:
        """Return the Shamir shares of a client's key, each encrypted for its holder.

        Args:
            me: the dealing client.
            sealing: its private encryption key, whose public key is in the roster.
            key: small integers, int64 of shape (size,).
            coins: 32 secret random bytes, never reused for another sharing.
        """
        shares = share_vector(key, self.threshold, self.count, coins)
        return self.seal_shares(me, sealing, (share.astype("<u4").tobytes() for share in shares))

    def seal_shares(self, me: str, sealing: bytes, shares: Iterable[bytes]) -> dict[str, bytes]:
        """Encrypt one share for each holder, in their order. A client may do this only once per round."""
        private_key = PrivateKey(sealing)

        sealed = {}
        for holder, share in zip(self.names, shares, strict=True):
            channel_key = self._derive_share_key(private_key, peer=holder, dealer=me, holder=holder)
            sealed[holder] = seal(channel_key, share, self.binding)
        return sealed

    def open_share(self, me: str, private_key: PrivateKey, dealer: str, sealed: bytes) -> bytes:
        """Decrypt the share that ``dealer`` sealed for the holder ``me``.

        Raises:
            SealError: it fails to decrypt.
        """
        try:
            channel_key = self._derive_share_key(private_key, peer=dealer, dealer=dealer, holder=me)
            return unseal(channel_key, sealed, self.binding)
        except SealError:
            raise SealError(f"the key share of '{dealer}' cannot be opened") from None

    def add(self, me: str, sealing: bytes, sealed: Mapping[str, bytes], size: int) -> Array:
        """Decrypt the shares addressed to a holder and return their sum, ``uint32`` of shape (size,).

        Raises:
            SealError: a share fails to decrypt or has the wrong length; the message names its dealer.
        """
        total = np.zeros(size, np.uint64)
        private_key = PrivateKey(sealing)
        for name, ciphertext in sealed.items():
            share = self.open_share(me, private_key, name, ciphertext)
            if len(share) != 4 * size:
                raise SealError(f"the key share of '{name}' has {len(share)} bytes, not {4 * size}")
            total += np.frombuffer(share, "<u4")

        return (total % PRIME).astype(np.uint32)

    def join(self, sums: Mapping[str, Array]) -> Array:
        """Reconstruct the sum of the keys, int64, from the summed shares of at least ``threshold`` holders."""
        points = [(x, sums[name]) for x, name in enumerate(self.names, 1) if name in sums]
        return reconstruct_vector(dict(points[: self.threshold]))

    def _derive_share_key(self, private_key: PrivateKey, peer: str, dealer: str, holder: str) -> bytes:
        """Return the key that encrypts the share from ``dealer`` to ``holder``; ``peer`` is the other of the two."""
        return private_key.agree(self.sealing[self._indices[peer]], self.binding, f"share/{dealer}/{holder}")
