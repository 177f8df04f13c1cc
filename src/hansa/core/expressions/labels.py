"""The labels that an expression looks for in a column, such as 'female' in ``sex = 'female'``."""

from __future__ import annotations

from typing import Final

from hansa.core.expressions.evaluation import evaluate_condition
from hansa.core.expressions.expression import Expression
from hansa.core.expressions.operations.value_labels import RESPELLINGS
from hansa.core.expressions.scalars import parse_number
from hansa.core.expressions.signatures import make_call, make_constant, make_name
from hansa.core.expressions.tree import Call, Constant, Name, Node, get_text, split_case, walk
from hansa.core.table.column import Column, Mask

_EQUALITIES: Final = ("=", "<>", "IS DISTINCT FROM")


def list_labels(expression: Expression) -> list[tuple[str, str | float]]:
    """Return each (column, label) that an expression tests for equality: strings, and the keys of a recoding.

    Other numbers are left out. In ``chol <> 0`` the number is no category that every site should have.

    >>> from hansa.core.expressions import parse_expression
    >>> list_labels(parse_expression("'male' = sex AND age = 50 AND LOWER(ward) NOT IN ('a', 'b')"))
    [('sex', 'male'), ('ward', 'a'), ('ward', 'b')]
    >>> list_labels(parse_expression("CASE pain WHEN 1 THEN 'typical' END"))
    [('pain', 1)]
    """
    labels: list[tuple[str, str | float]] = []
    for node in walk(expression.tree):
        if not isinstance(node, Call):
            continue

        for subject, literal in _list_comparisons(node):
            column = _get_column(subject)
            is_key = node.operation == "CASE OF" and literal.type == "number"
            is_label = is_key or get_text(literal) is not None
            if column is not None and is_label and isinstance(literal, Constant) and literal.value is not None:
                labels.append((column, literal.value))

    return list(dict.fromkeys(labels))


def expects_words(expression: Expression, column: str) -> bool:
    """Return whether an expression does nothing with a column but test it against words, so that no number can suit it.

    >>> from hansa.core.expressions import parse_expression
    >>> [expects_words(parse_expression(text), "x") for text in ("x = 'male'", "x IN ('male', 1)", "x = '<5' OR x < 5")]
    [True, False, False]
    """
    uses = 0
    tests = 0
    for node in walk(expression.tree):
        if isinstance(node, Name):
            uses += node.name == column
        elif isinstance(node, Call):
            texts = [get_text(other) for subject, other in _list_comparisons(node) if _get_column(subject) == column]
            tests += bool(texts) and all(text is not None and parse_number(text) is None for text in texts)
    return uses == tests


def match_label(column: Column, label: str | float) -> Mask:
    """Return the rows in which a column equals a label, as an expression compares them."""
    equality = make_call("=", [make_name("column"), make_constant(label)])
    return evaluate_condition(Expression.from_tree(equality), lambda _: column, len(column))


def _list_comparisons(call: Call) -> list[tuple[Node, Node]]:
    """Return the pairs of operands that a call tests for equality."""
    if call.operation in _EQUALITIES:
        left, right = call.operands
        return [(left, right), (right, left)]
    if call.operation == "IN":
        return [(call.operands[0], item) for item in call.operands[1:]]
    if call.operation == "CASE OF":
        keys, _ = split_case(call.operands[1:])
        return [(call.operands[0], key) for key in keys]
    return []


def _get_column(node: Node) -> str | None:
    """Return the name of the column whose values a node has, up to their spelling; None for any other node."""
    while isinstance(node, Call) and node.operation in RESPELLINGS and len(node.operands) == 1:
        node = node.operands[0]
    return node.name if isinstance(node, Name) else None
