"""The numeric part of a preprocessor as one affine map per feature, which an exported model applies itself."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple, final

import numpy as np

from hansa.core.model.scaling import Scaling
from hansa.core.tensor import Array
from hansa.data.imputation import replace_fills
from hansa.data.raw import MAX_OFFSET


@final
@dataclass(frozen=True)
class ColumnCode:
    """A table column's place among the features, and its entry in the recipe's codebook.

    Args:
        name: the column's name.
        start, width: the index of its first feature, and the number of its features.
        code: its codebook entry, as plain data.
        is_ordinal: whether categories are numbered instead of one-hot encoded.
    """

    name: str
    start: int
    width: int
    code: Mapping[str, Any]
    is_ordinal: bool

    @property
    def categories(self) -> list[str]:
        """The column's categories; empty if it is numeric."""
        return list(self.code.get("categories") or ())

    @property
    def features(self) -> list[str]:
        """The names of the column's features."""
        if self.is_ordinal or not self.categories:
            return [self.name]
        dropped = len(self.categories) - self.width  # 1 with drop_first
        return [f"{self.name}={category}" for category in self.categories[dropped:]]


def list_columns(recipe: Mapping[str, Any]) -> Iterator[ColumnCode]:
    """Yield the columns of a recipe in the order of their features."""
    reading = recipe.get("reading", {})
    is_ordinal = reading.get("categories") == "ordinal"

    start = 0
    for name in recipe.get("columns", ()):
        code = reading.get("codebook", {}).get(name, {})
        num_categories = len(code.get("categories") or ())
        if not num_categories or is_ordinal:
            width = 1
        elif reading.get("drop_first"):
            width = num_categories - 1
        else:
            width = num_categories

        yield ColumnCode(name, start, width, code, is_ordinal)
        start += width


@final
@dataclass(frozen=True)
class Affine:
    """Imputation and scaling: feature = (where(isnan(x), fill, x) - mean) / deviation.

    ``x`` holds a table's own numbers, with its categories one-hot or ordinal encoded. The map composes the codebook's
    scales, the divisor of the source and the standardization.

    Args:
        mean, deviation, fill: float64, of shape (features,), or () if one value applies to all. ``fill`` is NaN for a
            feature that is not imputed.
    """

    mean: Array
    deviation: Array
    fill: Array

    @staticmethod
    def of(recipe: Mapping[str, Any]) -> Affine:
        """Return the map of a recipe that is not per party; see :mod:`hansa.data.readers.inference_rows`."""
        imputes = recipe.get("reading", {}).get("missing") == "mean" or recipe.get("imputes_partly", False)
        maps: list[_FeatureMap] = []
        for column in list_columns(recipe):
            feature_map = _FeatureMap() if column.categories else _read_code(column.code, imputes)
            maps += [feature_map] * column.width

        # A recipe without columns gives scalars, which apply to all features.
        mean, deviation, fill = np.array(maps or _FeatureMap(), np.float64).T

        # Compose the maps: ((x - m1) / d1 - m2) / d2 = (x - (m1 + d1 m2)) / (d1 d2).
        deviation = deviation * recipe.get("scale", 1.0)
        if "mean" in recipe:
            mean = mean + deviation * np.array(recipe["mean"])
            deviation = deviation * np.array(recipe["deviation"])

        return Affine(np.asarray(mean), np.asarray(deviation), np.asarray(fill))

    @property
    def scales(self) -> bool:
        """Whether the map changes values that are not missing."""
        return bool(self.mean.any() or (self.deviation != 1).any())

    @property
    def imputes(self) -> bool:
        """Whether the map replaces missing values."""
        return not np.isnan(self.fill).all()

    @property
    def needs_float64(self) -> bool:
        """Whether a column has so large an offset that float32 inputs would lose its variation."""
        return bool((np.abs(self.mean) > MAX_OFFSET * self.deviation).any())

    def invert(self, features: Array) -> Array:
        """Return the table's numbers that the map turns into ``features``."""
        return features * self.deviation + self.mean if self.scales else features

    def to_recipe(self) -> dict[str, Any]:
        """Return the map as a recipe with ``mean``, ``deviation`` and ``fill`` per feature, where they apply."""
        recipe = {}
        if self.scales:
            recipe["mean"] = self.mean.tolist()
            recipe["deviation"] = self.deviation.tolist()
        if self.imputes:
            recipe["fill"] = self.fill.tolist()
        return recipe


class _FeatureMap(NamedTuple):
    """The map of one feature. The defaults leave it unchanged."""

    mean: float = 0.0
    deviation: float = 1.0
    fill: float = np.nan


def _read_code(code: Mapping[str, Any], imputes: bool) -> _FeatureMap:
    fill = code.get("fill") if imputes else None
    return _FeatureMap(code.get("mean", 0.0), code.get("deviation", 1.0), np.nan if fill is None else fill)


def add_scaling(recipe: Mapping[str, Any], scaling: Scaling) -> dict[str, Any]:
    """Return the recipe that also does what a model's own scaling does to the features."""
    if not scaling.mean.size or "mean" in recipe:  # sites agree on nothing for features that are standardized already
        return dict(recipe)

    fills = {column.name: scaling.fill.item(column.start) for column in list_columns(recipe) if not column.categories}
    if fills and not np.isnan(scaling.fill).any():
        recipe = replace_fills(recipe, fills)
        recipe["reading"]["missing"] = "mean"
    return {**recipe, "mean": scaling.mean.tolist(), "deviation": scaling.std.tolist()}


def list_features(recipe: Mapping[str, Any]) -> list[str]:
    """Return the names of the features that a recipe makes of its columns, in order."""
    return [feature for column in list_columns(recipe) for feature in column.features]
