"""Standardization of a partitioned dataset's features to zero mean and unit variance.

The moments come from training rows only, so no test row affects training. :func:`standardize_features` applies them,
and :func:`build_recipe` records them, so that new rows can be scaled in the same way for prediction. Both take the
partition in three parts: ``rows`` lists the parties' row indices, each party's training rows first;
``assignment.offsets`` marks where each party starts in it; and ``train`` is each party's number of training rows.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from itertools import pairwise
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

from hansa.core.examples import Examples
from hansa.core.party import Roster
from hansa.data.raw import RawData
from hansa.data.train_test_split import mask_test_rows
from hansa.errors import DataError

Array = npt.NDArray[Any]
IntArray = npt.NDArray[np.int64]

MAX_RECIPE_PARTIES = 1000
"""With per-party standardization, the maximum number of parties whose moments a recipe stores."""
_ROUNDING_NOISE = 2.0**-46
"""A column is constant if its range is at most this fraction of its magnitude, as with 0.3 and 0.1 + 0.2."""


class _Dataset(Protocol):
    """The fields of :class:`hansa.data.Dataset` that are read here. Its module imports this one, so it is not imported."""

    @property
    def name(self) -> str: ...

    @property
    def x(self) -> Array: ...

    @property
    def features(self) -> tuple[str, ...]: ...

    @property
    def test(self) -> Examples | None: ...

    @property
    def standardize(self) -> str: ...

    @property
    def recipe(self) -> Mapping[str, Any]: ...

    @property
    def raw(self) -> RawData: ...


class _Assignment(Protocol):
    """The fields of :class:`hansa.data.Assignment` that are read here."""

    @property
    def offsets(self) -> IntArray: ...

    @property
    def names(self) -> tuple[str, ...] | None: ...

    @property
    def drawn(self) -> bool: ...


class PooledMomentsWarning(UserWarning):
    """A table is standardized with the rows of all its parties."""


def standardize_features(
    dataset: _Dataset, rows: Array, assignment: _Assignment, train: IntArray
) -> tuple[Array, Examples | None]:
    """Apply ``dataset.standardize`` to the features and the predefined test set, with moments of training rows only."""
    x = dataset.x
    if dataset.standardize == "none":
        return x, dataset.test
    if x.dtype.kind != "f" or x.ndim != 2:
        raise DataError(f"{dataset.name} is not a table of floating-point features, so it cannot be standardized")
    if dataset.standardize == "party" and assignment.drawn:
        raise DataError(
            f"standardize='party' needs disjoint sites, but rows of {dataset.name} are sampled with replacement"
        )

    if dataset.standardize == "global" and assignment.names is not None and len(assignment.names) > 1:
        warnings.warn(
            f"{dataset.name}: standardize=global uses the rows of all sites, which no node can do in deployment; "
            "use standardize=party, or fix the means and standard deviations in a codebook. A fleet without DP can"
            " keep it, since its devices get the scales with the model",
            PooledMomentsWarning,
            stacklevel=3,
        )

    # The predefined test set belongs to no party, so it gets the pooled moments in either mode.
    test_set = dataset.test
    x, test_x = dataset.raw.restore_offsets(x, None if test_set is None else test_set.x)
    training_rows = rows[~mask_test_rows(assignment.offsets, train)]
    mean, std = moments(x[training_rows])
    if test_set is not None:
        test_set = Examples(((test_x - mean) / std).astype(np.float32), test_set.y, weights=test_set.weights)

    if dataset.standardize == "global":
        return ((x - mean) / std).astype(np.float32), test_set

    # Each party is scaled by the moments of its own training rows.
    scaled = dataset.x.astype(np.float32)
    for start, end, n_train in zip(assignment.offsets[:-1], assignment.offsets[1:], train, strict=True):
        party_rows = rows[start:end]
        mean, std = moments(x[party_rows[:n_train]])
        scaled[party_rows] = (x[party_rows] - mean) / std

    return scaled, test_set


def build_recipe(dataset: _Dataset, rows: Array, assignment: _Assignment, train: IntArray) -> Mapping[str, Any]:
    """Return a partitioned dataset's preprocessing recipe, including its standardization moments.

    With per-party standardization, it holds the moments of the first :data:`MAX_RECIPE_PARTIES` parties.
    """
    if dataset.standardize == "none" or not dataset.recipe:
        return dataset.recipe

    x, _ = dataset.raw.restore_offsets(dataset.x)
    if dataset.standardize != "party" or len(train) <= 1:
        training_rows = rows[~mask_test_rows(assignment.offsets, train)]
        return {**dataset.recipe, **_moments_for_recipe(x[training_rows])}

    names = Roster("client", len(train)) if assignment.names is None else assignment.names
    bounds = pairwise(assignment.offsets)
    scales: dict[str, Any] = {}
    for name, (start, end), n_train in zip(names[:MAX_RECIPE_PARTIES], bounds, train, strict=False):
        party_x = x[rows[start:end]]
        fill = party_x.mean(axis=0, dtype=np.float64)  # missing values are imputed with the mean over all its rows
        scales[name] = {**_moments_for_recipe(party_x[:n_train]), "fill": fill.tolist()}

    return {**dataset.recipe, "features": list(dataset.features), "parties": scales}


def _moments_for_recipe(x: Array) -> dict[str, list[float]]:
    mean, std = moments(x)
    return {"mean": mean.tolist(), "deviation": std.tolist()}


def moments(x: Array) -> tuple[Array, Array]:
    """Return each column's mean and standard deviation (float64, ddof=0); the latter is 1 for a constant column."""
    with np.errstate(over="ignore", invalid="ignore"):
        mean = x.mean(axis=0, dtype=np.float64)
        std = x.std(axis=0, dtype=np.float64)

        # The deviation is unreliable if it is so small that rounding in the mean may dominate it, or if the squares may
        # have overflowed or underflowed.
        is_reliable = np.isfinite(std) & (std > np.maximum(1e-7 * np.abs(mean), 1e-140))
        if len(x) and not is_reliable.all():
            mean[~is_reliable], std[~is_reliable] = _compute_stable_moments(x[:, ~is_reliable].astype(np.float64))

    return mean, std


def _compute_stable_moments(columns: Array) -> tuple[Array, Array]:
    """Compute :func:`moments` after scaling each column by a power of two, which is exact, and subtracting its first value."""
    _, exponent = np.frexp(np.abs(columns).max(axis=0))
    scaled = np.ldexp(columns, -exponent)
    offsets = scaled - scaled[0]

    mean = np.ldexp(scaled[0] + offsets.mean(axis=0), exponent)
    is_constant = np.ptp(offsets, axis=0) <= _ROUNDING_NOISE
    std = np.where(is_constant, 1.0, np.ldexp(offsets.std(axis=0), exponent))
    return mean, std
