"""Private set intersection (PSI): its settings, and the choice between its methods. :func:`align` is the entry point.

- ECDH-PSI (:mod:`hansa.vertical.psi.ecdh_ring`) works for any number of hosts.
- For the guest and one host, :mod:`hansa.vertical.psi.kkrt` is many times faster except on small sets. The parties choose
  it automatically when it reveals no more than ECDH; see :attr:`PSI.method`.
- With :mod:`hansa.vertical.psi.unbalanced`, the guest queries lists that the hosts published in an earlier run.

With every method, the guest learns the size of the intersection first. It sends the hosts that size and, if the plan
outputs the intersection to them, its *positions* in each host's shuffled list. A host maps these to its rows.

Three kinds of integers refer to an id:

- A *row* is its place in the party's own table, which may have duplicates.
- An *index* is its place among the party's distinct ids. ``distinct_rows[index]`` is its row.
- A *position* is its place in the shuffled list that a party sent. ``list_rows[position]`` is its row, and only the list's
  owner knows that map.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Any, Final, Literal, final

import numpy as np
from msgspec import structs

from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import Requirements
from hansa.core.learner import Learner
from hansa.core.message import Message
from hansa.core.party import Party, broadcast
from hansa.core.privacy.threat_model import EACH_HOST, THE_GUEST, Harm, Leak, ThreatModel, ThreatStatement
from hansa.core.protocol import (
    OBSERVER,
    Aggregation,
    Progress,
    Protocol,
    ProtocolFacts,
    Role,
    VerticalFacts,
    Withdraw,
    sent_by,
)
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import Terms
from hansa.errors import ConfigError, QuorumNotReached
from hansa.vertical.engine import checkpoint
from hansa.vertical.engine.aligned_rows import Alignment, fingerprint_ids
from hansa.vertical.engine.checkpoint import resume_checkpoint, save_checkpoint
from hansa.vertical.engine.receive import expect, needed
from hansa.vertical.engine.split import Split
from hansa.vertical.psi import shared_split
from hansa.vertical.psi.byte_rows import argsort_bytes
from hansa.vertical.psi.ecdh_ring import (
    Ring,
    RingParty,
    exchange_lists,
    intersect_tags,
    resolve_positions,
    validate_positions,
)
from hansa.vertical.psi.id_review import ReviewsIds, warn_of_unmatched_spellings
from hansa.vertical.psi.ids import check_key, deduplicate, hash_ids
from hansa.vertical.psi.kkrt import Asked, Choices, Offer, Values, run_kkrt_receiver, run_kkrt_sender
from hansa.vertical.psi.messages import Blinded, BlindedX25519, Common, ListSize, Places
from hansa.vertical.psi.repeated_rows import RowCounts, repeat_rows
from hansa.vertical.psi.unbalanced import AskedIds, IdKey, IdLists, answer_lookup, look_up

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest parties, any number of which may collude. Each party learns the size of every other party's set and"
    ' of the intersection. With ``output="all"`` every party learns the intersection, with ``"guest"`` only the guest,'
    ' and with ``"count"`` no party. The guest also learns the intersection size, but not the members, for every subset'
    " of parties. Everything else is pseudorandom under the decisional Diffie-Hellman assumption, with BLAKE2b as a"
    " random oracle. Inputs are not authenticated: a party that adds made-up ids learns which of them are in the"
    " intersection. This describes ECDH. With KKRT and unbalanced PSI, the guest always learns which of its ids each"
    " host has; see :mod:`hansa.vertical.psi.kkrt` and :mod:`hansa.vertical.psi.unbalanced`."
    " A party applies the plan's criteria on its own columns first, so whoever learns the intersection learns that its"
    " members meet them, and from a second run with another cohort, which shared ids do not."
    " All parties learn which aligned rows are held out. A random split or fold tells them nothing more. With"
    " ``split_by``, the others learn which rows are the latest, which are marked, or that the test rows form whole"
    " groups.",
    statements=(
        ThreatStatement(
            "With ``stratify``, hosts learn that the test rows have the class shares of the intersection: one linear"
            " equation in the labels for each fold and seed. A host that guesses all labels and the guest's whole"
            " list of ids can also confirm that guess.",
            when=lambda run: run.component.split and run.component.split.stratify,
        ),
    ),
    reveals=(
        Leak(
            "every party learns which people in its data are also in the data of all other parties, and can test this"
            " for any ID that it knows",
            Harm.RECORDS,
            when=lambda run: run.component.output == "all",
        ),
        Leak(
            f"{THE_GUEST} learns which people in its data are also in the hosts' data, and can test this for any ID"
            " that it knows",
            Harm.RECORDS,
            when=lambda run: run.component.output == "guest",
        ),
        Leak(
            f"{EACH_HOST} learns how many rows the guest has for each shared person",
            Harm.INFERENCE,
            when=lambda run: run.component.duplicates == "guest",
        ),
        Leak(
            "every party learns how many people the others hold and how many are shared, which can reveal whether a"
            " particular person is shared",
            Harm.INFERENCE,
        ),
    ),
)

KKRT_THRESHOLD: Final = 1000
"""The combined set size up to which ECDH-PSI takes no longer than KKRT's base OTs."""
GUEST: Final = sent_by("host", kinds=(ListSize, Blinded, BlindedX25519, Places, Choices, Values, AskedIds, Withdraw))
"""The messages that the guest receives during PSI, for :attr:`hansa.core.protocol.Role.receives`."""
HOST: Final = sent_by("guest", "host", kinds=(Blinded, BlindedX25519, Places)) | sent_by(
    "guest", kinds=(ListSize, Common, Offer, Asked, AskedIds, RowCounts)
)
"""The messages that a host receives during PSI."""


@final
@dataclass(frozen=True, kw_only=True)
class PSI(ReviewsIds, Protocol):
    """Private set intersection: the guest and all hosts find the ids that they all have, and reveal no other id.

    Each party names its id columns in its data source, as in ``csv:loans.csv?ids=customer&target=default``.

    Each party's result lists the zero-based rows of its own table that are in the intersection, in an order that all
    share. With ``split``, it also marks the test rows.

    The number ``17.0`` matches ``17``, but an id that has lost digits in a spreadsheet, such as ``4.00123E+11``, is an
    error. A row whose id is empty or unreadable is left out, unless the plan sets ``missing = "error"``. The owner sees
    the number of such rows before the run. Placeholders such as ``unknown``, ``n/a`` or a repeated ``000000`` never match;
    list others in the source's ``na_values``.

    Some spellings cannot be unified safely, such as ``030 123456`` and ``+49 30 123456``. A table's owner is therefore
    warned of country prefixes, leading zeros, separators, look-alike letters and damaged characters: before approval if
    the table writes its ids in two ways, and in the node's log if no id of one spelling has matched. These warnings
    never leave the node. If only the other party spells a few ids differently, they look like other people.

    PSI and homomorphic encryption use all cores, whatever ``threads`` says, unless the environment variable
    ``HANSA_CRYPTO_CORES`` limits them. Encryption uses several cores only on Linux, in child processes, and a node's
    ``[limits] max_cpu_time`` applies to each child separately.

    A node reads its table before it answers the hub, which waits for one minute by default. For ten million rows, submit
    the plan with ``--timeout 1800``. If a small set is often matched against a large one, see
    :class:`~hansa.vertical.UnbalancedPSI`. A later plan can reuse a match by naming its run as ``[inputs] alignment``.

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
        duplicates: ``"refuse"`` rejects a table with duplicate ids; ``"first"`` uses the first row of each. With
            ``"guest"``, which is the default of a training, several rows of the guest refer to one row of a
            host, who learns their number. A prediction accepts the guest's duplicates unless this is ``"first"``.
        deadline: the timeout for each message, in seconds.
        split: how the intersection is split into training and test rows; see :class:`~hansa.vertical.Split`. The default is
            the split of the earlier runs that the plan names, or else a random one.
        split_key: ``"auto"`` holds out a row by a hash of its ID, or of its person or group, so that it keeps its part when
            the tables grow. Validation rows are then chosen alike. A plan sets it by default. With ``"none"``, and for
            folds and stratified splits, the row's place in the shared order decides.
    """

    uses = frozenset()
    reads_source = True

    key: tuple[str, ...] = ("text",)
    method: Literal["ecdh", "kkrt"] | None = None
    output: Literal["all", "guest", "count"] = "all"
    min_intersection: int = 1
    duplicates: Literal["refuse", "first", "guest"] = "refuse"
    deadline: float = 600.0
    split: Split | None = None
    split_key: Literal["auto", "none"] = field(default="none", repr=False)

    def __post_init__(self) -> None:
        coerce_fields(self)
        check_key("PSI.key", self.key)
        validation.count("PSI.min_intersection", self.min_intersection, least=0)
        validation.positive("PSI.deadline", self.deadline)
        validation.choice("PSI.output", self.output, ("all", "guest", "count"))
        validation.choice("PSI.split_key", self.split_key, ("auto", "none"))

        if self.method is not None:
            validation.choice("PSI.method", self.method, ("ecdh", "kkrt"))

        if self.method == "kkrt" and self.output == "count":
            raise ConfigError(
                "PSI.output='count' needs ECDH: with method='kkrt' the guest learns the intersection; remove PSI.method"
            )

        validation.choice("PSI.duplicates", self.duplicates, ("refuse", "first", "guest"))
        if self.duplicates == "guest" and self.output != "all":
            raise ConfigError("PSI.duplicates = 'guest' needs every site to learn the intersection; remove PSI.output")
        if self.split is not None and self.output != "all":
            raise ConfigError("PSI.split needs every site to learn the intersection; remove PSI.output")

    @property
    def splits_by_key(self) -> bool:
        """Whether a row's key, and not its place in the shared order, decides its part."""
        return self.split_key == "auto"

    @property
    def may_use_kkrt(self) -> bool:
        """Whether these settings allow KKRT; by default the numbers of hosts and ids then decide."""
        if self.method is not None:
            return self.method == "kkrt"
        return self.output != "count" and self.min_intersection <= 1

    def requirements(self) -> Requirements:
        return Requirements(data_options=("weight", "missing", "event", "split_by", "inputs.ids"))

    def terms(self) -> Terms:
        return Terms(1, self.deadline, common=self.min_intersection)

    def facts(self) -> ProtocolFacts:
        return ProtocolFacts(
            reads_source=self.reads_source,
            vertical=VerticalFacts(uses_labels=False, review_ids=self.review_ids),
        )

    def omit_unsent(self, receives: Mapping[type[Message], tuple[str, ...]]) -> dict[type[Message], tuple[str, ...]]:
        """Return a host's messages without those that these settings rule out, so that no review lists them."""
        unsent = () if self.duplicates == "guest" else (RowCounts,)
        return {kind: senders for kind, senders in receives.items() if kind not in unsent}

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        async def program(me: Party) -> Alignment:
            alignment = await resume_checkpoint(me, Alignment, self.deadline)
            if alignment is not None:
                return alignment

            alignment = await align(me, self)
            if self.split is not None:
                alignment = await shared_split.agree_on_split(
                    me,
                    alignment,
                    self.split,
                    test=None,
                    min_rows=self.min_intersection,
                    deadline=self.deadline,
                    by_key=self.splits_by_key,
                )

            dataset = me.data.dataset
            if dataset is not None and dataset.has_table and dataset.raw.kept is not None:
                # Loading has dropped some rows, so the rows' positions in the source table are recorded too.
                alignment = structs.replace(alignment, positions=Tensor(dataset.raw.kept[alignment.rows.array]))

            return await save_checkpoint(me, alignment)

        guest_receives = checkpoint.GUEST | GUEST
        host_receives = checkpoint.HOST | self.omit_unsent(HOST)
        if self.split is not None:
            guest_receives |= shared_split.GUEST
            host_receives |= shared_split.HOST

        # The guest needs every host, so `needed` makes a host that fails tell the guest, which would otherwise time out.
        return {
            "guest": Role(program, guest_receives, starts=True, owns_data=True, saves=Alignment, result=Alignment),
            "host": Role(
                needed(program),
                host_receives,
                starts=True,
                reports=False,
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

    warn_of_unmatched_spellings(me.data.train.ids, settings.key, rows)
    alignment = Alignment(count, Tensor(rows), order, fingerprint_ids(me.data.train.ids))
    if settings.duplicates == "guest":
        return await repeat_rows(me, alignment, settings.key, settings.deadline)
    return alignment


async def _should_use_kkrt(me: Party, settings: PSI, n_ids: int) -> bool:
    """Return whether to use KKRT; all parties reach the same answer.

    The default is KKRT where it is faster and reveals no more. With KKRT the guest learns the intersection before it can
    check its size, so a plan with a minimum size uses ECDH.
    """
    (guest,) = me.roster["guest"]
    hosts = me.roster["host"]
    if settings.method is not None:
        return settings.method == "kkrt"
    if len(hosts) != 1 or not settings.may_use_kkrt:
        return False

    peer = hosts[0] if me.name == guest else guest
    await me.send(peer, ListSize(n_ids))
    _, peer_size = await expect(me, ListSize, {peer}, settings.deadline)
    return n_ids + peer_size.ids > KKRT_THRESHOLD


async def _intersect_ecdh(me: Party, settings: PSI, id_digests: Array, distinct_rows: Array) -> tuple[int, Array]:
    """Run ECDH-PSI; return the intersection size and this party's rows in it, unordered, or none if it gets no output.

    Each party's list travels around the ring of all parties, each of which blinds it, and ends at the guest. The guest
    intersects the lists. The matching positions then travel the same route backwards, so that each party can undo its shuffle.

    Args:
        id_digests, distinct_rows: the result of :func:`_hash_distinct_ids`.
    """
    ring = Ring((*me.roster["guest"], *me.roster["host"]))
    state = RingParty(me, ring, settings.output, settings.deadline)
    lists = await exchange_lists(state, id_digests, distinct_rows)

    if me.name == ring.guest:
        all_positions = await me.compute(intersect_tags, {name: lists[name] for name in ring.names})
        count = len(all_positions[0])
        await _send_size(me, settings, count)

        # Start each list's positions on their way back, at the party from which the guest received that list.
        for owner, positions in zip(ring.names, all_positions, strict=True):
            if owner in state.output_parties:
                previous_party = ring.predecessor(owner, ring.guest)
                await me.send(previous_party, Places(owner, Tensor(positions)))
    else:
        count = await _receive_size(me, settings)

    return count, await resolve_positions(state, count)


async def _intersect_kkrt(me: Party, settings: PSI, id_digests: Array, distinct_rows: Array) -> tuple[int, Array]:
    """Run KKRT with a single host; the result is as in :func:`_intersect_ecdh`."""
    (guest,) = me.roster["guest"]
    hosts = me.roster["host"]
    if len(hosts) != 1:
        raise ConfigError(f"method='kkrt' supports one host, but the run has {len(hosts)}; remove PSI.method")

    # Without duplicates, this avoids copying millions of ids.
    unique_digests = id_digests if len(distinct_rows) == len(id_digests) else id_digests[distinct_rows]
    if me.name != guest:
        index_by_position = await run_kkrt_sender(me, guest, unique_digests, settings.deadline)
        list_rows = distinct_rows[index_by_position]
        return await _receive_output(me, settings, list_rows)

    indices, positions = await run_kkrt_receiver(me, hosts[0], unique_digests, settings.deadline)
    await _send_output(me, settings, {hosts[0]: positions})
    return len(indices), distinct_rows[indices]


async def _intersect_unbalanced(me: Party, settings: PSI) -> tuple[int, Array, Array]:
    """Run either side of unbalanced PSI; return the intersection size, this party's rows in it and their digests."""
    setup = me.inputs["ids"]
    if not isinstance(setup, IdLists | IdKey):
        raise ConfigError(f"[inputs] ids must name an unbalanced_psi run, but '{me.name}' has no id list from that run")
    if settings.method == "kkrt" or settings.output == "count":
        raise ConfigError(
            "[inputs] ids uses ECDH and reveals the intersection to the guest; remove PSI.method and output='count'"
        )
    if settings.key != setup.key:
        raise ConfigError(f"the PSI setup used key = {list(setup.key)}, but PSI.key is {list(settings.key)}")

    # A host has the key of its published list, and the guest has all hosts' lists.
    if isinstance(setup, IdKey):
        return await _answer_unbalanced_query(me, settings, setup)
    return await _query_unbalanced_lists(me, settings, setup)


async def _answer_unbalanced_query(me: Party, settings: PSI, setup: IdKey) -> tuple[int, Array, Array]:
    """Run a host's side of :func:`_intersect_unbalanced`."""
    list_rows = await answer_lookup(me, setup, settings.deadline)
    count, rows = await _receive_output(me, settings, list_rows)
    return count, rows, await me.compute(hash_ids, me.data.train.ids[rows], settings.key)


async def _query_unbalanced_lists(me: Party, settings: PSI, setup: IdLists) -> tuple[int, Array, Array]:
    """Run the guest's side of :func:`_intersect_unbalanced`."""
    id_digests, distinct_rows = await _hash_distinct_ids(me, settings)
    queried = id_digests
    if not setup.restored:
        # Hashing normally *restores* an id that was saved as a float, so that 17.0 becomes 17. These stored lists hold such
        # an id as it was written, so the query must leave it as it is too.
        restore = False
        queried = await me.compute(hash_ids, me.data.train.ids, settings.key, restore)

    indices, positions = await look_up(me, setup, queried[distinct_rows], settings.deadline)
    await _send_output(me, settings, positions)

    rows = distinct_rows[indices]
    return len(indices), rows, id_digests[rows]


async def _hash_distinct_ids(me: Party, settings: PSI) -> tuple[Array, Array]:
    """Return the digests of the party's ids, and the row of each distinct id."""
    id_digests = await me.compute(hash_ids, me.data.train.ids, settings.key)

    duplicates = settings.duplicates
    if duplicates == "guest" and me.name in me.roster["guest"]:
        duplicates = "first"  # the other rows are added after the intersection
    return id_digests, await me.compute(deduplicate, id_digests, duplicates)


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
    positions = validate_positions(message.places.array, me.name, count, len(list_rows))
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
            f"the sites have fewer than {settings.min_intersection} ids in common",
            party=me.name,
            remedy="check that all sites use the same kind of id (the key 'number' ignores leading zeros, and"
            " 'digits' separators, but none a country prefix), or lower PSI.min_intersection",
        )


def sort_by_digest(id_digests: Array, rows: Array) -> tuple[Array, bytes]:
    """Sort the party's rows in the intersection by id digest; return them and a digest of that order.

    The order is the same at all parties and in every run on the same ids, and is effectively random.

    Args:
        id_digests: the digest of each row's id, uint8 of shape (common, 16).
        rows: int64 of shape (common,).
    """
    order = argsort_bytes(id_digests)
    return rows[order], blake2b(id_digests[order].tobytes(), digest_size=32, person=b"hansa.order").digest()
