"""Placeholders such as ``{path}``, in a program's command and in the arguments that a plan gives a script."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final

from hansa.errors import ConfigError

BUILT_IN: Final = ("party", "output", "python", "exchange", "job")
_PLACEHOLDER: Final = re.compile(r"(?<!\$)\{(?:(?P<name>\w+)|(?P<escaped>\{\w+\}))\}")
"""Matches ``{name}`` and ``{{name}}``, but neither a shell's ``${name}`` nor JSON."""


def substitute(text: str, values: Mapping[str, Any]) -> str:
    """Replace the known placeholders, and ``{{name}}`` by ``{name}``.

    >>> substitute("{path}/{{epoch}}.pt", {"path": "north"})
    'north/{epoch}.pt'
    """
    return _PLACEHOLDER.sub(lambda match: match["escaped"] or str(values.get(match["name"], match[0])), text)


def check_placeholders(setting: str, arguments: Iterable[str], party: str, defined: Collection[str]) -> None:
    """Check that a party defines every placeholder in some arguments.

    Raises:
        ConfigError: it does not.
    """
    for argument in arguments:
        for match in _PLACEHOLDER.finditer(argument):
            name = match["name"]
            if name and name.isidentifier() and name not in defined and name not in BUILT_IN:
                raise ConfigError(
                    f"{setting} has the placeholder {match[0]}, which {party} does not define; add {name} to the options"
                    f" of its data, or write {{{match[0]}}} for literal braces"
                )
