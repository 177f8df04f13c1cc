"""Private set intersection (PSI): multi-party ECDH-PSI [1, 2], and the choice between the PSI methods.

Party p has a secret scalar k_p, and H hashes an id to ristretto255 (RFC 9496).

1. Each party sends k_p H(x) for its ids x, in a random order.
2. The list is passed in a ring through all other parties and ends at the guest. Each multiplies it by its own scalar, and
   each host shuffles it before passing it on.
3. Multiplication commutes, so an id becomes (k_1 ... k_n) H(x) whichever party it came from. The guest intersects
   the lists. No party can compute this value for a guessed id without the other parties' scalars.
4. The positions of the matches go back along the ring. Each party undoes its shuffle, until the owner has its rows.

The multiplication is called *blinding*. The last party to blind a point shortens it to a *tag*, since it is then only
compared. :func:`align` is the entry point for all methods.

If all parties have long lists and can, they multiply with X25519 (RFC 7748), which is faster; see :func:`_negotiate_x25519`.
For the guest and one host, :mod:`hansa.vertical.psi.kkrt` is many times faster except on small sets. The parties choose
it automatically when it reveals no more than ECDH; see :attr:`PSI.method`.

References:
    [1] Meadows, "A more efficient cryptographic matchmaking protocol", IEEE S&P 1986.
    [2] Huberman, Franklin and Hogg, "Enhancing privacy and trust in electronic communities", EC 1999.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import reduce
from hashlib import blake2b
from typing import Any, Final, Literal, final

import numpy as np
from msgspec import structs

from hansa.config import validation
from hansa.config.aliases import accepts_former_spellings
from hansa.config.settings import coerce_fields
from hansa.config.spellings import renames_of
from hansa.core.capabilities import Requirements
from hansa.core.learner import Learner
from hansa.core.message import Message
from hansa.core.party import Party, broadcast
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.protocol import OBSERVER, Aggregation, Progress, Protocol, Role, Withdraw, sent_by
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import Terms
from hansa.errors import ConfigError, MalformedMessage, QuorumNotReached
from hansa.vertical.engine import checkpoint
from hansa.vertical.engine.aligned_rows import Alignment, fingerprint_ids
from hansa.vertical.engine.checkpoint import resume_checkpoint, save_checkpoint
from hansa.vertical.engine.receive import expect, needed
from hansa.vertical.psi import ecdh
from hansa.vertical.psi.ecdh import BATCH, POINT_BYTES, TAG_BYTES, split_batches
from hansa.vertical.psi.id_damage import warn_if_zeros_unmatched
from hansa.vertical.psi.ids import argsort_bytes, as_byte_strings, check_key, deduplicate, derive_permutation, hash_ids
from hansa.vertical.psi.kkrt import Asked, Choices, Offer, Values, run_kkrt_receiver, run_kkrt_sender
from hansa.vertical.psi.unbalanced import AskedIds, IdKey, IdLists, answer_lookup, look_up

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest parties, any number of which may collude. Each party learns the size of every other party's set and"
    ' of the intersection. With ``output="all"`` every party learns the intersection, with ``"guest"`` only the guest,'
    ' and with ``"count"`` no party. The guest also learns the intersection size, but not the members, for every subset'
    " of parties. Everything else is pseudorandom under the decisional Diffie-Hellman assumption, with BLAKE2b as a"
    " random oracle. Inputs are not authenticated: a party that adds made-up ids learns which of them are in the"
    " intersection. This describes ECDH. With KKRT and unbalanced PSI, the guest always learns which of its ids each"
    " host has; see :mod:`hansa.vertical.psi.kkrt` and :mod:`hansa.vertical.psi.unbalanced`."
)


class Blinded(Message, frozen=True):
    """One batch of a party's hashed ids, multiplied by the secret scalar of every party that they have passed.

    Args:
        owner: the party whose ids these are; empty in a host's offer of X25519, which has no points.
        part, parts: the batch number, from 0, and the number of batches.
        points: uint8 of shape (n, 32), or tags of shape (n, 16) once all parties have multiplied them.
    """

    tag = "hansa.blinded/1"
    discloses = "how many ids a party has; the blinded ids are pseudorandom"

    owner: str
    part: int
    parts: int
    points: Tensor


class BlindedX25519(Blinded, frozen=True):
    """Like :class:`Blinded`, with Curve25519 u-coordinates in place of ristretto255 elements."""

    tag = "hansa.blinded-x25519/1"
    discloses = "how many ids a party has; the blinded ids are pseudorandom"


class Common(Message, frozen=True):
    """The size of the intersection."""

    tag = "hansa.common/1"
    discloses = "the size of the intersection"

    count: int


class Places(Message, frozen=True):
    """The positions of the intersection in a list that the receiver sent or forwarded.

    Args:
        owner: the party whose list it is.
        places: int64 of shape (common,).
    """

    tag = "hansa.places/1"
    discloses = "the positions of the intersection in a shuffled list; to the list's owner, the intersection itself"

    owner: str
    places: Tensor


class ListSize(Message, frozen=True):
    """The number of a party's distinct ids, from which two parties choose the PSI method."""

    tag = "hansa.list-size/1"
    discloses = "how many ids a party has"

    ids: int


KKRT_THRESHOLD: Final = 1000
"""The combined set size up to which ECDH-PSI takes no longer than KKRT's base OTs."""
X25519_THRESHOLD: Final = 1000
"""The set size up to which a party sends its list at once, rather than wait for the negotiation of X25519."""
GUEST: Final = sent_by("host", kinds=(ListSize, Blinded, BlindedX25519, Places, Choices, Values, AskedIds, Withdraw))
"""The messages that the guest receives during PSI, for :attr:`hansa.core.protocol.Role.receives`."""
HOST: Final = sent_by("guest", "host", kinds=(Blinded, BlindedX25519, Places)) | sent_by(
    "guest", kinds=(ListSize, Common, Offer, Asked, AskedIds)
)
"""The messages that a host receives during PSI."""


@final
@accepts_former_spellings
@dataclass(frozen=True, kw_only=True)
class PSI(Protocol):
    """Private set intersection: the guest and all hosts find the ids that they all have, and reveal no other id.

    Each party names its id columns in its data source, as in ``csv:loans.csv?ids=customer&target=default``.

    >>> import hansa as hs
    >>> bank = hs.data.arrays([[1.0], [2.0], [3.0]], [0, 1, 0], ids=["ada", "bob", "eve"])
    >>> shop = hs.data.arrays([[7.0], [8.0]], None, ids=["Eve ", "ADA"])
    >>> run = hs.simulate(hs.Plan(PSI()), {"guest": bank, "host": shop}).raise_if_failed()
    >>> {party: sorted(result.rows.array.tolist()) for party, result in sorted(run.results.items())}
    {'guest': [0, 2], 'host': [0, 1]}

    Args:
        key: one normalization rule per id column; see :mod:`hansa.vertical.psi.ids`.
        method: ``"ecdh"`` for any number of hosts, or ``"kkrt"`` (oblivious transfer) for one host, which takes a
            fraction of the time. The default is KKRT if the parties have over 1,000 ids together and it reveals no more than
            ECDH: with one host, ``output`` other than ``"count"`` and ``min_intersection`` at most 1. If the plan has
            ``[inputs] ids``, the lists of :class:`~hansa.vertical.UnbalancedPSI` are used instead.
        output: who learns the intersection: ``"all"``, only the ``"guest"``, or no party with ``"count"`` (its size only).
        min_intersection: the minimum size of the intersection. Below it the run fails before any host learns the
            members; with ECDH the guest does not learn them either. A node's policy can require a higher minimum
            (``min_intersection``).
        duplicates: ``"refuse"`` rejects a table with duplicate ids; ``"first"`` uses the first row of each.
        deadline: the timeout for each message, in seconds.
    """

    uses = frozenset()
    reads_source = True

    key: tuple[str, ...] = ("text",)
    method: Literal["ecdh", "kkrt"] | None = None
    output: Literal["all", "guest", "count"] = "all"
    min_intersection: int = 1
    duplicates: Literal["refuse", "first"] = "refuse"
    deadline: float = 600.0

    def __post_init__(self) -> None:
        coerce_fields(self)
        check_key("PSI.key", self.key)
        validation.count("PSI.min_intersection", self.min_intersection, least=0)
        validation.positive("PSI.deadline", self.deadline)
        validation.choice("PSI.output", self.output, ("all", "guest", "count"))

        if self.method is not None:
            validation.choice("PSI.method", self.standard_method, ("ecdh", "kkrt"))

        if self.standard_method == "kkrt" and self.output == "count":
            raise ConfigError(
                "PSI.output='count' needs ECDH: with method='kkrt' the guest learns the intersection; remove PSI.method"
            )

        validation.choice("PSI.duplicates", self.duplicates, ("refuse", "first"))

    @property
    def standard_method(self) -> str | None:
        """``method`` in its standard spelling, whichever one it was given in."""
        method: str | None = renames_of(PSI).standard_value("method", self.method)
        return method

    @property
    def may_use_kkrt(self) -> bool:
        """Whether these settings allow KKRT; by default the numbers of hosts and ids then decide."""
        if self.method is not None:
            return self.standard_method == "kkrt"
        return self.output != "count" and self.min_intersection <= 1

    def requirements(self) -> Requirements:
        return Requirements(data_options=("weight", "missing", "event", "split_by", "inputs.ids"))

    def terms(self) -> Terms:
        return Terms(1, self.deadline, common=self.min_intersection)

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        async def program(me: Party) -> Alignment:
            alignment = await resume_checkpoint(me, Alignment, self.deadline)
            if alignment is not None:
                return alignment

            alignment = await align(me, self)
            dataset = me.data.dataset
            if dataset is not None and dataset.has_table and dataset.raw.kept is not None:
                # Loading has dropped some rows, so the rows' positions in the source table are recorded too.
                alignment = structs.replace(alignment, positions=Tensor(dataset.raw.kept[alignment.rows.array]))

            return await save_checkpoint(me, alignment)

        return {
            "guest": Role(
                program, checkpoint.GUEST | GUEST, starts=True, owns_data=True, saves=Alignment, result=Alignment
            ),
            "host": Role(
                needed(program),
                checkpoint.HOST | HOST,
                starts=True,
                multi_party=True,
                owns_data=True,
                peers=True,
                saves=Alignment,
                result=Alignment,
            ),
        }


async def align(me: Party, settings: PSI) -> Alignment:
    """Run one party's side of PSI, on its own or at the start of another vertical protocol.

    Args:
        me: the guest or a host; its role receives :data:`GUEST` or :data:`HOST`.
        settings: the plan's PSI settings.

    Raises:
        DataError: this party's ids are unusable.
        QuorumNotReached: a party timed out, or the intersection is smaller than ``min_intersection``.
    """
    # Each method gives the size of the intersection, and this party's rows in it if the party may learn them.
    if "ids" in me.inputs:
        count, matched, matched_digests = await _intersect_unbalanced(me, settings)
    else:
        id_digests, distinct_rows = await _hash_distinct_ids(me, settings)
        if await _should_use_kkrt(me, settings, len(distinct_rows)):
            count, matched = await _intersect_kkrt(me, settings, id_digests, distinct_rows)
        else:
            count, matched = await _intersect_ecdh(me, settings, id_digests, distinct_rows)
        matched_digests = id_digests[matched]
        del id_digests  # it can hold millions of ids

    rows, order = sort_by_digest(matched_digests, matched)
    if me.name in me.roster["guest"]:
        await me.send(OBSERVER, Progress(0, {"common": float(count)}))

    # The rule "number" ignores leading zeros, so only the other rules can miss ids that have lost them.
    if any(rule != "number" for rule in settings.key):
        warn_if_zeros_unmatched(me.data.train.ids, rows)

    return Alignment(count, Tensor(rows), order, fingerprint_ids(me.data.train.ids))


async def _should_use_kkrt(me: Party, settings: PSI, n_ids: int) -> bool:
    """Return whether to use KKRT; all parties reach the same answer.

    The default is KKRT where it is faster and reveals no more. With KKRT the guest learns the intersection before it can
    check its size, so a plan with a minimum size uses ECDH.
    """
    (guest,) = me.roster["guest"]
    hosts = me.roster["host"]
    if settings.method is not None or len(hosts) != 1 or not settings.may_use_kkrt:
        return settings.standard_method == "kkrt"

    peer = hosts[0] if me.name == guest else guest
    await me.send(peer, ListSize(n_ids))
    _, peer_size = await expect(me, ListSize, {peer}, settings.deadline)
    return n_ids + peer_size.ids > KKRT_THRESHOLD


async def _intersect_ecdh(me: Party, settings: PSI, id_digests: Array, distinct_rows: Array) -> tuple[int, Array]:
    """Run ECDH-PSI; return the intersection size and this party's rows in it, unordered, or none if it gets no output.

    Args:
        id_digests, distinct_rows: the result of :func:`_hash_distinct_ids`.
    """
    ring = _Ring((*me.roster["guest"], *me.roster["host"]))
    state = _ECDHState(me, settings, ring, permutations={})
    lists = await _exchange_lists(state, id_digests, distinct_rows)

    if me.name == ring.guest:
        all_positions = await me.compute(intersect_tags, {name: lists[name] for name in ring.names})
        count = len(all_positions[0])
        await _send_size(me, settings, count)
        for owner, positions in zip(ring.names, all_positions, strict=True):
            if owner in state.output_parties:
                await me.send(ring.predecessor(owner, ring.guest), Places(owner, Tensor(positions)))
    else:
        count = await _receive_size(me, settings)

    return count, await _resolve_positions(state, count)


async def _intersect_kkrt(me: Party, settings: PSI, id_digests: Array, distinct_rows: Array) -> tuple[int, Array]:
    """Run KKRT with a single host; the result is as in :func:`_intersect_ecdh`."""
    (guest,) = me.roster["guest"]
    hosts = me.roster["host"]
    if len(hosts) != 1:
        raise ConfigError(f"method='kkrt' supports one host, but the run has {len(hosts)}; remove PSI.method")

    # Without duplicates, this avoids copying millions of ids.
    unique_digests = id_digests if len(distinct_rows) == len(id_digests) else id_digests[distinct_rows]
    if me.name != guest:
        list_order = await run_kkrt_sender(me, guest, unique_digests, settings.deadline)
        return await _receive_output(me, settings, distinct_rows[list_order])

    indices, positions = await run_kkrt_receiver(me, hosts[0], unique_digests, settings.deadline)
    await _send_output(me, settings, {hosts[0]: positions})
    return len(indices), distinct_rows[indices]


async def _intersect_unbalanced(me: Party, settings: PSI) -> tuple[int, Array, Array]:
    """Query the lists from an unbalanced PSI setup; return the intersection size, this party's rows and their digests."""
    setup = me.inputs["ids"]
    if not isinstance(setup, IdLists | IdKey):
        raise ConfigError(f"[inputs] ids must name an unbalanced_psi run, but '{me.name}' has no id list from that run")
    if settings.standard_method == "kkrt" or settings.output == "count":
        raise ConfigError(
            "[inputs] ids uses ECDH and reveals the intersection to the guest; remove PSI.method and output='count'"
        )
    if settings.key != setup.key:
        raise ConfigError(f"the PSI setup used key = {list(setup.key)}, but PSI.key is {list(settings.key)}")

    # A host has the key of its published list, and the guest has all hosts' lists.
    if isinstance(setup, IdKey):
        list_rows = await answer_lookup(me, setup, settings.deadline)
        count, rows = await _receive_output(me, settings, list_rows)
        return count, rows, await me.compute(hash_ids, me.data.train.ids[rows], settings.key)

    id_digests, distinct_rows = await _hash_distinct_ids(me, settings)
    queried = id_digests
    if not setup.restored:
        # The lists of 0.2.0 hold an id such as 17.0 as it was written, so the query must not restore it either.
        restore = False
        queried = await me.compute(hash_ids, me.data.train.ids, settings.key, restore)

    indices, positions = await look_up(me, setup, queried[distinct_rows], settings.deadline)
    await _send_output(me, settings, positions)

    rows = distinct_rows[indices]
    return len(indices), rows, id_digests[rows]


async def _hash_distinct_ids(me: Party, settings: PSI) -> tuple[Array, Array]:
    """Return the digests of the party's ids, and the row of each distinct id."""
    id_digests = await me.compute(hash_ids, me.data.train.ids, settings.key)
    return id_digests, await me.compute(deduplicate, id_digests, settings.duplicates)


async def _send_output(me: Party, settings: PSI, positions_by_host: Mapping[str, Array]) -> None:
    """Send the hosts the intersection size and, if the plan outputs it to them, its positions in each host's list."""
    any_positions = next(iter(positions_by_host.values()))
    await _send_size(me, settings, len(any_positions))
    if settings.output == "all":
        for host, positions in positions_by_host.items():
            # Sort the positions, so that they do not reveal the guest's row order.
            await me.send(host, Places(host, Tensor(np.sort(positions))))


async def _receive_output(me: Party, settings: PSI, list_rows: Array) -> tuple[int, Array]:
    """Receive a host's output from :func:`_send_output`; ``list_rows`` maps positions in its list to its rows."""
    count = await _receive_size(me, settings)
    if settings.output != "all":
        return count, list_rows[:0]

    _, message = await expect(me, Places, me.roster["guest"], settings.deadline)
    positions = _validate_positions(message.places.array, me.name, count, len(list_rows))
    return count, list_rows[positions]


async def _send_size(me: Party, settings: PSI, count: int) -> None:
    """Broadcast the intersection size to the hosts.

    Raises:
        QuorumNotReached: it is below the minimum.
    """
    check_intersection_size(me, settings, count)
    await broadcast(me, me.roster["host"], Common(count))


async def _receive_size(me: Party, settings: PSI) -> int:
    """Receive the intersection size at a host.

    Raises:
        QuorumNotReached: it is below the minimum, although the guest continued.
    """
    _, common = await expect(me, Common, me.roster["guest"], settings.deadline)
    check_intersection_size(me, settings, common.count)
    return common.count


def check_intersection_size(me: Party, settings: PSI, count: int) -> None:
    """Check the intersection size against ``min_intersection``.

    Raises:
        QuorumNotReached: it is below the minimum.
    """
    if count < settings.min_intersection:
        raise QuorumNotReached(
            f"the parties have fewer than {settings.min_intersection} ids in common",
            party=me.name,
            remedy="check that all parties use the same kind of id (the key 'number' ignores leading zeros, and"
            " 'digits' separators), or lower PSI.min_intersection",
        )


@dataclass(frozen=True)
class _Ring:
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
class _ECDHState:
    """One party's state in ECDH-PSI; ``permutations`` records how it shuffled each list that it sent."""

    me: Party
    settings: PSI
    ring: _Ring
    permutations: dict[str, Array]

    @property
    def output_parties(self) -> Sequence[str]:
        """The parties that learn the intersection."""
        if self.settings.output == "all":
            return self.ring.names
        if self.settings.output == "guest":
            return (self.ring.guest,)
        return ()

    async def shuffle(self, owner: str, rows: Array) -> Array:
        """Shuffle ``rows`` with a secret permutation, and record the result for ``owner``'s list."""
        secret = self.me.secret("align/order", self.ring.names.index(owner))
        order = rows[await self.me.compute(derive_permutation, secret, len(rows))]
        self.permutations[owner] = order
        return order


async def _negotiate_x25519(state: _ECDHState, n_ids: int) -> tuple[bool, tuple[str, Blinded] | None]:
    """Return whether all parties use X25519, and the first batch with its sender if one was received to find out.

    A host offers X25519 to the guest by a batch without an owner, which 0.2.0 ignores, and then adopts the group of the
    first batch that it receives. The guest starts with X25519 once all hosts have offered it. A party that does not
    negotiate starts with ristretto255 at once, and its list makes the others follow along the ring. So does one
    that began the run under 0.2.0, whose journal continues with the blinding of its list.
    """
    me = state.me
    guest, *hosts = state.ring.names
    deadline = state.settings.deadline
    if n_ids <= X25519_THRESHOLD or me.replays_computation or not ecdh.supports_x25519():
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
        if message.owner:
            return False, (sender, message)
        offered.add(sender)

    return True, None


async def _exchange_lists(state: _ECDHState, id_digests: Array, distinct_rows: Array) -> Mapping[str, Array]:
    """Send this party's list; blind, shuffle and forward the others. Return the lists that end here, at the guest."""
    me = state.me
    scalar_seed = me.secret("align/number")
    order = await state.shuffle(me.name, distinct_rows)
    own_batches = split_batches(id_digests[order])

    use_x25519, early_batch = await _negotiate_x25519(state, len(distinct_rows))
    kind = BlindedX25519 if use_x25519 else Blinded
    hash_and_blind = ecdh.hash_and_blind_x25519 if use_x25519 else ecdh.hash_and_blind

    successor = state.ring.successor(me.name, me.name)
    for part, batch in enumerate(own_batches):
        points = await me.compute(hash_and_blind, batch, me.agreement, scalar_seed)
        await me.send(successor, kind(me.name, part, len(own_batches), Tensor(points)))

    return await _blind_passing_lists(state, kind, scalar_seed, early_batch)


async def _blind_passing_lists(
    state: _ECDHState, kind: type[Blinded], scalar_seed: bytes, early_batch: tuple[str, Blinded] | None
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
        sender, message = early_batch or await expect(me, Blinded, senders, state.settings.deadline)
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


async def _forward_list(state: _ECDHState, kind: type[Blinded], owner: str, points: Array) -> None:
    """Shuffle ``owner``'s complete list, and send it on to the next party of its route."""
    order = await state.shuffle(owner, np.arange(len(points)))
    batches = split_batches(points[order])
    successor = state.ring.successor(owner, state.me.name)
    for part, batch in enumerate(batches):
        await state.me.send(successor, kind(owner, part, len(batches), Tensor(batch)))


async def _resolve_positions(state: _ECDHState, count: int) -> Array:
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
        _, message = await expect(me, Places, senders, state.settings.deadline)
        owner = message.owner
        positions = message.places.array
        if owner not in pending:
            continue

        permutation = state.permutations[owner]
        unshuffled = permutation[_validate_positions(positions, owner, count, len(permutation))]
        pending.remove(owner)

        if owner == me.name:
            rows = unshuffled
        else:
            await me.send(ring.predecessor(owner, me.name), Places(owner, Tensor(unshuffled)))

    return rows


def _validate_batch(message: Blinded, expected_sender: bool, width: int) -> Array:
    """Return a batch's points, after checking its sender, its number, and that each point has ``width`` bytes."""
    points = message.points.array
    if not expected_sender or points.dtype != np.uint8 or points.shape[1:] != (width,) or len(points) > BATCH:
        raise MalformedMessage(
            f"unexpected blinded ids of '{message.owner}': wrong sender, or not up to {BATCH} rows of {width} bytes"
        )
    if not 0 <= message.part < message.parts:
        raise MalformedMessage(
            f"invalid batch number {message.part} of {message.parts} in the ids of '{message.owner}'"
        )

    return points


def _validate_positions(positions: Array, owner: str, count: int, size: int) -> Array:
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


def sort_by_digest(id_digests: Array, rows: Array) -> tuple[Array, bytes]:
    """Sort the party's rows in the intersection by id digest; return them and a digest of that order.

    The order is the same at all parties and in every run on the same ids, and is effectively random.

    Args:
        id_digests: the digest of each row's id, uint8 of shape (common, 16).
        rows: int64 of shape (common,).
    """
    order = argsort_bytes(id_digests)
    return rows[order], blake2b(id_digests[order].tobytes(), digest_size=32, person=b"hansa.order").digest()
