"""Conversion of a PyTorch module to an ONNX graph, for real features or for token IDs."""

from __future__ import annotations

import logging
import warnings
from typing import Any, Final

import numpy as np
import torch

from hansa.core.escaping import printable
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import ConfigError, MissingExtra

_TRACED_ROWS: Final = 3
"""PyTorch fixes an axis of size 0 or 1 as a constant."""


class TextModel(torch.nn.Module):
    """A ``transformers`` model as a function from token IDs and their attention mask to its logits or hidden states."""

    def __init__(self, model: torch.nn.Module) -> None:
        super().__init__()
        self.model = model

    def forward(self, input_ids: torch.Tensor, attention_mask: torch.Tensor) -> torch.Tensor:
        """Return the model's first output."""
        options = {"use_cache": False} if getattr(self.model.config, "use_cache", False) else {}
        output: torch.Tensor = self.model(input_ids=input_ids, attention_mask=attention_mask, **options)[0]
        return output


def is_text_model(module: torch.nn.Module) -> bool:
    """Return whether a module is a ``transformers`` model of text, possibly with adapters."""
    return getattr(module, "main_input_name", "") == "input_ids"


def make_inputs(module: torch.nn.Module, shape: tuple[int, ...], rows: int, are_integers: bool) -> dict[str, Array]:
    """Return random inputs by their name in the graph: token IDs if the module needs them, else normal numbers."""
    rng = Key.root(0).child("export").generator()
    dtype = next((parameter.dtype for parameter in module.parameters()), torch.float32)
    reals = rng.normal(size=(rows, *shape)).astype(np.float64 if dtype == torch.float64 else np.float32)
    layers = [layer for layer in module.modules() if isinstance(layer, torch.nn.Embedding | torch.nn.EmbeddingBag)]
    if not layers:
        return {"features": reals}

    may_take_reals = not are_integers and not is_text_model(module)
    if may_take_reals and _accepts(module, reals):
        return {"features": reals}

    # A transformer's first embedding is its vocabulary. Elsewhere, each column may have a smaller one of its own.
    is_transformer = any(is_text_model(layer) for layer in module.modules())
    size = layers[0].num_embeddings if is_transformer else min(layer.num_embeddings for layer in layers)
    tokens = rng.integers(0, size, (rows, *shape))
    padding = getattr(module, "padding", None)
    if isinstance(padding, int) and shape[-1] > 1:
        tokens[0, ..., -1] = padding

    if not is_text_model(module):
        return {"features": tokens}

    # Mask one token, so that the mask takes part in the check, unless that would leave its row empty.
    mask = np.ones_like(tokens)
    if shape[-1] > 1:
        mask[0, -1] = 0
    return {"input_ids": tokens, "attention_mask": mask}


def _accepts(module: torch.nn.Module, x: Array) -> bool:
    """Return whether the module takes real features, as one does that casts some columns for its embeddings.

    If it does, ``x`` is changed in place so that all of its values are valid there.
    """
    try:
        with torch.no_grad():
            module(torch.from_numpy(np.zeros_like(x)))
    except (RuntimeError, TypeError, ValueError, IndexError):
        return False

    x[:] = np.minimum(np.abs(x), 0.99)  # such a column becomes index 0, which every embedding has
    return True


def run(module: torch.nn.Module, inputs: dict[str, Array]) -> Array:
    """Return the module's output for the inputs of :func:`make_inputs`."""
    with torch.no_grad():
        output: Array = _wrap(module)(*map(torch.from_numpy, inputs.values())).double().numpy()
    return output


def _wrap(module: torch.nn.Module) -> torch.nn.Module:
    return TextModel(module).eval() if is_text_model(module) else module


def convert(module: torch.nn.Module, shape: tuple[int, ...], are_integers: bool) -> Any:
    """Return the module's ONNX model. Its batch axis is dynamic, and so is the sequence axis of tokens, if it may vary.

    Raises:
        MissingExtra: the ``export`` extra is not installed.
        ConfigError: PyTorch cannot export the module.
    """
    try:
        import onnxscript as _  # noqa: F401
    except ImportError:
        raise MissingExtra("ONNX export of a PyTorch module", "export") from None

    logging.getLogger("torch.onnx").setLevel(logging.ERROR)  # silence warnings about missing vision packages
    inputs = make_inputs(module, shape, _TRACED_ROWS, are_integers)
    examples = tuple(map(torch.from_numpy, inputs.values()))
    axes = {0: torch.export.Dim.DYNAMIC}
    if not examples[0].is_floating_point() and len(shape) == 1 and _takes_shorter(module, inputs):
        axes[1] = torch.export.Dim.AUTO

    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # warnings about PyTorch internals
            program = torch.onnx.export(
                _wrap(module),
                examples,
                dynamo=True,
                dynamic_shapes=(axes,) * len(examples),
                input_names=list(inputs),
                output_names=["output"],
                verbose=False,
            )
    except Exception as error:
        cause = error.__cause__ or error  # the outer error is only ANSI-coloured debugging advice
        lines = str(cause).strip().splitlines()
        reason = printable(lines[0] if lines else type(cause).__name__)
        raise ConfigError(
            f"PyTorch cannot export this module to ONNX for features of shape {shape} and type {examples[0].dtype}: {reason}"
        ) from error

    assert program is not None
    model = program.model_proto
    _name_axes(model.graph)
    return model


def _takes_shorter(module: torch.nn.Module, inputs: dict[str, Array]) -> bool:
    """Return whether the module also runs on sequences that are one token shorter."""
    try:
        run(module, {name: np.ascontiguousarray(values[:, 1:]) for name, values in inputs.items()})
    except (RuntimeError, ValueError, IndexError, AssertionError):
        return False
    return True


def _name_axes(graph: Any) -> None:
    """Replace PyTorch's symbols for the dynamic axes by ``rows`` and ``length``."""
    names = {}
    for value in graph.input:
        for dim, name in zip(value.type.tensor_type.shape.dim, ("rows", "length"), strict=False):
            if dim.dim_param:
                names[dim.dim_param] = name
    for value in (*graph.input, *graph.output, *graph.value_info):
        for dim in value.type.tensor_type.shape.dim:
            if dim.dim_param in names:
                dim.dim_param = names[dim.dim_param]
