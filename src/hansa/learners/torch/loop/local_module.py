"""The fresh module that each call of a user's loop receives, and its running statistics."""

from __future__ import annotations

from typing import Any

from torch import nn

from hansa.core.params import Params
from hansa.errors import ConfigError
from hansa.learners.torch.model.exchange import load_params, match_tensors
from hansa.learners.torch.model.frozen_base import select_factory, verify_frozen
from hansa.learners.torch.model.loading import ModelSpec, build, name_of
from hansa.learners.torch.model.module import get_frozen_seed


def build_module(model: ModelSpec, x_shape: tuple[int, ...] | None, seed: int) -> nn.Module:
    """Build a module with all its parameters initialized.

    Raises:
        ConfigError: it has lazy layers, and the shape of an example is unknown.
    """
    module = build(model, x_shape, seed)
    for name, tensor in (*module.named_parameters(), *module.named_buffers()):
        if nn.parameter.is_lazy(tensor):
            raise ConfigError(
                f"{name!r} of model {name_of(module)} is lazy, and the server has no example to infer its shape from;"
                " call the model once on a dummy batch in its factory"
            )

    return module


def load_module(model: ModelSpec, params: Params, x_shape: tuple[int, ...] | None) -> nn.Module:
    """Return a new module with these parameters, in the train/eval modes that its factory set.

    Raises:
        ConfigError: the parameters belong to another model, or were trained with other frozen parameters.
    """
    module = build_module(select_factory(model, params.layout), x_shape, get_frozen_seed(params.layout))
    _, mismatches = match_tensors(module, params)
    if mismatches:
        raise ConfigError(
            f"the received parameters do not match model {name_of(module)} at {mismatches[0]!r}; every party needs the"
            " same version of the model's code"
        )

    verify_frozen(model, module, params.layout)
    load_params(module, params, f"model {name_of(module)}")
    return module


def list_norm_layers(module: nn.Module) -> dict[str, nn.Module]:
    """Return the layers that track running statistics, such as BatchNorm, by name."""
    return {name: layer for name, layer in module.named_modules() if getattr(layer, "track_running_stats", False)}


def list_pinned_layers(module: nn.Module) -> dict[str, nn.Module]:
    """Return the normalization layers that the factory alone set to evaluation mode, unlike their parents."""
    return {
        name: layer
        for name, layer in list_norm_layers(module).items()
        if not layer.training and module.get_submodule(name.rpartition(".")[0]).training
    }


def start_training(module: nn.Module, freeze_statistics: bool) -> None:
    """Switch to training mode, except for pinned layers.

    Args:
        module: as its factory returned it.
        freeze_statistics: whether all normalization layers stay in evaluation mode, even if the loop calls ``train()``.
    """
    pinned = list_pinned_layers(module)
    module.train()
    for layer in pinned.values():
        layer.eval()

    if freeze_statistics:
        for layer in list_norm_layers(module).values():
            layer.register_forward_pre_hook(_switch_to_eval)


def _switch_to_eval(layer: nn.Module, inputs: Any) -> None:
    layer.training = False
