"""Keeps programs working that look up a renamed setting in ``inspect.signature(...).parameters``.

Such a program expects the former name in the setting's position. The standard name is therefore added as a keyword-only
parameter. None of this is printed, so ``help()`` shows the standard signature.
"""

from __future__ import annotations

import inspect
from typing import Any, Self, final

from hansa.config.spellings import NONE, Renames
from hansa.core.renames.signatures import as_released


def add_former_parameters(standard: inspect.Signature, renames: Renames) -> inspect.Signature:
    """Return a signature that prints as ``standard``, and also has the parameters of earlier releases.

    >>> def clip(clip_norm): ...
    >>> signature = add_former_parameters(inspect.signature(clip), Renames(settings={"clip_norm": "bound"}))
    >>> str(signature), list(signature.parameters)
    ('(clip_norm)', ['bound', 'clip_norm'])
    """
    parameters = []
    for name, parameter in standard.parameters.items():
        former_name = renames.former(name)
        former_default = renames.former_value(name, parameter.default)
        parameters.append(as_released(parameter, former_name, former_default))
        if former_name != name:
            parameters.append(_as_optional_keyword(parameter))

    parameters.sort(key=lambda parameter: parameter.kind)
    signature = _Signature(parameters, return_annotation=standard.return_annotation)
    signature.renames = renames
    return signature


def _as_optional_keyword(parameter: inspect.Parameter) -> inspect.Parameter:
    # If the setting is required, its former parameter says so.
    default = ... if parameter.default is parameter.empty else parameter.default
    return parameter.replace(kind=parameter.KEYWORD_ONLY, default=default)


@final
class _Signature(inspect.Signature):
    """A signature that has each renamed setting twice, and prints it once."""

    renames = NONE

    def replace(self, **changes: Any) -> Self:
        result = super().replace(**changes)
        result.renames = self.renames
        return result

    def bind(self, /, *args: Any, **kwargs: Any) -> inspect.BoundArguments:
        return super().bind(*args, **{self.renames.former(name): value for name, value in kwargs.items()})

    def __str__(self) -> str:
        return str(self._without_duplicates())

    def format(self, **options: Any) -> str:
        """Return the text that ``help()`` prints from Python 3.13 on."""
        signature: Any = self._without_duplicates()
        return str(signature.format(**options))

    def _without_duplicates(self) -> inspect.Signature:
        parameters = [parameter for name, parameter in self.parameters.items() if name not in self.renames.settings]
        return inspect.Signature(parameters, return_annotation=self.return_annotation)
