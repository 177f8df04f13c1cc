"""A host's program in a prediction service: it answers the guest's queries from its current rows, within its limits."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, final

import numpy as np
from msgspec.structs import replace

from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.protocol import OWNER, Withdraw
from hansa.core.protocol.messages import ExportRequest
from hansa.core.tensor import Array, Tensor
from hansa.errors import DataError, DeadlineExpired, MessageError, NonFinite
from hansa.vertical.engine import masked_scores
from hansa.vertical.inference.batch import BATCH, ModelPart
from hansa.vertical.inference.lookup import HostList, IdLookup, validate_points
from hansa.vertical.inference.online import (
    is_summed,
    open_host_part,
    predict_present,
    validate_digests,
)
from hansa.vertical.inference.score_counts import ScoreCounts
from hansa.vertical.inference.service_messages import (
    HELD,
    UNREADABLE,
    IdQuestion,
    ServedIds,
    ServedLookup,
    ServedRows,
    ServiceClosed,
    ServiceQuestion,
)
from hansa.vertical.inference.service_state import (
    ServiceSettings,
    ServiceState,
    get_accepted_export,
    is_checkpoint_due,
    recover_state,
    start_state,
)
from hansa.vertical.inference.service_table import CurrentTable, ExportHeldError, Table
from hansa.vertical.linear.model import RegressionPart
from hansa.vertical.scorecard import reasons
from hansa.vertical.scorecard.card import ScorecardPart
from hansa.vertical.secureboost.model import OwnSplits
from hansa.vertical.split_learning.protocol import NetworkPart

_QUOTA_HOURS: Final = 24
"""The window of a host's row quota, in hours."""
_MAX_IDS_LISTED_AT_START: Final = 1_000_000
"""A larger host computes its list at the first lookup, because the guest's timeout at the start might not allow for it."""


async def run_host(protocol: ServiceSettings, me: Party) -> None:
    """Serve the guest's queries until the service closes or idles out."""
    part, card = open_host_part(me)
    guest = me.roster["guest"][0]
    reasons.check_sharing(me, card, protocol.share_reasons)

    source = CurrentTable(me, part, protocol.align, get_accepted_export(me))
    host = _Host(protocol, me, part, card if me.name in protocol.share_reasons else None, source)
    state = recover_state(me)
    if state is None:
        state = await start_state(me, source, protocol.align, protocol.days)
        host.prepare_lookups()
        await me.send(guest, ModelPart(part.whole))
        if is_summed(part):
            keys = await masked_scores.agree_on_mask_keys(me, 1, protocol.align.deadline)
            state = replace(state, keys=list(keys))
        await me.save(state)
    else:
        received = me.skip_replay()
        if any(isinstance(message, ServiceClosed) for message in received or ()):
            return
        if received is not None:
            state = await host.continue_after_restart(state, received)

        with suppress(DataError):  # each answer will say so
            await source.read()
        host.prepare_lookups()

    kinds: Any = (ServiceQuestion, IdQuestion, IdLookup, ServiceClosed, ExportRequest)
    last_query_time = me.now()
    while True:
        try:
            timeout = state.find_timeout(max(protocol.idle - (me.now() - last_query_time), 0.0), me.now())
            query: ServiceQuestion | IdQuestion | IdLookup | ServiceClosed | ExportRequest
            _, query = await me.recv(kinds, within=timeout, sender=(guest, OWNER))
        except DeadlineExpired:
            return

        if isinstance(query, ServiceClosed) or state.has_ended(me.now()):
            return
        if isinstance(query, ExportRequest):
            status = await source.review(query)
            state = await host.save_acceptance(state)
            await me.send(OWNER, status)
            continue

        last_query_time = me.now()
        if query.round <= state.round:  # a duplicate; a mask must never be used twice
            continue

        earlier_round = state.round
        state = await host.answer(state, query)
        if is_checkpoint_due(earlier_round, state.round):
            state = await host.save(state)


@final
class _Host:
    """A host's part of the model and its current table. ``card`` is None unless the host shares its reasons."""

    def __init__(
        self,
        protocol: ServiceSettings,
        me: Party,
        part: OwnSplits | RegressionPart | NetworkPart,
        card: ScorecardPart | None,
        source: CurrentTable,
    ) -> None:
        self._protocol = protocol
        self._me = me
        self._part = part
        self._card = card
        self._source = source
        self._listed: tuple[Table, HostList] | None = None

        saved_scores = me.saved.scores if isinstance(me.saved, ServiceState) else None
        self._scores = ScoreCounts(protocol.max_scores_per_id, saved_scores)

    async def save(self, state: ServiceState) -> ServiceState:
        """Save a checkpoint with the accepted export and the counts of scores, and return it."""
        state = replace(state, accepted=self._source.accepted, scores=self._scores.pack(self._get_hour()))
        await self._me.save(state)
        return state

    async def save_acceptance(self, state: ServiceState) -> ServiceState:
        """Save a checkpoint if another export has been accepted, so that all queries after a checkpoint concern its export."""
        return state if self._source.accepted is state.accepted else await self.save(state)

    async def continue_after_restart(self, state: ServiceState, received: Sequence[Message]) -> ServiceState:
        """Return a checkpoint's state with the round of the last query that the host received, so that no mask is used twice.

        The checkpoint lacks the rows that were served since. A restart does not refill the quota all the same, because the
        node counts each answer in its ledger before it leaves, and withholds those beyond the plan's quota. The host does
        not know which of the queries it has answered, so it counts a score for every id in them.
        """
        queries = [query for query in received if isinstance(query, ServiceQuestion | IdQuestion | IdLookup)]
        for query in queries:
            if not isinstance(query, IdLookup):
                self._count_scores(_validate_query(query, state))

        last_round = max((query.round for query in queries), default=0)
        if last_round > state.round:
            # The guest may still be waiting for that answer. If it is not, it drops this message as a duplicate.
            await self._me.send(self._me.roster["guest"][0], Withdraw(last_round, "it has just restarted"))
            state = replace(state, round=last_round)

        return await self.save(state)

    def _count_scores(self, id_digests: Array) -> Array:
        """Count a score of each id on the accepted export, and return a mask of those that have none left."""
        accepted = self._source.accepted
        return self._scores.charge(id_digests, "" if accepted is None else accepted.version, self._get_hour())

    def _get_hour(self) -> int:
        return int(self._me.now() // 3600)

    def prepare_lookups(self) -> None:
        """Compute the list of a small table's ids, so that the first lookup does not wait for it."""
        table = self._source.last_readable
        if table is not None and len(table.id_digests) <= _MAX_IDS_LISTED_AT_START:
            _ = self._list_ids(table).tag_list

    def _list_ids(self, table: Table) -> HostList:
        """Return the list for lookups in a version of the table."""
        listed_table, earlier = self._listed or (None, None)
        if earlier is not None and listed_table is table:
            return earlier

        listed = HostList(self._me, table.index, earlier)
        self._listed = table, listed
        return listed

    async def answer(self, state: ServiceState, query: ServiceQuestion | IdQuestion | IdLookup) -> ServiceState:
        """Send the guest the response to a query, and return the state after charging the quota."""
        me = self._me
        guest = me.roster["guest"][0]
        queried = _validate_query(query, state)
        try:
            table = await self._source.read()
        except DataError as error:
            await me.send(guest, Withdraw(query.round, HELD if isinstance(error, ExportHeldError) else UNREADABLE))
            return replace(state, round=query.round)

        served, left = charge_quota(state.served, self._get_hour(), len(queried), self._protocol.max_rows_per_day)

        responses: Sequence[Message]
        if left < 0:  # the query exceeds the quota, so it was not charged
            responses = [ServedRows(query.round, Tensor(np.zeros(0, np.uint8)), left=left + len(queried), answered=0)]
        elif isinstance(query, IdLookup):
            points, listed = self._list_ids(table).answer(query)
            responses = [ServedLookup(query.round, Tensor(points), left, answered=len(points), listed=listed)]
        else:
            responses = self._predict(table, state, query, queried, left)

        state = await self.save_acceptance(replace(state, round=query.round, served=served))
        for response in responses:
            await me.send(guest, response)
        return state

    def _predict(
        self, table: Table, state: ServiceState, query: ServiceQuestion | IdQuestion, id_digests: Array, left: int
    ) -> list[Message]:
        """Return the partial result for some ids, and the reasons if the host shares them."""
        rows = table.index.find(id_digests)
        is_withheld = np.zeros(len(rows), bool)
        is_withheld[rows >= 0] = self._count_scores(id_digests[rows >= 0])
        rows[is_withheld] = -1  # like a row that the host lacks, it then hides the other hosts' scores too

        keys = _derive_query_keys(state.keys, query)
        secret = self._me.secret("unknown", query.round)
        try:
            x, present, values = predict_present(table.rows, self._part, rows, keys, secret)
        except (DataError, NonFinite) as error:  # it may quote a cell, so only this host's owner sees it
            logging.getLogger(__name__).warning("%s: %s", self._me.name, error)
            return [Withdraw(query.round, "it cannot read a queried row")]

        known = present | is_withheld
        response: ServedRows = ServedIds(query.round, Tensor(values), left, answered=len(rows), known=Tensor(known))
        if isinstance(query, ServiceQuestion):
            if not known.all():
                return [Withdraw(query.round, "it no longer has a queried row")]
            response = ServedRows(query.round, Tensor(values), left, answered=len(rows))

        if is_withheld.any():
            response = replace(response, withheld=Tensor(is_withheld))

        if self._card is None:
            return [response]
        return [response, reasons.describe_reasons(self._card, x, query.round, present)]


def charge_quota(
    served: Sequence[tuple[int, int]], hour: int, rows: int, max_rows: int
) -> tuple[list[tuple[int, int]], int]:
    """Charge a query to the quota; return the new counts and the rows left. If that is negative, nothing is charged.

    >>> charge_quota([(1, 5), (20, 3)], 26, 4, 10)
    ([(20, 3), (26, 4)], 3)
    >>> charge_quota([(20, 3)], 26, 8, 10)
    ([(20, 3)], -1)

    Args:
        served: the rows served, by hour.
        hour: the current hour.
        rows: the size of the query.
        max_rows: the quota for 24 hours.
    """
    window = {past_hour: count for past_hour, count in served if past_hour >= hour - _QUOTA_HOURS}
    remaining = max_rows - sum(window.values()) - rows
    if remaining >= 0:
        window[hour] = window.get(hour, 0) + rows
    return list(window.items()), remaining


def _validate_query(query: ServiceQuestion | IdQuestion | IdLookup, state: ServiceState) -> Array:
    """Return the digests of the queried ids, or the points of a lookup.

    Raises:
        MessageError: they are too many, or are malformed.
    """
    if isinstance(query, IdLookup):
        return validate_points(query.points)
    if isinstance(query, IdQuestion):
        return validate_digests(query.ids)

    aligned_ids = state.aligned_ids.array
    rows = query.rows.array
    is_index_vector = rows.dtype == np.int64 and rows.ndim == 1 and len(rows) <= BATCH
    if not is_index_vector or not ((rows >= 0) & (rows < len(aligned_ids))).all():
        raise MessageError(
            f"malformed query: expected up to {BATCH} int64 indices into the {len(aligned_ids)} aligned rows"
        )

    id_digests: Array = aligned_ids[rows]
    return id_digests


def _derive_query_keys(
    keys: Sequence[tuple[bytes, bool]], query: ServiceQuestion | IdQuestion
) -> Sequence[tuple[bytes, bool]]:
    """Derive the mask keys for one query. They depend on its rows, so masks cancel only if all hosts got the same query."""
    if not keys:
        return ()

    from hansa.crypto.primitives.prg import subkey

    queried = query.rows if isinstance(query, ServiceQuestion) else query.ids
    rows = queried.array.tobytes().hex()
    return [(subkey(key, rows, query.round), subtract) for key, subtract in keys]
