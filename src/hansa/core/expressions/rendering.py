"""The canonical text of an expression. It is equal for equal trees, and parses back to the same tree."""

from __future__ import annotations

import re
from typing import Final

from hansa.core.expressions.tree import Call, Constant, Name, Node, get_text, split_case

# Precedence, from the loosest binding to the tightest.
_OR, _AND, _NOT, _PREDICATE, _CONCATENATION, _SUM, _PRODUCT, _SIGN, _ATOM = range(9)

_INFIX: Final = {
    "OR": _OR,
    "AND": _AND,
    **dict.fromkeys(("=", "<>", "<", "<=", ">", ">=", "IS DISTINCT FROM"), _PREDICATE),
    "||": _CONCATENATION,
    **dict.fromkeys(("+", "-"), _SUM),
    **dict.fromkeys(("*", "/", "//", "%"), _PRODUCT),
}
_NEGATABLE: Final = frozenset({"IS NULL", "IS TRUE", "IS FALSE", "IS DISTINCT FROM", "IN", "BETWEEN", "LIKE"})
"""The predicates that take NOT in their middle."""

_PLAIN_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*(\.[A-Za-z_][A-Za-z0-9_]*)*")
_KEYWORDS: Final = re.compile(
    r"AND|AS|BETWEEN|BOTH|CASE|DISTINCT|ELSE|END|ESCAPE|FALSE|FOR|FROM|ILIKE|IN|INTERVAL|IS|LEADING|LIKE|NOT|NULL|OR"
    r"|SELECT|THEN|TRAILING|TRUE|WHEN|LOCALTIME|LOCALTIMESTAMP|CURRENT_(DATE|TIME|TIMESTAMP)",
    re.IGNORECASE,
)


def render(node: Node) -> str:
    """Write a tree as SQL."""
    if isinstance(node, Constant):
        return _render_constant(node)
    if isinstance(node, Name):
        return _render_name(node.name)

    operation = node.operation
    first = node.operands[0]
    if operation in _NEGATABLE:
        return _render_predicate(node, "")
    if operation in _INFIX:
        return _render_infix(node)
    if operation == "NOT":
        if isinstance(first, Call) and first.operation in _NEGATABLE:
            return _render_predicate(first, "NOT ")
        return f"NOT {_render_operand(first, _ATOM)}"
    if operation == "NEGATE":
        return f"-{_render_operand(first, _ATOM)}"
    if operation in ("CASE", "CASE OF"):
        return _render_case(node)
    if operation == "CAST":
        return _render_cast(node)
    if operation == "INTERVAL":
        return _render_interval(node)

    # The arguments of these two functions may be separated by keywords, so a condition among them needs parentheses.
    loosest = _CONCATENATION if operation in ("SUBSTRING", "TRIM") else _OR
    arguments = [_render_operand(operand, loosest) for operand in node.operands]
    return f"{operation}({', '.join(arguments)})"


def quote_text(text: str) -> str:
    """Write a string as an SQL literal."""
    return "'" + text.replace("'", "''") + "'"


def continues_chain(call: Call) -> bool:
    """Return whether a call extends a chain such as ``a + b - c``, whose first operand needs no parentheses."""
    precedence = _INFIX.get(call.operation, _PREDICATE)
    return precedence > _PREDICATE and _get_precedence(call.operands[0]) == precedence


def _get_precedence(node: Node) -> int:
    if not isinstance(node, Call):
        return _ATOM
    if node.operation in _NEGATABLE:
        return _PREDICATE
    if node.operation == "NOT":
        return _NOT
    if node.operation == "NEGATE":
        return _SIGN
    return _INFIX.get(node.operation, _ATOM)


def _render_operand(node: Node, loosest: int) -> str:
    """Write a node, in parentheses if it binds less tightly than ``loosest``."""
    text = render(node)
    return f"({text})" if _get_precedence(node) < loosest else text


def _render_constant(constant: Constant) -> str:
    if constant.value is None:
        return "NULL"
    if isinstance(constant.value, str):
        return quote_text(constant.value)
    if isinstance(constant.value, bool):
        return "TRUE" if constant.value else "FALSE"
    return repr(constant.value)


def _render_name(name: str) -> str:
    """Write a column name. Names beyond ASCII are quoted, because some letters look like operators."""
    has_keyword = any(_KEYWORDS.fullmatch(part) for part in name.split("."))
    if _PLAIN_NAME.fullmatch(name) and not has_keyword:
        return name
    return '"' + name.replace('"', '""') + '"'


def _render_infix(call: Call) -> str:
    precedence = _INFIX[call.operation]
    if precedence in (_OR, _AND):
        # An AND within an OR gets parentheses too, so that a reader need not know which binds more tightly.
        return f" {call.operation} ".join([_render_operand(operand, _NOT) for operand in call.operands])

    left, right = call.operands
    left_text = _render_operand(left, precedence if continues_chain(call) else precedence + 1)
    return f"{left_text} {call.operation} {_render_operand(right, precedence + 1)}"


def _render_predicate(call: Call, negation: str) -> str:
    subject, *others = [_render_operand(operand, _PREDICATE + 1) for operand in call.operands]
    if call.operation == "IN":
        return f"{subject} {negation}IN ({', '.join(others)})"
    if call.operation == "BETWEEN":
        return f"{subject} {negation}BETWEEN {' AND '.join(others)}"
    if call.operation == "LIKE":
        return f"{subject} {negation}LIKE {' ESCAPE '.join(others)}"

    test = call.operation.removeprefix("IS ")
    return " ".join([subject, f"IS {negation}{test}", *others])


def _render_case(call: Call) -> str:
    words = ["CASE"]
    operands = call.operands
    if call.operation == "CASE OF":
        words.append(render(operands[0]))
        operands = operands[1:]

    tests, (*results, default) = split_case(operands)
    for test, result in zip(tests, results, strict=True):
        words.append(f"WHEN {render(test)} THEN {render(result)}")
    if default != Constant(None, "null"):
        words.append(f"ELSE {render(default)}")
    return " ".join([*words, "END"])


def _render_cast(call: Call) -> str:
    value, target = call.operands
    type_name = get_text(target)
    if type_name in ("DATE", "TIMESTAMP", "TIME") and get_text(value) is not None:
        return f"{type_name} {render(value)}"
    return f"CAST({render(value)} AS {type_name})"


def _render_interval(call: Call) -> str:
    amount, unit = call.operands
    amount_text = render(amount)
    if not (isinstance(amount, Constant) and amount_text.isdigit()):
        amount_text = f"({amount_text})"
    return f"INTERVAL {amount_text} {str(get_text(unit)).upper()}"
