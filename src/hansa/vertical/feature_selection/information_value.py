"""Information value (IV) of every party's features for a binary label, under additively homomorphic encryption.

    guest -> host   Enc(w_i y_i, w_i (1 - y_i)) for each aligned row, with its sample weight w_i
    host -> guest   the row count and the encrypted label sums of each prebin of each feature, and which may be merged
    guest -> host   the IV of the host's features and, optionally, their merged bins with the weight of evidence (WoE)

A *feature* is a column of a party's table, however many indicators encode it.
:mod:`hansa.vertical.feature_selection.prebinning` divides it, :mod:`hansa.vertical.secureboost.he_histograms` computes
the sums, and :mod:`hansa.vertical.feature_selection.weight_of_evidence` has the formulas and merges the prebins.

Reference: Siddiqi, "Credit Risk Scorecards", Wiley 2006.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, Final, Literal, NamedTuple, final

import numpy as np
from msgspec import structs

from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import ALIGNMENT_OPTIONS, Requirements
from hansa.core.learner import Learner
from hansa.core.message import Message
from hansa.core.party import Party, broadcast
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
from hansa.errors import ConfigError, DataError, MessageError
from hansa.learners.boosting.binning import Bins
from hansa.learners.boosting.grower import quantization_step, quantize
from hansa.vertical.engine.aligned_labels import randomize_aligned_labels
from hansa.vertical.engine.aligned_rows import Aligned
from hansa.vertical.engine.feature_bins import FeatureBins, tabulate_bins
from hansa.vertical.engine.frames import HasTables
from hansa.vertical.engine.label_dp import list_label_claims
from hansa.vertical.engine.receive import expect, needed
from hansa.vertical.engine.split import check_split
from hansa.vertical.engine.training_schema import get_party_columns
from hansa.vertical.feature_selection.binning import TRENDS, Binning
from hansa.vertical.feature_selection.prebinning import MAX_PREBINS, Layout, Prebins, prebin_categories, prebin_numbers
from hansa.vertical.feature_selection.source_columns import list_source_columns
from hansa.vertical.feature_selection.weight_of_evidence import Trend, compute_woe, merge_categories, merge_prebins
from hansa.vertical.psi import common_rows as alignment_messages
from hansa.vertical.psi.common_rows import common_rows
from hansa.vertical.psi.protocol import PSI
from hansa.vertical.secureboost.he_histograms import HistogramCipher

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest parties. The guest learns the class counts in each prebin of a host's features, which place the rows of"
    " a rare class in their prebins, and which prebins hold categories, special codes or missing values. It learns no bin"
    " edges or feature names beyond those in the plan's ``binning``, but can tell which feature has an unusual setting"
    " there. A host learns the IV of its own features and, with ``woe_encode``, the weighted class counts of each merged"
    " bin with at least ``min_bin_rows`` rows; subtraction gives it the total of the smaller ones. A bin of one class"
    " reveals its labels. The IV of a feature that is nonzero in a single row reveals that row's label, unless"
    " ``min_bin_share`` is set. Even then, two features that differ in a single row reveal its label."
    " ``label_epsilon`` bounds what a host learns about each label.",
    reveals=(
        Leak(
            f"{EACH_HOST} may be able to infer individual people's outcomes from its columns' information values",
            Harm.INFERENCE,
            when=lambda run: run.is_exact,
        ),
        Leak(
            f"{THE_GUEST} sees the outcomes counted by bin of each host's column, which reveals approximate values"
            " of people with a rare outcome",
            Harm.INFERENCE,
        ),
    ),
)

DEFAULT_MIN_BIN_ROWS: Final = 10


class EncryptedLabels(Message, frozen=True):
    """The guest's public key and its encrypted labels of the aligned rows."""

    tag = "hansa.encrypted-labels/1"
    discloses = "only the number of aligned rows; only the guest can decrypt the labels"

    key: list[bytes]
    values: Tensor


class LabelSums(Message, frozen=True, omit_defaults=True):
    """The row counts and encrypted label sums per prebin of a host's features, in SecureBoost's histogram layout.

    Args:
        counts, values: the histograms. The last prebin of each feature holds its missing values.
        categorical: whether each feature is a set of categories without an order.
        layouts: how the prebins of each feature may be merged.
        configured: the names in the plan's ``binning`` that are columns of the host.
    """

    tag = "hansa.label-sums/1"
    discloses = (
        "the class counts in each prebin of a host's features, which prebins are categories or special codes, and which"
        " of the columns in the plan's binning the host has"
    )

    counts: Tensor
    values: Tensor
    categorical: Tensor
    layouts: list[Layout] = []
    configured: list[str] = []


class Evidence(HasTables, Message, frozen=True, omit_defaults=True):
    """The information value (IV) and weight of evidence (WoE) of one party's features.

    Args:
        values: each feature's IV, shape (features,). Below 0.02 is conventionally useless, above 0.3 strong.
        weights: each prebin's WoE, shape (features, prebins), positive where class 1 is overrepresented. Empty at a host
            unless the plan sets ``woe_encode``.
        groups: the merged bin of each prebin, of the same shape; None where ``weights`` is empty.
        class_weights: the weight of class 1 and of class 0 in each prebin's merged bin, shape (features, prebins, 2). It
            is NaN for a bin that is too small for a WoE, and None where ``weights`` is empty.
        bins: the bins with their bounds and names, which only the features' owner adds to its result.
    """

    tag = "hansa.evidence/1"
    discloses = "the information value of the receiver's own features and, with woe_encode, the class counts of their merged bins"
    holds = "information value table"

    values: Tensor
    weights: Tensor
    groups: Tensor | None = None
    class_weights: Tensor | None = None
    bins: list[FeatureBins] = []

    def table(self) -> dict[str, Array]:
        """Return each feature's index and IV, and its name where the party owns it."""
        names = [feature.name for feature in self.bins] or [""] * self.values.shape[0]
        return {"column": np.arange(len(names)), "value": self.values.array, "name": np.array(names, object)}

    def further_tables(self) -> Mapping[str, Mapping[str, Array]]:
        """Return the table ``bins``, with the counts and the WoE of the party's own bins."""
        return {"bins": tabulate_bins(self.bins)} if self.bins else {}


class AllEvidence(HasTables, Message, frozen=True):
    """The IV and WoE of all features, by party."""

    tag = "hansa.all-evidence/1"
    discloses = "nothing: it stays with the guest"
    holds = "information value table"

    parties: dict[str, Evidence]

    def table(self) -> dict[str, Array]:
        """Return each feature's owner, local index and IV, and the names of the guest's own."""
        owners = [name for name, evidence in self.parties.items() for _ in evidence.values.array]
        tables = [evidence.table() for evidence in self.parties.values()]
        columns = {name: np.concatenate([table[name] for table in tables]) for name in tables[0]}
        return {"party": np.array(owners), **columns}

    def further_tables(self) -> Mapping[str, Mapping[str, Array]]:
        """Return the table ``bins``, with the counts and the WoE of the guest's own bins."""
        bins = [feature for evidence in self.parties.values() for feature in evidence.bins]
        return {"bins": tabulate_bins(bins)} if bins else {}


class Binned(NamedTuple):
    """A party's view after the exchange.

    Args:
        evidence: the result for its own features, with their ``bins``.
        prebins: the prebins of these features.
        host_evidence, host_layouts: at the guest, the result and the layouts of each host's features; otherwise empty.
    """

    evidence: Evidence
    prebins: list[Prebins]
    host_evidence: dict[str, Evidence]
    host_layouts: dict[str, list[Layout]]


GUEST: Final = sent_by("host", kinds=(LabelSums,))
"""The messages that the guest receives in :func:`run_guest`."""
HOST: Final = sent_by("guest", kinds=(EncryptedLabels, Evidence))
"""The messages that a host receives in :func:`run_host`."""


@final
@dataclass(frozen=True, kw_only=True)
class InformationValue(Protocol):
    """Information value (IV) and weight of evidence (WoE) for a binary label, under homomorphic encryption. The guest
    learns the IV of every party's features; a host learns the IV of its own.

    *Guarantees*: without ``label_epsilon``, the values equal those of the joined table. The guest's sample weights,
    normalized to mean 1, weight the class counts; the bins and ``min_bin_share`` count rows.

    Unless the plan sets a split, the values also cover the rows on which a later training is tested. If you choose features
    by them, set one, or that training's metrics will be too good.

    >>> import hansa as hs
    >>> ids, x = np.arange(400), np.random.default_rng(0).normal(size=(400, 3))
    >>> bank = hs.data.arrays(x[:, :1], (x[:, 0] + 2 * x[:, 1] > 0).astype(int), ids=ids)
    >>> shop = hs.data.arrays(x[:, 1:], None, ids=ids)
    >>> run = hs.simulate(hs.Plan(InformationValue(bins=6, security_level="toy")), {"guest": bank, "host": shop}).raise_if_failed()
    >>> (run.results["host"].values.array > 0.3).tolist()
    [True, False]

    Args:
        bins: the quantile prebins of a numeric feature, at most 256, including one for missing values.
        min_bin_share: merge the prebins into the bins that maximize the IV, each with both classes and at least this
            fraction of the rows. None merges nothing, and adds half a row of each class to every prebin.
        min_bin_rows: with ``min_bin_share``, the rows that suffice for a bin which cannot be merged: missing values, a
            special code, a manual bin or a rare flag. A smaller one gets a WoE of 0. Smaller categories share one bin.
        trend: with ``min_bin_share``, the trend of every numeric feature for which ``binning`` sets none.
        binning: the :class:`Binning` of single features, by the name of the column at any party.
        woe_encode: whether a host learns the WoE of its own bins, for WoE encoding. Needs ``min_bin_share``.
        categorical: the indices of each party's numeric features that are categorical. Strings always are.
        label_epsilon: the epsilon of randomized response on the labels (label DP), which lowers every IV; None uses the
            true labels.
        align: the PSI protocol that aligns the rows, unless an earlier run did.
        scheme: the encryption scheme. ``"okamoto-uchiyama"`` is faster, but secure only against semi-honest hosts.
            ``"textbook-paillier"`` uses full-length randomizers, and is much slower than ``"paillier"``.
        security_level: the security level of the guest's key.
        deadline: the timeout for each message, in seconds.
    """

    uses = frozenset()
    handles_gaps: ClassVar[bool] = True
    reads_float64: ClassVar[bool] = True

    bins: int = 11
    min_bin_share: float | None = None
    min_bin_rows: int = DEFAULT_MIN_BIN_ROWS
    trend: Trend = "auto"
    binning: Mapping[str, Binning] = field(default_factory=dict)
    woe_encode: bool = False
    categorical: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    label_epsilon: float | None = None
    align: PSI = field(default_factory=PSI)
    scheme: Literal["paillier", "textbook-paillier", "okamoto-uchiyama"] = "okamoto-uchiyama"
    security_level: Literal["112-bit", "128-bit", "toy"] = "112-bit"
    deadline: float = 600.0

    def __post_init__(self) -> None:
        coerce_fields(self)
        validation.choice("InformationValue.scheme", self.scheme, ("paillier", "textbook-paillier", "okamoto-uchiyama"))
        validation.choice("InformationValue.security_level", self.security_level, ("112-bit", "128-bit", "toy"))
        validation.positive("InformationValue.deadline", self.deadline)
        if self.label_epsilon is not None:
            validation.positive("InformationValue.label_epsilon", self.label_epsilon)

        if not 3 <= self.bins <= 256:
            raise ConfigError(f"InformationValue.bins must be between 3 and 256, not {self.bins}")
        if self.min_bin_share is not None and not 0 < self.min_bin_share <= 0.5:
            raise ConfigError(
                f"InformationValue.min_bin_share must be above 0 and at most 0.5, not {self.min_bin_share:g}"
            )
        if self.woe_encode and self.min_bin_share is None:
            raise ConfigError(
                "InformationValue.woe_encode would leak the labels in a host's smallest bins; set min_bin_share too"
            )

        validation.count("InformationValue.min_bin_rows", self.min_bin_rows)
        validation.choice("InformationValue.trend", self.trend, TRENDS)
        has_trend = self.trend != "auto" or any(binning.trend for binning in self.binning.values())
        if self.min_bin_share is None and (has_trend or self.min_bin_rows != DEFAULT_MIN_BIN_ROWS):
            raise ConfigError(
                "InformationValue: trend and min_bin_rows apply only to merged bins; set min_bin_share too"
            )

        if self.align.output != "all":
            raise ConfigError("InformationValue: every party needs the intersection; remove align.output")
        check_split("InformationValue", self.align.split, label_epsilon=self.label_epsilon)

    @property
    def dp_claims(self) -> tuple[DPClaim, ...]:
        return list_label_claims(self.label_epsilon)

    @property
    def privacy_warnings(self) -> tuple[str, ...]:
        warning = "a host can infer labels from exact information values, which voids the label DP of a later training; set label_epsilon."
        return () if self.label_epsilon else (warning,)

    def requirements(self) -> Requirements:
        return Requirements(data_options=(*ALIGNMENT_OPTIONS, "weight", "split_by"))

    def terms(self) -> Terms:
        return Terms(1, max(self.deadline, self.align.deadline), min_parties=2, common=self.align.min_intersection)

    def facts(self) -> ProtocolFacts:
        return ProtocolFacts(
            reads_float64=self.reads_float64,
            handles_gaps=self.handles_gaps,
            key_level=("security_level", self.security_level),
            vertical=VerticalFacts(
                label_epsilon=self.label_epsilon, alignment=self.align, review_ids=self.align.review_ids
            ),
        )

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        async def guest(me: Party) -> AllEvidence:
            aligned = await common_rows(me, self.align, missing=True)
            binned = await run_guest(self, me, *aligned.divided())
            evidence = AllEvidence(dict(sorted({me.name: binned.evidence, **binned.host_evidence}.items())))
            columns = sum(len(part.values.array) for part in evidence.parties.values())
            await me.send(OBSERVER, Progress(0, {"columns": float(columns)}))
            return evidence

        async def host(me: Party) -> Evidence:
            aligned = await common_rows(me, self.align, missing=True)
            binned = await run_host(self, me, *aligned.divided())
            return binned.evidence

        guest_receives = alignment_messages.GUEST | GUEST | sent_by("host", kinds=(Withdraw,))
        return {
            "guest": Role(guest, guest_receives, starts=True, owns_data=True, result=AllEvidence),
            "host": Role(
                needed(host),
                self.align.omit_unsent(alignment_messages.HOST) | HOST,
                starts=True,
                reports=False,
                multi_party=True,
                owns_data=True,
                peers=True,
                result=Evidence,
            ),
        }

    def bins_of(self, me: Party, x: Array) -> Bins:
        """Compute plain quantile bins of a party's encoded features, regardless of ``binning``."""
        return Bins.of(x, self.bins, get_party_columns(me, self.categorical))

    def evidence(self, sums: Array, categorical: Array) -> Evidence:
        """Compute the IV and WoE from label histograms over the bins of :meth:`bins_of`.

        Args:
            sums: each bin's weight of class 1 and of class 0, and its row count, shape (features, bins, 3).
            categorical: whether each feature is categorical.
        """
        layouts = [Layout(sums.shape[1] - 1, None if is_set else self.trend) for is_set in categorical.tolist()]
        return _weigh_features(self, sums, layouts)


async def run_host(protocol: InformationValue, me: Party, rows: Aligned, test: Aligned) -> Binned:
    """Sum the encrypted labels of the training ``rows`` per prebin of this host's features, and receive the result."""
    guest = me.roster["guest"]
    prebins = _prebin_features(protocol, me, rows.x)
    codes, width = _locate_prebins(protocol, prebins, rows.x)
    _, labels = await expect(me, EncryptedLabels, guest, protocol.deadline)
    if len(labels.values.array) != len(rows):
        raise MessageError(f"label count mismatch: got {len(labels.values.array)} for {len(rows)} aligned rows")

    encryption = HistogramCipher(protocol.scheme, protocol.security_level, len(rows), width)
    one_leaf = [np.arange(len(rows))]  # SecureBoost builds one histogram per leaf; here a single one holds all rows
    counts, sums = await me.compute(
        encryption.build_histograms, labels.key, labels.values.array, codes, one_leaf, me.secret("sums")
    )
    layouts = [feature.layout for feature in prebins]
    message = LabelSums(
        counts=Tensor(counts),
        values=Tensor(sums),
        categorical=Tensor(np.array([layout.trend is None for layout in layouts])),
        layouts=layouts,
        configured=_list_configured(protocol, prebins),
    )
    await me.send(guest[0], message)

    _, evidence = await expect(me, Evidence, guest, protocol.deadline)
    _check_evidence(evidence, protocol, (len(prebins), width))
    return Binned(_add_bins(evidence, prebins, rows, test), prebins, host_evidence={}, host_layouts={})


async def run_guest(protocol: InformationValue, me: Party, rows: Aligned, test: Aligned) -> Binned:
    """Send the encrypted labels of the training ``rows`` to the hosts, and compute the IV and WoE of all features."""
    hosts = me.roster["host"]
    secret = me.secret("evidence key")
    prebins = _prebin_features(protocol, me, rows.x)
    rows = await randomize_aligned_labels(me, rows, protocol.label_epsilon)
    class_weights = _compute_class_weights(rows)
    step = quantization_step(class_weights)

    # Encrypting and decrypting do not depend on the number of prebins, which each host chooses.
    encryption = HistogramCipher(protocol.scheme, protocol.security_level, len(rows), protocol.bins)
    zeros = await me.compute(encryption.encrypt_zeros, secret, me.secret("labels"))
    key, ciphertexts = await me.compute(encryption.encrypt_gradients, secret, class_weights, step, zeros)
    await broadcast(me, hosts, EncryptedLabels(key, Tensor(ciphertexts)))

    codes, width = _locate_prebins(protocol, prebins, rows.x)
    local_sums = np.empty((len(codes), width, 3))  # the weight of each class, and the row count
    for index, cells in enumerate(codes):
        local_sums[index] = np.column_stack(
            [np.bincount(cells, weights, width) for weights in (*class_weights.T, None)]
        )

    local_evidence = _weigh_features(protocol, local_sums, [feature.layout for feature in prebins])

    messages = {}
    for host in hosts:
        _, messages[host] = await expect(me, LabelSums, [host], protocol.deadline)
        _check_label_sums(messages[host], host, protocol.bins)
    _check_binning_is_used(protocol, prebins, list(messages.values()))

    # The weights of both classes and the row count, to which the prebins of every host feature must add up.
    totals = np.append(class_weights.sum(axis=0), len(rows))[None]
    host_evidence = {}
    for host, sums in messages.items():
        histograms = await me.compute(
            encryption.decrypt_histograms, secret, sums.counts.array, sums.values.array, totals, step
        )
        evidence = _weigh_features(protocol, histograms[0], sums.layouts)
        host_evidence[host] = evidence
        await me.send(host, evidence if protocol.woe_encode else Evidence(evidence.values, Tensor(np.zeros((0, 0)))))

    host_layouts = {host: sums.layouts for host, sums in messages.items()}
    return Binned(_add_bins(local_evidence, prebins, rows, test), prebins, host_evidence, host_layouts)


def _count_min_rows(protocol: InformationValue, n_rows: float) -> float:
    """Return the rows that a bin needs for a WoE. It is never more than ``min_bin_share`` asks of a merged bin."""
    if protocol.min_bin_share is None:
        return 1.0
    return max(1.0, min(protocol.min_bin_rows, protocol.min_bin_share * n_rows))


def _prebin_features(protocol: InformationValue, me: Party, x: Array) -> list[Prebins]:
    """Return the prebins of each column of a party's table, fitted to the training rows ``x``.

    Raises:
        DataError: the plan's settings do not fit the table.
    """
    columns = list_source_columns(me.data)
    categorical = get_party_columns(me, protocol.categorical)
    if categorical and not 0 <= min(categorical) <= max(categorical) < x.shape[1]:
        raise DataError(f"categorical={categorical} names a column that is not among the {x.shape[1]} from 0")

    prebins = []
    for column in columns:
        binning = protocol.binning.get(column.name, Binning())
        if column.categories or column.features[0] in categorical:
            prebins.append(prebin_categories(column, x, binning, _count_min_rows(protocol, len(x))))
        else:
            prebins.append(prebin_numbers(column, x, binning, protocol.trend, protocol.bins - 1))
    return prebins


def _locate_prebins(protocol: InformationValue, prebins: Sequence[Prebins], x: Array) -> tuple[Array, int]:
    """Return each row's cell in each feature's histogram, shape (features, rows), and the histograms' common width."""
    width = max([protocol.bins, *map(len, prebins)])
    codes = np.empty((len(prebins), len(x)), np.uint8)
    for index, feature in enumerate(prebins):
        codes[index] = _list_cells(feature, width)[feature.locate(x)]
    return codes, width


def _list_cells(prebins: Prebins, width: int) -> Array:
    """Return the histogram cell of each prebin. Missing values are in the last, so some before it may be unused."""
    return np.append(np.arange(len(prebins) - 1), width - 1)


def _weigh_features(protocol: InformationValue, sums: Array, layouts: Sequence[Layout]) -> Evidence:
    """Merge the prebins of a party's features, given their class weights and rows, shape (features, prebins, 3)."""
    values = np.zeros(len(sums))
    weights = np.zeros(sums.shape[:2])
    groups = np.zeros(sums.shape[:2], np.int64)
    class_weights = np.zeros((*sums.shape[:2], 2))

    for index, (prebins, layout) in enumerate(zip(sums, layouts, strict=True)):
        groups[index] = _group_prebins(protocol, prebins, layout)
        merged = np.zeros_like(prebins)
        np.add.at(merged, groups[index], prebins)

        totals = prebins.sum(axis=0)
        woe, iv = compute_woe(merged[:, :2], totals[:2], smooth_all=protocol.min_bin_share is None)
        is_too_small = (merged[:, 2] > 0) & (merged[:, 2] < _count_min_rows(protocol, totals[2]))
        woe[is_too_small] = 0.0
        merged[is_too_small] = np.nan

        values[index] = iv[~is_too_small].sum()
        weights[index] = woe[groups[index]]
        class_weights[index] = merged[groups[index], :2]

    return Evidence(Tensor(values), Tensor(weights), Tensor(groups), Tensor(class_weights))


def _group_prebins(protocol: InformationValue, prebins: Array, layout: Layout) -> Array:
    """Return the bin of each of a feature's prebins. Those that are not merged keep their index."""
    groups = np.arange(len(prebins))
    if protocol.min_bin_share is None:
        return groups

    totals = prebins.sum(axis=0)
    min_rows = protocol.min_bin_share * totals[2]
    min_rare_rows = _count_min_rows(protocol, totals[2])
    mergeable = prebins[: layout.mergeable]
    if layout.trend is None:
        groups[: layout.mergeable] = merge_categories(mergeable, totals[:2], min_rows, min_rare_rows)
    else:
        groups[: layout.mergeable] = merge_prebins(mergeable, totals[:2], layout.trend, min_rows, min_rare_rows)
    return groups


def _add_bins(evidence: Evidence, prebins: Sequence[Prebins], rows: Aligned, test: Aligned) -> Evidence:
    """Return a party's result with the bounds and names of its bins. Without ``woe_encode``, a host's are its prebins."""
    bins = []
    for index, feature in enumerate(prebins):
        if evidence.groups is None or evidence.class_weights is None:
            groups = np.arange(len(feature))
            class_weights = np.full((len(feature), 2), np.nan)
            woe = np.full(len(feature), np.nan)
        else:
            cells = _list_cells(feature, evidence.groups.shape[1])
            groups = evidence.groups.array[index, cells]
            class_weights = evidence.class_weights.array[index, cells]
            woe = evidence.weights.array[index, cells]
        bins.append(feature.merge(groups, class_weights, woe, rows.x, test.x))

    return structs.replace(evidence, bins=bins)


def _list_configured(protocol: InformationValue, prebins: Sequence[Prebins]) -> list[str]:
    """Return the names in the plan's ``binning`` that are among a party's columns."""
    return [feature.column.name for feature in prebins if feature.column.name in protocol.binning]


def _check_binning_is_used(
    protocol: InformationValue, prebins: Sequence[Prebins], messages: Sequence[LabelSums]
) -> None:
    """Check that the guest or a host has each column that the plan's ``binning`` names.

    Raises:
        ConfigError: no party has one.
    """
    configured = set(_list_configured(protocol, prebins)).union(*(message.configured for message in messages))
    for name in protocol.binning:
        if name not in configured:
            raise ConfigError(
                f"binning names '{name}', but no party has such a feature; spell it as in the table's header"
            )


def _compute_class_weights(rows: Aligned) -> Array:
    """Return each row's quantized weight in class 1 and in class 0, shape (rows, 2).

    SecureBoost's histograms sum two values per row, and these take the place of its gradient and Hessian.

    Raises:
        DataError: the labels are not binary, or a class has no weight.
    """
    if set(np.unique(rows.y).tolist()) != {0, 1}:
        raise DataError("information value needs binary labels, with both 0 and 1 among the aligned rows")

    weights = np.ones(len(rows)) if rows.own.weights is None else rows.own.weights[rows.rows]
    if not (weights[rows.y == 0].any() and weights[rows.y == 1].any()):
        raise DataError("information value needs a positive sample weight in both classes among the aligned rows")

    one_hot = np.stack([rows.y, 1 - rows.y], axis=1)
    return quantize(one_hot * (weights / weights.mean())[:, None])


def _check_label_sums(sums: LabelSums, host: str, bins: int) -> None:
    """Check that a host sent int32 counts of shape (1, features, prebins), and one layout per feature that fits them."""
    counts = sums.counts.array
    width = counts.shape[-1] if counts.ndim == 3 else 0
    are_counts_valid = counts.dtype == np.int32 and counts.shape == (1, len(sums.layouts), width)
    are_layouts_valid = all(0 <= layout.mergeable < width and layout.width >= 1 for layout in sums.layouts)
    if not (are_counts_valid and are_layouts_valid and bins <= width <= MAX_PREBINS):
        raise MessageError(
            f"malformed label histograms from '{host}': expected int32 counts for {bins} to {MAX_PREBINS} bins per feature"
        )


def _check_evidence(evidence: Evidence, protocol: InformationValue, shape: tuple[int, int]) -> None:
    """Check that the guest sent an IV for each feature and, with ``woe_encode``, a bin for each cell of the histograms."""
    is_valid = evidence.values.shape == shape[:1]
    if evidence.groups is None or evidence.class_weights is None:
        is_valid = is_valid and not protocol.woe_encode
    else:
        is_valid = is_valid and evidence.groups.shape == evidence.weights.shape == shape
        is_valid = is_valid and evidence.class_weights.shape == (*shape, 2)

    if not is_valid:
        raise MessageError(f"malformed evidence: expected {shape[0]} features with {shape[1]} bins each")
