"""The allowlist of operations, and the checks of their operands that need no data."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NoReturn, final

from hansa.core.escaping import printable
from hansa.core.expressions import scalars
from hansa.core.expressions.errors import ExpressionError
from hansa.core.expressions.rendering import render
from hansa.core.expressions.tree import Call, Constant, Name, Node, Type, get_text, split_case


@final
@dataclass(frozen=True, slots=True)
class Signature:
    """The types of an operation's operands and result.

    Args:
        parameters: the type to which each operand is converted; "any" for no conversion.
        result: the type of the result; "any" if it follows from the operands.
        optional: how many of the last operands may be omitted.
        repeats: whether the last operand may occur any number of times.
    """

    parameters: tuple[Type, ...]
    result: Type
    optional: int = 0
    repeats: bool = False

    def get_parameter(self, index: int) -> Type:
        """Return the type of the operand at ``index``."""
        return self.parameters[min(index, len(self.parameters) - 1)]


COMPARISONS: Final = ("=", "<>", "<", "<=", ">", ">=")
CALENDAR_PARTS: Final = ("DECADE", "YEAR", "ISOYEAR", "QUARTER", "MONTH", "WEEK", "DAYOFYEAR", "DAYOFWEEK", "ISODOW")
CLOCK_PARTS: Final = ("DAY", "HOUR", "MINUTE", "SECOND", "EPOCH")
"""The parts that durations have too."""
INTEGER_BITS: Final = {"TINYINT": 8, "SMALLINT": 16, "INTEGER": 32, "BIGINT": 64}
CAST_TYPES: Final[dict[str, Type]] = {
    **dict.fromkeys(INTEGER_BITS, "number"),
    "DOUBLE": "number",
    "BOOLEAN": "boolean",
    "VARCHAR": "text",
    "DATE": "date",
    "TIMESTAMP": "date",
    "TIME": "duration",
}

FUNCTIONS: Final[dict[str, Signature]] = {
    **dict.fromkeys(("COALESCE", "GREATEST", "LEAST"), Signature(("any",), "any", repeats=True)),
    "NULLIF": Signature(("any", "any"), "any"),
    **dict.fromkeys(("ABS", "SIGN", "FLOOR", "CEIL", "TRUNC"), Signature(("number",), "number")),
    **dict.fromkeys(("SQRT", "EXP", "LN", "LOG10", "LOG2"), Signature(("number",), "number")),
    **dict.fromkeys(("POWER", "LOG"), Signature(("number", "number"), "number")),
    "ROUND": Signature(("number", "number"), "number", optional=1),
    **dict.fromkeys(("LOWER", "UPPER"), Signature(("text",), "text")),
    **dict.fromkeys(("TRIM", "LTRIM", "RTRIM"), Signature(("text", "text"), "text", optional=1)),
    **dict.fromkeys(("LEFT", "RIGHT"), Signature(("text", "number"), "text")),
    **dict.fromkeys(("STARTS_WITH", "ENDS_WITH", "CONTAINS"), Signature(("text", "text"), "boolean")),
    "LENGTH": Signature(("text",), "number"),
    "STRPOS": Signature(("text", "text"), "number"),
    "SUBSTRING": Signature(("text", "number", "number"), "text", optional=1),
    "SPLIT_PART": Signature(("text", "text", "number"), "text"),
    "REPLACE": Signature(("text", "text", "text"), "text"),
    "CONCAT": Signature(("text",), "text", repeats=True),
    **dict.fromkeys(CALENDAR_PARTS, Signature(("date",), "number")),
    **dict.fromkeys(CLOCK_PARTS, Signature(("any",), "number")),
    **dict.fromkeys(("DATE_DIFF", "DATE_SUB"), Signature(("text", "date", "date"), "number")),
    "DATE_TRUNC": Signature(("text", "date"), "date"),
    "MAKE_DATE": Signature(("number", "number", "number"), "date"),
    "STRPTIME": Signature(("any", "text"), "date"),
}
"""The operations that are written as ``NAME(operands)``."""

SIGNATURES: Final[dict[str, Signature]] = {
    **FUNCTIONS,
    **dict.fromkeys(("AND", "OR"), Signature(("boolean", "boolean"), "boolean", repeats=True)),
    **dict.fromkeys(("NOT", "IS TRUE", "IS FALSE"), Signature(("boolean",), "boolean")),
    **dict.fromkeys((*COMPARISONS, "IS DISTINCT FROM"), Signature(("any", "any"), "boolean")),
    "IS NULL": Signature(("any",), "boolean"),
    "IN": Signature(("any", "any"), "boolean", repeats=True),
    "BETWEEN": Signature(("any", "any", "any"), "boolean"),
    "LIKE": Signature(("text", "text", "text"), "boolean", optional=1),
    "||": Signature(("text", "text"), "text"),
    **dict.fromkeys(("+", "-"), Signature(("any", "any"), "any")),
    **dict.fromkeys(("*", "/", "//", "%"), Signature(("number", "number"), "number")),
    "NEGATE": Signature(("number",), "number"),
    **dict.fromkeys(("CASE", "CASE OF"), Signature(("any", "any", "any"), "any", repeats=True)),
    "CAST": Signature(("any", "text"), "any"),
    "INTERVAL": Signature(("number", "text"), "any"),
}

_DESCRIPTIONS: Final[dict[Type, str]] = {
    "boolean": "a condition",
    "number": "a number",
    "text": "text",
    "date": "a date",
    "duration": "a duration",
}
_NUMERIC: Final[frozenset[Type]] = frozenset({"boolean", "number", "duration"})
_UNKNOWN: Final[frozenset[Type]] = frozenset({"any", "null"})
_DATE_DIRECTIVES: Final = "YymdjbBHIpMSf"
_JOINERS: Final = "\u200c\u200d"
_BLANK_LETTERS: Final = "\u034f\u115f\u1160\u2800\u3164\uffa0"
"""Characters that Python counts as printable, but that show nothing."""


def make_constant(value: bool | float | str | None, position: int = 0) -> Constant:
    """Build a literal in its canonical form."""
    if value is None:
        return Constant(None, "null", position)
    if isinstance(value, bool):
        return Constant(value, "boolean", position)
    if isinstance(value, str):
        _check_visible(value, position)
        return Constant(value, "text", position)

    try:
        is_finite = math.isfinite(value)
    except OverflowError:
        is_finite = False
    if not is_finite:
        raise ExpressionError("a number must be finite; write NULL for a missing value", position)
    return Constant(scalars.normalize_number(value), "number", position)


def make_name(name: str, position: int = 0) -> Name:
    """Build a reference to a column."""
    if not name:
        raise ExpressionError("a column name is empty; text takes single quotes, as in ''", position)
    _check_visible(name, position)
    return Name(name, position)


def make_call(operation: str, operands: Sequence[Node], position: int = 0) -> Call:
    """Build a call, and infer the type of its result.

    Raises:
        ExpressionError: the number or the types of the operands are wrong, whatever the columns hold.
    """
    signature = SIGNATURES[operation]
    check_count(operation, signature, len(operands), position)

    # Only these operations can pass an interval of months on to a date.
    if operation not in ("+", "-", "*", "NEGATE"):
        for operand in operands:
            reject_months(operand)
    for index, operand in enumerate(operands):
        _require(operand, signature.get_parameter(index))

    return Call(operation, tuple(operands), _infer_type(operation, tuple(operands)), position)


def check_count(function: str, signature: Signature, count: int, position: int) -> None:
    """Raise an :class:`ExpressionError` unless a function takes ``count`` arguments."""
    most = len(signature.parameters)
    least = most - signature.optional
    if least <= count and (count <= most or signature.repeats):
        return

    expected = str(least)
    if signature.repeats:
        expected = f"{least} or more"
    elif least < most:
        expected = f"{least} or {most}"
    noun = "argument" if expected == "1" else "arguments"
    raise ExpressionError(f"{function} takes {expected} {noun}, not {count}", position)


def reject_months(node: Node) -> None:
    """Raise an :class:`ExpressionError` if a node is an interval of months or years."""
    if node.type == "months":
        _fail(node, "has no fixed length, so it can only be added to a date; or count with DATE_SUB('year', from, to)")


def _fail(node: Node, reason: str) -> NoReturn:
    raise ExpressionError(f"{printable(render(node), 80)} {reason}", node.position)


def _check_visible(text: str, position: int) -> None:
    """Reject the characters with which a string could hide or reorder a part of the expression that an owner reads."""
    for index, character in enumerate(text):
        # Persian and Indic scripts need joiners within words.
        is_joiner = character in _JOINERS and index > 0 and "\u0600" <= text[index - 1] <= "\u0dff"
        if character in _BLANK_LETTERS or not (character.isprintable() or is_joiner):
            reason = f"the invisible character U+{ord(character):04X} is not allowed; remove it, or write a plain space"
            raise ExpressionError(reason, position)


def _require(node: Node, wanted: Type) -> None:
    """Reject a node that can never be converted to the type ``wanted``."""
    if wanted in ("any", "text") or node.type in (wanted, "any", "null", "months"):
        return

    text = get_text(node)
    if text is None:
        is_convertible = node.type == "text" or (node.type in _NUMERIC and wanted in _NUMERIC)
        if not is_convertible:
            remedy = "use a part of it, such as YEAR(...), or the difference of two dates"
            if wanted == "date":
                remedy = "write a date as DATE '2024-01-31', or build one with MAKE_DATE or STRPTIME"
            _fail(node, f"is {_DESCRIPTIONS[node.type]}, but {_DESCRIPTIONS[wanted]} is needed; {remedy}")
    elif wanted == "date":
        if scalars.parse_instant(text) is None:
            _fail(node, "is not a date; write it as '2024-01-31' or '2024-01-31 08:30:00'")
    elif wanted == "duration":
        if scalars.parse_time(text) is None:
            _fail(node, "is not a time; write it as '08:30:00', or write a duration as INTERVAL 90 MINUTE")
    elif wanted == "boolean":
        if scalars.parse_flag(text) is None:
            _fail(node, "is text, but a condition is needed; compare a column with it, as in x IN ('a', 'b')")
    elif scalars.parse_number(text) is None:
        _fail(node, "is text, but a number is needed; a column name takes no single quotes, and || joins strings")


def _infer_type(operation: str, operands: tuple[Node, ...]) -> Type:
    """Check what is particular to an operation, and return the type of its result."""
    first = operands[0]
    if operation in (*COMPARISONS, "IS DISTINCT FROM", "IN", "BETWEEN", "NULLIF"):
        for other in operands[1:]:
            _check_comparable(first, other)
        return first.type if operation == "NULLIF" else "boolean"

    if operation in ("COALESCE", "GREATEST", "LEAST"):
        return _find_common_type(operands)
    if operation == "CASE":
        conditions, results = split_case(operands)
        for condition in conditions:
            _require(condition, "boolean")
        return _find_common_type(results)
    if operation == "CASE OF":
        keys, results = split_case(operands[1:])
        for key in keys:
            _check_comparable(first, key)
        return _find_common_type(results)

    if operation in ("+", "-"):
        return _infer_sum(operation, first, operands[1])
    if operation in ("*", "NEGATE"):
        return _infer_product(operands)
    if operation == "INTERVAL":
        return "months" if get_text(operands[1]) in scalars.UNIT_MONTHS else "duration"
    if operation == "CAST":
        target = CAST_TYPES[str(get_text(operands[1]))]
        is_time_of_date = first.type == "date" and target == "duration"
        if not is_time_of_date:
            _require(first, target)
        return target

    if operation in CLOCK_PARTS and isinstance(first, Constant):
        _require(first, "date")
    if operation == "STRPTIME":
        _check_date_format(operands[1])
    if operation == "LIKE" and len(operands) == 3 and len(get_text(operands[2]) or "") != 1:
        _fail(operands[2], "is not one character in single quotes, which ESCAPE needs")
    return SIGNATURES[operation].result


def _check_comparable(left: Node, right: Node) -> None:
    if left.type in _UNKNOWN or right.type in _UNKNOWN:
        return

    for one, other in ((left, right), (right, left)):
        if one.type == "duration" and other.type == "number" and isinstance(other, Constant):
            _fail(other, "has no unit, but the other side is a duration; write it as in INTERVAL 2 HOUR")

    if left.type == "text":
        _require(left, right.type)
    else:
        _require(right, left.type)


def _find_common_type(alternatives: Sequence[Node]) -> Type:
    """Return the type of a choice among ``alternatives``, to which those of unknown type are converted."""
    typed = [node for node in alternatives if node.type not in _UNKNOWN]
    has_unknown = any(node.type == "any" for node in alternatives)
    if not typed:
        return "any" if has_unknown else "null"

    # Beside a date or a column, a literal such as '2024-01-31' stands for a date.
    others = [node for node in typed if scalars.parse_instant(get_text(node) or "") is None]
    if all(node.type == "date" for node in others) and (others or has_unknown):
        return "date"

    types = {node.type for node in typed}
    if len(types) == 1:
        return typed[0].type
    if types <= _NUMERIC:
        return "number"

    first = typed[0]
    odd = next(node for node in typed if node.type != first.type and not {node.type, first.type} <= _NUMERIC)
    _fail(odd, f"is {_DESCRIPTIONS[odd.type]}, but another result is {_DESCRIPTIONS[first.type]}; give all one type")


def _infer_sum(operation: str, left: Node, right: Node) -> Type:
    if left.type == "months" and right.type == "months":
        return "months"
    if right.type == "months":
        if left.type in _NUMERIC:
            reject_months(right)
        _require(left, "date")
        return "date"
    if left.type == "months":
        if operation == "-" or right.type in _NUMERIC:
            reject_months(left)
        _require(right, "date")
        return "date"

    left_type = _infer_term(left)
    right_type = _infer_term(right)
    if operation == "-" and right_type == "date":
        _require(left, "date")
        return "number"
    if left_type == "date" and right_type == "date":
        _fail(right, "is a date, and two dates cannot be added; add a number of days or an INTERVAL")
    if "date" in (left_type, right_type):
        may_be_difference = operation == "-" and right_type in (*_UNKNOWN, "text")
        return "any" if may_be_difference else "date"

    if left_type in _NUMERIC and right_type in _NUMERIC:
        _check_comparable(left, right)
        return "duration" if "duration" in (left_type, right_type) else "number"
    return "any"


def _infer_term(node: Node) -> Type:
    """Return the type of an operand of + or -, where a string literal stands for a date or a number."""
    text = get_text(node)
    if text is None:
        return node.type
    if scalars.parse_instant(text) is not None:
        return "date"

    _require(node, "number")
    return "number"


def _infer_product(factors: tuple[Node, ...]) -> Type:
    intervals = [factor for factor in factors if factor.type in ("months", "duration")]
    if len(intervals) > 1:
        _fail(intervals[1], "is an interval, and two intervals cannot be multiplied")
    return intervals[0].type if intervals else "number"


def _check_date_format(node: Node) -> None:
    date_format = get_text(node)
    if date_format is None:
        _fail(node, "is not a format in single quotes, such as '%d.%m.%Y'")

    directives = [letter for letter in re.findall("%(.?)", date_format) if letter != "%"]
    for letter in directives:
        if not letter or letter not in _DATE_DIRECTIVES:
            _fail(node, f"has the unknown directive %{letter}; use %{', %'.join(_DATE_DIRECTIVES)}")
        if directives.count(letter) > 1:
            _fail(node, f"has %{letter} twice; %m is the month and %M the minute")
    if not {"Y", "y"} & set(directives):
        _fail(node, "has no year; add %Y or %y")
