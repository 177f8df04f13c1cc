"""Bounds on an expression, which a node parses and evaluates on behalf of others."""

from __future__ import annotations

from typing import Final

from hansa.core.expressions.errors import ExpressionError
from hansa.core.expressions.rendering import continues_chain
from hansa.core.expressions.tree import Call, Constant, Node

MAX_LENGTH: Final = 50_000
"""The number of characters, as written and in the canonical text."""
MAX_LITERALS: Final = 5_000
MAX_OPERATIONS: Final = 1_000
"""The number of operators, functions and column references. Each costs a pass over the rows, unlike a literal."""
MAX_NESTING: Final = 20
"""The depth of operations within operations. sqlglot needs about 25 stack frames for each level."""
MAX_HEIGHT: Final = 100
"""The depth if each link of a chain such as ``a + b + c`` counts too."""
MAX_TEXT_LENGTH: Final = 1_000
"""The number of characters of a literal, and to which concatenation and replacement may lengthen a value."""

SPLIT_REMEDY: Final = "split it into several variables"
TOO_DEEP: Final = f"the expression is nested more than {MAX_NESTING} levels deep; {SPLIT_REMEDY}"
TOO_HIGH: Final = f"the expression chains more than {MAX_HEIGHT} operations; {SPLIT_REMEDY}"


def check_length(text: str) -> None:
    """Raise an :class:`ExpressionError` if an expression's text is too long."""
    if len(text) > MAX_LENGTH:
        raise ExpressionError(f"the expression has more than {MAX_LENGTH:,} characters; {SPLIT_REMEDY}", MAX_LENGTH)


def check_literal(text: str, position: int) -> None:
    """Raise an :class:`ExpressionError` if a literal is too long. sqlglot needs quadratic time for an interval's."""
    if len(text) > MAX_TEXT_LENGTH:
        raise ExpressionError(f"this literal has more than {MAX_TEXT_LENGTH:,} characters; shorten it", position)


def check_size(root: Node) -> None:
    """Raise an :class:`ExpressionError` if a tree has too many nodes or is nested too deeply."""
    literals = 0
    operations = 0
    pending = [(root, 1)]
    while pending:
        node, nesting = pending.pop()
        if isinstance(node, Constant):
            literals += 1
            check_literal(str(node.value), node.position)
        else:
            operations += 1

        if literals > MAX_LITERALS:
            raise ExpressionError(f"the expression has over {MAX_LITERALS:,} literals; {SPLIT_REMEDY}", node.position)
        if operations > MAX_OPERATIONS:
            reason = f"the expression has over {MAX_OPERATIONS:,} operations and column references; {SPLIT_REMEDY}"
            raise ExpressionError(reason, node.position)

        if isinstance(node, Call):
            if nesting > MAX_NESTING:
                raise ExpressionError(TOO_DEEP, node.position)
            first, *others = node.operands
            pending.extend((operand, nesting + 1) for operand in reversed(others))
            pending.append((first, nesting if continues_chain(node) else nesting + 1))
