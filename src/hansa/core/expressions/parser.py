"""Translation of sqlglot's syntax tree into Hansa's. Only ``parse_expression`` imports this module, when it is called."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from typing import Any, Final

from sqlglot import exp
from sqlglot.dialects.duckdb import DuckDB
from sqlglot.errors import ParseError
from sqlglot.tokenizer_core import Token, TokenType

from hansa.core.escaping import printable
from hansa.core.expressions import limits, scalars, signatures, spellings
from hansa.core.expressions.errors import ExpressionError
from hansa.core.expressions.signatures import Signature, make_call, make_constant, make_name
from hansa.core.expressions.tokens import FUNCTION_PREFIX, tokenize
from hansa.core.expressions.tree import Call, Constant, Name, Node, Type, get_text
from hansa.errors import nearest

_BINARY: Final[dict[type, str]] = {
    exp.EQ: "=",
    exp.NEQ: "<>",
    exp.LT: "<",
    exp.LTE: "<=",
    exp.GT: ">",
    exp.GTE: ">=",
    exp.NullSafeNEQ: "IS DISTINCT FROM",
    exp.Add: "+",
    exp.Sub: "-",
    exp.Mul: "*",
    exp.Div: "/",
    exp.IntDiv: "//",
    exp.Mod: "%",
    exp.Pow: "POWER",
    exp.DPipe: "||",
}
_TYPE_NAMES: Final = {
    "INT": "INTEGER",
    "FLOAT": "DOUBLE",
    "TEXT": "VARCHAR",
    "CHAR": "VARCHAR",
    "DATETIME": "TIMESTAMP",
    "TIMESTAMPNTZ": "TIMESTAMP",
}
"""The types that sqlglot names differently from the canonical text."""
_UNITS: Final = (*scalars.UNIT_MONTHS, *scalars.UNIT_MILLISECONDS)
_NODES_PER_TOKEN: Final = 20
"""Bounds the nodes that sqlglot builds, including those that it discards when it backtracks."""


def parse_tree(text: str) -> Node:
    """Parse and check an expression.

    Raises:
        ExpressionError: with the position of the fault, but without the text.
    """
    tokens = tokenize(text)
    parser = DuckDB().parser(max_nodes=_NODES_PER_TOKEN * len(tokens))
    try:
        (parsed,) = parser.parse_into(exp.Condition, tokens, text)
        _place_intervals(parsed, tokens)
        return _translate(parsed, 0, 0)
    except ParseError as error:
        if isinstance(error.__cause__, RecursionError):
            raise ExpressionError(limits.TOO_DEEP) from None

        details = error.errors[0] if error.errors else {}
        place = (details.get("line"), details.get("col"))
        token = next((token for token in tokens if (token.line, token.col) == place), tokens[-1])
        reason = "this is not valid SQL here; check the order of the keywords, the commas and the parentheses"
        raise ExpressionError(reason, token.start) from None
    except RecursionError:
        raise ExpressionError(limits.TOO_DEEP) from None


def _place_intervals(parsed: Any, tokens: Sequence[Token]) -> None:
    """Record where each INTERVAL starts. sqlglot rewrites its amount, which thereby loses its position."""
    starts = [token.start for token in tokens if token.token_type == TokenType.INTERVAL]
    for interval, start in zip(parsed.find_all(exp.Interval, bfs=False), starts, strict=False):
        interval.meta["start"] = start


def _locate(parsed: Any, default: int) -> int:
    """Return where a node starts. sqlglot records this only for names, literals and functions."""
    while isinstance(parsed, exp.Expr):
        if "start" in parsed.meta:
            return max(0, int(parsed.meta["start"]))
        parsed = parsed.this or next(parsed.iter_expressions(), None)
    return default


def _translate(parsed: Any, height: int, outer_position: int) -> Node:
    """Translate a node that lies ``height`` operations below the root."""
    while isinstance(parsed, exp.Paren):
        parsed = parsed.this

    position = _locate(parsed, outer_position)
    if isinstance(parsed, exp.Null):
        return make_constant(None, position)
    if isinstance(parsed, exp.Boolean):
        return make_constant(bool(parsed.this), position)
    if isinstance(parsed, exp.Literal):
        return make_constant(parsed.this if parsed.is_string else _read_number(parsed.this, position), position)
    if isinstance(parsed, exp.Column) and len(parsed.parts) == 1:
        return make_name(parsed.name, position)

    if height >= limits.MAX_HEIGHT:
        raise ExpressionError(limits.TOO_HIGH, position)

    operation, parts = _take_apart(parsed, position)
    operands = [_translate(part, height + 1, position) for part in parts]
    node = _build(operation, operands, position)

    like = parsed.this if isinstance(parsed, exp.Escape) else parsed
    if like.args.get("negate") or isinstance(parsed, exp.NullSafeEQ):
        return make_call("NOT", [node], position)
    return node


def _read_number(text: str, position: int) -> float:
    number = scalars.parse_number(text)
    if number is None:
        raise ExpressionError(f"{printable(text, 40)} is not a finite number; write one as 12, 0.5 or 1e6", position)
    return number


def _take_apart(parsed: Any, position: int) -> tuple[str, Sequence[Any]]:
    """Return the operation of one of sqlglot's nodes, and its operands in Hansa's order."""
    if type(parsed) in _BINARY:
        _check_unambiguous(parsed, position)
        return _BINARY[type(parsed)], [parsed.this, parsed.expression]
    if isinstance(parsed, exp.NullSafeEQ):
        return "IS DISTINCT FROM", [parsed.this, parsed.expression]
    if isinstance(parsed, exp.And | exp.Or):
        return parsed.key.upper(), list(parsed.flatten(unnest=False))
    if isinstance(parsed, exp.Not):
        return "NOT", [parsed.this]
    if isinstance(parsed, exp.Neg):
        return "NEGATE", [parsed.this]

    if isinstance(parsed, exp.Is):
        return _name_test(parsed.expression, position), [parsed.this]
    if isinstance(parsed, exp.Between):
        return "BETWEEN", [parsed.this, parsed.args["low"], parsed.args["high"]]
    if isinstance(parsed, exp.In):
        if not parsed.expressions:
            raise ExpressionError("IN needs a list of values in parentheses, as in x IN (1, 2)", position)
        return "IN", [parsed.this, *parsed.expressions]
    if isinstance(parsed, exp.Like | exp.ILike):
        return "LIKE", [parsed.this, parsed.expression]
    if isinstance(parsed, exp.Escape) and isinstance(parsed.this, exp.Like | exp.ILike):
        return "LIKE", [parsed.this.this, parsed.this.expression, parsed.expression]

    if isinstance(parsed, exp.Case) and parsed.args["ifs"]:
        parts = [part for branch in parsed.args["ifs"] for part in (branch.this, branch.args["true"])]
        parts.append(parsed.args.get("default") or exp.Null())
        return ("CASE OF", [parsed.this, *parts]) if parsed.this else ("CASE", parts)
    if isinstance(parsed, exp.Cast):
        return _take_cast_apart(parsed, position)
    if isinstance(parsed, exp.Interval) and not isinstance(parsed.args.get("unit"), exp.IntervalSpan):
        return "INTERVAL", [parsed.this, exp.Literal.string(parsed.text("unit"))]

    if isinstance(parsed, exp.Anonymous) and parsed.name.startswith(FUNCTION_PREFIX):
        name = parsed.name.removeprefix(FUNCTION_PREFIX)
        if name in spellings.KNOWN_FUNCTIONS - spellings.SPECIAL_FORMS:
            return spellings.ALIASES.get(name, name), parsed.expressions
    if isinstance(parsed, exp.Substring):
        return "SUBSTRING", _get_arguments(parsed, "this", "start", "length")
    if isinstance(parsed, exp.StrPosition):
        return "STRPOS", _get_arguments(parsed, "this", "substr", "position")
    if isinstance(parsed, exp.Trim):
        function = {"LEADING": "LTRIM", "TRAILING": "RTRIM"}.get(parsed.args.get("position") or "", "TRIM")
        return function, _get_arguments(parsed, "this", "expression")

    if isinstance(parsed, exp.Tuple):
        raise ExpressionError("a list of values can only follow IN; a decimal number takes a point", position)
    raise ExpressionError("this is not an operation that an expression may use; see the list of operators", position)


def _get_arguments(parsed: exp.Expr, *keys: str) -> list[Any]:
    return [parsed.args[key] for key in keys if parsed.args.get(key) is not None]


def _check_unambiguous(parsed: exp.Expr, position: int) -> None:
    """Reject the forms that SQL would read differently from Python and mathematics."""
    if isinstance(parsed, exp.Pow) and isinstance(parsed.this, exp.Neg | exp.Pow):
        raise ExpressionError("languages differ on the order of -a ^ b and a ^ b ^ c; add parentheses", position)

    if _BINARY[type(parsed)] in signatures.COMPARISONS:
        if any(_BINARY.get(type(side)) in signatures.COMPARISONS for side in (parsed.this, parsed.expression)):
            raise ExpressionError("comparisons cannot be chained; write a < x AND x < b, or use BETWEEN", position)


def _name_test(tested: Any, position: int) -> str:
    if isinstance(tested, exp.Null):
        return "IS NULL"
    if isinstance(tested, exp.Boolean):
        return "IS TRUE" if tested.this else "IS FALSE"
    reason = "IS takes NULL, TRUE, FALSE or DISTINCT FROM; a missing value is NULL, and = compares values"
    raise ExpressionError(reason, _locate(tested, position))


def _take_cast_apart(parsed: exp.Cast, position: int) -> tuple[str, Sequence[Any]]:
    target = parsed.args["to"]
    name = str(getattr(target.this, "name", ""))
    if name == "DECIMAL":
        scale = target.expressions[1].this if len(target.expressions) > 1 else exp.Literal.number(0)
        return "ROUND", [parsed.this, scale]

    name = _TYPE_NAMES.get(name, name)
    if name not in signatures.CAST_TYPES:
        raise ExpressionError(f"CAST has no such type; use {', '.join(signatures.CAST_TYPES)} or DECIMAL", position)
    return "CAST", [parsed.this, exp.Literal.string(name)]


def _build(operation: str, operands: list[Node], position: int) -> Node:
    """Build a call. Of several ways to write an operation, this chooses the canonical one."""
    count = len(operands)
    if operation == "NEGATE" and isinstance(operands[0], Constant) and operands[0].type == "number":
        assert isinstance(operands[0].value, int | float)
        return make_constant(-operands[0].value, position)
    if operation in ("=", "<>") and any(isinstance(node, Constant) and node.value is None for node in operands):
        raise ExpressionError(f"{operation} NULL is never true; write IS NULL or IS NOT NULL", position)
    if operation == "INTERVAL":
        return _build_interval(operands[0], str(get_text(operands[1])), position)

    if operation in ("AND", "OR"):
        terms: list[Node] = []
        for operand in operands:
            terms.extend(
                operand.operands if isinstance(operand, Call) and operand.operation == operation else [operand]
            )
        return make_call(operation, terms, position)

    if operation == "IF":
        _check_count("IF", 3, count, position)
        return make_call("CASE", operands, position)
    if operation == "MOD":
        _check_count("MOD", 2, count, position)
        return make_call("%", operands, position)
    if operation == "DATE":
        _check_count("DATE", 1, count, position)
        return make_call("CAST", [operands[0], make_constant("DATE")], position)
    if operation == "LOG" and count == 1:
        return make_call("LOG10", operands, position)

    if operation == "DATE_PART":
        _check_count("DATE_PART", 2, count, position)
        part = _read_unit(operands[0], [*signatures.CALENDAR_PARTS, *signatures.CLOCK_PARTS])
        return make_call(part.upper(), operands[1:], position)
    if operation in ("DATE_DIFF", "DATE_SUB", "DATE_TRUNC"):
        signatures.check_count(operation, signatures.FUNCTIONS[operation], count, position)
        unit = make_constant(_read_unit(operands[0], _UNITS), operands[0].position)
        return make_call(operation, [unit, *operands[1:]], position)

    return make_call(operation, operands, position)


def _check_count(function: str, expected: int, count: int, position: int) -> None:
    parameter: Type = "any"
    signatures.check_count(function, Signature((parameter,) * expected, "any"), count, position)


def _read_unit(node: Node, units: Collection[str]) -> str:
    """Return the canonical name of a unit of time, which may be in the plural and need not be quoted."""
    written = node.name if isinstance(node, Name) else get_text(node) or ""
    singular = written.upper().removesuffix("S")
    unit = spellings.ALIASES.get(singular, singular).lower()

    known = [name.lower() for name in units]
    if unit not in known:
        reason = f"a unit of time is needed here, not '{printable(written, 40)}'; {nearest(unit, known)}"
        raise ExpressionError(reason, node.position)
    return unit


def _build_interval(amount: Node, unit: str, position: int) -> Node:
    """Build INTERVAL 3 DAY, INTERVAL (n) DAY or INTERVAL '1 day 12 hours'."""
    text = get_text(amount)
    if text is None:
        unit = _read_unit(make_constant(unit, position), _UNITS)
        return make_call("INTERVAL", [amount, make_constant(unit)], position)

    words = re.findall(r"[a-zA-Z]{2,}|[^\sa-zA-Z]+(?:[eE][-+]?[0-9]+)?|\S", f"{text} {unit}")
    if not words or len(words) % 2 or len(words) > 2 * len(_UNITS):
        raise ExpressionError("an interval needs a number and a unit, as in INTERVAL 30 DAY", position)

    terms = [
        _build_interval(make_constant(_read_number(number, position), position), word, position)
        for number, word in zip(words[::2], words[1::2], strict=True)
    ]
    total = terms[0]
    for term in terms[1:]:
        if term.type != total.type:
            reason = "months and days need separate intervals, as in day + INTERVAL 1 MONTH + INTERVAL 2 DAY"
            raise ExpressionError(reason, position)
        total = make_call("+", [total, term], position)
    return total
