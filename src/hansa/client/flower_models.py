"""A Flower app's initial model as named arrays, and their roles if a torch module declares them."""

from __future__ import annotations

import importlib
import sys
from typing import Any

import numpy as np

from hansa.client.flower_records import Arrays


def read_arrays(model: Any) -> Arrays:
    """Convert a torch module, ``state_dict``, ``ArrayRecord``, ``Parameters`` or list of arrays to named arrays.

    >>> read_arrays([np.zeros(1)])
    {'0': array([0.])}
    """
    if hasattr(model, "state_dict"):
        model = model.state_dict()
    elif hasattr(model, "tensor_type"):
        model = importlib.import_module("flwr.common").parameters_to_ndarrays(model)

    items = model.items() if hasattr(model, "items") else enumerate(model)
    return {str(name): _to_numpy(value) for name, value in items}


def _to_numpy(value: Any) -> Any:
    if hasattr(value, "detach"):
        value = value.detach().cpu()
    if hasattr(value, "numpy"):
        value = value.numpy()
    return np.asarray(value)


def read_roles(module: Any) -> dict[str, Any]:
    """Return the roles of a torch module's buffers and frozen parameters, by name."""
    buffers = [name for name, _ in module.named_buffers(remove_duplicate=False)]
    frozen = [name for name, part in module.named_parameters(remove_duplicate=False) if not part.requires_grad]
    return dict.fromkeys(buffers, "statistic") | dict.fromkeys(frozen, "frozen")


def record_modules() -> list[Any]:
    """Return a list that receives each torch module whose ``state_dict`` the app takes."""
    modules: list[Any] = []
    torch = sys.modules.get("torch")
    if torch is not None:
        original = torch.nn.Module.state_dict

        def state_dict(self: Any, *args: Any, **kwargs: Any) -> Any:
            is_root = not kwargs.get("prefix")  # torch calls this for each submodule too, with its prefix
            if is_root and not any(self is module for module in modules):
                modules.append(self)
            return original(self, *args, **kwargs)

        torch.nn.Module.state_dict = state_dict

    return modules


def declare_roles(arrays: Arrays, modules: list[Any], named: bool) -> tuple[Arrays, dict[str, str] | None]:
    """Find the torch module that the arrays came from, and return the arrays with their roles.

    Args:
        arrays: the app's initial arrays.
        modules: the candidates, of which the latest one with equal values is taken. If there is none, the roles are None.
        named: whether the app names its arrays. If it does not, they get the module's names.
    """
    for module in reversed(modules):
        # Named arrays may be a subset of the module's tensors. Any others correspond to all of them, in order.
        state = module.state_dict()
        has_all_names = set(arrays) <= set(state)
        is_named_subset = named and has_all_names
        if len(state) != len(arrays) and not is_named_subset:
            continue

        module_names = list(arrays) if has_all_names else list(state)
        module_arrays = read_arrays({name: state[name] for name in module_names})
        pairs = zip(module_arrays.values(), arrays.values(), strict=True)
        if not all(np.array_equal(from_module, from_app) for from_module, from_app in pairs):
            continue

        if not named:
            arrays = module_arrays
        array_name_of = dict(zip(module_names, arrays, strict=True))
        roles = {array_name_of[name]: role for name, role in read_roles(module).items() if name in array_name_of}
        return arrays, roles

    return arrays, None
