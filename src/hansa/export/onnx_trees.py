"""Convert boosted trees to an ONNX graph.

Rounding a value to float32 can move it across a threshold, and a large target needs more than seven digits. The graph
therefore uses ``TreeEnsemble``, the only one of ONNX's tree operators that both compares and returns float64.

Source: the operator ``TreeEnsemble`` of ``ai.onnx.ml``, version 5.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any, Final

import numpy as np

from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.export.onnx_graph import IR_VERSION, OPSET, GraphPart, Value
from hansa.export.onnx_survival import compute_risks
from hansa.learners.boosting.gradient_boosting import Trees
from hansa.learners.boosting.grower import Tree
from hansa.learners.boosting.losses import MAX_EXPONENT

_ML_DOMAIN: Final = "ai.onnx.ml"
_ML_OPSET: Final = 5
_BRANCH_LEQ: Final = 0
"""The mode of a node that takes its true branch if the value is at most the threshold."""


def convert_trees(trees: Trees, *, rounds_to_float32: bool, skips_incomplete_rows: bool) -> Any:
    """Return a graph from float64 ``features`` to the probability of each class, or to one regression value per row.

    Args:
        trees: the ensemble.
        rounds_to_float32: whether the trees were trained on float32 features.
        skips_incomplete_rows: whether a row with a missing feature has no prediction, so that its output is NaN.
    """
    from onnx import TensorProto, helper

    part = GraphPart("trees")
    features = Value(part, "features")
    if rounds_to_float32 or trees.bins.float32:
        features = part.cast(part.cast(features, np.float32), np.float64)

    attributes = _encode_ensemble(trees)
    scores = part.apply("TreeEnsemble", features, domain=_ML_DOMAIN, **attributes)
    if trees.is_bounded:
        scores = part.apply("Max", scores, 0.0)

    output = _apply_inverse_link(trees, scores)
    if skips_incomplete_rows:
        is_incomplete = part.apply("IsNaN", part.apply("ReduceSum", features, np.array([1], np.int64)))
        output = part.apply("Where", is_incomplete, np.nan, output)

    n_columns = 1 if trees.loss == "survival" else attributes["n_targets"]
    graph = helper.make_graph(
        nodes=[*part.nodes, helper.make_node("Identity", [output.name], ["output"])],
        name="hansa",
        inputs=[helper.make_tensor_value_info("features", TensorProto.DOUBLE, ["rows", len(trees.bins.edges)])],
        outputs=[helper.make_tensor_value_info("output", TensorProto.DOUBLE, ["rows", n_columns])],
        initializer=part.constants,
    )
    opsets = [helper.make_opsetid("", OPSET), helper.make_opsetid(_ML_DOMAIN, _ML_OPSET)]
    return helper.make_model(graph, opset_imports=opsets, ir_version=IR_VERSION)


def _apply_inverse_link(trees: Trees, scores: Value) -> Value:
    loss = trees.loss
    part = scores.part
    if loss in ("logistic", "softmax"):
        return part.apply("Softmax", scores, axis=1)
    if loss == "survival":
        return compute_risks(scores, len(trees.start))
    if loss in ("poisson", "cox"):
        return part.apply("Exp", part.apply("Clip", scores, -MAX_EXPONENT, MAX_EXPONENT))
    return scores


def _encode_ensemble(trees: Trees) -> dict[str, Any]:
    """Return the attributes of the ``TreeEnsemble`` node that computes the raw scores."""
    from onnx import numpy_helper

    # A binary model's score z becomes the second of two, since softmax([0, z]) = [1 - sigmoid(z), sigmoid(z)].
    first_target = 1 if trees.loss == "logistic" else 0
    n_outputs = len(trees.start)

    # Entry [feature, k] is the threshold that sends the feature's first k bins to the left.
    thresholds = np.array([[-np.inf, *edges, np.inf] for edges in trees.bins.edges])

    # The operator has no base score, and each of its trees begins with a split.
    ensemble = [_make_constant_tree(score, trees.bins.count) for score in trees.start]
    for tree in trees.trees:
        has_split = tree.column[0] >= 0
        ensemble.append(tree if has_split else _make_constant_tree(tree.value[0], trees.bins.count))

    lists = defaultdict[str, list[Any]](list)
    for index, tree in enumerate(ensemble):
        _append_tree(lists, tree, thresholds, target=first_target + index % n_outputs)

    return {
        **lists,
        "n_targets": first_target + n_outputs,
        "nodes_modes": numpy_helper.from_array(np.full(len(lists["nodes_splits"]), _BRANCH_LEQ, np.uint8)),
        "nodes_splits": numpy_helper.from_array(np.array(lists["nodes_splits"])),
        "leaf_weights": numpy_helper.from_array(np.array(lists["leaf_weights"])),
    }


def _make_constant_tree(value: float, n_bins: int) -> Tree:
    """Return a tree with one split, both of whose leaves have this value."""
    return Tree(
        column=np.array([0, -1, -1]),
        left=np.ones((3, n_bins), np.bool_),
        child=np.array([1, 1, 2]),
        value=np.array([0.0, value, value]),
        gain=np.zeros(3),
    )


def _append_tree(lists: defaultdict[str, list[Any]], tree: Tree, thresholds: Array, target: int) -> None:
    """Add a tree to the operator's attributes, which number the splits and the leaves of all trees separately."""
    is_split = tree.column >= 0
    is_leaf = ~is_split
    first_split = len(lists["nodes_splits"])
    first_leaf = len(lists["leaf_weights"])
    numbers = np.where(is_split, first_split + is_split.cumsum(), first_leaf + is_leaf.cumsum()) - 1

    # The last bin holds the missing values.
    bin_goes_left = tree.left[is_split, :-1]
    missing_goes_left = tree.left[is_split, -1]
    if (bin_goes_left[:, 1:] > bin_goes_left[:, :-1]).any():
        raise ConfigError("a split of this model is not a threshold; export a .safetensors file instead")

    columns = tree.column[is_split]
    lists["tree_roots"].append(first_split)
    lists["nodes_featureids"] += columns.tolist()
    lists["nodes_splits"] += thresholds[columns, bin_goes_left.sum(axis=1)].tolist()
    lists["nodes_missing_value_tracks_true"] += missing_goes_left.astype(int).tolist()

    left_children = tree.child[is_split]
    for branch, children in (("true", left_children), ("false", left_children + 1)):
        lists[f"nodes_{branch}nodeids"] += numbers[children].tolist()
        lists[f"nodes_{branch}leafs"] += is_leaf[children].astype(int).tolist()

    lists["leaf_weights"] += tree.value[is_leaf].tolist()
    lists["leaf_targetids"] += [target] * int(is_leaf.sum())
