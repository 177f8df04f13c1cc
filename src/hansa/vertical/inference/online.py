"""Online inference: low-latency predictions for a few rows, in one round trip from the guest to each host.

:mod:`hansa.vertical.inference.batch` first runs PSI, which takes several round trips and hides the ids outside the
intersection. Here the guest sends a digest of each id instead. For a regression with several hosts, the hosts agree on
pairwise masks while the query is in flight. A party's ``part`` and its digest ``whole`` are as in that module.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, final

import numpy as np

from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import ALIGNMENT_OPTIONS, Requirements
from hansa.core.learner import Learner
from hansa.core.message import Message
from hansa.core.party import Party, broadcast
from hansa.core.privacy.threat_model import EACH_HOST, THE_GUEST, Harm, Leak, ThreatModel
from hansa.core.protocol import (
    OBSERVER,
    Aggregation,
    Numbered,
    Progress,
    Protocol,
    ProtocolFacts,
    Role,
    VerticalFacts,
    Withdraw,
    sent_by,
)
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import UNCOUNTED, Terms
from hansa.errors import DataError, MessageError
from hansa.vertical.engine import masked_scores
from hansa.vertical.engine.receive import expect, expect_from_each, needed
from hansa.vertical.inference.batch import (
    BATCH,
    get_schema,
    missing_model_error,
    unpack_directions,
)
from hansa.vertical.inference.embeddings import embed, predict_from_embeddings, require_no_noise
from hansa.vertical.inference.new_rows import NewRows
from hansa.vertical.inference.predictions import Predictions, collect_predictions
from hansa.vertical.linear.conclusion import predict_from_score
from hansa.vertical.linear.model import RegressionPart
from hansa.vertical.psi.id_review import ReviewsIds
from hansa.vertical.psi.ids import check_key, hash_ids, is_usable
from hansa.vertical.scorecard import disclosure, reasons
from hansa.vertical.scorecard.card import ScorecardPart, open_model
from hansa.vertical.scorecard.reasons import Scored
from hansa.vertical.secureboost.model import GuestTrees, OwnSplits
from hansa.vertical.split_learning.protocol import NetworkPart

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest parties. The guest sees which of its ids each host has. For trees it also sees the direction of each"
    " row at every host split, and for a regression the sum of the hosts' scores of each row that all of them have;"
    " both can reveal feature values, as in ``joint_prediction``. So can a network's embeddings, which the guest sees"
    " as it did in training, and without ``secure_sum`` even for a row that another host lacks."
    " A host sees which of its rows the guest queries, and"
    " can recover the other queried ids by a dictionary attack on their digests. It sees no prediction. Every node can"
    " fetch the number of rows predicted, so a query for one id tells a host that has it whether all other hosts do."
    + disclosure.DISCLOSURE
    + " A host shares the reasons of every queried row that it has, even if another host lacks the row.",
    reveals=(
        Leak(
            f"{THE_GUEST} learns, for each person whom it asks about, which hosts have that person in their data",
            Harm.INFERENCE,
        ),
        *disclosure.SCORE_LEAKS,
        Leak(
            f"{EACH_HOST} learns which people in its data the guest asks about, and can guess the IDs of the others",
            Harm.RECORDS,
        ),
    ),
)
_DIGEST_BYTES: Final = 16
_ROUND: Final = 1
"""The number of the run's only exchange of messages."""


class Question(Message, frozen=True):
    """The guest's query.

    Args:
        model: the digest of the model that all parties have a part of.
        ids: the digest of each id, uint8 of shape (n, 16).
    """

    tag = "hansa.online-question/1"
    discloses = "which of the receiver's ids the guest queries, and a digest of each other queried id"

    model: bytes
    ids: Tensor


class RowAnswers(Numbered, frozen=True):
    """A host's partial result.

    Args:
        known: whether the host has each row.
        values: for a regression, its masked score of each row; for trees, the packed directions at all its splits; for
            a network, its embeddings, which ``secure_sum`` masks.
    """

    tag = "hansa.row-answers/1"
    discloses = (
        "which queried rows a host has, and their direction at each of its splits, their embeddings, "
        "or the sum of all hosts' scores for the rows that all of them have"
    )

    known: Tensor
    values: Tensor


@final
@dataclass(frozen=True, kw_only=True)
class OnlinePrediction(ReviewsIds, Protocol):
    """Online inference: the guest gets predictions for a few rows from an earlier run's model, in one round
    trip to each host.

    The plan names the run, as in ``[inputs] model = "run:credit"``, and all hosts of that run take part. A
    scorecard also gives each row's points and reason codes.

    *Guarantees*: the predictions equal those of :class:`~hansa.vertical.JointPrediction`.

    >>> import hansa as hs
    >>> ids, x = np.arange(200), np.random.default_rng(0).normal(size=(200, 3))
    >>> bank = hs.data.arrays(x[:, :1], (x.sum(axis=1) > 0).astype(int), ids=ids)
    >>> shop = hs.data.arrays(x[:, 1:], None, ids=ids)
    >>> few = hs.learners.GradientBoosting(rounds=5, max_depth=2, learning_rate=0.5)
    >>> credit = hs.simulate(hs.Plan(hs.vertical.SecureBoost(trees=few, security_level="toy")), {"guest": bank, "host": shop})
    >>> plan = hs.Plan(OnlinePrediction(), inputs={"model": "run:credit"})
    >>> caller = hs.data.arrays([[2.0]], None, ids=[7])
    >>> run = hs.simulate(plan, {"guest": caller, "host": shop}, inputs={"model": credit}).raise_if_failed()
    >>> run.results["guest"].values.array.shape, len(run.log.entries)
    ((1,), 3)

    Args:
        key: the id normalization rules, as in :class:`~hansa.vertical.PSI`.
        share_reasons: as in :class:`~hansa.vertical.JointPrediction`.
        deadline: the timeout for each message, in seconds.
    """

    uses = frozenset()
    reads_source = True

    key: tuple[str, ...] = field(default=("text",))
    share_reasons: tuple[str, ...] = ()
    deadline: float = 10.0

    def __post_init__(self) -> None:
        coerce_fields(self)
        validation.positive("OnlinePrediction.deadline", self.deadline)
        check_key("OnlinePrediction.key", self.key)

    @property
    def privacy_warnings(self) -> tuple[str, ...]:
        return disclosure.warn_of_sharing(self.share_reasons)

    def requirements(self) -> Requirements:
        return Requirements(data_options=(*ALIGNMENT_OPTIONS, "weight", "event", "split_by", "inputs.model"))

    def terms(self) -> Terms:
        return Terms(1, self.deadline, rows_a_day=UNCOUNTED)

    def facts(self) -> ProtocolFacts:
        return ProtocolFacts(
            reads_source=self.reads_source,
            vertical=VerticalFacts(uses_labels=False, review_ids=self.review_ids, share_reasons=self.share_reasons),
        )

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        async def guest(me: Party) -> Predictions:
            return await _run_guest(self, me)

        async def host(me: Party) -> None:
            await _run_host(self, me)

        to_guest = sent_by("host", kinds=(RowAnswers, Withdraw)) | reasons.list_reason_messages(self.share_reasons)
        to_host = sent_by("guest", kinds=(Question,)) | sent_by("host", kinds=(masked_scores.MaskKey,))
        return {
            "guest": Role(guest, to_guest, starts=True, owns_data=True, result=Predictions),
            "host": Role(
                needed(host), to_host, starts=True, reports=False, multi_party=True, owns_data=True, peers=True
            ),
        }


def open_host_part(me: Party) -> tuple[OwnSplits | RegressionPart | NetworkPart, ScorecardPart | None]:
    """Return a host's part of a finished model that can answer queries, and its scorecard if it is one."""
    part, card = open_model(me)
    if not isinstance(part, OwnSplits | RegressionPart | NetworkPart) or not part.whole:
        raise missing_model_error(me)
    if isinstance(part, NetworkPart):
        require_no_noise(part)
    return part, card


def open_guest_part(me: Party) -> tuple[GuestTrees | RegressionPart | NetworkPart, ScorecardPart | None]:
    """Return the guest's part of a finished model that can answer queries, and its scorecard if it is one."""
    part, card = open_model(me)
    if not isinstance(part, GuestTrees | RegressionPart | NetworkPart) or not part.whole:
        raise missing_model_error(me)
    if isinstance(part, NetworkPart):
        require_no_noise(part)
    return part, card


def is_summed(part: OwnSplits | RegressionPart | NetworkPart) -> bool:
    """Return whether the guest may see only the sum of the hosts' partial results, which therefore need masks."""
    if isinstance(part, NetworkPart):
        return part.network.secure_sum
    return isinstance(part, RegressionPart)


async def _run_host(protocol: OnlinePrediction, me: Party) -> None:
    """Evaluate the host's part of the model on the queried rows."""
    part, card = open_host_part(me)
    reasons.check_sharing(me, card, protocol.share_reasons)

    table = NewRows(me, part.trained_on, accepts_nan=not isinstance(part, NetworkPart))

    # Agree on masks while the query is in flight.
    keys: Sequence[tuple[bytes, bool]] = ()
    if is_summed(part):
        keys = await masked_scores.agree_on_mask_keys(me, _ROUND, protocol.deadline)

    _, query = await expect(me, Question, me.roster["guest"], protocol.deadline)
    if query.model != part.whole:
        raise DataError(f"model mismatch between the guest and '{me.name}'; use the same run for all parties")

    rows = look_up_rows(validate_digests(query.ids), hash_ids(table.ids, protocol.key))
    x, present, values = predict_present(table, part, rows, keys, me.secret("unknown"))

    await me.send(me.roster["guest"][0], RowAnswers(_ROUND, known=Tensor(present), values=Tensor(values)))
    if card is not None and me.name in protocol.share_reasons:
        await me.send(me.roster["guest"][0], reasons.describe_reasons(card, x, _ROUND, present))


def validate_digests(ids: Tensor) -> Array:
    """Return a query's id digests, after checking their dtype, length and number."""
    queried = ids.array
    has_shape = queried.ndim == 2 and queried.shape[1] == _DIGEST_BYTES and len(queried) <= BATCH
    if queried.dtype != np.uint8 or not has_shape:
        raise MessageError(
            f"malformed query: expected up to {BATCH} 16-byte id digests, got {queried.dtype} of shape {queried.shape}"
        )
    return queried


def predict_present(
    table: NewRows,
    part: OwnSplits | RegressionPart | NetworkPart,
    rows: Array,
    keys: Sequence[tuple[bytes, bool]],
    secret: bytes,
) -> tuple[Array, Array, Array]:
    """Return a host's features of the queried rows, a mask of those that it has, and its partial result.

    Args:
        table, part: the host's rows and its part of the model.
        rows: its row for each queried id, or -1. Every id has an entry in the result, with features of 0 for these.
        keys: the masks of a summed result; see :func:`~hansa.vertical.engine.masked_scores.mask_scores`.
        secret: a fresh secret, which hides the other hosts' scores of the rows that this one lacks.
    """
    present = rows >= 0
    features = table.encode(rows[present])
    x = np.zeros((len(rows), *features.shape[1:]), features.dtype)
    x[present] = features

    if isinstance(part, OwnSplits):
        directions = part.sides(x)  # shape (splits, rows)
        return x, present, np.packbits(directions & present)

    scores = embed(part, x) if isinstance(part, NetworkPart) else part.scores(x)
    present &= np.isfinite(scores.reshape(len(x), -1)).all(axis=1)  # a row with missing values has no score
    scores[~present] = 0.0
    values = masked_scores.mask_scores(scores, keys)
    if keys:
        from hansa.crypto import keystream

        # Randomize the rows that this host lacks; otherwise the sum would reveal another host's score.
        noise = np.frombuffer(keystream(secret, values.nbytes), np.uint64)
        values[~present] = noise.reshape(values.shape)[~present]

    return x, present, values


async def _run_guest(protocol: OnlinePrediction, me: Party) -> Predictions:
    """Query all hosts at once and combine their partial results."""
    part, card = open_guest_part(me)
    hosts = me.roster["host"]
    reasons.check_sharing(me, card, protocol.share_reasons)

    trained_on = get_schema(part)
    table = NewRows(me, trained_on, accepts_nan=isinstance(part, GuestTrees))
    if len(table.ids) > BATCH:
        raise DataError(f"{len(table.ids)} rows are too many for online_prediction; use joint_prediction above {BATCH}")

    id_digests = hash_ids(table.ids, protocol.key)
    rows = np.flatnonzero(is_usable(id_digests))
    x = table.encode(rows)
    ids = id_digests[rows]
    if len(np.unique(ids, axis=0)) < len(ids):
        raise DataError(f"duplicate id in the rows of '{me.name}'; remove the duplicates")

    await broadcast(me, hosts, Question(part.whole, Tensor(ids)))
    responses = await expect_from_each(me, RowAnswers, hosts, protocol.deadline, _ROUND)
    known = {host: validate_known(response.known, len(ids), host) for host, response in responses.items()}

    # Only the rows that all hosts have get a prediction; the values of the others are meaningless.
    present = np.logical_and.reduce(list(known.values()))
    partials = {host: response.values.array for host, response in responses.items()}
    values, scored = await combine_answers(
        me, part, card, x, partials, protocol.share_reasons, protocol.deadline, _ROUND
    )
    if scored is not None:
        scored = scored.select(present)

    await me.send(OBSERVER, Progress(0, {"predicted": float(present.sum())}))
    return collect_predictions(table, rows[present], values[present], trained_on.classes, scored)


def validate_known(known: Tensor, n_rows: int, host: str) -> Array:
    """Return a host's mask of the queried rows that it has, after checking its dtype and shape."""
    if known.dtype != np.bool_ or known.shape != (n_rows,):
        raise MessageError(f"malformed response from '{host}': expected one flag for each of {n_rows} rows")
    return known.array


async def combine_answers(
    me: Party,
    part: GuestTrees | RegressionPart | NetworkPart,
    card: ScorecardPart | None,
    x: Array,
    partials: Mapping[str, Array],
    sharing: Sequence[str],
    seconds: float,
    round: int,
) -> tuple[Array, Scored | None]:
    """Return the predictions for the guest's rows ``x``, and a scorecard's points and reasons.

    The last three arguments are those of :func:`~hansa.vertical.scorecard.reasons.score_rows`.
    """
    with np.errstate(over="ignore"):  # a row that a host lacks has a random score
        values = combine_partials(part, x, partials)
    if card is None:
        return values, None

    log_odds = sum_partial_scores(card.model, x, partials)
    return values, await reasons.score_rows(me, card, x, log_odds, sharing, seconds, round)


def combine_partials(part: GuestTrees | RegressionPart | NetworkPart, x: Array, partials: Mapping[str, Array]) -> Array:
    """Return the predictions for the guest's rows ``x``, given each host's partial result.

    Raises:
        MessageError: a partial result has the wrong dtype or shape.
    """
    if isinstance(part, RegressionPart):
        return predict_from_score(part, sum_partial_scores(part, x, partials))
    if isinstance(part, NetworkPart):
        return predict_from_embeddings(part, x, partials)

    # ``part.owners`` numbers the party that owns each split: 0 for the guest, and k for the k-th host.
    directions = [part.own.sides(x)]
    for owner, host in enumerate(part.own.trained_on.hosts, 1):
        n_splits = int((part.owners.array == owner).sum())
        directions.append(unpack_directions(partials[host], n_splits, len(x), host))

    return part.predict(directions)


def sum_partial_scores(part: RegressionPart, x: Array, partials: Mapping[str, Array]) -> Array:
    """Return the sum of all parties' scores; the arguments and errors are those of :func:`combine_partials`."""
    guest_scores = masked_scores.mask_scores(part.scores(x), keys=())  # without keys, this only encodes them
    host_scores = [_validate_scores(values, guest_scores, host) for host, values in partials.items()]
    return masked_scores.unmask_sum([guest_scores, *host_scores])


def _validate_scores(values: Array, guest_scores: Array, host: str) -> Array:
    """Return a host's masked scores, after checking that they have the dtype and shape of the guest's."""
    if values.dtype != np.uint64 or values.shape != guest_scores.shape:
        raise MessageError(
            f"malformed scores from '{host}': expected uint64 of shape {guest_scores.shape}, "
            f"got {values.dtype} of shape {values.shape}"
        )
    return values


def look_up_rows(queried: Array, local_digests: Array) -> Array:
    """Return the local row of each queried digest, or -1 if the party does not have it.

    Raises:
        DataError: two local rows have a queried id.
    """
    positions = {queried[position].tobytes(): position for position in np.flatnonzero(is_usable(queried))}
    rows = np.full(len(queried), -1)

    # Slicing one bytes object is faster than converting each row of the array.
    raw = local_digests.tobytes()
    for row in range(len(local_digests)):
        start = _DIGEST_BYTES * row
        position = positions.get(raw[start : start + _DIGEST_BYTES])
        if position is not None:
            if rows[position] >= 0:
                raise DataError(f"duplicate id in rows {rows[position]} and {row}; remove one of them")
            rows[position] = row

    return rows
