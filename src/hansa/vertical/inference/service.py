"""A long-running prediction service: the parties load their model parts once, and then answer single requests.

A *request* comes from the guest's owner. A *query* goes from the guest to the hosts, and each host answers it with a
partial result, which the guest combines with its own part of the model. The guest queries only rows that all hosts have,
so no host learns an id that it lacks.

The parties first run PSI, as in :mod:`~hansa.vertical.inference.batch`. A request with only ids is for rows of that
intersection, and takes one round trip. A request that carries the guest's values may name any id. If it is not in the
intersection, the guest first looks it up at the hosts, in a further round trip; see :mod:`~hansa.vertical.inference.lookup`.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, TypeVar, final

import msgspec
import numpy as np
from msgspec.structs import asdict, replace

from hansa.config import validation
from hansa.config.aliases import accepts_former_spellings
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import ALIGNMENT_OPTIONS, Requirements
from hansa.core.learner import Learner
from hansa.core.message import Message
from hansa.core.party import Party, broadcast
from hansa.core.privacy.threat_model import EACH_HOST, THE_GUEST, Harm, Leak, ThreatModel
from hansa.core.protocol import (
    OWNER,
    Aggregation,
    Numbered,
    PredictionAnswer,
    PredictionRequest,
    Protocol,
    ProtocolFacts,
    Role,
    RowAnswer,
    RowRequest,
    ScorecardAnswer,
    VerticalFacts,
    Withdraw,
    sent_by,
)
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import DEFAULT_ROWS_PER_DAY, Terms
from hansa.core.wire_features import WireFeature
from hansa.errors import ConfigError, DataError, DeadlineExpired, MessageError, QuorumNotReached
from hansa.vertical.engine import masked_scores
from hansa.vertical.engine.aligned_rows import Alignment
from hansa.vertical.engine.receive import expect_from_each, needed
from hansa.vertical.inference.batch import BATCH, ModelPart, check_same_model, get_schema
from hansa.vertical.inference.lookup import HostList, IdIndex, IdLookup, TagList, find_listed, validate_points
from hansa.vertical.inference.new_rows import NewRows
from hansa.vertical.inference.online import (
    combine_answers,
    is_summed,
    open_guest_part,
    open_host_part,
    predict_present,
    validate_digests,
    validate_known,
)
from hansa.vertical.linear.model import RegressionPart
from hansa.vertical.psi import common_rows as alignment_messages
from hansa.vertical.psi.ecdh import hash_and_blind
from hansa.vertical.psi.ids import deduplicate, hash_ids, is_usable
from hansa.vertical.psi.protocol import PSI
from hansa.vertical.scorecard import reasons
from hansa.vertical.scorecard.card import ScorecardPart
from hansa.vertical.secureboost.model import GuestTrees, OwnSplits
from hansa.vertical.split_learning.protocol import NetworkPart

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest parties. For trees, the guest sees the direction of each row at every host split; for a regression,"
    " the sum of the hosts' scores of each row. Both can reveal feature values, as in ``joint_prediction``. So can a"
    " network's embeddings, which the guest sees as it did in training. A host"
    " sees the intersection of all parties' tables, and which of its rows the guest queries and when, but no"
    " prediction and none of the guest's values. For an id outside that intersection, a host sees that a lookup took"
    " place. It sees the id only if all hosts have it, and so learns that this customer is applying; otherwise it can"
    " tell only that some host lacks an id. The guest learns which hosts have each id that it looks up, the number of"
    " each host's ids, and how many are added and removed. Nothing proves that an id belongs to a real applicant, so"
    " the guest can test and score any person whose id it knows, within ``max_rows_per_day``. A host's answer does"
    " not depend on the guest's values, so varying them reveals no more than one answer does, but the guest can then"
    " compute that person's prediction for any values of its own." + reasons.DISCLOSURE,
    reveals=(
        Leak(
            f"{THE_GUEST} gets a prediction for each person whom it asks about, and can narrow down the hosts'"
            " values of that person",
            Harm.RECORDS,
        ),
        Leak(
            f"{THE_GUEST} also learns which of a host's columns count most against each person",
            Harm.RECORDS,
            when=lambda run: run.component.share_reasons,
        ),
        Leak(f"{EACH_HOST} learns which people in its data the guest asks about, and when", Harm.RECORDS),
    ),
)

_CHECKPOINT_INTERVAL: Final = 256
"""Requests between two checkpoints; the runtime recovers those since the last one."""
_QUOTA_HOURS: Final = 24
"""The window of a host's row quota, in hours."""
_MAX_IDS_LISTED_AT_START: Final = 1_000_000
"""A larger host computes its list at the first lookup, because the guest's timeout at the start might not allow for it."""
_MAX_DAYS: Final = 366
_SECONDS_PER_DAY: Final = 86_400
_Response = TypeVar("_Response", bound="ServedRows")


class ServiceQuestion(Numbered, frozen=True):
    """The guest's query: indices of aligned rows, int64 of shape (n,)."""

    tag = "hansa.service-question/1"
    discloses = "which aligned rows the guest queries"

    rows: Tensor


class IdQuestion(Numbered, frozen=True):
    """The guest's query for ids that all hosts are known to have: their digests, uint8 of shape (n, 16)."""

    tag = "hansa.id-question/1"
    discloses = "which of the receiver's rows the guest queries"

    ids: Tensor


class ServedRows(Numbered, frozen=True):
    """A host's partial result.

    Args:
        values: for a regression, its masked score of each row; for trees, the packed directions at all its splits; for
            a network, its embeddings, which ``secure_sum`` masks.
            Empty if the query exceeds the quota.
        left: the rows that remain in the host's 24-hour quota.
        answered: the number of rows in ``values``.
    """

    tag = "hansa.served-rows/1"
    discloses = (
        "the direction of each row at every split of a host, its embeddings, or the sum of all hosts' scores;"
        " the remaining quota"
    )

    values: Tensor
    left: int
    answered: int


class ServedIds(ServedRows, frozen=True):
    """The answer to an :class:`IdQuestion`. ``known`` says whether the host can still predict each row."""

    tag = "hansa.served-ids/1"

    known: Tensor


class ServedLookup(ServedRows, frozen=True):
    """The answer to a lookup. ``values`` are the guest's points, and ``listed`` is None if the guest has the list."""

    tag = "hansa.served-lookup/1"
    discloses = "which of the looked-up ids a host has, how many ids it has, and the remaining quota"

    listed: TagList | None


class ServiceClosed(Message, frozen=True):
    """The end of the service."""

    tag = "hansa.service-closed/1"
    discloses = "only that the service has ended"


class _Checkpoint(Message, frozen=True):
    """What a party's checkpoint holds in every release.

    Args:
        agreement: identifies the run and attempt that ``round`` and ``keys`` belong to.
        alignment: the PSI result.
        round: the sequence number of the last query.
        keys: a host's pairwise mask key with each other host, and whether this host subtracts that mask.
        served: the number of rows that a host served in each hour of its clock, up to a day back.
    """

    discloses = "nothing: it stays with the party"

    agreement: bytes
    alignment: Alignment
    round: int
    # Stored checkpoints have these fields, and a lambda keeps a field in the encoding despite omit_defaults.
    keys: list[tuple[bytes, bool]] = msgspec.field(default_factory=lambda: [])  # noqa: PIE807
    served: list[tuple[int, int]] = msgspec.field(default_factory=lambda: [])  # noqa: PIE807

    def table(self) -> dict[str, Array]:
        """Return the number of rows that the host served in each hour of its clock."""
        return {
            "hour": np.array([hour for hour, _ in self.served]),
            "rows": np.array([rows for _, rows in self.served]),
        }


class ServiceStateV1(_Checkpoint, frozen=True):
    """A party's checkpoint up to release 0.4.0. It is read, and never written."""

    tag = "hansa.service-state/1"


class ServiceState(_Checkpoint, frozen=True, kw_only=True, omit_defaults=True):
    """A party's checkpoint.

    Args:
        aligned_ids: the digest of each aligned row's id, by which the party finds it after its table has changed.
        lists: at the guest, its copy of each host's list for lookups.
        ends: when the period of a service with ``days`` ends, on the party's clock.
    """

    tag = "hansa.service-state/2"

    aligned_ids: Tensor
    lists: dict[str, TagList] = msgspec.field(default_factory=lambda: {})  # noqa: PIE807
    ends: float | None = None

    def find_timeout(self, idle: float, now: float) -> float:
        """Return the seconds for which the party waits for the next request or query."""
        return idle if self.ends is None else max(self.ends - now, 0.0)

    def has_ended(self, now: float) -> bool:
        """Return whether the service's period is over."""
        return self.ends is not None and now >= self.ends


@final
@accepts_former_spellings
@dataclass(frozen=True, kw_only=True)
class PredictionService(Protocol):
    """A prediction service: the guest's owner repeatedly requests predictions by id from an earlier run's model.

    ``hansa predict RUN --serve`` submits it. A network that was trained with ``noise_multiplier`` cannot be served,
    because repeated requests would average the noise out.

    The plan names the run, as in ``[inputs] model = "run:credit"``, and all hosts of that run take part. A
    :class:`~hansa.vertical.PredictionRequest` names rows of the guest's table. A :class:`~hansa.vertical.RowRequest` carries
    the guest's values instead, so it can score an applicant who arrived after the start. A host serves its own new rows if
    its binding has ``on_change = "continue"``. With a :class:`~hansa.vertical.Scorecard`, each answer also has points and
    reason codes.

    *Guarantees*:

    - The predictions equal those of :class:`~hansa.vertical.JointPrediction`, and a party learns no more than it does
      there, except for the rows and the time of each request, and which hosts have an id that the guest looks up.
    - No host serves more than ``max_rows_per_day`` rows in 24 hours, whatever the guest sends. A node counts all runs on
      the same data together, so a new run does not reset the quota. A node's policy caps it with ``max_rows_per_day``.

    On the guest's machine, ask with ``hansa predict RUN --id C600`` or
    ``hansa.deployment.predict(home, run, ["C600"])``. Such a request is for the rows that all parties had at the start.
    Any other id returns an error, and no host hears of it.

    For a new applicant, add ``--value income=0.4`` or ``rows=[{"income": 0.4}]``, with the columns as the training
    table had them after any column mapping. An id outside the intersection is first looked up by unbalanced PSI, which
    takes a second round trip. The answer's ``values`` are NaN for an id without a prediction, ``missing_at`` names the
    hosts that lack it, and ``warning`` reports values that the model does not know. A host's response does not depend
    on the guest's values, so repeating a request with others reveals nothing new.

    With ``on_change = "continue"``, a node reads a changed file again at the next request, and a database at most every
    ten seconds. If the new rows cannot be read, it keeps the earlier ones and logs a warning. A host's audit log
    records each version of its table, and every answer.

    A service answers one request at a time, and has no HTTP endpoint. It does not keep other runs waiting, but a node runs
    at most ``max_concurrent_runs`` services. To replace the model, end the service with ``hansa stop RUN``, and submit
    another.

    >>> import hansa as hs
    >>> ids, x = np.arange(200), np.random.default_rng(0).normal(size=(200, 3))
    >>> bank = hs.data.arrays(x[:, :1], (x.sum(axis=1) > 0).astype(int), ids=ids, features=["income"])
    >>> shop = hs.data.arrays(x[:, 1:], None, ids=ids)
    >>> few = hs.learners.GradientBoosting(rounds=5, max_depth=2, learning_rate=0.5)
    >>> credit = hs.simulate(hs.Plan(hs.vertical.SecureBoost(trees=few, security_level="toy")), {"guest": bank, "host": shop})
    >>> plan = hs.Plan(PredictionService(), inputs={"model": "run:credit"})
    >>> asked = {"guest": [PredictionRequest(1, [["7"], ["700"]]), RowRequest(2, [["700"]], [{"income": 1.5}])]}
    >>> run = hs.simulate(plan, {"guest": bank, "host": shop}, inputs={"model": credit}, asked=asked).raise_if_failed()
    >>> run.answers["guest"][0].problem
    "1 of 2 ids has no row that all parties share: '700'"
    >>> run.answers["guest"][1].missing_at
    [['host']]

    Args:
        align: the PSI settings.
        deadline: seconds that the guest waits for the hosts' responses to a request.
        idle: seconds without a request after which a service without ``days`` shuts down.
        max_rows_per_day: the maximum number of rows that each host serves in 24 hours. The lookup of an id counts as a
            row too.
        share_reasons: as in :class:`~hansa.vertical.JointPrediction`.
        days: the period for which the owners approve the service; 0 for none. It then survives quiet hours, and all parties
            serve their sources' current rows, whatever ``on_change`` says. ``hansa predict RUN --serve`` asks for 90.
    """

    uses = frozenset()
    reads_source = True

    align: PSI = field(default_factory=PSI)
    deadline: float = 10.0
    idle: float = 3600.0
    max_rows_per_day: int = DEFAULT_ROWS_PER_DAY
    share_reasons: tuple[str, ...] = ()
    days: float = field(default=0.0, repr=False)

    def __post_init__(self) -> None:
        coerce_fields(self)
        validation.positive("PredictionService.deadline", self.deadline)
        validation.count("PredictionService.max_rows_per_day", self.max_rows_per_day)
        if not 0 <= self.days <= _MAX_DAYS:
            raise ConfigError(f"PredictionService.days must be between 0 and {_MAX_DAYS}, not {self.days:g}")
        if self.align.output != "all":
            raise ConfigError(
                f"PredictionService: every party must learn the intersection, but output is {self.align.output!r}; "
                "remove align.output"
            )
        if not self.idle > 2 * self.deadline:
            raise ConfigError(
                f"PredictionService.idle must be above twice the deadline of {self.deadline:g} s, not {self.idle:g}"
            )

    @property
    def privacy_warnings(self) -> tuple[str, ...]:
        return reasons.warn_of_sharing(self.share_reasons)

    def requirements(self) -> Requirements:
        return Requirements(data_options=(*ALIGNMENT_OPTIONS, "weight", "event", "split_by", "inputs.model"))

    def terms(self) -> Terms:
        if self.days:
            timeout = max(self.deadline, self.align.deadline)
            return Terms(1, timeout, rows_a_day=self.max_rows_per_day, period=self.days * _SECONDS_PER_DAY)
        return Terms(1, max(self.idle, self.align.deadline), rows_a_day=self.max_rows_per_day)

    def facts(self) -> ProtocolFacts:
        return ProtocolFacts(
            waits_for="nobody",
            wire_features=frozenset([WireFeature.SERVICE_PERIOD] if self.days else []),
            reads_source=self.reads_source,
            vertical=VerticalFacts(
                uses_labels=False,
                alignment=self.align,
                review_ids=self.align.review_ids,
                share_reasons=self.share_reasons,
            ),
        )

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        async def guest(me: Party) -> None:
            await _run_guest(self, me)

        async def host(me: Party) -> None:
            await _run_host(self, me)

        to_guest = sent_by("host", kinds=(ModelPart, ServedRows, ServedIds, ServedLookup, Withdraw))
        to_guest |= sent_by(OWNER, kinds=(PredictionRequest, RowRequest))
        to_guest |= reasons.list_reason_messages(self.share_reasons)
        to_host = sent_by("guest", kinds=(ServiceQuestion, IdQuestion, IdLookup, ServiceClosed)) | masked_scores.HOST

        # The state refers to rows by their ids, and a new attempt aligns them again.
        return {
            "guest": Role(
                guest,
                alignment_messages.GUEST_WITHOUT_SPLIT | to_guest,
                starts=True,
                owns_data=True,
                saves=ServiceState,
                also_saves=(ServiceStateV1,),
                row_dependence="none",
            ),
            "host": Role(
                needed(host),
                alignment_messages.HOST_WITHOUT_SPLIT | to_host,
                starts=True,
                multi_party=True,
                owns_data=True,
                peers=True,
                saves=ServiceState,
                also_saves=(ServiceStateV1,),
                row_dependence="none",
            ),
        }


@final
class _Table:
    """One version of a party's rows, which a service finds by their ids.

    Raises:
        DataError: the model cannot read the table, or it has duplicate ids.
    """

    def __init__(self, me: Party, part: GuestTrees | OwnSplits | RegressionPart | NetworkPart, settings: PSI) -> None:
        self.rows = NewRows(me, get_schema(part), accepts_nan=isinstance(part, GuestTrees | OwnSplits))
        self.id_digests = hash_ids(self.rows.ids, settings.key)

        # An earlier run that the parties align by has already decided on duplicates.
        duplicates = "first" if me.inputs.keys() & {"alignment", "ids"} else settings.duplicates
        may_repeat = duplicates != "first" and me.name in me.roster["guest"]
        first_rows = deduplicate(self.id_digests, "first" if may_repeat else duplicates)
        self.index = IdIndex(self.id_digests, first_rows)

        # A request with only an ID would not say which of its rows it means.
        later_rows = np.setdiff1d(np.arange(len(self.id_digests)), first_rows) if may_repeat else first_rows[:0]
        self.repeated_rows = self.index.find(self.id_digests[later_rows])


async def _start_service(protocol: PredictionService, me: Party, table: _Table) -> tuple[ServiceState, bool]:
    """Align the party's rows, or recover the alignment. Return the state, and whether this is a new attempt."""
    saved = me.saved if isinstance(me.saved, _Checkpoint) else None
    if saved is not None and saved.agreement == me.agreement:
        if isinstance(saved, ServiceState):
            return saved, False
        aligned = await table.rows.align(protocol.align, saved.alignment)
        return ServiceState(**asdict(saved), aligned_ids=Tensor(table.id_digests[aligned.rows])), False

    # A new attempt uses fresh keys: an interrupted one may have used its own for queries after the last checkpoint.
    aligned = await table.rows.align(protocol.align)
    table.rows.encode(aligned.rows)  # a value that the model cannot read fails the start, and not a request
    served = [] if saved is None else saved.served
    aligned_ids = Tensor(table.id_digests[aligned.rows])
    if not np.array_equal(table.index.find(aligned_ids.array), aligned.rows):
        raise DataError("align.key does not tell the aligned ids apart; use the key of the run in [inputs] alignment")

    ends = saved.ends if isinstance(saved, ServiceState) else None
    if protocol.days and ends is None:
        ends = me.now() + protocol.days * _SECONDS_PER_DAY
    return ServiceState(me.agreement, aligned.alignment, 0, served=served, aligned_ids=aligned_ids, ends=ends), True


async def _run_host(protocol: PredictionService, me: Party) -> None:
    """Serve the guest's queries until the service closes or idles out."""
    part, card = open_host_part(me)
    guest = me.roster["guest"][0]
    reasons.check_sharing(me, card, protocol.share_reasons)

    host = _Host(protocol, me, part, card if me.name in protocol.share_reasons else None)
    state, is_new = await _start_service(protocol, me, host.table)
    if len(host.listed) <= _MAX_IDS_LISTED_AT_START:
        _ = host.listed.tag_list  # so that the first lookup does not wait for it
    if is_new:
        await me.send(guest, ModelPart(part.whole))
        if is_summed(part):
            keys = await masked_scores.agree_on_mask_keys(me, 1, protocol.align.deadline)
            state = replace(state, keys=list(keys))
        await me.save(state)

    kinds: Any = (ServiceQuestion, IdQuestion, IdLookup, ServiceClosed)
    while True:
        try:
            query: ServiceQuestion | IdQuestion | IdLookup | ServiceClosed
            _, query = await me.recv(kinds, within=state.find_timeout(protocol.idle, me.now()), sender=guest)
        except DeadlineExpired:
            return

        if isinstance(query, ServiceClosed) or state.has_ended(me.now()):
            return
        if query.round <= state.round:  # a duplicate; a mask must never be used twice
            continue

        state = await host.answer(state, query)
        if query.round % _CHECKPOINT_INTERVAL == 0:
            await me.save(state)


@final
class _Host:
    """A host's part of the model and its current table. ``card`` is None unless the host shares its reasons."""

    def __init__(
        self,
        protocol: PredictionService,
        me: Party,
        part: OwnSplits | RegressionPart | NetworkPart,
        card: ScorecardPart | None,
    ) -> None:
        self._protocol = protocol
        self._me = me
        self._part = part
        self._card = card
        self._shard = me.data
        self.table = _Table(me, part, protocol.align)
        self.listed = HostList(me, self.table.index)

    async def answer(self, state: ServiceState, query: ServiceQuestion | IdQuestion | IdLookup) -> ServiceState:
        """Send the guest the response to a query, and return the state after charging the quota."""
        me = self._me
        await self._follow_source()

        queried = _validate_query(query, state)
        hour = int(me.now() // 3600)
        served, left = charge_quota(state.served, hour, len(queried), self._protocol.max_rows_per_day)

        responses: Sequence[Message]
        if left < 0:  # the query exceeds the quota, so it was not charged
            responses = [ServedRows(query.round, Tensor(np.zeros(0, np.uint8)), left=left + len(queried), answered=0)]
        elif isinstance(query, IdLookup):
            points, listed = self.listed.answer(query)
            responses = [ServedLookup(query.round, Tensor(points), left, answered=len(points), listed=listed)]
        else:
            responses = self._predict(state, query, queried, left)

        # After a crash the table may be a later one, so a replay must take these responses from the journal.
        is_journalled = not isinstance(query, ServiceQuestion)
        for response in responses:
            await me.send(me.roster["guest"][0], await me.compute(_journal, response) if is_journalled else response)
        return replace(state, round=query.round, served=served)

    def _predict(
        self, state: ServiceState, query: ServiceQuestion | IdQuestion, id_digests: Array, left: int
    ) -> list[Message]:
        """Return the partial result for some ids, and the reasons if the host shares them."""
        rows = self.table.index.find(id_digests)
        keys = _derive_query_keys(state.keys, query)
        secret = self._me.secret("unknown", query.round)
        try:
            x, present, values = predict_present(self.table.rows, self._part, rows, keys, secret)
        except DataError as error:  # it may quote a cell, so only this host's owner sees it
            logging.getLogger(__name__).warning("%s: %s", self._me.name, error)
            return [Withdraw(query.round, "it cannot read a queried row")]

        response: Message = ServedIds(query.round, Tensor(values), left, answered=len(rows), known=Tensor(present))
        if isinstance(query, ServiceQuestion):
            if not present.all():
                return [Withdraw(query.round, "it no longer has a queried row")]
            response = ServedRows(query.round, Tensor(values), left, answered=len(rows))

        if self._card is None:
            return [response]
        return [response, reasons.describe_reasons(self._card, x, query.round, present)]

    async def _follow_source(self) -> None:
        """Take over the source's newer rows, unless they cannot be served."""
        me = self._me
        await me.reload_data()
        if me.data is self._shard:
            return

        self._shard = me.data
        try:
            self.table = _Table(me, self._part, self._protocol.align)
        except DataError as error:
            logging.getLogger(__name__).warning("%s: the service keeps its earlier rows: %s", me.name, error)
        else:
            self.listed = HostList(me, self.table.index, self.listed)


def _journal(response: Message) -> Message:
    """Return a response unchanged. As the result of ``compute``, it is recorded."""
    return response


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


async def _run_guest(protocol: PredictionService, me: Party) -> None:
    """Serve the owner's requests one at a time."""
    part, card = open_guest_part(me)
    reasons.check_sharing(me, card, protocol.share_reasons)

    table = _Table(me, part, protocol.align)
    state, is_new = await _start_service(protocol, me, table)
    if is_new:
        await check_same_model(me, part, protocol.align.deadline)
        await me.save(state)

    guest = _Guest(protocol, me, part, card, table, state)
    while True:
        try:
            # Idle out before the hosts do, so that they are still up for a last-moment request.
            timeout = max(guest.state.find_timeout(protocol.idle, me.now()) - protocol.deadline, 0.0)
            _, request = await me.recv(PredictionRequest, within=timeout, sender=OWNER)
        except DeadlineExpired:
            await broadcast(me, me.roster["host"], ServiceClosed())
            return

        checkpoints = guest.state.round // _CHECKPOINT_INTERVAL
        await me.send(OWNER, await guest.answer(request))
        if guest.state.round // _CHECKPOINT_INTERVAL > checkpoints:
            await me.save(guest.state)


class _Results(NamedTuple):
    """The predictions for a request. A scorecard also has points and reasons; see :class:`ScorecardAnswer`."""

    values: Tensor
    points: Tensor | None
    reasons: list[list[str]]


@final
@dataclass
class _Guest:
    """The guest's side of a running service. Each exchange with the hosts has its own round in ``state``."""

    protocol: PredictionService
    me: Party
    part: GuestTrees | RegressionPart | NetworkPart
    card: ScorecardPart | None
    table: _Table
    state: ServiceState

    def __post_init__(self) -> None:
        self._aligned = IdIndex(self.state.aligned_ids.array)
        self._shard = self.me.data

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
        except (DataError, QuorumNotReached) as error:
            kind = RowAnswer if isinstance(request, RowRequest) else PredictionAnswer
            return kind(request.round, Tensor(np.zeros(0)), str(error))

    def _begin_round(self) -> None:
        self.state = replace(self.state, round=self.state.round + 1)

    async def _answer_ids(self, request: PredictionRequest, ids: Array) -> PredictionAnswer:
        """Predict rows of the intersection, with the values in the guest's table."""
        id_digests = hash_ids(ids, self.protocol.align.key)
        aligned_rows = self._aligned.find(id_digests)
        own_rows = self.table.index.find(id_digests)
        self._require_single_rows(request, own_rows)
        is_known = (aligned_rows >= 0) & (own_rows >= 0)
        problem = _describe_ids(request, ~is_known, "no row that all parties share")
        if not is_known.any():
            return PredictionAnswer(request.round, Tensor(np.zeros(0)), problem)

        x = self.table.rows.encode(own_rows[is_known])
        query = ServiceQuestion(self.state.round, Tensor(aligned_rows[is_known]))
        responses = await self._ask_hosts(dict.fromkeys(self.me.roster["host"], query), ServedRows, len(x))

        results = await self._combine(x, responses, np.flatnonzero(is_known), is_known)
        if results.points is None:
            return PredictionAnswer(request.round, results.values, problem)
        return ScorecardAnswer(request.round, results.values, problem, points=results.points, reasons=results.reasons)

    def _require_single_rows(self, request: PredictionRequest, own_rows: Array) -> None:
        problem = _describe_ids(request, np.isin(own_rows, self.table.repeated_rows) & (own_rows >= 0), "several rows")
        if problem:
            raise DataError(f"{problem}; give the values of the one that you mean")

    async def _answer_current_rows(self, request: PredictionRequest, ids: Array) -> PredictionAnswer:
        """Predict rows of the guest's current table, which the hosts may have added since the start."""
        await self.me.reload_data()
        if self.me.data is not self._shard:
            self.table = _Table(self.me, self.part, self.protocol.align)
            self._shard = self.me.data

        id_digests = hash_ids(ids, self.protocol.align.key)
        own_rows = self.table.index.find(id_digests)
        self._require_single_rows(request, own_rows)

        positions = np.flatnonzero(own_rows >= 0)
        x = self.table.rows.encode(own_rows[positions])
        results, is_missing = await self._predict_at_hosts(id_digests, own_rows >= 0, x, positions)

        is_unshared = np.any([own_rows < 0, *is_missing.values()], axis=0)
        problem = _describe_ids(request, is_unshared, "no row that all parties share")
        if results.points is None:
            return PredictionAnswer(request.round, results.values, problem)
        return ScorecardAnswer(request.round, results.values, problem, points=results.points, reasons=results.reasons)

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
            return _Results(Tensor(np.full(len(id_digests), np.nan)), None, []), is_missing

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

        # Whatever is wrong with the request shows before any host hears of it.
        id_digests = hash_ids(ids, self.protocol.align.key)
        rows = self.table.rows.read_request(request.rows, ids)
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
            problem="; ".join(filter(None, problems)),
            missing_at=[[host for host, mask in is_missing.items() if mask[row]] for row in range(len(ids))],
            warning=rows.describe_unknown(all_rows),
            **results._asdict(),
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

        self.state = replace(self.state, lists=lists)
        self._begin_round()
        return is_missing

    async def _ask_hosts(
        self, queries: Mapping[str, Message], kind: type[_Response], n_rows: int
    ) -> dict[str, _Response]:
        """Send each host its query of ``n_rows`` rows, and return their responses.

        Raises:
            QuorumNotReached: a host timed out or withdrew.
            DataError: the query exceeds a host's quota.
        """
        for host, query in queries.items():
            await self.me.send(host, query)

        received = await expect_from_each(self.me, ServedRows, list(queries), self.protocol.deadline, self.state.round)
        responses = {}
        for host, response in received.items():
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
        """Return the results for all rows of a request, with NaN where ``is_known`` is false.

        ``queried`` are the rows to which the guest's features ``x`` and the hosts' responses belong.
        """
        partials = {host: response.values.array for host, response in responses.items()}
        sharing = self.protocol.share_reasons
        values, scored = await combine_answers(
            self.me, self.part, self.card, x, partials, sharing, self.protocol.deadline, self.state.round
        )

        def spread(of_queried: Array) -> Tensor:
            of_all = np.full((len(is_known), *of_queried.shape[1:]), np.nan)
            of_all[is_known] = of_queried[is_known[queried]]
            return Tensor(of_all)

        if scored is None:
            return _Results(spread(values), None, [])

        reasons_by_row: list[list[str]] = [[] for _ in is_known]
        for row, names in zip(queried.tolist(), scored.reasons.tolist(), strict=True):
            reasons_by_row[row] = [name for name in names if name and is_known[row]]
        return _Results(spread(values), spread(scored.points), reasons_by_row)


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
