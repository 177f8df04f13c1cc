"""Attention inside ``vmap``, which has no rule for PyTorch's fused kernels and cannot draw a party's dropout masks.

The functions take the arguments of their counterparts in ``torch.nn.functional``, after the pass's dropout.
"""

from __future__ import annotations

import math
from functools import partial
from typing import Any

import torch

from hansa.client.torch_internals import safe_softmax
from hansa.learners.torch.accelerators.batched.dropout import Dropout
from hansa.learners.torch.accelerators.batched.stacks import apply_linear, run_kernel
from hansa.learners.torch.accelerators.errors import NotBatchableError


def scaled_dot_product_attention(
    dropout: Dropout,
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    attn_mask: torch.Tensor | None = None,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    *,
    scale: float | None = None,
    enable_gqa: bool = False,
) -> torch.Tensor:
    """Return ``dropout(softmax(scale * query key^T + mask)) value``."""
    if enable_gqa:
        key = key.repeat_interleave(query.shape[-3] // key.shape[-3], -3)
        value = value.repeat_interleave(query.shape[-3] // value.shape[-3], -3)

    if attn_mask is not None and attn_mask.dtype == torch.bool:
        attn_mask = _to_additive(~attn_mask, query.dtype)  # here, True means that a key takes part

    scores = _compute_scores(query, key, scale, attn_mask, is_causal)
    weights = scores.softmax(-1) if attn_mask is None else _softmax_or_zeros(scores)
    return _drop(dropout, weights, dropout_p) @ value


def multi_head_attention(
    dropout: Dropout,
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    embed_dim: int,
    heads: int,
    in_weight: torch.Tensor | None,
    in_bias: torch.Tensor | None,
    bias_k: torch.Tensor | None,
    bias_v: torch.Tensor | None,
    add_zero_attn: bool,
    dropout_p: float,
    out_weight: torch.Tensor,
    out_bias: torch.Tensor | None,
    **options: Any,
) -> tuple[torch.Tensor, torch.Tensor | None]:
    """Return the output of ``nn.MultiheadAttention``, shape (positions, examples, features), and its weights."""
    extra_keys = (bias_k, bias_v, options["static_k"], options["static_v"])
    if add_zero_attn or query.ndim != 3 or any(tensor is not None for tensor in extra_keys):
        raise NotBatchableError("its attention has additional keys, or no batch axis")

    # The examples come first, as they do in memory with batch_first=True.
    if in_weight is not None and query is key and key is value:
        packed = run_kernel(apply_linear, query.transpose(0, 1), in_weight, in_bias)
        projections = packed.unflatten(-1, (3, heads, -1)).unbind(2)
    else:
        matrices = [options[f"{name}_proj_weight"] for name in "qkv"] if in_weight is None else in_weight.chunk(3)
        biases = [None] * 3 if in_bias is None else in_bias.chunk(3)
        layers = zip((query, key, value), matrices, biases, strict=True)
        projections = [
            run_kernel(apply_linear, x.transpose(0, 1), matrix, bias).unflatten(-1, (heads, -1))
            for x, matrix, bias in layers
        ]

    # The shapes are (examples, heads, positions, features of a head).
    q, k, v = (projection.transpose(1, 2) for projection in projections)

    # PyTorch takes is_causal as a hint, and follows it instead of attn_mask only where its fused kernel can.
    need_weights = options["need_weights"]
    padding = options["key_padding_mask"]
    is_causal = options["is_causal"] and padding is None and not need_weights
    mask = None if is_causal else _merge_masks(options["attn_mask"], padding, heads, q.dtype)

    scores = _compute_scores(q, k, None, mask, is_causal)
    weights = scores.softmax(-1) if mask is None or need_weights else _softmax_or_zeros(scores)
    weights = _drop(dropout, weights, dropout_p if options["training"] else 0.0)

    attended = (weights @ v).transpose(1, 2).flatten(2)
    output = run_kernel(apply_linear, attended, out_weight, out_bias).transpose(0, 1)
    if not need_weights:
        return output, None
    return output, weights.mean(1) if options["average_attn_weights"] else weights


def _merge_masks(
    mask: torch.Tensor | None, padding: torch.Tensor | None, heads: int, dtype: torch.dtype
) -> torch.Tensor | None:
    """Return the sum of an attention mask and a key padding mask, which broadcasts to (examples, heads, queries, keys)."""
    if mask is not None:
        mask = _to_additive(mask, dtype)
        if mask.ndim == 3:
            mask = torch.unflatten(mask, 0, (-1, heads))

    if padding is None:
        return mask

    padding = _to_additive(padding, dtype)[:, None, None]
    return padding if mask is None else mask + padding


def _to_additive(mask: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    """Return a mask that is added to the scores; in a Boolean one, True excludes a key."""
    if mask.dtype != torch.bool:
        return mask
    return torch.zeros_like(mask, dtype=dtype).masked_fill(mask, -math.inf)


def _compute_scores(
    query: torch.Tensor, key: torch.Tensor, scale: float | None, mask: torch.Tensor | None, is_causal: bool
) -> torch.Tensor:
    if scale is None:
        scale = query.shape[-1] ** -0.5

    scores: torch.Tensor
    if query.shape[:-2] == key.shape[:-2]:
        scores = run_kernel(_multiply_by_keys, query, key) * scale
    else:  # several heads share their keys
        scores = query @ key.mT * scale

    if is_causal:
        scores = scores.add_(torch.full(scores.shape[-2:], -math.inf, dtype=scores.dtype, device=scores.device).triu(1))
    return scores if mask is None else scores + mask


def _multiply_by_keys(query: torch.Tensor, key: torch.Tensor) -> torch.Tensor:
    """Return ``query key^T``. As the weights of a dense layer, the keys get a gradient that needs no transposition."""
    scores = apply_linear(query.flatten(0, -3), key.flatten(0, -3), None)
    return scores.view(*query.shape[:-1], -1)


def _softmax_or_zeros(scores: torch.Tensor) -> torch.Tensor:
    """Return the softmax, but zeros for a query whose keys are all masked, as the fused kernels do."""
    weights: torch.Tensor = run_kernel(partial(safe_softmax, dim=-1), scores)
    return weights


def _drop(dropout: Dropout, weights: torch.Tensor, p: float) -> torch.Tensor:
    if not p:
        return weights
    return weights * dropout.draw_contiguous(weights, weights.shape, p, batch_axis=0)
