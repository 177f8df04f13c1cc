"""Functions that accept the former names of their parameters, and the signatures that describe them."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any, TypeAlias, final

Function: TypeAlias = Callable[..., Any]


@final
class _RenamedParameter(inspect.Parameter):
    """A parameter that has its former name and default for programs, and prints its standard ones for people."""

    standard: inspect.Parameter

    def replace(self, **changes: Any) -> _RenamedParameter:
        changed = super().replace(**changes)
        changed.standard = self.standard.replace(**changes)
        return changed

    def __str__(self) -> str:
        return str(self.standard)


def as_released(standard: inspect.Parameter, name: str, default: Any) -> inspect.Parameter:
    """Return a parameter that has the ``name`` and ``default`` of an earlier release, and prints as ``standard``."""
    parameter = _RenamedParameter(name, standard.kind, default=default, annotation=standard.annotation)
    parameter.standard = standard
    return parameter


def with_former_names(signature: inspect.Signature, former_names: Mapping[str, str]) -> inspect.Signature:
    """Return a signature that programs see as it was released, and that ``help()`` prints with the standard names.

    >>> signature = with_former_names(inspect.signature(lambda value, state: None), {"state": "memory"})
    >>> list(signature.parameters), str(signature)
    (['value', 'memory'], '(value, state)')
    """
    parameters = []
    for standard, parameter in signature.parameters.items():
        if standard in former_names:
            parameter = as_released(parameter, former_names[standard], parameter.default)
        parameters.append(parameter)
    return signature.replace(parameters=parameters)


def given_twice(function: str, standard: str, former: str) -> TypeError:
    """Return the error for a call that passes one argument under both names."""
    return TypeError(f"{function}() got both {standard!r} and its former name {former!r}")


def accept_former_keywords(function: Function, former_names: Mapping[str, str]) -> Function:
    """Return a wrapper of ``function`` that also accepts the former names of its parameters."""

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        if kwargs:  # Hansa's own calls are positional
            for standard, former in former_names.items():
                if former in kwargs and standard in kwargs:
                    raise given_twice(function.__qualname__, standard, former)
                if former in kwargs:
                    kwargs[standard] = kwargs.pop(former)
        return function(*args, **kwargs)

    vars(call)["__signature__"] = with_former_names(inspect.signature(function), former_names)
    return call
