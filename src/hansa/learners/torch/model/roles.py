"""Tensor roles and training modes of a module.

PyTorch declares roles through ``requires_grad`` and through the kind of a buffer. The user's overrides are applied by
registering a tensor again as the kind that has the wanted role, so every engine respects them without knowing of them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Final, cast

import torch
from torch import nn

from hansa.client.models.pytorch import get_buffer_role
from hansa.client.state import choose_roles
from hansa.client.tensors import ModelTensor, get_dtype
from hansa.client.torch_internals import DROPOUT, RUNNING_NORM, is_persistent
from hansa.core.model.roles import TensorRole, TensorSpec, list_tensors, match_role, override_roles
from hansa.core.params import Layout, Params
from hansa.errors import ConfigError, join_names

_MAX_LISTED_LAYERS: Final = 3
_OVERRIDES: Final = "_hansa_roles"
"""The attribute of a layer that holds the user's roles for those of its buffers that are not to be exchanged."""


def describe_tensors(module: nn.Module) -> list[TensorSpec]:
    """Return the module's parameters and buffers with the roles that PyTorch declares.

    >>> [spec.role for spec in describe_tensors(nn.BatchNorm1d(2))]
    ['trainable', 'trainable', 'statistic', 'statistic', 'counter']
    """
    tensors = {}
    for name, parameter in module.named_parameters():
        tensors[name] = ModelTensor(parameter, "trainable" if parameter.requires_grad else "frozen")
    for name, buffer in module.named_buffers():
        tensors[name] = ModelTensor(buffer, declare_buffer_role(module, name))

    # A lazy tensor has no size yet.
    roles = choose_roles({name: entry for name, entry in tensors.items() if not nn.parameter.is_lazy(entry.value)})

    specs = []
    for name, (tensor, declared_role) in tensors.items():
        shape = () if nn.parameter.is_lazy(tensor) else tuple(tensor.shape)
        specs.append(TensorSpec(name, shape, get_dtype(tensor), cast("TensorRole", roles.get(name, declared_role))))
    return specs


def declare_buffer_role(module: nn.Module, name: str) -> str:
    """Return the role that the user or the layer gives one of a module's buffers, whether or not it fits into a message."""
    path, _, own_name = name.rpartition(".")
    layer = module.get_submodule(path)
    if not is_persistent(layer, own_name):
        return "constant"
    return str(vars(layer).get(_OVERRIDES, {}).get(own_name, get_buffer_role(layer, own_name)))


def list_module_tensors(module: nn.Module, roles: Mapping[str, TensorRole], layout: Layout) -> list[TensorSpec]:
    """Return the tensors of a module with their roles in a run. A statistic that ``layout`` omits is a constant."""
    specs = override_roles(describe_tensors(module), roles)
    unsent = {spec.name for spec in specs if spec.role == "statistic"} - set(layout.names)
    return [replace(spec, role="constant") if spec.name in unsent else spec for spec in specs]


def check_lora_roles(params: Params, roles: Mapping[str, TensorRole]) -> Params:
    """Check that ``roles`` only makes some of a LoRA model's trained tensors local, and return ``params``."""
    if set(roles.values()) - {"local"}:
        raise ConfigError("LoRA decides which tensors are trained, so roles may only contain 'local'; set its targets")
    override_roles(list_tensors(None, params), roles)
    return params


def apply_roles(module: nn.Module, roles: Mapping[str, TensorRole]) -> nn.Module:
    """Give the module's tensors the roles of a learner's ``roles`` setting, in place, and return the module.

    Raises:
        ConfigError: a pattern matches no tensor, or gives one a role that its dtype rules out.
    """
    declared = describe_tensors(module) if roles else []
    for before, after in zip(declared, override_roles(declared, roles), strict=True):
        # A buffer may be a counter only because it does not fit into a message, and the user may confirm that role.
        if after.role != before.role or after.role == match_role(after.name, roles) == "counter":
            path, _, name = after.name.rpartition(".")
            _change_role(module.get_submodule(path), name, before.role, after.role)

    return module


def _change_role(owner: nn.Module, name: str, old_role: TensorRole, new_role: TensorRole) -> None:
    """Register a layer's tensor again, as the kind of parameter or buffer that has ``new_role``."""
    tensor: torch.Tensor = getattr(owner, name)
    is_trainable = new_role == "trainable"

    can_be_parameter = isinstance(tensor, nn.Parameter) or (tensor.is_floating_point() and tensor.isfinite().all())
    if new_role in ("statistic", "counter") or not (can_be_parameter or is_trainable):
        # The buffer stays in the state_dict, so that the model's file is complete.
        is_saved = new_role == "statistic" or isinstance(tensor, nn.Parameter) or is_persistent(owner, name)
        delattr(owner, name)
        owner.register_buffer(name, tensor.detach(), persistent=is_saved)
        if new_role != "statistic":
            vars(owner).setdefault(_OVERRIDES, {})[name] = "counter" if new_role == "counter" else "constant"
    elif isinstance(tensor, nn.Parameter):
        tensor.requires_grad_(is_trainable)
    elif is_trainable or old_role == "statistic":
        # A statistic that is held constant becomes a frozen parameter, so that the parties compare its fingerprint.
        # Any other buffer is not averaged anyway, and stays as it is.
        delattr(owner, name)
        owner.register_parameter(name, nn.Parameter(tensor, requires_grad=is_trainable))
        if isinstance(owner, RUNNING_NORM):
            owner.eval()  # in training mode it would still update the tensor


def find_pinned_layers(module: nn.Module, prefix: str = "") -> dict[str, nn.Module]:
    """Return the submodules that stay in evaluation mode during training, by name.

    These are single layers and fully frozen blocks that the model puts into evaluation mode. A trainable block in
    evaluation mode is what ``from_pretrained`` and most checkpoint loaders return, so it is trained in training mode.

    >>> block = nn.Sequential(nn.Linear(2, 2), nn.Dropout()).eval()
    >>> list(find_pinned_layers(nn.Sequential(block, nn.BatchNorm1d(2).eval())))
    ['1']
    """
    if not module.training:
        return {}

    pinned: dict[str, nn.Module] = {}
    for name, child in module.named_children():
        if not child.training and _is_layer_or_frozen(child):
            pinned[f"{prefix}{name}"] = child
        else:
            pinned |= find_pinned_layers(child, f"{prefix}{name}.")
    return pinned


def _is_layer_or_frozen(module: nn.Module) -> bool:
    is_layer = isinstance(module, RUNNING_NORM) or not list(module.children())
    return is_layer or not any(parameter.requires_grad for parameter in module.parameters())


def describe_modes(module: nn.Module) -> str:
    """Return a note on the submodules that a freshly built module has in evaluation mode; empty if there are none."""
    pinned = find_pinned_layers(module)
    notes = []

    kept = [name for name, submodule in pinned.items() if _depends_on_mode(submodule)]
    if kept:
        notes.append(f"the model keeps {_abbreviate(kept)} in evaluation mode; call .train() on a layer to update it")

    # These blocks are built in evaluation mode too, but are not pinned, so training switches them to training mode.
    blocks = _find_evaluation_blocks(module)
    switched = [name for name, block in blocks.items() if name not in pinned and _depends_on_mode(block)]
    if switched:
        notes.append(
            f"the model builds {_abbreviate(switched)} in evaluation mode, but trainable blocks train with dropout and"
            " BatchNorm; to hold layers still, call .train() on the block and .eval() on each of them"
        )

    return "; ".join(notes)


def _find_evaluation_blocks(module: nn.Module) -> dict[str, nn.Module]:
    """Return the submodules in evaluation mode whose parent is in training mode; none if the whole module evaluates."""
    if not module.training:
        return {}

    submodules = dict(module.named_modules())
    blocks = {}
    for name, submodule in submodules.items():
        parent_name, _, _ = name.rpartition(".")
        if not submodule.training and submodules[parent_name].training:
            blocks[name] = submodule
    return blocks


def _depends_on_mode(module: nn.Module) -> bool:
    """Return whether a module has dropout or normalization layers, which behave differently in training."""
    return any(isinstance(layer, (RUNNING_NORM, DROPOUT)) for layer in module.modules())


def _abbreviate(names: list[str]) -> str:
    return join_names(map(repr, names), _MAX_LISTED_LAYERS)
