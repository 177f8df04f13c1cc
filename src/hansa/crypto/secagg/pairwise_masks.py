"""SecAgg double masking: pairwise masks that cancel in the sum, plus a self mask.

Client u has a self-mask seed b_u and an X25519 masking key, from which it agrees on a seed s_uv with each neighbour v.
It uploads, modulo the word size of its arrays,

    y_u = x_u + PRG(b_u) + sum_{v > u} PRG(s_uv) - sum_{v < u} PRG(s_uv)

Each client Shamir-shares b_u and its masking key among its neighbours, encrypted. For unmasking they reveal their
shares of b_u if y_u is in the sum, or of the masking key if u dropped out, never both. A client that has sent out its
shares is a *dealer*, a client that receives them is a *holder*, and a dealer whose y_u is in the sum is a *survivor*.

Up to :data:`MAX_COMPLETE_GRAPH` clients the graph is complete [1]; larger rounds use the sparse graph of SecAgg+ [2].
In addition to [1], the seeds s_uv are bound to the round, the roster and the model, against model inconsistency
attacks [3], and dealers publish digests of their shares, so that a wrong share identifies its sender.

References:
    [1] Bonawitz et al., "Practical Secure Aggregation for Privacy-Preserving Machine Learning", CCS 2017.
    [2] Bell et al., "Secure Single-Server Aggregation with (Poly)Logarithmic Overhead", CCS 2020.
    [3] Pasquini, Francati and Ateniese, "Eluding Secure Aggregation in Federated Learning via Model Inconsistency",
        CCS 2022.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from hashlib import blake2b
from hmac import compare_digest
from typing import Final, NamedTuple, final

from hansa.core.tensor import Array
from hansa.crypto.mpc.shamir import SHARE_BYTES, join, split
from hansa.crypto.primitives.key_agreement import PrivateKey, public_key, seal, unseal
from hansa.crypto.primitives.prg import add_keystreams
from hansa.crypto.primitives.secret_record import Secret
from hansa.crypto.secagg.masking_graph import GraphParams, choose_graph_params, permute_ring, ring_neighbours
from hansa.crypto.secagg.thresholds import count_corrupt, survivor_threshold
from hansa.errors import SealError

MAX_COMPLETE_GRAPH: Final = 100
"""The largest roster that always uses the complete masking graph."""
DIGEST_BYTES: Final = 32


@final
@dataclass(frozen=True, slots=True, repr=False)
class Secrets(Secret):
    """One client's secrets, 32 bytes each and fresh in every round.

    Args:
        masking: the private key from which its pairwise seeds are derived.
        sealing: the private key that decrypts the shares addressed to it.
        self_seed: b_u, the seed of its self mask.
        coins: the randomness of its Shamir polynomials.
    """

    masking: bytes
    sealing: bytes
    self_seed: bytes
    coins: bytes


class DealtShares(NamedTuple):
    """The shares that one client deals.

    Args:
        sealed: for each holder, its two shares, encrypted for it alone.
        digests: for each holder, the digests of its two shares, with which the aggregator detects a wrong share.
        commitment: the digest of the client's self-mask seed.
    """

    sealed: dict[str, bytes]
    digests: dict[str, bytes]
    commitment: bytes


@final
@dataclass(frozen=True)
class MaskingGroup:
    """The clients that mask their vectors with each other in one round, and their masking graph.

    Args:
        names: the clients, in roster order.
        masking, sealing: their public keys for pairwise masks and for share encryption, in the same order.
        binding: a 32-byte digest that binds the round, the model and the roster.
        corrupt: the fraction of the cohort that may collude with the server.
        dropped: the fraction of the roster that may drop out.
        cohort: the planned number of clients; the server may have left any of them out of the roster.
        complete_graph: use the complete graph even above :data:`MAX_COMPLETE_GRAPH` clients.
    """

    names: tuple[str, ...]
    masking: tuple[bytes, ...]
    sealing: tuple[bytes, ...]
    binding: bytes
    corrupt: float
    dropped: float
    cohort: int
    complete_graph: bool = False

    @cached_property
    def indices(self) -> Mapping[str, int]:
        """The index of each client in the roster."""
        return {name: index for index, name in enumerate(self.names)}

    @property
    def witnesses(self) -> int:
        """The smallest quorum such that any two quorums share an honest client."""
        return survivor_threshold(len(self.names), self.cohort, self.corrupt)

    @cached_property
    def _sparse_graph(self) -> GraphParams | None:
        count = len(self.names)
        if self.complete_graph or count <= MAX_COMPLETE_GRAPH:
            return None

        n_corrupt = count_corrupt(max(self.cohort, count), self.corrupt)
        n_dropped = int(self.dropped * count)
        return choose_graph_params(count, n_corrupt, n_dropped)

    @cached_property
    def _ring(self) -> tuple[Sequence[int], list[int]]:
        """The roster indices in ring order, derived from all public keys, and the inverse permutation."""
        order = permute_ring(self.binding, len(self.names))
        positions = [0] * len(order)
        for position, index in enumerate(order):
            positions[index] = position
        return order, positions

    @property
    def threshold(self) -> int:
        """The Shamir threshold: the number of shares that reconstruct a secret."""
        return self.witnesses if self._sparse_graph is None else self._sparse_graph.threshold

    def holders(self, name: str) -> Sequence[str]:
        """Return the holders of a client's shares: its neighbours, or in a complete graph everyone, itself included."""
        if self._sparse_graph is None:
            return self.names

        order, positions = self._ring
        position = positions[self.indices[name]]
        return [self.names[index] for index in ring_neighbours(order, position, self._sparse_graph.degree)]

    def neighbours(self, name: str, among: Iterable[str]) -> list[str]:
        """Return the clients in ``among`` with which a client has a pairwise mask."""
        adjacent = frozenset(self.holders(name)) - {name}
        return [peer for peer in among if peer in adjacent]

    def check_dealers(self, me: str, dealers: Sequence[str]) -> None:
        """Validate the list of clients with which ``me`` is asked to mask its vector.

        Raises:
            SealError: the list fails :func:`check_group`, or too few of its clients hold shares of ``me``.
        """
        check_group(me, dealers, self.names, self.witnesses, "dealers")
        self.check_holder_count(len(frozenset(dealers).intersection(self.holders(me))))

    def check_holder_count(self, count: int) -> None:
        """Raise ``SealError`` if ``count`` dealers are too few to reconstruct the secrets of a client whose shares they hold."""
        if count < self.threshold:
            raise SealError(
                f"the aggregator's list of dealers is refused: fewer than {self.threshold} hold this client's shares"
            )

    def check_survivors(self, me: str, survivors: Sequence[str], dealers: Sequence[str]) -> None:
        """Validate the list of clients whose vectors are in the sum.

        Raises:
            SealError: the list is too short, names a client that is not a dealer, or omits ``me``.
        """
        check_group(me, survivors, dealers, self.witnesses, "survivors")


def check_group(me: str, names: Sequence[str], allowed: Iterable[str], min_size: int, what: str) -> None:
    """Validate a list of clients that the aggregator sent to one of them.

    Args:
        me: the receiving client.
        names: the list.
        allowed: the clients that may appear in it.
        min_size: its minimum length.
        what: what errors call the list.

    Raises:
        SealError: the list is too short, has a duplicate or an unknown name, or omits ``me``.
    """
    refusal = f"the aggregator's list of {what} is refused"
    if len(names) < min_size:
        raise SealError(f"{refusal}: it has fewer than {min_size} parties")
    if len(set(names)) < len(names):
        raise SealError(f"{refusal}: it has a duplicate name")
    if not set(names) <= set(allowed):
        raise SealError(f"{refusal}: it has parties outside the round")
    if me not in names:
        raise SealError(f"{refusal}: it has no entry for '{me}'")


def deal_shares(group: MaskingGroup, me: str, secrets: Secrets) -> DealtShares:
    """Shamir-share a client's masking key and self-mask seed, and encrypt the shares for their holders."""
    holders = group.holders(me)
    key_shares = split(secrets.masking, group.threshold, len(holders), secrets.coins + b"masking")
    seed_shares = split(secrets.self_seed, group.threshold, len(holders), secrets.coins + b"own")

    sealed = {}
    digests = {}
    private_key = PrivateKey(secrets.sealing)
    for name, key_share, seed_share in zip(holders, key_shares, seed_shares, strict=True):
        holder_public = group.sealing[group.indices[name]]
        channel_key = private_key.agree(holder_public, group.binding, f"share/{me}/{name}")
        sealed[name] = seal(channel_key, key_share + seed_share, group.binding)
        digests[name] = _digest(key_share) + _digest(seed_share)

    return DealtShares(sealed, digests, _digest(secrets.self_seed))


def decrypt_shares(
    group: MaskingGroup, me: str, sealing: bytes, sealed: Mapping[str, bytes], digests: Mapping[str, bytes]
) -> dict[str, bytes]:
    """Decrypt the shares addressed to ``me``, by dealer; skip any that fails to decrypt or to match its digest."""
    by_dealer = {}
    private_key = PrivateKey(sealing)
    for name, ciphertext in sealed.items():
        if name not in group.indices:
            continue

        try:
            key = private_key.agree(group.sealing[group.indices[name]], group.binding, f"share/{name}/{me}")
            shares = unseal(key, ciphertext, group.binding)
        except SealError:
            continue

        key_share = shares[:SHARE_BYTES]
        seed_share = shares[SHARE_BYTES:]
        if compare_digest(_digest(key_share) + _digest(seed_share), digests.get(name, b"")):
            by_dealer[name] = shares

    return by_dealer


def mask(group: MaskingGroup, me: str, secrets: Secrets, dealers: Iterable[str], arrays: Sequence[Array]) -> None:
    """Add the self mask, and the pairwise masks with ``dealers``, to unsigned integer arrays in place."""
    add_keystreams(arrays, derive_mask_seeds(group, me, secrets, dealers))


def derive_mask_seeds(
    group: MaskingGroup, me: str, secrets: Secrets, dealers: Iterable[str]
) -> list[tuple[bytes, bool]]:
    """Return the seed of each mask that :func:`mask` applies, and whether that mask is subtracted."""
    self_mask = (secrets.self_seed, False)
    return [self_mask, *_derive_pairwise_seeds(group, secrets.masking, me, dealers)]


def mask_pairwise(
    group: MaskingGroup, me: str, secrets: Secrets, peers: Iterable[str], arrays: Sequence[Array]
) -> None:
    """Like :func:`mask`, without the self mask. This is safe only if none of the ``peers`` shares its masking key."""
    add_keystreams(arrays, _derive_pairwise_seeds(group, secrets.masking, me, peers))


def reveal_shares(shares: Mapping[str, bytes], survivors: Iterable[str]) -> dict[str, bytes]:
    """Select the one share per dealer that a holder may reveal to the aggregator.

    That is the share of the self-mask seed if the dealer survived, and of its masking key otherwise.
    """
    alive = frozenset(survivors)
    return {name: pair[SHARE_BYTES:] if name in alive else pair[:SHARE_BYTES] for name, pair in shares.items()}


@final
class RevealedShares:
    """The revealed shares that the aggregator collects to unmask one sum.

    Args:
        group: the clients and their masking graph.
        dealt: what each dealer sent.
        survivors: the dealers whose vectors are in the sum.
    """

    def __init__(self, group: MaskingGroup, dealt: Mapping[str, DealtShares], survivors: Sequence[str]) -> None:
        self._threshold = group.threshold
        self._dealt = dealt
        self._alive = frozenset(survivors)

        # A dropped client's pairwise masks are in the sum only if one of its neighbours survived.
        needed = [name for name in dealt if name in self._alive or group.neighbours(name, survivors)]
        self.shares: dict[str, dict[str, bytes]] = {name: {} for name in needed}
        self._missing = set(needed)

    @property
    def complete(self) -> bool:
        """Whether every secret needed for unmasking has enough shares."""
        return not self._missing

    def add(self, holder: str, shares: Mapping[str, bytes]) -> None:
        """Record the shares that one holder revealed, by dealer.

        Raises:
            SealError: a share does not match the dealer's digest; none is recorded.
        """
        for name in self.shares.keys() & shares.keys():
            # The dealer published the digest of the key share, followed by the digest of the seed share.
            digests = self._dealt[name].digests.get(holder, b"")
            expected = digests[DIGEST_BYTES:] if name in self._alive else digests[:DIGEST_BYTES]
            if not compare_digest(_digest(shares[name]), expected):
                raise SealError(f"a share of '{name}' that differs from the one dealt")

        self.add_unverified(holder, shares)

    def add_unverified(self, holder: str, shares: Mapping[str, bytes]) -> None:
        """Record one holder's shares without comparing them with their dealers' digests."""
        for name in self.shares.keys() & shares.keys():
            self.shares[name][holder] = shares[name]
            if len(self.shares[name]) >= self._threshold:
                self._missing.discard(name)


def unmask(
    group: MaskingGroup,
    arrays: Sequence[Array],
    survivors: Sequence[str],
    shares: Mapping[str, Mapping[str, bytes]],
    commitments: Mapping[str, bytes],
) -> list[Array]:
    """Reconstruct the masks and return the sum of the survivors' vectors without them.

    Args:
        group: the clients and their masking graph.
        arrays: the sum of the masked vectors.
        survivors: the clients whose vectors are in the sum.
        shares: the shares of a complete :class:`RevealedShares`, by dealer and holder.
        commitments: the digest of each dealer's self-mask seed.

    Raises:
        SealError: a reconstructed secret does not match its dealer's public key or commitment; the message names the
            dealer.
    """
    alive = frozenset(survivors)
    seeds = list[tuple[bytes, bool]]()
    for name, by_holder in shares.items():
        # Take holders in a fixed order, so that many secrets share one cached set of Lagrange coefficients.
        points = [(x, by_holder[holder]) for x, holder in enumerate(group.holders(name), 1) if holder in by_holder]
        secret = join(dict(points[: group.threshold]))

        if name in alive:
            # The secret is b_u, whose mask is subtracted.
            _require_consistent(name, _digest(secret), commitments[name])
            seeds.append((secret, True))
        else:
            # The secret is the masking key. The masks that this client would have added cancel the survivors'.
            _require_consistent(name, public_key(secret), group.masking[group.indices[name]])
            seeds += _derive_pairwise_seeds(group, secret, name, survivors)

    total = [array.copy() for array in arrays]
    add_keystreams(total, seeds)
    return total


def _require_consistent(dealer: str, reconstructed: bytes, published: bytes) -> None:
    """Check that a reconstructed secret has the digest or public key that its dealer published."""
    if not compare_digest(reconstructed, published):
        raise make_reconstruction_error(dealer)


def make_reconstruction_error(dealer: str) -> SealError:
    """Return the error for a secret that its revealed shares do not reconstruct."""
    return SealError(f"'{dealer}' dealt inconsistent shares: the reconstructed secret does not match its keys")


def _derive_pairwise_seeds(
    group: MaskingGroup, secret: bytes, me: str, among: Iterable[str]
) -> list[tuple[bytes, bool]]:
    """Return s_uv for each neighbour in ``among``, and whether ``me`` subtracts its mask, as the higher index does."""
    private_key = PrivateKey(secret)
    u = group.indices[me]

    seeds = []
    for peer in group.neighbours(me, among):
        v = group.indices[peer]
        seed = private_key.agree(group.masking[v], group.binding, f"mask/{min(u, v)}/{max(u, v)}")
        seeds.append((seed, u > v))
    return seeds


def _digest(secret: bytes) -> bytes:
    return blake2b(secret, digest_size=DIGEST_BYTES, person=b"hansa.share").digest()
