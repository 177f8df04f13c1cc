"""Carries the server's changes to the variables of a ``client_fn`` to the parties of a simulation.

Flower pickles a ``client_fn`` for each message. A script can therefore steer its clients by changing a variable that the
function refers to, such as a list of their model sizes. Only small values made of numbers and strings are followed here.
"""

from __future__ import annotations

import functools
import inspect
import json
from collections.abc import Mapping
from typing import Any, Final

from hansa.client.value_encoding import decode_value, encode_value

_MAX_CHARACTERS: Final = 100_000


class VariableWatcher:
    """Remembers the values of a function's variables."""

    def __init__(self, function: Any) -> None:
        self._function = function
        described = {name: _describe(value) for name, value in _read_variables(function).items()}
        self._initial = {name: text for name, text in described.items() if 0 < len(text) <= _MAX_CHARACTERS}

    def encode_changes(self) -> dict[str, str]:
        """Return the current values of the variables that have ever changed."""
        changes = {}
        for name, value in _read_variables(self._function).items():
            if name in self._initial and _describe(value) not in ("", self._initial[name]):
                self._initial[name] = ""  # a party must also learn if it changes back
                changes[name] = encode_value(value).hex()
        return changes


def apply_changes(function: Any, changes: Mapping[str, str]) -> None:
    """Give a function's variables the values that :meth:`VariableWatcher.encode_changes` has returned."""
    for name, encoded in changes.items():
        current = _read_variables(function)[name]
        value = decode_value(bytes.fromhex(encoded))
        if isinstance(current, list) and isinstance(value, list):
            current[:] = value
        elif isinstance(current, dict) and isinstance(value, dict):
            current.clear()
            current.update(value)
        else:
            _assign(function, name, value)


def _read_variables(function: Any) -> dict[str, Any]:
    """Return the variables that travel with a pickled function. A module other than the script is imported instead."""
    if isinstance(function, functools.partial):
        positional = {str(index): value for index, value in enumerate(function.args)}
        return {**_read_variables(function.func), **positional, **function.keywords}
    if not inspect.isfunction(function):
        return {}

    try:
        variables = inspect.getclosurevars(function)
    except ValueError:  # one of them has no value yet
        return {}
    return {**(variables.globals if function.__module__ == "__main__" else {}), **variables.nonlocals}


def _assign(function: Any, name: str, value: Any) -> None:
    function = getattr(function, "func", function)
    cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
    if name in cells:
        cells[name].cell_contents = value
    else:
        function.__globals__[name] = value


def _describe(value: Any) -> str:
    """Return a value as JSON; empty if it holds other objects."""
    try:
        return json.dumps(value)
    except (TypeError, ValueError):
        return ""
