"""The error of an invalid expression, which points at the place of the fault."""

from __future__ import annotations

import unicodedata
from typing import Final

from hansa.core.escaping import printable
from hansa.errors import ConfigError

_CONTEXT: Final = 60
"""The number of characters that an error shows on each side of the fault."""


class ExpressionError(ConfigError):
    """An expression that is not valid SQL, is not allowed, or exceeds a limit.

    >>> print(ExpressionError("'a' is not a number", 6, "age + 'a'"))
    'a' is not a number
        age + 'a'
              ^

    Args:
        reason: the cause and the remedy.
        position: the index in ``text`` of the fault's first character.
        text: the expression; empty if it was not written as text.
    """

    def __init__(self, reason: str, position: int = 0, text: str = "") -> None:
        super().__init__(f"{reason}\n{_point_at(text, position)}" if text.strip() else reason)
        self.reason = reason
        self.position = position


def _point_at(text: str, position: int) -> str:
    """Return the part of ``text`` around ``position`` on one line, and a caret below it."""
    line = text.replace("\n", " ").replace("\r", " ").replace("\t", " ")
    before = printable(line[max(0, position - _CONTEXT) : position])
    after = printable(line[position : position + _CONTEXT])
    if position > _CONTEXT:
        before = f"...{before}"
    if len(line) > position + _CONTEXT:
        after = f"{after}..."

    indent = sum(map(_measure_width, before))
    return f"    {before}{after}\n    {' ' * indent}^"


def _measure_width(character: str) -> int:
    """Return the number of terminal cells that a character occupies."""
    if unicodedata.combining(character):
        return 0
    return 2 if unicodedata.east_asian_width(character) in ("W", "F") else 1
