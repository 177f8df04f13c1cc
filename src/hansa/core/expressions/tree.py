"""The syntax tree of an expression: literals, column names, and calls of the operations in ``signatures``."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Literal, TypeAlias, final

Type: TypeAlias = Literal["any", "null", "boolean", "number", "text", "date", "duration", "months"]
"""What is known of a node's values without data. A column has the type "any", since sites infer types from values.

"months" is an interval of months or years, which has no fixed length and can only be added to a date.
"""


@final
@dataclass(frozen=True, slots=True)
class Constant:
    """A literal. Its type takes part in equality, because Python holds ``True`` and ``1`` to be equal."""

    value: bool | int | float | str | None
    type: Type
    position: int = field(default=0, compare=False)


@final
@dataclass(frozen=True, slots=True)
class Name:
    """A reference to a column."""

    name: str
    position: int = field(default=0, compare=False)
    type: Type = "any"


@final
@dataclass(frozen=True, slots=True)
class Call:
    """An operator or function with its operands. ``signatures.make_call`` builds it.

    Most operands are in the order in which they are written. These operations have a layout of their own:

    - ``CASE``: condition, result, condition, result, ..., default.
    - ``CASE OF``: subject, key, result, key, result, ..., default.
    - ``CAST`` and ``INTERVAL``: the value, and the name of the type or unit as a string constant.
    - ``LIKE``: the value, the pattern and optionally the escape character.
    """

    operation: str
    operands: tuple[Node, ...]
    type: Type
    position: int = field(default=0, compare=False)


Node: TypeAlias = Constant | Name | Call


def walk(root: Node) -> Iterator[Node]:
    """Yield the nodes of a tree in the order in which they are written, each call before its operands."""
    pending = [root]
    while pending:
        node = pending.pop()
        yield node
        if isinstance(node, Call):
            pending.extend(reversed(node.operands))


def get_text(node: Node) -> str | None:
    """Return the value of a string literal, and None for any other node."""
    if isinstance(node, Constant) and isinstance(node.value, str):
        return node.value
    return None


def split_case(operands: tuple[Node, ...]) -> tuple[tuple[Node, ...], tuple[Node, ...]]:
    """Return the tests of a CASE and its results, the last of which is the default. ``operands`` omits a subject."""
    return operands[:-1:2], (*operands[1::2], operands[-1])
