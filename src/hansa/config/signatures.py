"""The signature of a constructor or function whose settings were renamed.

A parameter has only one name, but a renamed setting has two, and two kinds of reader. A program that inspects
``parameters`` finds the former name in its place, as in earlier releases, and the standard name among the keyword-only
ones. A person, who reads ``help()`` or the printed signature, sees the standard name in that place and nothing else.
"""

from __future__ import annotations

import inspect
from typing import Any, Self, final

from hansa.config.spellings import NONE, Renames
from hansa.core.renames.signatures import as_released


def with_both_spellings(signature: inspect.Signature, renames: Renames) -> inspect.Signature:
    """Return a signature that has each renamed parameter in both spellings, and prints the standard one.

    >>> def clip(clip_norm): ...
    >>> signature = with_both_spellings(inspect.signature(clip), Renames(settings={"clip_norm": "bound"}))
    >>> str(signature), list(signature.parameters)
    ('(clip_norm)', ['bound', 'clip_norm'])
    """
    parameters = []
    for given in signature.parameters.values():
        standard_name = renames.standard(given.name)
        former_name = renames.former(given.name)
        standard = given.replace(name=standard_name, default=renames.standard_value(given.name, given.default))
        parameters.append(as_released(standard, former_name, renames.former_value(given.name, given.default)))

        if standard_name != former_name:
            # If the setting is required, its former parameter says so.
            default = ... if standard.default is standard.empty else standard.default
            parameters.append(standard.replace(kind=standard.KEYWORD_ONLY, default=default))

    parameters.sort(key=lambda parameter: parameter.kind)
    result = _Signature(parameters, return_annotation=signature.return_annotation)
    result.renames = renames
    return result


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
