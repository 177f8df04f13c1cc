"""A party's part of a vertical generalized linear model (GLM): its coefficients, and the state that resumes training."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, Literal, TypeAlias, final

import msgspec
import numpy as np

from hansa.core.tensor import Array, Tensor
from hansa.errors import DataError
from hansa.vertical.engine.aligned_rows import Aligned, Alignment
from hansa.vertical.engine.checkpoint import Resumable
from hansa.vertical.engine.frames import HasTables
from hansa.vertical.engine.metrics import Targets
from hansa.vertical.engine.training_schema import TrainedOn
from hansa.vertical.linear.glm import TARGETS, Family
from hansa.vertical.linear.point_tables import tabulate_points, tabulate_score_bands, tabulate_stability

ReasonOrigin: TypeAlias = Literal["best", "average"]
"""The points of a scorecard's feature from which its shortfall is measured."""

_ABSENT_CLASS_PROBABILITY: Final = 1e-4
"""The target for a class without training rows. With 0, its intercept would have no finite fit."""


@final
class Offset(msgspec.Struct, frozen=True):
    """A column of the guest that enters the linear predictor with the fixed coefficient 1.

    Args:
        column: its index among the guest's features.
        is_exposure: whether its logarithm enters.
        center, scale: undo the source's scaling; the table's value is ``x * scale + center``.
    """

    column: int
    is_exposure: bool
    center: float
    scale: float

    def read(self, x: Array) -> Array:
        """Return the offset of each row of the guest's features.

        Raises:
            DataError: an exposure is not positive.
        """
        values: Array = x[:, self.column].astype(np.float64) * self.scale + self.center
        if not self.is_exposure:
            return values

        # A standardized 0 comes back with the rounding error of float32.
        invalid = int((values <= 1e-6 * abs(self.center)).sum())
        if invalid:
            raise DataError(f"the exposure must be positive, but is 0 or less in {invalid} rows; remove these rows")
        return np.log(values)


@final
class Fit(msgspec.Struct, frozen=True):
    """The outcome of a training. The lists have one entry per one-vs-rest model, else one in all.

    Args:
        converged: whether the weights had stopped changing.
        notes: the approximations made, and the remedy if the training has not converged.
        slope, shift: 1 and 0, except in a stored logistic model whose logit is ``slope * v + shift`` for the trained
            score ``v``. Only the guest has a shift.
        unit: the standard deviation of a linear model's targets; otherwise 1.
        intercept: at the guest, the joint model's intercept in the units of the data.
    """

    converged: bool
    notes: list[str]
    slope: list[float]
    shift: list[float]
    unit: float
    intercept: list[float]


@final
class PointTerms(msgspec.Struct, frozen=True, omit_defaults=True):
    """What makes a regression on bands a scorecard; see :mod:`hansa.vertical.scorecard.card`.

    Args:
        slope, base, reasons: as in :class:`~hansa.vertical.ScorecardPart`.
        offset, best_host_points: at the guest, as in :class:`~hansa.vertical.scorecard.card.JointScore`.
        cuts, rows, bad_rates: at the guest, the deciles of the held-out rows' points, and the rows and bad rate of each.
        reasons_from: ``"average"``; unset in a stored card that measures its reasons from the best bands.
    """

    slope: float
    base: float
    reasons: int
    # The digests of stored parts cover these five, and a field with a factory of its own is written even at its default.
    offset: float = msgspec.field(default_factory=float)
    best_host_points: float = msgspec.field(default_factory=float)
    cuts: list[float] = msgspec.field(default_factory=lambda: [])  # noqa: PIE807
    rows: list[int] = msgspec.field(default_factory=lambda: [])  # noqa: PIE807
    bad_rates: Tensor | None = msgspec.field(default_factory=lambda: None)
    reasons_from: ReasonOrigin | msgspec.UnsetType = msgspec.UNSET


class RegressionPart(HasTables, Resumable, frozen=True):
    """A party's part of a vertical linear model, with the state needed to resume training.

    Args:
        family: the GLM family.
        epoch: the number of completed epochs.
        weights: float64 weights of the standardized features, shape (classes, features) if
            multiclass. The guest's last weight is the intercept.
        center, scale: each feature's mean and standard deviation over the aligned training rows. With a ridge penalty,
            the scale of a feature with two values is their difference.
        target: the mean and standard deviation of the guest's targets, if the model predicts standardized targets.
        slots: the optimizer's state.
        key: the coordinator's public key for the current attempt at the run.
        alignment: the alignment of the training rows.
        trained_on: the hosts and this party's features.
        labels: the guest's training labels after randomized response, if it was applied.
        before: the checkpoint of the previous epoch; see :class:`~hansa.vertical.engine.checkpoint.Resumable`.
        host_features: at the guest, the number of features of all hosts together, which calibrates the noise on the
            targets.
        basis: the whitening matrix of the default solvers, shape (weights, weights); None with a given optimizer.
        anchor: the weights, or this party's shares of all weights, after three quarters of the epochs.
        velocity: this party's shares of the last full-batch step of all weights.
        scaling: the center and scale of each feature that the source applied, shape (2, features); None if it applied none.
        offset: the guest's offset or exposure.
        fit: None until training ends. A stored part may lack it.
        train_rows: the number of training rows, which precede the test rows. A stored part may lack it.
        minimizes_log_loss: whether the model is logistic, and was fitted to the exact loss instead of its Taylor approximation.
        gradients: this party's shares of all gradients so far in BFGS on shares, shape (models, epochs, weights).
        history: the guest's state in that solver.
        points: set if the model is a scorecard. Each bin then holds its term of the log odds, and has the weight 1.
        has_whole_points: whether each bin holds its whole points instead. Scores are then points, which the guest's
            ``target`` converts to log odds.
        notes: at the guest, remarks that the report at the end of the training must include.
    """

    tag = "hansa.regression-part/1"
    discloses = "nothing: it stays with the party"
    holds = "model part"

    family: Family
    epoch: int
    weights: Tensor
    center: Tensor
    scale: Tensor
    target: tuple[float, float]
    slots: list[Tensor]
    key: list[bytes]
    alignment: Alignment
    trained_on: TrainedOn
    labels: Tensor | None = None
    before: RegressionPart | None = None
    host_features: int = 0
    basis: Tensor | None = None
    anchor: Tensor | None = None
    velocity: Tensor | None = None
    scaling: Tensor | None = None
    offset: Offset | None = None
    fit: Fit | None = None
    train_rows: int | None = None
    minimizes_log_loss: bool = False
    gradients: Tensor | None = None
    history: list[Tensor] = []
    points: PointTerms | msgspec.UnsetType = msgspec.UNSET
    has_whole_points: bool = False
    notes: list[str] = []

    @property
    def predicts(self) -> Targets:
        """The model's target type."""
        return TARGETS[self.family]

    def targets(self, train: Aligned) -> Array:
        """Return the guest's training targets: less the offset and standardized if linear, one-hot if multiclass."""
        y = train.y if self.labels is None else self.labels.array
        weights = self.weights.array
        if weights.ndim == 2:
            one_hot = y[:, None] == np.arange(len(weights))
            counted = one_hot if train.weights is None else one_hot[train.weights > 0]
            return np.where(counted.any(axis=0), one_hot, _ABSENT_CLASS_PROBABILITY)

        center, scale = self.target
        offset = self.offset.read(train.x) if self.offset is not None and self.family == "linear" else 0.0
        encoded: Array = (y.astype(np.float64) - offset - center) / scale
        return encoded

    def scores(self, x: Array) -> Array:
        """Return this party's partial scores, shape (n,), or (n, classes) if multiclass."""
        columns = (x - self.center.array) / self.scale.array
        weights = self._calibrate_weights()
        n_features = columns.shape[1]
        intercept = weights[..., n_features:].sum(axis=-1)  # 0 at a host, which has none
        scores: Array = columns @ weights[..., :n_features].T + intercept
        if self.offset is None:
            return scores

        _, target_scale = self.target
        return scores + self.offset.read(x) / target_scale

    def table(self) -> dict[str, Array]:
        """Return the coefficient table. The guest's last row is the intercept.

        ``coefficient`` is in the units of the source table and of the target, or of its log odds or log rate: the
        linear predictor is the intercept plus ``coefficient * value``, summed over the columns of all parties. A feature
        as the source encodes it adds ``weight * (value - center) / scale`` to the score, which for a linear model is the
        standardized target. ``converged`` and the first row's ``note`` describe the fit. A scorecard has the points of each band instead.
        """
        if self.points is not msgspec.UNSET:
            return self._tabulate_points(self.points)

        weights = np.atleast_2d(self._calibrate_weights())
        n_features = len(self.center.array)
        n_intercepts = weights.shape[1] - n_features

        row_names = list(self.trained_on.names) or [str(number) for number in range(n_features)]
        if n_intercepts:
            row_names.append("(intercept)")
        if self.offset is not None and self.offset.is_exposure:
            row_names[self.offset.column] = f"log({row_names[self.offset.column]})"

        table = {
            "column": np.array(row_names),
            "center": np.append(self.center.array, np.zeros(n_intercepts)),
            "scale": np.append(self.scale.array, np.ones(n_intercepts)),
        }
        table |= _name_models("weight", weights, range(len(weights)))
        if self.fit is None:
            return table

        classes = self.trained_on.classes if len(self.trained_on.classes) == len(weights) else range(len(weights))
        table |= _name_models("coefficient", self._convert_to_coefficients(weights, self.fit), classes)

        notes = ["; ".join(self.fit.notes)] + [""] * (len(row_names) - 1)
        table["converged"] = np.full(len(row_names), self.fit.converged)
        table["note"] = np.array(notes, object)
        return table

    def further_tables(self) -> Mapping[str, Mapping[str, Array]]:
        """Return a scorecard's ``stability`` and ``shifts``, and at the guest the ``bands`` of the score.

        All three describe the held-out rows, so a training without any has none of them.
        """
        points = self.points
        if points is msgspec.UNSET or self.train_rows == self.alignment.common:
            return {}

        tables = tabulate_stability(self.trained_on.bins)
        if points.bad_rates is not None:
            tables["bands"] = tabulate_score_bands(points.cuts, points.rows, points.bad_rates.array)
        return tables

    def _tabulate_points(self, points: PointTerms) -> dict[str, Array]:
        features = self.trained_on.bins
        is_guest = points.bad_rates is not None
        has_bad_rates = is_guest and all(np.isfinite(feature.class_weights.array).all() for feature in features)
        return tabulate_points(
            features, points.slope, points.base, are_whole=self.has_whole_points, has_bad_rates=has_bad_rates
        )

    def _convert_to_coefficients(self, weights: Array, fit: Fit) -> Array:
        """Convert calibrated weights of shape (models, weights) to the units of the source table and of the target."""
        _, source_scale = self.unscale_moments()
        n_intercepts = weights.shape[1] - len(source_scale)
        coefficients: Array = weights * fit.unit / np.append(source_scale, np.ones(n_intercepts))

        if n_intercepts:
            coefficients[:, -1] = fit.intercept
        if self.offset is not None:
            coefficients[:, self.offset.column] = 1.0
        return coefficients

    def unscale_moments(self) -> tuple[Array, Array]:
        """Return :attr:`center` and :attr:`scale` in the units of the source table."""
        source_center, source_scale = (0.0, 1.0) if self.scaling is None else self.scaling.array
        return self.center.array * source_scale + source_center, self.scale.array * source_scale

    def _calibrate_weights(self) -> Array:
        """Return the weights times :attr:`Fit.slope`, with :attr:`Fit.shift` added to the intercept."""
        if self.fit is None:
            return self.weights.array

        weights = np.atleast_2d(self.weights.array) * np.array(self.fit.slope)[:, None]
        weights[:, self.center.array.size :] += np.array(self.fit.shift)[:, None]
        return weights.reshape(self.weights.shape)


def _name_models(prefix: str, rows: Array, classes: Iterable[object]) -> dict[str, Array]:
    """Return one table column per one-vs-rest model. A single model's column has no class in its name."""
    if len(rows) == 1:
        return {prefix: rows[0]}
    return {f"{prefix}_{name}": row for name, row in zip(classes, rows, strict=True)}
