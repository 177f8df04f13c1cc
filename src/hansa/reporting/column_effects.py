"""The report's charts of each column's additive effect, computed from the model alone.

A run with proposed trees starts with an additive model, which it stores as trees on single columns. A column's effect is the
sum of all trees that test no other column, minus its mean over the training rows. The remaining trees hold the interactions.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import numpy as np
from markupsafe import Markup

from hansa.artifacts.prediction import read_schema
from hansa.artifacts.saved_run import SavedRun
from hansa.core.tensor import Array
from hansa.data.signature.affine import Affine, ColumnCode, list_columns
from hansa.errors import HansaError
from hansa.presentation import svg_charts
from hansa.presentation.html_blocks import EMPTY, captioned, chart_grid, collapsible, paragraph
from hansa.presentation.svg_charts import Series, number
from hansa.reporting import facts

if TYPE_CHECKING:
    from hansa.learners.boosting.gradient_boosting import Trees
    from hansa.learners.boosting.grower import Tree

_UNFOLDED_COLUMNS: Final = 6
_MAX_COLUMNS: Final = 60
_MAX_CATEGORIES: Final = 12
_SCALES: Final = {
    "logistic": "the log odds of the event",
    "poisson": "the logarithm of the prediction",
    "survival": "the log hazard of the event, averaged over time",
}


class Effect(NamedTuple):
    """What one column adds to the score.

    Args:
        column: the column.
        gain: the split gain of its trees.
        edges: for a number, the values at which the effect may change, in the table's unit; otherwise empty.
        values: the effect of each category, or up to each edge and above the last.
        of_empty: the effect of an empty cell; None if no training row had one.
    """

    column: ColumnCode
    gain: float
    edges: Array
    values: Array
    of_empty: float | None = None


def render_effects(run: SavedRun) -> Markup:
    """Render the effects; empty unless the folder has a model of proposed trees with one output, and its feature schema."""
    if not facts.get_table(facts.read_settings(run), "protocol").get("propose_trees"):
        return EMPTY

    from hansa.learners.boosting.boosted_trees import BoostedTrees  # it imports all of gradient boosting

    loss = facts.get_table(facts.read_settings(run), "learner").get("loss", "log_loss")
    try:
        recipe = read_schema(run.folder).get("recipe", {})
        if not recipe.get("columns") or "embeddings" in recipe:
            return EMPTY

        model = BoostedTrees(loss=loss).trees(run.params)
        if model.loss == "survival":  # its first output is the log hazard ratio
            model = replace(model, start=model.start[:1], trees=list(model.trees)[:: len(model.start)])
        effects, other_share = measure_effects(model, recipe) if len(model.start) == 1 else ([], 0.0)
    except HansaError, LookupError, TypeError, ValueError:  # the folder has no whole model, or is damaged
        return EMPTY
    if not effects:
        return EMPTY

    explanation = (
        f"Each chart shows what a column adds to {_SCALES.get(model.loss, 'the prediction')}, compared with the average"
        " training row. The charts have different scales, and show associations, not causes. The other trees combine several"
        f" columns, and are not shown: they add {other_share:.0%} of the model's fit, measured by the split gain."
    )
    charts = [_draw_effect(effect) for effect in effects[:_MAX_COLUMNS]]
    html = paragraph(explanation) + chart_grid(charts[:_UNFOLDED_COLUMNS])
    if len(charts) > _UNFOLDED_COLUMNS:
        title = f"The next {len(charts) - _UNFOLDED_COLUMNS} of {len(effects):,} columns"
        html += collapsible(title, chart_grid(charts[_UNFOLDED_COLUMNS:]))
    return html


def measure_effects(model: Trees, recipe: Mapping[str, Any]) -> tuple[list[Effect], float]:
    """Return the effects, the strongest first, and the other trees' share of the split gain."""
    columns = list(list_columns(recipe))
    column_of_feature = np.repeat(np.arange(len(columns)), [column.width for column in columns])

    trees_by_column: dict[int, list[Tree]] = {}
    total_gain = 0.0
    for tree in model.trees:
        total_gain += float(tree.gain.sum())
        tested = np.unique(column_of_feature[tree.column[tree.column >= 0]])
        if len(tested) == 1:
            trees_by_column.setdefault(int(tested[0]), []).append(tree)
    if not total_gain > 0:
        return [], 0.0

    affine = Affine.of(recipe)
    effects = [_measure_effect(model, trees, columns[index], affine) for index, trees in trees_by_column.items()]
    effects.sort(key=lambda effect: -effect.gain)
    return effects, max(0.0, 1 - sum(effect.gain for effect in effects) / total_gain)


def _measure_effect(model: Trees, trees: Sequence[Tree], column: ColumnCode, affine: Affine) -> Effect:
    gain = float(sum(tree.gain.sum() for tree in trees))
    features = slice(column.start, column.start + column.width)
    mean = affine.mean[features]
    deviation = affine.deviation[features]

    def score(inputs: Array) -> Array:
        x = np.zeros((len(inputs), len(model.bins.edges)))
        x[:, features] = inputs
        codes = model.bins.codes(x)
        scores: Array = np.sum([tree.value[tree.leaves(codes)] - _find_mean(tree) for tree in trees], axis=0)
        return scores

    if column.categories:
        n_categories = len(column.categories)
        encoded = np.arange(n_categories)[:, None] if column.is_ordinal else np.eye(n_categories)[:, -column.width :]
        return Effect(column, gain, np.zeros(0), score((encoded - mean) / deviation))

    edges = np.unique(model.bins.edges[column.start])
    scores = score(np.append(edges, [np.inf, np.nan])[:, None])

    # The root of the additive model's tree sends the empty cells to its right child.
    first = trees[0]
    has_empty_cells = first.cover is not None and first.left[0, :-1].all() and first.cover[first.child[0] + 1, 1] > 0
    return Effect(column, gain, edges * deviation + mean, scores[:-1], float(scores[-1]) if has_empty_cells else None)


def _find_mean(tree: Tree) -> float:
    """Return a tree's mean value over the training rows; 0 if it does not record them."""
    is_leaf = tree.column < 0
    if tree.cover is None or not tree.cover[is_leaf, 1].sum() > 0:
        return 0.0
    return float(np.average(tree.value[is_leaf], weights=tree.cover[is_leaf, 1]))


def _draw_effect(effect: Effect) -> Markup:
    name = effect.column.name
    values = effect.values.tolist()
    edges = effect.edges.tolist()
    caption = "" if effect.of_empty is None else f"An empty cell adds {_format_effect(effect.of_empty)}."

    changes = np.flatnonzero(np.diff(effect.values)).tolist()
    if len(edges) > 1 and len(changes) != 1:
        points = [(edge, values[index + side]) for index, edge in enumerate(edges) for side in (0, 1)]
        return captioned(svg_charts.lines(name, [Series("effect", points)], "value"), caption)

    if edges:
        edge = number(edges[changes[0] if changes else 0])
        by_level = {f"up to {edge}": values[0], f"above {edge}": values[-1]}
    else:
        by_level = dict(zip(effect.column.categories, values, strict=True))

    strongest = sorted(by_level, key=lambda level: -abs(by_level[level]))[:_MAX_CATEGORIES]
    if len(strongest) < len(by_level):
        caption = f"These are the {len(strongest)} strongest of {len(by_level):,} categories."
    shown = {level: value for level, value in by_level.items() if level in strongest}
    return captioned(svg_charts.bars(name, shown, format_value=_format_effect), caption)


def _format_effect(value: float) -> str:
    return f"{value:+z.2f}" if 0.005 <= abs(value) < 100 else number(value)
