"""The guest's own model beside a vertical regression: the same penalized GLM, fitted in plaintext.

The proximal Newton method minimizes mean(loss) + l1 |w| + l2 w² / 2 over the weights w of the standardized features and an
unpenalized intercept. It ignores the protocol's epochs and optimizer, because nothing keeps a guest from converging alone.

Reference: Lee, Sun and Saunders, "Proximal Newton-type methods for minimizing composite functions", 2014.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, final

import numpy as np
from msgspec import structs

from hansa.core.examples import Examples, Shard
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor
from hansa.vertical.engine.aligned_rows import Aligned
from hansa.vertical.engine.feature_bins import FeatureBins, encode_woe
from hansa.vertical.engine.own_model import OwnFit, OwnModel
from hansa.vertical.engine.own_rows import OwnRows
from hansa.vertical.feature_selection.binning import Binning
from hansa.vertical.linear.bands import expand_rows, fit_bands, locate_bands
from hansa.vertical.linear.conclusion import predict_from_score
from hansa.vertical.linear.design import Response, Settings, init_from_rows, standardize_features
from hansa.vertical.linear.glm import TARGETS, Family, inverse_link
from hansa.vertical.linear.mpc_ridge import unscale_indicators
from hansa.vertical.linear.point_scale import PointSettings
from hansa.vertical.linear.points import sum_indicators

_MAX_STEPS: Final = 50
_MAX_HALVINGS: Final = 30
_MAX_SWEEPS: Final = 100
_TOLERANCE: Final = 1e-10
"""The solver stops when a step lowers the objective by less, which it also does if features separate the classes."""


@final
@dataclass(frozen=True)
class OwnRegression(OwnModel):
    """The plain counterpart of both regression protocols.

    Args:
        ridge: the penalty that shrinks with the rows, here with all of the guest's training rows.
        divides_by_mean_count: whether the protocol divides the Poisson loss by the mean count.
        bands, binning, scorecard: the protocol's settings of these names. The terms get a scorecard's shapes and neutral
            bands, but are not rounded.
    """

    protocol: Settings
    ridge: float = 0.0
    divides_by_mean_count: bool = False
    bands: int = 0
    binning: Mapping[str, Binning] = field(default_factory=dict)
    scorecard: PointSettings | None = None

    @property
    def min_classes(self) -> int:
        return max(self.protocol.classes, 2)

    def fit(self, rows: OwnRows, guest: str, key: Key) -> OwnFit:
        protocol: Any = self.protocol
        settings = replace(protocol, classes=self.min_classes)
        if TARGETS[settings.family] == "classes":
            settings = replace(settings, classes=max(settings.classes, int(rows.shared.y.max()) + 1))
            train, test = rows.with_shared_classes().divided()
        else:
            train, test = rows.with_numbers().divided()

        bands: list[FeatureBins] = []
        if self.bands:
            bands, train, test = _make_own_bands(rows.shard, train, self.bands, self.binning)

        part = init_from_rows(settings, rows.shard, rows.schema, train, may_lack_classes=True)
        if self.ridge:
            part = unscale_indicators(part, train)
        x = standardize_features(part, train.x)
        response = Response.of(part, train)

        row_weights = (np.ones(len(x)) if response.weights is None else response.weights) / len(x)
        if settings.family == "poisson" and self.divides_by_mean_count:
            row_weights = row_weights / response.average(response.y)

        is_penalized = np.arange(x.shape[1]) < x.shape[1] - 1  # the intercept comes last
        l1 = settings.l1 * is_penalized
        l2 = (settings.l2 + self.ridge / len(train)) * is_penalized

        # Three or more classes have one model each.
        fitted = [
            _Objective(settings.family, x, y, response.offset, row_weights, l1, l2).minimize(start)
            for y, start in zip(np.atleast_2d(response.y.T), np.atleast_2d(part.weights.array), strict=True)
        ]
        part = structs.replace(part, weights=Tensor(np.reshape(fitted, part.weights.shape)))

        test_features = test.x
        if self.scorecard is not None:
            part = structs.replace(part, trained_on=structs.replace(part.trained_on, bins=bands))
            part = sum_indicators(part, self.scorecard.trend, self.binning)
            test_bands = locate_bands(bands, rows.shard.train.x[test.rows], rows.shard.features)
            test_features = encode_woe(part.trained_on.bins, test_bands)

        return OwnFit(part.predicts, train, test, predict_from_score(part, part.scores(test_features)))


def _make_own_bands(
    shard: Shard, train: Aligned, max_bands: int, binning: Mapping[str, Binning]
) -> tuple[list[FeatureBins], Aligned, Aligned]:
    """Return new bands, since a scorecard's hold the joint model's weights, and the training and test rows in them."""
    table = train.own
    unexpanded = Examples(shard.train.x, table.y, ids=table.ids, weights=table.weights, persons=table.persons)
    rows = Aligned(train.alignment, unexpanded)
    bands = fit_bands(shard, *rows.divided(), max_bands, binning)
    return [column.bins for column in bands], *expand_rows(rows, bands, shard.features).divided()


@dataclass(frozen=True, eq=False)
class _Objective:
    """The weighted sum of the rows' losses, with the penalties ``l1`` and ``l2`` of each weight."""

    family: Family
    x: Array
    y: Array
    offset: Array
    row_weights: Array
    l1: Array
    l2: Array

    def minimize(self, w: Array) -> Array:
        """Return the best weights, starting from ``w``."""
        value = self._evaluate(w)
        for _ in range(_MAX_STEPS):
            step = self._find_step(w)
            for _ in range(_MAX_HALVINGS):
                next_value = self._evaluate(w + step)
                if next_value <= value:
                    break
                step = step / 2
            else:
                return w

            w = w + step
            if value - next_value < _TOLERANCE:
                break
            value = next_value

        return w

    def _evaluate(self, w: Array) -> float:
        with np.errstate(over="ignore", invalid="ignore"):  # a step that overflows is halved
            losses, _, _ = self._differentiate(w)
            return float(self.row_weights @ losses + self.l1 @ np.abs(w) + self.l2 @ np.square(w) / 2)

    def _differentiate(self, w: Array) -> tuple[Array, Array, Array]:
        """Return each row's loss, and its first two derivatives with respect to the score."""
        v = self.x @ w + self.offset
        y = self.y
        if self.family == "linear":
            return np.square(v - y) / 2, v - y, np.ones_like(v)
        if self.family == "exponential":
            losses = np.exp((0.5 - y) * v)
            return losses, (0.5 - y) * losses, losses / 4

        mean = inverse_link(self.family, v)
        if self.family == "poisson":
            return mean - y * v, mean - y, mean
        return np.logaddexp(0.0, v) - y * v, mean - y, mean * (1 - mean)

    def _find_step(self, w: Array) -> Array:
        """Return the step that minimizes the quadratic approximation at ``w`` plus the L1 penalty."""
        _, slopes, curvatures = self._differentiate(w)
        gradient = self.x.T @ (self.row_weights * slopes) + self.l2 * w
        hessian = (self.x.T * (self.row_weights * curvatures)) @ self.x + np.diag(self.l2)
        if not self.l1.any():  # one-hot columns are collinear, so the step of the smallest norm is taken
            return np.asarray(-np.linalg.lstsq(hessian, gradient, rcond=1e-11)[0])

        # Coordinate descent, with soft thresholding.
        step = np.zeros_like(w)
        for _ in range(_MAX_SWEEPS):
            before = step.copy()
            for j in np.flatnonzero(np.diag(hessian) > 0):
                pull = hessian[j, j] * (w[j] + step[j]) - gradient[j] - hessian[j] @ step
                step[j] = np.sign(pull) * max(abs(pull) - self.l1[j], 0.0) / hessian[j, j] - w[j]
            if np.allclose(step, before):
                break
        return step
