"""The signature of a constructor or function whose parameters were renamed.

A parameter has only one name, but a renamed setting has two, and two kinds of reader. A program that inspects
``parameters`` finds the former name in its place, as in earlier releases, and the standard name among the keyword-only
ones. A person, who reads ``help()`` or the printed signature, sees the standard name in that place and nothing else.
"""

from __future__ import annotations

import inspect
from typing import Any, Self, final

from hansa.config.spellings import NONE, Renames


def with_both_spellings(signature: inspect.Signature, renames: Renames) -> inspect.Signature:
    """Return a signature that has each renamed parameter in both spellings, and prints the standard one.

    >>> def clip(clip_norm): ...
    >>> signature = with_both_spellings(inspect.signature(clip), Renames(settings={"clip_norm": "bound"}))
    >>> str(signature), list(signature.parameters)
    ('(clip_norm)', ['bound', 'clip_norm'])
    """
    parameters = []
    for parameter in signature.parameters.values():
        former = renames.former(parameter.name)
        parameters.append(parameter.replace(name=former, default=renames.former_value(former, parameter.default)))

        standard = renames.standard(former)
        if standard != former:
            # If the setting is required, its former parameter says so.
            default = ... if parameter.default is parameter.empty else parameter.default
            parameters.append(parameter.replace(name=standard, kind=parameter.KEYWORD_ONLY, default=default))

    parameters.sort(key=lambda parameter: parameter.kind)
    result = _Signature(parameters, return_annotation=signature.return_annotation)
    result.renames = renames
    return result


@final
class _Signature(inspect.Signature):
    """A signature with both spellings of its parameters, of which it prints the standard one."""

    renames = NONE

    def replace(self, **changes: Any) -> Self:
        result = super().replace(**changes)
        result.renames = self.renames
        return result

    def bind(self, /, *args: Any, **kwargs: Any) -> inspect.BoundArguments:
        return super().bind(*args, **{self.renames.former(name): value for name, value in kwargs.items()})

    def __str__(self) -> str:
        return str(self._to_standard())

    def format(self, **options: Any) -> str:
        """Return the text that ``help()`` prints from Python 3.13 on."""
        standard: Any = self._to_standard()
        return str(standard.format(**options))

    def _to_standard(self) -> inspect.Signature:
        parameters = []
        for name, parameter in self.parameters.items():
            if name not in self.renames.settings:
                default = self.renames.standard_value(name, parameter.default)
                parameters.append(parameter.replace(name=self.renames.standard(name), default=default))
        return inspect.Signature(parameters, return_annotation=self.return_annotation)
