"""The signature of a constructor or function in the standard spelling of its settings."""

from __future__ import annotations

import inspect

from hansa.config.spellings import Renames


def with_standard_spelling(signature: inspect.Signature, renames: Renames) -> inspect.Signature:
    """Return a signature in which each parameter and each default has its standard spelling.

    >>> def clip(bound): ...
    >>> with_standard_spelling(inspect.signature(clip), Renames(settings={"clip_norm": "bound"}))
    <Signature (clip_norm)>
    """
    parameters = []
    for parameter in signature.parameters.values():
        name = renames.standard(parameter.name)
        default = renames.standard_value(parameter.name, parameter.default)
        parameters.append(parameter.replace(name=name, default=default))

    return inspect.Signature(parameters, return_annotation=signature.return_annotation)
