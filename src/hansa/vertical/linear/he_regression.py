"""Vertical linear, logistic and Poisson regression with additively homomorphic encryption and a coordinator.

Each step computes the gradient of the joined table, and party k updates only the weights w_k of its own
features X_k. All ciphertexts are under the coordinator's key; :mod:`hansa.vertical.linear.glm` defines the terms and
the residuals d.

    host -> next host or guest   Enc(the terms of X_k w_k, accumulated over the hosts so far)
    guest -> hosts               Enc(d), after including its own term and the targets plus their noise
    party -> coordinator         Enc(X_k^T d + r_k), with a fresh mask r_k
    coordinator -> party         X_k^T d + r_k

:mod:`~hansa.vertical.linear.he_exchange` sends these messages. In logistic regression, the sigmoid of the summed terms
takes the place of the first: the parties compute it on secret shares, with randomness from the coordinator.
By default the parties then take a BFGS step
(:mod:`~hansa.vertical.linear.he_bfgs`), for which the hosts send the guest the inner products of their gradients.

The guest and the hosts run the same program, :func:`_train`. Only the guest has a
:class:`~hansa.vertical.linear.design.Response` (the targets, row weights and offsets), so ``response is None`` marks a
host. A party's state is its :class:`~hansa.vertical.linear.model.RegressionPart`, called ``part``, which has a whitening
``basis`` exactly if the solver is BFGS.

Reference: Hardy, Henecka, Ivey-Law, Nock, Patrini, Smith and Thorne, "Private federated learning on vertically
partitioned data via entity resolution and additively homomorphic encryption", arXiv 1711.10677, 2017. In the paper the
coordinator sees the gradients and updates the weights. Here the gradients are masked, each party runs the
optimizer, and logistic regression minimizes the log loss instead of its Taylor approximation.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, final

import numpy as np
from msgspec.structs import replace

from hansa.config import validation
from hansa.config.families import R_SPELLINGS, normalize_family
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import ALIGNMENT_OPTIONS, Requirements
from hansa.core.learner import Learner, LocalWork
from hansa.core.message import Message
from hansa.core.party import Party, broadcast
from hansa.core.privacy import construction
from hansa.core.privacy.claim import DPClaim
from hansa.core.privacy.threat_model import EACH_HOST, THE_GUEST, Harm, Leak, ThreatModel
from hansa.core.protocol import (
    OBSERVER,
    Aggregation,
    BatchFacts,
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
from hansa.errors import ConfigError, DeadlineExpired, MessageError, MissingExtra, QuorumNotReached
from hansa.learners.evaluation.metric_checks import note_withheld
from hansa.learners.numpy import optimizer_step
from hansa.learners.optimizers import SGD, Adam, Optimizer, learning_rate
from hansa.vertical.engine import checkpoint, masked_scores
from hansa.vertical.engine.aligned_labels import decode_integer_targets, randomize_aligned_labels
from hansa.vertical.engine.aligned_rows import Aligned
from hansa.vertical.engine.checkpoint import finalize_part, resume_checkpoint, save_checkpoint
from hansa.vertical.engine.label_dp import list_label_claims
from hansa.vertical.engine.receive import expect, needed
from hansa.vertical.engine.split import check_split
from hansa.vertical.linear import conclusion
from hansa.vertical.linear.conclusion import Outcome, conclude, evaluate, find_anchor_epoch
from hansa.vertical.linear.design import (
    Response,
    check_offset_settings,
    check_weighted_rows,
    compute_basis,
    encode_features,
    init_part,
    split_batches,
    start_at_log_odds,
)
from hansa.vertical.linear.gates import DealtGates, GateRandomness, GateTask, GateValues, deal_gate
from hansa.vertical.linear.glm import TARGETS, Family
from hansa.vertical.linear.he_bfgs import (
    LOGISTIC_CURVATURE,
    run_bfgs_epoch,
)
from hansa.vertical.linear.he_exchange import GradientExchange, compute_partial_scores
from hansa.vertical.linear.he_messages import (
    Begin,
    CoordinatorKey,
    EncryptedParts,
    EncryptedResiduals,
    FeatureCount,
    GradientProducts,
    MaskedGradient,
    NextPoint,
    OpenedGradient,
)
from hansa.vertical.linear.logistic_bfgs import Step
from hansa.vertical.linear.model import RegressionPart
from hansa.vertical.linear.own_model import OwnRegression
from hansa.vertical.linear.quasi_newton import Iterate
from hansa.vertical.linear.target_noise import draw_target_noise, measure_noise
from hansa.vertical.psi import common_rows as alignment_messages
from hansa.vertical.psi.common_rows import common_rows
from hansa.vertical.psi.protocol import PSI

if TYPE_CHECKING:
    from hansa.vertical.linear.he_gradients import EncryptedGLM

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest parties. The coordinator colludes with no other party, and a federation never places it on one of"
    " their machines. It learns each party's number of features and, in logistic regression, the batch sizes; otherwise"
    " it sees masked values. No party sees the score, probability or residual of a training row. The guest learns"
    " each host's number of features, the gradient of its own features and, at each evaluation, the sum of the hosts'"
    " scores for each test row. Every node can fetch the test metrics. A host learns the gradient of its own features,"
    " which is one linear equation in the targets per feature and batch (and per class, if multiclass); a feature that"
    " is nonzero in a single row reveals that row's target. Batches are the same in every epoch, so later epochs add"
    " only equations whose coefficients depend on the other parties' features, except with the exponential family,"
    " where every epoch adds as many new ones. In logistic and Poisson regression, each epoch also gives every party one"
    " new equation per feature and batch in the other parties' scores, through the predictions. Exact sums over few rows would determine discrete targets (a subset"
    " sum, solved by lattice reduction), so the guest adds noise that limits the direct equations to about half of the"
    " targets' entropy. With few rows per feature, or features that predict the targets, a host still guesses"
    " many targets, and a party rejects batches with no more rows than it has features. Separate training runs add"
    " equations: if two intersections differ in one row, a host can compute that row's target (a differencing attack)."
    " ``label_epsilon`` bounds what all of this reveals about each label. With the default solver, the guest also learns"
    " the inner products of each host's gradients, and hosts learn the step's coefficients, which are functions of all"
    " parties' inner products and suggest the class frequency." + conclusion.DISCLOSURE,
    reveals=(
        Leak(
            f"{EACH_HOST} may be able to infer individual people's outcomes from its gradients",
            Harm.INFERENCE,
            when=lambda run: run.is_exact,
        ),
        Leak(
            f"{THE_GUEST} sees the sum of the hosts' scores for each person in the test rows, which can reveal that"
            " person's values",
            Harm.INFERENCE,
            when=lambda run: run.component.facts().vertical.test_fraction,
        ),
        Leak(f"{THE_GUEST} sees its own gradients, which depend on the hosts' values", Harm.SITE),
        Leak(
            "the coordinator holds the key, so a party that colludes with it can decrypt what the others send",
            Harm.SITE,
        ),
    ),
)


@final
@dataclass(frozen=True, kw_only=True)
class VerticalRegression(Protocol):
    """Vertical linear, logistic or Poisson regression under homomorphic encryption (Hardy et al., 2017). Each party keeps
    its features and their weights, and a coordinator decrypts masked gradients.

    *Guarantees*: with the default ``optimizer`` and ``batch_size``, the parties run BFGS on locally whitened features
    until they reach the fit of the joined table. With other values the weights equal those of that optimizer on the
    joined table; for ``family="exponential"`` the default is Adam with a decaying rate. Both hold up to fixed-point
    rounding (12 fractional bits for features, 24 for encrypted values) and to the noise of
    :mod:`~hansa.vertical.linear.target_noise`, which is negligible from about
    20 rows per batch and host feature (and per epoch, with ``family="exponential"``). ``family="logistic"`` minimizes
    the log loss, with a sigmoid that is accurate to 1e-5 (:mod:`~hansa.crypto.mpc.secure_sigmoid`). The result states
    whether it has converged, and whether features separate the classes.
    With ``label_epsilon``, the views of the hosts and the coordinator, and the test metrics, satisfy label differential
    privacy with that epsilon.

    Each party standardizes its features locally, over the aligned training rows. The guest's row weights apply to the
    loss and the metrics; hosts do not see them, and standardize without them, which matters only to the penalties.

    >>> import hansa as hs
    >>> ids, x = np.arange(60), np.random.default_rng(0).normal(size=(60, 3))
    >>> bank = hs.data.arrays(x[:, :1], (x.sum(axis=1) > 0).astype(int), ids=ids)
    >>> shop = hs.data.arrays(x[:, 1:], None, ids=ids)
    >>> plan = hs.Plan(VerticalRegression(security_level="toy"))
    >>> run = hs.simulate(plan, {"guest": bank, "host": shop}).raise_if_failed()
    >>> run.metrics["test_roc_auc"] > 0.9
    True

    Args:
        family: ``"linear"`` for real targets, ``"poisson"`` for counts, and ``"logistic"`` or ``"exponential"`` for
            classification. The exponential loss takes fewer communication rounds, but is slower and noisier.
        classes: the number of classes, for classification. Three or more are trained one-vs-rest.
        epochs: the number of passes over the aligned training rows; BFGS stops earlier once it has converged.
        batch_size: rows per step; None for full-batch. Batches are nearly equal in size and the same in every epoch.
        optimizer: the optimizer that each party applies to its own weights. The default value selects BFGS.
        l1, l2: the coefficients of the penalties ``|w|`` and ``w**2 / 2`` on the weights of the standardized features.
            The intercept is not penalized.
        exposure: the name of the guest's column with each row's time at risk, for ``family="poisson"``. The model then
            describes rates, and prediction reads the same column.
        offset: the name of a guest's column that enters the linear predictor with the coefficient 1, also in prediction.
        label_epsilon: the epsilon of randomized response on the labels (label DP); None trains on the true labels.
            Each training run randomizes afresh, so the epsilons of several runs add up.
        test: the fraction of the aligned rows held out for evaluation.
        evaluate_every: epochs between evaluations; 0 evaluates only after the last.
        align: the PSI protocol that aligns the rows, unless an earlier run did.
        scheme: the encryption scheme. ``"okamoto-uchiyama"`` is about ten times faster, but secure only against
            semi-honest parties.
            ``"textbook-paillier"`` uses full-length randomizers, and is much slower than ``"paillier"``.
        security_level: the security level of the coordinator's key.
        deadline: the timeout for each message, in seconds.
    """

    uses = frozenset()
    reads_float64 = True

    family: Annotated[Family, R_SPELLINGS] = "logistic"
    classes: int = 2
    epochs: int = 30
    batch_size: int | None = None
    optimizer: Optimizer = field(default_factory=lambda: Adam(0.1))
    l1: float = 0.0
    l2: float = 0.0
    label_epsilon: float | None = None
    test: float = 0.2
    evaluate_every: int = 0
    align: PSI = field(default_factory=PSI)
    scheme: Literal["paillier", "textbook-paillier", "okamoto-uchiyama"] = "paillier"
    security_level: Literal["112-bit", "128-bit", "toy"] = "112-bit"
    deadline: float = 600.0
    exposure: str | None = None
    offset: str | None = None

    def __post_init__(self) -> None:
        coerce_fields(self)
        check_split("VerticalRegression", self.align.split, test=self.test, label_epsilon=self.label_epsilon)
        name = type(self).__name__
        normalize_family(self, tuple(TARGETS))
        validation.choice(f"{name}.scheme", self.scheme, ("paillier", "textbook-paillier", "okamoto-uchiyama"))
        validation.choice(f"{name}.security_level", self.security_level, ("112-bit", "128-bit", "toy"))

        validation.count(f"{name}.classes", self.classes, least=2)
        if self.classes > 2 and TARGETS[self.family] != "classes":
            raise ConfigError(
                f"{name}.classes = {self.classes} needs a classification family, not '{self.family}'; remove classes"
            )

        validation.count(f"{name}.epochs", self.epochs)
        validation.count(f"{name}.evaluate_every", self.evaluate_every, least=0)
        if self.batch_size is not None:
            validation.count(f"{name}.batch_size", self.batch_size)

        validation.not_negative(f"{name}.l1", self.l1)
        validation.not_negative(f"{name}.l2", self.l2)
        validation.in_unit(f"{name}.test", self.test, one=False)
        validation.positive(f"{name}.deadline", self.deadline)

        if self.label_epsilon is not None:
            validation.positive(f"{name}.label_epsilon", self.label_epsilon)
            if TARGETS[self.family] != "classes":
                raise ConfigError(f"{name}.label_epsilon needs a classification family, not '{self.family}'")

        if self.optimizer.weight_decay:
            raise ConfigError(f"{name}: weight_decay would shrink the intercept too; set l2")
        if self.l1 and not (isinstance(self.optimizer, SGD) and self.optimizer.momentum == 0):
            raise ConfigError(
                f"{name}.l1 needs SGD without momentum: other optimizers would change the effective penalty"
            )
        if self.align.output != "all":
            raise ConfigError(f"{name}: every party needs the intersection to train; remove align.output")

        check_offset_settings(name, self)

    @property
    def dp_claims(self) -> tuple[DPClaim, ...]:
        return list_label_claims(self.label_epsilon)

    def requirements(self) -> Requirements:
        data_options = [*ALIGNMENT_OPTIONS, "weight", "split_by"]
        return Requirements(data_options=data_options)

    def terms(self) -> Terms:
        return Terms(self.epochs, max(self.deadline, self.align.deadline), common=self.align.min_intersection)

    def facts(self) -> ProtocolFacts:
        constructions = []
        if self.family == "logistic":
            constructions.append(construction.SECURE_SIGMOID)
        if self.family in ("exponential", "poisson"):
            constructions.append(construction.HE_REGRESSION_FAMILIES)

        return ProtocolFacts(
            reads_float64=self.reads_float64,
            batches=BatchFacts(size=self.batch_size),
            constructions=tuple(constructions),
            key_level=("security_level", self.security_level),
            vertical=VerticalFacts(
                label_epsilon=self.label_epsilon,
                test_fraction=self.test,
                alignment=self.align,
                review_ids=self.align.review_ids,
                own_model=OwnRegression(self),
            ),
        )

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        async def owner(me: Party) -> RegressionPart:
            return await _train(self, me)

        async def coordinator(me: Party) -> None:
            await _coordinate(self, me)

        from_coordinator = sent_by("coordinator", kinds=(CoordinatorKey, OpenedGradient))
        to_guest = (
            checkpoint.GUEST
            | alignment_messages.GUEST
            | masked_scores.GUEST
            | sent_by("host", kinds=(FeatureCount, EncryptedParts))
            | conclusion.GUEST
            | sent_by("host", kinds=(GradientProducts,))
            | sent_by("host", "coordinator", kinds=(Withdraw,))
            | from_coordinator
        )
        to_host = (
            checkpoint.HOST
            | self.align.omit_unsent(alignment_messages.HOST)
            | masked_scores.HOST
            | sent_by("host", kinds=(EncryptedParts,))
            | conclusion.HOST
            | sent_by("guest", kinds=(EncryptedResiduals, NextPoint))
            | from_coordinator
        )
        requests: dict[type[Message], tuple[str, ...]] = {Begin: ("guest",), MaskedGradient: ("guest", "host")}
        if self.family == "logistic":
            requests[GateTask] = ("guest",)
            randomness = sent_by("coordinator", kinds=(GateRandomness,))
            to_guest |= randomness | sent_by("host", kinds=(GateValues,))
            to_host |= randomness | sent_by("guest", "host", kinds=(GateValues,))

        return {
            "guest": Role(owner, to_guest, starts=True, owns_data=True, saves=RegressionPart, result=RegressionPart),
            "host": Role(
                needed(owner),
                to_host,
                starts=True,
                multi_party=True,
                owns_data=True,
                peers=True,
                saves=RegressionPart,
                result=RegressionPart,
            ),
            "coordinator": Role(needed(coordinator), requests, invitations=(Begin,), separate_from=("guest", "host")),
        }


async def _coordinate(protocol: VerticalRegression, me: Party) -> None:
    """Generate the key pair, then decrypt masked gradients and deal the sigmoid's randomness until the run ends."""
    await me.recv(Begin, within=None)
    secret = me.secret("key")
    owners = [*me.roster["guest"], *me.roster["host"]]
    public_key = await me.compute(
        _import_he_gradients().derive_public_key, secret, protocol.scheme, protocol.security_level
    )
    encryption = _make_encrypted_glm(protocol, me, public_key)
    await broadcast(me, owners, CoordinatorKey(public_key))

    while True:
        sender, request = await _receive_request(me, owners, protocol.terms().timeout or 0.0)
        if isinstance(request, GateTask):
            await deal_gate(me, request, partial(encryption.encrypt_masks, secret))
        else:
            values = await me.compute(encryption.decrypt_masked, secret, request.values.array)
            await me.send(sender, OpenedGradient(request.round, Tensor(values)))


async def _receive_request(me: Party, owners: Sequence[str], seconds: float) -> tuple[str, MaskedGradient | GateTask]:
    """At the coordinator, return the next request and its sender."""
    try:
        return await me.recv((MaskedGradient, GateTask), within=seconds)
    except DeadlineExpired:
        raise QuorumNotReached(
            f"no request to the coordinator from {', '.join(sorted(owners))} within {seconds:g} s",
            party=me.name,
            remedy="every party is required: check that these are running, or raise the deadline",
            missing=dict.fromkeys(sorted(owners), ""),
        ) from None


def _import_he_gradients() -> Any:
    """Import the module that encrypts, which needs an optional dependency."""
    try:
        from hansa.vertical.linear import he_gradients
    except ImportError as error:
        raise MissingExtra("vertical regression with homomorphic encryption", "site") from error
    return he_gradients


def _make_encrypted_glm(protocol: VerticalRegression, me: Party, key: Sequence[bytes]) -> EncryptedGLM:
    """Return the encrypted operations of a step under the coordinator's public ``key``."""
    return _import_he_gradients().EncryptedGLM(
        numbers=tuple(key),
        scheme=protocol.scheme,
        level=protocol.security_level,
        family=protocol.family,
        parties=len(me.roster["host"]) + 1,
        takes_weights=True,
    )


async def _train(protocol: VerticalRegression, me: Party) -> RegressionPart:
    """Run the program of the guest or of a host."""
    part = await resume_checkpoint(me, RegressionPart, protocol.deadline)
    rows = await common_rows(me, protocol.align, None if part is None else part.alignment, test=protocol.test)
    if TARGETS[protocol.family] != "classes":
        rows = decode_integer_targets(me, rows)
    rows = await randomize_aligned_labels(me, rows, protocol.label_epsilon, protocol.classes)
    train, test = rows.divided(protocol.test)

    if part is None:
        part = _init_solver(protocol, init_part(protocol, me, train), train)
    part = await _fetch_key(protocol, me, part, train)
    encryption = _make_encrypted_glm(protocol, me, part.key)
    gates = DealtGates(me, protocol.deadline, dealer=me.roster["coordinator"][0])
    exchange = GradientExchange(me, encryption, family=protocol.family, deadline=protocol.deadline, gates=gates)
    columns = encode_features(part, train.x)
    batches = split_batches(len(train), protocol.batch_size, columns.shape[1])

    # Only the guest has a response, and noise on its targets.
    response = None
    noise = np.zeros(0)
    if train.labelled:
        response = Response.of(part, train)
        check_weighted_rows(response, batches, part.host_features)
        noise = await draw_target_noise(me, response.y, response.count_effective_rows(batches), part.host_features)

    while part.fit is None and part.epoch < protocol.epochs:
        previous = part
        epoch = part.epoch + 1
        gates.begin_epoch(epoch)
        if response is not None and protocol.family == "exponential":
            # With this family, every epoch gives the hosts as many new equations.
            equations = part.host_features * protocol.epochs
            effective_rows = response.count_effective_rows(batches)
            noise = await draw_target_noise(me, response.y, effective_rows, equations, epoch=epoch)

        iterate = None
        if part.basis is None:
            part = await _run_optimizer_epoch(protocol, exchange, part, columns, batches, response, noise)
        else:
            part, iterate = await run_bfgs_epoch(exchange, part, columns, response, noise, l2=protocol.l2)
        part = replace(part, epoch=epoch)

        is_last = epoch == protocol.epochs or (iterate is not None and iterate.is_final)
        if is_last:
            outcome = _summarize_training(part, iterate, response, noise)
            part, progress = await conclude(protocol, me, part, train, test, outcome)  # sets part.fit
        elif len(test) and protocol.evaluate_every and epoch % protocol.evaluate_every == 0:
            progress = note_withheld(Progress(epoch, await evaluate(me, part, test, protocol.deadline)))
        else:
            progress = Progress(epoch, {})

        if progress is not None and response is not None:
            await me.send(OBSERVER, progress)
        part = await save_checkpoint(me, part, previous)

    return await finalize_part(me, part, protocol.deadline)


def _summarize_training(
    part: RegressionPart, iterate: Iterate | Step | None, response: Response | None, noise: Array
) -> Outcome:
    """Return what this party knows about convergence after the last epoch."""
    # The anchor holds the weights after three quarters of the epochs. BFGS saves none, so its drift is 0.
    anchor = part.weights if part.anchor is None else part.anchor
    return Outcome(
        drift=part.weights.array - anchor.array,
        remedy=_suggest_remedy(part),
        change=iterate.change if isinstance(iterate, Iterate) else 0.0,
        step=iterate if isinstance(iterate, Step) else None,
        noise=0.0 if response is None else measure_noise(response.y, noise),
    )


def _suggest_remedy(part: RegressionPart) -> str:
    """Return what to do if the training has not converged."""
    could_use_bfgs = part.basis is None and part.family != "exponential"
    if could_use_bfgs:
        return "raise epochs, or unset optimizer and batch_size"
    return "raise epochs"


def _init_solver(protocol: VerticalRegression, part: RegressionPart, train: Aligned) -> RegressionPart:
    """Return a party's initial part with the state of BFGS or of the plan's optimizer."""
    is_default = protocol.optimizer == VerticalRegression().optimizer

    # The exponential family draws fresh noise in each epoch, which would invalidate the curvature pairs of BFGS.
    if is_default and protocol.batch_size is None and protocol.family != "exponential":
        ridge = protocol.l2
        if protocol.family == "logistic":
            part = start_at_log_odds(part, train)
            ridge /= LOGISTIC_CURVATURE
        return replace(part, basis=Tensor(compute_basis(part, train, ridge)))

    if is_default and protocol.family == "exponential":
        part = start_at_log_odds(part, train)

    slots = optimizer_step.start(protocol.optimizer, np.atleast_2d(part.weights.array))
    return replace(part, slots=[Tensor(slot) for slot in slots])


async def _fetch_key(protocol: VerticalRegression, me: Party, part: RegressionPart, train: Aligned) -> RegressionPart:
    """Return the part with the coordinator's key, which is new in each attempt, and the hosts' number of features."""
    if part.attempt == me.agreement:  # the part was saved in this attempt, and has its key
        return part

    if train.labelled:
        await me.send(me.roster["coordinator"][0], Begin())

    _, key = await expect(me, CoordinatorKey, me.roster["coordinator"], protocol.deadline)
    if train.labelled:
        host_features = await _count_host_features(me, protocol.deadline)
        if part.epoch == 0:  # a resumed training keeps the noise with which it began
            part = replace(part, host_features=host_features)
    else:
        await me.send(me.roster["guest"][0], FeatureCount(train.x.shape[1]))

    return replace(part, key=key.numbers)


def _select_rows(response: Response, rows: slice) -> Response:
    """Return the targets, row weights and offsets of one batch."""
    weights = None if response.weights is None else response.weights[rows]
    return Response(response.y[rows], weights, response.offset[rows])


async def _run_optimizer_epoch(
    protocol: VerticalRegression,
    exchange: GradientExchange,
    part: RegressionPart,
    columns: Array,
    batches: Sequence[slice],
    response: Response | None,
    noise: Array,
) -> RegressionPart:
    """Take one step of the plan's optimizer for each batch."""
    # The anchor is a copy of the weights from late in the training, by which convergence is judged at the end.
    if part.anchor is None and part.epoch >= find_anchor_epoch(protocol.epochs):
        part = replace(part, anchor=part.weights)

    epoch = part.epoch + 1
    for index, batch in enumerate(batches):
        step = part.epoch * len(batches) + index + 1
        scores = compute_partial_scores(columns[batch], part.weights.array)
        batch_response = None if response is None else _select_rows(response, batch)
        gradient = await exchange.gradient(columns[batch], scores, batch_response, noise[batch], step)
        part = apply_step(protocol, part, gradient, epoch, step)

    return part


async def _count_host_features(me: Party, seconds: float) -> int:
    """Receive each host's number of features, and return their sum."""
    total = 0
    for host in me.roster["host"]:
        _, message = await expect(me, FeatureCount, [host], seconds)
        if not 0 < message.count < 2**31:
            raise MessageError(f"invalid number of features from '{host}': {message.count}")
        total += message.count

    return total


def apply_step(
    protocol: VerticalRegression, part: RegressionPart, gradient: Array, epoch: int, step: int
) -> RegressionPart:
    """Apply one optimizer step, with the L2 gradient and the L1 proximal step, and return the updated part."""
    weights = part.weights.array.copy()
    slots = [slot.array.copy() for slot in part.slots]
    penalized = slice(part.center.array.size)  # all but the intercept
    gradient = gradient.reshape(weights.shape)
    gradient[..., penalized] += protocol.l2 * weights[..., penalized]

    optimizer = protocol.optimizer
    rate = learning_rate(optimizer, LocalWork(round=epoch), epoch - 1, step - 1)
    if protocol.family == "exponential" and optimizer == VerticalRegression().optimizer:
        # Less momentum ends the oscillation within the default epochs, and the decay averages each epoch's noise.
        optimizer = Adam(betas=(0.65, 0.8))
        rate = 1.5 * rate * (1 - (epoch - 1) / protocol.epochs) ** 1.2

    # This updates ``weights`` and ``slots`` in place.
    optimizer_step.step(optimizer, np.atleast_2d(weights), np.atleast_2d(gradient), tuple(slots), rate, step - 1)

    # Soft thresholding, the proximal operator of the L1 penalty.
    magnitudes = np.maximum(np.abs(weights[..., penalized]) - rate * protocol.l1, 0.0)
    weights[..., penalized] = np.sign(weights[..., penalized]) * magnitudes
    return replace(part, weights=Tensor(weights), slots=[Tensor(slot) for slot in slots])
