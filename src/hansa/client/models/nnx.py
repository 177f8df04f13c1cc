"""A module of Flax NNX. The parameters of other JAX libraries are plain trees."""

from __future__ import annotations

import sys
from typing import Any, final

from hansa.client.tensors import ModelTensor, ModelView, is_float


@final
class NnxView(ModelView):
    """Each ``Param`` is trainable, and any other variable is a statistic. Random keys are left out, and their counts are counters."""

    def __init__(self, model: Any) -> None:
        self._model = model

    def list_tensors(self) -> dict[str, ModelTensor]:
        nnx = sys.modules["flax.nnx"]
        tensors = {}
        for path, node in nnx.iter_graph(self._model):
            if not isinstance(node, nnx.Variable) or isinstance(node, nnx.RngKey) or not hasattr(node, "shape"):
                continue

            role = "counter" if isinstance(node, nnx.RngCount) else "statistic"
            if isinstance(node, nnx.Param) and is_float(node):
                role = "trainable"
            tensors[".".join(map(str, path))] = ModelTensor(node, role)

        return tensors
