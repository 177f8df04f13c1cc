"""Vertical linear, logistic and Poisson regression by secure multi-party computation (MPC), after SecureML.

The weights are additively secret-shared modulo 2^64, and gradient descent runs on the shares (see
:mod:`hansa.vertical.linear.mpc_sgd`), so no party sees a gradient or holds a key that decrypts one. After the last
epoch each party reconstructs the weights of its own features. Beaver triples come from a dealer, who receives no
features, labels or shares. For linear and logistic regression, a guest and a single host can instead generate the
triples with homomorphic encryption, and compute the sigmoid by oblivious transfer, without a third party. On bands they
need no triples, and multiply by oblivious transfer too (:mod:`hansa.vertical.linear.ot_passes`).

References: Mohassel and Zhang, "SecureML: A System for Scalable Privacy-Preserving Machine Learning", IEEE S&P 2017
(gradient descent on shares). Logistic regression uses the sigmoid itself (:mod:`hansa.vertical.linear.gates`) instead of
the paper's piecewise-linear activation, and by default BFGS (:mod:`hansa.vertical.linear.mpc_bfgs`).

A dealer who reads a party's incoming messages could unmask all features, so channels between parties must be encrypted,
as they are in a deployment, and no machine may run both the dealer and a party.

Hansa implements the secret sharing itself, because SecretFlow's SPU would add 75 MB, and needs JAX and NumPy below 2.

The guest and the hosts run the same program, :func:`_train`. It prepares the features, runs the epochs of
:mod:`hansa.vertical.linear.mpc_descent`, and evaluates the model. Only the guest has a
:class:`~hansa.vertical.linear.design.Response` (the targets, row weights and offsets), so ``response is None`` marks a
host. A party's state is its :class:`~hansa.vertical.linear.model.RegressionPart`, called ``part``.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Final, Literal, final, get_args

import numpy as np
from msgspec import structs

from hansa.config import validation
from hansa.config.families import R_SPELLINGS, normalize_family
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import ALIGNMENT_OPTIONS, Requirements
from hansa.core.learner import Learner
from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.privacy import construction
from hansa.core.privacy.claim import DPClaim
from hansa.core.protocol import (
    OBSERVER,
    Aggregation,
    BatchFacts,
    ProtocolFacts,
    Role,
    VerticalFacts,
    Withdraw,
    sent_by,
)
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import Terms
from hansa.crypto.he.additive import Level
from hansa.errors import ConfigError, DataError
from hansa.learners.optimizers import SGD
from hansa.vertical.engine import checkpoint, masked_scores
from hansa.vertical.engine.aligned_labels import decode_integer_targets, randomize_aligned_labels
from hansa.vertical.engine.aligned_rows import Aligned
from hansa.vertical.engine.checkpoint import finalize_part, resume_checkpoint, save_checkpoint
from hansa.vertical.engine.label_dp import list_label_claims
from hansa.vertical.engine.receive import needed
from hansa.vertical.engine.split import check_split
from hansa.vertical.engine.training_schema import TrainedOn
from hansa.vertical.engine.valuation import ValuesHosts
from hansa.vertical.feature_selection.binning import Binning
from hansa.vertical.linear import conclusion, mpc_threat_model
from hansa.vertical.linear.bands import add_bands, expand_rows, fit_bands, get_indicator_bins
from hansa.vertical.linear.class_count import ClassCount, agree_on_classes
from hansa.vertical.linear.conclusion import Outcome, conclude
from hansa.vertical.linear.design import (
    Response,
    check_weighted_rows,
    compute_basis,
    encode_features,
    init_from_rows,
    start_at_log_odds,
)
from hansa.vertical.linear.gates import DealtGates, GateRandomness, Gates, GateTask, GateValues
from hansa.vertical.linear.he_messages import NextPoint
from hansa.vertical.linear.he_regression import VerticalRegression
from hansa.vertical.linear.model import RegressionPart
from hansa.vertical.linear.mpc_descent import descend, has_row_weights, init_shares, open_weights
from hansa.vertical.linear.mpc_epoch import (
    FEATURE_BITS,
    MAX_ACCUMULATED_ROWS,
)
from hansa.vertical.linear.mpc_exchange import list_owners
from hansa.vertical.linear.mpc_messages import (
    ComparedWeights,
    ComparisonSums,
    DealerTask,
    DealtNumbers,
    EncryptedNumbers,
    FinalStatistics,
    FinalWeights,
    GradientProductShares,
    HiddenColumns,
    HiddenResiduals,
    HiddenScores,
    HiddenStep,
    HiddenWeights,
    OwnColumns,
    ProductNumbers,
    WeightedResiduals,
)
from hansa.vertical.linear.mpc_passes import Session, run_dealer
from hansa.vertical.linear.mpc_ridge import compute_ridge_basis, unscale_indicators
from hansa.vertical.linear.ot_channel import Transfers
from hansa.vertical.linear.ot_gates import GateTransfers, TwoPartyGates
from hansa.vertical.linear.ot_passes import check_score_range, limit_basis
from hansa.vertical.linear.own_model import OwnRegression
from hansa.vertical.linear.point_scale import PointScale, PointSettings, find_bad_class
from hansa.vertical.linear.points import conclude_scorecard
from hansa.vertical.linear.stated_bins import StatedColumns, check_binning
from hansa.vertical.linear.target_noise import draw_target_noise, measure_noise
from hansa.vertical.psi import common_rows as alignment_messages
from hansa.vertical.psi.common_rows import common_rows
from hansa.vertical.psi.protocol import PSI

THREAT_MODEL: Final = mpc_threat_model.THREAT_MODEL

_MIN_MOMENTUM_EPOCHS: Final = 30
"""With fewer epochs, the many steps of mini-batch SGD get further than full-batch steps."""

_ONLINE_MESSAGES = (
    OwnColumns,
    HiddenColumns,
    HiddenWeights,
    HiddenResiduals,
    HiddenStep,
    FinalWeights,
    FinalStatistics,
)


@final
@dataclass(frozen=True, kw_only=True)
class MPCRegression(ValuesHosts):
    """Vertical linear, logistic or Poisson regression on additive secret shares (SecureML). Gradients stay secret-shared,
    and each party receives only the final weights of its own features.

    *Guarantees*: by default, each epoch is one full-batch step on locally whitened features, which converges to the fit of
    the joined table. Without ``l1``, logistic regression takes BFGS steps, and so does linear regression with ``ridge``.
    All others use momentum. With
    ``learning_rate``, with ``l1`` in linear and Poisson regression, and with several batches and either a ``batch_size``
    or fewer than 30 epochs, the weights equal those of mini-batch SGD on the joined table. Both hold up to fixed-point
    rounding (10 to 14 fractional bits for features, 18 for weights) and to the noise of
    :mod:`~hansa.vertical.linear.target_noise`. ``family="logistic"`` minimizes the log loss, with a sigmoid that is
    accurate to 1e-5 (:mod:`~hansa.crypto.mpc.secure_sigmoid`), except with ``oblivious_transfer``. ``"poisson"`` minimizes the loss divided by the mean
    count, so that no host learns the mean; each step rounds the predictions stochastically, by at most 0.8% of the mean
    count and 0.08% of the prediction. The result states whether it has converged.

    Compared with :class:`~hansa.vertical.VerticalRegression`, there is no coordinator, no party sees a gradient, and a
    step is a hundred times faster. In exchange, training needs more epochs and a dealer takes part. Without a dealer
    or ``oblivious_transfer``, an epoch takes about as long as in that protocol.

    A step takes three communication rounds, eight more with ``family="logistic"``, one more with ``family="poisson"`` and
    two more with ``l1``; on a slow link they dominate the running time. With those options the dealer also sends the
    guest, respectively, 912 B and 256 B per row and epoch, and 2 kB per weight and step. The guest's row weights, which
    hosts do not see, take two more rounds.

    Because the Poisson loss is divided by the mean count, ``l2 = 0.1`` here equals 0.1 times that mean in
    :class:`~hansa.vertical.VerticalRegression`, and the same holds for ``l1``.

    Without ``bands``, each party's result has the coefficients of its own features, for one unit of the column, and the
    guest's also has the intercept. A missing value then becomes the mean of its column.

    >>> import numpy as np
    >>> import hansa as hs
    >>> ids, x = np.arange(60), np.random.default_rng(0).normal(size=(60, 3))
    >>> bank = hs.data.arrays(x[:, :1], (x.sum(axis=1) > 0).astype(int), ids=ids)
    >>> shop = hs.data.arrays(x[:, 1:], None, ids=ids)
    >>> run = hs.simulate(hs.Plan(MPCRegression()), {"guest": bank, "host": shop}).raise_if_failed()
    >>> run.metrics["test_roc_auc"] > 0.9
    True

    Args:
        family: ``"logistic"`` for classification, ``"linear"`` for real targets, ``"poisson"`` for counts. A Poisson
            run fails if a prediction exceeds 400 times the mean count, or a count exceeds 4,096 times the mean.
        classes: the number of classes of a logistic regression; 0 takes it from the guest's labels, for up to 30 classes.
            Three or more are trained one-vs-rest.
        epochs: the number of passes over the aligned training rows. The default suffices for correlations up to about
            0.99 between the parties. BFGS stops earlier once it has converged.
        batch_size: rows per step, or all rows if there are fewer. Batches are nearly equal in size and the same in
            every epoch.
        learning_rate: the step size. None derives one from the Lipschitz constant, which guarantees convergence except
            for Poisson regression with extreme features. A rate that could diverge from the start is rejected, because
            no party could see the secret-shared weights diverge.
        l1, l2: the coefficients of the penalties ``|w|`` and ``w**2 / 2`` on the weights of the standardized features.
            The intercept is not penalized. ``l1`` sets the weights of uninformative features to 0.
        ridge: an L2 penalty that shrinks with the rows, and keeps the coefficients of rare categories finite. It is
            ``1 / C`` of scikit-learn's ``LogisticRegression``, or ``alpha`` of its ``Ridge``, for row weights with the
            mean 1. It adds ``ridge / rows`` to ``l2``, and features with two values are then coded 0 and 1 instead of
            standardized. A plan sets it to 1 unless it has ``l1`` or ``l2``.
        exposure, offset: a column of the guest, as in :class:`~hansa.vertical.VerticalRegression`.
        label_epsilon: the epsilon of randomized response on the labels, which makes the hosts' views label-DP; None
            trains on the true labels. Each training run randomizes afresh, so the epsilons of several runs add up.
        test: the fraction of the aligned rows held out for evaluation after the last epoch.
        encryption: the security level at which the guest and a single host train without a third party. None uses a dealer, which Poisson regression, ``l1`` and row weights require.
        align: the PSI protocol that aligns the rows, unless an earlier run did.
        deadline: the timeout for each message, in seconds.
        bands: the most bands into which each party cuts each of its numbers, which makes the model additive; 0 keeps it
            linear. A missing value then has a band too. See :mod:`hansa.vertical.linear.bands`.
        scorecard: with ``bands`` and two classes, the scale of the points that each party gets for its own bands.
            Predictions then have points and reason codes. A missing value, special code or category with fewer than ten
            training rows gets its column's average points.
        binning: with ``bands``, the :class:`~hansa.vertical.Binning` of single columns, by their name at any party. A
            ``trend`` needs a ``scorecard``, whose own trend also shapes the points between stated ``cuts``. A stated bin
            with fewer than ten training rows gets no weight of its own, and the run says so.
        security_level: as in the other vertical protocols, the security level of the keys. It replaces that of ``encryption``.
        oblivious_transfer: whether two parties without a dealer multiply by oblivious transfer, which is a published
            method and many times faster than their encrypted triples. It needs ``bands``, ``ridge`` and
            ``encryption = "112-bit"``, and no ``learning_rate`` or ``batch_size``. A plan then turns it on.
            The fit stops within about a tenth of a standard error of the optimum, and varies by less between runs.
            If both parties have the same column, its effect may be divided between them differently.
    """

    uses = frozenset()
    reads_float64 = True

    family: Annotated[Literal["linear", "logistic", "poisson"], R_SPELLINGS] = "logistic"
    classes: int = 0
    epochs: int = 100
    batch_size: int = 1000
    learning_rate: float | None = None
    l1: float = 0.0
    l2: float = 0.0
    label_epsilon: float | None = None
    test: float = 0.2
    encryption: Level | None = None
    align: PSI = field(default_factory=PSI)
    deadline: float = 600.0
    exposure: str | None = None
    offset: str | None = None
    ridge: float = 0.0
    bands: int = field(default=0, repr=False)
    scorecard: PointSettings | None = field(default=None, repr=False)
    security_level: Level | None = field(default=None, repr=False)
    oblivious_transfer: bool = field(default=False, repr=False)
    binning: Mapping[str, Binning] = field(default_factory=dict, repr=False, hash=False)

    def __post_init__(self) -> None:
        coerce_fields(self)
        self._apply_security_level()
        check_split("MPCRegression", self.align.split, test=self.test, label_epsilon=self.label_epsilon)
        normalize_family(self, ("linear", "logistic", "poisson"))
        validation.not_negative("MPCRegression.ridge", self.ridge)
        if self.learning_rate is not None:
            validation.positive("MPCRegression.learning_rate", self.learning_rate)

        if self.encryption is not None:
            validation.choice("MPCRegression.encryption", self.encryption, get_args(Level))
            if self.l1 or self.family == "poisson":
                setting = "l1" if self.l1 else 'family "poisson"'
                raise ConfigError(f"MPCRegression: {setting} needs a dealer's correlated randomness; remove encryption")

        if self.bands:
            validation.count("MPCRegression.bands", self.bands, least=2)
            if self.exposure is not None or self.offset is not None:
                raise ConfigError("MPCRegression: an exposure or offset cannot be cut into bands; set bands = 0")
        if self.scorecard is not None and not (self.bands and self.family == "logistic" and self.classes <= 2):
            raise ConfigError("MPCRegression.scorecard needs bands, and a logistic regression of two classes")
        self._check_binning()

        self.descent()  # validates the settings that the two protocols share

    @property
    def infers_classes(self) -> bool:
        """Whether the guest reads the number of classes from its labels, and tells the hosts."""
        return self.family == "logistic" and self.classes == 0

    @property
    def suits_oblivious_transfer(self) -> bool:
        """Whether two parties take full-batch BFGS steps on indicators, at the security level that the OTs have."""
        takes_full_batches = self.learning_rate is None and self.batch_size == MPCRegression.batch_size
        return takes_full_batches and self.bands > 0 and self.ridge > 0 and self.encryption == "112-bit"

    def _check_binning(self) -> None:
        if self.binning and not self.bands:
            raise ConfigError("MPCRegression.binning has no effect on a model without bands; set bands = 8")

        for name, binning in self.binning.items():
            if binning.trend not in (None, "none") and self.scorecard is None:
                raise ConfigError(
                    f"MPCRegression.binning: a trend shapes the points of a scorecard; remove that of '{name}', or set"
                    " scorecard"
                )

    def _apply_security_level(self) -> None:
        """Move the level into ``encryption``, where the digest has it."""
        if self.security_level is None:
            return

        validation.choice("MPCRegression.security_level", self.security_level, get_args(Level))
        if self.encryption is None:
            raise ConfigError(
                "MPCRegression.security_level has no effect, because a regression with a dealer has no keys; to train"
                f' with such keys and without a dealer, write encryption = "{self.security_level}" in its place'
            )
        object.__setattr__(self, "encryption", self.security_level)
        object.__setattr__(self, "security_level", None)

    def descent(self) -> VerticalRegression:
        """Return the :class:`VerticalRegression` that runs the same mini-batch SGD, without dividing counts by their mean."""
        return VerticalRegression(
            family=self.family,
            classes=self.classes or 2,
            epochs=self.epochs,
            batch_size=self.batch_size,
            optimizer=SGD(self.learning_rate or 1.0),
            l1=self.l1,
            l2=self.l2,
            label_epsilon=self.label_epsilon,
            test=self.test,
            align=self.align,
            deadline=self.deadline,
            exposure=self.exposure,
            offset=self.offset,
        )

    @property
    def dp_claims(self) -> tuple[DPClaim, ...]:
        return list_label_claims(self.label_epsilon)

    def requirements(self) -> Requirements:
        data_options = [*ALIGNMENT_OPTIONS, "weight", "split_by"]
        if self.bands:
            data_options.remove("inputs.columns")  # a selection has its own bins
        return Requirements(data_options=data_options)

    def terms(self) -> Terms:
        return self.descent().terms()

    @property
    def handles_gaps(self) -> bool:
        """Whether missing values reach the protocol, which gives them a band."""
        return bool(self.bands)

    @property
    def _uses_gates(self) -> bool:
        """Whether training may need the operations of :mod:`hansa.vertical.linear.gates`."""
        return self.family == "logistic" or self.ridge > 0

    def _list_constructions(self) -> Iterator[construction.Construction]:
        """Yield the constructions that depend on the settings."""
        if self.oblivious_transfer:
            yield from (construction.OT_EXTENSION, construction.OT_REGRESSION)
            return

        yield construction.BEAVER_TRIPLES
        if self.family == "logistic":
            yield construction.SECURE_SIGMOID
        if self.encryption is not None:
            yield construction.ENCRYPTED_TRIPLES
            yield structs.replace(construction.OKAMOTO_UCHIYAMA, alternative="ask the owner for allow_okamoto_uchiyama")
            if self._uses_gates:
                yield construction.OT_EXTENSION
        if self.l1:
            yield construction.SECURE_COMPARISON
        if self.family == "poisson":
            yield construction.SECURE_EXPONENTIAL

    def facts(self) -> ProtocolFacts:
        return ProtocolFacts(
            handles_gaps=self.handles_gaps,
            reads_float64=self.reads_float64,
            batches=BatchFacts(size=self.batch_size),
            constructions=tuple(self._list_constructions()),
            key_level=None if self.encryption is None else ("encryption", self.encryption),
            vertical=VerticalFacts(
                label_epsilon=self.label_epsilon,
                test_fraction=self.test,
                alignment=self.align,
                review_ids=self.align.review_ids,
                pdo=None if self.scorecard is None else self.scorecard.pdo,
                own_model=OwnRegression(
                    self,
                    self.ridge,
                    divides_by_mean_count=True,
                    bands=self.bands,
                    binning=self.binning,
                    scorecard=self.scorecard,
                ),
            ),
        )

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        # This check cannot run earlier, because the plan fills in the ridge after the protocol is built.
        if self.oblivious_transfer and not self.suits_oblivious_transfer:
            raise ConfigError(
                'MPCRegression.oblivious_transfer needs bands, a positive ridge and encryption = "112-bit", and takes no'
                " learning_rate or batch_size; change these settings, or remove oblivious_transfer"
            )

        async def owner(me: Party) -> RegressionPart:
            return await _train(self, me)

        async def dealer(me: Party) -> None:
            await run_dealer(self, me)

        online_messages: list[type[Message]] = list(_ONLINE_MESSAGES)
        if self.encryption is None:
            online_messages.append(WeightedResiduals)
        if self.family == "poisson":
            online_messages.append(HiddenScores)
        if self._uses_gates:
            online_messages.append(GateValues if self.encryption is None else GateTransfers)
        if self.oblivious_transfer:
            online_messages.append(Transfers)
        if self.l1:
            online_messages += [ComparedWeights, ComparisonSums]

        to_guest = checkpoint.GUEST | alignment_messages.GUEST | masked_scores.GUEST | conclusion.GUEST
        to_guest |= sent_by("host", kinds=tuple(online_messages))
        to_host = (
            checkpoint.HOST | self.align.omit_unsent(alignment_messages.HOST) | masked_scores.HOST | conclusion.HOST
        )
        to_host |= sent_by("guest", "host", kinds=tuple(online_messages))
        if self.infers_classes:
            to_host |= sent_by("guest", kinds=(ClassCount,))
        if self.scorecard is not None:
            to_host |= sent_by("guest", kinds=(PointScale,))
        if self.binning:
            to_guest |= sent_by("host", kinds=(StatedColumns,))

        tasks: tuple[type[Message], ...] = (DealerTask,)
        dealt: tuple[type[Message], ...] = (DealtNumbers,)
        if self._uses_gates and self.learning_rate is None and not self.l1:  # only then can it take BFGS steps
            to_guest |= sent_by("host", kinds=(GradientProductShares,))
            to_host |= sent_by("guest", kinds=(NextPoint,))
        if self._uses_gates:
            tasks += (GateTask,)
            dealt += (GateRandomness,)

        if self.encryption is None:
            from_dealer = sent_by("dealer", kinds=dealt)
            to_guest |= from_dealer | sent_by("host", "dealer", kinds=(Withdraw,))
            to_host |= from_dealer
        else:
            to_guest |= sent_by("host", kinds=(EncryptedNumbers, ProductNumbers, Withdraw))
            to_host |= sent_by("guest", kinds=(EncryptedNumbers, ProductNumbers))

        roles = {
            "guest": Role(owner, to_guest, starts=True, owns_data=True, saves=RegressionPart, result=RegressionPart),
            "host": Role(
                needed(owner),
                to_host,
                starts=True,
                reports=False,
                multi_party=True,
                owns_data=True,
                peers=True,
                saves=RegressionPart,
                result=RegressionPart,
            ),
        }
        if self.encryption is None:
            roles["dealer"] = Role(
                needed(dealer), sent_by("guest", kinds=tasks), invitations=tasks, separate_from=("guest", "host")
            )
        return self.add_valuation(roles)


async def _train(protocol: MPCRegression, me: Party) -> RegressionPart:
    """Run the program of the guest or of a host."""
    owners = list_owners(me)
    if protocol.encryption is not None and len(owners) > 2:
        raise ConfigError(
            f"triple generation without a dealer supports two parties, got {len(owners)}; remove encryption="
        )

    part = await resume_checkpoint(me, RegressionPart, protocol.deadline)
    known = None if part is None else part.alignment
    rows = await common_rows(me, protocol.align, known, missing=bool(protocol.bands), test=protocol.test)
    if protocol.family != "logistic":
        rows = decode_integer_targets(me, rows)

    # A class that the source names may be too rare to occur among the training rows.
    may_lack_classes = protocol.infers_classes and bool(me.data.classes)
    classes = protocol.classes or 2
    if protocol.infers_classes:
        classes = await agree_on_classes(me, rows, part, protocol.deadline)
    if protocol.scorecard is not None and classes > 2:
        raise DataError(f"a scorecard needs two classes, but the target has {classes}; remove scorecard")

    protocol = replace(protocol, classes=classes)
    rows = await randomize_aligned_labels(me, rows, protocol.label_epsilon, protocol.classes)
    train, test = rows.divided(protocol.test)

    schema = TrainedOn.of(me, train) if part is None else part.trained_on
    notes = [] if part is None else part.notes
    if protocol.bands:
        if part is None:
            schema = add_bands(schema, fit_bands(me.data, train, test, protocol.bands, protocol.binning))
            notes = await check_binning(me, protocol.binning, get_indicator_bins(schema), protocol.deadline)
        if part is None or part.fit is None:  # a finished scorecard no longer has its indicators
            train, test = expand_rows(rows, get_indicator_bins(schema), me.data.features).divided(protocol.test)

    if part is None:
        part = init_from_rows(protocol, me.data, schema, train, may_lack_classes=may_lack_classes)
        part = structs.replace(_init_solver(protocol, part, train), notes=notes)
    if part.fit is not None or part.epoch == protocol.epochs:
        return await finalize_part(me, part, protocol.deadline)

    # The passes apply the public l2. On whitened weights, the penalty is secret and takes a step of its own.
    penalty = _sum_penalties(protocol, len(train))
    is_penalty_secret = protocol.ridge > 0 and part.basis is not None and not protocol.l1
    protocol = replace(protocol, l2=0.0 if is_penalty_secret else penalty)

    if protocol.scorecard is not None and train.labelled:
        find_bad_class(protocol.scorecard, part, train)  # a wrong name must not fail only after the training

    response = Response.of(part, train) if train.labelled else None
    if not part.slots:
        matrix = encode_features(part, train.x, FEATURE_BITS)
        part = await init_shares(me, protocol, part, matrix, owners, response, train.count_ids())

    targets = None
    noise_level = 0.0
    if response is not None:
        targets, noise_level = await _add_target_noise(me, part, response)

    session = Session(
        protocol=protocol,
        me=me,
        rows=len(train),
        response=response,
        is_weighted=has_row_weights(part),
        gates=_make_gates(protocol, me),
        whitened_penalty=penalty if is_penalty_secret else 0.0,
    )
    part, last_checkpoint, last_step = await descend(protocol, session, part, train.x, targets)
    part, drift = await open_weights(session, part)
    if protocol.oblivious_transfer:
        check_score_range(part, train.x)

    remedy = "raise epochs"
    if part.basis is None and (not protocol.l1 or protocol.family == "logistic"):
        remedy += ", or unset learning_rate and batch_size"
    outcome = Outcome(drift, remedy, noise=noise_level, step=last_step, ridge=protocol.ridge)
    if protocol.scorecard is None:
        part, progress = await conclude(protocol, me, part, train, test, outcome)
    else:
        part, progress = await conclude_scorecard(
            protocol, protocol.scorecard, protocol.binning, me, part, rows, outcome
        )
    if progress is not None:
        await me.send(OBSERVER, progress)

    part = await save_checkpoint(me, part, last_checkpoint)
    return await finalize_part(me, part, protocol.deadline)


def _make_gates(protocol: MPCRegression, me: Party) -> Gates:
    """Return this party's side of the gates, with or without a dealer."""
    if protocol.encryption is not None:
        return TwoPartyGates(me, protocol.deadline, uses_aes_pads=bool(protocol.bands))
    return DealtGates(me, protocol.deadline, dealer=me.roster["dealer"][0])


def _sum_penalties(protocol: MPCRegression, rows: int) -> float:
    """Return the coefficient of ``w**2 / 2`` beside the mean loss."""
    return protocol.l2 + protocol.ridge / rows


def _init_solver(protocol: MPCRegression, part: RegressionPart, train: Aligned) -> RegressionPart:
    """Return a party's initial part, with a basis exactly if training takes full-batch steps."""
    if protocol.ridge:
        part = unscale_indicators(part, train)
    if not _takes_full_batches(protocol, len(train)):
        return part
    if protocol.family == "logistic":
        part = start_at_log_odds(part, train)

    if protocol.ridge and not protocol.l1:
        basis = compute_ridge_basis(part, train, _sum_penalties(protocol, len(train)))
    elif protocol.l1 or protocol.l2:  # these penalties are public, so they cannot follow a party's private whitening
        basis = np.eye(part.weights.shape[-1])
    else:
        basis = compute_basis(part, train)

    part = structs.replace(part, basis=Tensor(basis))
    return limit_basis(part) if protocol.oblivious_transfer else part


async def _add_target_noise(me: Party, part: RegressionPart, response: Response) -> tuple[Array, float]:
    """Return the noisy targets on which the guest trains, and :attr:`Outcome.noise`."""
    all_rows = [slice(None)]
    check_weighted_rows(response, all_rows, part.host_features)
    noise = await draw_target_noise(me, response.y, response.count_effective_rows(all_rows), part.host_features)

    return response.y + noise, measure_noise(response.y, noise)


def _takes_full_batches(protocol: MPCRegression, rows: int) -> bool:
    """Return whether the plan leaves the choice of the optimizer to the protocol, and full-batch steps suit it."""
    if protocol.oblivious_transfer:
        return True
    if protocol.learning_rate is not None or rows > MAX_ACCUMULATED_ROWS:
        return False
    if protocol.l1 and protocol.family != "logistic":
        return False

    is_default = protocol.batch_size == MPCRegression.batch_size and protocol.epochs >= _MIN_MOMENTUM_EPOCHS
    is_one_small_batch = rows < min(2 * protocol.batch_size, MAX_ACCUMULATED_ROWS // 8)
    return is_default or is_one_small_batch
