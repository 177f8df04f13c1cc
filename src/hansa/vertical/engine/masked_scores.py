"""Secure aggregation of the parties' partial scores: the guest learns only the sum for each row.

Each pair of hosts i, j agrees on a key k_ij. With s_i the fixed-point scores of host i, modulo 2^64:

    host i -> guest   s_i + sum_{j > i} PRG(k_ij) - sum_{j < i} PRG(k_ij)

The masks cancel in the sum, as in SecAgg (Bonawitz et al., CCS 2017); there is no dropout recovery, since every host is
required. A single host sends its scores unmasked: the guest could compute them from the sum anyway.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np

from hansa.core.message import Message
from hansa.core.party import Party, broadcast
from hansa.core.protocol import Numbered, sent_by
from hansa.core.tensor import Array, Tensor
from hansa.errors import MessageError, NonFinite, SealError
from hansa.vertical.engine.receive import expect_from_each

_SCALE: Final = 2.0**32
"""The scale of the 64-bit fixed-point encoding of scores."""
ROW_OUTPUTS: Final = "for each scored row, the output of its part of the model"
"""How an owner's review names a host's scores, embeddings or sides of splits, between which the model decides."""


class MaskKey(Numbered, frozen=True):
    """A host's ephemeral public key, from which it and each other host derive their pairwise mask."""

    tag = "hansa.mask-key/1"
    discloses = "nothing: an ephemeral public key"
    content_kind = "control"

    key: bytes


class HostScores(Numbered, frozen=True):
    """A host's masked partial score, or masked embedding, of each row."""

    tag = "hansa.host-scores/1"
    discloses = "with one host, its partial score or embedding of each row; with several hosts, only the sum of these"
    plain_contents = (ROW_OUTPUTS,)

    scores: Tensor


GUEST: Final[dict[type[Message], tuple[str, ...]]] = sent_by("host", kinds=(HostScores,))
"""The messages that the guest receives in :func:`aggregate_scores`."""
HOST: Final[dict[type[Message], tuple[str, ...]]] = sent_by("host", kinds=(MaskKey,))
"""The messages that a host receives in :func:`aggregate_scores`."""


async def aggregate_scores(
    me: Party, local_scores: Array, round: int, seconds: float, places: Array | None = None
) -> Array | None:
    """Return the sum of all parties' scores at the guest, and None at a host.

    Args:
        me: the guest or a host; all parties call this at the same point of their programs.
        local_scores: this party's partial scores, float64 of shape (n,) or (n, classes).
        round: a number that is unique to this call within the run.
        seconds: the timeout for each message.
        places: at the guest, the hosts' row to which each of its own refers, if several may refer to one.

    Raises:
        QuorumNotReached: a host timed out.
    """
    (guest,) = me.roster["guest"]
    hosts = me.roster["host"]
    if me.name != guest:
        keys = await agree_on_mask_keys(me, round, seconds)
        masked = await me.compute(mask_scores, local_scores, keys)
        await me.send(guest, HostScores(round, Tensor(masked)))
        return None

    shape = local_scores.shape if places is None else (int(places.max()) + 1, *local_scores.shape[1:])
    summands = [_to_fixed_point(local_scores)]
    messages = await expect_from_each(me, HostScores, hosts, seconds, round)
    for host, message in messages.items():
        scores = message.scores.array
        if scores.dtype != np.uint64 or scores.shape != shape:
            raise MessageError(
                f"malformed scores from '{host}': expected uint64 of shape {shape}, "
                f"got {scores.dtype} of shape {scores.shape}"
            )
        summands.append(scores if places is None else scores[places])

    return unmask_sum(summands)


async def agree_on_mask_keys(me: Party, round: int, seconds: float) -> Sequence[tuple[bytes, bool]]:
    """Agree on a mask key with each other host; return each key and whether this host subtracts its mask."""
    peers = [host for host in me.roster["host"] if host != me.name]
    if not peers:
        return ()

    from hansa.crypto import agreed_key, public_key

    secret = me.secret("scores", round)
    await broadcast(me, peers, MaskKey(round, public_key(secret)))

    peer_keys = await expect_from_each(me, MaskKey, peers, seconds, round)

    keys = []
    for peer, message in peer_keys.items():
        try:
            key = agreed_key(secret, message.key, me.agreement, f"scores/{round}/{sorted((me.name, peer))}")
        except SealError as error:
            raise MessageError(f"invalid mask key from '{peer}': {error}") from None
        subtracts = me.name > peer  # of each pair, one host adds the mask and the other subtracts it
        keys.append((key, subtracts))

    return keys


def mask_scores(scores: Array, keys: Sequence[tuple[bytes, bool]]) -> Array:
    """Encode scores in fixed point as uint64, and add or subtract the mask of each key."""
    encoded = _to_fixed_point(scores)
    if keys:
        from hansa.crypto import add_keystream

        for key, subtract in keys:
            add_keystream([encoded.reshape(-1)], key, subtract=subtract)

    return encoded


def unmask_sum(scores: Sequence[Array]) -> Array:
    """Add equally shaped uint64 scores, so that the hosts' masks cancel, and decode the sum."""
    total: Array = np.stack(scores).sum(axis=0)
    return total.view(np.int64) / _SCALE


def _to_fixed_point(scores: Array) -> Array:
    if not (np.abs(scores) < 2**30).all():
        raise NonFinite(
            "a score is NaN or too large for fixed point (2^30 or more in magnitude)",
            remedy="train the model with a lower learning rate",
        )
    return np.rint(scores * _SCALE).astype(np.int64, order="C").view(np.uint64)
