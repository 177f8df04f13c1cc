"""Export gradient-boosted trees in the XGBoost and LightGBM model formats."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from hansa.core.learner import Learner
from hansa.core.params import Params
from hansa.errors import ConfigError
from hansa.learners.boosting.external_trees import GrowsTrees
from hansa.learners.boosting.gradient_boosting import Trees
from hansa.learners.boosting.model_formats import lightgbm_model, xgboost_model


def to_xgboost(
    learner: Learner, params: Params, recipe: Mapping[str, Any] | None = None, names: Sequence[str] = ()
) -> bytes:
    """Serialize boosted trees in XGBoost's JSON format.

    *Guarantees*: for float32 inputs, XGBoost's predictions match ``learner.predict`` to float32 precision.

    Args:
        learner: the run's learner, such as :class:`~hansa.learners.BoostedTrees`.
        params: the trained model.
        recipe: the feature scaling used in training. If given, the export takes unscaled values, and a value within
            rounding error of a split threshold may fall on either side.
        names: the feature names, if any.

    Raises:
        ConfigError: the learner is not a tree model, or float32 cannot resolve the splits on some feature.
    """
    trees = _route_missing(_trees("XGBoost", learner, params), recipe)
    return xgboost_model(trees, recipe, names)


def to_lightgbm(
    learner: Learner, params: Params, recipe: Mapping[str, Any] | None = None, names: Sequence[str] = ()
) -> bytes:
    """Serialize boosted trees in LightGBM's text format.

    *Guarantees*: LightGBM's predictions match ``learner.predict``.

    Args:
        learner, params, recipe: as for :func:`to_xgboost`.
        names: the feature names; characters that LightGBM forbids are replaced by ``_``.

    Raises:
        ConfigError: the learner is not a tree model.
    """
    trees = _route_missing(_trees("LightGBM", learner, params), recipe)
    return lightgbm_model(trees, recipe, names)


def _route_missing(trees: Trees, recipe: Mapping[str, Any] | None) -> Trees:
    """Send a missing value where its imputed value goes, if the recipe has a ``fill`` per feature (NaN for none)."""
    if not recipe or "fill" not in recipe:
        return trees

    fills = (np.array(recipe["fill"]) - recipe.get("mean", 0.0)) / recipe.get("deviation", 1.0)
    fill_bins = trees.bins.codes(fills[None])[:, 0]

    # ``tree.left[node, bin]`` says whether a bin goes left, and the last bin holds the missing values.
    routed = []
    for tree in trees.trees:
        is_split = tree.column >= 0
        nodes = np.flatnonzero(is_split & ~np.isnan(fills[tree.column]))
        left = tree.left.copy()
        left[nodes, -1] = left[nodes, fill_bins[tree.column[nodes]]]
        routed.append(replace(tree, left=left))

    return replace(trees, trees=routed)


def _trees(library: str, learner: Learner, params: Params) -> Trees:
    if not isinstance(learner, GrowsTrees):
        raise ConfigError(f"{library} export needs boosted trees, but {type(learner).__name__} has none; use .onnx")
    return learner.form.trees(params)
