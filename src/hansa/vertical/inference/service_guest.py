"""The guest's program in a prediction service: it answers its owner's requests, for which it queries the hosts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, TypeVar, final

import numpy as np
from msgspec.structs import replace

from hansa.core.message import Message
from hansa.core.party import Party, broadcast
from hansa.core.protocol import (
    OWNER,
    PredictionAnswer,
    PredictionRequest,
    RowAnswer,
    RowRequest,
    ScorecardAnswer,
)
from hansa.core.protocol.messages import ExportRequest
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import SCORE_WINDOW_DAYS
from hansa.errors import DataError, DeadlineExpired, MessageError, NonFinite, QuorumNotReached
from hansa.vertical.engine.receive import expect_from_each
from hansa.vertical.inference.batch import BATCH, check_same_model
from hansa.vertical.inference.lookup import IdIndex, IdLookup, find_listed, validate_points
from hansa.vertical.inference.online import (
    combine_answers,
    open_guest_part,
    validate_known,
)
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
from hansa.vertical.psi.ecdh import hash_and_blind
from hansa.vertical.psi.ids import hash_ids, is_usable
from hansa.vertical.scorecard import reasons
from hansa.vertical.scorecard.card import ScorecardPart
from hansa.vertical.secureboost.model import GuestTrees
from hansa.vertical.split_learning.protocol import NetworkPart

_MAX_ROUNDS_PER_REQUEST: Final = 2
"""A lookup and a query."""
_ACCEPTANCE: Final = (
    "the service gives no score until its owner mends the export or accepts it; see there: hansa pending"
)
_Response = TypeVar("_Response", bound="ServedRows")


async def run_guest(protocol: ServiceSettings, me: Party) -> None:
    """Serve the owner's requests one at a time."""
    part, card = open_guest_part(me)
    reasons.check_sharing(me, card, protocol.share_reasons)

    source = CurrentTable(me, part, protocol.align, get_accepted_export(me))
    state = recover_state(me)
    if state is None:
        state = await start_state(me, source, protocol.align, protocol.days)
        await check_same_model(me, part, protocol.align.deadline)
        await me.save(state)
    else:
        state = await _continue_after_restart(me, state)
        with suppress(DataError):  # each answer will say so
            await source.read()

    guest = _Guest(protocol, me, part, card, source, state)
    kinds: Any = (PredictionRequest, ExportRequest)
    while True:
        try:
            # Idle out before the hosts do, so that they are still up for a last-moment request. They hear only of queries.
            idle = protocol.idle - (me.now() - guest.last_query_time)
            timeout = max(guest.state.find_timeout(idle, me.now()) - protocol.deadline, 0.0)
            request: PredictionRequest | ExportRequest
            _, request = await me.recv(kinds, within=timeout, sender=OWNER)
        except DeadlineExpired:
            await broadcast(me, me.roster["host"], ServiceClosed())
            return

        earlier_round = guest.state.round
        response: Message
        if isinstance(request, ExportRequest):
            response = await source.review(request)
        else:
            response = await guest.answer(request)

        # The owner may rely on an acceptance as soon as the response arrives.
        if source.accepted is not guest.state.accepted:
            guest.state = replace(guest.state, accepted=source.accepted)
            await me.save(guest.state)

        await me.send(OWNER, response)
        if is_checkpoint_due(earlier_round, guest.state.round):
            await me.save(guest.state)


async def _continue_after_restart(me: Party, state: ServiceState) -> ServiceState:
    """Return a checkpoint's state with a round that no query has had, because the hosts ignore any other."""
    received = me.skip_replay()
    if received is None:
        return state

    requests = [message for message in received if isinstance(message, PredictionRequest)]
    if requests:
        # The owner may still be waiting for that answer. If not, the node drops this one.
        await me.send(OWNER, _refuse(requests[-1], "the service has just restarted; ask again"))

    state = replace(state, round=state.round + _MAX_ROUNDS_PER_REQUEST * len(requests))
    await me.save(state)
    return state


class _Results(NamedTuple):
    """The predictions for a request. A scorecard also has points and reasons; see :class:`ScorecardAnswer`.

    ``withheld`` has a mask of the ids that a host has scored on too many exports, for each such host.
    """

    values: Tensor
    points: Tensor | None
    reasons: list[list[str]]
    withheld: Mapping[str, Array]
    shortfalls: Mapping[str, Tensor] = {}


@final
@dataclass
class _Guest:
    """The guest's side of a running service. Each exchange with the hosts has its own round in ``state``."""

    protocol: ServiceSettings
    me: Party
    part: GuestTrees | RegressionPart | NetworkPart
    card: ScorecardPart | None
    source: CurrentTable
    state: ServiceState

    def __post_init__(self) -> None:
        self._aligned = IdIndex(self.state.aligned_ids.array)
        self.last_query_time = self.me.now()

    async def answer(self, request: PredictionRequest) -> PredictionAnswer:
        """Return the answer to a request, with the reason if it fails."""
        self._begin_round()
        try:
            ids = _validate_ids(request, self.protocol.align.key)
            if isinstance(request, RowRequest):
                return await self._answer_rows(request, ids)
            if self.protocol.days:
                return await self._answer_current_rows(request, ids)
            return await self._answer_ids(request, ids)
        except (DataError, NonFinite, QuorumNotReached) as error:
            return _refuse(request, str(error))

    async def _read_table(self) -> Table:
        """Return the guest's current rows, or raise a ``DataError`` that says why they cannot be read."""
        try:
            return await self.source.read()
        except ExportHeldError as error:
            raise DataError(f"the guest's new export is held: {error}; {_ACCEPTANCE}") from None
        except DataError as error:
            raise DataError(f"the guest cannot read its current rows: {error}") from None

    def _begin_round(self) -> None:
        self.state = replace(self.state, round=self.state.round + 1)

    async def _answer_ids(self, request: PredictionRequest, ids: Array) -> PredictionAnswer:
        """Predict rows of the intersection, with the values in the guest's table."""
        table = await self._read_table()
        id_digests = hash_ids(ids, self.protocol.align.key)
        aligned_rows = self._aligned.find(id_digests)
        own_rows = _find_single_rows(table, request, id_digests)
        is_known = (aligned_rows >= 0) & (own_rows >= 0)
        problem = _describe_ids(request, ~is_known, "no row that all parties share")
        if not is_known.any():
            return PredictionAnswer(request.round, Tensor(np.zeros(0)), problem)

        x = table.rows.encode(own_rows[is_known])
        query = ServiceQuestion(self.state.round, Tensor(aligned_rows[is_known]))
        responses = await self._ask_hosts(dict.fromkeys(self.me.roster["host"], query), ServedRows, len(x))

        results = await self._combine(x, responses, np.flatnonzero(is_known), is_known)
        return _make_answer(request, results, problem)

    async def _answer_current_rows(self, request: PredictionRequest, ids: Array) -> PredictionAnswer:
        """Predict rows of the guest's current table, which the hosts may have added since the start."""
        table = await self._read_table()
        id_digests = hash_ids(ids, self.protocol.align.key)
        own_rows = _find_single_rows(table, request, id_digests)

        positions = np.flatnonzero(own_rows >= 0)
        x = table.rows.encode(own_rows[positions])
        results, is_missing = await self._predict_at_hosts(id_digests, own_rows >= 0, x, positions)

        is_unshared = np.any([own_rows < 0, *is_missing.values()], axis=0)
        problem = _describe_ids(request, is_unshared, "no row that all parties share")
        return _make_answer(request, results, problem)

    async def _predict_at_hosts(
        self, id_digests: Array, is_wanted: Array, x: Array, positions: Array
    ) -> tuple[_Results, dict[str, Array]]:
        """Return the results for the wanted ids, and for each host a mask of those that it lacks.

        ``x`` holds the guest's features of the ids at ``positions``.
        """
        is_missing = await self._look_up(id_digests, is_wanted)
        is_known = is_wanted & ~np.any(list(is_missing.values()), axis=0)
        queried = np.flatnonzero(is_known)
        if not len(queried):
            return _Results(Tensor(np.full(len(id_digests), np.nan)), None, [], {}), is_missing

        query = IdQuestion(self.state.round, Tensor(id_digests[queried]))
        responses = await self._ask_hosts(dict.fromkeys(is_missing, query), ServedIds, len(queried))
        for host, response in responses.items():
            is_missing[host][queried] = ~validate_known(response.known, len(queried), host)
            is_known &= ~is_missing[host]
        return await self._combine(x[np.isin(positions, queried)], responses, queried, is_known), is_missing

    async def _answer_rows(self, request: RowRequest, ids: Array) -> RowAnswer:
        """Predict with the request's own values, for the ids that all hosts have."""
        if len(request.rows) != len(ids):
            raise DataError(f"the request has {len(ids)} ids, but {len(request.rows)} rows; give one row for each id")

        # The request needs none of the table's rows, but only the way in which they are read. If an export has jumped,
        # the request's values may have done so too, as with a new unit.
        try:
            table = await self._read_table()
            table_warning = ""
        except DataError as error:
            if self.source.last_readable is None or self.source.is_held:
                raise
            table = self.source.last_readable
            table_warning = str(error)

        # Whatever is wrong with the request shows before any host hears of it.
        id_digests = hash_ids(ids, self.protocol.align.key)
        rows = table.rows.read_request(request.rows, ids)
        all_rows = np.arange(len(rows.positions))
        x = rows.encode(all_rows)
        is_usable_id = is_usable(id_digests)
        is_selected = np.isin(np.arange(len(ids)), rows.positions)

        results, is_missing = await self._predict_at_hosts(id_digests, is_usable_id & is_selected, x, rows.positions)

        problems = [
            _describe_ids(request, ~is_usable_id, "a placeholder or an invalid form"),
            _describe_ids(request, ~is_selected, "a missing value, or values outside the study cohort"),
            *(_describe_ids(request, mask, f"no row at the host '{host}'") for host, mask in is_missing.items()),
        ]
        return RowAnswer(
            round=request.round,
            values=results.values,
            problem=_join(*problems, _describe_withheld(request, results)),
            missing_at=[[host for host, mask in is_missing.items() if mask[row]] for row in range(len(ids))],
            points=results.points,
            reasons=results.reasons,
            shortfalls=dict(results.shortfalls),
            warning=_join(rows.describe_unknown(all_rows), table_warning),
        )

    async def _look_up(self, id_digests: Array, is_wanted: Array) -> dict[str, Array]:
        """Return for each host a mask of the wanted ids that it lacks. Those of the intersection need no lookup."""
        is_missing = {host: np.zeros(len(id_digests), bool) for host in self.me.roster["host"]}
        is_new = is_wanted & (self._aligned.find(id_digests) < 0)
        if not is_new.any():
            return is_missing

        # Equal ids would give equal points.
        distinct_ids, id_numbers = np.unique(id_digests[is_new], axis=0, return_inverse=True)
        secret = self.me.secret("lookup/mask", self.state.round)
        points = Tensor(hash_and_blind(distinct_ids, self.me.agreement, secret))

        lists = dict(self.state.lists)
        lookups = {
            host: IdLookup(self.state.round, points, lists[host].version if host in lists else b"")
            for host in is_missing
        }
        for host, response in (await self._ask_hosts(lookups, ServedLookup, len(distinct_ids))).items():
            if response.listed is not None:
                lists[host] = response.listed
            is_listed = find_listed(validate_points(response.values, len(distinct_ids)), secret, lists.get(host))
            is_missing[host][is_new] = ~is_listed[id_numbers.ravel()]

        # The query that follows needs a round of its own.
        self.state = replace(self.state, lists=lists)
        self._begin_round()
        return is_missing

    async def _ask_hosts(
        self, queries: Mapping[str, Message], kind: type[_Response], n_rows: int
    ) -> dict[str, _Response]:
        """Send each host its query of ``n_rows`` rows, and return their responses.

        Raises:
            QuorumNotReached: a host timed out or withdrew.
            DataError: a host cannot read its rows or holds its export, or the query exceeds its quota.
        """
        self.last_query_time = self.me.now()
        for host, query in queries.items():
            await self.me.send(host, query)

        try:
            received = await expect_from_each(
                self.me, ServedRows, list(queries), self.protocol.deadline, self.state.round
            )
        except QuorumNotReached as error:
            for host, reason in (error.missing or {}).items():
                if reason == HELD:
                    jump = "is unfinished or differs sharply from its last"
                    raise DataError(f"the new export of the host '{host}' {jump}; {_ACCEPTANCE}") from None
                if reason == UNREADABLE:
                    remedy = "its owner finds the cause in its node's log, and the service recovers once that is mended"
                    raise DataError(f"the host '{host}' cannot read its current rows; {remedy}") from None
            raise

        responses = {}
        for host, response in received.items():
            # A host refuses a query with an empty response, whose quota is smaller than the query.
            is_refused = not response.values.shape[0] and not response.answered and response.left < n_rows
            if is_refused:
                raise DataError(
                    f"daily quota exceeded: '{host}' has {response.left:,} rows left, but the request has {n_rows:,}"
                )
            if not isinstance(response, kind):
                raise MessageError(f"malformed response from '{host}': expected {kind.__name__}")
            responses[host] = response
        return responses

    async def _combine(
        self, x: Array, responses: Mapping[str, ServedRows], queried: Array, is_known: Array
    ) -> _Results:
        """Return the results for all rows of a request, with NaN where ``is_known`` is false or a host withholds a row.

        ``queried`` are the rows to which the guest's features ``x`` and the hosts' responses belong.
        """
        partials = {host: response.values.array for host, response in responses.items()}
        sharing = self.protocol.share_reasons
        values, scored = await combine_answers(
            self.me, self.part, self.card, x, partials, sharing, self.protocol.deadline, self.state.round
        )

        withheld = {}
        for host, response in responses.items():
            if response.withheld is not None:
                withheld[host] = np.zeros(len(is_known), bool)
                withheld[host][queried] = validate_known(response.withheld, len(queried), host)
                is_known = is_known & ~withheld[host]

        def spread(of_queried: Array) -> Tensor:
            of_all = np.full((len(is_known), *of_queried.shape[1:]), np.nan)
            of_all[is_known] = of_queried[is_known[queried]]
            return Tensor(of_all)

        if scored is None:
            return _Results(spread(values), None, [], withheld)

        reasons_by_row: list[list[str]] = [[] for _ in is_known]
        for row, names in zip(queried.tolist(), scored.reasons.tolist(), strict=True):
            reasons_by_row[row] = [name for name in names if name and is_known[row]]

        shortfalls = {hosts: spread(totals) for hosts, totals in scored.shortfalls.items()}
        return _Results(spread(values), spread(scored.points), reasons_by_row, withheld, shortfalls)


def _make_answer(request: PredictionRequest, results: _Results, problem: str) -> PredictionAnswer:
    """Return the answer to a request for rows of the guest's table."""
    problem = _join(problem, _describe_withheld(request, results))
    if results.points is None:
        return PredictionAnswer(request.round, results.values, problem)
    return ScorecardAnswer(
        request.round,
        results.values,
        problem,
        points=results.points,
        reasons=results.reasons,
        shortfalls=dict(results.shortfalls),
    )


def _describe_withheld(request: PredictionRequest, results: _Results) -> str:
    """Say which ids of a request the hosts have scored on too many exports; empty if there are none."""
    limit = f"reached max_scores_per_id within {SCORE_WINDOW_DAYS} days"
    clauses = [_describe_ids(request, mask, f"{limit} at the host '{host}'") for host, mask in results.withheld.items()]
    return _join(*clauses)


def _refuse(request: PredictionRequest, problem: str) -> PredictionAnswer:
    """Return the answer to a request that has failed as a whole."""
    kind = RowAnswer if isinstance(request, RowRequest) else PredictionAnswer
    return kind(request.round, Tensor(np.zeros(0)), problem)


def _join(*clauses: str) -> str:
    return "; ".join(filter(None, clauses))


def _find_single_rows(table: Table, request: PredictionRequest, id_digests: Array) -> Array:
    """Return the guest's row for each id of a request, or -1.

    Raises:
        DataError: an id has several rows.
    """
    rows = table.index.find(id_digests)
    problem = _describe_ids(request, np.isin(rows, table.repeated_rows) & (rows >= 0), "several rows")
    if problem:
        raise DataError(f"{problem}; give the values of the one that you mean")
    return rows


def _validate_ids(request: PredictionRequest, key: Sequence[str]) -> Array:
    """Return a request's ids, shape (n,), or (n, k) for a composite key.

    Raises:
        DataError: the ids do not match the plan's key.
    """
    if not 0 < len(request.ids) <= BATCH or any(len(id_parts) != len(key) for id_parts in request.ids):
        raise DataError(f"a request needs 1 to {BATCH} ids, each with {len(key)} components")

    ids = np.array(request.ids, dtype=str)
    return ids[:, 0] if len(key) == 1 else ids


def _describe_ids(request: PredictionRequest, mask: Array, fault: str) -> str:
    """Say how many ids of a request have a fault, and name the first; empty if none has."""
    count = int(mask.sum())
    if not count:
        return ""

    first = " ".join(request.ids[int(mask.argmax())])
    return f"{count} of {len(mask)} ids {'has' if count == 1 else 'have'} {fault}: {first[:100]!r}"
