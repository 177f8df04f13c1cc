"""Placeholders such as ``{path}``, in a program's command and in the arguments that a plan gives a script."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final

BUILT_IN: Final = ("party", "output", "python", "exchange", "job")
ROUNDS: Final = "rounds"
"""The placeholder for the plan's number of rounds, which only the plan's own arguments have."""
_PLACEHOLDER: Final = re.compile(r"(?<!\$)\{(?:(?P<name>\w+)|(?P<escaped>\{\w+\}))\}")
"""Matches ``{name}`` and ``{{name}}``, but neither a shell's ``${name}`` nor JSON."""


def substitute(text: str, values: Mapping[str, Any], *, unescape: bool = False) -> str:
    """Replace the known placeholders, and with ``unescape`` also ``{{name}}`` by ``{name}``.

    A command keeps its double braces, because they may belong to another tool's template.

    >>> substitute("{path}/{{epoch}}.pt", {"path": "north"}, unescape=True)
    'north/{epoch}.pt'
    """

    def replace(match: re.Match[str]) -> str:
        if match["name"]:
            return str(values.get(match["name"], match[0]))
        if unescape:
            return match["escaped"]
        return "{" + substitute(match["escaped"], values) + "}"

    return _PLACEHOLDER.sub(replace, text)


def list_undefined(arguments: Iterable[str], defined: Collection[str]) -> list[str]:
    """Return the names of the placeholders in some arguments that are neither ``defined`` nor built in."""
    names = dict.fromkeys(match["name"] for argument in arguments for match in _PLACEHOLDER.finditer(argument))
    return [name for name in names if name and name.isidentifier() and name not in defined and name not in BUILT_IN]
