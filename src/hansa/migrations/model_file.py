"""Model files of 0.1.0 (version 1), which have no metadata and so do not record their layout.

The layout is the order of the model's tensors, and which of them are buffers. :func:`assemble` reads it from the
checkpoint or guesses it from the tensors' names, and :func:`order_for` corrects it once the learner is known.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import numpy as np

from hansa.core.examples import Examples
from hansa.core.learner import Learner, SupportsNativeModel
from hansa.core.params import Layout, Params
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.migrations import checkpoint

_BUFFER_SUFFIXES: Final = ("running_mean", "running_var")
_WEIGHT_PREFIXES: Final = ("weight", "coef")


def assemble(tensors: Mapping[str, Array], folder: Path) -> Params:
    """Return the parameters of a model file without a layout; safetensors has sorted its tensors by name.

    Their order is that in the folder's checkpoint. Without one it is by layer, with weights before biases and batch
    normalization statistics last, which is right for the NumPy learners and for ``nn.Sequential``.
    """
    saved = checkpoint.read_model(folder)
    if saved is not None and set(saved.params.layout.names) == set(tensors):
        return _arrange(tensors, list(saved.params.layout.names), list(saved.params.layout.buffers))

    names = sorted(tensors, key=_layer_sort_key)
    buffers = [name for name in tensors if name.endswith(_BUFFER_SUFFIXES)]
    return _arrange(tensors, names, buffers)


def order_for(learner: Learner, params: Params) -> Params:
    """Return parameters from :func:`assemble` in the order of the learner that trained them."""
    tensors = params.tensors()
    if type(learner).__module__.startswith("hansa.learners.torch") and isinstance(learner, SupportsNativeModel):
        return _order_as_torch_module(learner.to_native(params), params, tensors)

    for _, layout in probe_layouts(learner, params):
        if set(layout.names) == set(tensors):
            return _arrange(tensors, list(layout.names), list(layout.buffers))
    return params


def _order_as_torch_module(module: Any, params: Params, tensors: Mapping[str, Array]) -> Params:
    """Return the parameters in the order of a PyTorch module, or unchanged if its tensors have other names.

    :func:`probe_layouts` cannot serve here, because a PyTorch learner needs the true input shape for ``init``.
    """
    trained = [name for name, parameter in module.named_parameters() if parameter.requires_grad]
    frozen = [name for name, parameter in module.named_parameters() if not parameter.requires_grad]
    buffers = frozen + [name for name, _ in module.named_buffers() if name in tensors]
    if {*trained, *buffers} == set(tensors):
        return _arrange(tensors, trained + buffers, buffers)
    return params


def probe_layouts(learner: Learner, params: Params) -> Iterator[tuple[int, Layout]]:
    """Initialize the learner on dummy data of every plausible shape, and yield each input width with its layout.

    Any dimension of any tensor may be the input width or the number of classes. The last target is for regression.
    """
    sizes = sorted({size for shape in params.layout.shapes for size in shape})
    targets = [np.arange(max(size, 2)) for size in sizes] + [np.array([0.5, 1.5], np.float32)]
    for width in sizes:
        for y in targets:
            with contextlib.suppress(Exception):  # a learner may reject a wrong guess in any way
                examples = Examples(np.ones((len(y), width), np.float32), y)
                yield width, learner.init(Key.root(0), examples).layout


def _layer_sort_key(name: str) -> tuple[list[str], bool, str]:
    """Return a key that sorts tensor names by layer, with layer 2 before layer 10, and a layer's weights first."""
    *layer_path, tensor_name = name.split(".")
    padded_path = [re.sub(r"\d+", lambda digits: digits[0].zfill(9), part) for part in layer_path]
    is_weight = tensor_name.startswith(_WEIGHT_PREFIXES)
    return padded_path, not is_weight, tensor_name


def _arrange(tensors: Mapping[str, Array], names: list[str], buffers: list[str]) -> Params:
    """Return the tensors as parameters in the order of ``names``."""
    has_float64 = any(tensor.dtype == np.float64 for tensor in tensors.values())
    dtype = "float64" if has_float64 else "float32"
    return Params.of({name: tensors[name] for name in names}, buffers, dtype)
