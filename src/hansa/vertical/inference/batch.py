"""Batch inference with a vertically partitioned model: the parties align their rows, and only the guest gets predictions.

Each host sends one message per batch of rows, however deep the trees are. For trees it holds the direction of each row
at every one of the host's splits, as in SecretFlow's SGB; for a regression, the host's partial scores; for split
learning, its embeddings.

Each party's ``part`` is its result of the training run, and its class tells the kind of model. The digest ``part.whole``
identifies that training; it is empty in a checkpoint of a training that has not finished.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, Final, NamedTuple, final

import msgspec
import numpy as np
from msgspec import structs

from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.assessment import Assessment
from hansa.core.capabilities import ALIGNMENT_OPTIONS, Requirements
from hansa.core.examples import Examples
from hansa.core.learner import Learner
from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.patterns.progress import attach_assessments
from hansa.core.privacy.claim import DPClaim
from hansa.core.privacy.threat_model import EACH_HOST, Harm, Leak, ThreatModel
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
from hansa.errors import ConfigError, DataError, MessageError
from hansa.learners.evaluation.metric_checks import note_withheld
from hansa.vertical.engine import masked_scores
from hansa.vertical.engine.aligned_labels import randomize_aligned_labels
from hansa.vertical.engine.aligned_rows import Aligned
from hansa.vertical.engine.assessment import assess_at_guest
from hansa.vertical.engine.label_dp import list_label_claims
from hansa.vertical.engine.masked_scores import ROW_OUTPUTS, aggregate_scores
from hansa.vertical.engine.metrics import Targets, check_guest_metrics, compute_metrics
from hansa.vertical.engine.receive import expect, needed
from hansa.vertical.engine.training_schema import TrainedOn
from hansa.vertical.inference.new_labels import Labels, read_labels
from hansa.vertical.inference.new_rows import NewRows
from hansa.vertical.inference.predictions import Predictions, collect_predictions
from hansa.vertical.linear.conclusion import predict_from_score
from hansa.vertical.linear.model import RegressionPart
from hansa.vertical.psi import common_rows as alignment_messages
from hansa.vertical.psi.protocol import PSI
from hansa.vertical.scorecard import disclosure, reasons
from hansa.vertical.scorecard.card import ScorecardPart, open_model
from hansa.vertical.scorecard.drift import PopulationStability
from hansa.vertical.scorecard.reasons import Scored
from hansa.vertical.secureboost.model import GuestTrees, OwnSplits
from hansa.vertical.split_learning.messages import Representation
from hansa.vertical.split_learning.protocol import NetworkPart, Side, predict_top

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest parties. For trees, the guest sees the direction of each of its rows at every host split, which"
    " places each value between two thresholds, whatever ``bin_noise`` the training had. For a regression it sees the"
    " sum of the hosts' scores of each row, which for a single host feature is its value up to scale, given the"
    " intercept. For split learning it sees what it saw in training."
    " A host sees which of its rows the guest queries, and receives no"
    " prediction. If the guest's rows have labels, every node can fetch the metrics, which over few rows reveal labels"
    " and predictions; ``label_epsilon`` bounds what they reveal about each label." + disclosure.DISCLOSURE,
    reveals=(
        *disclosure.SCORE_LEAKS,
        Leak(f"{EACH_HOST} learns which people in its data the guest asks about", Harm.RECORDS),
    ),
)

BATCH: Final = 4096
"""Rows per message."""


class ModelPart(Message, frozen=True):
    """Identifies the model that a host has a part of; see :attr:`hansa.vertical.engine.checkpoint.Resumable.whole`."""

    tag = "hansa.model-part/1"
    discloses = "the training run that a host's part of the model comes from"

    model: bytes


class SplitSides(Numbered, frozen=True):
    """The direction of each row of a batch at every split of a host, as packed bits, split by split: 1 for left."""

    tag = "hansa.split-sides/1"
    discloses = "the direction of each row at every split of a host"
    plain_contents = (ROW_OUTPUTS,)

    left: Tensor


@final
@dataclass(frozen=True, kw_only=True)
class JointPrediction(Protocol):
    """Batch inference: the guest gets predictions from an earlier run's model, each party evaluating its own part.

    The plan names the run, as in ``[inputs] model = "run:credit"``, and all hosts of that run take part. If the guest's
    rows have labels, the run also reports metrics for trees and regressions. A scorecard also
    gives each row's points and reason codes.

    Every node can fetch those metrics. The result's column ``prediction`` is the probability of the second class, and
    is called ``prediction_yes`` if that class is named "yes". A multiclass model gets one column for each class.

    A row gets no prediction if a host lacks it, or if ``missing=drop`` removes it, and the guest is told their number. A
    category that the training did not see is encoded as zero, or gets the bin ``(other)`` if the model has bins or
    bands. An empty number then gets the bin ``missing``, and otherwise the training mean, if the model was trained without
    any. The party that holds such cells logs one warning.

    ``hansa predict RUN --data NAME`` submits this protocol with the training's id normalization, ``label_epsilon`` and
    codebook, and each host reads the dataset on which it trained.

    >>> import hansa as hs
    >>> ids, x = np.arange(200), np.random.default_rng(0).normal(size=(200, 3))
    >>> bank = hs.data.arrays(x[:, :1], (x.sum(axis=1) > 0).astype(int), ids=ids)
    >>> shop = hs.data.arrays(x[:, 1:], None, ids=ids)
    >>> few = hs.learners.GradientBoosting(rounds=5, max_depth=2, learning_rate=0.5)
    >>> credit = hs.simulate(hs.Plan(hs.vertical.SecureBoost(trees=few, security_level="toy")), {"guest": bank, "host": shop})
    >>> asked = hs.data.arrays([[-2.0], [2.0]], None, ids=[7, 1])
    >>> plan = hs.Plan(JointPrediction(), inputs={"model": "run:credit"})
    >>> run = hs.simulate(plan, {"guest": asked, "host": shop}, inputs={"model": credit}).raise_if_failed()
    >>> run.results["guest"].values.array.shape
    (2,)

    Args:
        label_epsilon: the epsilon of randomized response on the labels behind the metrics (label DP); None uses the
            true labels. With it, a model of numbers or counts reports no metrics. The predictions are unaffected.
        align: the PSI settings; an id that any host lacks gets no prediction.
        share_reasons: with a scorecard, the hosts that name their own features in a row's reasons. The total shortfall of
            the others follows the reasons, as in the column ``shortfall_bureau``. A host's node must allow it with
            ``share_reasons`` in its policy.
        stability: with a scorecard, whether each party compares these rows with the training rows. It gets the population
            stability index of its own features, and the guest also that of the score. No message is added.
        deadline: the timeout for each message, in seconds.
    """

    uses = frozenset()
    reads_source = True

    label_epsilon: float | None = None
    align: PSI = field(default_factory=PSI)
    share_reasons: tuple[str, ...] = ()
    stability: bool = False
    deadline: float = 600.0

    def __post_init__(self) -> None:
        coerce_fields(self)
        validation.positive("JointPrediction.deadline", self.deadline)
        if self.label_epsilon is not None:
            validation.positive("JointPrediction.label_epsilon", self.label_epsilon)

        if self.align.output != "all":
            raise ConfigError(
                f"JointPrediction: every party must learn the intersection, but output is {self.align.output!r}; "
                "remove align.output"
            )

    @property
    def dp_claims(self) -> tuple[DPClaim, ...]:
        return list_label_claims(self.label_epsilon)

    @property
    def privacy_warnings(self) -> tuple[str, ...]:
        warning = (
            "if the guest's table has labels, every node can fetch exact metrics of them, without DP;"
            " omit the target column, or set label_epsilon."
        )
        label_warnings = () if self.label_epsilon else (warning,)
        return (*label_warnings, *disclosure.warn_of_sharing(self.share_reasons))

    def requirements(self) -> Requirements:
        return Requirements(data_options=(*ALIGNMENT_OPTIONS, "weight", "event", "split_by", "inputs.model"))

    def terms(self) -> Terms:
        return Terms(1, max(self.deadline, self.align.deadline), rows_a_day=UNCOUNTED)

    def facts(self) -> ProtocolFacts:
        return ProtocolFacts(
            reads_source=self.reads_source,
            vertical=VerticalFacts(
                label_epsilon=self.label_epsilon,
                alignment=self.align,
                review_ids=self.align.review_ids,
                share_reasons=self.share_reasons,
            ),
        )

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        async def guest(me: Party) -> Predictions:
            return await _run_guest(self, me)

        async def host(me: Party) -> PopulationStability | None:
            return await _run_host(self, me)

        to_guest = (
            alignment_messages.GUEST_WITHOUT_SPLIT
            | masked_scores.GUEST
            | sent_by("host", kinds=(ModelPart, SplitSides, Representation, Withdraw))
            | reasons.list_reason_messages(self.share_reasons)
        )
        to_host = alignment_messages.HOST_WITHOUT_SPLIT | masked_scores.HOST
        return {
            "guest": Role(guest, to_guest, starts=True, owns_data=True, result=Predictions),
            "host": Role(
                needed(host),
                to_host,
                starts=True,
                reports=False,
                multi_party=True,
                owns_data=True,
                peers=True,
                result=PopulationStability if self.stability else None,
            ),
        }


def _check_scorecard_settings(protocol: JointPrediction, me: Party, card: ScorecardPart | None) -> None:
    """Check that the model is a scorecard if a setting needs one.

    Raises:
        ConfigError: it is none.
    """
    reasons.check_sharing(me, card, protocol.share_reasons)
    if protocol.stability and card is None:
        raise ConfigError("JointPrediction.stability needs bins to count in; name a scorecard run in [inputs] model")


async def _run_host(protocol: JointPrediction, me: Party) -> PopulationStability | None:
    """Evaluate the host's part of the model on the aligned rows."""
    part, card = open_model(me)
    if not isinstance(part, OwnSplits | RegressionPart | NetworkPart) or not part.whole:
        raise missing_model_error(me)
    _check_scorecard_settings(protocol, me, card)

    guest = me.roster["guest"][0]
    table = NewRows(me, part.trained_on, accepts_nan=isinstance(part, OwnSplits))
    aligned = await table.align(protocol.align)
    x = table.encode(aligned.rows)
    await me.send(guest, ModelPart(part.whole))

    for number, start in enumerate(range(0, len(x), BATCH), 1):
        batch = x[start : start + BATCH]
        if isinstance(part, RegressionPart):
            await aggregate_scores(me, part.scores(batch), number, protocol.deadline)
            if card is not None and me.name in protocol.share_reasons:
                await me.send(guest, reasons.describe_reasons(card, batch, number))
        elif isinstance(part, NetworkPart):
            await Side(me, part.network).send_embeddings(part, part.standardized(batch), number)
        else:
            directions = np.packbits(part.sides(batch))
            await me.send(guest, SplitSides(number, Tensor(directions)))

    if card is not None and protocol.stability:
        return card.compare(table.locate(aligned.rows))
    return None


async def _run_guest(protocol: JointPrediction, me: Party) -> Predictions:
    """Combine all parties' partial results into predictions."""
    part, card = open_model(me)
    if not isinstance(part, GuestTrees | RegressionPart | NetworkPart) or not part.whole:
        raise missing_model_error(me)
    _check_scorecard_settings(protocol, me, card)

    trained_on = get_schema(part)
    table = NewRows(me, trained_on, accepts_nan=isinstance(part, GuestTrees))
    aligned, places = table.find_repeats(await table.align(protocol.align), protocol.align)
    x = table.encode(aligned.rows)
    positions = table.positions[aligned.rows]
    labels = None if isinstance(part, NetworkPart) else read_labels(me, trained_on, part.predicts, positions)
    await check_same_model(me, part, protocol.deadline)

    scored = None
    if card is None:
        batch_outputs = []
        for batch in _list_batches(places):
            batch_outputs.append(await _predict_batch(protocol, me, part, x[batch.rows], batch))
        outputs = np.concatenate(batch_outputs) if batch_outputs else np.zeros(0)
    else:
        outputs, scored = await _score_batches(protocol, me, card, x, places)

    metrics: dict[str, float] = {}
    assessments: list[Assessment] = []
    if labels is not None and not isinstance(part, NetworkPart):
        metrics, assessments = await _evaluate(protocol, me, part.predicts, aligned, labels, outputs)

    progress = note_withheld(Progress(0, {"predicted": float(len(aligned)), **metrics}))
    await me.send(OBSERVER, attach_assessments(progress, assessments))

    predictions = collect_predictions(table, aligned.rows, outputs, trained_on.classes, scored)
    if card is None or scored is None or not protocol.stability:
        return predictions
    return structs.replace(predictions, stability=card.compare(table.locate(aligned.rows), scored.points))


class _Batch(NamedTuple):
    """The guest's rows that refer to one message of the hosts, and the index of each in that message."""

    number: int
    rows: slice
    places: Array

    @property
    def n_host_rows(self) -> int:
        return int(self.places[-1]) + 1


def _list_batches(places: Array) -> list[_Batch]:
    """Return the batches, given the ascending aligned row to which each of the guest's rows refers."""
    starts = np.arange(0, places.max(initial=-1) + 1, BATCH)
    bounds = [*np.searchsorted(places, starts).tolist(), len(places)]
    return [
        _Batch(index + 1, slice(first, last), places[first:last] - starts[index])
        for index, (first, last) in enumerate(pairwise(bounds))
    ]


async def _score_batches(
    protocol: JointPrediction, me: Party, card: ScorecardPart, x: Array, places: Array
) -> tuple[Array, Scored]:
    """Return a scorecard's probabilities for the guest's rows, and their points and reasons."""
    log_odds = np.zeros(len(x))
    scored = Scored.allocate(me, card, protocol.share_reasons, len(x))
    for batch in _list_batches(places):
        number, rows, _ = batch
        log_odds[rows] = await aggregate_scores(me, card.model.scores(x[rows]), number, protocol.deadline, batch.places)
        batch_scores = await reasons.score_rows(
            me, card, x[rows], log_odds[rows], protocol.share_reasons, protocol.deadline, number, batch.places
        )
        scored.fill(rows, batch_scores)

    return predict_from_score(card.model, log_odds), scored


async def _predict_batch(
    protocol: JointPrediction, me: Party, part: GuestTrees | RegressionPart | NetworkPart, x: Array, batch: _Batch
) -> Array:
    """Return the predictions for the guest's features ``x`` of one batch."""
    if isinstance(part, RegressionPart):
        score = await aggregate_scores(me, part.scores(x), batch.number, protocol.deadline, batch.places)
        assert score is not None
        return predict_from_score(part, score)

    if isinstance(part, NetworkPart):
        joined = await Side(me, part.network).join_embeddings(part, part.standardized(x), batch.number, batch.places)
        return await me.compute(predict_top, part, joined)

    # ``part.owners`` numbers the party that owns each split: 0 for the guest, and k for the k-th host.
    directions = [part.own.sides(x)]
    for owner, host in enumerate(part.own.trained_on.hosts, 1):
        _, message = await expect(me, SplitSides, [host], protocol.deadline, batch.number)
        n_splits = int((part.owners.array == owner).sum())
        directions.append(unpack_directions(message.left.array, n_splits, batch.n_host_rows, host)[:, batch.places])
    return part.predict(directions)


async def _evaluate(
    protocol: JointPrediction, me: Party, kind: Targets, aligned: Aligned, labels: Labels, outputs: Array
) -> tuple[dict[str, float], list[Assessment]]:
    """Return the results that the guest publishes. Only the aligned rows in ``labels.known`` have a label."""
    if protocol.label_epsilon is not None and kind != "classes":
        return {}, []  # randomized response needs classes

    # Randomized response takes an `Aligned`, which reads the labels from the guest's whole table in its own order.
    guest_table = aligned.own
    y = np.zeros((len(guest_table), *labels.y.shape[1:]), labels.y.dtype)
    y[aligned.rows[labels.known]] = labels.y
    labelled = Aligned(aligned.alignment, Examples(guest_table.x, y, ids=guest_table.ids))

    n_classes = outputs.shape[1] if outputs.ndim == 2 else 2
    randomized = await randomize_aligned_labels(me, labelled, protocol.label_epsilon, n_classes)
    target = randomized.y[labels.known]
    metrics = compute_metrics(kind, target, outputs[labels.known], labels.weights)

    rows = aligned.rows[labels.known]
    assessments = assess_at_guest(
        me, kind, rows, target, outputs[labels.known], protocol.label_epsilon, weights=labels.weights
    )
    assessments = [msgspec.structs.replace(assessment, is_held_out=False) for assessment in assessments]
    return check_guest_metrics(me, metrics, rows, target), assessments


def unpack_directions(bits: Array, splits: int, rows: int, host: str) -> Array:
    """Unpack a host's split directions into bool of shape (splits, rows).

    Raises:
        MessageError: the number of bits is wrong.
    """
    if bits.dtype != np.uint8 or bits.shape != (math.ceil(splits * rows / 8),):
        raise MessageError(f"malformed split directions from '{host}': expected {rows} rows at {splits} splits")
    return np.unpackbits(bits, count=splits * rows).view(np.bool_).reshape(splits, rows)


def get_schema(part: GuestTrees | OwnSplits | RegressionPart | NetworkPart) -> TrainedOn:
    """Return the hosts and the features with which a party's part was trained."""
    return part.own.trained_on if isinstance(part, GuestTrees) else part.trained_on


async def check_same_model(me: Party, part: GuestTrees | RegressionPart | NetworkPart, seconds: float) -> None:
    """At the guest, receive each host's :class:`ModelPart` and check that it names the same training as ``part``.

    Raises:
        DataError: it does not.
    """
    for host in get_schema(part).hosts:
        _, host_part = await expect(me, ModelPart, [host], seconds)
        if host_part.model != part.whole:
            raise DataError(f"model mismatch between '{host}' and '{me.name}'; use the same run for all parties")


def missing_model_error(me: Party) -> DataError:
    """Return the error for a party that has no part of a trained model."""
    return DataError(
        f"'{me.name}' has no part of a model; name the run that trained it, as in [inputs] model = \"run:credit\", "
        "and wait for it to finish"
    )
