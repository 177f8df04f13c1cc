"""Carries a read context across a user's code, which is the one place where it cannot be an argument.

A ``python:`` source or a plugin's scheme may call :func:`hansa.data.load`, and return only arrays. The files that it reads
must still be screened under DP, and count towards the data's version and size. So Hansa runs such code within
:func:`calling_user_code`, and the public functions that it may call take their context from there.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import wraps
from typing import Any, Final, NamedTuple

from hansa.data.read_context import WITHOUT_DP, ReadContext
from hansa.data.read_report import Loaded, ReadReport


class _Caller(NamedTuple):
    """The reader that has called a user's code, with the reports on what that code has loaded so far."""

    context: ReadContext
    reports: list[ReadReport]


_CALLER: Final[ContextVar[_Caller | None]] = ContextVar("caller of the user's code", default=None)


@contextmanager
def calling_user_code(context: ReadContext) -> Iterator[list[ReadReport]]:
    """Give ``context`` to the public functions that are called in this block, and collect their reports."""
    caller = _Caller(context, [])
    token = _CALLER.set(caller)
    try:
        yield caller.reports
    finally:
        _CALLER.reset(token)


def get_caller_context() -> ReadContext:
    """Return the context of a public entry point. Every other function takes its context as an argument."""
    caller = _CALLER.get()
    return WITHOUT_DP if caller is None else caller.context


def return_to_user[Data](loaded: Loaded[Data]) -> Data:
    """Return the data of a public entry point, and leave its report with the reader that called the user's code."""
    caller = _CALLER.get()
    if caller is not None:
        caller.reports.append(loaded.report)
    return loaded.data


def make_entry_point[Data](name: str, read: Callable[..., Loaded[Data]]) -> Callable[..., Data]:
    """Return the public function ``name(rest, **options)`` of a dataset's reader ``read(rest, context, **options)``."""

    @wraps(read)
    def entry_point(rest: str, **options: Any) -> Data:
        return return_to_user(read(rest, get_caller_context(), **options))

    # Option validation and `hansa list` read the signature.
    location, _, *options = inspect.signature(read).parameters.values()
    vars(entry_point)["__signature__"] = inspect.Signature([location, *options], return_annotation="Dataset")
    entry_point.__name__ = entry_point.__qualname__ = name
    return entry_point
