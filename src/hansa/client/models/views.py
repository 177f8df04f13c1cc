"""The choice of the view for a script's model."""

from __future__ import annotations

import sys
from typing import Any

from hansa.client import trees
from hansa.client.models.keras import KerasView
from hansa.client.models.nnx import NnxView
from hansa.client.models.pytorch import TorchView
from hansa.client.models.sklearn import SklearnView
from hansa.client.models.tree import TreeView
from hansa.client.tensors import ModelView


def make_view(model: Any, prefix: str = "") -> ModelView:
    """Return the view of a model. ``prefix`` precedes the names of a torch module's tensors.

    Raises:
        TypeError: the model is of no supported kind.
    """
    if _is_instance(model, "keras", "Layer"):  # first, because on PyTorch a layer is also a torch module
        return KerasView(model)
    if hasattr(model, "named_parameters"):
        return TorchView(model, prefix)
    if _is_instance(model, "flax.nnx", "Module"):
        return NnxView(model)
    if _is_instance(model, "sklearn.base", "BaseEstimator"):
        return SklearnView(model)
    if trees.list_children(model) is not None:
        return TreeView(model)

    raise TypeError(
        "expected a model of PyTorch, Keras 3, Flax NNX or scikit-learn, or arrays in a dict, a list or a JAX pytree,"
        f" not {type(model).__name__}"
    )


def _is_instance(model: Any, module: str, class_name: str) -> bool:
    return isinstance(model, getattr(sys.modules.get(module), class_name, ()))
