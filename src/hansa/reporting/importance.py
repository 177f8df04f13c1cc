"""The report's feature importance by source column, computed from the model alone.

For trees it is a column's share of the total split gain. For a linear model it is the standard deviation of the column's
term in the score, which for a standardized number is the magnitude of its coefficient. A number's bend is part of its term.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final

import numpy as np
from markupsafe import Markup

from hansa.artifacts.prediction import read_schema
from hansa.artifacts.saved_run import SavedRun
from hansa.core.model import bends
from hansa.core.model.scaling import Scaling
from hansa.core.params import Params
from hansa.data.signature.affine import Affine, add_scaling, list_columns
from hansa.errors import HansaError
from hansa.presentation import svg_charts
from hansa.presentation.html_blocks import EMPTY, captioned
from hansa.reporting import facts

_MAX_COLUMNS: Final = 15
_TREES: Final = ("boosted_trees", "xgboost", "lightgbm")
_LINEAR: Final = ("softmax", "linear")
_BEND_STD: Final = bends.SCALE * math.sqrt(1 - 2 / math.pi)
"""The standard deviation of a normal variable's bend, which is uncorrelated with the variable."""
_GAIN: Final = "Each column's share of the trees' total split gain, which favours columns with many distinct values."
_EFFECT: Final = (
    "Each column's share of the standardized coefficients. The model does not know how frequent a column's categories are,"
    " so they count equally."
)


def is_interpretable(run: SavedRun) -> bool:
    """Return whether the run's learner is one from whose model the report computes the columns' importance or effects."""
    return _get_learner_name(run) in (*_TREES, *_LINEAR)


def _get_learner_name(run: SavedRun) -> object:
    return facts.get_table(facts.read_settings(run), "learner").get("name")


def render_importance(run: SavedRun) -> Markup:
    """Render the most important columns; empty unless the folder has trees or a standardized linear model, and
    their feature schema.

    A hub's folder has no such schema. That matters, because members who may not fetch the model can read its report.
    """
    if not is_interpretable(run):
        return EMPTY

    measure, method = (measure_gains, _GAIN) if _get_learner_name(run) in _TREES else (measure_effects, _EFFECT)
    try:
        recipe = read_schema(run.folder).get("recipe", {})

        # A backbone's features have no meaning one by one, and are too correlated for their shares to be added up.
        by_column = measure(run.params, recipe) if recipe.get("columns") and "embeddings" not in recipe else {}
    except HansaError, LookupError, TypeError, ValueError:  # the folder has no whole model, or is damaged
        return EMPTY

    total = sum(by_column.values())
    if not 0 < total < np.inf:
        return EMPTY

    ranked = sorted(by_column, key=by_column.__getitem__, reverse=True)
    shares = {name: by_column[name] / total for name in ranked[:_MAX_COLUMNS]}
    if len(ranked) > len(shares):
        method += f" These are the first {len(shares)} of {len(ranked):,} columns."
    if run.statement is not None and run.statement.dp:
        method += " DP noise gives every column some share, so the order is rough."
    return captioned(svg_charts.bars("Feature importance", shares, format_value="{:.1%}".format), method)


def measure_gains(params: Params, recipe: Mapping[str, Any]) -> dict[str, float]:
    """Return each column's share of the split gain of boosted trees."""
    from hansa.learners.boosting.boosted_trees import BoostedTrees  # it imports all of gradient boosting

    gains = BoostedTrees().trees(params).importance()
    return {column.name: gains[column.start : column.start + column.width].sum() for column in list_columns(recipe)}


def measure_effects(params: Params, recipe: Mapping[str, Any]) -> dict[str, float]:
    """Return the standard deviation of each column's term in a linear model; nothing if a column's own spread is unknown."""
    if params.layout.scaling:
        recipe = add_scaling(recipe, Scaling.of(params))
    first_party: Mapping[str, Any] = next(iter(recipe.get("parties", {}).values()), {})
    recipe = {**recipe, **first_party}
    deviations = Affine.of(recipe).deviation

    first_bend = params["weight"].shape[1] - len(params.layout.bends)
    bend_inputs = {feature: first_bend + offset for offset, feature in enumerate(params.layout.bends)}

    effects = {}
    for column in list_columns(recipe):
        features = slice(column.start, column.start + column.width)
        weights = params["weight"][:, features].astype(np.float64)  # (outputs, features)
        if column.categories and not column.is_ordinal:
            n_dropped = len(column.categories) - column.width
            weights = np.pad(weights / deviations[features], ((0, 0), (n_dropped, 0))).std(axis=1)
        elif "mean" not in recipe and not column.code.keys() & {"mean", "deviation"}:
            return {}
        elif column.start in bend_inputs:
            weights = np.append(weights, _BEND_STD * params["weight"][:, bend_inputs[column.start]])
        effects[column.name] = float(np.linalg.norm(weights))

    return effects
