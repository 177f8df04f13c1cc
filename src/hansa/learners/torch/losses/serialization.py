"""Serialization of losses in a plan: a name, or a table of a name and its settings.

Settings such as class weights are thus saved in the plan file and covered by its digest::

    loss = "cross_entropy"
    loss = { name = "cross_entropy", weight = [1.0, 50.0], label_smoothing = 0.1 }
    loss = { name = "mypackage.losses:Focal", gamma = 2.0 }
    loss = "mypackage.losses:hinge"
"""

from __future__ import annotations

import sys
import types
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from hashlib import blake2b
from typing import Any, Final, final

import numpy as np
import torch
from torch import nn

from hansa.config import registry
from hansa.config.schema import ASIDE
from hansa.core.introspection import get_signature
from hansa.errors import ConfigError, nearest

NAMED: Final[Mapping[str, type[nn.Module]]] = {
    "cross_entropy": nn.CrossEntropyLoss,
    "nll": nn.NLLLoss,
    "bce_with_logits": nn.BCEWithLogitsLoss,
    "mse": nn.MSELoss,
    "l1": nn.L1Loss,
    "huber": nn.HuberLoss,
}
"""The torch loss classes that have a short name in plans."""

_DEPRECATED_ARGS: Final = frozenset({"size_average", "reduce"})
"""Arguments that torch replaced by ``reduction``."""


@final
@dataclass(frozen=True)
class Unnamed:
    """A loss without an import path, which cannot be saved: a lambda, a closure or a stateful object.

    Args:
        function: the loss.
        of: its display name.
        digest: of its code and of all values in it, so that two different losses never have the same plan.
    """

    function: Callable[..., Any] = field(compare=False, metadata={ASIDE: True})
    of: str
    digest: str

    def __call__(self, output: Any, target: Any) -> Any:
        """Return the loss of a batch."""
        return self.function(output, target)


def serialize_loss(loss: Any) -> Any:
    """Serialize a loss for a plan: its name, a table with its settings, or an :class:`Unnamed` one.

    >>> serialize_loss(nn.CrossEntropyLoss()), serialize_loss(nn.CrossEntropyLoss(label_smoothing=0.1))
    ('cross_entropy', {'name': 'cross_entropy', 'label_smoothing': 0.1})
    >>> serialize_loss(nn.functional.hinge_embedding_loss), type(serialize_loss(lambda output, target: 0)).__name__
    ('torch.nn.functional:hinge_embedding_loss', 'Unnamed')

    Raises:
        ConfigError: a table has no name, or a setting that no plan can hold.
    """
    if isinstance(loss, Mapping):
        return _serialize_table(loss)

    # Names need no conversion, and resolve_loss rejects classes and values that are not callable.
    if isinstance(loss, str | type | Unnamed) or not callable(loss):
        return loss

    if isinstance(loss, nn.Module):
        name = _class_name(type(loss))
        settings = _settings(loss)
        if name and settings is not None:
            return {"name": name, **settings} if settings else name
    else:
        name = _import_path(loss)
        if name:
            return name

    display_name = str(getattr(loss, "__qualname__", type(loss).__qualname__))
    return Unnamed(function=loss, of=display_name, digest=digest_of(loss))


def _serialize_table(loss: Mapping[Any, Any]) -> Any:
    """Check a loss that is given as a table, and return it with plain values, or only its name if it has no settings."""
    if loss.get("name") == Unnamed.__name__.lower():
        raise ConfigError(
            f"Torch.loss {loss.get('of')!r} has no import path, so a plan file cannot store it; define it in a module and refer to it as"
            " 'package.module:name'"
        )
    if not isinstance(loss.get("name"), str):
        raise ConfigError(f"Torch.loss needs a name in its table, such as {{'name': 'cross_entropy'}}, not {loss!r}")

    table = {str(key): _plain(value) for key, value in loss.items()}
    return table if len(table) > 1 else table["name"]


def build_loss(name: str, settings: Mapping[str, Any]) -> Callable[..., Any]:
    """Build a loss function or object from its name and settings; lists of numbers become tensors.

    Raises:
        ConfigError: no loss has this name, or it has invalid settings.
    """
    kind: Any = NAMED.get(name) or _import_loss(name)
    if not isinstance(kind, type):
        return partial(kind, **to_tensor_settings(settings)) if settings else kind

    parameters = [parameter for parameter in get_signature(kind).parameters if parameter not in _DEPRECATED_ARGS]
    for setting in settings:
        if setting not in parameters:
            raise ConfigError(f"Torch.loss {name!r} has no setting {setting!r}; {nearest(setting, parameters)}")

    try:
        loss: Callable[..., Any] = kind(**to_tensor_settings(settings))
    except (TypeError, ValueError, RuntimeError) as error:
        raise ConfigError(f"Torch.loss {name!r} has invalid settings ({error})") from error

    return loss


def _import_loss(name: str) -> Any:
    """Return the function or class with the import path ``name``."""
    module, _, attribute = name.partition(":")
    if not attribute:
        raise ConfigError(f"Torch.loss {name!r} is unknown; {nearest(name, NAMED)}")

    try:
        loss = vars(registry.module_of(name)).get(attribute)
    except ImportError as error:
        raise ConfigError(f"Torch.loss {name!r}: {module} cannot be imported ({error})") from error

    if not callable(loss):
        raise ConfigError(f"Torch.loss {name!r}: {module} has no loss {attribute!r}")
    return loss


def digest_of(value: object) -> str:
    """Return a digest of a callable: its code, and the values that it holds or reads from its module.

    >>> first, second = (lambda scale: lambda x: scale * x)(1.0), (lambda scale: lambda x: scale * x)(2.0)
    >>> digest_of(first) == digest_of(second)
    False
    """
    state = blake2b(digest_size=16)
    for part in _parts(value, {}):
        state.update(len(part).to_bytes(8, "big") + part)
    return state.hexdigest()


def _parts(value: Any, visited: dict[int, Any]) -> Any:
    """Yield a value's contents as bytes, recursively; ``visited`` holds the objects already traversed, by id."""
    if value is None or isinstance(value, bool | int | float | complex | str | bytes):
        yield repr(value).encode()
        return

    if isinstance(value, torch.Tensor | np.ndarray | np.generic):
        array = value.detach().cpu().double().numpy() if isinstance(value, torch.Tensor) else np.asarray(value)
        yield f"{type(value).__name__} {value.dtype} {tuple(value.shape)}".encode()
        yield array.tobytes()
        return

    kind = type(value)
    yield f"{kind.__module__}:{kind.__qualname__}".encode()
    if id(value) in visited:
        return

    visited[id(value)] = value
    for part in _children(value):
        yield from _parts(part, visited)


def _children(value: Any) -> list[Any]:
    """Return the values that ``value`` consists of, as far as its digest covers them."""
    if isinstance(value, Mapping):
        return [part for item in value.items() for part in item]
    if isinstance(value, list | tuple):
        return list(value)
    if isinstance(value, set | frozenset):
        return sorted(map(repr, value))
    if isinstance(value, types.CodeType):
        return [value.co_code, value.co_names, value.co_consts]

    if isinstance(value, types.FunctionType):
        cells = [cell.cell_contents for cell in value.__closure__ or ()]
        globals_read = [value.__globals__[name] for name in value.__code__.co_names if name in value.__globals__]

        # Functions, classes and objects from other modules are left out, so that the digest does not cover libraries.
        module = value.__module__
        module_values = [referent for referent in globals_read if getattr(referent, "__module__", module) == module]
        return [value.__code__, value.__defaults__, value.__kwdefaults__, *cells, *module_values]

    if isinstance(value, types.MethodType):
        return [value.__func__, value.__self__]
    if isinstance(value, partial):
        return [value.func, value.args, value.keywords]
    if isinstance(value, type | types.ModuleType | types.BuiltinFunctionType):
        return [getattr(value, "__module__", ""), value.__name__]
    return [getattr(value, "__dict__", {})]


def _import_path(function: Any) -> str:
    """Return a function's import path, ``package.module:name``, or an empty string."""
    module = getattr(function, "__module__", None)
    name = getattr(function, "__qualname__", "")
    imported = vars(sys.modules.get(str(module), types)).get(name)  # ``types`` stands in for an unknown module
    if imported is function and module != "__main__":
        return f"{module}:{name}"
    return ""


def _class_name(kind: type) -> str:
    """Return the name of a loss's class in a plan; empty where it has none."""
    for short_name, loss_class in NAMED.items():
        if loss_class is kind:
            return short_name

    if vars(nn).get(kind.__name__) is kind:
        return f"torch.nn:{kind.__name__}"
    return _import_path(kind)


def _settings(loss: nn.Module) -> dict[str, Any] | None:
    """Recover the loss's non-default constructor arguments; None if they do not reproduce it."""
    kind = type(loss)
    settings = {}
    for name, parameter in get_signature(kind).parameters.items():
        value = getattr(loss, name, parameter.default)
        is_variadic = parameter.kind in (parameter.VAR_KEYWORD, parameter.VAR_POSITIONAL)
        if name in _DEPRECATED_ARGS or value is parameter.default or is_variadic:
            continue

        try:
            plain = _plain(value)
        except ConfigError:
            return None

        if type(plain) is not type(parameter.default) or plain != parameter.default:
            settings[name] = plain

    # PyTorch's losses store each argument under its name. For any other class, rebuilding the loss has to show that.
    if kind.__module__ == "torch.nn.modules.loss":
        return settings

    try:
        rebuilt = kind(**to_tensor_settings(settings))
    except Exception:  # the class is the user's code: any error in it means that these are not its arguments
        return None

    return settings if digest_of(rebuilt) == digest_of(loss) else None


def _plain(value: Any) -> Any:
    """Return a setting as a plan's file holds it."""
    if isinstance(value, torch.Tensor):
        value = value.detach().cpu().tolist()
    if isinstance(value, np.ndarray | np.generic):
        value = value.tolist()

    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    if value is None or isinstance(value, bool | int | float | str):
        return value

    raise ConfigError(
        f"Torch.loss has a setting of type {type(value).__name__}, which a plan cannot hold; use numbers or strings"
    )


def to_tensor_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return settings with each list of numbers, and each weight, as a tensor."""
    converted = {}
    for name, value in settings.items():
        if name in ("weight", "pos_weight") and isinstance(value, list | int | float):
            converted[name] = torch.tensor(value, dtype=torch.get_default_dtype())  # a plan may give whole numbers
        elif isinstance(value, list):
            converted[name] = torch.tensor(value)
        else:
            converted[name] = value

    return converted
