"""Layers that a ``LightningModule`` creates in ``setup`` or ``configure_model``.

The server needs them without a ``Trainer``, so these hooks run when the module is built. When a party's ``Trainer``
calls them again, they must not discard the global model.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, Literal, TypeAlias, final

import torch
from torch import nn

from hansa.client.torch_internals import get_own_parameters
from hansa.errors import ConfigError
from hansa.learners.torch.model.loading import ModelSpec, build, import_object
from hansa.learners.torch.trainers.lightning_setup import embedded, find_package, make_trainer
from hansa.learners.torch.trainers.tensors import checksum_unexchanged

_Mode: TypeAlias = Literal["skip", "alone", "with trainer"]
_IS_SET_UP: Final = "_hansa_is_set_up"
REMEDY: Final = (
    "the server has no data, so setup() must create layers before it reads any; pass their sizes to the constructor"
)


@final
@dataclass(frozen=True)
class WithLateLayers:
    """A factory that also calls ``setup("fit")`` and ``configure_model``.

    Args:
        model, data: the learner's settings.
    """

    model: ModelSpec
    data: str | Callable[..., Any] | None
    _mode: list[_Mode] = field(default_factory=list, compare=False, repr=False)

    def __call__(self) -> nn.Module:
        seed = torch.initial_seed()
        if not self._mode:
            self._mode.append(self._choose_mode(seed))
        return self._build(seed, self._mode[0])

    def _choose_mode(self, seed: int) -> _Mode:
        """Find out how to run ``setup``. Most such hooks only read data, which is too slow to repeat for each build."""
        module = build(self.model, None, seed)

        # In a plain module, a method of that name need not be the hook.
        if not _defines(module, "setup") or all(base.__name__ != "LightningModule" for base in type(module).__mro__):
            return "skip"

        # configure_model may need attributes that setup sets.
        without_setup = None if _defines(module, "configure_model") else _describe(module)
        mode: _Mode = "alone"
        try:
            module = self._build(seed, mode)
        except Exception:
            mode = "with trainer"
            module = self._build(seed, mode)

        return "skip" if _describe(module) == without_setup else mode

    def _build(self, seed: int, mode: _Mode) -> nn.Module:
        def create_layers(module: Any) -> None:
            if mode == "alone":
                module.setup("fit")
                vars(module)[_IS_SET_UP] = True
            elif mode == "with trainer":
                self._set_up_with_trainer(module)
            if _defines(module, "configure_model"):
                module.configure_model()

        return build(self.model, None, seed, finish=create_layers)

    def _set_up_with_trainer(self, module: Any) -> None:
        """Run ``setup`` as far as it gets with a ``Trainer`` and a ``DataModule`` that have loaded nothing."""
        package = find_package(module)
        with embedded():
            module.trainer = make_trainer(package, {}, torch.device("cpu"), package.Callback(), max_epochs=1)

        factory = import_object(self.data, "Lightning.data") if isinstance(self.data, str) else self.data
        module.trainer.datamodule = factory  # if it needs a party's options, only its class attributes are known
        with suppress(Exception):
            module.trainer.datamodule = factory and factory()

        with suppress(Exception):  # the party's Trainer runs it again, with data, and reports a real error
            module.setup("fit")

        module.trainer = None


def _describe(module: nn.Module) -> object:
    """Return what tells two builds apart: the tensors' names and values, and which of them are trained."""
    if any(map(nn.parameter.is_lazy, _list_tensors(module).values())):
        return list(_list_tensors(module))
    return checksum_unexchanged(module, frozenset()), [p.requires_grad for p in module.parameters()]


def preserve_weights(module: Any, exchanged: frozenset[str]) -> None:
    """Make the module keep its tensors when a ``Trainer`` calls hooks that create or initialize layers."""

    def call(hook: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
        before = _list_tensors(module)
        values = {name: before[name].detach().clone() for name in exchanged & before.keys()}
        hook(*arguments, **keywords)

        for name, tensor in _list_tensors(module).items():
            if name in before and before[name].shape == tensor.shape:
                _rebind(module, name, before[name])
            elif name in exchanged or tensor.requires_grad:
                raise ConfigError(
                    f"Lightning.model creates {name!r} differently at a party than at the server; {REMEDY}"
                )

        for name, value in values.items():
            before[name].data.copy_(value)

    def setup(stage: str, hook: Callable[..., None] = module.setup) -> None:
        if stage != "fit" or _IS_SET_UP not in vars(module):  # a second call might wrap or append layers twice
            call(hook, stage=stage)

    if _defines(module, "setup"):
        vars(module)["setup"] = setup
    if _defines(module, "configure_model"):
        vars(module)["configure_model"] = lambda hook=module.configure_model: call(hook)


def _defines(module: nn.Module, hook: str) -> bool:
    """Return whether the user's class, rather than Lightning, defines a hook."""
    method = getattr(type(module), hook, None)
    return callable(method) and not method.__module__.endswith(".core.hooks")


def _list_tensors(module: nn.Module) -> dict[str, torch.Tensor]:
    return dict((*module.named_parameters(remove_duplicate=False), *module.named_buffers(remove_duplicate=False)))


def _rebind(module: nn.Module, name: str, tensor: torch.Tensor) -> None:
    """Put the very tensor back, which keeps its role and the algorithm's gradient hook."""
    path, _, leaf = name.rpartition(".")
    owner = module.get_submodule(path)
    if isinstance(tensor, nn.Parameter) or leaf not in get_own_parameters(owner):
        setattr(owner, leaf, tensor)
    else:  # roles made the parameter a buffer
        delattr(owner, leaf)
        owner.register_buffer(leaf, tensor)
