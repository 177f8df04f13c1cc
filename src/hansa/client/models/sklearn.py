"""A scikit-learn estimator that can continue from given weights: a linear model or a multilayer perceptron."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, final

import numpy as np

from hansa.client import trees
from hansa.client.tensors import ModelTensor, ModelView, convert_like, fit_arrays

_LINEAR_WEIGHTS: Final = ("coef_", "intercept_")
_MLP_WEIGHTS: Final = ("coefs_", "intercepts_")


@final
class SklearnView(ModelView):
    """Names the tensors after the estimator's attributes, such as ``coef_`` or ``coefs_.0``.

    Raises:
        TypeError: the estimator's ``fit`` would discard the global model.
    """

    def __init__(self, estimator: Any) -> None:
        self._estimator = estimator
        settings = estimator.get_params(deep=False)
        self._is_linear = "fit_intercept" in settings

        has_weights = self._is_linear or "hidden_layer_sizes" in settings
        restarts = "warm_start" not in settings or settings.get("solver") == "liblinear" or settings.get("average")
        if restarts or not has_weights:
            raise TypeError(
                f"{estimator!r} cannot continue from a global model; use a linear model or an MLP that supports"
                " warm_start, without liblinear or average. Of a pipeline, pass the last step"
            )

    def get_tree(self) -> dict[str, Any]:
        names = _LINEAR_WEIGHTS if self._is_linear else _MLP_WEIGHTS
        if not hasattr(self._estimator, names[0]):
            raise ValueError(
                f"{type(self._estimator).__name__} has no weights before it is fitted; first fit it on a few made-up rows"
                " that include every class"
            )
        return {name: getattr(self._estimator, name) for name in names}

    def list_tensors(self) -> dict[str, ModelTensor]:
        if self._is_linear and not hasattr(self._estimator, "coef_"):
            return {}
        return {name: ModelTensor(value, "trainable") for name, value in trees.flatten(self.get_tree()).items()}

    def load(self, arrays: Mapping[str, Any]) -> None:
        self._estimator.warm_start = True  # otherwise fit() starts from scratch
        if not self._is_linear:
            super().load(arrays)
            return

        # An unfitted linear model takes its shapes from the run. An intercept may be a plain number.
        own = self.get_all() or {name: np.zeros_like(arrays.get(name, ())) for name in _LINEAR_WEIGHTS}
        for name, array in fit_arrays(arrays, own).items():
            setattr(self._estimator, name, convert_like(own[name], array))
