"""Export of boosted trees to XGBoost's and LightGBM's model formats, without needing either library.

Hansa's trees split on bins of scaled features, whereas both libraries compare raw values with thresholds. Each split is
therefore converted to the edge of its last left bin, and the training's feature scaling (the ``recipe``) is undone on
that edge. The base scores become single-leaf trees at the start of the ensemble.

TreeSHAP and the importance by cover read each node's cover: its Hessian sum in XGBoost, its row count in LightGBM. A
file states where they come from in the attribute ``cover``; see :mod:`hansa.learners.boosting.covers`.

References: XGBoost's documentation, "Introduction to Model IO", and its JSON model schema; the text format that
LightGBM 4 writes.
"""

from __future__ import annotations

import json
import math
import re
import warnings
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

import numpy as np

from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.learners.boosting.binning import to_float32, to_rounding_boundary
from hansa.learners.boosting.covers import compute_covers, describe_covers
from hansa.learners.boosting.gradient_boosting import Trees
from hansa.learners.boosting.grower import Tree

_XGBOOST_OBJECTIVES: Final = {
    "logistic": "binary:logistic",
    "softmax": "multi:softprob",
    "squared_error": "reg:squarederror",
    "absolute_error": "reg:absoluteerror",
    "poisson": "count:poisson",
    "cox": "survival:cox",
}
_LIGHTGBM_OBJECTIVES: Final = {
    "logistic": "binary sigmoid:1",
    "softmax": "multiclass num_class:{}",
    "squared_error": "regression",
    "absolute_error": "regression_l1",
    "poisson": "poisson",
    "cox": "poisson",
}
"""LightGBM's objective for each loss. It has no Cox loss, but the Poisson loss has the same link."""
_ZERO_MARGINS: Final = {"squared_error": "0", "absolute_error": "0", "poisson": "1", "cox": "1"}
"""XGBoost's base score is a prediction: these, and a classifier's 0.5, have a margin of 0."""
_XGBOOST_SPELLINGS: Final = str.maketrans({"[": "(", "]": ")", "<": "lt_"})
"""Replaces the characters that a ``DMatrix`` rejects in feature names."""
_NO_PARENT: Final = 2**31 - 1
_FLOAT32_ROUNDING: Final = 2.0**-24
"""The largest relative error of rounding to float32."""
_MAX_BIN_SHIFT: Final = 1e-3
"""The fraction of a bin by which rounding may move a split before the export is refused."""
_FLOAT32_MAX: Final = float(np.finfo(np.float32).max)
_FLOAT64_MAX: Final = float(np.finfo(np.float64).max)
_NAN_IS_MISSING: Final = 8
_MISSING_GOES_LEFT: Final = 2
"""Flags in LightGBM's ``decision_type``."""


def xgboost_model(trees: Trees, recipe: Mapping[str, Any] | None = None, names: Sequence[str] = ()) -> bytes:
    """Serialize an ensemble in XGBoost's JSON format.

    *Guarantees*: on float32 inputs, XGBoost's predictions equal the ensemble's to float32 precision. They lack the
    bound of ``non_negative``, of which the export warns.

    Args:
        trees: the ensemble.
        recipe: the feature scaling used in training. It is folded into the thresholds, so the file takes raw features;
            a value within rounding error of a threshold may then fall on either side.
        names: the feature names; empty for none. XGBoost allows no ``[``, ``]`` or ``<``; they become ``(``, ``)`` and
            ``lt_``.

    Raises:
        ConfigError: float32, to which XGBoost rounds its inputs, cannot resolve the splits on some features.
    """
    _require_known_link(trees, "XGBoost")

    unresolved = _find_unresolved_columns(trees, recipe or {})
    if unresolved:
        listed = ", ".join(repr(names[column]) if names else str(column) for column in unresolved)
        raise ConfigError(
            f"XGBoost rounds features to float32, which cannot resolve the splits on column {listed}, so its"
            " predictions would differ from the model's; export for LightGBM (.txt) or as .onnx, or subtract the"
            " column's offset and train again"
        )

    _warn_of_lost_bound(trees, "XGBoost")

    outputs = len(trees.start)
    columns = len(trees.bins.edges)
    encoded = [
        _encode_xgboost_tree(trees, tree, index, recipe or {}) for index, tree in enumerate(_prepend_base_scores(trees))
    ]
    model = {
        "gbtree_model_param": {"num_parallel_tree": "1", "num_trees": str(len(encoded))},
        "iteration_indptr": list(range(0, len(encoded) + 1, outputs)),
        "tree_info": [index % outputs for index in range(len(encoded))],
        "trees": encoded,
    }
    sizes = {"num_class": str(outputs if outputs > 1 else 0), "num_feature": str(columns), "num_target": "1"}

    base = _ZERO_MARGINS.get(trees.loss, "0.5")
    learner = {
        "attributes": {"cover": describe_covers(trees)},
        "feature_names": _deduplicate(names, [name.translate(_XGBOOST_SPELLINGS) for name in names]),
        "feature_types": ["float"] * len(names),
        "gradient_booster": {"model": model, "name": "gbtree"},
        "learner_model_param": {"base_score": base, "boost_from_average": "0", **sizes},
        "objective": _encode_xgboost_objective(trees.loss, outputs),
    }
    return json.dumps({"learner": learner, "version": [2, 1, 0]}, separators=(",", ":")).encode()


def _require_known_link(trees: Trees, library: str) -> None:
    if trees.loss == "survival":
        raise ConfigError(f"{library}'s format cannot express a risk by a horizon; export an .onnx file")


def _warn_of_lost_bound(trees: Trees, library: str) -> None:
    if trees.is_bounded:
        warnings.warn(
            f"the model predicts 0 in place of a negative value, which {library}'s format cannot express; apply"
            " max(prediction, 0) to its output, or export an .onnx file",
            stacklevel=3,
        )


def _encode_xgboost_objective(loss: str, outputs: int) -> dict[str, Any]:
    """Return XGBoost's objective for a loss, with the parameters that its schema has for it."""
    objective: dict[str, Any] = {"name": _XGBOOST_OBJECTIVES[loss]}
    if loss == "softmax":
        objective["softmax_multiclass_param"] = {"num_class": str(outputs)}
    elif loss == "poisson":
        objective["poisson_regression_param"] = {"max_delta_step": "0.7"}
    elif loss in ("logistic", "squared_error"):
        objective["reg_loss_param"] = {"scale_pos_weight": "1"}
    return objective


def _deduplicate(names: Sequence[str], cleaned: Sequence[str]) -> list[str]:
    """Return the cleaned names, with ``_`` appended to each changed name that would collide with another."""
    unique = list[str]()
    taken = {name for name, clean in zip(names, cleaned, strict=True) if name == clean}
    for name, clean in zip(names, cleaned, strict=True):
        candidate = clean
        while name != clean and candidate in taken:
            candidate += "_"
        taken.add(candidate)
        unique.append(candidate)

    return unique


def _find_unresolved_columns(trees: Trees, recipe: Mapping[str, Any]) -> list[int]:
    """Return the features with a split where rounding to float32 moves more than a thousandth of a bin across it."""
    splits_by_column = defaultdict[int, set[int]](set)  # each split as the number of bins that go left
    for tree in trees.trees:
        for node in np.flatnonzero(tree.column >= 0):
            splits_by_column[int(tree.column[node])].add(_count_left_bins(tree.left[node]))

    return [
        column for column in sorted(splits_by_column) if _is_unresolved(trees, column, splits_by_column[column], recipe)
    ]


def _is_unresolved(trees: Trees, column: int, splits: set[int], recipe: Mapping[str, Any]) -> bool:
    """Return whether float32 is too coarse for any of a feature's ``splits``, each given as its number of left bins."""
    edges = _to_raw(trees.bins.edges[column], column, recipe)

    # A split that sends all values the same way has no threshold.
    edge_indices = [bins - 1 for bins in splits if 0 < bins <= len(edges)]
    thresholds = edges[edge_indices]

    # A threshold that is a float32, or a rounding boundary between two, is exact.
    is_inexact = (to_float32(thresholds) != thresholds) & (to_rounding_boundary(thresholds) != thresholds)
    thresholds = thresholds[is_inexact]

    # A bin's width is the distance from the threshold to the nearest other edge.
    distances = np.abs(thresholds[:, None] - edges)
    bin_widths = np.where(distances > 0, distances, np.inf).min(axis=1, initial=np.inf)
    bin_widths = np.where(np.isfinite(bin_widths), bin_widths, _get_lone_edge_width(column, recipe))

    rounding_errors = np.abs(thresholds) * _FLOAT32_ROUNDING
    return bool((rounding_errors > _MAX_BIN_SHIFT * bin_widths).any())


def _get_lone_edge_width(column: int, recipe: Mapping[str, Any]) -> float:
    """Return the bin width to assume for a feature that has only one distinct edge."""
    if "mean" in recipe:  # a standardized feature has a known spread
        deviation: float = recipe["deviation"][column]
        return deviation
    if recipe.get("scale", 1.0) != 1:  # the spread is unknown, so do not warn
        return math.inf
    return 0.0  # an unscaled edge is inexact only if it separates values that are equal as float32


def _prepend_base_scores(trees: Trees) -> list[Tree]:
    """Return the trees, preceded by one single-leaf tree per output that holds the base score."""
    no_gain = np.zeros(1)
    base_trees = [
        Tree(
            column=np.array([-1]),
            left=np.zeros((1, trees.bins.count), np.bool_),
            child=np.array([0]),
            value=np.array([score]),
            gain=no_gain,
        )
        for score in trees.start
    ]

    # Both libraries define the gain without the factor 1/2.
    return [*base_trees, *(replace(tree, gain=2 * tree.gain) for tree in trees.trees)]


def _encode_xgboost_tree(trees: Trees, tree: Tree, index: int, recipe: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of ``tree``, which is at position ``index`` in the file. Each list has an entry per node."""
    count = len(tree.column)
    is_split = tree.column >= 0
    parents = np.full(count, _NO_PARENT)
    for node in np.flatnonzero(is_split):
        parents[tree.child[node] + np.arange(2)] = node

    # XGBoost stores a leaf's value where a split has its threshold.
    conditions = []
    for column, left, value in zip(tree.column.tolist(), tree.left, tree.value.tolist(), strict=True):
        if column >= 0:
            conditions.append(_xgboost_threshold(trees.bins.edges[column], left, column, recipe))
        else:
            conditions.append(_round_to_float32(value))

    goes_left_if_missing = is_split & tree.left[:, -1]
    hessians, _ = compute_covers(tree, trees.bins).T
    return {
        "base_weights": tree.value.tolist(),
        "categories": [],
        "categories_nodes": [],
        "categories_segments": [],
        "categories_sizes": [],
        "default_left": goes_left_if_missing.astype(int).tolist(),
        "id": index,
        "left_children": np.where(is_split, tree.child, -1).tolist(),
        "loss_changes": tree.gain.tolist(),
        "parents": parents.tolist(),
        "right_children": np.where(is_split, tree.child + 1, -1).tolist(),
        "split_conditions": conditions,
        "split_indices": np.maximum(tree.column, 0).tolist(),
        "split_type": [0] * count,
        "sum_hessian": hessians.tolist(),
        "tree_param": {
            "num_deleted": "0",
            "num_feature": str(len(trees.bins.edges)),
            "num_nodes": str(count),
            "size_leaf_vector": "1",
        },
    }


def _xgboost_threshold(edges: Array, left: Array, column: int, recipe: Mapping[str, Any]) -> float:
    """Return the float32 threshold t for which XGBoost's test x < t equals Hansa's test x <= edge."""
    edge = _raw_threshold(edges, left, column, recipe)
    if abs(edge) >= _FLOAT32_MAX:
        return float(np.copysign(_FLOAT32_MAX, edge))

    threshold = np.float32(edge)
    if float(threshold) <= edge:
        threshold = np.nextafter(threshold, np.float32(np.inf))
    return _round_to_float32(threshold)


def _raw_threshold(edges: Array, left: Array, column: int, recipe: Mapping[str, Any]) -> float:
    """Return the largest raw value that a split sends left; +inf if all values go left, -inf if none do."""
    bins = _count_left_bins(left)
    if bins == 0:
        return -math.inf
    if bins > len(edges):
        return math.inf
    return float(_to_raw(edges[bins - 1], column, recipe))


def _count_left_bins(left: Array) -> int:
    """Return the number of bins that a numeric split sends left, without the last one, which holds missing values."""
    return len(left) - 1 if left[:-1].all() else int(left.argmin())


def _to_raw(edges: Array, column: int, recipe: Mapping[str, Any]) -> Array:
    """Undo the feature scaling of a column's edges."""
    if "mean" in recipe:
        edges = edges * recipe["deviation"][column] + recipe["mean"][column]
    return edges * float(recipe.get("scale", 1.0))


def _round_to_float32(value: Any) -> float:
    """Round to the shortest decimal that identifies a float32; XGBoost parses longer ones inexactly."""
    return float(str(np.float32(value)))


def lightgbm_model(trees: Trees, recipe: Mapping[str, Any] | None = None, names: Sequence[str] = ()) -> bytes:
    """Serialize an ensemble in LightGBM's text format.

    *Guarantees*: LightGBM's predictions equal the ensemble's, apart from the bound of ``non_negative``.

    Args:
        trees, recipe, names: as in :func:`xgboost_model`. LightGBM allows no space, comma, colon, bracket or quote in a
            feature name; each becomes ``_``.
    """
    _require_known_link(trees, "LightGBM")
    _warn_of_lost_bound(trees, "LightGBM")

    outputs = len(trees.start)
    columns = len(trees.bins.edges)
    cleaned = [re.sub(r'[\s,:"\[\]{}]', "_", name) for name in names]
    feature_names = _deduplicate(names, cleaned) or [f"Column_{index}" for index in range(columns)]
    head = {
        "version": "v4",
        "num_class": outputs,
        "num_tree_per_iteration": outputs,
        "label_index": 0,
        "max_feature_idx": columns - 1,
        "objective": _LIGHTGBM_OBJECTIVES[trees.loss].format(outputs),
        "feature_names": " ".join(feature_names),
        "feature_infos": " ".join(["[-inf:inf]"] * columns),
        "cover": describe_covers(trees),
    }

    blocks = [
        {"Tree": index, **_encode_lightgbm_tree(trees, tree, recipe or {})}
        for index, tree in enumerate(_prepend_base_scores(trees))
    ]
    strings = ["\n".join(f"{key}={value}" for key, value in block.items()) for block in (head, *blocks)]

    return ("tree\n" + "\n\n".join(strings) + "\n\nend of trees\n").encode()


def _encode_lightgbm_tree(trees: Trees, tree: Tree, recipe: Mapping[str, Any]) -> dict[str, Any]:
    """Return a tree's fields. LightGBM numbers splits and leaves separately, and refers to leaf ``n`` as ``-n - 1``."""
    is_split = tree.column >= 0
    splits = np.flatnonzero(is_split)
    leaves = np.flatnonzero(~is_split)
    split_numbers = np.cumsum(is_split) - 1
    leaf_numbers = np.cumsum(~is_split, dtype=np.int64) - 1
    node_ids = np.where(is_split, split_numbers, -leaf_numbers - 1)

    edges = [
        _raw_threshold(trees.bins.edges[tree.column[node]], tree.left[node], tree.column[node], recipe)
        for node in splits
    ]

    goes_left_if_missing = tree.left[splits, -1]
    decision_types = np.where(goes_left_if_missing, _NAN_IS_MISSING | _MISSING_GOES_LEFT, _NAN_IS_MISSING)
    hessians, rows = compute_covers(tree, trees.bins).T

    fields: dict[str, Sequence[Any]] = {
        "split_feature": tree.column[splits].tolist(),
        "split_gain": tree.gain[splits].tolist(),
        "threshold": np.clip(edges, -_FLOAT64_MAX, _FLOAT64_MAX).tolist(),
        "decision_type": decision_types.tolist(),
        "left_child": node_ids[tree.child[splits]].tolist(),
        "right_child": node_ids[tree.child[splits] + 1].tolist(),
        "leaf_value": tree.value[leaves].tolist(),
        "leaf_weight": hessians[leaves].tolist(),
        "leaf_count": rows[leaves].astype(np.int64).tolist(),
        "internal_weight": hessians[splits].tolist(),
        "internal_count": rows[splits].astype(np.int64).tolist(),
    }
    strings = {name: " ".join(map(repr, values)) for name, values in fields.items() if len(values)}

    return {"num_leaves": len(leaves), "num_cat": 0, **strings, "is_linear": 0, "shrinkage": 1}
