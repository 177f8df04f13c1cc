"""Construction of fresh modules from the user's instance, factory or import path."""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass
from inspect import isfunction
from typing import Any, TypeAlias, final

import torch
from torch import nn

from hansa.client.torch_internals import (
    CAN_SEE_HOOKS,
    has_global_hooks,
    has_post_accumulate_hooks,
    list_gradient_hooks,
    list_module_hooks,
)
from hansa.config import registry
from hansa.config.extras import extra_of
from hansa.core.model.roles import TensorRole
from hansa.errors import ConfigError, MissingExtra, nearest
from hansa.learners.torch.global_rng import forked
from hansa.learners.torch.model.adapted import disable_cpu_repacking
from hansa.learners.torch.model.device import resolve_device
from hansa.learners.torch.model.lora import LoRA
from hansa.learners.torch.model.roles import apply_roles
from hansa.learners.torch.on_cpu import OnCPU

ModelSpec: TypeAlias = str | LoRA | nn.Module | Callable[[], nn.Module]


@final
@dataclass(frozen=True)
class _WithRoles:
    """A model with the user's tensor roles, which :func:`build` applies to each new module."""

    model: ModelSpec
    roles: tuple[tuple[str, TensorRole], ...]

    def __call__(self) -> nn.Module:
        return build(self, None, 0)


def with_roles(model: ModelSpec, roles: Mapping[str, TensorRole]) -> ModelSpec:
    """Return a hashable model specification from which :func:`build` makes a module with the user's tensor roles."""
    if roles and not isinstance(model, LoRA):
        return _WithRoles(model, tuple(sorted(roles.items())))
    return model


@final
@dataclass(frozen=True)
class _ForDevice:
    """A factory with its learner's ``device`` setting, whose generator :func:`build` seeds too."""

    model: ModelSpec
    device: str

    def __call__(self) -> nn.Module:
        return build(self, None, 0)


def for_device(model: ModelSpec, device: str) -> ModelSpec:
    """Return a hashable model specification whose factory may draw random values on ``device``.

    A layer such as ``nn.Linear(2, 2, device="cuda")`` draws from that device's generator. To seed it would initialize
    CUDA, after which a process cannot fork, so only a learner that uses the device does so.
    """
    if device == "cpu" or isinstance(model, LoRA | nn.Module):
        return model
    return _ForDevice(model, device)


def build(
    model: ModelSpec, x_shape: tuple[int, ...] | None, seed: int, *, finish: Callable[[Any], None] | None = None
) -> nn.Module:
    """Return a fresh module from ``model``, with random values from ``seed``; the global generator stays unchanged.

    An instance is copied with its values, so a pretrained model starts at them. Lazy parameters get the shapes that
    examples of ``x_shape`` need; without one they wait for their values. ``finish`` completes the new module in place,
    and continues the same random stream.

    Raises:
        ConfigError: ``model`` does not make a module.
    """
    if isinstance(model, _WithRoles):
        return apply_roles(build(model.model, x_shape, seed, finish=finish), dict(model.roles))

    if isinstance(model, _ForDevice):
        with forked(resolve_device("Torch", model.device, required=False), user_code=False) as set_seed:
            set_seed(seed)
            return build(model.model, x_shape, seed, finish=finish)

    with forked(torch.device("cpu"), user_code=True) as set_seed:
        set_seed(seed)
        module = _instantiate(model)
        if finish is not None:
            finish(module)

        _reject_keras(module)
        disable_cpu_repacking(module)
        _disable_nested_tensors(module)
        _check_hooks(module)
        if x_shape is not None and _has_lazy_tensors(module):
            _materialize_lazy(module, x_shape)

        return module


def _instantiate(model: ModelSpec) -> nn.Module:
    """Copy an instance or call a factory; either may be given by its import path."""
    if isinstance(model, nn.Module):
        return _copy_module(model)

    factory = import_object(model) if isinstance(model, str) else model
    try:
        module = _copy_module(factory) if isinstance(factory, nn.Module) else factory()
    except TypeError as error:
        raise ConfigError(f"Torch.model {model!r} must be callable with no arguments ({error})") from error

    if not isinstance(module, nn.Module):
        raise ConfigError(f"Torch.model {model!r} must return a torch.nn.Module, not {type(module).__name__}")
    return module


def _disable_nested_tensors(module: nn.Module) -> None:
    """Make each ``nn.TransformerEncoder`` compute the same function in evaluation as in training.

    Without gradients, an encoder with a padding mask converts its batch to a nested tensor. That zeroes the outputs at
    padded positions, and fails if the batch holds only padding, as a trial batch of zeros does.
    """
    for part in module.modules():
        if isinstance(part, nn.TransformerEncoder):
            part.use_nested_tensor = False


def _reject_keras(module: nn.Module) -> None:
    """Reject Keras layers on the torch backend: torch does not see all their state, so they would not be trained."""
    kinds = (kind for part in module.modules() for kind in type(part).__mro__)
    if any(kind.__module__.partition(".")[0] == "keras" for kind in kinds):
        raise ConfigError(
            f"Torch.model {name_of(module)} contains Keras layers; pass a function that returns the"
            " compiled model to hansa.learners.Keras, or use Jax with KERAS_BACKEND=jax"
        )


def _copy_module(module: nn.Module) -> nn.Module:
    """Deep-copy a user's module, including its hooks.

    Raises:
        ConfigError: the copy would behave differently from the original.
    """
    if not CAN_SEE_HOOKS:
        raise ConfigError(
            f"Torch.model: PyTorch {torch.__version__} does not show the hooks that a copy of {name_of(module)} needs;"
            " pass a factory function instead"
        )

    _check_hooks(module)
    memo: dict[int, Any] = {}
    member_ids = {id(member) for member in (*module.modules(), *module.parameters(), *module.buffers())}

    try:
        clone = copy.deepcopy(module, memo)
    except RuntimeError as error:
        cause = str(error).strip().partition("\n")[0]
        raise ConfigError(
            f"Torch.model: {name_of(module)} cannot be copied ({cause}); pass a factory function instead"
        ) from error

    # deepcopy does not copy closures, so such a hook would still act on the original module.
    for hook in _hooks(module):
        captured = [cell.cell_contents for cell in getattr(hook, "__closure__", None) or ()]
        if any(id(member) in member_ids for member in captured):
            raise ConfigError(
                f"Torch.model: a hook of {name_of(module)} refers to the module itself, so the module cannot be copied;"
                f" pass a factory function that builds the module and its hooks"
            )

    # Nor does it copy the gradient hooks of parameters.
    for old, new in zip(module.parameters(), clone.parameters(), strict=True):
        for hook in list_gradient_hooks(old):
            new.register_hook(copy.deepcopy(hook, memo))  # type: ignore[no-untyped-call]

    return clone


def _check_hooks(module: nn.Module) -> None:
    """Reject post-accumulate-grad hooks, which would never run: training uses ``autograd.grad``, not ``backward``."""
    for name, parameter in module.named_parameters():
        if has_post_accumulate_hooks(parameter):
            raise ConfigError(
                f"parameter {name!r} of model {name_of(module)} has a post-accumulate-grad hook, which is not supported;"
                f" use register_hook"
            )


def _hooks(module: nn.Module) -> list[Any]:
    """Return the hooks of all parts and parameters."""
    module_hooks = [hook for part in module.modules() for hook in list_module_hooks(part)]
    return module_hooks + [hook for p in module.parameters() for hook in list_gradient_hooks(p)]


def find_hook(module: nn.Module) -> str:
    """Return a clause that says where the module has a hook; empty if it certainly has none."""
    if not CAN_SEE_HOOKS:
        return "this version of PyTorch does not show whether it has hooks"
    if has_global_hooks():
        return "a hook is registered for all modules"

    for name, part in module.named_modules():
        if list_module_hooks(part):
            return f"layer {name!r} has a hook" if name else "the module has a hook"

    for name, parameter in module.named_parameters():
        if list_gradient_hooks(parameter):
            return f"parameter {name!r} has a hook"

    return ""


def _has_lazy_tensors(module: nn.Module) -> bool:
    """Return whether a forward pass must first shape a lazy layer, or a quantization observer with a range per channel."""
    if any(isinstance(p, nn.UninitializedParameter) for p in module.parameters()):
        return True

    observers = [layer for layer in module.modules() if hasattr(layer, "calculate_qparams")]
    return any(not buffer.numel() for observer in observers for buffer in observer.buffers())


def _materialize_lazy(module: nn.Module, x_shape: tuple[int, ...]) -> None:
    """Give the lazy tensors of ``module`` the shapes that examples of ``x_shape`` need. The others keep their values."""
    buffers = {name: buffer.clone() for name, buffer in module.named_buffers() if not nn.parameter.is_lazy(buffer)}
    parts = [(part, part.training) for part in module.modules()]
    module.eval()  # training mode would update the running statistics

    # A forward pass initializes the lazy parameters. The model takes either floats or integers, such as token ids.
    # Its forward may name the learner's device, although the module has yet to be moved there.
    first_parameter = next(module.parameters())
    device = first_parameter.device
    errors = []
    for kind in (first_parameter.dtype, torch.int64):
        try:
            with torch.no_grad(), OnCPU() if device.type == "cpu" else nullcontext():
                module(torch.zeros((2, *x_shape), dtype=kind, device=device))
            break
        except (RuntimeError, ValueError, IndexError, TypeError) as error:
            errors.append(str(error).strip().partition("\n")[0])
    else:
        raise ConfigError(
            f"model {name_of(module)} does not accept inputs of shape (n{format_trailing_dims((2, *x_shape))}),"
            f" so its lazy layers cannot be initialized ({errors[-1]})"
        )

    for part, mode in parts:
        part.training = mode

    for name, buffer in module.named_buffers():
        if name in buffers and buffers[name].shape == buffer.shape:
            buffer.copy_(buffers[name])


def import_object(name: str, setting: str = "Torch.model") -> Any:
    """Return the object that ``"package.module:Name"`` names; ``setting`` is the setting that holds the name, for errors.

    Raises:
        ConfigError: the name has another form, or names no object.
    """
    module_name, colon, attribute = name.partition(":")
    if not colon or not module_name or not attribute:
        raise ConfigError(f"{setting} {name!r} must have the form 'package.module:Name'")

    try:
        module = registry.module_of(name)
    except ImportError as error:
        extra = extra_of(error)
        if extra:
            raise MissingExtra(f"{setting} {name!r}", extra) from error
        raise ConfigError(
            f"{setting} {name!r}: {module_name} cannot be imported ({error}); put its file beside the plan, or install it"
        ) from error

    names = vars(module)
    if "<" in attribute:  # the name of a lambda or of a local definition, such as "f.<locals>.Net"
        raise ConfigError(f"{setting} {name!r} is not importable; define the function or class at module level")

    if attribute not in names:
        candidates = [
            key
            for key, value in names.items()
            if isfunction(value) or (isinstance(value, type) and issubclass(value, nn.Module))
        ]
        raise ConfigError(f"{setting} {name!r}: {module_name} has no {attribute!r}; {nearest(attribute, candidates)}")

    return names[attribute]


def name_of(module: nn.Module) -> str:
    """Return the name of a module's class."""
    return type(module).__name__


def format_trailing_dims(shape: tuple[int, ...]) -> str:
    """Format the non-batch dimensions of a shape, to follow ``(n`` in a message."""
    return "".join(f", {length}" for length in shape[1:])
