"""A party's side of a vertical regression problem: its initial weights, its design matrix and the guest's targets.

The default solvers train on whitened features, Z = X B with Z^T Z / n = I for the standardized features X, and map the
result back by w = B theta. This is block-Jacobi preconditioning: it removes all correlation within a party, at no
communication. Directions in which a party's features are collinear, such as the sum of one-hot columns, get no weight,
which gives the minimum-norm solution.

Only the guest's rows are ``labelled``, and only it has the intercept. An *offset* is a column of the guest that enters
the linear predictor with the fixed coefficient 1; an *exposure* enters it by its logarithm.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from typing import Final, Protocol, final

import numpy as np
from msgspec.structs import replace

from hansa.core.examples import Shard
from hansa.core.party import Party
from hansa.core.tensor import Array, Tensor
from hansa.errors import ConfigError, DataError, nearest
from hansa.vertical.engine.aligned_rows import Aligned
from hansa.vertical.engine.row_weights import compute_moments, normalize_weights
from hansa.vertical.engine.training_schema import TrainedOn
from hansa.vertical.linear.glm import FEATURE_FRAC_BITS, TARGETS, Family
from hansa.vertical.linear.model import Offset, RegressionPart

_COLLINEAR: Final = 1e-11
"""Eigenvalues of a party's correlation matrix up to this are the rounding error of collinear float32 features."""
_UNSCALED: Final = (0.0, 1.0)
"""The mean and standard deviation that leave the targets as they are."""


class Settings(Protocol):
    """The settings that both regression protocols have."""

    @property
    def family(self) -> Family: ...
    @property
    def classes(self) -> int: ...
    @property
    def epochs(self) -> int: ...
    @property
    def l1(self) -> float: ...
    @property
    def l2(self) -> float: ...
    @property
    def exposure(self) -> str | None: ...
    @property
    def offset(self) -> str | None: ...
    @property
    def label_epsilon(self) -> float | None: ...
    @property
    def test(self) -> float: ...
    @property
    def deadline(self) -> float: ...


@final
@dataclass(frozen=True, eq=False)
class Response:
    """The guest's inputs for each training row.

    Args:
        y: the targets, as from :meth:`RegressionPart.targets`.
        weights: the row weights with mean 1, or None.
        offset: the offsets that ``y`` does not include yet.
        distinct_share: the number of distinct IDs for each row. A host has only one row for each ID.
    """

    y: Array
    weights: Array | None
    offset: Array
    distinct_share: float = 1.0

    @staticmethod
    def of(part: RegressionPart, train: Aligned) -> Response:
        """Read the guest's training rows."""
        offset = np.zeros(len(train))
        if part.offset is not None and part.family != "linear":  # a linear model's targets include it
            offset = part.offset.read(train.x)
        return Response(
            part.targets(train), normalize_weights(train, is_guest=True), offset, train.count_ids() / len(train)
        )

    def average(self, values: Array) -> Array:
        """Return the weighted mean over the rows."""
        return np.asarray(np.average(values, axis=0, weights=self.weights))

    def count_effective_rows(self, batches: list[slice]) -> int:
        """Return the smallest effective sample size of a batch, (sum c)^2 / sum c^2 for its row weights c (Kish, 1965)."""
        weights = np.ones(len(self.y)) if self.weights is None else self.weights
        batch_weights = [weights[batch] for batch in batches if weights[batch].any()]
        sizes = [float(c.sum() ** 2 / (c @ c)) for c in batch_weights]
        return max(round(min(sizes) * self.distinct_share), 1)

    def estimate_intercepts(self) -> Array:
        """Return each logistic model's intercept without features: the log odds of its labels, less the mean offset."""
        frequencies = self.average(self.y)
        intercepts: Array = np.log(frequencies / (1 - frequencies)) - self.average(self.offset)
        return intercepts

    def center_offset(self) -> Array:
        """Return the offsets, shifted so that their exponentials have the mean 1."""
        centered: Array = self.offset - self.log_mean_exposure()
        return centered

    def log_mean_exposure(self) -> float:
        """Return the logarithm of the weighted mean of exp(offset)."""
        largest = self.offset.max()  # subtracted first, so that no exponential overflows
        return float(largest + np.log(self.average(np.exp(self.offset - largest))))


def check_offset_settings(name: str, settings: Settings) -> None:
    """Check that the family can take the plan's exposure or offset.

    Raises:
        ConfigError: it cannot.
    """
    if settings.exposure is not None and settings.offset is not None:
        raise ConfigError(f"{name}: exposure is an offset of its logarithm; set only one of exposure and offset")
    if settings.exposure is not None and settings.family != "poisson":
        raise ConfigError(f"{name}.exposure needs family = 'poisson', not '{settings.family}'")
    if settings.offset is not None and settings.classes > 2:
        raise ConfigError(
            f"{name}.offset cannot keep the coefficient 1 in one-vs-rest models; use the column as a feature"
        )


def init_part(
    settings: Settings,
    me: Party,
    train: Aligned,
    *,
    may_lack_classes: bool = False,
) -> RegressionPart:
    """Initialize a party's part of the model, without optimizer state.

    With ``may_lack_classes``, it is enough that two of the classes occur in the training rows.

    Raises:
        DataError: the features are not tabular, or the targets do not fit the family.
    """
    trained_on = TrainedOn.of(me, train)
    return init_from_rows(settings, me.data, trained_on, train, may_lack_classes=may_lack_classes)


def init_from_rows(
    settings: Settings,
    data: Shard,
    trained_on: TrainedOn,
    train: Aligned,
    *,
    may_lack_classes: bool,
) -> RegressionPart:
    """Do as :func:`init_part` does outside a run, given the party's data and its schema."""
    if train.x.ndim != 2:
        raise DataError(f"vertical regression needs tabular features, got rows of shape {train.x.shape[1:]}")

    row_weights = normalize_weights(train, is_guest=train.labelled)
    center, scale = compute_moments(train.x, row_weights)
    scaling = _find_scaling(data, trained_on)

    n_features = train.x.shape[1]
    n_weights = n_features + 1 if train.labelled else n_features  # the guest has the intercept
    weights = np.zeros(n_weights if settings.classes == 2 else (settings.classes, n_weights))

    target = _UNSCALED
    offset = None
    labels = None
    if train.labelled:
        offset = _find_offset(settings, trained_on, scaling, n_features)
        response = Response(train.y, row_weights, _read_offsets(offset, train))
        _check_targets(settings, response, may_lack_classes=may_lack_classes)
        target, intercept = _init_target(settings, response)
        weights[..., -1] = intercept
        if settings.label_epsilon is not None:  # a resumed training must keep the same randomized labels
            labels = Tensor(train.y)

    return RegressionPart(
        family=settings.family,
        epoch=0,
        weights=Tensor(weights),
        center=Tensor(center),
        scale=Tensor(scale),
        target=target,
        slots=[],
        key=[],
        alignment=train.alignment,
        trained_on=trained_on,
        labels=labels,
        scaling=None if scaling is None else Tensor(scaling),
        offset=offset,
        train_rows=len(train),
        minimizes_log_loss=settings.family == "logistic",
    )


def start_at_log_odds(part: RegressionPart, train: Aligned) -> RegressionPart:
    """Return a classifier's initial part with the guest's intercept fitted, so that a rare class starts near its fit."""
    if not train.labelled:
        return part

    weights = part.weights.array.copy()
    weights[..., -1] = Response.of(part, train).estimate_intercepts()
    return replace(part, weights=Tensor(weights))


def _find_scaling(data: Shard, trained_on: TrainedOn) -> Array | None:
    """Return :attr:`RegressionPart.scaling`: the center and scale that loading applied to each feature, shape (2, n).

    It is None if loading applied none, or if the features are weights of evidence, which have no other unit.
    """
    if not data.scaling or trained_on.is_woe_encoded or not trained_on.names:
        return None
    by_name = dict(zip(data.features, data.scaling, strict=True))
    return np.array([by_name[name] for name in trained_on.names]).T.copy()


def _find_offset(settings: Settings, trained_on: TrainedOn, scaling: Array | None, features: int) -> Offset | None:
    """Return the guest's column that the plan names as exposure or offset, if any."""
    is_exposure = settings.exposure is not None
    setting = "exposure" if is_exposure else "offset"
    name = settings.exposure if is_exposure else settings.offset
    if name is None:
        return None

    names = trained_on.names or [str(number) for number in range(features)]
    if trained_on.is_woe_encoded:
        raise DataError(
            f"{setting} needs the column's values, not their weights of evidence; select with woe_encode=false"
        )
    if name not in names:
        raise DataError(
            f"{setting} = '{name}' is not among the guest's numeric feature columns; {nearest(name, names)}"
        )

    column = names.index(name)
    if scaling is None:
        return Offset(column, is_exposure, center=0.0, scale=1.0)

    center, scale = scaling[:, column].tolist()
    return Offset(column, is_exposure, center, scale)


def _read_offsets(offset: Offset | None, train: Aligned) -> Array:
    """Return the offset of each training row; zeros if the model has none."""
    if offset is None:
        return np.zeros(len(train))

    # Reading all aligned rows validates them, so that an invalid test row does not fail after the training.
    all_aligned_rows = train.own.x[train.alignment.rows.array]
    offset.read(all_aligned_rows)
    return offset.read(train.x)


def _check_targets(settings: Settings, response: Response, *, may_lack_classes: bool) -> None:
    """Check that the guest's targets suit the family. Rows of weight 0 do not count as occurrences.

    Raises:
        DataError: they do not.
    """
    y = response.y
    if y.ndim != 1:
        raise DataError(f"vertical regression needs one target per row, got shape {y.shape[1:]}")

    counted = y if response.weights is None else y[response.weights > 0]
    if TARGETS[settings.family] == "classes":
        classes = settings.classes
        distinct = np.unique(counted).tolist()
        is_usable_subset = may_lack_classes and len(distinct) >= 2 and set(distinct) <= set(range(classes))
        if distinct != list(range(classes)) and not is_usable_subset:
            raise DataError(
                f"with classes = {classes} the targets must be 0 to {classes - 1}, and each must occur in the aligned"
                f" training rows, which have {len(distinct)} distinct targets; set classes, or family = 'linear' for real targets"
            )

    if settings.family == "poisson" and not ((y >= 0).all() and counted.any()):
        raise DataError("Poisson regression needs counts as targets: non-negative and not all 0")


def _init_target(settings: Settings, response: Response) -> tuple[tuple[float, float], float]:
    """Return the mean and standard deviation that standardize the targets, and the initial intercept."""
    # Only a linear model standardizes its targets, which makes its intercept 0.
    if settings.family == "linear":
        center, scale = compute_moments(response.y - response.offset, response.weights)
        return (float(center), float(scale)), 0.0

    if settings.family == "poisson":
        log_mean_count = float(np.log(response.average(response.y.astype(np.float64))))
        intercept = log_mean_count - response.log_mean_exposure()
    else:
        intercept = -float(response.average(response.offset))
    return _UNSCALED, intercept


def standardize_features(part: RegressionPart, x: Array) -> Array:
    """Return the standardized features, with a final intercept column at the guest and 0 in place of its offset."""
    columns = (x - part.center.array) / part.scale.array
    if part.offset is not None:
        columns[:, part.offset.column] = 0.0

    n_intercepts = part.weights.shape[-1] - x.shape[1]
    return np.concatenate([columns, np.ones((len(x), n_intercepts))], axis=1)


def compute_basis(part: RegressionPart, train: Aligned, ridge: float = 0.0) -> Array:
    """Return the whitening matrix B, with B^T (X^T C X / n + ridge I) B = I outside the null space of X.

    C holds the row weights at the guest. The intercept is left as it is.
    """
    features = train.x.shape[1]
    weights = normalize_weights(train, is_guest=train.labelled)
    x = standardize_features(part, train.x)[:, :features]
    weighted_transpose = x.T if weights is None else x.T * weights
    eigenvalues, eigenvectors = np.linalg.eigh(weighted_transpose @ x / len(x))

    inverse_roots = 1 / np.sqrt(np.maximum(eigenvalues, _COLLINEAR) + ridge)
    factors = np.where(eigenvalues > _COLLINEAR, inverse_roots, 0.0)
    basis = np.eye(part.weights.shape[-1])
    basis[:features, :features] = eigenvectors * factors
    return basis


def whiten_features(part: RegressionPart, x: Array) -> Array:
    """Return the design matrix: the standardized features, whitened if the part has a basis."""
    columns = standardize_features(part, x)
    if part.basis is not None:
        columns = columns @ part.basis.array
    return columns


def encode_features(part: RegressionPart, x: Array, frac_bits: int = FEATURE_FRAC_BITS) -> Array:
    """Return the design matrix in fixed point, int64."""
    return np.rint(whiten_features(part, x) * 2**frac_bits).astype(np.int64)


def split_batches(rows: int, size: int | None, columns: int) -> list[slice]:
    """Split the rows into the batches of every epoch: nearly equal, with ``size`` rows or slightly more.

    Raises:
        ConfigError: a batch has no more rows than the party has features.
    """
    n_batches = 1 if size is None else max(1, rows // size)
    ends = [rows * i // n_batches for i in range(n_batches + 1)]
    smallest_batch = rows // n_batches
    if smallest_batch <= columns:
        raise ConfigError(
            f"batch too small: with {columns} features and batches of {smallest_batch} rows, a party could solve its "
            "gradient for the residuals; raise batch_size"
        )

    return [slice(start, end) for start, end in pairwise(ends)]


def check_weighted_rows(response: Response, batches: list[slice], host_features: int) -> None:
    """Check that rows of weight 0, which hosts cannot see, leave more rows in each batch than the hosts have features.

    Raises:
        DataError: they do not.
    """
    if response.weights is None:
        return

    counts = [int(np.count_nonzero(response.weights[batch])) for batch in batches]
    rows = min(count for count in counts if count)
    if rows <= host_features:
        raise DataError(
            f"too few weighted rows: with {host_features} host features and {rows} rows of positive weight in a batch,"
            " hosts could solve for the targets; use more rows or fewer features"
        )
