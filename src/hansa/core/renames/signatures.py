"""Signatures that have the former names of their parameters for programs, and print the standard ones."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import Any, final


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

    def _format(self, **options: Any) -> str:
        # From Python 3.14 on, a signature prints its parameters with this method.
        standard: Any = self.standard
        return str(standard._format(**options))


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
