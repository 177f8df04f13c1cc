"""Stacked tensors, which have the parties on their first axis, and the way to reach them from inside ``torch.func.vmap``.

Inside ``vmap``, the model sees one party's tensors. A *kernel* is a function of the stacks behind them. Autograd runs
outside ``vmap``, so it records the kernel's own operations.

The public way out of ``vmap`` is the ``vmap`` method of an ``autograd.Function``, whose call costs as much as a small layer,
so this module uses private functions of PyTorch. If one is missing or has changed, the engine fails its trial and is not used.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, final

import torch

from hansa.client.torch_internals import add_batch_dim, get_vmap_interpreter, is_batched, unwrap_batched


def is_stacked(tensor: torch.Tensor | None) -> bool:
    """Return whether a tensor inside ``vmap`` has its own values for each party."""
    return tensor is not None and is_batched(tensor)


def run_kernel(kernel: Callable[..., Any], *tensors: torch.Tensor | None) -> Any:
    """Call ``kernel`` on the stacks behind ``tensors``, and return its tensor or tuple of tensors as the model sees them.

    A tensor that all parties share is expanded without a copy.
    """
    interpreter = get_vmap_interpreter()
    level = interpreter.level()
    parties = interpreter.batch_size()

    with interpreter.lower():
        stacks = [None if tensor is None else _unwrap(tensor, level, parties) for tensor in tensors]
        result = kernel(*stacks)

    if isinstance(result, tuple):
        return tuple(add_batch_dim(stack, 0, level) for stack in result)
    return add_batch_dim(result, 0, level)


def _unwrap(tensor: torch.Tensor, level: int, parties: int) -> torch.Tensor:
    stack, axis = unwrap_batched(tensor, level)
    if axis is None:
        return stack.expand(parties, *stack.shape)
    return stack.movedim(axis, 0) if axis else stack


def multiply(rows: torch.Tensor, matrices: torch.Tensor) -> torch.Tensor:
    """Return each party's product of ``rows``, shape (parties, n, k), and ``matrices``, shape (parties, k, m).

    In the first step, the parties' weights are one expanded matrix, and a single large product serves all of them.
    """
    if matrices.stride(0):
        return torch.bmm(rows, matrices)

    # The result is not a view, because autograd forbids changing a view that a custom function returns.
    product = rows.new_empty((*rows.shape[:2], matrices.shape[2]))
    torch.mm(rows.flatten(0, 1), matrices[0], out=product.flatten(0, 1))
    return product


def apply_linear(x: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None) -> torch.Tensor:
    """Apply each party's dense layer to the last axis of its part of ``x``."""
    rows = x.reshape(len(x), -1, x.shape[-1])
    output: torch.Tensor = _Linear.apply(rows, weight, bias)
    return output.view(*x.shape[:-1], -1)


@final
class _Linear(torch.autograd.Function):
    """A dense layer on stacks. Unlike that of ``baddbmm``, its weight gradient has the memory order of the weights."""

    @staticmethod
    def forward(ctx: Any, rows: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None) -> torch.Tensor:
        ctx.save_for_backward(rows, weight)
        output = multiply(rows, weight.mT)
        return output if bias is None else output.add_(bias[:, None])

    @staticmethod
    def backward(ctx: Any, *grads: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        rows, weight = ctx.saved_tensors
        needs_rows, needs_weight, needs_bias = ctx.needs_input_grad
        grad = grads[0].contiguous()
        return (
            multiply(grad, weight) if needs_rows else None,
            torch.bmm(grad.mT, rows) if needs_weight else None,
            grad.sum(1) if needs_bias else None,
        )


def apply_embedding(indices: torch.Tensor, tables: torch.Tensor) -> torch.Tensor:
    """Return the rows of each party's table, shape (parties, rows, features), at its part of ``indices``."""
    output: torch.Tensor = _Embedding.apply(indices, tables)
    return output


@final
class _Embedding(torch.autograd.Function):
    """A lookup in stacked tables. Merging them would copy them, and the gradient of indexing is not deterministic."""

    @staticmethod
    def forward(ctx: Any, indices: torch.Tensor, tables: torch.Tensor) -> torch.Tensor:
        parties = torch.arange(len(tables), device=tables.device).view(-1, *[1] * (indices.ndim - 1))
        ctx.merged_indices = indices + parties * tables.shape[1]
        ctx.shape = tables.shape
        return tables[parties, indices]

    @staticmethod
    def backward(ctx: Any, *grads: torch.Tensor) -> tuple[None, torch.Tensor]:
        merged = torch.ops.aten.embedding_dense_backward(
            grads[0], ctx.merged_indices, ctx.shape[0] * ctx.shape[1], padding_idx=-1, scale_grad_by_freq=False
        )
        return None, merged.view(ctx.shape)
