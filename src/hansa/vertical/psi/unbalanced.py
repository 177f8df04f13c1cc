"""Unbalanced PSI: each host blinds its large set once, and the guest then queries small sets against it [1, 2].

With H a hash to ristretto255, k the host's secret scalar and r a fresh scalar of the guest:

    setup   host -> guest   k H(y) for each of the host's ids y, truncated to tags and sorted
    query   guest -> host   r H(x) for each of the guest's ids x
            host -> guest   k r H(x)
            guest           x is in the intersection if the tag of r^-1 k r H(x) = k H(x) is in the host's list

A *tag* is a point shortened to 16 bytes, which is enough to compare it. The number of scalar multiplications in a query
depends only on the guest's set. A later plan names the setup run, as in ``[inputs] ids = "run:accounts"``; any protocol
that aligns its parties then uses these lists, through :func:`look_up` and :func:`answer_lookup`.

*Lifetime of the key*: k serves every run that names the list, and is stored in the host's state of the setup run. Each
machine deletes its part with that run, on request or after the ``retention`` period in its settings; the list is unusable
after that. Anyone who steals both k and the list can test guessed ids, so repeat the setup after a compromise. A guest
that makes up ids learns which of them a host has; ``max_queries`` limits how many it can try in one attempt at a run.

References:
    [1] Baldi, Baronio, De Cristofaro, Gasti and Tsudik, "Countering GATTACA: efficient and secure testing of
        fully-sequenced human genomes", CCS 2011.
    [2] Resende and Aranha, "Faster unbalanced private set intersection", FC 2018.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal, final

import numpy as np

from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import Requirements
from hansa.core.learner import Learner
from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.privacy.threat_model import THE_GUEST, Harm, Leak, ThreatModel
from hansa.core.protocol import Aggregation, Protocol, ProtocolFacts, Role, VerticalFacts, Withdraw, sent_by
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import Terms
from hansa.errors import ConfigError, DataError, MalformedMessage
from hansa.vertical.engine import checkpoint
from hansa.vertical.engine.aligned_rows import fingerprint_ids
from hansa.vertical.engine.checkpoint import Resumable, resume_checkpoint, save_checkpoint
from hansa.vertical.engine.receive import expect, needed
from hansa.vertical.psi import ecdh
from hansa.vertical.psi.byte_rows import argsort_bytes, as_byte_strings, match_rows
from hansa.vertical.psi.ecdh import POINT_BYTES, TAG_BYTES, split_batches
from hansa.vertical.psi.id_review import ReviewsIds
from hansa.vertical.psi.ids import check_key, deduplicate, hash_ids
from hansa.vertical.psi.messages import MATCHING

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest parties. The guest learns the size of each host's set and, in each later run, which of its own ids"
    " each host has. A host learns the size of the query and of the intersection of all parties, and the intersection"
    " itself if the plan outputs it to the hosts. It cannot link two queries for the same ids by their blinded points."
    " Everything else is pseudorandom under the decisional Diffie-Hellman assumption, with BLAKE2b as a random oracle.",
    reveals=(
        Leak(
            f"{THE_GUEST} learns how many people each host holds, and gets an index with which it can later look up"
            " its own people",
            Harm.SITE,
        ),
    ),
)


class ListedIds(Message, frozen=True):
    """One batch of a host's sorted list: the tags of k H(y).

    Args:
        part, parts: the batch number, from 0, and the number of batches.
        tags: uint8 of shape (n, 16).
    """

    tag = "hansa.listed-ids/1"
    discloses = "how many ids a host has; the blinded ids are pseudorandom"
    content_kind = "sizes"
    plain_contents = ("its IDs in a blinded form, and their number",)

    part: int
    parts: int
    tags: Tensor


class AskedIds(Message, frozen=True):
    """One batch of the guest's query r H(x), or of the host's response k r H(x).

    Args:
        part, parts: the batch number, from 0, and the number of batches.
        points: uint8 of shape (n, 32).
    """

    tag = "hansa.asked-ids/1"
    discloses = "to a host, how many ids the guest has; to the guest, which of its ids the host has"
    content_kind = "overlap"
    plain_contents = (MATCHING,)

    part: int
    parts: int
    points: Tensor


class IdLists(Resumable, frozen=True, omit_defaults=True):
    """The guest's state after :class:`UnbalancedPSI`.

    Args:
        lists: each host's sorted tags, uint8 of shape (n, 16).
        salt: the salt of the setup run.
        key: the id normalization rules.
        restored: whether the lists hold ``17.0`` as ``17``, as all new lists do.
    """

    tag = "hansa.id-lists/1"
    discloses = "nothing: it stays with the party"

    lists: dict[str, Tensor]
    salt: bytes
    key: tuple[str, ...]
    restored: bool = False


class IdKey(Resumable, frozen=True):
    """A host's state after :class:`UnbalancedPSI`.

    Args:
        secret: the 32-byte seed of its secret scalar.
        rows: the host's row for each position in its list, int64 of shape (n,).
        ids: a digest of its ids, to detect that its table has changed.
        most: the maximum number of ids that the guest may query in one run; 0 for no limit.
        salt, key: as in :class:`IdLists`.
    """

    tag = "hansa.id-key/1"
    discloses = "nothing: it stays with the party"

    secret: bytes
    rows: Tensor
    ids: bytes
    most: int
    salt: bytes
    key: tuple[str, ...]

    def __repr__(self) -> str:
        return f"IdKey({self.rows.shape[0]} ids, secret not shown)"  # printing a run prints its results


@final
@dataclass(frozen=True, kw_only=True)
class UnbalancedPSI(ReviewsIds, Protocol):
    """Unbalanced PSI: each host blinds its ids once, so that later runs can cheaply intersect a small set with them.

    >>> import hansa as hs
    >>> shop = hs.data.arrays([[7.0], [8.0], [9.0]], None, ids=["eve", "ada", "max"])
    >>> bank = hs.data.arrays([[1.0], [2.0]], [0, 1], ids=["ada", "bob"])
    >>> listed = hs.simulate(hs.Plan(UnbalancedPSI()), {"guest": bank, "host": shop}).raise_if_failed()
    >>> plan = hs.Plan(hs.vertical.PSI(), inputs={"ids": "run:shop"})
    >>> run = hs.simulate(plan, {"guest": bank, "host": shop}, inputs={"ids": listed}).raise_if_failed()
    >>> run.results["guest"].rows.array.tolist(), run.results["host"].rows.array.tolist()
    ([0], [1])

    Args:
        key: the id normalization rules, as in :class:`~hansa.vertical.PSI`; later runs must use the same.
        max_queries: the maximum number of ids that the guest may query in one later run; 0 for no limit. A restarted run
            counts from 0 again.
        duplicates: ``"refuse"`` rejects a table with duplicate ids; ``"first"`` uses the first row of each.
        deadline: the timeout for each message, in seconds.
    """

    uses = frozenset()
    reads_source = True

    key: tuple[str, ...] = ("text",)
    max_queries: int = 0
    duplicates: Literal["refuse", "first"] = "refuse"
    deadline: float = 3600.0

    def __post_init__(self) -> None:
        coerce_fields(self)
        check_key("UnbalancedPSI.key", self.key)
        validation.count("UnbalancedPSI.max_queries", self.max_queries, least=0)
        validation.positive("UnbalancedPSI.deadline", self.deadline)
        validation.choice("UnbalancedPSI.duplicates", self.duplicates, ("refuse", "first"))

    def requirements(self) -> Requirements:
        return Requirements(data_options=("weight", "missing", "event", "split_by"))

    def terms(self) -> Terms:
        return Terms(1, self.deadline)

    def facts(self) -> ProtocolFacts:
        return ProtocolFacts(
            reads_source=self.reads_source,
            vertical=VerticalFacts(uses_labels=False, review_ids=self.review_ids),
        )

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        async def guest(me: Party) -> IdLists:
            lists = await resume_checkpoint(me, IdLists, self.deadline)
            if lists is None:
                return await save_checkpoint(me, await _receive_lists(me, self))
            return lists

        async def host(me: Party) -> IdKey:
            key = await resume_checkpoint(me, IdKey, self.deadline)
            if key is None:
                return await save_checkpoint(me, await _publish_list(me, self))
            return key

        return {
            "guest": Role(
                guest,
                checkpoint.GUEST | sent_by("host", kinds=(ListedIds, Withdraw)),
                starts=True,
                reports=False,
                owns_data=True,
                saves=IdLists,
                result=IdLists,
            ),
            "host": Role(
                needed(host),
                checkpoint.HOST,
                starts=True,
                reports=False,
                multi_party=True,
                owns_data=True,
                saves=IdKey,
                result=IdKey,
            ),
        }


async def _publish_list(me: Party, settings: UnbalancedPSI) -> IdKey:
    """Run a host's side of the setup: send the guest the sorted tags of its ids."""
    ids = me.data.train.ids
    secret = me.secret("ids/number")
    salt = me.agreement

    id_digests = await me.compute(hash_ids, ids, settings.key)
    rows = await me.compute(deduplicate, id_digests, settings.duplicates)

    tags = [await me.compute(ecdh.hash_to_tags, batch, salt, secret) for batch in split_batches(id_digests[rows])]
    all_tags = np.concatenate(tags)
    order = await me.compute(argsort_bytes, all_tags)

    sorted_batches = split_batches(all_tags[order])
    for number, batch in enumerate(sorted_batches):
        await me.send(me.roster["guest"][0], ListedIds(number, len(sorted_batches), Tensor(batch)))

    return IdKey(
        secret=secret,
        rows=Tensor(rows[order]),
        ids=fingerprint_ids(ids),
        most=settings.max_queries,
        salt=salt,
        key=settings.key,
    )


async def _receive_lists(me: Party, settings: UnbalancedPSI) -> IdLists:
    """Run the guest's side of the setup: receive and check each host's list."""
    # For each host, the batches received so far, by number. They may arrive in any order.
    received: dict[str, dict[int, Array]] = {host: {} for host in me.roster["host"]}
    pending = set(received)
    while pending:
        sender, message = await expect(me, ListedIds, pending, settings.deadline)
        tags = message.tags.array
        if not 0 <= message.part < message.parts or tags.dtype != np.uint8 or tags.shape[1:] != (TAG_BYTES,):
            raise MalformedMessage(
                f"malformed id list from '{sender}': batch {message.part} of {message.parts}, "
                f"{tags.dtype} of shape {tags.shape}"
            )

        received[sender][message.part] = tags
        if len(received[sender]) == message.parts:
            pending.discard(sender)

    lists = {host: np.concatenate([parts[part] for part in sorted(parts)]) for host, parts in received.items()}
    for host, tags in lists.items():
        values = as_byte_strings(tags)
        if not (values[:-1] < values[1:]).all():
            raise MalformedMessage(f"malformed id list from '{host}': it is unsorted or has a duplicate")

    tensors = {host: Tensor(tags) for host, tags in lists.items()}
    return IdLists(lists=tensors, salt=me.agreement, key=settings.key, restored=True)


async def look_up(me: Party, state: IdLists, id_digests: Array, deadline: float) -> tuple[Array, dict[str, Array]]:
    """Run the guest's side of a query.

    Args:
        me: the guest.
        state: its state from the setup run.
        id_digests: its distinct id digests, uint8 of shape (n, 16).
        deadline: seconds to wait for each message.

    Returns: the indices of the ids that all hosts have, and their positions in each host's list; each int64 of shape
        (common,).

    Raises:
        ConfigError: a host of this run has no list.
    """
    missing = sorted(set(me.roster["host"]) - set(state.lists))
    if missing:
        raise ConfigError(
            f"the run in [inputs] ids has no list of {', '.join(missing)}; repeat unbalanced_psi with every host"
        )

    common = np.arange(len(id_digests))  # the ids that all hosts so far have
    positions = {}
    for index, host in enumerate(me.roster["host"]):
        secret = me.secret("ids/mask", index)
        tags = await _query_tags(me, host, id_digests, state.salt, secret, deadline)
        list_positions, id_indices = await me.compute(match_rows, state.lists[host].array, tags)

        positions[host] = np.full(len(id_digests), -1)  # -1 marks an id that this host lacks.
        positions[host][id_indices] = list_positions
        common = common[positions[host][common] >= 0]

    return common, {host: positions[host][common] for host in positions}


async def _query_tags(me: Party, host: str, id_digests: Array, salt: bytes, secret: bytes, deadline: float) -> Array:
    """Return the tag of k H(x) under a host's scalar k for each id x. ``secret`` blinds the ids towards the host."""
    batches = split_batches(id_digests)
    for part, batch in enumerate(batches):
        points = await me.compute(ecdh.hash_and_blind, batch, salt, secret)
        await me.send(host, AskedIds(part, len(batches), Tensor(points)))

    tags: dict[int, Array] = {}
    while len(tags) < len(batches):
        _, message = await expect(me, AskedIds, {host}, deadline)
        if not 0 <= message.part < len(batches) or not _has_valid_points(message, len(batches[message.part])):
            raise MalformedMessage(
                f"malformed PSI response from '{host}': batch {message.part} does not match the query"
            )
        tags[message.part] = await me.compute(ecdh.unblind_to_tags, message.points.array, secret)

    return np.concatenate([tags[part] for part in sorted(tags)])


async def answer_lookup(me: Party, state: IdKey, deadline: float) -> Array:
    """Run a host's side of a query; return its row for each position in its list, int64 of shape (n,).

    Raises:
        DataError: the table has changed, or the query exceeds the host's limit.
    """
    if fingerprint_ids(me.data.train.ids) != state.ids:
        raise DataError("this party's ids have changed since the PSI setup; run unbalanced_psi again")

    max_queries = state.most
    answered_batches: set[int] = set()
    n_queried = 0
    n_batches = 1  # The first message gives the true number.
    while len(answered_batches) < n_batches:
        guest, message = await expect(me, AskedIds, set(me.roster["guest"]), deadline)
        n_batches = message.parts
        if not 0 <= message.part < n_batches or not _has_valid_points(message, count=None):
            raise MalformedMessage(
                f"malformed PSI query from '{guest}': batch {message.part} of {n_batches} is invalid"
            )
        if message.part in answered_batches:
            continue

        answered_batches.add(message.part)
        n_queried += len(message.points.array)
        if max_queries and n_queried > max_queries:
            raise DataError(
                f"'{guest}' queries more than the {max_queries} ids that UnbalancedPSI.max_queries allows in one run"
            )

        truncate_to_tags = False  # The guest needs whole points to remove its own scalar.
        points = await me.compute(ecdh.blind, message.points.array, state.secret, truncate_to_tags)
        await me.send(guest, AskedIds(message.part, n_batches, Tensor(points)))

    return state.rows.array


def _has_valid_points(message: AskedIds, count: int | None) -> bool:
    """Return whether a message holds ``count`` encoded points, or any number of them if it is None."""
    points = message.points.array
    if points.dtype != np.uint8:
        return False

    expected_count = len(points) if count is None else count
    return points.shape == (expected_count, POINT_BYTES)
