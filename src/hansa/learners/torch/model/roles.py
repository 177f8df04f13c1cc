"""Tensor roles and training modes of a module.

PyTorch declares roles through ``requires_grad`` and through the kind of a buffer. The user's overrides are applied by
registering a tensor again as the kind that has the wanted role, so every engine respects them without knowing of them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import torch
from torch import nn
from torch.nn.modules.batchnorm import _NormBase

from hansa.core.model.roles import TensorRole, TensorSpec, list_tensors, override_roles
from hansa.core.params import Layout, Params
from hansa.errors import ConfigError


def describe_tensors(module: nn.Module) -> list[TensorSpec]:
    """Return the module's parameters and buffers with the roles that PyTorch declares.

    >>> [spec.role for spec in describe_tensors(nn.BatchNorm1d(2))]
    ['trainable', 'trainable', 'statistic', 'statistic', 'counter']
    """
    saved = module.state_dict(keep_vars=True).keys()

    def get_role(name: str, tensor: torch.Tensor) -> TensorRole:
        if isinstance(tensor, nn.Parameter):
            return "trainable" if tensor.requires_grad else "frozen"
        if name not in saved or tensor.dtype == torch.bool:
            return "constant"
        return "statistic" if tensor.is_floating_point() else "counter"

    return [
        TensorSpec(
            name,
            () if nn.parameter.is_lazy(tensor) else tuple(tensor.shape),
            str(tensor.dtype).removeprefix("torch."),
            get_role(name, tensor),
        )
        for name, tensor in (*module.named_parameters(), *module.named_buffers())
    ]


def list_module_tensors(module: nn.Module, roles: Mapping[str, TensorRole], layout: Layout) -> list[TensorSpec]:
    """Return the tensors of a module with the roles that they have in a run."""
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
        ConfigError: a pattern matches no tensor, or an integer tensor would be averaged.
    """
    declared = describe_tensors(module) if roles else []
    for before, after in zip(declared, override_roles(declared, roles), strict=True):
        if after.role == before.role:
            continue

        path, _, name = after.name.rpartition(".")
        owner = module.get_submodule(path)
        tensor: torch.Tensor = getattr(owner, name)
        is_parameter = after.role in ("trainable", "frozen", "constant")
        if is_parameter and isinstance(tensor, nn.Parameter):
            tensor.requires_grad_(after.role == "trainable")
        elif after.role == "trainable" or (is_parameter and before.role == "statistic"):
            # A constant becomes a frozen parameter, so that the parties compare its fingerprint.
            delattr(owner, name)
            owner.register_parameter(name, nn.Parameter(tensor, requires_grad=after.role == "trainable"))
            if isinstance(owner, _NormBase):
                owner.eval()
        elif not is_parameter:
            delattr(owner, name)
            owner.register_buffer(name, tensor.detach(), persistent=after.role == "statistic")

    return module


def find_pinned_layers(module: nn.Module, prefix: str = "") -> dict[str, nn.Module]:
    """Return the submodules that stay in evaluation mode during training, by name.

    These are single layers and fully frozen blocks that the model puts into evaluation mode. A trainable block in
    evaluation mode is what ``from_pretrained`` and most checkpoint loaders return, so it is trained in training mode.

    >>> block = nn.Sequential(nn.Linear(2, 2), nn.Dropout()).eval()
    >>> [*find_pinned_layers(nn.Sequential(block, nn.BatchNorm1d(2).eval()))]
    ['1']
    """
    pinned: dict[str, nn.Module] = {}
    if module.training:
        for name, child in module.named_children():
            is_layer = isinstance(child, _NormBase) or not list(child.children())
            if not child.training and (is_layer or not any(p.requires_grad for p in child.parameters())):
                pinned[f"{prefix}{name}"] = child
            else:
                pinned |= find_pinned_layers(child, f"{prefix}{name}.")

    return pinned


def describe_modes(module: nn.Module) -> str:
    """Return a note on the submodules that a freshly built module has in evaluation mode; empty if there are none."""

    def depends_on_mode(block: nn.Module) -> bool:
        return any(isinstance(part, _NormBase | nn.modules.dropout._DropoutNd) for part in block.modules())

    def abbreviate(names: list[str]) -> str:
        return ", ".join(map(repr, names[:3])) + (f" and {len(names) - 3} more" if len(names) > 3 else "")

    pinned = find_pinned_layers(module)
    parts = dict(module.named_modules())
    kept = [name for name, part in pinned.items() if depends_on_mode(part)]

    released = [
        name
        for name, part in parts.items()
        if module.training and not part.training and parts[name.rpartition(".")[0]].training
        if name not in pinned and depends_on_mode(part)
    ]
    notes = [f"the model keeps {abbreviate(kept)} in evaluation mode; call .train() on a layer to update it"] * bool(
        kept
    )
    if released:
        notes.append(
            f"the model builds {abbreviate(released)} in evaluation mode, but trainable blocks train with dropout and"
            " BatchNorm; to hold layers still, call .train() on the block and .eval() on each of them"
        )

    return "; ".join(notes)
