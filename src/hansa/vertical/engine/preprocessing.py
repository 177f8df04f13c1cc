"""The fitted preprocessor that each party stores in its part of a vertical model."""

from __future__ import annotations

import json
from typing import Any, final

import msgspec
import numpy as np

from hansa.core.examples import Shard
from hansa.core.tensor import Array, Tensor
from hansa.data.dataset import Dataset, moments
from hansa.data.raw import MAX_OFFSET
from hansa.data.readers.inference_rows import parse_options


@final
class PartyPreprocessor(msgspec.Struct, frozen=True, omit_defaults=True):
    """How a party's table became its training features. It never leaves the party.

    Args:
        recipe: the recipe as JSON; see :mod:`hansa.data.readers.inference_rows`. Every numeric column has a ``fill``.
        features: the name of each feature, before feature selection.
        columns: the table column of each feature.
        float64: whether the training read float64 features.
        moments: with ``standardize=``, each feature's mean and standard deviation, shape (2, features).
        unrounded: with ``standardize=``, the features that were not rounded to float32 first.
        from_arrays: whether the source was a matrix rather than a table.
        threshold: the source's ``threshold=``, which turns targets into classes.
    """

    recipe: str
    features: list[str]
    columns: list[str]
    float64: bool = False
    moments: Tensor | None = None
    unrounded: list[int] = []
    from_arrays: bool = False
    threshold: float | None = None

    def finish(self, x: Array, indices: list[int]) -> Array:
        """Standardize and round the encoded features with these indices.

        Every rounding step of the training is repeated, because a tree may split exactly at a training value.
        """
        with np.errstate(over="ignore"):
            if self.moments is None:
                return x if self.float64 else x.astype(np.float32)
            mean, std = self.moments.array[:, indices]
            x = np.where(np.isin(indices, self.unrounded), x, x.astype(np.float32))
            standardized: Array = ((x - mean) / std).astype(np.float32)
        return standardized


def fit_preprocessor(shard: Shard) -> PartyPreprocessor | None:
    """Return the preprocessor of a party's training data; None unless the data is a table or matrix of features."""
    dataset: Dataset | None = shard.dataset
    if dataset is None or dataset.x.ndim != 2 or (dataset.raw.has_table and not dataset.has_table):
        return None

    recipe = {key: value for key, value in dataset.recipe.items() if key in ("reading", "detected", "scale")}
    options = parse_options(recipe)
    columns = list[str]()
    for column in dataset.recipe.get("columns", ()):
        is_one_hot = column in dataset.mappings and options.categories == "onehot"
        columns += [column] * (len(dataset.mappings[column]) - options.drop_first if is_one_hot else 1)

    if len(columns) != dataset.x.shape[1]:
        return None

    x = dataset.x
    fitted = None
    unrounded = list[int]()
    if dataset.standardize != "none":
        x, _ = dataset.raw.restore_offsets(x)
        mean, std = moments(x)
        with np.errstate(over="ignore"):
            is_unrounded = (x != dataset.x).any(axis=0) | (np.abs(mean) > MAX_OFFSET * std)
        fitted = Tensor(np.stack([mean, std]))
        unrounded = np.flatnonzero(is_unrounded).tolist()

    from_arrays = "reading" not in recipe
    source = dataset.raw.source
    recipe["reading"] = _add_fills(recipe, columns, x)

    return PartyPreprocessor(
        recipe=json.dumps(recipe),
        features=list(dataset.features),
        columns=columns,
        float64=shard.train.x.dtype != np.float32,
        moments=fitted,
        unrounded=unrounded,
        from_arrays=from_arrays,
        threshold=None if source is None else source.options.threshold,
    )


def _add_fills(recipe: dict[str, Any], columns: list[str], x: Array) -> dict[str, Any]:
    """Return the recipe's options with the training mean of each numeric column, for new rows read with ``missing=mean``."""
    present = ~np.isnan(x)
    means = x.sum(axis=0, dtype=np.float64, where=present) / np.maximum(present.sum(axis=0), 1)
    reading = recipe.get("reading", {} if present.all() else {"missing": "keep"})

    codes = dict(reading.get("codebook", {}))
    for column, mean in zip(columns, means.tolist(), strict=True):
        code = codes.get(column, {})
        fill = (mean * code.get("deviation", 1.0) + code.get("mean", 0.0)) * recipe.get("scale", 1.0)
        if not code.get("categories") and code.get("fill") is None and np.isfinite(fill):
            codes[column] = {**code, "fill": fill}

    return {**reading, "codebook": codes}
