"""Functions and constructors that accept each renamed parameter under either name.

Passing both names of a parameter is an error, with one exception. ``dataclasses.replace(x, standard_name=...)`` adds
every field that it was not given, and knows the fields by their former names, so it passes both. The wrapper detects this
case, and lets the caller's keyword win.
"""

from __future__ import annotations

import functools
import inspect
import itertools
import traceback
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, TypeAlias

from hansa.core.introspection import get_signature
from hansa.core.renames.signatures import with_former_names

Function: TypeAlias = Callable[..., Any]

_FRAMES_TO_CALLER: Final = 5
"""How far up the stack a constructor's caller can be. Between them are this module's functions, the wrapper that records the
arguments, and an adapter for 0.1.0."""


def accept_former_keywords(
    function: Function,
    former_names: Mapping[str, str],
    *,
    fields: Sequence[str] = (),
    make_error: Callable[[str, str], Exception] | None = None,
) -> Function:
    """Return a wrapper of ``function`` that accepts each renamed parameter under either name.

    Args:
        function: a function, method or constructor. Its parameters may have either name, because the constructor of a derived
            dataclass is generated from fields that have the former ones.
        former_names: the former name of each renamed parameter.
        fields: for a constructor, the names of the dataclass's fields.
        make_error: maps both names of a parameter that was given twice to the exception to raise; by default a ``TypeError``.
    """
    signature = get_signature(function)
    standard_names = {former: standard for standard, former in former_names.items()}

    # This maps both names of a parameter to the one that the function declares.
    parameter_of = {}
    for standard, former in former_names.items():
        for name in {standard, former} & signature.parameters.keys():
            parameter_of[standard] = name
            parameter_of[former] = name

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        if not kwargs:  # as in Hansa's own calls of stages, for every client and round
            return function(*args)

        arguments = {}
        for keyword, value in kwargs.items():
            # A pair is detected at its former name. The standard name takes the first branch.
            is_given_twice = keyword in parameter_of and standard_names.get(keyword) in kwargs
            if not is_given_twice:
                arguments[parameter_of.get(keyword, keyword)] = value
            elif not _is_added_by_replace(keyword, list(kwargs), fields):
                standard = standard_names[keyword]
                if make_error is not None:
                    raise make_error(standard, keyword)
                raise TypeError(f"{function.__qualname__}() got both {standard!r} and its former name {keyword!r}")
        return function(*args, **arguments)

    vars(call)["__signature__"] = with_former_names(signature, former_names)
    return call


def _is_added_by_replace(keyword: str, keywords: Sequence[str], fields: Sequence[str]) -> bool:
    """Return whether :func:`dataclasses.replace`, and not its caller, passed ``keyword``.

    ``replace`` passes the caller's keywords first, and then all remaining fields in their order.
    """
    callers = itertools.islice(traceback.walk_stack(inspect.currentframe()), _FRAMES_TO_CALLER)
    if not any(frame.f_globals.get("__name__") == "dataclasses" for frame, _ in callers):
        return False

    # The keyword was added if it and all later ones are in the order of the fields.
    tail = list(keywords[keywords.index(keyword) :])
    return tail == [name for name in fields if name in tail]
