"""The encoding of a tree ensemble as parameters, which are saved, sent and evaluated like any other model's.

:func:`encode_trees` describes the format.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

import numpy as np

from hansa.core.params import Layout, Params
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.learners.boosting.binning import Bins
from hansa.learners.boosting.gradient_boosting import Trees
from hansa.learners.boosting.grower import Tree
from hansa.learners.boosting.losses import HorizontalLossName
from hansa.learners.boosting.packed_trees import PackedTrees
from hansa.learners.survival import OUTPUTS_PER_CAUSE

_INVALID_PARAMS: Final = "these parameters do not encode a model of boosted trees"
_TENSOR_NAMES: Final = ("edges", "start", "ends", "column", "child", "value", "gain", "left")
"""The tensors of every encoded ensemble, in order; see :func:`encode_trees`."""
INFERRED_LOSS: Final = "squared_error"
"""The loss for numeric targets if the learner names none. An empty tensor of this name marks such a model."""
HORIZON: Final = "horizon"
"""The tensor that marks a model with the survival loss, and holds its horizon."""


def encode_trees(trees: Trees, *, has_edges: bool = True) -> Params:
    """Encode an ensemble as parameters, with one row per node and all trees concatenated.

    The tensors are:

    - ``edges``, shape (columns, bins - 2): each feature's bin edges. One bin lies above the last edge, and one more holds
      the missing values.
    - ``start``, shape (outputs,): the base score.
    - ``ends``, shape (trees,): the index after each tree's last node.
    - ``column``, ``child``, ``value`` and ``gain``, shape (nodes,), and ``cover``, shape (nodes, 2): as in :class:`Tree`.
    - ``left``, shape (nodes, ceil(bins / 8)): a bit per bin that says whether its rows go to the left child.

    Args:
        trees: the ensemble; every feature is numeric. One with fewer than ``bins.count - 2`` edges repeats its last.
        has_edges: if False, ``edges`` has the shape (columns, 0), for a receiver that has already binned its rows.
    """
    n_bins = trees.bins.count
    ensemble = trees.trees
    last_bins = np.array([len(edges) for edges in trees.bins.edges])
    left = [_pad_directions(tree, last_bins, n_bins) for tree in ensemble]

    edges: Array = np.zeros((len(last_bins), 0))
    if has_edges:
        edges = np.array([_pad_edges(column_edges, n_bins - 2) for column_edges in trees.bins.edges])

    tensors = {
        "edges": edges,
        "start": trees.start,
        "ends": np.cumsum([len(tree.column) for tree in ensemble]),
        "column": _concatenate([tree.column for tree in ensemble]),
        "child": _concatenate([tree.child for tree in ensemble]),
        "value": _concatenate([tree.value for tree in ensemble]),
        "gain": _concatenate([tree.gain for tree in ensemble]),
        "left": np.packbits(np.concatenate([np.zeros((0, n_bins), np.bool_), *left]), axis=1),
    }
    if not trees.bins.float32:  # the layout without this entry marks the inputs as float32
        covers = [np.zeros((len(tree.column), 2)) if tree.cover is None else tree.cover for tree in ensemble]
        tensors["cover"] = np.concatenate([np.zeros((0, 2)), *covers])
    if trees.is_loss_inferred:
        tensors[INFERRED_LOSS] = np.zeros(0)
    if trees.loss == "survival":
        tensors[HORIZON] = np.array([trees.horizon])

    return Params.of(tensors, dtype="float64")


def append_trees(params: Params, model: Trees, trees: Sequence[Tree]) -> Params:
    """Return the encoded ensemble ``params``, which decodes to ``model``, with more trees."""
    added = encode_trees(replace(model, trees=trees), has_edges=False)
    tensors = {
        name: params[name] if name in ("edges", "start", HORIZON) else np.concatenate([params[name], added[name]])
        for name in params.layout.names
    }
    tensors["ends"][len(model.trees) :] += len(params["column"])  # the new nodes follow the existing ones
    return Params.of(tensors, dtype="float64")


def encode_without_covers(model: Trees, trees: Sequence[Tree], *, has_edges: bool = True) -> Params:
    """Encode some of a model's trees for another party, without the row counts and Hessian sums of their nodes."""
    return encode_trees(replace(model, trees=[replace(tree, cover=None) for tree in trees]), has_edges=has_edges)


def _pad_directions(tree: Tree, last_bins: Array, count: int) -> Array:
    """Return ``tree.left`` for ``count`` bins per feature; ``last_bins`` holds each feature's last bin before padding."""
    padded = np.zeros((len(tree.column), count), np.bool_)
    padded[:, : tree.left.shape[1]] = tree.left  # a tree without a split has no bins
    if last_bins.min() == count - 2:
        return padded

    # Padding moves a feature's largest values to the last bin before that of missing values, so every added bin goes
    # the same way as the feature's last.
    source_bins = np.minimum(np.arange(count - 1), last_bins[tree.column][:, None])
    padded[:, :-1] = np.take_along_axis(padded, source_bins, axis=1)
    return padded


def _pad_edges(edges: Array, count: int) -> Array:
    """Repeat a feature's last edge until it has ``count`` of them."""
    if len(edges) == count:
        return edges

    last_edge = edges[-1] if len(edges) else 0.0
    return np.append(edges, np.full(count - len(edges), last_edge))


def _concatenate(parts: Sequence[Array]) -> Array:
    """Concatenate vectors as float64, even if there are none."""
    return np.concatenate([np.zeros(0), *parts])


def decode_trees(params: Params, loss: HorizontalLossName, *, bins: int = 2) -> Trees:
    """Decode the result of :func:`encode_trees`; ``bins`` is the number of bins per feature if that has no edges.

    Raises:
        ConfigError: the parameters do not encode an ensemble, or a path in one of its trees reaches no leaf.
    """
    if not _has_valid_layout(params.layout, bins) or not np.isfinite(params.flat).all():
        raise ConfigError(_INVALID_PARAMS)

    edges = params["edges"]
    start = params["start"]
    has_covers = "cover" in params.layout.names
    binning = Bins(edges.shape[1] + 2 if edges.size else bins, tuple(edges), float32=not has_covers)
    trees = PackedTrees(params, binning.count)
    if not trees.is_well_formed(len(edges)):
        raise ConfigError(_INVALID_PARAMS)

    if HORIZON in params.layout.names:
        return Trees("survival", binning, start, trees, horizon=params[HORIZON].item())

    is_loss_inferred = INFERRED_LOSS in params.layout.names
    loss_name: str
    if is_loss_inferred:
        loss_name = INFERRED_LOSS
    elif loss == "survival":  # without a horizon, the model predicts relative hazards
        loss_name = "cox"
    elif loss != "log_loss":
        loss_name = loss
    elif len(start) == 1:
        loss_name = "logistic"
    else:
        loss_name = "softmax"

    return Trees(loss_name, binning, start, trees, is_loss_inferred=is_loss_inferred)


def _has_valid_layout(layout: Layout, bins: int) -> bool:
    """Return whether a layout has the names and shapes that :func:`encode_trees` writes."""
    further_names = ((), ("cover",), ("cover", INFERRED_LOSS), ("cover", HORIZON))
    if layout.names not in [(*_TENSOR_NAMES, *names) for names in further_names]:
        return False

    shapes = dict(zip(layout.names, layout.shapes, strict=True))
    for name, shape in shapes.items():
        expected_ndim = 2 if name in ("edges", "left", "cover") else 1
        if len(shape) != expected_ndim:
            return False

    columns, n_edges = shapes["edges"]
    (outputs,) = shapes["start"]
    (nodes,) = shapes["column"]
    _, bytes_per_node = shapes["left"]
    bins = n_edges + 2 if n_edges else bins
    return (
        bool(columns and outputs)
        and shapes["child"] == shapes["value"] == shapes["gain"] == (nodes,)
        and shapes.get("cover", (nodes, 2)) == (nodes, 2)
        and (HORIZON not in shapes or (shapes[HORIZON] == (1,) and outputs % OUTPUTS_PER_CAUSE == 0))
        and bytes_per_node == math.ceil(bins / 8)
    )
