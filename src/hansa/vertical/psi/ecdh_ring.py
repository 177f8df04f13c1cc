"""Multi-party ECDH-PSI [1, 2]: the parties blind each other's lists of ids in a ring.

Party p has a secret scalar k_p, and H hashes an id to ristretto255 (RFC 9496).

1. Each party sends k_p H(x) for its ids x, in a random order.
2. The list is passed in a ring through all other parties and ends at the guest. Each multiplies it by its own scalar, and
   each host shuffles it before passing it on.
3. Multiplication commutes, so an id becomes (k_1 ... k_n) H(x) whichever party it came from. The guest intersects
   the lists. No party can compute this value for a guessed id without the other parties' scalars.
4. The positions of the matches go back along the ring. Each party undoes its shuffle, until the owner has its rows.

The multiplication is called *blinding*. The last party to blind a point shortens it to a *tag*, since it is then only
compared. :func:`exchange_lists` runs steps 1 and 2, :func:`intersect_tags` step 3, and :func:`resolve_positions` step 4.

If all parties have long lists and can, they multiply with X25519 (RFC 7748), which is faster; see :func:`_negotiate_x25519`.

References:
    [1] Meadows, "A more efficient cryptographic matchmaking protocol", IEEE S&P 1986.
    [2] Huberman, Franklin and Hogg, "Enhancing privacy and trust in electronic communities", EC 1999.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import reduce
from typing import Final, Literal

import numpy as np

from hansa.core.party import Party
from hansa.core.patterns.progress import add_notes
from hansa.core.protocol import OBSERVER, Progress
from hansa.core.round_notes import RoundNote
from hansa.core.tensor import Array, Tensor
from hansa.errors import MalformedMessage
from hansa.vertical.engine.receive import expect
from hansa.vertical.psi import ecdh
from hansa.vertical.psi.byte_rows import as_byte_strings
from hansa.vertical.psi.ecdh import BATCH, POINT_BYTES, TAG_BYTES, split_batches
from hansa.vertical.psi.ids import derive_permutation
from hansa.vertical.psi.messages import Blinded, BlindedX25519, Places

X25519_THRESHOLD: Final = 1000
"""The set size up to which a party sends its list at once, rather than wait for the negotiation of X25519."""
_LONG_LIST_BATCHES: Final = 8
"""From this many batches on, a list takes several seconds, so the guest reports its progress."""
_BATCHES_PER_REPORT: Final = 32


@dataclass(frozen=True)
class Ring:
    """The route of each party's list through all parties to the guest, which compares the lists; the guest is first."""

    names: tuple[str, ...]

    @property
    def guest(self) -> str:
        """The party at which every route ends."""
        return self.names[0]

    def route(self, owner: str) -> tuple[str, ...]:
        """Return the parties that handle ``owner``'s list, in order."""
        guest, *hosts = self.names
        if owner == guest:
            return (*self.names, guest)
        start = hosts.index(owner)
        return (*hosts[start:], *hosts[:start], guest)

    def successor(self, owner: str, name: str) -> str:
        """Return the party to which ``name`` forwards ``owner``'s list."""
        route = self.route(owner)
        return route[route.index(name) + 1]

    def predecessor(self, owner: str, name: str) -> str:
        """Return the party from which ``name`` receives ``owner``'s list."""
        route = self.route(owner)
        # The search skips the first stop, because the guest's list both starts and ends at the guest.
        return route[route.index(name, 1) - 1]

    def last_blinder(self, owner: str) -> str:
        """Return the last party to multiply ``owner``'s list."""
        route = self.route(owner)
        if owner == self.guest:
            return route[-2]  # The guest multiplied its own list before sending it.
        return route[-1]


@dataclass(frozen=True)
class RingParty:
    """One party's state in ECDH-PSI.

    Args:
        me: the party.
        ring: all parties.
        output: who learns the intersection, as in :class:`~hansa.vertical.PSI`.
        deadline: the timeout for each message, in seconds.
        permutations: by owner, how this party shuffled each list that it sent. :meth:`shuffle` records them, and
            :func:`resolve_positions` undoes them.
    """

    me: Party
    ring: Ring
    output: Literal["all", "guest", "count"]
    deadline: float
    permutations: dict[str, Array] = field(default_factory=dict)

    @property
    def output_parties(self) -> Sequence[str]:
        """The parties that learn the intersection."""
        if self.output == "all":
            return self.ring.names
        if self.output == "guest":
            return (self.ring.guest,)
        return ()

    async def shuffle(self, owner: str, rows: Array) -> Array:
        """Shuffle ``rows`` with a secret permutation, and record the result for ``owner``'s list."""
        secret = self.me.secret("align/order", self.ring.names.index(owner))
        order = rows[await self.me.compute(derive_permutation, secret, len(rows))]
        self.permutations[owner] = order
        return order


async def _negotiate_x25519(state: RingParty, n_ids: int) -> tuple[bool, tuple[str, Blinded] | None]:
    """Return whether all parties use X25519, and the first batch with its sender if one was received to find out.

    A host offers X25519 to the guest by a batch without an owner, and then adopts the group of the
    first batch that it receives. The guest starts with X25519 once all hosts have offered it. A party that does not
    negotiate starts with ristretto255 at once, and its list makes the others follow along the ring.
    """
    me = state.me
    guest, *hosts = state.ring.names
    deadline = state.deadline
    if n_ids <= X25519_THRESHOLD or not ecdh.supports_x25519():
        return False, None

    if me.name != guest:
        no_points = Tensor(np.zeros((0, POINT_BYTES), np.uint8))
        await me.send(guest, Blinded(owner="", part=0, parts=0, points=no_points))
        senders = {state.ring.predecessor(owner, me.name) for owner in state.ring.names if owner != me.name}
        sender, message = await expect(me, Blinded, senders, deadline)
        return isinstance(message, BlindedX25519), (sender, message)

    offered = set[str]()
    while len(offered) < len(hosts):
        sender, message = await expect(me, Blinded, hosts, deadline)
        is_offer = not message.owner
        if not is_offer:
            return False, (sender, message)
        offered.add(sender)

    return True, None


async def exchange_lists(state: RingParty, id_digests: Array, distinct_rows: Array) -> Mapping[str, Array]:
    """Send this party's list; blind, shuffle and forward the others. Return the lists that end here, at the guest.

    Args:
        state: this party.
        id_digests: the digest of each row's id.
        distinct_rows: the row of each distinct id.
    """
    me = state.me
    scalar_seed = me.secret("align/number")
    order = await state.shuffle(me.name, distinct_rows)
    own_batches = split_batches(id_digests[order])

    use_x25519, early_batch = await _negotiate_x25519(state, len(distinct_rows))
    kind = BlindedX25519 if use_x25519 else Blinded
    hash_and_blind = ecdh.hash_and_blind_x25519 if use_x25519 else ecdh.hash_and_blind

    successor = state.ring.successor(me.name, me.name)
    for part, batch in enumerate(own_batches):
        await _report_progress(me, me.name, part, len(own_batches))
        points = await me.compute(hash_and_blind, batch, me.agreement, scalar_seed)
        await me.send(successor, kind(me.name, part, len(own_batches), Tensor(points)))

    return await _blind_passing_lists(state, kind, scalar_seed, early_batch)


async def _blind_passing_lists(
    state: RingParty, kind: type[Blinded], scalar_seed: bytes, early_batch: tuple[str, Blinded] | None
) -> Mapping[str, Array]:
    """Blind each list that reaches this party. A host forwards the lists, and the guest returns them by owner.

    Args:
        kind: the message class of the group that the parties use.
        scalar_seed: the seed of this party's secret scalar.
        early_batch: a batch that :func:`_negotiate_x25519` has already received, with its sender.
    """
    me = state.me
    ring = state.ring
    is_guest = me.name == ring.guest
    blind = ecdh.blind_x25519 if kind is BlindedX25519 else ecdh.blind

    # For each list that has yet to pass this party, the batches received so far. Only the guest gets its own back.
    pending: dict[str, dict[int, Array]] = {owner: {} for owner in ring.names if is_guest or owner != me.name}
    lists: dict[str, Array] = {}
    while pending:
        senders = {ring.predecessor(owner, me.name) for owner in pending}
        sender, message = early_batch or await expect(me, Blinded, senders, state.deadline)
        early_batch = None

        owner = message.owner
        received = pending.get(owner)
        if received is None or message.part in received:
            continue  # a duplicate delivery, or an offer of X25519
        if type(message) is not kind:
            raise MalformedMessage(f"'{sender}' sent {type(message).__name__}, but the parties use {kind.__name__}")

        # The guest's own list returns multiplied by every party, and therefore already truncated to tags.
        is_expected_sender = sender == ring.predecessor(owner, me.name)
        width = TAG_BYTES if owner == me.name else POINT_BYTES
        points = _validate_batch(message, is_expected_sender, width)
        if owner != me.name:
            await _report_progress(me, owner, len(received), message.parts)
            is_last = ring.last_blinder(owner) == me.name
            points = await me.compute(blind, points, scalar_seed, is_last)

        received[message.part] = points
        if len(received) < message.parts:
            continue

        lists[owner] = np.concatenate([received[part] for part in sorted(received)])
        del pending[owner]
        if not is_guest:
            await _forward_list(state, kind, owner, lists.pop(owner))

    return lists


async def _report_progress(me: Party, owner: str, done: int, batches: int) -> None:
    """At the guest, tell the run's owner now and then how much of a long list it has blinded."""
    is_due = batches >= _LONG_LIST_BATCHES and done % _BATCHES_PER_REPORT == 0
    if is_due and me.name in me.roster["guest"]:
        share = f", {done / batches:.0%} done" if done else ""
        note = RoundNote("PSI", f"matching the IDs of {owner}{share}")
        await me.send(OBSERVER, add_notes(Progress(0, {}), [note]))


async def _forward_list(state: RingParty, kind: type[Blinded], owner: str, points: Array) -> None:
    """Shuffle ``owner``'s complete list, and send it on to the next party of its route."""
    order = await state.shuffle(owner, np.arange(len(points)))
    batches = split_batches(points[order])
    successor = state.ring.successor(owner, state.me.name)
    for part, batch in enumerate(batches):
        await state.me.send(successor, kind(owner, part, len(batches), Tensor(batch)))


async def resolve_positions(state: RingParty, count: int) -> Array:
    """Undo this party's shuffles: pass other owners' positions back along the ring, and return its own rows, unordered."""
    me = state.me
    ring = state.ring

    # The guest has already sent the hosts' positions on their way, so it waits only for its own.
    pending = set(state.output_parties)
    if me.name == ring.guest:
        pending &= {me.name}

    rows = np.zeros(0, np.int64)
    while pending:
        senders = {ring.successor(owner, me.name) for owner in pending}
        _, message = await expect(me, Places, senders, state.deadline)
        owner = message.owner
        positions = message.places.array
        if owner not in pending:
            continue

        permutation = state.permutations[owner]
        unshuffled = permutation[validate_positions(positions, owner, count, len(permutation))]
        pending.remove(owner)

        if owner == me.name:
            rows = unshuffled
        else:
            await me.send(ring.predecessor(owner, me.name), Places(owner, Tensor(unshuffled)))

    return rows


def _validate_batch(message: Blinded, is_expected_sender: bool, width: int) -> Array:
    """Return a batch's points, after checking its sender, its number, and that each point has ``width`` bytes."""
    points = message.points.array
    if not is_expected_sender or points.dtype != np.uint8 or points.shape[1:] != (width,) or len(points) > BATCH:
        raise MalformedMessage(
            f"unexpected blinded ids of '{message.owner}': wrong sender, or not up to {BATCH} rows of {width} bytes"
        )
    if not 0 <= message.part < message.parts:
        raise MalformedMessage(
            f"invalid batch number {message.part} of {message.parts} in the ids of '{message.owner}'"
        )

    return points


def validate_positions(positions: Array, owner: str, count: int, size: int) -> Array:
    """Return ``positions`` after checking that they are ``count`` distinct indices below ``size``."""
    is_valid = positions.dtype == np.int64 and positions.shape == (count,) and len(np.unique(positions)) == count
    if is_valid and count:
        is_valid = 0 <= positions.min() <= positions.max() < size
    if not is_valid:
        raise MalformedMessage(
            f"invalid positions in the list of '{owner}': expected {count} distinct indices below {size}"
        )

    return positions


def intersect_tags(lists: Mapping[str, Array]) -> list[Array]:
    """Return, for each list, the positions of the tags that occur in all lists.

    Raises:
        MalformedMessage: a list has a duplicate tag, which would match two rows of one party.
    """
    tags = [as_byte_strings(party_tags) for party_tags in lists.values()]
    for owner, party_tags in zip(lists, tags, strict=True):
        if len(np.unique(party_tags)) < len(party_tags):
            raise MalformedMessage(f"duplicate id in the blinded list of '{owner}'")

    common = reduce(lambda left, right: np.intersect1d(left, right, assume_unique=True), tags)
    return [np.flatnonzero(np.isin(party_tags, common, assume_unique=True)) for party_tags in tags]
