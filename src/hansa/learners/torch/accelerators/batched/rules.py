"""Batching rules: replacements for the PyTorch functions that ``vmap`` runs slowly, incorrectly or not at all.

The rules replace functions rather than layers, so they apply to any module that calls those functions. Each takes the
arguments of the function that it replaces. All other functions keep the rule of ``vmap``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, final

import torch
import torch.nn.functional as F
from torch.overrides import TorchFunctionMode

from hansa.learners.torch.accelerators.batched.attention import multi_head_attention, scaled_dot_product_attention
from hansa.learners.torch.accelerators.batched.dropout import Dropout
from hansa.learners.torch.accelerators.batched.recurrent import Stacks, run_elman, run_gru, run_lstm
from hansa.learners.torch.accelerators.batched.stacks import (
    apply_embedding,
    apply_linear,
    is_stacked,
    run_kernel,
)
from hansa.learners.torch.accelerators.errors import NotBatchableError


@final
class BatchingRules(TorchFunctionMode):
    """The context in which one forward pass uses the rules; it must be entered inside ``vmap``.

    Args:
        dropout: the masks of the pass.
        replaced_ids: the ids of the module's own tensors that stacks replace, and whose values are therefore stale.
    """

    def __init__(self, dropout: Dropout, replaced_ids: frozenset[int]) -> None:
        super().__init__()
        self._dropout = dropout
        self._replaced_ids = replaced_ids

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if not self._replaced_ids.isdisjoint(map(id, args)):
            raise NotBatchableError("its forward reaches a tensor through another reference than its layer's")

        kwargs = kwargs or {}
        if func in _RANDOM_RULES:
            return _RANDOM_RULES[func](self._dropout, *args, **kwargs)
        return _RULES.get(func, func)(*args, **kwargs)


def _linear(input: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None = None) -> Any:
    if weight.ndim != 2:
        return F.linear(input, weight, bias)
    return run_kernel(apply_linear, input, weight, bias)


def _embedding(input: torch.Tensor, weight: torch.Tensor, padding_idx: int | None = None, **options: Any) -> Any:
    """Look up each party's rows. The rule of ``vmap`` would read another party's row for an invalid index."""
    if options["max_norm"] is not None or options["scale_grad_by_freq"] or options["sparse"]:
        raise NotBatchableError("its embedding has max_norm, scale_grad_by_freq or sparse gradients")
    if not is_stacked(weight) or input.dtype not in (torch.int32, torch.int64):
        return F.embedding(input, weight)

    def look_up(indices: torch.Tensor, tables: torch.Tensor) -> torch.Tensor:
        rows = tables.shape[1]
        if indices.min() < 0 or indices.max() >= rows:
            raise IndexError("index out of range in an embedding")

        output = apply_embedding(indices, tables)
        if padding_idx is None:
            return output
        return torch.where((indices == padding_idx % rows)[..., None], output.detach(), output)

    return run_kernel(look_up, input, weight)


def _one_hot(tensor: torch.Tensor, num_classes: int = -1) -> Any:
    """Encode all parties' indices at once. The rule of ``vmap`` would return zeros for an invalid index."""
    if num_classes < 0:
        raise NotBatchableError("its one-hot encoding takes the number of classes from the batch")
    return run_kernel(partial(F.one_hot, num_classes=num_classes), tensor)


def _over_channels(function: Callable[..., torch.Tensor], x: torch.Tensor, *tensors: torch.Tensor | None) -> Any:
    """Call ``function(parties, x, *tensors)`` once, with the parties' channels side by side, as if they were one model's.

    The result stays in that memory order, so a following convolution, normalization or pooling needs no copy.
    """

    def kernel(images: torch.Tensor, *stacks: torch.Tensor | None) -> torch.Tensor:
        parties = len(images)
        merged = [None if stack is None else stack.flatten(0, 1).contiguous() for stack in stacks]
        output = function(parties, images.transpose(0, 1).flatten(1, 2), *merged)
        return torch.unflatten(output, 1, (parties, -1)).transpose(0, 1)

    return run_kernel(kernel, x, *tensors)


def _convolve(
    convolution: Callable[..., torch.Tensor],
    input: torch.Tensor,
    weight: torch.Tensor,
    bias: torch.Tensor | None = None,
    stride: Any = 1,
    padding: Any = 0,
    dilation: Any = 1,
    groups: int = 1,
) -> Any:
    if not is_stacked(weight) or input.ndim != weight.ndim:
        return convolution(input, weight, bias, stride, padding, dilation, groups)

    def convolve(parties: int, *tensors: torch.Tensor | None) -> torch.Tensor:
        return convolution(*tensors, stride, padding, dilation, parties * groups)

    return _over_channels(convolve, input, weight, bias)


def _group_norm(
    input: torch.Tensor, num_groups: int, weight: torch.Tensor | None, bias: torch.Tensor | None, eps: float
) -> Any:
    def normalize(parties: int, x: torch.Tensor, *affine: torch.Tensor | None) -> torch.Tensor:
        return torch.group_norm(x.contiguous(), parties * num_groups, affine[0], affine[1], eps)

    return _over_channels(normalize, input, weight, bias)


def _batch_norm(
    input: torch.Tensor,
    running_mean: torch.Tensor | None,
    running_var: torch.Tensor | None,
    weight: torch.Tensor | None,
    bias: torch.Tensor | None,
    **options: Any,
) -> Any:
    """Normalize each channel of each party by its own statistics. Stacked buffers are contiguous, so they change in place."""

    def normalize(parties: int, *tensors: Any) -> torch.Tensor:
        return F.batch_norm(*tensors, **options)

    return _over_channels(normalize, input, running_mean, running_var, weight, bias)


def _max_pool2d(input: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
    if input.ndim != 4:
        return F.max_pool2d(input, *args, **kwargs)

    def pool(parties: int, x: torch.Tensor) -> torch.Tensor:
        # PyTorch vectorizes pooling only over channels that are adjacent in memory.
        pooled: torch.Tensor = F.max_pool2d(x.contiguous(memory_format=torch.channels_last), *args, **kwargs)
        return pooled.contiguous()

    return _over_channels(pool, input)


def _view(tensor: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
    """Return a view, or a copy where the parties' axis lies between the axes that the view merges."""
    try:
        return tensor.view(*args, **kwargs)
    except RuntimeError:
        return tensor.reshape(*args, **kwargs)


def _dropout(dropout: Dropout, input: torch.Tensor, p: float, training: bool, inplace: bool) -> torch.Tensor:
    if not training or not p:
        return input

    mask = dropout.draw_as_traced(input, p)
    return input.mul_(mask) if inplace else input * mask


def _drop_channels(
    spatial_axes: int, dropout: Dropout, input: torch.Tensor, p: float, training: bool, inplace: bool
) -> torch.Tensor:
    if not training or not p:
        return input
    if input.ndim != 2 + spatial_axes:
        raise NotBatchableError("its channel dropout has no batch axis")

    mask = dropout.draw_contiguous(input, (*input.shape[:2], *[1] * spatial_axes), p, batch_axis=0)
    return input.mul_(mask) if inplace else input * mask


def _run_layers(
    kernel: Callable[..., Stacks],
    dropout: Dropout,
    x: torch.Tensor,
    initial: torch.Tensor | Sequence[torch.Tensor],
    parameters: Sequence[torch.Tensor],
    has_biases: bool,
    layers: int,
    p: float,
    training: bool,
    bidirectional: bool,
    batch_first: bool,
) -> Stacks:
    """Return the outputs and the final states of a stacked recurrent network."""
    directions = 2 if bidirectional else 1
    per_direction = 4 if has_biases else 2
    if not isinstance(has_biases, bool) or len(parameters) != layers * directions * per_direction:
        raise NotBatchableError("its recurrent layer has a projection, or reads a packed sequence")

    initial_states = [initial] if isinstance(initial, torch.Tensor) else initial
    if batch_first:
        x = x.transpose(0, 1)

    final_states = []
    for layer in range(layers):
        if layer and training and p:
            x = x * dropout.draw_contiguous(x, x.shape, p, batch_axis=1)

        outputs = []
        for is_reversed in range(directions):
            index = layer * directions + is_reversed
            weights = parameters[index * per_direction : (index + 1) * per_direction]
            states = [state[index] for state in initial_states]
            output, *states = run_kernel(kernel, x.flip(0) if is_reversed else x, *states, *weights)
            outputs.append(output.flip(0) if is_reversed else output)
            final_states.append(states)

        x = torch.cat(outputs, 2) if bidirectional else outputs[0]

    if batch_first:
        x = x.transpose(0, 1)
    return x, *(torch.stack(states) for states in zip(*final_states, strict=True))


def _run_cell(
    kernel: Callable[..., Stacks], x: torch.Tensor, state: torch.Tensor | Sequence[torch.Tensor], *weights: Any
) -> Any:
    """Return the next state of a recurrent cell, which is a sequence of one step."""
    if isinstance(state, torch.Tensor):
        return run_kernel(kernel, x[None], state, *weights)[1]
    return run_kernel(kernel, x[None], *state, *weights)[1:]


_run_tanh = partial(run_elman, torch.tanh)
_run_relu = partial(run_elman, torch.relu)

_RULES: dict[Any, Callable[..., Any]] = {
    F.linear: _linear,
    F.embedding: _embedding,
    F.one_hot: _one_hot,
    F.conv1d: partial(_convolve, F.conv1d),
    F.conv2d: partial(_convolve, F.conv2d),
    F.conv3d: partial(_convolve, F.conv3d),
    F.group_norm: _group_norm,
    F.batch_norm: _batch_norm,
    F.max_pool2d: _max_pool2d,
    torch.lstm_cell: partial(_run_cell, run_lstm),
    torch.gru_cell: partial(_run_cell, run_gru),
    torch.rnn_tanh_cell: partial(_run_cell, _run_tanh),
    torch.rnn_relu_cell: partial(_run_cell, _run_relu),
    torch.Tensor.view: _view,
}

_RANDOM_RULES: dict[Any, Callable[..., Any]] = {
    F.dropout: _dropout,
    F.dropout1d: partial(_drop_channels, 1),
    F.dropout2d: partial(_drop_channels, 2),
    F.dropout3d: partial(_drop_channels, 3),
    F.scaled_dot_product_attention: scaled_dot_product_attention,
    F.multi_head_attention_forward: multi_head_attention,
    torch.lstm: partial(_run_layers, run_lstm),
    torch.gru: partial(_run_layers, run_gru),
    torch.rnn_tanh: partial(_run_layers, _run_tanh),
    torch.rnn_relu: partial(_run_layers, _run_relu),
}
"""The rules of functions that may apply dropout, which receive the pass's masks as their first argument."""
