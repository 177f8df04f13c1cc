"""Every private name of PyTorch that Hansa uses, so that a new release of PyTorch concerns this file alone.

It is part of ``hansa.client`` because that package must be self-contained, and all others may import it.

A missing name never fails an import. Where public functions can do the same work, they take over. Otherwise a use raises
:class:`MissingInternalError`: a fast engine then leaves the model to the sequential one, and the export for devices,
which has no other path, reports the name. Each name is a string, which lets a test take it away.
"""

from __future__ import annotations

import pkgutil
from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Any
from zlib import crc32

import torch
from torch import nn


class MissingInternalError(RuntimeError):
    """This version of PyTorch lacks a private name that has no public substitute."""

    def __init__(self, name: str) -> None:
        super().__init__(f"PyTorch {torch.__version__} lacks {name}; upgrade Hansa, or install an earlier PyTorch")


def _find(path: str, fallback: Any) -> Any:
    try:
        return pkgutil.resolve_name(path)
    except (ImportError, AttributeError):
        return fallback


def _require(path: str) -> Any:
    """Return the function or class at ``path``, or a placeholder that can be subclassed, and raises when it is called."""

    class Missing:
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            raise MissingInternalError(path)

    return _find(path, Missing)


def _make_reader(name: str) -> Callable[[Any], Any]:
    def read(owner: Any) -> Any:
        if not hasattr(owner, name):
            raise MissingInternalError(f"{type(owner).__name__}.{name}")
        return getattr(owner, name)

    return read


# The base classes of layers, for isinstance

_BATCH_NORMS = (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, nn.SyncBatchNorm)
_INSTANCE_NORMS = (nn.InstanceNorm1d, nn.InstanceNorm2d, nn.InstanceNorm3d)
_DROPOUTS = (nn.Dropout, nn.Dropout1d, nn.Dropout2d, nn.Dropout3d, nn.AlphaDropout, nn.FeatureAlphaDropout)

BATCH_NORM = _find("torch.nn.modules.batchnorm:_BatchNorm", _BATCH_NORMS)
RUNNING_NORM = _find("torch.nn.modules.batchnorm:_NormBase", _BATCH_NORMS + _INSTANCE_NORMS)
DROPOUT = _find("torch.nn.modules.dropout:_DropoutNd", _DROPOUTS)


# The members of a module


class _PublicRegistry(dict[str, Any]):
    """Stands in for a module's own dict of members, and reads and writes an entry as the module's attribute."""

    def __init__(self, module: nn.Module, members: Any) -> None:
        super().__init__(members)
        self._owner = module

    def __getitem__(self, name: str) -> Any:
        return getattr(self._owner, name)

    def __setitem__(self, name: str, value: Any) -> None:
        setattr(self._owner, name, value)


def get_own_parameters(module: nn.Module) -> dict[str, Any]:
    """Return the dict in which a layer holds its parameters. Assigning to an entry rebinds it."""
    registry: dict[str, Any] | None = getattr(module, "_parameters", None)
    if registry is None:
        return _PublicRegistry(module, module.named_parameters(recurse=False, remove_duplicate=False))
    return registry


def get_own_buffers(module: nn.Module) -> dict[str, Any]:
    """Return the dict in which a layer holds its buffers. Assigning to an entry rebinds it."""
    registry: dict[str, Any] | None = getattr(module, "_buffers", None)
    if registry is None:
        return _PublicRegistry(module, module.named_buffers(recurse=False, remove_duplicate=False))
    return registry


def get_children(module: nn.Module) -> dict[str, Any]:
    """Return a module's children, a shared one under each of its names."""
    registry: dict[str, Any] | None = getattr(module, "_modules", None)
    if registry is None:
        return {name: part for name, part in module.named_modules(remove_duplicate=False) if name and "." not in name}
    return registry


def is_persistent(module: nn.Module, buffer_name: str) -> bool:
    """Return whether one of a layer's own buffers belongs to its ``state_dict``."""
    excluded = getattr(module, "_non_persistent_buffers_set", None)
    return buffer_name in module.state_dict() if excluded is None else buffer_name not in excluded


# Hooks, and writes to tensors

_MODULE_HOOKS = ("_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks")
_GLOBAL_HOOKS = [_find("torch.nn.modules.module:_global" + kind, None) for kind in _MODULE_HOOKS]

CAN_SEE_HOOKS = (
    set(_MODULE_HOOKS) <= set(vars(nn.Module()))
    and hasattr(torch.Tensor, "_backward_hooks")
    and None not in _GLOBAL_HOOKS
)
"""If this is false, the following lists may be incomplete, and every model must be taken to have hooks."""


def has_global_hooks() -> bool:
    """Return whether a hook is registered for all modules."""
    return any(_GLOBAL_HOOKS)


def list_module_hooks(module: nn.Module) -> list[Any]:
    """Return a layer's own forward and backward hooks."""
    return [hook for kind in _MODULE_HOOKS for hook in vars(module).get(kind, {}).values()]


def list_gradient_hooks(tensor: torch.Tensor) -> list[Any]:
    """Return the hooks from ``Tensor.register_hook``."""
    return list((getattr(tensor, "_backward_hooks", None) or {}).values())


def has_post_accumulate_hooks(tensor: torch.Tensor) -> bool:
    """Return whether a tensor has hooks from ``Tensor.register_post_accumulate_grad_hook``."""
    return bool(getattr(tensor, "_post_accumulate_grad_hooks", None))


def _compute_checksum(tensor: torch.Tensor) -> int:
    return crc32(tensor.detach().to_dense().cpu().contiguous().view(-1).view(torch.uint8).numpy().data)


CAN_SEE_WRITES = hasattr(torch.Tensor, "_version")
get_version: Callable[[torch.Tensor], int] = attrgetter("_version") if CAN_SEE_WRITES else _compute_checksum
"""Returns a number that changes with each write in place; without :data:`CAN_SEE_WRITES`, only with the values."""


# Batches and loaders


def _list_leaves(tree: Any) -> list[Any]:
    if not isinstance(tree, (list, tuple, Mapping)):
        return [tree]

    branches = tree.values() if isinstance(tree, Mapping) else tree
    return [leaf for branch in branches for leaf in _list_leaves(branch)]


tree_leaves: Callable[[Any], list[Any]] = _find("torch.utils._pytree:tree_leaves", _list_leaves)
register_pytree_node = _find("torch.utils._pytree:register_pytree_node", lambda *_: None)

COLLATE_FUNCTIONS = _find("torch.utils.data._utils.collate:default_collate_fn_map", None)
"""The functions of ``default_collate`` by type; None if they cannot be extended."""
LOADER_ITERATOR = "_iterator"
"""The attribute in which a ``DataLoader`` keeps its persistent workers."""


def is_in_bad_fork() -> bool:
    """Return whether the parent of this process may have initialized CUDA."""
    return bool(_find("torch.cuda:_is_in_bad_fork", torch.cuda.is_available)())


# Faster kernels


def _make_loop(method: Callable[..., torch.Tensor]) -> Callable[..., None]:
    def apply(tensors: Sequence[torch.Tensor], others: Sequence[torch.Tensor], **options: Any) -> None:
        for index, tensor in enumerate(tensors):
            method(tensor, others[index], **options)

    return apply


foreach_add_ = _find("torch:_foreach_add_", _make_loop(torch.Tensor.add_))
foreach_copy_ = _find("torch:_foreach_copy_", _make_loop(torch.Tensor.copy_))

# The callers of these try them once, and otherwise use public functions.
fused_adam_ = _require("torch:_fused_adam_")
fused_adamw_ = _require("torch:_fused_adamw_")
run_backward = _require("torch.autograd:Variable._execution_engine.run_backward")

onednn_linear = _find("torch:ops.mkldnn._linear_pointwise.default", None)
"""oneDNN's matrix product, which is faster on several x86 CPUs; None in a build without it."""


# The way out of vmap, for the batched engine

get_vmap_interpreter = _require("torch._functorch.pyfunctorch:retrieve_current_functorch_interpreter")
is_batched: Callable[[torch.Tensor], bool] = _require("torch:_C._functorch.is_batchedtensor")
add_batch_dim = _require("torch:_C._functorch._add_batch_dim")
unwrap_batched: Callable[..., tuple[torch.Tensor, int | None]] = _require("torch:_C._functorch._unwrap_batched")
safe_softmax = _require("torch:ops.aten._safe_softmax")


# ATen operators, for the export to devices

if TYPE_CHECKING:
    from torch._ops import OpOverload as OpOverload  # noqa: PLC0414 - exported for annotations
    from torch.utils._python_dispatch import TorchDispatchMode
else:
    OpOverload = Any
    TorchDispatchMode = _require("torch.utils._python_dispatch:TorchDispatchMode")


class EagerMode(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """A dispatch mode for code that is never compiled."""

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # hiding the mode from the compiler would import that, which takes seconds


disable_dispatch_modes = _require("torch.utils._python_dispatch:_disable_current_modes")
decomposition_table = _find("torch._decomp:decomposition_table", {})
get_schema = _make_reader("_schema")
get_storage_address = _make_reader("_cdata")

_COMPOSITE = _find("torch:_C.DispatchKey.CompositeImplicitAutograd", None)
_has_kernel = _require("torch:_C._dispatch_has_kernel_for_dispatch_key")
_get_kernel_caller = _make_reader("_op_dk")


def is_composite(operator: Any) -> bool:
    """Return whether an operator is defined in terms of others."""
    return bool(_has_kernel(operator.name(), _COMPOSITE))


def run_composite(operator: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Run a composite operator's definition, and not a decomposition that Python code has registered for it."""
    return _get_kernel_caller(operator)(_COMPOSITE, *args, **kwargs)


get_next_node_number = _find("torch:_C._autograd._get_sequence_nr", lambda: 0)
_get_running_node = _find("torch:_C._current_autograd_node", lambda: None)


def get_running_node_number() -> int | None:
    """Return the number of the autograd node that is running; None outside a backward pass, or if it is unknown."""
    get_number = getattr(_get_running_node(), "_sequence_nr", None)
    return None if get_number is None else int(get_number())
