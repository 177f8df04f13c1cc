"""Lazily decoded ensembles and cached scores, against ensembles that are encoded and scored from scratch."""

from dataclasses import replace

import numpy as np
import pytest

from hansa.core.examples import Examples
from hansa.core.params import Params
from hansa.errors import ConfigError
from hansa.learners import BoostedTrees, GradientBoosting
from hansa.learners.boosting import packed_trees
from hansa.learners.boosting.encoding import append_trees, decode_trees, encode_trees
from hansa.learners.boosting.grower import route_rows
from hansa.learners.boosting.packed_trees import ScoreCache

X = np.random.default_rng(0).normal(size=(200, 4))


def train(classes, learning_rate=0.3):
    y = X[:, :classes].argmax(axis=1)
    trees = GradientBoosting(rounds=4, learning_rate=learning_rate, max_depth=3, max_bins=11).train(X, y)
    return decode_trees(encode_trees(trees), "log_loss"), y


def keep_first(model, count):
    return encode_trees(replace(model, trees=model.trees[:count]))


@pytest.mark.parametrize("classes", [2, 3])
@pytest.mark.parametrize("count", [0, 1, 3])
def test_appending_equals_encoding_all(classes, count):
    model, _ = train(classes)
    before = keep_first(model, count)
    appended = append_trees(before, decode_trees(before, "log_loss"), model.trees[count:])
    assert appended.layout == encode_trees(model).layout
    np.testing.assert_array_equal(appended.flat, encode_trees(model).flat)


@pytest.mark.parametrize("classes", [2, 3])
def test_cached_scores_equal_fresh_ones_as_models_grow_shrink_and_change(classes):
    cache, first, second = ScoreCache(), train(classes)[0], train(classes, 0.1)[0]
    for model, count, rows in [(first, 0, 200), (first, 2, 200), (first, 3, 50), (first, 4, 200), (first, 1, 200),
                               (second, 3, 200), (second, 3, 200)]:  # fmt: skip
        decoded = decode_trees(keep_first(model, count), "log_loss")
        scores = cache.score(decoded.trees, decoded.start, decoded.bins, Examples(X, X[:, 0], np.arange(rows)))
        np.testing.assert_array_equal(scores, decoded.scores(X[:rows]))
        scores += 1  # the caller owns the result


def test_evaluating_after_each_round_routes_rows_through_each_tree_once(monkeypatch):
    model, y = train(2, 0.21)
    routed = []
    monkeypatch.setattr(packed_trees, "route_rows", lambda tree, codes: routed.append(tree) or route_rows(tree, codes))
    for count in range(5):
        BoostedTrees().evaluate(keep_first(model, count), Examples(X, y))
    assert len(routed) == 4


@pytest.mark.parametrize(
    ("name", "index", "value"),
    [("ends", 0, 0), ("ends", 0, -3), ("ends", 1, 1e6), ("ends", -1, 1e6), ("ends", 0, 2), ("child", 0, 0),
     ("child", 0, 14), ("column", 0, 4)],
)  # fmt: skip
def test_malformed_ensemble_is_rejected(name, index, value):
    tensors = {key: array.copy() for key, array in keep_first(train(2)[0], 4).tensors().items()}
    tensors[name][index] = value
    with pytest.raises(ConfigError, match="do not encode"):
        decode_trees(Params.of(tensors, dtype="float64"), "log_loss")
