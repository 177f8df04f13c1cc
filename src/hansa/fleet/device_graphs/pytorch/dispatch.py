"""What the modes that intercept ATen operators have in common."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch.nn.attention import SDPBackend, sdpa_kernel

from hansa.client.torch_internals import OpOverload, get_schema


@contextmanager
def avoid_fused_kernels() -> Iterator[None]:
    """Make recurrent layers and attention dispatch their single steps. A fused kernel is opaque, and so is its dropout."""
    mkldnn: Any = torch.backends.mkldnn
    had_mkldnn = mkldnn.enabled
    had_fast_path = torch.backends.mha.get_fastpath_enabled()
    mkldnn.enabled = False
    torch.backends.mha.set_fastpath_enabled(False)
    try:
        with sdpa_kernel(SDPBackend.MATH), torch.enable_grad():
            yield
    finally:
        mkldnn.enabled = had_mkldnn
        torch.backends.mha.set_fastpath_enabled(had_fast_path)


def name_operator(operator: OpOverload) -> str:
    """Return an operator's name without its namespace and overload, such as ``add_``."""
    return str(get_schema(operator).name.partition("::")[2])


def bind_arguments(operator: OpOverload, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """Return all arguments of a call by name, in the order of the operator's schema."""
    arguments = {}
    for position, parameter in enumerate(get_schema(operator).arguments):
        is_positional = position < len(args)
        arguments[parameter.name] = (
            args[position] if is_positional else kwargs.get(parameter.name, parameter.default_value)
        )
    return arguments


def list_tensors(value: Any) -> list[torch.Tensor]:
    """Return the tensors in an operator's arguments or results."""
    if isinstance(value, torch.Tensor):
        return [value]
    if isinstance(value, list | tuple):
        return [tensor for part in value for tensor in list_tensors(part)]
    return []
