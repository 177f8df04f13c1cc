"""SecureBoost: lossless gradient-boosted trees on vertically partitioned data [1, 2].

The guest holds the labels and computes the gradient g_i and Hessian h_i of the loss for each row. One tree:

    guest -> hosts   Derivatives   (g_i, h_i) of the sampled rows, encrypted or masked
    host  -> guest   BinSums       per leaf, feature and bin: the row count, and the masked or encrypted sums of g_i, h_i
    guest -> owner   HostSplits    the best split over all parties' features, if a host owns the feature
    owner -> guest   Sides         which rows go left
    guest -> hosts   Leaves        the next leaves to build histograms for; repeat from BinSums
    guest -> hosts   TreeDone

Gradients are encrypted homomorphically as in the papers (:mod:`hansa.vertical.secureboost.he_backend`), or masked with
punctured PRFs (:mod:`hansa.vertical.secureboost.ot_backend`). From [2] come the packing of g_i and h_i into one
ciphertext, the compression of many sums into one, histogram subtraction, the omission of each feature's fullest bin and,
on request, gradient-based one-side sampling (GOSS). Its multi-output trees are omitted, since they are another model. To leak less about the labels, [1] also grows the first tree from
the guest's features alone. This is omitted: a host that knows some labels infers the rest as well from later trees.

The programs are in :mod:`hansa.vertical.secureboost.guest` and :mod:`hansa.vertical.secureboost.host`. The guest numbers
its messages in sequence, in their field ``round``, and a reply repeats that number. All parties checkpoint after each
boosting round.

References:
    [1] Cheng, Fan, Jin, Liu, Chen, Papadopoulos and Yang, "SecureBoost: A lossless federated learning framework",
        IEEE Intelligent Systems 36(6), 2021.
    [2] Chen, Ma, Fan, Kang, Xu and Yang, "SecureBoost+: A high performance gradient boosting tree framework for large
        scale vertical federated learning", arXiv 2110.10927, 2021.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, ClassVar, Final, Literal, final

from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import ALIGNMENT_OPTIONS, Requirements
from hansa.core.durations import Workload
from hansa.core.learner import Learner
from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.privacy.claim import DPClaim
from hansa.core.privacy.threat_model import EACH_HOST, THE_GUEST, Harm, Leak, ThreatModel, ThreatStatement
from hansa.core.protocol import Aggregation, ProtocolFacts, Role, VerticalFacts, Withdraw, sent_by
from hansa.core.terms import Terms
from hansa.crypto.he.schemes import Scheme
from hansa.errors import ConfigError
from hansa.learners.boosting import GradientBoosting
from hansa.vertical.engine import checkpoint
from hansa.vertical.engine.label_dp import list_label_claims
from hansa.vertical.engine.receive import needed
from hansa.vertical.engine.split import check_split
from hansa.vertical.engine.valuation import ValuesHosts
from hansa.vertical.psi import common_rows as alignment_messages
from hansa.vertical.psi import shared_validation
from hansa.vertical.psi.protocol import PSI
from hansa.vertical.secureboost import duration
from hansa.vertical.secureboost.guest import run_guest
from hansa.vertical.secureboost.he_backend import SPLIT_SCHEME
from hansa.vertical.secureboost.host import run_host
from hansa.vertical.secureboost.messages import (
    BinSums,
    Derivatives,
    HostColumns,
    HostSplits,
    Leaves,
    Sides,
    SplitBinSums,
    SplitDerivatives,
    Trained,
    TreeDone,
)
from hansa.vertical.secureboost.model import GuestTrees, OwnSplits
from hansa.vertical.secureboost.ot_backend import TO_GUEST, TO_HOST, mask_memory_bytes
from hansa.vertical.secureboost.ot_histograms import FilledBins
from hansa.vertical.secureboost.own_model import OwnTrees

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest parties; hosts may collude with each other, but not with the guest. A host sees which rows share a"
    " leaf, but no gradient, label or leaf value. Rows in one leaf have similar labels, so hosts that know some labels"
    " can infer others; ``label_epsilon`` bounds what they learn about each.",
    statements=(
        ThreatStatement(
            "With GOSS (``trees.top_rate`` below 1) a host also sees which rows have large gradients, which in the"
            " first tree are the minority class.",
            when=lambda run: run.component.trees.top_rate < 1,
        ),
        ThreatStatement(
            "It sees which rows have a sample weight of 0. The guest sees which rows go left at each split and, for"
            " each leaf that it may split, the histogram of every host feature: row count, gradient sum and Hessian"
            " sum per bin. By combining the histograms of many trees it can recover the bin of every training row; a"
            " lower ``trees.max_bins`` reveals less about each, and with ``bin_noise`` the histograms show only"
            " randomized bins. That is not differential privacy, and it does not cover test rows and later"
            " predictions, whose split directions follow the true bins, even for a row that was trained on. The guest"
            " sees no bin edge or feature name, but a bin gives away the value of a feature with few distinct values."
        ),
    ),
    reveals=(
        Leak(
            f"{THE_GUEST} can read each shared person's approximate values in all columns of the hosts, though not"
            " the columns' names or scales",
            Harm.RECORDS,
            when=lambda run: not run.component.bin_noise,
        ),
        Leak(
            f"{THE_GUEST} can read shared people's approximate values in the hosts' columns, of which only a part is"
            " randomized",
            Harm.RECORDS,
            when=lambda run: run.component.bin_noise,
        ),
        Leak(
            f"{EACH_HOST} may be able to infer individual people's outcomes, because it sees which people fall into"
            " the same leaf of a tree",
            Harm.INFERENCE,
            when=lambda run: run.is_exact,
        ),
    ),
)

_OT_MAX_FEATURES: Final = 16
"""With this many host features, the masked gradients of a row are as large as one ciphertext."""
_OT_MAX_BINS: Final = 640
"""With this many non-empty bins at a host, OT and HE cause about the same traffic."""
_OT_MAX_BYTES: Final = 1 << 31
"""The mask memory, for all hosts together, up to which OT is chosen by default."""


@final
@dataclass(frozen=True, kw_only=True)
class SecureBoost(ValuesHosts):
    """SecureBoost: gradient-boosted trees over all parties' features; each party keeps its features and its splits.

    *Guarantees*: without noise, the trees are bit-identical to those that
    :class:`~hansa.learners.boosting.GradientBoosting` grows on the joined table, except that
    sample weights do not move the bin edges. With ``label_epsilon``, everything that
    the hosts receive, and the test metrics, satisfy label differential privacy at that epsilon.

    All schemes give the same trees. A rehearsal estimates their durations by counting the operations for the plan's
    tables and timing them on your machine, so stand-in tables must have the real size. The estimate is usually within a
    factor of two, and leaves out PSI, the network and early stopping.

    To save time, lower ``max_depth`` and ``max_bins`` in ``trees``, or sample the rows of each tree (GOSS) with ``top_rate``
    and ``other_rate``. That sample reveals labels to the hosts, so combine it with ``label_epsilon``.

    A missing feature value goes to the side that each split has learned for it. The guest's result has the importance of
    every feature on which a tree splits, by its index. A host's result has the number of splits on each of its features.

    >>> import numpy as np
    >>> import hansa as hs
    >>> ids, x = np.arange(200), np.random.default_rng(0).normal(size=(200, 3))
    >>> bank = hs.data.arrays(x[:, :1], (x.sum(axis=1) > 0).astype(int), ids=ids)
    >>> shop = hs.data.arrays(x[:, 1:], None, ids=ids)
    >>> few = hs.learners.GradientBoosting(rounds=5, max_depth=2, learning_rate=0.5)
    >>> run = hs.simulate(hs.Plan(SecureBoost(trees=few, security_level="toy")), {"guest": bank, "host": shop}).raise_if_failed()
    >>> run.metrics["test_roc_auc"] > 0.8
    True

    Args:
        trees: the boosting hyperparameters. Set ``categorical`` on this protocol instead, since it differs per party.
            If the targets are not classes, the default loss becomes the squared error. Like the test rows, the
            validation rows are whole persons or groups, or the latest rows.
        categorical: the indices of the categorical features, by party.
        label_epsilon: the epsilon of randomized response on the labels before training; None trains on the true labels.
            Predicted probabilities then refer to the noisy labels and lie closer together. Each training draws fresh
            noise, so the epsilons of several trainings add up.
        bin_noise: the probability with which a host replaces a training row's bin in a feature by that of a random row,
            against the guest's reconstruction of its table. Test rows and later predictions use the true bins, and
            each training draws fresh noise.
        test: the fraction of the aligned rows that is held out for evaluation.
        align: the PSI settings, used unless an earlier run supplies the alignment.
        scheme: how gradients are hidden from the hosts. ``"okamoto-uchiyama"`` and ``"paillier"`` encrypt them; the
            former is faster, but secure only against semi-honest hosts. ``"oblivious_transfer"`` masks them, and is
            also secure only against semi-honest hosts; it takes a fraction of the time, but its traffic and memory grow
            with a host's features. None picks it for hosts with at most 16 features and 640 non-empty bins in total,
            as long as the masks for all hosts fit in 2 GiB, and Okamoto-Uchiyama for the others.
            ``"textbook-paillier"`` has full-length randomizers. It is the slowest, and the hub selects it only if a
            node admits no other, as a new one does. A rehearsal estimates the duration of each.
        security_level: the security level of the guest's key.
        deadline: the timeout for each message, in seconds.
    """

    uses = frozenset()
    reads_float64: ClassVar[bool] = True
    handles_gaps: ClassVar[bool] = True

    trees: GradientBoosting = field(default_factory=GradientBoosting)
    categorical: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    label_epsilon: float | None = None
    bin_noise: float = 0.0
    test: float = 0.2
    align: PSI = field(default_factory=PSI)
    scheme: Literal["paillier", "textbook-paillier", "okamoto-uchiyama", "oblivious_transfer"] | None = None
    security_level: Literal["112-bit", "128-bit", "toy"] = "112-bit"
    deadline: float = 600.0

    def __post_init__(self) -> None:
        coerce_fields(self)
        check_split("SecureBoost", self.align.split, test=self.test, label_epsilon=self.label_epsilon)
        if self.scheme is not None:
            validation.choice(
                "SecureBoost.scheme",
                self.scheme,
                ("paillier", "textbook-paillier", "okamoto-uchiyama", "oblivious_transfer"),
            )

        validation.choice("SecureBoost.security_level", self.security_level, ("112-bit", "128-bit", "toy"))
        if self.label_epsilon is not None:
            validation.positive("SecureBoost.label_epsilon", self.label_epsilon)

        validation.in_unit("SecureBoost.bin_noise", self.bin_noise, one=False)
        validation.in_unit("SecureBoost.test", self.test, one=False)
        validation.positive("SecureBoost.deadline", self.deadline)
        if self.trees.categorical:
            raise ConfigError(
                "SecureBoost.trees.categorical cannot name columns of several parties; set SecureBoost.categorical"
            )
        if self.label_epsilon is not None and self.trees.loss != "log_loss":
            raise ConfigError(
                f"SecureBoost.label_epsilon needs class labels, but loss={self.trees.loss!r} is a regression loss; "
                "use loss='log_loss' or remove label_epsilon"
            )
        if self.align.output != "all":
            raise ConfigError(
                f"SecureBoost: every party must learn the intersection, but output is {self.align.output!r}; "
                "remove align.output"
            )

    def transfers(self, bins: FilledBins, rows: int, hosts: int) -> bool:
        """Return whether a host with these bins, one of ``hosts``, uses the OT backend rather than HE."""
        if self.scheme is not None:
            return self.scheme == "oblivious_transfer"
        small = len(bins.filled) <= _OT_MAX_FEATURES and bins.trees.leaves <= _OT_MAX_BINS
        return small and hosts * mask_memory_bytes(rows, bins) <= _OT_MAX_BYTES

    def estimate_seconds(self, workload: Workload) -> float:
        """Return the expected CPU time of the training on this machine, summed over all parties."""
        return duration.estimate_seconds(self, workload)

    @property
    def encryption(self) -> Scheme:
        """The encryption scheme for the hosts that use the HE backend."""
        if self.scheme is None or self.scheme == "oblivious_transfer":
            return "okamoto-uchiyama"
        return self.scheme

    @property
    def dp_claims(self) -> tuple[DPClaim, ...]:
        return list_label_claims(self.label_epsilon)

    @property
    def privacy_warnings(self) -> tuple[str, ...]:
        reconstruction = (
            "the guest can reconstruct each host's binned table from the histograms: the bin of every training row in"
            " every feature, after about 30 trees for 800 rows. For a feature with few distinct values, the bin gives"
            " away the value. "
        )
        if self.bin_noise:
            reconstruction += (
                f"bin_noise randomizes {self.bin_noise:.0%} of the training rows' bins; test rows and predictions use"
                " the true ones."
            )
        else:
            reconstruction += "Consider bin_noise."

        labels = "a host that knows some labels can infer others from the rows that share a leaf; set label_epsilon."
        return (reconstruction,) if self.label_epsilon else (reconstruction, labels)

    def requirements(self) -> Requirements:
        data_options = [*ALIGNMENT_OPTIONS, "weight", "split_by"]
        if self.trees.loss == "cox":
            data_options.append("event")
        return Requirements(data_options=data_options)

    def terms(self) -> Terms:
        return Terms(self.trees.rounds, max(self.deadline, self.align.deadline), common=self.align.min_intersection)

    def facts(self) -> ProtocolFacts:
        return ProtocolFacts(
            reads_float64=self.reads_float64,
            handles_gaps=self.handles_gaps,
            key_level=None if self.scheme == "oblivious_transfer" else ("security_level", self.security_level),
            vertical=VerticalFacts(
                label_epsilon=self.label_epsilon,
                test_fraction=self.test,
                alignment=self.align,
                review_ids=self.align.review_ids,
                own_model=OwnTrees(self),
            ),
        )

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        async def guest(me: Party) -> GuestTrees:
            return await run_guest(self, me)

        async def host(me: Party) -> OwnSplits:
            return await run_host(self, me)

        to_guest: list[type[Message]] = [HostColumns, BinSums, Sides, Withdraw]
        to_host: list[type[Message]] = [Derivatives, Trained, Leaves, HostSplits, TreeDone]
        if self.scheme in (None, "oblivious_transfer"):
            to_guest += TO_GUEST
            to_host += TO_HOST
        if self.scheme == SPLIT_SCHEME:
            to_guest.append(SplitBinSums)
            to_host.append(SplitDerivatives)
        from_hosts = sent_by("host", kinds=to_guest) | checkpoint.GUEST
        from_guest = sent_by("guest", kinds=to_host) | checkpoint.HOST
        if self.trees.validation_fraction and self.align.splits_by_key:
            from_hosts |= shared_validation.GUEST
            from_guest |= shared_validation.HOST

        roles = {
            "guest": Role(
                guest,
                alignment_messages.GUEST | from_hosts,
                starts=True,
                owns_data=True,
                saves=GuestTrees,
                result=GuestTrees,
            ),
            "host": Role(
                needed(host),
                self.align.omit_unsent(alignment_messages.HOST) | from_guest,
                starts=True,
                reports=False,
                multi_party=True,
                owns_data=True,
                peers=True,
                saves=OwnSplits,
                result=OwnSplits,
            ),
        }
        return self.add_valuation(roles)
