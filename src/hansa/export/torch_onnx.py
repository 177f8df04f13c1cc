"""Conversion of a PyTorch module to an ONNX graph, for real features or for token IDs.

PyTorch exports a module by tracing it on example inputs. A run does not keep its data, so :func:`make_inputs` infers
from the module what it takes, and draws random inputs of that kind. :func:`convert` traces the module on them, and
:func:`run` computes the outputs with which the caller checks the graph.
"""

from __future__ import annotations

import logging
import warnings
from collections.abc import Sequence
from typing import Any, Final

import numpy as np
import torch

from hansa.core.escaping import printable
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.errors import ConfigError, MissingExtra

_TRACED_ROWS: Final = 3
"""The batch size of the trace. PyTorch would fix an axis of size 0 or 1 as a constant."""
_MAX_BELOW_ONE: Final = 0.99
"""A feature from 0 to this value becomes index 0 when it is cast to an integer, and every embedding has that index."""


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
    """Return random inputs by their name in the graph: token IDs if the module needs them, else normal numbers.

    Args:
        module: the module that will take them.
        shape, rows: each input has the shape ``(rows, *shape)``.
        are_integers: whether the training features were integers.
    """
    rng = Key.root(0).child("export").generator()
    dtype = next((parameter.dtype for parameter in module.parameters()), torch.float32)
    real_dtype = np.float64 if dtype == torch.float64 else np.float32
    reals = rng.normal(size=(rows, *shape)).astype(real_dtype)

    embeddings = [layer for layer in module.modules() if isinstance(layer, torch.nn.Embedding | torch.nn.EmbeddingBag)]
    if not embeddings:
        return {"features": reals}

    # A module may take real features, and cast some of their columns to indices for its embeddings.
    may_take_reals = not are_integers and not is_text_model(module)
    if may_take_reals and _accepts(module, np.zeros_like(reals)):
        return {"features": np.minimum(np.abs(reals), _MAX_BELOW_ONE)}

    tokens = _draw_tokens(module, embeddings, rows, shape, rng)
    if not is_text_model(module):
        return {"features": tokens}

    # Mask one token, so that the mask takes part in the check, unless that would leave its row empty.
    mask = np.ones_like(tokens)
    if shape[-1] > 1:
        mask[0, -1] = 0
    return {"input_ids": tokens, "attention_mask": mask}


def _draw_tokens(
    module: torch.nn.Module,
    embeddings: Sequence[torch.nn.Embedding | torch.nn.EmbeddingBag],
    rows: int,
    shape: tuple[int, ...],
    rng: np.random.Generator,
) -> Array:
    """Return valid token IDs of shape ``(rows, *shape)``. The first row ends with the padding token, if there is one."""
    # A transformer's first embedding is its vocabulary. Elsewhere, each column may have a smaller one of its own.
    if any(is_text_model(layer) for layer in module.modules()):
        vocabulary_size = embeddings[0].num_embeddings
    else:
        vocabulary_size = min(layer.num_embeddings for layer in embeddings)
    tokens = rng.integers(0, vocabulary_size, (rows, *shape))

    padding = getattr(module, "padding", None)
    if isinstance(padding, int) and shape[-1] > 1:
        tokens[0, ..., -1] = padding
    return tokens


def _accepts(module: torch.nn.Module, x: Array) -> bool:
    """Return whether the module runs on the features ``x``."""
    try:
        with torch.no_grad():
            module(torch.from_numpy(x))
    except RuntimeError, TypeError, ValueError, IndexError:
        return False
    return True


def run(module: torch.nn.Module, inputs: dict[str, Array]) -> Array:
    """Return the module's output for the inputs of :func:`make_inputs`."""
    with torch.no_grad():
        output: Array = _wrap(module)(*map(torch.from_numpy, inputs.values())).double().numpy()
    return output


def _wrap(module: torch.nn.Module) -> torch.nn.Module:
    """Return the module as a function from positional tensors to one tensor."""
    return TextModel(module).eval() if is_text_model(module) else module


def convert(module: torch.nn.Module, shape: tuple[int, ...], are_integers: bool) -> Any:
    """Return the module's ONNX model. Its batch axis is dynamic, and so is the sequence axis of tokens, if it may vary.

    Raises:
        MissingExtra: the ``export`` extra is not installed.
        ConfigError: PyTorch cannot export the module.
    """
    inputs = make_inputs(module, shape, _TRACED_ROWS, are_integers)

    axes = {0: torch.export.Dim.DYNAMIC}
    is_token_sequence = len(shape) == 1 and all(values.dtype.kind != "f" for values in inputs.values())
    if is_token_sequence and _takes_shorter(module, inputs):
        axes[1] = torch.export.Dim.AUTO

    return trace(_wrap(module), {name: torch.from_numpy(values) for name, values in inputs.items()}, axes)


def trace(module: torch.nn.Module, inputs: dict[str, torch.Tensor], axes: dict[int, Any]) -> Any:
    """Return the ONNX model of a module on these inputs, which all have the dynamic ``axes``. It raises as :func:`convert`."""
    try:
        import onnxscript as _  # noqa: F401
    except ImportError:
        raise MissingExtra("ONNX export of a PyTorch module", "export") from None

    logging.getLogger("torch.onnx").setLevel(logging.ERROR)  # silence warnings about missing vision packages
    examples = tuple(inputs.values())
    shape = tuple(examples[0].shape[1:])

    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # warnings about PyTorch internals
            program = torch.onnx.export(
                module,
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
    except RuntimeError, ValueError, IndexError, AssertionError:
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
