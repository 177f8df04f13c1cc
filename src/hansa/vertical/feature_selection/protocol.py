"""Vertical feature selection: an information value (IV) filter, then backward elimination by variance inflation (VIF).

Each party drops its features with a low IV. The guest then computes the correlations of the rest, and repeatedly drops
the feature with the largest VIF until none exceeds the limit. A later training run uses the selection if its plan names
this run::

    [inputs]
    columns = "run:selection"

The two steps are :mod:`hansa.vertical.feature_selection.information_value` and
:mod:`hansa.vertical.feature_selection.correlation`, whose references and limits apply here too. Without WoE encoding, a
categorical feature is a block of k indicators. Its VIF is then the k-th root of the generalized VIF (Fox and Monette,
"Generalized collinearity diagnostics", JASA 1992), which does not depend on the reference category.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple, final

import numpy as np

from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import ALIGNMENT_OPTIONS, Requirements
from hansa.core.learner import Learner
from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.privacy.claim import DPClaim
from hansa.core.privacy.threat_model import EACH_HOST, THE_GUEST, Harm, Leak, ThreatModel
from hansa.core.protocol import (
    OBSERVER,
    Aggregation,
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
from hansa.errors import ConfigError, MessageError
from hansa.vertical.engine import checkpoint
from hansa.vertical.engine.checkpoint import resume_checkpoint, save_checkpoint
from hansa.vertical.engine.feature_bins import encode_woe, locate_all
from hansa.vertical.engine.receive import expect, needed
from hansa.vertical.engine.split import DEFAULT_TEST
from hansa.vertical.engine.training_schema import (
    SelectedColumns,
    TrainedOn,
    check_no_selection,
    digest_each_id,
)
from hansa.vertical.feature_selection import correlation as joint_correlation
from hansa.vertical.feature_selection import information_value
from hansa.vertical.feature_selection.binning import Binning
from hansa.vertical.feature_selection.correlation import JointCorrelation, compute_vif
from hansa.vertical.feature_selection.information_value import DEFAULT_MIN_BIN_ROWS, Binned, Evidence, InformationValue
from hansa.vertical.feature_selection.weight_of_evidence import Trend
from hansa.vertical.psi import common_rows as alignment_messages
from hansa.vertical.psi.common_rows import common_rows
from hansa.vertical.psi.protocol import PSI

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest parties; the guest colludes with no host. The guest learns the class counts in each prebin of a host's"
    " features and the correlations among the features that pass the IV filter, but no bin edges or feature names beyond"
    " those in the plan's ``binning``. The correlations can reveal feature values, as in ``joint_correlation``. A host"
    " learns the IV and VIF of its own features and which are selected; with ``woe_encode``, also the class counts of"
    " their merged bins. These can reveal labels, as in ``information_value``; ``label_epsilon`` bounds that.",
    reveals=(
        Leak(
            f"{THE_GUEST} sees exact correlations with the hosts' columns, and may be able to work out individual"
            " people's values from them",
            Harm.INFERENCE,
        ),
        Leak(
            f"{THE_GUEST} sees the outcomes counted by bin of each host's column, which reveals approximate values"
            " of people with a rare outcome",
            Harm.INFERENCE,
        ),
        Leak(
            f"{EACH_HOST} may be able to infer individual people's outcomes from its columns' information values",
            Harm.INFERENCE,
            when=lambda run: run.is_exact,
        ),
    ),
)


class Kept(Message, frozen=True):
    """A mask of the selected features, among those of a host that passed the IV filter."""

    tag = "hansa.column-selection.kept/1"
    discloses = "which of the receiver's own features are collinear with others"

    columns: Tensor


@final
@dataclass(frozen=True, kw_only=True)
class FeatureSelection(Protocol):
    """Feature selection by information value (IV) and variance inflation factor (VIF). Each party learns which of its
    features to train on.

    *Guarantees*: without ``label_epsilon``, the selection equals the one made on the training rows of the joined table.
    It holds out the rows that a training holds out by default, or those of ``align.split`` or ``split_by``.

    A training takes over the selection's split. Its metrics would be too good if the selection had seen its test rows,
    so it is rejected if the selection saw all of them, or any of a split that you chose. If the selection saw some
    default test rows, because the intersection or ``test`` has changed, the model trains on those rows instead, with a
    warning.

    A feature that ``min_bin_share`` would leave in one bin, such as a rare flag, gets its best single split with
    ``min_bin_rows`` on each side. A bin below ``min_bin_rows`` shows no class counts. Without ``woe_encode``, a host's
    table ``bins`` has only its prebins and their rows. With it, a positive ``woe`` means more rows of class 1; many
    scorecard tools use the opposite sign.

    A training uses the selection with ``[inputs] columns = "run:NAME"``. In a logistic regression on the weights of
    evidence, a negative ``coefficient`` usually means that a feature is collinear with another.

    >>> import hansa as hs
    >>> ids, x = np.arange(400), np.random.default_rng(0).normal(size=(400, 3))
    >>> y = (x[:, 0] + 2 * x[:, 1] > 0).astype(int)
    >>> bank = hs.data.arrays(x[:, :1], y, ids=ids)
    >>> shop = hs.data.arrays(x[:, [1, 1, 2]], None, ids=ids)  # a duplicate, and a feature unrelated to y
    >>> run = hs.simulate(hs.Plan(FeatureSelection(security_level="toy", min_information_value=0.1)), {"guest": bank, "host": shop}).raise_if_failed()
    >>> run.results["host"].table()["kept"].tolist()
    [False, True, False]

    Args:
        min_information_value: the minimum IV of a feature. Below 0.02 is conventionally useless, above 0.3 strong. Each party
            keeps at least one feature regardless.
        max_vif: the maximum VIF of a feature.
        woe_encode: encode the selected features by their weight of evidence (WoE), which suits a linear model and also
            covers missing values. Hosts then learn the WoE of their own features.
        bins: the quantile prebins of a numeric feature, at most 256, including one for missing values.
        min_bin_share: the minimum fraction of the training rows in a bin. Prebins are merged to maximize the IV.
        min_bin_rows: the rows that suffice for a bin which cannot be merged: missing values, a special code, a manual bin
            or a rare flag. A smaller one gets a WoE of 0. Smaller categories share one bin.
        trend: the trend of every numeric feature for which ``binning`` sets none.
        binning: the :class:`Binning` of single features, by the name of the column at any party.
        categorical: the indices of each party's numeric features that are categorical. Strings always are. A categorical
            feature is selected or dropped as a whole.
        label_epsilon: the epsilon of randomized response on the labels (label DP), which lowers every IV; None uses the
            true labels. It adds to the epsilon of a training that uses the selection.
        align: the PSI protocol that aligns the rows, unless an earlier run did, and their split into training and test rows.
        scheme: the encryption scheme. ``"okamoto-uchiyama"`` is faster, but secure only against semi-honest parties.
            ``"textbook-paillier"`` uses full-length randomizers, and is much slower than ``"paillier"``.
        security_level: the security level of the parties' keys.
        deadline: the timeout for each message, in seconds.
    """

    uses = frozenset()
    reads_float64 = True

    min_information_value: float = 0.02
    max_vif: float = 10.0
    woe_encode: bool = False
    bins: int = 33
    min_bin_share: float = 0.05
    min_bin_rows: int = DEFAULT_MIN_BIN_ROWS
    trend: Trend = "auto"
    binning: Mapping[str, Binning] = field(default_factory=dict)
    categorical: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    label_epsilon: float | None = None
    align: PSI = field(default_factory=PSI)
    scheme: Literal["paillier", "textbook-paillier", "okamoto-uchiyama"] = "paillier"
    security_level: Literal["112-bit", "128-bit", "toy"] = "112-bit"
    deadline: float = 600.0

    def __post_init__(self) -> None:
        coerce_fields(self)
        validation.positive("FeatureSelection.min_information_value", self.min_information_value)
        if self.max_vif <= 1:
            raise ConfigError(f"FeatureSelection.max_vif must be above 1, not {self.max_vif:g}")

        # Building the two steps validates the settings that they take.
        self.value()
        self.correlation()

    def value(self) -> InformationValue:
        """Return the protocol of the IV step."""
        return InformationValue(
            bins=self.bins,
            min_bin_share=self.min_bin_share,
            min_bin_rows=self.min_bin_rows,
            trend=self.trend,
            binning=self.binning,
            woe_encode=self.woe_encode,
            categorical=self.categorical,
            label_epsilon=self.label_epsilon,
            align=self.align,
            scheme=self.scheme,
            security_level=self.security_level,
            deadline=self.deadline,
        )

    def correlation(self) -> JointCorrelation:
        """Return the protocol of the VIF step."""
        return JointCorrelation(
            align=self.align, scheme=self.scheme, security_level=self.security_level, deadline=self.deadline
        )

    @property
    def dp_claims(self) -> tuple[DPClaim, ...]:
        return self.value().dp_claims

    @property
    def privacy_warnings(self) -> tuple[str, ...]:
        return (*self.value().privacy_warnings, *self.correlation().privacy_warnings)

    def requirements(self) -> Requirements:
        return Requirements(data_options=(*ALIGNMENT_OPTIONS, "weight", "split_by"))

    def terms(self) -> Terms:
        return self.value().terms()

    def facts(self) -> ProtocolFacts:
        return ProtocolFacts(
            reads_float64=self.reads_float64,
            handles_gaps=self.woe_encode,
            key_level=("security_level", self.security_level),
            vertical=VerticalFacts(
                label_epsilon=self.label_epsilon, alignment=self.align, review_ids=self.align.review_ids
            ),
        )

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        async def owner(me: Party) -> SelectedColumns:
            return await _select(self, me)

        guest_receives = (
            alignment_messages.GUEST
            | information_value.GUEST
            | joint_correlation.GUEST
            | sent_by("host", kinds=(Withdraw,))
            | checkpoint.GUEST
        )
        host_receives = (
            self.align.omit_unsent(alignment_messages.HOST)
            | information_value.HOST
            | joint_correlation.HOST
            | sent_by("guest", kinds=(Kept,))
            | checkpoint.HOST
        )

        return {
            "guest": Role(
                owner, guest_receives, starts=True, owns_data=True, saves=SelectedColumns, result=SelectedColumns
            ),
            "host": Role(
                needed(owner),
                host_receives,
                starts=True,
                reports=False,
                multi_party=True,
                owns_data=True,
                peers=True,
                saves=SelectedColumns,
                result=SelectedColumns,
            ),
        }


class _Candidate(NamedTuple):
    """A feature that has passed the IV filter: its owner, its IV, and its columns in the correlation matrix."""

    party: str
    iv: float
    block: range


async def _select(protocol: FeatureSelection, me: Party) -> SelectedColumns:
    """Run the program of the guest or of a host."""
    selected = await resume_checkpoint(me, SelectedColumns, protocol.deadline)
    if selected is not None:
        return selected

    check_no_selection(me)
    is_guest = me.name == me.roster["guest"][0]
    aligned = await common_rows(me, protocol.align, missing=protocol.woe_encode, test=DEFAULT_TEST)
    rows, test = aligned.divided(DEFAULT_TEST)  # the test rows of a later training are only counted

    # Step 1: keep the features with enough information value.
    run_iv_step = information_value.run_guest if is_guest else information_value.run_host
    binned = await run_iv_step(protocol.value(), me, rows, test)
    informative = _filter_by_iv(protocol, binned.evidence)

    # Step 2: of those, drop the collinear ones.
    x = _encode_for_correlation(protocol, binned, informative, rows.x)
    if is_guest:
        is_kept = await _eliminate_at_guest(protocol, me, x, binned)
    else:
        is_kept = await _eliminate_at_host(protocol, me, x, len(informative))

    columns = informative[is_kept]
    indices = _list_encoded_features(binned, columns)
    woe_bins = [binned.evidence.bins[column] for column in columns] if protocol.woe_encode else []
    selected = SelectedColumns(
        read=TrainedOn.of(me).part(indices, woe_bins),
        places=Tensor(indices),
        values=binned.evidence.values,
        seen=Tensor(digest_each_id(rows.own.ids[rows.rows])) if is_guest else None,
        split=rows.alignment.split,
        bins=binned.evidence.bins,
    )
    return await save_checkpoint(me, selected)


def _list_encoded_features(binned: Binned, columns: Array) -> Array:
    """Return the indices of the encoded features of some of the party's columns."""
    return np.array([index for column in columns for index in binned.prebins[column].column.features], np.int64)


def _encode_for_correlation(protocol: FeatureSelection, binned: Binned, columns: Array, x: Array) -> Array:
    """Return the numbers that stand for some of the party's columns: their WoE, or else their values or indicators."""
    if not protocol.woe_encode:
        return x[:, [index for column in columns for index in binned.prebins[column].basis]]

    bins = [binned.evidence.bins[column] for column in columns]
    return encode_woe(bins, locate_all(bins, x[:, _list_encoded_features(binned, columns)]))


async def _eliminate_at_guest(protocol: FeatureSelection, me: Party, x: Array, binned: Binned) -> Array:
    """Decide which of all parties' informative features to keep, tell each host, and return the mask of the guest's."""
    correlations = await joint_correlation.run_guest(protocol.correlation(), me, x)

    evidence = {me.name: binned.evidence, **binned.host_evidence}
    layouts = {me.name: [feature.layout for feature in binned.prebins], **binned.host_layouts}

    # The features are in the order of the correlation matrix, in which each has a block of adjacent columns.
    candidates = []
    start = 0
    for party in (me.name, *me.roster["host"]):
        for column in _filter_by_iv(protocol, evidence[party]).tolist():
            width = 1 if protocol.woe_encode else layouts[party][column].width
            candidates.append(_Candidate(party, evidence[party].values.array[column], range(start, start + width)))
            start += width

    if correlations.parties != [candidate.party for candidate in candidates for _ in candidate.block]:
        raise MessageError("malformed correlations: a host's are not those of its informative features")

    is_kept = _eliminate_by_vif(protocol, correlations.matrix.array, candidates)
    owners = np.array([candidate.party for candidate in candidates])
    for host in me.roster["host"]:
        await me.send(host, Kept(Tensor(is_kept[owners == host])))
    await me.send(OBSERVER, Progress(0, {"columns": float(is_kept.sum())}))
    return is_kept[owners == me.name]


async def _eliminate_at_host(protocol: FeatureSelection, me: Party, x: Array, n_features: int) -> Array:
    """Take part in computing the correlations, and return the guest's mask of this host's informative features."""
    await joint_correlation.run_host(protocol.correlation(), me, x)

    _, message = await expect(me, Kept, [me.roster["guest"][0]], protocol.deadline)
    is_kept = message.columns.array
    if is_kept.dtype != np.bool_ or is_kept.shape != (n_features,):
        raise MessageError(f"malformed selection: expected {n_features} booleans, got {is_kept.dtype} {is_kept.shape}")
    return is_kept


def _filter_by_iv(protocol: FeatureSelection, evidence: Evidence) -> Array:
    """Return the indices of the features that pass the IV filter, or of the best feature if none does."""
    values = evidence.values.array
    return np.flatnonzero(values >= min(protocol.min_information_value, values.max(initial=0.0)))


def _eliminate_by_vif(protocol: FeatureSelection, matrix: Array, candidates: list[_Candidate]) -> Array:
    """Drop the feature with the largest VIF until none exceeds the limit, and return a mask of the rest.

    Ties drop the lower IV first. A party's last feature is never dropped.
    """
    parties = np.array([candidate.party for candidate in candidates])
    ivs = np.array([candidate.iv for candidate in candidates])
    is_kept = np.ones(len(ivs), np.bool_)
    while True:
        indices = np.flatnonzero(is_kept)
        vifs = _compute_block_vifs(matrix, [candidates[index].block for index in indices])
        is_last_of_party = np.array([(parties[indices] == party).sum() == 1 for party in parties[indices]])
        can_drop = (vifs > protocol.max_vif) & ~is_last_of_party
        if not can_drop.any():
            return is_kept

        # The last key of lexsort is the primary one.
        order = np.lexsort((ivs[indices], -np.where(can_drop, vifs, 0.0)))
        is_kept[indices[order[0]]] = False


def _compute_block_vifs(matrix: Array, blocks: list[range]) -> Array:
    """Return the VIF of each block of a correlation matrix R among these blocks: (det R_bb det (R^-1)_bb)^(1 / width)."""
    columns = [column for block in blocks for column in block]
    correlations = matrix[np.ix_(columns, columns)]
    column_vifs = compute_vif(correlations)
    if len(columns) == len(blocks):
        return column_vifs

    inverse = np.linalg.pinv(correlations, hermitian=True)
    vifs = []
    start = 0
    for block in blocks:
        span = slice(start, start + len(block))
        start = span.stop
        if len(block) == 1 or np.isinf(column_vifs[span]).any():
            vifs.append(column_vifs[span].max())
            continue

        log_gvif = (
            np.linalg.slogdet(correlations[span, span]).logabsdet + np.linalg.slogdet(inverse[span, span]).logabsdet
        )
        vifs.append(np.exp(log_gvif / len(block)))

    return np.array(vifs)
