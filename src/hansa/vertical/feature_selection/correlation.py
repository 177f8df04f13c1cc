"""Pearson correlations and variance inflation factors (VIFs) of vertically partitioned features.

Parties are ordered with the guest first. For each pair A before B, with standardized features X_A and X_B on n rows:

    A -> B       Enc_A(X_A)
    B -> A       Enc_A(X_A^T X_B + r)
    A -> guest   X_A^T X_B + r
    B -> guest   the seed of the mask r

Hosts also send their local correlation matrices. The guest assembles R = X^T X / n, computes VIF_j = (R^-1)_jj, and
sends each host the VIFs of its own features.

Reference: Belsley, Kuh and Welsch, "Regression Diagnostics", Wiley 1980 (variance inflation).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, Final, Literal, NamedTuple, final

import numpy as np

from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import ALIGNMENT_OPTIONS, Requirements
from hansa.core.learner import Learner
from hansa.core.message import Message
from hansa.core.party import Party, broadcast
from hansa.core.privacy.threat_model import EACH_HOST, THE_GUEST, Harm, Leak, ThreatModel, ThreatStatement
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
from hansa.vertical.engine.receive import expect, needed
from hansa.vertical.engine.row_weights import compute_moments, normalize_weights
from hansa.vertical.feature_selection.he_inner_products import EncryptedInnerProducts
from hansa.vertical.psi import common_rows as alignment_messages
from hansa.vertical.psi.common_rows import common_rows
from hansa.vertical.psi.protocol import PSI

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest parties, all but one of which may collude. The guest learns the correlation of every pair of"
    " features and each host's number of features, but no feature names. Each correlation is an exact linear equation"
    " in a host's feature: a guest feature that is nonzero in a single row reveals each host's values in that row, up"
    " to scale, and lattice reduction recovers a whole binary feature from few rows, such as 80 rows and 8 guest"
    " features. As many features as rows would reveal all values, so a host rejects a run in which all parties"
    " together have that many. A host learns each party's number of features, and the VIFs of its own. The VIF of a"
    " feature that is nonzero in a single row reveals how far that row lies from the mean of the other features.",
    statements=(
        ThreatStatement(
            "With ``share_weights``, hosts learn the guest's row weights up to a factor.",
            when=lambda run: run.component.share_weights,
        ),
    ),
    reveals=(
        Leak(
            f"{THE_GUEST} sees exact correlations with the hosts' columns, and may be able to work out individual"
            " people's values from them",
            Harm.INFERENCE,
        ),
        Leak(
            f"{EACH_HOST} learns how well the other columns explain its own, which can reveal how unusual one person"
            " is",
            Harm.INFERENCE,
        ),
    ),
)

_MIN_EIGENVALUE: Final = 1e-5
"""Eigenvalues below this count as exact collinearity, since the encrypted values are rounded to fixed point."""


class EncryptedColumns(Message, frozen=True):
    """A party's public key and its standardized features of the aligned rows, packed and encrypted."""

    tag = "hansa.joint-correlation.columns/1"
    discloses = "the sender's number of features; only the sender can decrypt their values"
    content_kind = "sizes"
    plain_contents = ("its features, encrypted",)

    key: list[bytes]
    columns: int
    values: Tensor


class MaskedProducts(Message, frozen=True):
    """The inner products of the receiver's features with the sender's, masked and encrypted."""

    tag = "hansa.joint-correlation.products/1"
    discloses = "the sender's number of features; the inner products are masked"
    content_kind = "sizes"
    plain_contents = ("products of its features with the encrypted ones, masked",)

    values: Tensor


class RowWeights(Message, frozen=True):
    """The guest's weights of the aligned rows, scaled to mean 1."""

    tag = "hansa.joint-correlation.weights/1"
    discloses = "the weight of each aligned row, up to a factor"

    values: Tensor


class HostProducts(Message, frozen=True):
    """A host's pieces of the correlation matrix, for the guest to assemble.

    Args:
        own: the correlations among the host's own features.
        masks: the mask seed of its inner products with each earlier party.
        opened: its decrypted, still masked inner products with each later host.
        key: its serialized public key; empty for the last host.
    """

    tag = "hansa.joint-correlation.host/1"
    discloses = "the correlations of a host's features with all parties' features"
    plain_contents = ("the correlations of its features with all parties' features",)

    own: Tensor
    masks: list[bytes]
    opened: list[Tensor]
    key: list[bytes]


class Inflation(Message, frozen=True):
    """The variance inflation factors (VIFs) of a party's own features.

    Args:
        values: each feature's ``1 / (1 - R**2)``, where ``R**2`` is the fraction of its variance explained by all other
            features of all parties. It is 1 for an uncorrelated feature, above 10 for strong multicollinearity, and
            infinite for a linear combination of other features.
    """

    tag = "hansa.joint-correlation.inflation/1"
    discloses = "the variance inflation factor of each of the receiver's own features"
    holds = "variance inflation table"

    values: Tensor

    def table(self) -> dict[str, Array]:
        """Return each feature's index and VIF."""
        return {"column": np.arange(self.values.shape[0]), "inflation": self.values.array}


class Correlations(Message, frozen=True):
    """The correlation matrix of all features: the guest's first, then each host's.

    Args:
        parties: the owner of each feature.
        matrix: shape (features, features).
        inflation: each feature's VIF, as in :class:`Inflation`.
    """

    tag = "hansa.joint-correlation.all/1"
    discloses = "nothing: it stays with the guest"
    holds = "correlation table"

    parties: list[str]
    matrix: Tensor
    inflation: Tensor

    def table(self) -> dict[str, Array]:
        """Return each feature's owner, local index, VIF and correlation with every feature."""
        indices = [self.parties[:i].count(party) for i, party in enumerate(self.parties)]
        names = [f"{party}_{index}" for party, index in zip(self.parties, indices, strict=True)]
        columns = dict(zip(names, self.matrix.array.T, strict=True))

        return {
            "party": np.array(self.parties),
            "column": np.array(indices),
            "inflation": self.inflation.array,
            **columns,
        }


GUEST: Final = sent_by("host", kinds=(MaskedProducts, HostProducts))
"""The messages that the guest receives in :func:`run_guest`."""
HOST: Final = (
    sent_by("guest", "host", kinds=(EncryptedColumns,))
    | sent_by("host", kinds=(MaskedProducts,))
    | sent_by("guest", kinds=(Inflation,))
)
"""The messages that a host receives in :func:`run_host`."""


class _DecryptedProducts(NamedTuple):
    """A party's inner products with the later hosts, which are still masked.

    Args:
        key: the party's serialized public key; empty if it encrypted nothing.
        products: its products with each later host.
        n_features: the total number of those hosts' features.
    """

    key: list[bytes]
    products: list[Tensor]
    n_features: int


@final
@dataclass(frozen=True, kw_only=True)
class JointCorrelation(Protocol):
    """Pearson correlations across all parties' features, under homomorphic encryption. The guest learns the correlation
    matrix; a host learns the variance inflation factors (VIFs) of its own features.

    *Guarantees*: the correlations equal those of the joined table to six digits. If ``align.split`` or a source's
    ``split_by`` holds out test rows, they are those of the training rows.

    >>> import hansa as hs
    >>> ids, x = np.arange(90), np.random.default_rng(0).normal(size=(90, 2))
    >>> bank = hs.data.arrays(x[:, :1], ids % 2, ids=ids)
    >>> shop = hs.data.arrays(np.stack([x[:, 1], x.sum(axis=1)], axis=1), None, ids=ids)
    >>> run = hs.simulate(hs.Plan(JointCorrelation(security_level="toy")), {"guest": bank, "host": shop}).raise_if_failed()
    >>> run.results["host"].values.array > 10  # its second column is the sum of the other two
    array([ True,  True])

    Args:
        align: the PSI protocol that aligns the rows, unless an earlier run did.
        scheme: the encryption scheme. ``"okamoto-uchiyama"`` is faster, but secure only against semi-honest parties.
            ``"textbook-paillier"`` uses full-length randomizers, and is much slower than ``"paillier"``.
        security_level: the security level of the parties' keys.
        deadline: the timeout for each message, in seconds.
        share_weights: whether the guest sends its row weights to the hosts, who need them for weighted correlations.
            Weights that depend on the labels reveal them. Without it, a table with weights is rejected.
    """

    uses = frozenset()
    reads_float64 = True

    align: PSI = field(default_factory=PSI)
    scheme: Literal["paillier", "textbook-paillier", "okamoto-uchiyama"] = "paillier"
    security_level: Literal["112-bit", "128-bit", "toy"] = "112-bit"
    deadline: float = 600.0
    share_weights: bool = False

    def __post_init__(self) -> None:
        coerce_fields(self)
        validation.choice("JointCorrelation.scheme", self.scheme, ("paillier", "textbook-paillier", "okamoto-uchiyama"))
        validation.choice("JointCorrelation.security_level", self.security_level, ("112-bit", "128-bit", "toy"))
        validation.positive("JointCorrelation.deadline", self.deadline)
        if self.align.output != "all":
            raise ConfigError("JointCorrelation: every party needs the intersection; remove align.output")

    @property
    def privacy_warnings(self) -> tuple[str, ...]:
        warning = (
            "the correlations are exact equations in a host's features. With few aligned rows per guest feature, or"
            " sparse features, the guest can solve them for a host's values."
        )
        return (warning,)

    def requirements(self) -> Requirements:
        return Requirements(data_options=(*ALIGNMENT_OPTIONS, "weight", "split_by"))

    def terms(self) -> Terms:
        return Terms(1, max(self.deadline, self.align.deadline), min_parties=2, common=self.align.min_intersection)

    def facts(self) -> ProtocolFacts:
        return ProtocolFacts(
            reads_float64=self.reads_float64,
            key_level=("security_level", self.security_level),
            vertical=VerticalFacts(uses_labels=False, alignment=self.align, review_ids=self.align.review_ids),
        )

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        async def guest(me: Party) -> Correlations:
            x, weights = await _read_rows(self, me)
            correlations = await run_guest(self, me, x, weights)
            await me.send(OBSERVER, Progress(0, {"columns": float(len(correlations.parties))}))
            return correlations

        async def host(me: Party) -> Inflation:
            x, weights = await _read_rows(self, me)
            return await run_host(self, me, x, weights)

        weight_messages = sent_by("guest", kinds=(RowWeights,)) if self.share_weights else {}
        return {
            "guest": Role(
                guest,
                alignment_messages.GUEST | GUEST | sent_by("host", kinds=(Withdraw,)),
                starts=True,
                owns_data=True,
                result=Correlations,
            ),
            "host": Role(
                needed(host),
                self.align.omit_unsent(alignment_messages.HOST) | HOST | weight_messages,
                starts=True,
                reports=False,
                multi_party=True,
                owns_data=True,
                peers=True,
                result=Inflation,
            ),
        }


async def _read_rows(protocol: JointCorrelation, me: Party) -> tuple[Array, Array | None]:
    """Return this party's features of the aligned rows that count, and the guest's weights of those rows.

    Raises:
        ConfigError: the guest has weights that the plan does not let it share.
    """
    aligned = await common_rows(me, protocol.align, labelled=False)
    rows, _ = aligned.divided()
    guest = me.roster["guest"][0]
    weights = normalize_weights(rows, is_guest=me.name == guest)
    if not protocol.share_weights:
        if weights is not None:
            raise ConfigError(
                "JointCorrelation: hosts need the row weights for weighted correlations; set share_weights = true if"
                " they may see them, or remove weight="
            )
        return rows.x, None

    if me.name == guest:
        weights = np.ones(len(rows)) if weights is None else weights
        await broadcast(me, me.roster["host"], RowWeights(Tensor(weights)))
    else:
        _, message = await expect(me, RowWeights, [guest], protocol.deadline)
        weights = message.values.array
        is_valid = weights.shape == (len(rows),) and np.isfinite(weights).all() and weights.min() >= 0 and weights.any()
        if not is_valid:
            raise MessageError(f"malformed row weights from '{guest}': expected {len(rows)} non-negative numbers")

    has_weight = weights > 0
    return rows.x[has_weight], weights[has_weight]


async def run_guest(protocol: JointCorrelation, me: Party, x: Array, weights: Array | None = None) -> Correlations:
    """Assemble the correlation matrix at the guest, whose features of the aligned rows are ``x``."""
    features = _standardize(me, x, weights)
    hosts = me.roster["host"]
    decrypted = await _request_products(protocol, me, features, hosts)

    # The guest's own pieces take the same form as a host's. It comes first, so it has masked no products.
    local_block = _correlate_locally(features)
    parts = {me.name: HostProducts(own=local_block, masks=[], opened=decrypted.products, key=decrypted.key)}
    for host in hosts:
        _, parts[host] = await expect(me, HostProducts, [host], protocol.deadline)

    matrix = _assemble_matrix(protocol, len(features), list(parts.values()))
    vifs = compute_vif(matrix)

    widths = [len(part.own.array) for part in parts.values()]
    _, *vifs_by_host = np.split(vifs, np.cumsum(widths)[:-1])
    for host, host_vifs in zip(hosts, vifs_by_host, strict=True):
        await me.send(host, Inflation(Tensor(host_vifs)))

    owners = [name for name, part in parts.items() for _ in part.own.array]
    return Correlations(owners, Tensor(matrix), Tensor(vifs))


async def run_host(protocol: JointCorrelation, me: Party, x: Array, weights: Array | None = None) -> Inflation:
    """Multiply each earlier party's encrypted features by this host's, then have each later host do the same."""
    features = _standardize(me, x, weights)
    (guest,) = me.roster["guest"]
    hosts = me.roster["host"]

    position = hosts.index(me.name)
    masks, n_earlier = await _multiply_for_earlier(protocol, me, features, [guest, *hosts[:position]])
    decrypted = await _request_products(protocol, me, features, hosts[position + 1 :])

    # The check is still in time: the products with this host's features stay masked until it sends the message below.
    _require_enough_rows(me, features, n_other=n_earlier + decrypted.n_features)

    local_block = _correlate_locally(features)
    await me.send(guest, HostProducts(own=local_block, masks=masks, opened=decrypted.products, key=decrypted.key))
    _, inflation = await expect(me, Inflation, [guest], protocol.deadline)
    return inflation


def _require_enough_rows(me: Party, features: Array, n_other: int) -> None:
    """Check that there are more rows than features. The other parties may pool their ``n_other``, so all count.

    Raises:
        DataError: the correlations would reveal this host's values.
    """
    n_rows, n_own = features.shape
    if n_rows <= n_other + n_own:
        others = ", ".join(f"'{name}'" for name in (*me.roster["guest"], *me.roster["host"]) if name != me.name)
        raise DataError(
            f"too few aligned rows: with {n_other} features at {others} and {n_rows} rows, the "
            f"correlations would reveal the values of '{me.name}'; use fewer features or more rows"
        )


def _correlate_locally(features: Array) -> Tensor:
    """Return the correlation matrix of a party's own standardized features."""
    return Tensor(features.T @ features / len(features))


async def _multiply_for_earlier(
    protocol: JointCorrelation, me: Party, features: Array, parties: Sequence[str]
) -> tuple[list[bytes], int]:
    """Send each party its masked products with this host's features; return the mask seeds and their feature count."""
    masks = []
    n_features = 0
    for i, party in enumerate(parties):
        _, encrypted = await expect(me, EncryptedColumns, [party], protocol.deadline)
        n_features += encrypted.columns
        mask = me.secret("mask", i)
        masks.append(mask)
        if not encrypted.columns:  # a guest with labels only
            continue

        encryption = EncryptedInnerProducts(protocol.scheme, protocol.security_level, len(features), encrypted.columns)
        products = await me.compute(
            encryption.multiply,
            encrypted.key,
            encrypted.values.array,
            encryption.encode(features),
            mask,
            me.secret("coins", i),
        )
        await me.send(party, MaskedProducts(Tensor(products)))

    return masks, n_features


async def _request_products(
    protocol: JointCorrelation, me: Party, features: Array, others: Sequence[str]
) -> _DecryptedProducts:
    """Send the encrypted features to ``others``, and decrypt the products that they return."""
    if not others:
        return _DecryptedProducts(key=[], products=[], n_features=0)

    if not features.shape[1]:  # a guest with labels only
        empty = Tensor(np.zeros(0, np.uint8))
        await broadcast(me, others, EncryptedColumns(key=[], columns=0, values=empty))
        return _DecryptedProducts(key=[], products=[empty for _ in others], n_features=0)

    rows, columns = features.shape
    encryption = EncryptedInnerProducts(protocol.scheme, protocol.security_level, rows, columns)
    secret = me.secret("key")
    key, values = await me.compute(
        encryption.encrypt_features, secret, encryption.encode(features), me.secret("columns")
    )
    await broadcast(me, others, EncryptedColumns(key, columns, Tensor(values)))

    decrypted = []
    for other in others:
        _, products = await expect(me, MaskedProducts, [other], protocol.deadline)
        masked = await me.compute(encryption.decrypt_masked, secret, products.values.array)
        decrypted.append(Tensor(masked))

    n_ciphertexts = sum(part.shape[0] for part in decrypted)
    return _DecryptedProducts(key, decrypted, encryption.count_features(key, n_ciphertexts))


def _assemble_matrix(protocol: JointCorrelation, rows: int, parts: Sequence[HostProducts]) -> Array:
    """Unmask the parties' blocks and return the full correlation matrix.

    ``parts`` holds one entry per party, the guest first. For parties i < j, party i has decrypted the masked block
    (i, j), and party j has the seed of its mask.

    Raises:
        MessageError: a host's blocks are inconsistent with the others.
    """
    widths = [len(part.own.array) for part in parts]
    ends = np.cumsum([0, *widths])
    spans = [slice(start, end) for start, end in pairwise(ends)]  # each party's rows and columns of the matrix

    matrix = np.eye(int(ends[-1]))
    for i, part in enumerate(parts):
        n_later = len(parts) - 1 - i
        if part.own.array.shape != (widths[i], widths[i]) or len(part.masks) != i or len(part.opened) != n_later:
            raise MessageError("malformed HostProducts: wrong block shape, or wrong number of masks or products")

        matrix[spans[i], spans[i]] = part.own.array
        if not widths[i]:
            continue

        encryption = EncryptedInnerProducts(protocol.scheme, protocol.security_level, rows, widths[i])
        for j, masked in enumerate(part.opened, i + 1):
            block = encryption.unmask(part.key, masked.array, parts[j].masks[i], widths[j])
            matrix[spans[i], spans[j]] = block
            matrix[spans[j], spans[i]] = block.T

    return matrix


def _standardize(me: Party, x: Array, weights: Array | None) -> Array:
    """Standardize a party's features to mean 0 and standard deviation 1, times the roots of the row weights.

    Raises:
        DataError: the features are not a numeric table, or one is constant.
    """
    if x.ndim != 2 or x.dtype.kind not in "biuf":
        raise DataError(f"'{me.name}' needs a table of numbers, not {x.dtype} of shape {x.shape}")

    x = x.astype(np.float64)
    constant = np.flatnonzero((x == x[:1]).all(axis=0))
    if len(constant):
        raise DataError(f"column {constant[0]} of '{me.name}' is constant on the aligned rows; remove it")

    center, scale = compute_moments(x, weights)
    features: Array = (x - center) / scale
    if weights is None:
        return features
    return features * np.sqrt(weights / weights.mean())[:, None]


def compute_vif(correlations: Array) -> Array:
    """Return each feature's VIF, the diagonal of the inverse correlation matrix; see :class:`Inflation`.

    >>> compute_vif(np.array([[1.0, 0.6], [0.6, 1.0]])).round(4).tolist()
    [1.5625, 1.5625]
    >>> compute_vif(np.array([[1.0, 1.0, 0.0], [1.0, 1.0, 0.0], [0.0, 0.0, 1.0]])).tolist()
    [inf, inf, 1.0]
    """
    eigenvalues, eigenvectors = np.linalg.eigh(correlations)
    is_null = eigenvalues < _MIN_EIGENVALUE
    vifs: Array = (eigenvectors[:, ~is_null] ** 2 / eigenvalues[~is_null]).sum(axis=1)

    # A feature with a component in the null space is a linear combination of others.
    is_collinear = (eigenvectors[:, is_null] ** 2).sum(axis=1) > _MIN_EIGENVALUE
    vifs[is_collinear] = np.inf
    return vifs
