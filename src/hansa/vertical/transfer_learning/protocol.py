"""Secure federated transfer learning (FTL): a host without labels learns to predict them from a small overlap.

Each party maps its own features to a hidden representation u = tanh(x W). The guest, who holds the labels y in {-1, 1},
computes the *translator* Phi = mean(y u_guest) over its rows, and a host's row has the score p = Phi . u_host. Both
networks are trained to minimize, over the overlapping rows,

    mean(log 2 - y p / 2 + p^2 / 8) + alignment / 2 * mean(|u_guest - u_host|^2)

The first term is the second-order Taylor approximation of the logistic loss. Each party's gradient is therefore linear
in statistics that the other party can send encrypted. In each step, each party sends its statistics under its own key,
receives the other's masked gradient under that key, and returns it decrypted; see
:mod:`hansa.vertical.transfer_learning.he_matmul`. The statistics and the gradients are derived in
:mod:`hansa.vertical.transfer_learning.gradients`.

The paper trains on the labels alone. With ``label_share`` below 1, y is blended with the prediction of a ridge
regression on the guest's rows, because the labels of a small overlap have high sampling variance.

Reference: Liu, Kang, Xing, Chen and Yang, "A Secure Federated Transfer Learning Framework", arXiv 1812.03337, 2018.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal, final

import numpy as np
from msgspec.structs import replace

from hansa.config import validation
from hansa.config.aliases import accepts_former_spellings
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import ALIGNMENT_OPTIONS, Requirements
from hansa.core.learner import Learner, LocalWork
from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.privacy.claim import DPClaim
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.protocol import OBSERVER, Aggregation, Numbered, Progress, Protocol, Role, sent_by
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import Terms
from hansa.errors import ConfigError, DataError, MessageError, NonFinite
from hansa.learners.evaluation.metric_checks import note_withheld
from hansa.learners.numpy import optimizer_step
from hansa.learners.optimizers import Adam, Optimizer, learning_rate
from hansa.vertical.engine import checkpoint
from hansa.vertical.engine.aligned_labels import derive_noise_key, require_unstratified
from hansa.vertical.engine.aligned_rows import Aligned
from hansa.vertical.engine.checkpoint import finalize_part, resume_checkpoint, save_checkpoint
from hansa.vertical.engine.label_dp import list_label_claims
from hansa.vertical.engine.metrics import check_guest_metrics, compute_metrics
from hansa.vertical.engine.randomized_response import randomize_labels
from hansa.vertical.engine.receive import expect, needed
from hansa.vertical.engine.row_weights import compute_moments
from hansa.vertical.engine.split import check_split
from hansa.vertical.linear.he_gradients import derive_public_key
from hansa.vertical.psi import common_rows as alignment_messages
from hansa.vertical.psi.common_rows import common_rows
from hansa.vertical.psi.protocol import PSI
from hansa.vertical.transfer_learning.gradients import (
    GradientTerms,
    compute_guest_terms,
    compute_host_terms,
    compute_translator,
)
from hansa.vertical.transfer_learning.he_matmul import EncryptedMatmul
from hansa.vertical.transfer_learning.part import TransferPart

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest parties. In each step, each party sees the gradient of its own network, which consists of sums over"
    " the aligned rows. There must be more such rows than gradient coordinates, or one step would reveal the labels to"
    " the host. Many steps give many equations, from which a party may recover some of the other's representations, and"
    " the host some labels; ``label_epsilon`` bounds what the host learns about each label. After the last step the"
    " host receives the translator, an average over the guest's rows, and the guest receives the host's scores for the"
    " test rows. There is no third party. Under either scheme, a malicious party can use the other as a decryption"
    " oracle for everything that the other encrypted, including labels."
)


class EncryptedRepresentations(Numbered, frozen=True):
    """The statistics that the receiver needs for its gradient, encrypted under the sender's key.

    Args:
        key: the sender's serialized public key.
        values: the ciphertexts.
    """

    tag = "hansa.transfer.representations/1"
    discloses = "nothing: a public key, and ciphertexts that only the sender can decrypt"

    key: list[bytes]
    values: Tensor


class HiddenSums(Numbered, frozen=True):
    """A party's gradient, masked and encrypted under the receiver's key."""

    tag = "hansa.transfer.hidden-sums/1"
    discloses = "a party's number of features; the gradient is masked"

    values: Tensor


class DecryptedSums(Numbered, frozen=True):
    """The receiver's gradient, decrypted but still masked."""

    tag = "hansa.transfer.decrypted-sums/1"
    discloses = "the gradient of the receiver's own network, to the receiver"

    values: Tensor


class Translator(Message, frozen=True):
    """The translator Phi, which maps the host's representations to scores."""

    tag = "hansa.transfer.translator/1"
    discloses = "the label-weighted mean of the guest's representations, to the host"

    values: Tensor


class HostScores(Message, frozen=True):
    """The host's predictions for the test rows."""

    tag = "hansa.transfer.scores/1"
    discloses = "a score of the host's model for each test row, to the guest"

    values: Tensor


@final
@accepts_former_spellings
@dataclass(frozen=True, kw_only=True)
class TransferLearning(Protocol):
    """Federated transfer learning (Liu et al., 2018): a host learns to predict the guest's labels for rows that the guest
    does not have.

    *Guarantees*: up to rounding, training equals centralized training of the same networks on both tables.

    >>> import hansa as hs
    >>> x = np.random.default_rng(0).normal(size=(300, 4))
    >>> y = (x.sum(axis=1) > 0).astype(int)
    >>> bank = hs.data.arrays(x[:260, :2], y[:260], ids=np.arange(260))
    >>> shop = hs.data.arrays(x[200:, 2:], None, ids=np.arange(200, 300))
    >>> run = hs.simulate(hs.Plan(TransferLearning(epochs=10, width=2, security_level="toy")), {"guest": bank, "host": shop}).raise_if_failed()
    >>> probs = run.results["host"].predict(x[260:, 2:])
    >>> bool(np.mean((probs > np.median(probs)) == y[260:]) > 0.6)
    True

    Args:
        epochs: the number of full-batch steps on the aligned rows.
        width: the dimension of the hidden representation.
        alignment_loss_weight: the weight of the alignment loss, the squared distance between a row's two representations.
        l2: the coefficient of the penalty ``w**2 / 2`` on the weights of the standardized features.
        label_share: the weight of the true label in the host's training target, in [0, 1]. The remainder is the
            prediction of a ridge regression on the guest's features. A low value is more reliable when the overlap is
            small and the guest has many more rows, but the host then learns little beyond what the guest's features
            predict.
        optimizer: the optimizer that each party applies to its own weights.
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

    epochs: int = 40
    width: int = 4
    alignment_loss_weight: float = 0.01
    l2: float = 0.05
    label_share: float = 1.0
    optimizer: Optimizer = field(default_factory=lambda: Adam(0.05))
    label_epsilon: float | None = None
    test: float = 0.2
    align: PSI = field(default_factory=PSI)
    scheme: Literal["paillier", "textbook-paillier", "okamoto-uchiyama"] = "paillier"
    security_level: Literal["112-bit", "128-bit", "toy"] = "112-bit"
    deadline: float = 600.0

    def __post_init__(self) -> None:
        coerce_fields(self)
        check_split("TransferLearning", self.align.split, test=self.test, label_epsilon=self.label_epsilon)
        for setting in ("epochs", "width"):
            validation.count(f"TransferLearning.{setting}", getattr(self, setting))

        for setting in ("alignment_loss_weight", "l2"):
            validation.not_negative(f"TransferLearning.{setting}", getattr(self, setting))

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
        labels = "the host can infer labels from its gradients, above all in a small overlap; set label_epsilon."
        return () if self.label_epsilon else (labels,)

    def requirements(self) -> Requirements:
        data_options = [*ALIGNMENT_OPTIONS, "split_by"]
        return Requirements(data_options=data_options)

    def terms(self) -> Terms:
        return Terms(self.epochs, max(self.deadline, self.align.deadline), common=self.align.min_intersection)

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        async def program(me: Party) -> TransferPart:
            return await _train(self, me)

        step_messages = (EncryptedRepresentations, HiddenSums, DecryptedSums)
        return {
            "guest": Role(
                program,
                checkpoint.GUEST | alignment_messages.GUEST | sent_by("host", kinds=(*step_messages, HostScores)),
                starts=True,
                owns_data=True,
                saves=TransferPart,
                result=TransferPart,
            ),
            "host": Role(
                needed(program),
                checkpoint.HOST | alignment_messages.HOST | sent_by("guest", kinds=(*step_messages, Translator)),
                starts=True,
                multi_party=True,
                owns_data=True,
                saves=TransferPart,
                result=TransferPart,
            ),
        }


async def _train(protocol: TransferLearning, me: Party) -> TransferPart:
    """Run the program of the guest or of the host."""
    (guest,) = me.roster["guest"]
    hosts = me.roster["host"]
    if len(hosts) != 1:
        raise ConfigError(f"TransferLearning needs exactly one host, but the run has {len(hosts)}")

    part = await resume_checkpoint(me, TransferPart, protocol.deadline)
    rows = await common_rows(me, protocol.align, None if part is None else part.alignment, test=protocol.test)
    train, test = rows.divided(protocol.test)
    if part is None:
        part = await _init_part(protocol, me, train)

    peer = hosts[0] if me.name == guest else guest
    exchange = _GradientExchange(protocol, me, peer, train, test)
    for step in range(part.epoch + 1, protocol.epochs + 1):
        previous = part
        gradient = await exchange.gradient(part, step)
        part = apply_step(protocol, part, gradient, step)

        metrics: dict[str, float] = {}
        if step == protocol.epochs:
            part, metrics = await exchange.finish(part)
        if part.labels is not None:  # the guest
            await me.send(OBSERVER, note_withheld(Progress(step, metrics)))
        part = await save_checkpoint(me, part, previous)

    return await finalize_part(me, part, protocol.deadline)


async def _init_part(protocol: TransferLearning, me: Party, train: Aligned) -> TransferPart:
    """Initialize a party's network.

    Raises:
        DataError: the party's table is unsuitable, or there are too few aligned rows.
    """
    x = train.own.x  # the party's whole table, not only the aligned rows
    if x.ndim != 2:
        raise DataError(f"transfer learning needs tabular features, got rows of shape {x.shape[1:]}")
    if train.own.weights is not None:
        raise DataError(
            "transfer learning does not support sample weights, which both parties would need; remove weight="
        )

    require_enough_rows(me.name, protocol.width * (x.shape[1] + 1), len(train))

    if protocol.label_epsilon is not None:
        require_unstratified(train)

    labels = await _prepare_labels(protocol, me, train.own.y) if train.labelled else None
    _, test = Aligned(train.alignment, train.own).divided(protocol.test)
    center, scale = compute_moments(np.delete(x, test.rows, axis=0))
    weights = init_weights(x.shape[1], protocol.width, me.rng("network"))
    slots = [Tensor(slot) for slot in optimizer_step.start(protocol.optimizer, weights.reshape(1, -1))]

    return TransferPart(
        epoch=0,
        weights=Tensor(weights),
        slots=slots,
        center=Tensor(center),
        scale=Tensor(scale),
        alignment=train.alignment,
        labels=labels,
    )


async def _prepare_labels(protocol: TransferLearning, me: Party, y: Array) -> Tensor:
    """Return the guest's labels as -1 or 1, after randomized response if the protocol asks for it.

    Raises:
        DataError: the labels are not binary.
    """
    is_binary = y.ndim == 1 and y.dtype.kind in "iu" and np.isin(y, (0, 1)).all()
    if is_binary and protocol.label_epsilon is not None:
        noise_key = await derive_noise_key(me, y)
        y = await me.compute(randomize_labels, y, protocol.label_epsilon, noise_key)

    if not is_binary or y.min() == y.max():  # checked after randomization, since the host sees the run fail
        raise DataError("transfer learning needs binary labels, with both 0 and 1 present")
    return Tensor(2.0 * y - 1.0)


def require_enough_rows(party: str, coordinates: int, rows: int) -> None:
    """Check that a gradient has fewer coordinates than rows, so that it cannot be solved for individual rows.

    Raises:
        DataError: it has at least as many.
    """
    if coordinates >= rows:
        raise DataError(
            f"the gradient of '{party}' has {coordinates} coordinates, but there are only {rows} aligned training rows, so it "
            "would reveal individual rows; enlarge the overlap, use fewer features, or lower TransferLearning.width"
        )


def init_weights(columns: int, width: int, rng: Key) -> Array:
    """Return random initial weights, shape (columns + 1, width), including the bias."""
    return rng.generator().normal(size=(columns + 1, width)) / np.sqrt(columns + 1)


@dataclass(frozen=True)
class _GradientExchange:
    """One party's side of the encrypted training steps with the other party, its ``peer``."""

    protocol: TransferLearning
    me: Party
    peer: str
    train: Aligned
    test: Aligned

    async def gradient(self, part: TransferPart, step: int) -> Array:
        """Return the gradient of the joint loss with respect to this party's weights."""
        me = self.me
        protocol = self.protocol
        secret = me.secret("key")
        is_guest = part.labels is not None
        terms = self._compute_guest_terms(part) if is_guest else compute_host_terms(part, self.train.x)
        matmul = EncryptedMatmul(protocol.scheme, protocol.security_level, len(terms.statistics), protocol.width)

        # Each party sends its statistics under its own key.
        key = await me.compute(derive_public_key, secret, protocol.scheme, protocol.security_level)
        values = await me.compute(matmul.encrypt, secret, terms.statistics, me.secret("representations", step))
        await me.send(self.peer, EncryptedRepresentations(step, key, Tensor(values)))
        peer_statistics = await self._receive(EncryptedRepresentations, step)

        # Each computes its own gradient under the peer's key, and masks it.
        mask = me.secret("mask", step)
        coins = me.secret("sums", step)
        masked = await me.compute(
            matmul.multiply, peer_statistics.key, peer_statistics.values.array, terms.factors, mask, coins
        )
        await me.send(self.peer, HiddenSums(step, Tensor(masked)))
        request = await self._receive(HiddenSums, step)

        # Each decrypts the peer's masked gradient. The peer may have skipped its own check of that gradient's size.
        require_enough_rows(self.peer, len(request.values.array), len(self.train))
        decrypted = await me.compute(matmul.decrypt_masked, secret, key, request.values.array)
        await me.send(self.peer, DecryptedSums(step, Tensor(decrypted)))
        response = await self._receive(DecryptedSums, step)

        cross_term = matmul.unmask(peer_statistics.key, response.values.array, mask, len(self.train)).T
        if cross_term.shape != terms.local_term.shape:
            raise MessageError(
                f"gradient size mismatch: expected {terms.local_term.size} values from '{self.peer}', got {cross_term.size}"
            )

        return cross_term + terms.local_term

    async def _receive(self, kind: Any, step: int) -> Any:
        """Return the peer's message of this class and step."""
        _, message = await expect(self.me, kind, [self.peer], self.protocol.deadline, step, exact=True)
        return message

    def _compute_guest_terms(self, part: TransferPart) -> GradientTerms:
        """Return the guest's terms, which depend on all its labelled rows through the translator."""
        x, y, indices = self._select_labelled(part)
        common = np.searchsorted(indices, self.train.rows)  # the aligned rows' positions in ``x``
        targets = blend_targets(self.protocol, part.columns(x), y, common)
        return compute_guest_terms(part, x, y, common, targets, self.protocol.alignment_loss_weight)

    def _select_labelled(self, part: TransferPart) -> tuple[Array, Array, Array]:
        """Return the features, labels and indices of all the guest's rows except the test rows."""
        indices = np.setdiff1d(np.arange(len(self.train.own)), self.test.rows)
        assert part.labels is not None
        return self.train.own.x[indices], part.labels.array[indices], indices

    async def finish(self, part: TransferPart) -> tuple[TransferPart, dict[str, float]]:
        """Exchange the translator and test scores. Return the final part and, at the guest, the host model's metrics."""
        metrics: dict[str, float] = {}
        if part.labels is None:
            part = await self._finish_at_host(part)
        else:
            part, metrics = await self._finish_at_guest(part, part.labels.array)

        dataset = self.me.data.dataset
        if dataset is not None and dataset.has_table and dataset.raw.kept is not None:
            part = replace(part, positions=Tensor(dataset.raw.kept))

        return replace(part, scores=Tensor(part.predict(self.train.own.x))), metrics

    async def _finish_at_host(self, part: TransferPart) -> TransferPart:
        """Receive the translator, and send the scores of the test rows."""
        _, message = await expect(self.me, Translator, [self.peer], self.protocol.deadline)
        if message.values.shape != (self.protocol.width,):
            raise MessageError(
                f"translator shape mismatch: expected ({self.protocol.width},), got {message.values.shape}"
            )

        part = replace(part, translator=message.values)
        await self.me.send(self.peer, HostScores(Tensor(part.predict(self.test.x))))
        return part

    async def _finish_at_guest(self, part: TransferPart, labels: Array) -> tuple[TransferPart, dict[str, float]]:
        """Send the translator, and evaluate the host's scores of the test rows."""
        x, y, _ = self._select_labelled(part)
        translator = Tensor(compute_translator(part.represent(x), y))
        await self.me.send(self.peer, Translator(translator))

        _, response = await expect(self.me, HostScores, [self.peer], self.protocol.deadline)
        if response.values.shape != (len(self.test),) or not np.isfinite(response.values.array).all():
            raise MessageError(f"malformed scores from '{self.peer}': expected one finite score per test row")

        # Every node can fetch the metrics, so they use the labels after any randomized response.
        test_labels = (labels[self.test.rows] > 0).astype(np.int64)
        metrics = compute_metrics("classes", test_labels, response.values.array)
        metrics = check_guest_metrics(self.me, metrics, self.test.rows, test_labels)
        return replace(part, translator=translator), metrics


def blend_targets(protocol: TransferLearning, columns: Array, y: Array, common: Array) -> Array:
    """Return the host's training targets for the aligned rows, in [-1, 1]: labels blended with ridge predictions.

    >>> columns = np.array([[-1.0, 1.0], [1.0, 1.0], [-1.0, 1.0], [1.0, 1.0]])
    >>> y, protocol = np.array([-1.0, 1.0, -1.0, -1.0]), TransferLearning(label_share=0.5, l2=0.0)
    >>> blend_targets(protocol, columns, y, np.array([2, 3])).round(6).tolist()
    [-1.0, -0.5]

    Args:
        protocol: supplies ``label_share`` and the ridge penalty ``l2``.
        columns: the guest's standardized features with a final bias column, shape (n, features + 1).
        y: the labels of all rows, -1 or 1.
        common: the indices of the aligned rows.
    """
    share = protocol.label_share
    if share == 1:
        return y[common]

    n_features = columns.shape[1] - 1
    penalty = np.diag(np.append(np.full(n_features, protocol.l2 * len(y)), 0.0))  # the bias has none
    weights = np.linalg.lstsq(columns.T @ columns + penalty, columns.T @ y, rcond=None)[0]
    predictions = np.clip(columns[common] @ weights, -1.0, 1.0)
    return share * y[common] + (1 - share) * predictions


def apply_step(protocol: TransferLearning, part: TransferPart, gradient: Array, step: int) -> TransferPart:
    """Apply one optimizer step and return the updated part.

    Raises:
        NonFinite: training diverged.
    """
    weights = part.weights.array.copy()
    slots = [slot.array.copy() for slot in part.slots]
    gradient = gradient.copy()
    gradient[:-1] += protocol.l2 * weights[:-1]  # the last row is the bias, which has no penalty

    # The optimizer updates the slots in place, and the weights through their flat view.
    rate = learning_rate(protocol.optimizer, LocalWork(round=step), step - 1, step - 1)
    flat = weights.reshape(1, -1)
    optimizer_step.step(protocol.optimizer, flat, gradient.reshape(1, -1), tuple(slots), rate, step - 1)
    if not np.isfinite(weights).all():
        raise NonFinite(
            "training diverged: the network's weights contain NaN or infinity", remedy="lower the learning rate"
        )

    return replace(part, epoch=step, weights=Tensor(weights), slots=[Tensor(slot) for slot in slots])
