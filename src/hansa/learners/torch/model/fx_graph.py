"""FX tracing of a module, and static detection of operations that mix the examples of a batch.

The graph reveals what a trial on a few rows may miss: a branch on the batch size, or a reduction or normalization
over the batch axis.
"""

from __future__ import annotations

import warnings
from typing import Any, Final

from torch import fx, nn

from hansa.client.torch_internals import BATCH_NORM
from hansa.core.introspection import get_signature

_REDUCING: Final = frozenset(
    (
        "mean",
        "nanmean",
        "sum",
        "nansum",
        "prod",
        "std",
        "var",
        "std_mean",
        "var_mean",
        "max",
        "min",
        "amax",
        "amin",
        "aminmax",
        "median",
        "norm",
        "vector_norm",
        "logsumexp",
        "all",
        "any",
        "argmax",
        "argmin",
        "count_nonzero",
        "unique",
    )
)
"""Operations that reduce the given axes, and all axes if none is given."""
_AXISWISE: Final = frozenset(
    (
        "softmax",
        "log_softmax",
        "softmin",
        "cumsum",
        "cumprod",
        "logcumsumexp",
        "sort",
        "argsort",
        "topk",
        "flip",
        "normalize",
    )
)
"""Operations whose result at one position depends on the other positions along an axis."""


def trace(module: nn.Module) -> tuple[fx.Graph, nn.Module] | str:
    """Return the FX graph of ``module`` and a root that holds it as ``"0"``, or the reason why tracing failed.

    Tracing may leave proxies in the module's Python attributes.
    """
    root = nn.Sequential(module)  # makes a bare layer a child, which the tracer does not enter
    try:
        return fx.Tracer().trace(root), root
    except Exception as error:  # the forward is the user's code: any error in it means that it cannot be traced
        return f"its forward cannot be traced ({type(error).__name__})"


def trace_inputs(module: nn.Module) -> fx.Graph | None:
    """Return the FX graph of a ``forward`` with any number of inputs; None if it cannot be traced."""
    try:
        # FX would trace a flag as true, whatever its default.
        defaults = {name: p.default for name, p in get_signature(module.forward).parameters.items()}
        flags = {name: default for name, default in defaults.items() if isinstance(default, bool | int | float | str)}
        with warnings.catch_warnings(action="ignore"):
            return fx.Tracer().trace(module, flags or None)
    except Exception:  # as in trace
        return None


def find_batch_mixing(graph: fx.Graph, root: nn.Module) -> str:
    """Describe the first operation that may mix the examples of a batch; empty if none is found."""
    submodules = dict(root.named_modules())
    for node in graph.nodes:
        if node.op == "call_module":
            submodule = submodules[str(node.target)]
            if isinstance(submodule, BATCH_NORM) and submodule.running_mean is None:
                return f"its layer {str(node.target)[2:]!r} uses batch statistics"
        elif node.op in ("call_function", "call_method"):
            name = str(getattr(node.target, "__name__", node.target))
            if name == "batch_norm":
                return "its forward uses batch statistics"
            if _over_batch(name, node):
                return f"its forward calls {name!r} over the batch"

    return ""


def _over_batch(name: str, node: fx.Node) -> bool:
    """Return whether the call ``node`` of the operation ``name`` may act along axis 0 of an activation."""
    if name not in _REDUCING and name not in _AXISWISE:
        return False
    if not node.args:
        return False

    operand, *rest = node.args
    is_activation = isinstance(operand, fx.Node) and operand.op != "get_attr"
    is_elementwise = any(isinstance(argument, fx.Node) for argument in rest)  # as in torch.max(x, y)
    if not is_activation or is_elementwise:
        return False

    axes = _list_axes(node)
    reduces_all_axes = name in _REDUCING and not axes
    return 0 in axes or reduces_all_axes


def _list_axes(node: fx.Node) -> list[Any]:
    """Return the axes of a call: its ``dim`` or ``axis``, or else its further positional arguments, except flags."""
    positional = [argument for argument in node.args[1:] if not isinstance(argument, bool)]
    dim: Any = node.kwargs.get("dim", node.kwargs.get("axis", positional))
    if isinstance(dim, int):
        return [dim]
    if not isinstance(dim, list | tuple):
        return []

    axes: list[Any] = []
    for argument in dim:
        if isinstance(argument, list | tuple):
            axes.extend(argument)
        else:
            axes.append(argument)

    return axes
