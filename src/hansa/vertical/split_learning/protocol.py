"""Split learning (SplitNN) on vertically partitioned data.

Each party k runs a bottom model f_k on its own features. The guest also runs the top model on the concatenated
cut-layer embeddings, and computes the loss L against its labels. For each batch:

    host -> guest   h_k = f_k(x_k), optionally clipped and noised
    guest -> host   dL/dh_k for each row, optionally noised against label leakage

Every party then backpropagates through its own models and updates them. With ``secure_sum`` the top model takes the
sum of the hosts' embeddings instead of their concatenation.

The guest and the hosts run the same program, :func:`_train`, on their :class:`NetworkPart`; only the guest's has labels
and a top model. :class:`Side` sends and receives the messages, and :mod:`hansa.vertical.split_learning.steps` computes
the embeddings and gradients in them. :mod:`hansa.vertical.split_learning.early_stopping` chooses the epoch to keep.

References: Gupta and Raskar, "Distributed learning of deep neural network over multiple agents", 2018; Vepakomma et
al., "Split learning for health", 2018 (vertically partitioned data).
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal, final

import msgspec
import numpy as np

from hansa.config import schema, validation
from hansa.config.settings import coerce_fields
from hansa.core.assessment import Assessment
from hansa.core.capabilities import ALIGNMENT_OPTIONS, Feature, Requirements, get_capabilities
from hansa.core.examples import Examples
from hansa.core.learner import Learner, LocalWork
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.core.patterns.progress import add_notes, attach_assessments
from hansa.core.privacy import construction
from hansa.core.privacy.claim import DPClaim
from hansa.core.privacy.threat_model import EACH_HOST, THE_GUEST, Harm, Leak, ThreatModel, ThreatStatement
from hansa.core.protocol import OBSERVER, Aggregation, BatchFacts, Progress, ProtocolFacts, Role, VerticalFacts, sent_by
from hansa.core.rng import Key
from hansa.core.round_notes import RoundNote
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import Terms
from hansa.errors import ConfigError, MessageError
from hansa.learners import MLP
from hansa.learners.evaluation.metric_checks import note_withheld
from hansa.learners.numpy import optimizer_step
from hansa.learners.optimizers import Adam, Optimizer, learning_rate
from hansa.migrations.stored_plan import upgrade_protocol
from hansa.vertical.engine import checkpoint, masked_scores
from hansa.vertical.engine.aligned_labels import decode_integer_targets, randomize_aligned_labels
from hansa.vertical.engine.aligned_rows import Aligned, Alignment
from hansa.vertical.engine.checkpoint import Resumable, finalize_part, resume_checkpoint, save_checkpoint
from hansa.vertical.engine.label_dp import list_label_claims
from hansa.vertical.engine.masked_scores import aggregate_scores
from hansa.vertical.engine.metrics import check_guest_metrics
from hansa.vertical.engine.receive import expect_from_each, needed
from hansa.vertical.engine.row_weights import compute_moments, normalize_weights
from hansa.vertical.engine.split import check_split
from hansa.vertical.engine.training_schema import TrainedOn
from hansa.vertical.engine.valuation import ValuesHosts
from hansa.vertical.psi import common_rows as alignment_messages
from hansa.vertical.psi import shared_validation
from hansa.vertical.psi.common_rows import common_rows
from hansa.vertical.psi.protocol import PSI
from hansa.vertical.split_learning.batches import (
    count_earlier_steps,
    count_evaluations,
    count_fitted_rows,
    shuffle_batches,
)
from hansa.vertical.split_learning.early_stopping import (
    EpochModel,
    StoppingState,
    WeightAverage,
    agree_on_best,
    make_stopping_rule,
    warn_of_weak_validation,
)
from hansa.vertical.split_learning.evaluation import (
    apply_top,
    compute_validation_loss,
    find_target_kind,
    score_test_rows,
)
from hansa.vertical.split_learning.features import compress_tails, rescale_indicators
from hansa.vertical.split_learning.messages import EpochVerdict, Representation, Slopes
from hansa.vertical.split_learning.own_model import OwnNetwork
from hansa.vertical.split_learning.steps import (
    as_split_model,
    bottom_gradient,
    protect_embeddings,
    top_step,
)
from hansa.vertical.split_learning.targets import (
    adapt_top,
    fit_target_scale,
    is_regression,
    require_weight_support,
)

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest parties. The guest sees each host's embedding of each aligned row, from which it can reconstruct much"
    " of the host's features. ``embedding_clip_norm`` and ``noise_multiplier`` limit this, but the protection degrades with every"
    " epoch and every later prediction, which resend a row with fresh noise.",
    statements=(
        ThreatStatement(
            "``feature_dcor_weight`` reduces the leakage without any guarantee.",
            when=lambda run: run.component.feature_dcor_weight,
        ),
        ThreatStatement(
            "With ``secure_sum`` the guest sees only sums over the hosts; if it colludes with all hosts but one it"
            " learns that host's embeddings, and the sums of several epochs can reveal every host's features.",
            when=lambda run: run.component.secure_sum,
        ),
        ThreatStatement(
            "A host sees the cut-layer gradient of each training row, which can reveal the guest's labels and row"
            " weights. ``label_defense`` weakens the norm and direction attacks without any guarantee, and less with"
            " every epoch. A host also keeps a bottom model shaped by the labels, so a few known labels let it infer"
            " others (model completion); ``label_dcor_weight`` reduces this slightly, without any guarantee."
            " ``label_epsilon`` gives label differential privacy against any attack by hosts. No host sees another"
            " host's features or embeddings."
        ),
        ThreatStatement(
            "With ``validation_fraction`` the guest also gets the embedding of each validation row once per epoch,"
            " and the hosts learn the loss on those rows and which epochs lowered it.",
            when=lambda run: run.component.validation_fraction,
        ),
    ),
    reveals=(
        Leak(
            f"{EACH_HOST} can infer individual people's outcomes from the gradient that it gets for each person",
            Harm.RECORDS,
            when=lambda run: run.is_exact,
        ),
        Leak(
            f"{THE_GUEST} gets an embedding of each shared person, and may be able to reconstruct the hosts' values"
            " from it",
            Harm.INFERENCE,
        ),
    ),
)

_MIN_RIDGE_ROWS: Final = 500
"""The ridge penalty grows no further for smaller tables, where it would pull all layers to zero."""
_INPUT_LAYER_GAIN: Final = 0.2
"""The factor of :func:`_shrink_input_layer`."""


class NetworkPart(Resumable, frozen=True):
    """A party's part of a split network, with the state needed to resume training.

    Args:
        epoch: the number of completed epochs. After early stopping, the models are those of the best one.
        bottom: the bottom model, from this party's features to its embedding.
        top: the guest's top model, from all embeddings to the prediction.
        slots: the optimizer's state for the bottom model and for the top model. While a training with validation rows
            is under way, two further entries hold the averaged models; see :attr:`stopping`.
        center, scale: each feature's mean and standard deviation over the aligned training rows.
        alignment: the alignment of the rows.
        settings: the run's :class:`SplitLearning` as JSON, so that a later run can use the part.
        trained_on: the hosts and this party's features.
        labels: the guest's training labels, after randomized response if it was applied.
        before: the checkpoint of the previous epoch; see :class:`~hansa.vertical.engine.checkpoint.Resumable`.
    """

    tag = "hansa.network-part/1"
    discloses = "nothing: it stays with the party"
    holds = "model part"

    epoch: int
    bottom: Params
    top: Params | None
    slots: list[list[Tensor]]
    center: Tensor
    scale: Tensor
    alignment: Alignment
    settings: str
    trained_on: TrainedOn
    labels: Tensor | None
    before: NetworkPart | None = None
    # A further field would be the 16th, which changes the MessagePack header and thus the digest of stored parts.

    @property
    def target(self) -> Tensor | None:
        """The center and scale of the guest's real targets, if they are standardized."""
        return self.trained_on.target

    @property
    def optimizer_slots(self) -> list[list[Tensor]]:
        """The optimizer's state for the bottom model and for the top model."""
        n_models = 1 if self.top is None else 2
        return self.slots[:n_models]

    @property
    def stopping(self) -> StoppingState | None:
        """The state of early stopping; None without validation rows, and once the training has ended."""
        averages = self.slots[len(self.optimizer_slots) :]
        if not averages:
            return None

        best, latest = averages
        return StoppingState(EpochModel.from_slot(best, self), EpochModel.from_slot(latest, self))

    @property
    def network(self) -> SplitLearning:
        """The protocol that trained this part.

        Raises:
            ConfigError: one of its models has no importable name.
        """
        errors: list[tuple[str, str]] = []
        settings = upgrade_protocol(json.loads(self.settings))
        protocol = schema.read(SplitLearning, settings, "", lambda *error: errors.append(error))
        if not isinstance(protocol, SplitLearning):
            raise ConfigError(f"cannot load this part of a split network: {errors[0][1]}")
        return protocol

    def standardized(self, x: Array) -> Array:
        """Return the standardized features, float32. A guest without features gets one constant column."""
        if not self.center.array.size:
            return np.zeros((len(x), 1), np.float32)

        z = (x - self.center.array) / self.scale.array
        # Unlike ``network``, this also works for a model without an importable name.
        if json.loads(self.settings).get("compress_outliers"):
            z = compress_tails(z)
        return z.astype(np.float32)


@final
@dataclass(frozen=True, kw_only=True)
class SplitLearning(ValuesHosts):
    """Split learning (SplitNN): each party runs a bottom model on its own features, and the guest runs the top model on
    their embeddings.

    *Guarantees*: without noise, penalties and pipelining, training equals centralized training of the same network on
    the joined table with the same batches and the guest's row weights. Features are standardized, and so are the
    targets of a top model with the loss ``"mse"`` or ``"mae"``; predictions and metrics are in the targets' units.

    The learners' own training settings are ignored with a warning, and ``dp_sgd`` and per-layer learning rates are
    rejected. Where latency dominates, ``pipeline_depth = 1`` halves the training time. The model then differs slightly,
    but the run remains deterministic.

    A model of your own must return one tensor, and cannot keep running statistics as BatchNorm does. A bottom model
    returns ``embedding_dim`` numbers for each row. A missing value becomes the mean of its column. The noise on the
    gradients is secret, so each run on nodes gives a slightly different model.

    >>> import numpy as np
    >>> import hansa as hs
    >>> ids, x = np.arange(200), np.random.default_rng(0).normal(size=(200, 4))
    >>> bank = hs.data.arrays(x[:, :1], (x[:, 0] * x[:, 1] > 0).astype(int), ids=ids)
    >>> shop = hs.data.arrays(x[:, 1:], None, ids=ids)
    >>> run = hs.simulate(hs.Plan(SplitLearning(epochs=60)), {"guest": bank, "host": shop}).raise_if_failed()
    >>> run.metrics["test_accuracy"] > 0.8
    True

    Args:
        epochs: the largest number of passes over the aligned training rows.
        batch_size: rows per step.
        bottom: each party's bottom model, such as :class:`~hansa.learners.MLP` or :class:`~hansa.learners.Torch`.
        top: the guest's top model, which defines the run's loss and metrics. The default is a classifier, or a
            regression if the targets are numbers.
        embedding_dim: the dimension of a party's cut-layer embedding.
        optimizer: the optimizer that each party applies to its own weights. With ``epochs`` and ``batch_size``, it overrides the
            training settings of ``bottom`` and ``top``.
        pipeline_depth: how many batches a host may send ahead of the gradients. Its gradients are then that many steps
            stale, but no party waits for a round trip at each step.
        label_defense: the defence against label leakage. ``"max_norm"`` and ``"marvell"`` add noise to the gradients sent
            to hosts; ``"none"`` sends them unchanged.
        label_auc: for ``"marvell"``, which needs binary labels: the maximum leak AUC of an attack on one batch, if
            each class's gradients were isotropic Gaussian. They are not: the unsigned direction attack can exceed it.
        label_epsilon: the epsilon of randomized response on the labels (label DP); None trains on the true labels.
            Each training run randomizes afresh, so the epsilons of several runs add up.
        label_dcor_weight: the loss weight of the squared distance correlation between each host's embeddings and the
            labels.
        embedding_clip_norm: the L2 clip norm of a host's embedding of a row; None disables clipping.
        noise_multiplier: the standard deviation of a host's noise on its embeddings, as a multiple of ``embedding_clip_norm``.
        feature_dcor_weight: the loss weight of the squared distance correlation between a host's embeddings and its features
            (NoPeek). The host applies it locally.
        secure_sum: use secure aggregation, so that the guest sees only the sum of the hosts' embeddings. Needs at least
            two hosts, and a key exchange before each batch.
        test: the fraction of the aligned rows held out for evaluation.
        evaluate_every: epochs between evaluations; 0 evaluates only after the last.
        align: the PSI protocol that aligns the rows, unless an earlier run did.
        deadline: the timeout for each message, in seconds.
        validation_fraction: the fraction of the training rows held out for early stopping; 0 runs all epochs.
            All parties keep their averaged weights of the last epoch that the validation rows cannot tell from the one
            with the lowest loss; see :mod:`hansa.learners.training.stopping`.
        patience: stop this many epochs after that one.
        ridge: adds ``ridge / (2 n)`` times the squared norm of all parameters to the mean loss, for n training rows, but
            at least 500, so the penalty shrinks as the table grows. A feature with two values is then scaled by half
            their distance instead of its standard deviation. A plan sets it to 10 for the built-in MLPs.
        compress_outliers: let a feature grow only logarithmically beyond three standard deviations from its mean, in
            training and prediction. A plan turns it on for the built-in MLPs. Turn it off if the target is
            proportional to a heavy-tailed feature.
    """

    uses = frozenset()
    reads_float64 = True

    epochs: int = 20
    batch_size: int = 64
    bottom: Learner = field(default_factory=lambda: MLP(hidden=(64,), loss="mse"))
    top: Learner = field(default_factory=lambda: MLP(hidden=(16,)))
    embedding_dim: int = 8
    optimizer: Optimizer = field(default_factory=lambda: Adam(0.01))
    pipeline_depth: int = 0
    label_defense: Literal["max_norm", "marvell", "none"] = "max_norm"
    label_auc: float | None = None
    label_epsilon: float | None = None
    label_dcor_weight: float = 0.0
    embedding_clip_norm: float | None = None
    noise_multiplier: float = 0.0
    feature_dcor_weight: float = 0.0
    secure_sum: bool = False
    test: float = 0.2
    evaluate_every: int = 0
    align: PSI = field(default_factory=PSI)
    deadline: float = 600.0
    validation_fraction: float = 0.2
    patience: int = field(default=20, repr=False)
    ridge: float = field(default=0.0, repr=False)
    compress_outliers: bool = field(default=False, repr=False)

    def __post_init__(self) -> None:
        coerce_fields(self)
        check_split("SplitLearning", self.align.split, test=self.test, label_epsilon=self.label_epsilon)
        name = type(self).__name__
        for setting, learner in (("bottom", self.bottom), ("top", self.top)):
            if Feature.SPLIT_TRAINING not in get_capabilities(learner).features:
                raise ConfigError(
                    f"{name}.{setting} must support split learning, as MLP and Torch do; got {type(learner).__name__}"
                )

        for setting in ("epochs", "batch_size", "embedding_dim", "patience"):
            validation.count(f"{name}.{setting}", getattr(self, setting))

        validation.count(f"{name}.evaluate_every", self.evaluate_every, least=0)
        validation.count(f"{name}.pipeline_depth", self.pipeline_depth, least=0)
        validation.choice(f"{name}.label_defense", self.label_defense, ("max_norm", "marvell", "none"))
        if (self.label_defense == "marvell") != (self.label_auc is not None):
            raise ConfigError(f"{name}.label_auc goes with label_defense='marvell'; set both or neither")
        if self.label_auc is not None and not 0.5 < self.label_auc < 1:
            raise ConfigError(f"{name}.label_auc must be above 0.5 (random guessing) and below 1, not {self.label_auc}")

        for setting in ("label_epsilon", "embedding_clip_norm"):
            if getattr(self, setting) is not None:
                validation.positive(f"{name}.{setting}", getattr(self, setting))

        for setting in ("label_dcor_weight", "noise_multiplier", "feature_dcor_weight", "ridge"):
            validation.not_negative(f"{name}.{setting}", getattr(self, setting))

        if self.label_dcor_weight and self.label_defense == "none":
            raise ConfigError(f"{name}.label_dcor_weight has a gradient that leaks the labels; also set label_defense")
        if self.secure_sum and self.label_dcor_weight:
            raise ConfigError(
                f"{name}.label_dcor_weight needs each host's embeddings, which secure_sum hides; remove one of them"
            )
        if self.noise_multiplier and self.embedding_clip_norm is None:
            raise ConfigError(f"{name}.noise_multiplier needs embedding_clip_norm, which scales the noise")

        validation.in_unit(f"{name}.test", self.test, one=False)
        validation.in_unit(f"{name}.validation_fraction", self.validation_fraction, one=False)
        validation.positive(f"{name}.deadline", self.deadline)
        if self.align.output != "all":
            raise ConfigError(f"{name}: every party needs the intersection to train; remove align.output")

    @property
    def dp_claims(self) -> tuple[DPClaim, ...]:
        return list_label_claims(self.label_epsilon)

    @property
    def privacy_warnings(self) -> tuple[str, ...]:
        labels = "a host can infer labels from its gradients and its bottom model; only label_epsilon bounds this."
        if self.label_defense != "max_norm":
            labels += f" With label_defense = '{self.label_defense}', the gradients' directions can reveal most labels."
        return () if self.label_epsilon else (labels,)

    def requirements(self) -> Requirements:
        data_options = [*ALIGNMENT_OPTIONS, "weight", "split_by"]
        return Requirements(
            features={Feature.SPLIT_TRAINING},
            overrides={"optimizer": self.optimizer, "epochs": self.epochs, "batch_size": self.batch_size},
            rejects_dp_sgd="exchanges embeddings and their gradients",
            rejects_layer_rates="trains with an optimizer of its own",
            further_learners={"bottom": self.bottom, "top": self.top},
            data_options=data_options,
        )

    def terms(self) -> Terms:
        return Terms(self.epochs, max(self.deadline, self.align.deadline), common=self.align.min_intersection)

    def facts(self) -> ProtocolFacts:
        constructions = []
        if self.label_defense != "none":
            constructions.append(construction.GRADIENT_PERTURBATION)
        if self.noise_multiplier:
            constructions.append(construction.ADDITIVE_NOISE)
        if self.secure_sum:
            constructions.append(construction.PAIRWISE_MASKS)

        return ProtocolFacts(
            reads_float64=self.reads_float64,
            batches=BatchFacts(size=self.batch_size),
            constructions=tuple(constructions),
            vertical=VerticalFacts(
                label_epsilon=self.label_epsilon,
                test_fraction=self.test,
                alignment=self.align,
                review_ids=self.align.review_ids,
                own_model=OwnNetwork(self, init_part, apply_step),
            ),
        )

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        async def program(me: Party) -> NetworkPart:
            return await _train(self, me)

        guest_receives = checkpoint.GUEST | alignment_messages.GUEST
        host_receives = checkpoint.HOST | self.align.omit_unsent(alignment_messages.HOST)
        if self.secure_sum:
            guest_receives |= masked_scores.GUEST
            host_receives |= masked_scores.HOST
        else:
            guest_receives |= sent_by("host", kinds=(Representation,))
        host_receives |= sent_by("guest", kinds=(Slopes,))
        if self.validation_fraction:
            host_receives |= sent_by("guest", kinds=(EpochVerdict,))
        if self.validation_fraction and self.align.splits_by_key:
            guest_receives |= shared_validation.GUEST
            host_receives |= shared_validation.HOST

        roles = {
            "guest": Role(
                program,
                guest_receives,
                starts=True,
                owns_data=True,
                saves=NetworkPart,
                result=NetworkPart,
            ),
            "host": Role(
                needed(program),
                host_receives,
                starts=True,
                multi_party=True,
                owns_data=True,
                peers=True,
                saves=NetworkPart,
                result=NetworkPart,
            ),
        }
        return self.add_valuation(roles)


async def _train(protocol: SplitLearning, me: Party) -> NetworkPart:
    """Run the program of the guest or of a host."""
    if protocol.secure_sum and len(me.roster["host"]) < 2:
        raise ConfigError("SplitLearning.secure_sum needs at least two hosts, but the run has one; remove secure_sum")

    part = await resume_checkpoint(me, NetworkPart, protocol.deadline)
    rows = await common_rows(
        me,
        protocol.align,
        None if part is None else part.alignment,
        test=protocol.test,
        validation=protocol.validation_fraction,
    )
    rows = await randomize_aligned_labels(me, rows, protocol.label_epsilon)
    if part is None and rows.labelled:
        is_default = protocol.top == SplitLearning().top
        protocol = replace(protocol, top=adapt_top(protocol.top, me.data, rows.y, is_default=is_default))
    elif part is not None and isinstance(protocol.top, MLP):
        # A resumed training keeps the loss with which it began.
        loss = json.loads(part.settings).get("top", {}).get("loss", "cross_entropy")
        protocol = replace(protocol, top=replace(protocol.top, loss=loss))

    if is_regression(protocol.top):
        rows = decode_integer_targets(me, rows)

    train, test = rows.divided(protocol.test)
    fit, validation_rows = train.split_validation(protocol.validation_fraction)

    if part is None:
        bottom_key = me.rng("bottom")
        top_key = me.rng("top")
        part = await me.compute(init_part, protocol, train, TrainedOn.of(me, train), bottom_key, top_key)
        await _announce_stopping(me, protocol, fit, validation_rows)

    side = Side(me, protocol)
    weights = normalize_weights(fit, is_guest=fit.labelled)
    x = part.standardized(fit.x)

    while not _has_ended(protocol, part, is_validated=len(validation_rows) > 0):
        previous = part
        epoch = part.epoch + 1
        batches = shuffle_batches(protocol, part.alignment, epoch)
        average = WeightAverage() if len(validation_rows) else None

        metrics: dict[str, float] = {}
        if part.labels is None:
            part = await side.run_host_epoch(part, x, batches, epoch, average=average)
        else:
            y = part.labels.array[: len(fit)]
            part, train_loss = await side.run_guest_epoch(part, x, y, weights, batches, epoch, average=average)
            metrics = check_guest_metrics(me, {"train_loss": train_loss}, fit.rows, y)

        part = msgspec.structs.replace(part, epoch=epoch)
        if average is None:
            outcome = _EpochOutcome(part, model=part, model_epoch=epoch, is_last=epoch == protocol.epochs)
        else:
            outcome = await _validate_epoch(side, part, average, previous.stopping, validation_rows, max(batches) + 1)

        state = await _report_epoch(side, outcome, metrics, test, max(batches) + count_evaluations(protocol))
        part = await save_checkpoint(me, state, previous)

    return await finalize_part(me, part, protocol.deadline)


async def _announce_stopping(me: Party, protocol: SplitLearning, fit: Aligned, validation_rows: Aligned) -> None:
    """Say before the first epoch if early stopping cannot work as the plan asks."""
    if protocol.validation_fraction:
        warn_of_weak_validation(fit, validation_rows)
    elif fit.labelled and protocol.patience != SplitLearning().patience:
        note = RoundNote("", "patience has no effect without validation_fraction")
        await me.send(OBSERVER, add_notes(Progress(0, {}), [note]))


def _has_ended(protocol: SplitLearning, part: NetworkPart, *, is_validated: bool) -> bool:
    """Return whether a checkpoint is the last. A run may also resume from that one."""
    if is_validated and part.epoch > 0:
        return part.stopping is None
    return part.epoch >= protocol.epochs


@dataclass(frozen=True)
class _EpochOutcome:
    """How an epoch has ended.

    Args:
        state: the checkpoint to save.
        model, model_epoch: the model to evaluate, and the epoch that it comes from.
        is_last: whether the training ends here.
        metrics: that model's validation loss, if the guest may release it.
    """

    state: NetworkPart
    model: NetworkPart
    model_epoch: int
    is_last: bool
    metrics: Mapping[str, float] = field(default_factory=dict)


async def _validate_epoch(
    side: Side, part: NetworkPart, average: WeightAverage, earlier: StoppingState | None, rows: Aligned, number: int
) -> _EpochOutcome:
    """Score the epoch's averaged model on the validation rows, and go back to the best model if the training ends."""
    me = side.me
    protocol = side.protocol
    bottom, top = average.compute(part if earlier is None else earlier.latest, part.epoch)
    averaged = msgspec.structs.replace(part, bottom=bottom, top=top)

    joined = await side.embed_held_out(averaged, rows, number)
    loss = None if joined is None else await me.compute(compute_validation_loss, protocol.top, averaged, joined, rows)
    best = None if earlier is None else earlier.best
    latest = EpochModel(part.epoch, bottom, top, loss).after(best)
    rule = make_stopping_rule(protocol, me.data, rows) if rows.labelled else None
    best = await agree_on_best(me, latest, best, protocol.deadline, rule=rule)

    is_last = part.epoch >= min(protocol.epochs, best.epoch + protocol.patience)
    chosen = best if is_last else latest
    model = msgspec.structs.replace(part, bottom=chosen.bottom, top=chosen.top)
    slots = [*part.optimizer_slots, best.to_slot(), latest.to_slot()]
    state = model if is_last else msgspec.structs.replace(part, slots=slots)

    metrics = {}
    if chosen.loss is not None:
        metrics = check_guest_metrics(me, {"validation_loss": chosen.loss}, rows.rows, rows.y)
    return _EpochOutcome(state, model, chosen.epoch, is_last, metrics)


async def _report_epoch(
    side: Side, outcome: _EpochOutcome, training: Mapping[str, float], test: Aligned, number: int
) -> NetworkPart:
    """Evaluate on the test rows if that is due, and let the guest report the epoch with its ``training`` metrics.

    Returns the checkpoint to save. The guest's last one keeps the test predictions, for the comparison with its own model.
    """
    me = side.me
    protocol = side.protocol
    epoch = outcome.state.epoch

    is_scheduled = protocol.evaluate_every > 0 and epoch % protocol.evaluate_every == 0
    joined = await side.embed_held_out(outcome.model, test, number) if outcome.is_last or is_scheduled else None
    if not test.labelled:
        return outcome.state

    metrics = {**training, **outcome.metrics}
    assessments: list[Assessment] = []
    if joined is not None:
        scores, assessments = await score_test_rows(me, protocol, outcome.model, joined, test, assesses=outcome.is_last)
        metrics |= scores

    note = _describe_ending(protocol, outcome, metrics) if outcome.is_last else ""
    progress = add_notes(Progress(epoch, metrics), [RoundNote("", note)])
    await me.send(OBSERVER, attach_assessments(note_withheld(progress), assessments))
    if joined is None or not outcome.is_last or find_target_kind(protocol.top, outcome.model) is None:
        return outcome.state

    trained_on = outcome.state.trained_on.with_predictions(apply_top(protocol.top, outcome.model, joined))
    return msgspec.structs.replace(outcome.state, trained_on=trained_on)


def _describe_ending(protocol: SplitLearning, outcome: _EpochOutcome, metrics: Mapping[str, float]) -> str:
    """Return the last epoch's note: which epoch is kept, or that early stopping would help."""
    if protocol.validation_fraction:
        if outcome.model_epoch == protocol.epochs:
            return "the last epoch is kept, and more epochs may improve the model"
        return f"early stopping keeps epoch {outcome.model_epoch}, which the validation rows chose"

    if metrics.get("test_loss", 0.0) > 2 * metrics.get("train_loss", np.inf) > 0:
        return "the test loss is more than twice the training loss; against overfitting, raise validation_fraction"
    return ""


@dataclass(frozen=True)
class Side:
    """One party's side of the forward and backward passes across the cut layer.

    In all methods, ``number`` is a batch's message number, as :func:`shuffle_batches` assigns it.
    """

    me: Party
    protocol: SplitLearning

    async def run_host_epoch(
        self,
        part: NetworkPart,
        x: Array,
        batches: Mapping[int, Array],
        epoch: int,
        *,
        average: WeightAverage | None = None,
    ) -> NetworkPart:
        """Run a host's epoch: send each batch's embeddings, and update the bottom model with the returned gradients."""
        me = self.me
        protocol = self.protocol
        in_flight: deque[tuple[int, Params]] = deque()  # each sent batch's number, and the weights that embedded it

        async def apply_next_gradient(part: NetworkPart) -> NetworkPart:
            """Wait for the gradient of the oldest batch in flight, and update the bottom model with it."""
            number, bottom = in_flight.popleft()
            messages = await expect_from_each(me, Slopes, me.roster["guest"], protocol.deadline, number)
            (guest,) = messages
            rows = x[batches[number]]
            key = me.rng("step", number)
            cut_grad = self._validate(messages[guest].values.array, guest, len(rows))

            # Backpropagate through the weights that produced the embeddings, even if they are now stale.
            gradient = await me.compute(bottom_gradient, protocol, bottom, rows, cut_grad, key)
            part = apply_step(protocol, part, [gradient], epoch, count_earlier_steps(protocol, number, epoch))
            if average is not None:
                average.add(part)
            return part

        for number, batch in batches.items():
            if len(in_flight) > protocol.pipeline_depth:
                part = await apply_next_gradient(part)
            await self.send_embeddings(part, x[batch], number, me.rng("step", number))
            in_flight.append((number, part.bottom))

        while in_flight:
            part = await apply_next_gradient(part)

        return part

    async def send_embeddings(self, part: NetworkPart, x: Array, number: int, key: Key | None = None) -> None:
        """Send a host's embeddings, protected as the plan specifies. A ``key`` selects training mode."""
        me = self.me
        protocol = self.protocol
        embeddings = await me.compute(protect_embeddings, protocol, part.bottom, x, key, me.secret("noise", number))
        if protocol.secure_sum:
            await aggregate_scores(me, embeddings.reshape(-1).astype(np.float64), number, protocol.deadline)
        else:
            await me.send(me.roster["guest"][0], Representation(number, Tensor(embeddings)))

    async def run_guest_epoch(
        self,
        part: NetworkPart,
        x: Array,
        y: Array,
        weights: Array | None,
        batches: Mapping[int, Array],
        epoch: int,
        *,
        average: WeightAverage | None,
    ) -> tuple[NetworkPart, float]:
        """Run the guest's epoch, and return the updated part and the mean loss of its batches."""
        losses = []
        for number, batch in batches.items():
            batch_weights = None if weights is None else weights[batch]
            part, loss = await self.run_guest_step(part, x[batch], y[batch], epoch, number, batch_weights)
            losses.append(loss)
            if average is not None:
                average.add(part)

        return part, float(np.mean(losses))

    async def run_guest_step(
        self, part: NetworkPart, x: Array, y: Array, epoch: int, number: int, weights: Array | None = None
    ) -> tuple[NetworkPart, float]:
        """Run the guest's step on a batch: send each host its gradient, and return the updated part and the loss."""
        me = self.me
        protocol = self.protocol
        key = me.rng("step", number)
        host_embeddings = await self.gather_embeddings(part, len(x), number)

        secret = me.secret("slopes", number)
        loss, cut_grads, gradients = await me.compute(
            top_step, protocol, part, x, host_embeddings, y, key, secret, weights
        )

        for index, host in enumerate(me.roster["host"]):
            cut_grad = cut_grads[index % len(cut_grads)]  # with secure_sum there is one, which all hosts share
            await me.send(host, Slopes(number, Tensor(cut_grad)))

        return apply_step(protocol, part, gradients, epoch, count_earlier_steps(protocol, number, epoch)), loss

    async def gather_embeddings(self, part: NetworkPart, rows: int, number: int) -> list[Array]:
        """Receive the hosts' embeddings of a batch in the top model's input order, or only their sum."""
        if self.protocol.secure_sum:
            # The guest takes part in the secure sum with zeros.
            zeros = np.zeros(rows * self.protocol.embedding_dim)
            total = await aggregate_scores(self.me, zeros, number, self.protocol.deadline)
            assert total is not None
            return [total.reshape(rows, -1).astype(np.float32)]

        messages = await expect_from_each(
            self.me, Representation, part.trained_on.hosts, self.protocol.deadline, number
        )
        return [self._validate(message.values.array, host, rows) for host, message in messages.items()]

    async def join_embeddings(self, part: NetworkPart, x: Array, number: int, places: Array | None = None) -> Array:
        """Return all parties' embeddings of the guest's rows in inference mode, shape (rows, parties * width).

        ``places`` gives the hosts' row to which each of the guest's refers, if several may refer to one.
        """
        places = np.arange(len(x)) if places is None else places
        received = await self.gather_embeddings(part, int(places.max(initial=-1)) + 1, number)
        host_embeddings = [embeddings[places] for embeddings in received]
        guest_embeddings = await self.me.compute(as_split_model(self.protocol.bottom).predict, part.bottom, x)
        return np.concatenate([guest_embeddings, *host_embeddings], axis=1)

    async def embed_held_out(self, part: NetworkPart, rows: Aligned, number: int) -> Array | None:
        """Return the joined embeddings of validation or test rows; None if no row counts, and at a host, which sends."""
        if not len(rows):
            return None

        x = part.standardized(rows.x)
        if part.top is None:
            await self.send_embeddings(part, x, number)
            return None

        joined = await self.join_embeddings(part, x, number)
        return joined if rows.weights is None or rows.weights.any() else None

    def _validate(self, tensor: Array, sender: str, rows: int) -> Array:
        """Return received embeddings or cut-layer gradients, after checking their shape and that they are finite."""
        shape = (rows, self.protocol.embedding_dim)
        if tensor.shape != shape or tensor.dtype.kind != "f" or not np.isfinite(tensor).all():
            raise MessageError(
                f"malformed cut-layer tensor from '{sender}': expected finite floats of shape {shape}, "
                f"got {tensor.dtype} {tensor.shape}"
            )
        return tensor


def _init_bottom(protocol: SplitLearning, sample: Array, key: Key) -> Params:
    """Initialize a bottom model for rows like ``sample``, and check that it returns ``embedding_dim`` values."""
    width = protocol.embedding_dim
    params = protocol.bottom.init(key, Examples(sample, np.zeros((1, width), np.float32)))

    shape = as_split_model(protocol.bottom).forward(params, np.zeros_like(sample), key).shape
    if shape != (1, width):
        row_shape = ", ".join(map(str, shape[1:]))
        raise ConfigError(
            f"SplitLearning.bottom returns shape (n, {row_shape}) and embedding_dim is {width}; make them equal"
        )
    return params


def _shrink_input_layer(mlp: Params) -> Params:
    """Scale down the first layer of a new MLP, so that it starts as a nearly constant function.

    Early stopping keeps a model near its initial weights. At their usual size they compute a random function of all
    features, which the few steps on a small table do not unlearn.
    """
    flat = mlp.flat.copy()
    flat[: mlp["layers.0.weight"].size] *= _INPUT_LAYER_GAIN
    return Params(flat, mlp.layout)


def init_part(
    protocol: SplitLearning, train: Aligned, trained_on: TrainedOn, bottom_key: Key, top_key: Key
) -> NetworkPart:
    """Initialize a party's models, its optimizer's state and the statistics of its features.

    Raises:
        ConfigError: the bottom model's output width differs from the plan's.
    """
    weights = normalize_weights(train, is_guest=train.labelled)
    center, scale = compute_moments(train.x, weights)
    if protocol.ridge:
        scale = rescale_indicators(train.x, weights, scale)

    # A guest without features has one constant column; see NetworkPart.standardized.
    sample = train.x[:1].astype(np.float32) if center.size else np.zeros((1, 1), np.float32)
    bottom_params = _init_bottom(protocol, sample, bottom_key)
    stops_early = count_fitted_rows(protocol, train.alignment) < train.alignment.count_training_rows(protocol.test)
    if stops_early and isinstance(protocol.bottom, MLP):
        bottom_params = _shrink_input_layer(bottom_params)

    models = [bottom_params]
    top_params = None
    target = None
    if train.labelled:
        # The top model reads the guest's embedding, and then each host's or their sum.
        n_inputs = 2 if protocol.secure_sum else 1 + len(trained_on.hosts)
        examples = Examples(np.zeros((len(train), n_inputs * protocol.embedding_dim), np.float32), train.y)
        top_params = protocol.top.init(top_key, examples)
        models.append(top_params)

        target = fit_target_scale(protocol.top, train.y, weights)
        if weights is not None and target is None:
            require_weight_support(protocol.top)

    slots = []
    for model in models:
        optimizer_state = optimizer_step.start(protocol.optimizer, model.flat[None])
        slots.append([Tensor(slot) for slot in optimizer_state])

    # The part states every setting, so that a later change of a default cannot change its network.
    settings = json.dumps(schema.write(protocol, defaults=True), default=str)
    labels = Tensor(train.y) if train.labelled else None
    trained_on = msgspec.structs.replace(trained_on, target=None if target is None else Tensor(target))

    return NetworkPart(
        epoch=0,
        bottom=bottom_params,
        top=top_params,
        slots=slots,
        center=Tensor(center),
        scale=Tensor(scale),
        alignment=train.alignment,
        settings=settings,
        trained_on=trained_on,
        labels=labels,
    )


def apply_step(
    protocol: SplitLearning, part: NetworkPart, gradients: Sequence[Array], epoch: int, step: int
) -> NetworkPart:
    """Apply one optimizer step. ``gradients`` holds the bottom model's gradient and, at the guest, the top model's."""
    rate = learning_rate(protocol.optimizer, LocalWork(round=epoch), epoch - 1, step)
    slots = [[slot.array.copy() for slot in state] for state in part.optimizer_slots]
    decay = protocol.ridge / max(count_fitted_rows(protocol, part.alignment), _MIN_RIDGE_ROWS)

    # The optimizer works in place, and on a batch of models; hence the copies and the leading axis.
    updated = []
    for model, gradient, state in zip((part.bottom, part.top), gradients, slots, strict=False):
        assert model is not None
        flat = model.flat.copy()
        penalized = gradient + decay * flat if decay else gradient
        optimizer_step.step(
            protocol.optimizer, flat[None], penalized.astype(flat.dtype)[None], tuple(state), rate, step
        )
        updated.append(Params(flat, model.layout))

    return msgspec.structs.replace(
        part,
        bottom=updated[0],
        top=updated[1] if len(updated) > 1 else None,
        slots=[[Tensor(slot) for slot in state] for state in slots],
    )


def predict_top(part: NetworkPart, joined: Array) -> Array:
    """Apply the top model to the output of :meth:`Side.join_embeddings`: class probabilities, or raw outputs."""
    return apply_top(part.network.top, part, joined)
