"""LightGBM as the local tree learner for federated bagging and cyclic boosting.

Hansa computes the gradients, and LightGBM grows one round's trees on them as a custom objective. The gradients are
divided by a ``unit`` near their size; see :func:`~hansa.learners.boosting.external_trees.compute_gradients`. The default
numbers in this module are LightGBM's own.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, final

import lightgbm
import numpy as np
from lightgbm.basic import LightGBMError

from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array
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
    make_leaf,
    to_matrix,
)
from hansa.learners.boosting.gradient_boosting import Trees
from hansa.learners.boosting.grower import Tree
from hansa.learners.boosting.model_formats import lightgbm_model

_OBJECTIVES: Final = {
    "binary": "binary",
    "multiclass": "multiclass",
    "regression": "squared_error",
    **dict.fromkeys(("regression_l1", "l1", "mae"), "absolute_error"),
    "poisson": "poisson",
    "cox": "cox",
}
_SUPPORTED_PARAMS: Final = (
    "objective",
    "num_class",
    "max_bin",
    "learning_rate",
    "num_leaves",
    "max_depth",
    "min_data_in_leaf",
    "min_child_samples",
    "min_sum_hessian_in_leaf",
    "min_child_weight",
    "bagging_fraction",
    "subsample",
    "bagging_freq",
    "subsample_freq",
    "feature_fraction",
    "colsample_bytree",
    "feature_fraction_bynode",
    "lambda_l1",
    "reg_alpha",
    "lambda_l2",
    "reg_lambda",
    "min_gain_to_split",
    "min_split_gain",
    "max_delta_step",
    "extra_trees",
    "path_smooth",
    "scale_pos_weight",
    "is_unbalance",
    "monotone_constraints",
    "interaction_constraints",
)
_REJECTED_PARAMS: Final = {
    **dict.fromkeys(("num_threads", "device_type", "verbose"), PER_MACHINE),
    "early_stopping_round": "use the protocol's 'stop' for early stopping",
    "metric": "use the learner's 'metrics'",
    "num_iterations": "use the protocol's 'rounds'",
    **dict.fromkeys(("boosting", "boosting_type"), "only 'gbdt' is supported"),
    "categorical_feature": "categorical columns are one-hot encoded",
}


@final
@dataclass(frozen=True)
class LightGBM(LibraryTrees):
    """LightGBM at each party, for :class:`hansa.horizontal.FederatedGBDT` with ``bagging`` or ``cyclic``.

    Each party grows trees on its own rows, in bins that all parties share. The model has the format of
    :class:`~hansa.learners.BoostedTrees`, and ``run.model()`` returns it as a ``lightgbm.Booster`` that predicts the same.

    >>> LightGBM({"objective": "multiclass", "num_class": 3, "num_leaves": 15}).form.classes
    3

    Args:
        params: LightGBM's own parameters, as ``lightgbm.train`` takes them. ``objective`` is one of ``binary``,
            ``multiclass``, ``regression``, ``regression_l1``, ``poisson`` and ``cox``. LightGBM itself lacks ``cox``,
            which is stratified by party.
            Any positive ``bagging_freq`` resamples the rows in every round.
        metrics: as for :class:`~hansa.learners.BoostedTrees`.

    Raises:
        ConfigError: a parameter is invalid or unsupported.
    """

    def __post_init__(self) -> None:
        self._validate(_SUPPORTED_PARAMS, _REJECTED_PARAMS, LightGBMError)

    @property
    def form(self) -> BoostedTrees:
        """The equivalent :class:`~hansa.learners.BoostedTrees` learner, which defines the model format."""
        return self._make_form(_OBJECTIVES)

    def grow(
        self, model: Trees, codes: Array, y: Array, scores: Array, rng: Key, *, weights: Array | None = None
    ) -> Sequence[Tree]:
        """Run one LightGBM boosting round from the current ``scores`` and return the new trees."""
        bins = model.bins.count
        outputs = len(model.start)
        if not len(y):
            return [make_leaf(bins)] * outputs

        balanced_weights = self._balance_classes(model.loss, y, weights)
        positive_weight = self._get_number(1.0, "scale_pos_weight")
        gradient, hessian, unit = compute_gradients(model.loss, scores, y, balanced_weights, positive_weight)
        if model.loss == "softmax":
            hessian = hessian * outputs / (outputs - 1)  # as in LightGBM's own objective

        # LightGBM runs before the number of rows is tested, so that it validates the settings at every party.
        trees = self._fit_trees(codes, bins, gradient, hessian, unit, rng) or [make_leaf(bins)] * outputs
        rate = self._get_number(0.1, "learning_rate")
        if len(y) < self._get_number(20, "min_data_in_leaf", "min_child_samples"):  # too few rows for any leaf
            return [make_leaf(bins)] * outputs

        # LightGBM leaves a tree without a split at 0, but a party with one class must still move the model.
        for output, tree in enumerate(trees):
            has_only_root = len(tree.column) == 1
            if has_only_root:
                value = self._fit_root(gradient[:, output].sum(), hessian[:, output].sum(), unit)
                trees[output] = make_leaf(bins, rate * value)

        return finish_trees(
            trees=trees,
            unit=unit,
            loss=model.loss,
            codes=codes,
            residuals=y - scores[:, 0],
            weights=weights,
            rate=rate,
        )

    def _balance_classes(self, loss: str, y: Array, weights: Array | None) -> Array | None:
        """Return the sample weights, with the rarer class upweighted if ``is_unbalance`` is set."""
        is_unbalance = str(self.params.get("is_unbalance")).lower() in ("true", "+")  # LightGBM's spellings of true
        if loss != "logistic" or not is_unbalance or y.min() == y.max():
            return weights

        counts = np.bincount(y)
        class_weights: Array = (counts.max() / counts)[y]
        return class_weights if weights is None else class_weights * weights

    def _fit_trees(self, codes: Array, bins: int, gradient: Array, hessian: Array, unit: float, rng: Key) -> list[Tree]:
        """Return LightGBM's tree for each output; none if the rows cannot be split, which LightGBM rejects."""
        rows, outputs = gradient.shape
        sampled_rows = rows * self._get_number(1.0, "bagging_fraction", "subsample")
        settings = self._make_settings(rows, outputs, bins, unit, rng)

        # Constructing the dataset validates the settings, so it comes first even if there is nothing to train on.
        dataset = lightgbm.Dataset(to_matrix(codes, bins), np.zeros(rows), params=settings).construct()
        has_varying_feature = np.ptp(codes, axis=1).any()
        if sampled_rows < 1 or not has_varying_feature:
            return []

        grad_hess = (gradient, hessian) if outputs > 1 else (gradient[:, 0], hessian[:, 0])
        settings["objective"] = lambda *_: grad_hess
        tree_info = lightgbm.train(settings, dataset, num_boost_round=1).dump_model()["tree_info"]
        return [_parse_tree(tree["tree_structure"], bins) for tree in tree_info]

    def _make_settings(self, rows: int, outputs: int, bins: int, unit: float, rng: Key) -> dict[str, Any]:
        """Return the user's parameters, with those that make LightGBM deterministic and keep the shared bins as they are."""
        settings = {
            **self._rescale_params(unit),
            "objective": "none",
            "max_bin": bins,
            "min_data_in_bin": 1,
            "bin_construct_sample_cnt": rows,
            "num_threads": 1,
            "verbosity": -1,
            "seed": derive_seed(rng),
            "deterministic": True,
            "force_col_wise": True,
            "feature_pre_filter": False,
            "num_class": outputs,
        }
        groups = settings.get("interaction_constraints")
        if isinstance(groups, tuple):  # LightGBM ignores groups unless they are lists
            settings["interaction_constraints"] = [list(group) for group in groups]
        return settings

    def _fit_root(self, gradient: float, hessian: float, unit: float) -> float:
        """Return LightGBM's leaf value, before shrinkage, for these sums over all rows."""
        if hessian < max(self._get_number(1e-3, "min_sum_hessian_in_leaf", "min_child_weight"), 1e-300):
            return 0.0

        l1 = self._get_number(0.0, "lambda_l1", "reg_alpha") / unit
        l2 = self._get_number(0.0, "lambda_l2", "reg_lambda")
        step = max(abs(gradient) - l1, 0.0) / (hessian + l2)
        max_step = self._get_number(0.0, "max_delta_step") / unit
        if max_step > 0:
            step = min(step, max_step)
        return float(-np.sign(gradient) * step)

    def to_native(self, params: Params) -> Any:
        """Return a ``lightgbm.Booster`` with these trees."""
        return lightgbm.Booster(model_str=lightgbm_model(self.form.trees(params)).decode())


def _parse_tree(root: Mapping[str, Any], bins: int) -> Tree:
    """Convert a tree of LightGBM's model dump. Its thresholds apply to bin indices, on which it was trained."""
    values = np.arange(bins - 1)

    def parse_node(node: Mapping[str, Any]) -> ParsedNode:
        if "leaf_value" in node:
            return float(node["leaf_value"])

        # If a feature has no missing values at this party, LightGBM treats NaN as 0, the first bin.
        missing_goes_left = node["missing_type"] != "NaN" or bool(node["default_left"])
        goes_left = np.append(values <= node["threshold"], missing_goes_left)
        children = (node["left_child"], node["right_child"])
        return ParsedSplit(node["split_feature"], goes_left, node["split_gain"], children)

    return convert_tree(root, parse_node, bins)
