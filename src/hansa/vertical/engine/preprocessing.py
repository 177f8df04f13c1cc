"""The fitted preprocessor that each party stores in its part of a vertical model.

A table becomes features in two steps, and :mod:`hansa.vertical.inference.new_rows` repeats both on new rows:

1. The table reader parses and encodes the columns. The *recipe* holds its options, and a codebook entry per column.
2. The features are standardized, if the source asks for it, and rounded. :meth:`PartyPreprocessor.finish` does that.
"""

from __future__ import annotations

import json
from typing import Any, NamedTuple, TypedDict, cast, final

import msgspec
import numpy as np

from hansa.core.examples import Shard
from hansa.core.tensor import Array, Tensor
from hansa.data.dataset import Dataset
from hansa.data.imputation import compute_training_mean, replace_fills
from hansa.data.raw import MAX_OFFSET
from hansa.data.readers.inference_rows import parse_options
from hansa.data.standardization import moments


class Recipe(TypedDict, total=False):
    """The entries of a dataset's recipe that are needed to encode new rows.

    Args:
        reading: the table reader's options as plain data, with the ``codebook``. A matrix has none until it is fitted.
        detected: the number and date formats that were detected in the training table.
        scale: the number by which the source divided all features.
        variables: the plan's variables from which features come.
    """

    reading: dict[str, Any]
    detected: dict[str, Any]
    scale: float
    variables: dict[str, Any]


class _Standardization(NamedTuple):
    """The fields of :class:`PartyPreprocessor` with these names."""

    moments: Tensor | None
    unrounded: list[int]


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
            is_unrounded = np.isin(indices, self.unrounded)
            rounded = np.where(is_unrounded, x, x.astype(np.float32))
            standardized: Array = ((rounded - mean) / std).astype(np.float32)
            return standardized


def fit_preprocessor(
    shard: Shard, test_rows: Array | None = None, *, bins_gaps: bool = False
) -> PartyPreprocessor | None:
    """Return the preprocessor of a party's training data; None unless the data is a table or matrix of features.

    ``test_rows`` are the indices of the held-out rows, which do not count in the means that ``missing=mean`` imputes.
    ``bins_gaps`` says that the model has read the features of :func:`restore_gaps`.
    """
    dataset: Dataset | None = shard.dataset
    if dataset is None or dataset.x.ndim != 2:
        return None
    if dataset.raw.has_table and not dataset.has_table:  # the features were replaced after the table was read
        return None

    recipe = cast(Recipe, {key: value for key, value in dataset.recipe.items() if key in Recipe.__annotations__})
    columns = _list_source_columns(dataset, recipe)
    if len(columns) != dataset.x.shape[1]:
        return None

    if dataset.standardize == "none":
        x = dataset.x
        standardization = _Standardization(moments=None, unrounded=[])
    else:
        x, _ = dataset.raw.restore_offsets(dataset.x)
        standardization = _fit_standardization(x, dataset.x)

    reading = _add_fills(recipe, columns, x)
    if bins_gaps and _was_imputed_by_default(dataset):
        reading["missing"] = "keep"

    fitted_recipe = {**recipe, "reading": reading}
    if test_rows is not None and len(test_rows):
        other_rows = np.delete(np.arange(len(x)), test_rows)
        means = {}
        for feature, is_imputed in dataset.raw.imputed.items():
            means[columns[feature]] = compute_training_mean(x[:, feature], is_imputed, other_rows, columns[feature])
        fitted_recipe = replace_fills(fitted_recipe, means)

    source = dataset.raw.source
    return PartyPreprocessor(
        recipe=json.dumps(fitted_recipe),
        features=list(dataset.features),
        columns=columns,
        float64=shard.train.x.dtype != np.float32,
        moments=standardization.moments,
        unrounded=standardization.unrounded,
        from_arrays="reading" not in recipe,
        threshold=None if source is None else source.options.threshold,
    )


def impute_without(shard: Shard, test_rows: Array) -> Array:
    """Return a party's features with the gaps of ``missing=mean`` filled by the means outside its ``test_rows``.

    ``standardize=`` needs no such step: each protocol standardizes with its training rows again, or ignores the scale.
    """
    x = shard.train.x
    imputed = {} if shard.dataset is None else shard.dataset.raw.imputed
    preprocessor = fit_preprocessor(shard, test_rows) if imputed and len(test_rows) else None
    if preprocessor is None:
        return x

    # Each value is encoded as inference will encode it, because a tree may split exactly there.
    recipe = json.loads(preprocessor.recipe)
    refilled: Array = x.copy()
    for feature, is_imputed in imputed.items():
        entry = recipe["reading"]["codebook"][preprocessor.columns[feature]]
        encoded = (entry["fill"] - entry.get("mean", 0.0)) / entry.get("deviation", 1.0) / recipe.get("scale", 1.0)
        refilled[is_imputed, feature] = preprocessor.finish(np.array([[encoded]]), [feature])[0, 0]

    return refilled


def restore_gaps(shard: Shard, x: Array) -> Array:
    """Return a party's features ``x`` with NaN wherever ``missing = "auto"`` has imputed a mean.

    A table is read before it is known whether the plan's feature selection has a bin for missing values.
    """
    if shard.dataset is None or not _was_imputed_by_default(shard.dataset):
        return x

    restored: Array = x.copy()
    for feature, is_imputed in shard.dataset.raw.imputed.items():
        restored[is_imputed, feature] = np.nan
    return restored


def _was_imputed_by_default(dataset: Dataset) -> bool:
    if dataset.standardize != "none":  # the feature selection has then imputed the means too
        return False

    source = dataset.raw.source
    return source is not None and source.options.missing == source.options.planned.missing_fallback == "mean"


def _list_source_columns(dataset: Dataset, recipe: Recipe) -> list[str]:
    """Return the table column of each feature. A one-hot column is listed once for each of its indicators."""
    options = parse_options(recipe)
    columns = []
    for column in dataset.recipe.get("columns", ()):
        width = 1
        if column in dataset.mappings and options.categories == "onehot":
            width = len(dataset.mappings[column])
            if options.drop_first:
                width -= 1
        columns += [column] * width

    return columns


def _fit_standardization(x: Array, stored_x: Array) -> _Standardization:
    """Fit the moments of the features ``x``; ``stored_x`` holds them as the dataset does, before offsets are restored."""
    mean, std = moments(x)

    # A feature whose mean dwarfs its deviation would lose its digits in float32, so it is standardized unrounded.
    with np.errstate(over="ignore"):
        was_restored = (x != stored_x).any(axis=0)
        has_large_offset = np.abs(mean) > MAX_OFFSET * std

    unrounded = np.flatnonzero(was_restored | has_large_offset).tolist()
    return _Standardization(moments=Tensor(np.stack([mean, std])), unrounded=unrounded)


def _add_fills(recipe: Recipe, columns: list[str], x: Array) -> dict[str, Any]:
    """Return the recipe's options with the training mean of each numeric column, for new rows read with ``missing=mean``."""
    present = ~np.isnan(x)
    means = x.sum(axis=0, dtype=np.float64, where=present) / np.maximum(present.sum(axis=0), 1)

    if "reading" in recipe:
        reading = recipe["reading"]
    elif present.all():
        reading = {}
    else:  # a matrix that was trained with missing values
        reading = {"missing": "keep"}

    codebook = dict(reading.get("codebook", {}))
    for column, feature_mean in zip(columns, means.tolist(), strict=True):
        entry = codebook.get(column, {})
        if entry.get("categories") or entry.get("fill") is not None:
            continue

        # A fill is in the table's units, so undo the codebook's standardization and then the source's scale.
        unstandardized = feature_mean * entry.get("deviation", 1.0) + entry.get("mean", 0.0)
        fill = unstandardized * recipe.get("scale", 1.0)
        if np.isfinite(fill):
            codebook[column] = {**entry, "fill": fill}

    return {**reading, "codebook": codebook}
