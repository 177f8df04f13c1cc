"""Lets DP-SGD drop an example whose token is outside an embedding, on a GPU too.

The CPU raises an error for such a token, and DP-SGD drops the example. A GPU instead becomes unusable for the rest of the
process, and the failed training would reveal that the example was sampled.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, final

import torch
import torch.nn.functional as F
from torch.overrides import TorchFunctionMode


@final
class CheckedEmbeddings(TorchFunctionMode):
    """Makes an embedding return NaN for an example with an invalid index, so that its gradient is not finite."""

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        if func not in (F.embedding, F.embedding_bag):
            return func(*args, **kwargs)

        indices, weight, *other_args = args
        valid_indices = indices.clamp(0, len(weight) - 1)
        output = func(valid_indices, weight, *other_args, **kwargs)

        # The model sees one example at a time, so all indices belong to the same one.
        is_valid = (indices == valid_indices).all()
        return output * torch.ones_like(is_valid, dtype=output.dtype).where(is_valid, torch.nan)
