"""XGBoost as the local tree learner for federated bagging and cyclic boosting.

Hansa computes the gradients, and XGBoost grows one round's trees on them as a custom objective. The gradients are
divided by a ``unit`` near their size; see :func:`~hansa.learners.boosting.external_trees.compute_gradients`. The default
numbers in this module are XGBoost's own.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, final

import numpy as np
import xgboost
from xgboost.core import XGBoostError

from hansa.config import validation
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import ConfigError
from hansa.learners.boosting.boosted_trees import BoostedTrees
from hansa.learners.boosting.external_trees import (
    PER_MACHINE,
    LibraryTrees,
    ParsedNode,
    ParsedSplit,
    compute_gradients,
    convert_tree,
    derive_seed,
    finish_trees,
    get_positive_int,
    make_leaf,
    to_matrix,
)
from hansa.learners.boosting.gradient_boosting import Trees
from hansa.learners.boosting.grower import Tree
from hansa.learners.boosting.losses import POISSON_MAX_STEP
from hansa.learners.boosting.model_formats import xgboost_model

_OBJECTIVES: Final = {
    "binary:logistic": "binary",
    "multi:softprob": "multiclass",
    "multi:softmax": "multiclass",
    "reg:squarederror": "squared_error",
    "reg:absoluteerror": "absolute_error",
    "count:poisson": "poisson",
    "survival:cox": "cox",
}
_SUBSAMPLE_PARAMS: Final = ("subsample", "colsample_bytree", "colsample_bylevel", "colsample_bynode")
_SUPPORTED_PARAMS: Final = (
    "objective",
    "num_class",
    "max_bin",
    "num_parallel_tree",
    *_SUBSAMPLE_PARAMS,
    "eta",
    "learning_rate",
    "gamma",
    "min_split_loss",
    "max_depth",
    "min_child_weight",
    "max_delta_step",
    "lambda",
    "reg_lambda",
    "alpha",
    "reg_alpha",
    "tree_method",
    "scale_pos_weight",
    "grow_policy",
    "max_leaves",
    "monotone_constraints",
    "interaction_constraints",
)
_REJECTED_PARAMS: Final = {
    "base_score": "the base score is computed from the data of all parties",
    **dict.fromkeys(("nthread", "device"), PER_MACHINE),
    "enable_categorical": "categorical columns are one-hot encoded",
    "eval_metric": "use the learner's 'metrics'",
    "booster": "only 'gbtree' is supported",
}


@final
@dataclass(frozen=True)
class XGBoost(LibraryTrees):
    """XGBoost at each party, for :class:`hansa.horizontal.FederatedGBDT` with ``bagging`` or ``cyclic``.

    Each party grows trees on its own rows, in bins that all parties share. The model has the format of
    :class:`~hansa.learners.BoostedTrees`, and ``run.model()`` returns it as an ``xgboost.Booster`` that predicts the
    same, up to float32 rounding.

    >>> learner = XGBoost({"objective": "binary:logistic", "eta": 0.3, "max_depth": 4})
    >>> x = np.random.default_rng(0).normal(size=(300, 2)).astype(np.float32)
    >>> import hansa as hs
    >>> data = hs.data.arrays(x, (x.sum(axis=1) > 0).astype(int)).partition(hs.data.IID(), parties=3)
    >>> run = hs.simulate(hs.Plan(hs.FederatedGBDT(rounds=5, bagging=True, reveal_histograms=True), learner), data)
    >>> run.metrics["test_accuracy"] > 0.8, run.model().num_boosted_rounds()
    (True, 16)

    Args:
        params: by XGBoost's own names, as ``xgboost.train`` takes them; ``objective`` is one of ``binary:logistic``, ``multi:softprob``, ``multi:softmax``,
            ``reg:squarederror``, ``reg:absoluteerror``, ``count:poisson`` and ``survival:cox``, which is stratified by
            party. ``reg:absoluteerror`` sets each leaf to its median residual, whereas XGBoost 3.4 and later smooth that loss.
            Constraints use column indices, as in ``interaction_constraints=[[0, 1], [2]]``.
        metrics: as for :class:`~hansa.learners.BoostedTrees`.

    Raises:
        ConfigError: a parameter is invalid or unsupported.
    """

    def __post_init__(self) -> None:
        self._validate(_SUPPORTED_PARAMS, _REJECTED_PARAMS, XGBoostError)

    @property
    def form(self) -> BoostedTrees:
        """The equivalent :class:`~hansa.learners.BoostedTrees` learner, which defines the model format."""
        n_trees = get_positive_int("XGBoost", self.params, "num_parallel_tree", 1)
        sample_rates = [validation.real(f"XGBoost: {name!r}", self.params.get(name, 1.0)) for name in _SUBSAMPLE_PARAMS]
        if n_trees > 1 and min(sample_rates) == 1:
            raise ConfigError("XGBoost: 'num_parallel_tree' would grow identical trees; set 'subsample' below 1")

        # XGBoost does the sampling. The rate is passed on only because BoostedTrees rejects a forest that samples nothing.
        subsample = 1.0 if n_trees == 1 else min(sample_rates)
        return self._make_form(_OBJECTIVES, num_parallel_tree=n_trees, subsample=subsample)

    def grow(
        self, model: Trees, codes: Array, y: Array, scores: Array, rng: Key, *, weights: Array | None = None
    ) -> Sequence[Tree]:
        """Run one XGBoost boosting round from the current ``scores`` and return the new trees."""
        trees_per_output = self.form.num_parallel_tree
        bins = model.bins.count
        outputs = len(model.start)
        if not len(y):
            return [make_leaf(bins)] * (outputs * trees_per_output)

        positive_weight = self._get_number(1.0, "scale_pos_weight")
        gradient, hessian, unit = compute_gradients(model.loss, scores, y, weights, positive_weight)
        settings = self._make_settings(model, unit, rng)

        # The Hessians are scaled as in XGBoost's own objectives.
        if model.loss == "softmax":
            hessian = 2 * hessian
        elif model.loss == "poisson":
            # Hansa's Hessian already has the factor exp(POISSON_MAX_STEP), which the user's max_delta_step replaces.
            hessian = hessian * np.exp(settings["max_delta_step"] - POISSON_MAX_STEP)

        dummy_labels = np.zeros(len(y))  # the custom objective ignores them
        dmatrix = xgboost.DMatrix(to_matrix(codes, bins), dummy_labels, nthread=1)
        booster = xgboost.train(settings, dmatrix, num_boost_round=1, obj=lambda *_: (gradient, hessian))

        return finish_trees(
            trees=_read_trees(booster, outputs, bins),
            unit=unit,
            loss=model.loss,
            codes=codes,
            residuals=y - scores[:, 0],
            weights=weights,
            rate=self._get_number(0.3, "eta", "learning_rate") / trees_per_output,
        )

    def _make_settings(self, model: Trees, unit: float, rng: Key) -> dict[str, Any]:
        """Return the user's parameters, with those that make XGBoost deterministic and keep the shared bins."""
        settings = {
            **self._rescale_params(unit),
            "max_bin": model.bins.count,
            "base_score": 0.5,
            "nthread": 1,
            "verbosity": 0,
            "seed": derive_seed(rng),
        }
        if model.loss == "poisson":
            settings["max_delta_step"] = self._get_number(POISSON_MAX_STEP, "max_delta_step")

        is_regression = self.form.numbers
        if is_regression:
            settings["objective"] = "reg:squarederror"  # the others would refit the leaves to the dummy labels

        groups = settings.get("interaction_constraints")
        if isinstance(groups, tuple):  # XGBoost reads sequences as feature names; indices need a JSON string
            settings["interaction_constraints"] = json.dumps(groups)
        return settings

    def to_native(self, params: Params) -> Any:
        """Return an ``xgboost.Booster`` with these trees."""
        return xgboost.Booster(model_file=bytearray(xgboost_model(self.form.trees(params))))


def _read_trees(booster: xgboost.Booster, outputs: int, bins: int) -> list[Tree]:
    """Return a booster's trees. XGBoost groups them by class, whereas in Hansa the classes alternate."""
    trees = json.loads(booster.save_raw("json"))["learner"]["gradient_booster"]["model"]["trees"]
    order = np.arange(len(trees)).reshape(outputs, -1).T.ravel()
    return [_parse_tree(trees[index], bins) for index in order.tolist()]


def _parse_tree(tree: Mapping[str, Any], bins: int) -> Tree:
    """Convert a tree of XGBoost's JSON model. Its thresholds apply to bin indices, on which it was trained."""
    bin_indices = np.arange(bins - 1)  # without the last bin, which holds the missing values

    def parse_node(node: int) -> ParsedNode:
        left = tree["left_children"][node]
        right = tree["right_children"][node]
        condition = tree["split_conditions"][node]  # a leaf's value, or a split's threshold
        if left < 0:
            return float(condition)

        goes_left = np.append(bin_indices < condition, bool(tree["default_left"][node]))
        return ParsedSplit(tree["split_indices"][node], goes_left, tree["loss_changes"][node], children=(left, right))

    return convert_tree(0, parse_node, bins)
