"""The programs of the guest and the host; :mod:`hansa.vertical.transfer_learning.protocol` numbers their steps."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import cached_property
from hashlib import blake2b
from typing import Final, Protocol, TypeVar

import numpy as np
from msgspec.structs import replace

from hansa.core.assessment import Assessment
from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.patterns.progress import add_notes, attach_assessments
from hansa.core.protocol import OBSERVER, Progress
from hansa.core.round_notes import RoundNote
from hansa.core.tensor import Array, Tensor, softmax
from hansa.crypto.he.additive import Level
from hansa.crypto.he.schemes import Scheme
from hansa.errors import ConfigError, DataError, MessageError
from hansa.learners.evaluation.metric_checks import note_withheld
from hansa.vertical.engine.aligned_labels import derive_noise_key, require_unstratified
from hansa.vertical.engine.aligned_rows import Aligned
from hansa.vertical.engine.assessment import assess_at_guest
from hansa.vertical.engine.checkpoint import finalize_part, resume_checkpoint, save_checkpoint
from hansa.vertical.engine.metrics import check_guest_metrics, compute_metrics
from hansa.vertical.engine.randomized_response import randomize_labels
from hansa.vertical.engine.receive import expect
from hansa.vertical.engine.row_weights import compute_moments
from hansa.vertical.engine.training_schema import TrainedOn
from hansa.vertical.linear.he_gradients import derive_public_key
from hansa.vertical.linear.target_noise import draw_target_noise
from hansa.vertical.psi.common_rows import common_rows
from hansa.vertical.psi.protocol import PSI
from hansa.vertical.transfer_learning import estimator
from hansa.vertical.transfer_learning.estimator import ROWS_PER_DIRECTION, add_intercept
from hansa.vertical.transfer_learning.he_matmul import EncryptedMatmul
from hansa.vertical.transfer_learning.messages import (
    DecryptedSums,
    EncryptedRepresentations,
    GuestOutline,
    HiddenSums,
    HostOutline,
    HostScores,
    SharedColumns,
    SharedModel,
)
from hansa.vertical.transfer_learning.part import TableSchema, TransferPart

M = TypeVar("M", bound=Message)

# The round numbers that tell the two encrypted products apart.
_COMPARISON: Final = 1
_STATISTICS: Final = 2

_COMPARED_ROWS: Final = 100
_MIN_CORRELATION: Final = 0.8
"""Two features of one name are shared if they have this correlation over the first aligned training rows."""
_MIN_VARYING_ROWS: Final = 10
"""A feature that marks fewer rows is never shared, because its name and its weight would describe single people."""

# The value of the intercept's column. Its penalty keeps the guest's class frequencies, unless the host has its own.
_INTERCEPT_SCALE: Final = 2.0
_FREE_INTERCEPT_SCALE: Final = 20.0


class Settings(Protocol):
    """What the programs read of :class:`~hansa.vertical.TransferLearning`."""

    @property
    def label_share(self) -> float: ...
    @property
    def label_epsilon(self) -> float | None: ...
    @property
    def test(self) -> float: ...
    @property
    def align(self) -> PSI: ...
    @property
    def scheme(self) -> Scheme: ...
    @property
    def security_level(self) -> Level: ...
    @property
    def deadline(self) -> float: ...
    def scale_penalty(self, penalty: float) -> float: ...


async def run_party(protocol: Settings, me: Party) -> TransferPart:
    """Run the program of the guest or of the host."""
    (guest,) = me.roster["guest"]
    hosts = me.roster["host"]
    if len(hosts) != 1:
        raise ConfigError(f"TransferLearning needs exactly one host, but the run has {len(hosts)}")

    part = await resume_checkpoint(me, TransferPart, protocol.deadline)
    if part is not None:
        return await finalize_part(me, part, protocol.deadline)

    rows = await common_rows(me, protocol.align, None, test=protocol.test, allows_host_labels=True)
    train, test = rows.divided(protocol.test)
    _check_table(me, train)
    if protocol.label_epsilon is not None:
        require_unstratified(train)

    if me.name == guest:
        part = await _Guest(protocol, me, hosts[0], train, test).run()
    else:
        part = await _Host(protocol, me, guest, train, test).run()

    part = await save_checkpoint(me, part)
    return await finalize_part(me, part, protocol.deadline)


def _check_table(me: Party, train: Aligned) -> None:
    """Check that a party's table is suitable, and that the overlap is large enough.

    Raises:
        DataError: it is not.
    """
    table = train.own
    if table.x.ndim != 2:
        raise DataError(f"transfer learning needs tabular features, got rows of shape {table.x.shape[1:]}")
    if table.weights is not None:
        raise DataError(
            "transfer learning does not support sample weights, which both parties would need; remove weight="
        )
    if table.labelled and not me.data.classes:
        raise DataError(f"transfer learning needs two or more classes, but the targets of '{me.name}' are real numbers")
    if len(train) < ROWS_PER_DIRECTION:
        raise DataError(
            f"there are only {len(train)} aligned training rows, so a sum over them would reveal their labels; "
            f"transfer learning needs at least {ROWS_PER_DIRECTION}"
        )


def _standardize(x: Array) -> Array:
    center, scale = compute_moments(x)
    standardized: Array = (x - center) / scale
    return standardized


@dataclass(frozen=True)
class _Side:
    """A party's table, and what the guest and the host do alike."""

    protocol: Settings
    me: Party
    peer: str
    train: Aligned
    test: Aligned

    @cached_property
    def fitted_rows(self) -> Array:
        """The indices of all of this party's rows, in the overlap or not, except for the test rows."""
        return np.setdiff1d(np.arange(len(self.train.own)), self.test.rows)

    @cached_property
    def moments(self) -> tuple[Array, Array]:
        """Each feature's mean and standard deviation over :attr:`fitted_rows`."""
        return compute_moments(self.train.own.x[self.fitted_rows])

    @cached_property
    def x(self) -> Array:
        """The standardized features of all of this party's rows."""
        center, scale = self.moments
        standardized: Array = (self.train.own.x - center) / scale
        return standardized

    def list_shareable(self) -> dict[bytes, int]:
        """Return the index of each feature that this party could share, by the digest of its name."""
        compared = self.x[self.train.rows[:_COMPARED_ROWS]]
        fitted = self.x[self.fitted_rows]
        varying_rows = np.count_nonzero(fitted != np.median(fitted, axis=0), axis=0)
        is_shareable = (np.ptp(compared, axis=0) > 0) & (varying_rows >= _MIN_VARYING_ROWS)

        indices = {}
        for index, name in enumerate(TrainedOn.of(self.me).names):
            if is_shareable[index]:
                indices[blake2b(name.encode(), digest_size=16, person=b"hansa.transfer").digest()] = index
        return indices

    def select_compared(self, features: list[int]) -> Array:
        """Return the standardized values of some features in the rows on which the parties compare them."""
        return _standardize(self.x[self.train.rows[:_COMPARED_ROWS]][:, features])

    def count_directions(self, host_features: int) -> int:
        """Return the number of columns of the host's design for which it learns sums over the aligned rows."""
        return min(host_features + 1, len(self.train) // ROWS_PER_DIRECTION)

    def make_matmul(self, rows: int, width: int) -> EncryptedMatmul:
        """Return the arithmetic for a matrix of the guest with this shape."""
        return EncryptedMatmul(self.protocol.scheme, self.protocol.security_level, rows, width)

    async def receive(self, kind: type[M], round: int | None = None) -> M:
        """Return the peer's message of this class and round."""
        _, message = await expect(self.me, kind, [self.peer], self.protocol.deadline, round, exact=True)
        return message

    def make_part(self, weights: Array, classes: list[str]) -> TransferPart:
        """Return this party's result, with the scores of all its rows."""
        center, scale = self.moments
        dataset = self.me.data.dataset
        kept = dataset.raw.kept if dataset is not None and dataset.has_table else None

        part = TransferPart(
            epoch=1,
            weights=Tensor(weights),
            slots=[TableSchema.of(self.me, self.train, classes).to_tensor()],
            center=Tensor(center),
            scale=Tensor(scale),
            alignment=self.train.alignment,
            translator=Tensor(np.array([-1.0, 1.0])) if len(classes) == 2 else None,
            positions=None if kept is None else Tensor(kept),
        )
        return replace(part, scores=Tensor(part.predict(self.train.own.x)))


class _Guest(_Side):
    """The guest's program."""

    @cached_property
    def aligned_positions(self) -> Array:
        """The position of each aligned training row in :attr:`fitted_rows`."""
        return np.searchsorted(self.fitted_rows, self.train.rows)

    async def run(self) -> TransferPart:
        """Teach the host, and return the teacher."""
        me = self.me
        protocol = self.protocol
        classes = ["0", "1"] if me.data.classes == ("0",) else list(me.data.classes)

        # From here on, only the randomized labels are used, so all that the host receives is a function of them.
        labels = await self._randomize_labels(max(len(classes), 2))
        if (
            len(classes) < 2 or labels.min() == labels.max()
        ):  # checked after randomization, since the host sees the run fail
            raise DataError(f"transfer learning needs two or more classes, but the labels of '{me.name}' are all equal")

        host = await self.receive(HostOutline)
        candidates, shared = await self._find_shared(host, classes)

        directions = self.count_directions(max(host.features, 0))
        targets, dispersion = await self._make_targets(labels, len(classes), directions)
        await me.send(self.peer, await self._fit_shared_model(shared, targets, dispersion))
        teacher = await self._fit(self.x, targets, estimator.TEACHER_PENALTY)

        # The first class is left out, because each row sums to 1.
        taught = softmax(add_intercept(self.x[self.train.rows]) @ teacher)[:, 1:]
        if not host.has_labels:
            aligned_targets = targets[self.aligned_positions, 1:]
            blended = protocol.label_share * aligned_targets + (1 - protocol.label_share) * taught
            taught = np.concatenate([taught, blended], axis=1)
        await self._serve_product(_STATISTICS, taught, sums_per_column=directions)

        note = f"{len(shared)} of the {candidates} features of the same name agree on the overlap, and are shared"
        notes = [note] if candidates else []
        if host.has_labels and protocol.label_share < 1:
            notes.append("label_share has no effect, because the host has its own labels")
        metrics, assessments = await self._evaluate(labels, len(classes))
        progress = note_withheld(add_notes(Progress(1, metrics), [RoundNote("", text) for text in notes]))
        await me.send(OBSERVER, attach_assessments(progress, assessments))

        stored_labels = 2.0 * labels - 1.0 if len(classes) == 2 else labels
        return replace(self.make_part(teacher, classes), labels=Tensor(stored_labels))

    async def _find_shared(self, host: HostOutline, classes: list[str]) -> tuple[int, list[int]]:
        """Return the number of features that both parties name alike, and the indices of those that also agree."""
        shareable = self.list_shareable()
        host_names = set(host.names)
        limit = len(self.fitted_rows) // ROWS_PER_DIRECTION  # each shared weight is an equation in the labels
        names = [name for name in shareable if name in host_names][:limit]
        await self.me.send(self.peer, GuestOutline(classes, names))
        if not names:
            return 0, []

        candidates = [shareable[name] for name in names]
        await self._serve_product(_COMPARISON, self.select_compared(candidates), sums_per_column=1)

        verdicts = (await self.receive(SharedColumns)).is_shared
        if len(verdicts) != len(names):
            raise MessageError(f"'{self.peer}' has compared {len(verdicts)} features, not {len(names)}")
        return len(names), [index for index, is_shared in zip(candidates, verdicts, strict=True) if is_shared]

    async def _randomize_labels(self, classes: int) -> Array:
        """Return the labels of all rows, after randomized response if the plan asks for it."""
        labels = self.train.own.y
        if self.protocol.label_epsilon is None:
            return labels

        key = await derive_noise_key(self.me, labels)
        return await self.me.compute(randomize_labels, labels, self.protocol.label_epsilon, key, classes)

    async def _make_targets(self, labels: Array, classes: int, directions: int) -> tuple[Array, float]:
        """Return the unbiased targets of :attr:`fitted_rows`, shape (rows, classes), and the aligned ones' dispersion."""
        targets = estimator.debias_labels(labels[self.fitted_rows], classes, self.protocol.label_epsilon)
        later_classes = await draw_target_noise(self.me, targets[:, 1:], len(self.train), directions)

        # Only the aligned rows need noise, because the host cannot form equations in rows whose features it lacks.
        noise = np.column_stack([-later_classes.sum(axis=1), later_classes])[self.aligned_positions]
        noise -= noise.mean(axis=0)
        targets = estimator.make_frequencies_positive(targets)
        dispersion = estimator.measure_dispersion(targets, float(noise.var(axis=0).sum()))

        targets[self.aligned_positions] += noise
        return targets, dispersion

    async def _fit(self, x: Array, targets: Array, penalty: float) -> Array:
        """Return the weights of a regression on some features of all training rows."""
        dispersion = estimator.measure_dispersion(targets)
        penalty = self.protocol.scale_penalty(penalty)
        return await self.me.compute(estimator.fit_guest_model, x[self.fitted_rows], targets, penalty, dispersion)

    async def _fit_shared_model(self, shared: list[int], targets: Array, dispersion: float) -> SharedModel:
        """Fit the shared features on all training rows."""
        x = self.x[:, shared]
        weights = await self._fit(x, targets, estimator.SHARED_PENALTY)

        # The aligned rows are the same people at both parties, so their moments convert between the parties' units.
        center, scale = compute_moments(x[self.train.rows])
        converted = np.vstack([weights[:-1] * scale[:, None], weights[-1] + center @ weights[:-1]])
        return SharedModel(Tensor(converted), dispersion)

    async def _serve_product(self, round: int, matrix: Array, *, sums_per_column: int) -> None:
        """Let the host learn some weighted sums of each column of a matrix, which has a row for each aligned row."""
        me = self.me
        secret = me.secret("key")
        matmul = self.make_matmul(*matrix.shape)

        key = await me.compute(derive_public_key, secret, self.protocol.scheme, self.protocol.security_level)
        values = await me.compute(matmul.encrypt, secret, matrix, me.secret("representations", round))
        await me.send(self.peer, EncryptedRepresentations(round, key, Tensor(values)))

        # More sums than agreed could be solved for single rows.
        sums = (await self.receive(HiddenSums, round)).values.array
        expected = matmul.width * sums_per_column
        if sums.shape[:1] != (expected,):
            raise MessageError(f"'{self.peer}' must ask for {expected} sums, but sent an array of shape {sums.shape}")

        decrypted = await me.compute(matmul.decrypt_masked, secret, key, sums)
        await me.send(self.peer, DecryptedSums(round, Tensor(decrypted)))

    async def _evaluate(self, labels: Array, classes: int) -> tuple[dict[str, float], list[Assessment]]:
        """Return the results of the host's scores. Every node can fetch them, so they use the randomized labels."""
        scores = (await self.receive(HostScores)).values.array
        shape = (len(self.test),) if classes == 2 else (len(self.test), classes)
        if scores.shape != shape or not np.isfinite(scores).all():
            raise MessageError(f"malformed scores from '{self.peer}': expected finite scores of shape {shape}")

        test_labels = labels[self.test.rows]
        metrics = compute_metrics("classes", test_labels, scores)
        rows = self.test.rows
        assessments = assess_at_guest(self.me, "classes", rows, test_labels, scores, self.protocol.label_epsilon)
        return check_guest_metrics(self.me, metrics, rows, test_labels), assessments


class _Host(_Side):
    """The host's program."""

    async def run(self) -> TransferPart:
        """Fit the host's model, and return it."""
        me = self.me
        has_labels = self.train.labelled
        features = self.x.shape[1]

        shareable = self.list_shareable()
        await me.send(self.peer, HostOutline(features, has_labels, sorted(shareable)))
        guest = await self.receive(GuestOutline)
        classes = len(guest.classes)
        if classes < 2 or not set(guest.names) <= set(shareable):
            raise MessageError(f"'{self.peer}' names fewer than two classes, or a feature that '{me.name}' did not")

        own_targets = self._encode_labels(guest.classes) if has_labels else None
        shared = await self._find_shared([shareable[name] for name in guest.names])
        weights, dispersion = await self._receive_shared_model(shared, classes)

        intercept_scale = _FREE_INTERCEPT_SCALE if has_labels else _INTERCEPT_SCALE
        basis = await me.compute(estimator.find_directions, self.x[self.fitted_rows], shared, intercept_scale)
        leading = basis[:, : self.count_directions(features)]
        columns = add_intercept(self.x[self.train.rows])
        design = columns @ leading
        statistics = await self._request_statistics(design, classes, count=1 if has_labels else 2)

        penalty = self.protocol.scale_penalty(estimator.IMITATION_PENALTY)
        imitation = await me.compute(estimator.fit_ridge, design, statistics[0], penalty, columns @ weights)
        weights = weights + leading @ imitation.weights

        # A host's own labels cover the overlap too. They disclose nothing, so they can fit all directions.
        if own_targets is None:
            basis = leading
            statistic = statistics[1]
        else:
            columns = add_intercept(self.x[self.fitted_rows])
            design = columns @ basis
            statistic = design.T @ own_targets
            dispersion = 1.0

        penalty = self.protocol.scale_penalty(estimator.LABEL_PENALTY)
        correction = await me.compute(estimator.fit_labels, design, statistic, penalty, columns @ weights, dispersion)
        part = self.make_part(weights + basis @ correction, guest.classes)

        await me.send(self.peer, HostScores(Tensor(part.predict(self.test.x))))
        return part

    def _encode_labels(self, classes: list[str]) -> Array:
        """Return the host's own labels of :attr:`fitted_rows`, one-hot in the order of the guest's classes.

        Raises:
            DataError: the guest lacks one of the host's classes.
        """
        own_classes = self.me.data.classes
        unknown = [name for name in own_classes if name not in classes]
        if unknown:
            raise DataError(
                f"'{self.me.name}' has the class {unknown[0]!r}, but the guest's classes are {', '.join(classes)}; "
                "spell the labels as the guest does, or remove target="
            )

        indices = np.array([classes.index(name) for name in own_classes])
        one_hot: Array = np.eye(len(classes))[indices[self.train.own.y[self.fitted_rows]]]
        return one_hot

    async def _find_shared(self, candidates: list[int]) -> list[int]:
        """Return those of the features named alike whose values agree with the guest's."""
        if not candidates:
            return []

        compared = self.select_compared(candidates)
        sums = await self._request_product(_COMPARISON, compared.T[:, :, None])
        correlations = sums[:, 0] / len(compared)

        # Unrelated features have a correlation of the order 1 / sqrt(rows).
        is_shared = correlations >= max(_MIN_CORRELATION, 3 / math.sqrt(len(compared)))
        await self.me.send(self.peer, SharedColumns(is_shared.tolist()))
        return [candidates[position] for position in np.flatnonzero(is_shared)]

    async def _receive_shared_model(self, shared: list[int], classes: int) -> tuple[Array, float]:
        """Return the shared model as weights of all the host's standardized features, and the targets' dispersion."""
        model = await self.receive(SharedModel)
        shape = (len(shared) + 1, classes)
        if model.weights.shape != shape or not model.weights.finite() or not 1 <= model.dispersion < math.inf:
            raise MessageError(f"malformed model from '{self.peer}': expected finite weights of shape {shape}")

        center, scale = compute_moments(self.x[self.train.rows][:, shared])
        weights = np.zeros((self.x.shape[1] + 1, classes))
        weights[shared] = model.weights.array[:-1] / scale[:, None]
        weights[-1] = model.weights.array[-1] - center @ weights[shared]
        return weights, model.dispersion

    async def _request_statistics(self, design: Array, classes: int, count: int) -> list[Array]:
        """Return ``design.T @ T`` for each of the guest's ``count`` matrices of targets T."""
        factors = np.broadcast_to(design, (count * (classes - 1), *design.shape))
        sums = await self._request_product(_STATISTICS, factors)

        statistics = []
        for later_classes in np.split(sums, count):
            first_class = design.sum(axis=0) - later_classes.sum(axis=0)
            statistics.append(np.vstack([first_class, later_classes]).T)
        return statistics

    async def _request_product(self, round: int, factors: Array) -> Array:
        """Return ``factors[k].T @ M[:, k]`` in row k, for the guest's matrix M and factors of shape (width, rows, n)."""
        me = self.me
        width, rows, count = factors.shape
        matmul = self.make_matmul(rows, width)
        mask = me.secret("mask", round)

        encrypted = await self.receive(EncryptedRepresentations, round)
        coins = me.secret("sums", round)
        masked = await me.compute(matmul.multiply, encrypted.key, encrypted.values.array, factors, mask, coins)
        await me.send(self.peer, HiddenSums(round, Tensor(masked)))

        decrypted = await self.receive(DecryptedSums, round)
        sums = matmul.unmask(encrypted.key, decrypted.values.array, mask, rows=1)
        if sums.shape != (width, count):
            raise MessageError(f"expected {width * count} sums from '{self.peer}', got {sums.size}")
        return sums
