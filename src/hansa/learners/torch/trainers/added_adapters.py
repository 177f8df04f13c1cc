"""``peft`` adapters that a trainer adds to its model, as TRL's trainers do for ``peft_config``.

Only a party can build the trainer, so the adapters' configuration travels in the base's fingerprint. Parties compare it
with their own, and a machine without data rebuilds the trained model from it.
"""

from __future__ import annotations

import copy
import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final, final

import torch
from torch import nn

from hansa.core.model.roles import TensorRole
from hansa.errors import ConfigError
from hansa.learners.torch.model.fingerprint import ADAPTER_CONFIG
from hansa.learners.torch.model.hub_kernels import disable_hub_kernels
from hansa.learners.torch.model.loading import build
from hansa.learners.torch.model.roles import apply_roles

_OMITTED: Final = frozenset(
    {
        "adapters",
        "auto_mapping",
        "base_model_name_or_path",
        "megatron_config",
        "megatron_core",
        "peft_version",
        "prompt_tuning_init",
        "prompt_tuning_init_text",
        "revision",
        "tokenizer_kwargs",
        "tokenizer_name_or_path",
    }
)
"""Fields that describe one machine, or name files and modules to load. They are neither sent nor accepted."""


def has_adapters(model: nn.Module) -> bool:
    """Return whether ``peft`` has adapted a part of the model."""
    return any(hasattr(module, "peft_config") for module in model.modules())


def record_config(trained: Any, model: nn.Module) -> bytes:
    """Return the configuration with which ``trained`` wraps ``model``, and make it part of its fingerprint.

    The result is empty if ``trained`` is no such wrapper.
    """
    if trained is model or not hasattr(trained, "active_peft_config") or trained.get_base_model() is not model:
        return b""

    config = trained.active_peft_config
    defaults = type(config)().to_dict()  # omitted, so that parties may run different versions of peft
    settings = {
        name: value
        for name, value in config.to_dict().items()
        if name == "peft_type" or (name not in _OMITTED and value != defaults.get(name))
    }
    encoded = vars(trained)[ADAPTER_CONFIG] = json.dumps(settings, sort_keys=True, default=sorted).encode()

    return encoded


def add_adapters(base: Any, config: bytes) -> nn.Module:
    """Return ``base`` wrapped with the adapters that :func:`record_config` described."""
    disable_hub_kernels()
    import peft

    settings = {name: value for name, value in json.loads(config).items() if name not in _OMITTED}
    model: nn.Module = peft.get_peft_model(base, peft.get_peft_config(settings))
    vars(model)[ADAPTER_CONFIG] = config
    return model


@final
@dataclass(frozen=True)
class WithAdapters:
    """A factory that wraps the user's model as the parties' trainers do."""

    model: str | Callable[[], nn.Module]
    config: bytes

    def __call__(self) -> nn.Module:
        return add_adapters(build(self.model, None, torch.initial_seed()), self.config)


def modifies_base(config: bytes) -> bool:
    """Return whether initialization may rewrite the base's weights, as PiSSA, OLoRA and LoftQ do."""
    return json.loads(config).get("init_lora_weights", True) not in (True, False, "gaussian")


def copy_structure(model: nn.Module) -> nn.Module:
    """Return a copy that shares the parameters' storage, but that can be frozen or moved without affecting ``model``."""
    return copy.deepcopy(model, {id(p): nn.Parameter(p.data) if p.requires_grad else p for p in model.parameters()})


def assign_roles(trained: nn.Module, base: nn.Module, roles: Mapping[str, TensorRole], seed: int) -> nn.Module:
    """Apply ``roles`` to the trainer's model, in place, and return it.

    Adapters that become frozen are never sent, so they take the values that :class:`WithAdapters` draws from ``seed``.
    """
    trainable = {name: p for name, p in trained.named_parameters() if p.requires_grad}
    apply_roles(trained, roles)

    frozen = {name: p for name, p in trainable.items() if not p.requires_grad}
    config = vars(trained)[ADAPTER_CONFIG]
    if frozen and not modifies_base(config):  # otherwise they derive from the base
        rebuilt = build(lambda: add_adapters(copy_structure(base), config), None, seed)
        for name, parameter in frozen.items():
            parameter.data.copy_(rebuilt.get_parameter(name))

    return trained


def require_rebuildable(trained: nn.Module, base: nn.Module, config: bytes) -> None:
    """Check that ``config`` alone turns ``base`` into the trainer's model, so that the result can be restored.

    Raises:
        ConfigError: the trainer changed more, for example by resizing the embeddings.
    """
    expected, actual = (
        {(name, p.shape, p.requires_grad) for name, p in model.named_parameters()}
        for model in (trained, add_adapters(copy_structure(base), config))
    )
    if expected != actual:
        raise ConfigError(
            f"HuggingFace.trainer changes the model at {min(expected ^ actual)[0]!r} beyond adding adapters; make that"
            " change in the model factory"
        )
