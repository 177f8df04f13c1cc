"""Federated transfer learning: a host gets a model of the guest's labels that needs only the host's own columns.

The parties have mostly different rows, and partly different columns. After PSI has found their overlap:

1. They compare the digests of their features' names. For each name that both have, the host learns the correlation of the
   two features on the overlap. Those that agree are *shared*, whatever their units.
2. The guest fits a logistic regression on the shared features of all its rows, and sends it.
3. The guest encrypts its labels and its own model's predictions for the overlap. The host learns their products with the
   leading principal components of its features.
4. These products are sufficient statistics, so the host fits its regression alone; see
   :mod:`hansa.vertical.transfer_learning.estimator`. If it has labels of its own, it uses them in place of the guest's.
5. The host scores the test rows, and the guest evaluates the scores.

Steps 1 and 3 use the scalar product protocol of :mod:`hansa.vertical.transfer_learning.he_matmul`. A regression on secret
shares would hide no more, because the host could compute the same products from its final weights.

Reference: Goethals, Laur, Lipmaa and Mielikäinen, "On Private Scalar Product Computation for Privacy-Preserving Data
Mining", ICISC 2004.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal, final

from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import ALIGNMENT_OPTIONS, Requirements
from hansa.core.learner import Learner
from hansa.core.party import Party
from hansa.core.privacy.claim import DPClaim
from hansa.core.privacy.threat_model import EACH_HOST, THE_GUEST, Harm, Leak, ThreatModel
from hansa.core.protocol import Aggregation, Protocol, ProtocolFacts, Role, VerticalFacts, sent_by
from hansa.core.terms import Terms
from hansa.errors import ConfigError
from hansa.vertical.engine import checkpoint
from hansa.vertical.engine.label_dp import list_label_claims
from hansa.vertical.engine.receive import needed
from hansa.vertical.engine.split import check_split
from hansa.vertical.psi import common_rows as alignment_messages
from hansa.vertical.psi.protocol import PSI
from hansa.vertical.transfer_learning import messages
from hansa.vertical.transfer_learning.part import TransferPart
from hansa.vertical.transfer_learning.programs import run_party

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest parties, and no third party. The purpose is that the host can predict the guest's labels, so it learns"
    " about each label what its features predict. On the aligned training rows it learns more: for at most a quarter as"
    " many combinations of its features as there are rows, it gets their sum over each class, and their sum weighted by"
    " the guest's predictions. On a small overlap these sums improve its guesses of single labels, most of all in a rare"
    " class, and a feature that is nonzero in a single row can reveal that row's label, as can two runs that differ in"
    " one row. The guest adds noise against solving the sums exactly, as in ``vertical_regression``, but only"
    " ``label_epsilon`` bounds what the host learns about a label. A host with labels of its own gets no sums over the"
    " classes. The host also learns the names and frequencies of all classes, a regression on the shared features over all"
    " the guest's training rows, and one correlation for each feature name that both have. The guest learns the host's"
    " number of features, digests of their names and categories against which it can test guesses, which features agree,"
    " and the host's scores for the test rows. A malicious host can choose its combinations freely, and so read the labels"
    " of as many rows, or use the guest as a decryption oracle for all of them.",
    reveals=(
        Leak(
            f"{EACH_HOST} may be able to infer individual people's outcomes from the sums that it gets",
            Harm.INFERENCE,
            when=lambda run: run.is_exact,
        ),
        Leak(
            f"{THE_GUEST} sees the host's score for each person in the test rows, and learns which columns both"
            " parties have",
            Harm.INFERENCE,
        ),
    ),
)

_DEFAULT_L2: Final = 0.05
_MIN_L2: Final = 1e-5
"""Without any penalty, a regression on separable or collinear features would have no unique solution."""


@final
@dataclass(frozen=True, kw_only=True)
class TransferLearning(Protocol):
    """Federated transfer learning: a host learns to predict the guest's labels for rows that the guest does not have.

    The host gets a logistic regression on its own table as an ordinary model file. It learns from the columns that both
    parties have, from the rows that both have, and from its own labels, if it has any. There may be any number of classes.

    *Guarantees*: up to rounding and the noise of :mod:`~hansa.vertical.linear.target_noise`, the model equals the same
    ridge regressions on the joined table.

    A shared column needs the same name in both tables, and values that agree on the overlap, but not the same unit. A
    host with labels names them with ``target=`` and spells them as the guest does; its own labels then take precedence.
    Row weights and real-valued targets are not supported. The host's result has the id and the probability of each of
    its rows, and only its own node can fetch that table and the model.

    >>> import numpy as np
    >>> import hansa as hs
    >>> x = np.random.default_rng(0).normal(size=(300, 4))
    >>> y = (x.sum(axis=1) > 0).astype(int)
    >>> bank = hs.data.arrays(x[:260, :2], y[:260], ids=np.arange(260))
    >>> shop = hs.data.arrays(x[200:, 2:], None, ids=np.arange(200, 300))
    >>> run = hs.simulate(hs.Plan(TransferLearning(security_level="toy")), {"guest": bank, "host": shop}).raise_if_failed()
    >>> probs = run.results["host"].predict(x[260:, 2:])
    >>> bool(np.mean((probs > np.median(probs)) == y[260:]) > 0.6)
    True

    Args:
        l2: scales the ridge penalties on the weights of the standardized features. The default suits any size of the overlap,
            because the penalty of the last fit also adapts to the data.
        label_share: the weight of the guest's label in the target of the host's last fit, in [0, 1]. The remainder is the
            prediction of the guest's own model. With 0, the host learns nothing beyond what the guest's features predict.
        label_epsilon: the epsilon of randomized response on the guest's labels (label DP); None trains on the true
            labels.
        test: the fraction of the aligned rows held out to evaluate the host's model.
        align: the PSI protocol that aligns the rows, unless an earlier run did.
        scheme: the encryption scheme. ``"okamoto-uchiyama"`` is faster, but secure only against semi-honest parties.
            ``"textbook-paillier"`` uses full-length randomizers, and is much slower than ``"paillier"``.
        security_level: the security level of the keys.
        deadline: the timeout for each message, in seconds.
    """

    uses = frozenset()
    reads_float64 = True

    l2: float = _DEFAULT_L2
    label_share: float = 1.0
    label_epsilon: float | None = None
    test: float = 0.2
    align: PSI = field(default_factory=PSI)
    scheme: Literal["paillier", "textbook-paillier", "okamoto-uchiyama"] = "paillier"
    security_level: Literal["112-bit", "128-bit", "toy"] = "112-bit"
    deadline: float = 600.0

    def __post_init__(self) -> None:
        coerce_fields(self)
        check_split("TransferLearning", self.align.split, test=self.test, label_epsilon=self.label_epsilon)
        validation.not_negative("TransferLearning.l2", self.l2)
        validation.choice("TransferLearning.scheme", self.scheme, ("paillier", "textbook-paillier", "okamoto-uchiyama"))
        validation.choice("TransferLearning.security_level", self.security_level, ("112-bit", "128-bit", "toy"))
        validation.in_unit("TransferLearning.test", self.test, one=False)
        validation.in_unit("TransferLearning.label_share", self.label_share)
        validation.positive("TransferLearning.deadline", self.deadline)
        if self.label_epsilon is not None:
            validation.positive("TransferLearning.label_epsilon", self.label_epsilon)

        if self.align.output != "all":
            raise ConfigError("TransferLearning: every party needs the intersection to train; remove align.output")

    @property
    def dp_claims(self) -> tuple[DPClaim, ...]:
        return list_label_claims(self.label_epsilon)

    @property
    def privacy_warnings(self) -> tuple[str, ...]:
        labels = (
            "the host can infer labels from the sums that it learns, above all in a small overlap; set label_epsilon."
        )
        return () if self.label_epsilon else (labels,)

    def requirements(self) -> Requirements:
        return Requirements(data_options=[*ALIGNMENT_OPTIONS, "split_by"])

    def terms(self) -> Terms:
        return Terms(1, max(self.deadline, self.align.deadline), common=self.align.min_intersection)

    def facts(self) -> ProtocolFacts:
        return ProtocolFacts(
            reads_float64=self.reads_float64,
            key_level=("security_level", self.security_level),
            vertical=VerticalFacts(
                label_epsilon=self.label_epsilon,
                test_fraction=self.test,
                alignment=self.align,
                review_ids=self.align.review_ids,
                no_guest_baseline=(
                    "Transfer learning has no such baseline, because its model reads only the host's features."
                ),
            ),
        )

    def scale_penalty(self, penalty: float) -> float:
        """Return one of the estimator's ridge penalties, as ``l2`` scales it."""
        return penalty * max(self.l2, _MIN_L2) / _DEFAULT_L2

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        async def program(me: Party) -> TransferPart:
            return await run_party(self, me)

        to_guest = (messages.HostOutline, messages.SharedColumns, messages.HiddenSums, messages.HostScores)
        to_host = (
            messages.GuestOutline,
            messages.SharedModel,
            messages.EncryptedRepresentations,
            messages.DecryptedSums,
        )
        return {
            "guest": Role(
                program,
                checkpoint.GUEST | alignment_messages.GUEST | sent_by("host", kinds=to_guest),
                starts=True,
                owns_data=True,
                saves=TransferPart,
                result=TransferPart,
            ),
            "host": Role(
                needed(program),
                checkpoint.HOST | self.align.omit_unsent(alignment_messages.HOST) | sent_by("guest", kinds=to_host),
                starts=True,
                reports=False,
                multi_party=True,
                owns_data=True,
                saves=TransferPart,
                result=TransferPart,
            ),
        }
