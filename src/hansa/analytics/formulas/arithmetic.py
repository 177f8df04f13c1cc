"""The arithmetic inside a formula, such as ``log(dose + 1)``.

A formula comes from a plan, which a node does not trust, so Python never evaluates it. :class:`Code` parses a piece of it
into a syntax tree, :class:`Arithmetic` accepts only the nodes that are listed here, and NumPy computes them on the party's
columns. No value causes an error: a result that is undefined or infinite is missing.
"""

from __future__ import annotations

import ast
import copy
import keyword
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, final

import numpy as np

from hansa.analytics.table import Table
from hansa.core.study.definitions import fold_name
from hansa.core.table.monomials import STORED_COLUMN, Monomial, combine_monomials
from hansa.core.tensor import Array
from hansa.errors import ConfigError

_FUNCTIONS: Final[Mapping[str, Callable[[Array], Array]]] = {
    "I": np.positive,
    "log": np.log,
    "log2": np.log2,
    "log10": np.log10,
    "log1p": np.log1p,
    "exp": np.exp,
    "sqrt": np.sqrt,
    "abs": np.abs,
    "as.numeric": np.positive,
}
_OPERATORS: Final[Mapping[type, Callable[..., Array]]] = {
    ast.Add: np.add,
    ast.Sub: np.subtract,
    ast.Mult: np.multiply,
    ast.Div: np.divide,
    ast.Pow: np.power,
    ast.UAdd: np.positive,
    ast.USub: np.negative,
}
_SQL_NAMES: Final[Mapping[Callable[..., Array], str]] = {
    np.add: "+",
    np.subtract: "-",
    np.multiply: "*",
    np.divide: "/",
    np.power: "POWER",
    np.negative: "NEGATE",
}
_MAX_NODES: Final = 200
"""The maximum size of one variable's syntax tree, which bounds the work per row."""
_MAX_RANGE: Final = 256

QUOTED: Final = r"""'(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*"|`[^`]*`"""
"""The pattern of a string or a back-quoted name."""
_WORD: Final = r"[\w.\x80-\U0010ffff]"
_RANGE: Final = re.compile(r"(-?[0-9]{1,9})\s*:\s*(-?[0-9]{1,9})")
_TOKEN: Final = re.compile(rf"{QUOTED}|\^|%in%|{_RANGE.pattern}(?!{_WORD})|@?{_WORD}+(?:::{_WORD}+)?")
_R_OPERATORS: Final = {"^": "**", "%in%": " in "}
_R_BOOLEANS: Final = {"TRUE": True, "T": True, "FALSE": False, "F": False}
_PACKAGE: Final = re.compile(r"^(np\.|(base|stats|splines|survival)::)")
_PLACEHOLDER: Final = "__quoted_"
_REMEDIES: Final = {
    "cbind": "Give the successes and the failures a row each, with an outcome of 1 or 0, and their number as weights",
    "scale": "Write the centre and the scale as numbers, as in I((age - 60) / 10)",
    "ordered": "Write factor(), which gives the same fit with a coefficient for each level",
    "interaction": "Write a * b, which gives the same fit",
    **dict.fromkeys(("s", "rcs", "pspline"), "For a smooth curve, write a natural spline such as ns(age, df = 4)"),
}
"""What to write in place of some functions of R."""


@final
class Code:
    """The syntax tree of one variable of a formula, in the notation of Python or R.

    >>> code = Code('I(`blood pressure`^2/100)')
    >>> code.format(code.tree)
    'I(`blood pressure` ** 2 / 100)'

    Raises:
        ConfigError: the text has invalid syntax, or is too long.
    """

    def __init__(self, text: str) -> None:
        self._replaced: dict[str, str] = {}  # the text that each placeholder stands for
        self._source = _TOKEN.sub(self._translate, text).strip()
        try:
            self.tree = ast.parse(self._source, mode="eval").body
        except SyntaxError, ValueError, MemoryError, RecursionError:
            raise ConfigError(f"{text!r} has invalid syntax; put an unusual column name in `back quotes`") from None

        if sum(1 for _ in ast.walk(self.tree)) > _MAX_NODES:
            raise ConfigError(f"{text[:40]!r}... is too long; define it among the plan's variables")

    def _translate(self, match: re.Match[str]) -> str:
        """Replace what Python would not parse as a formula means it, and leave strings as they are."""
        text = match[0]
        if text in _R_OPERATORS:
            return _R_OPERATORS[text]

        is_string_or_number = re.match(r"""['"]|\.?\d""", text) and not _RANGE.fullmatch(text)
        is_python_name = text.isidentifier() and not keyword.iskeyword(text)
        if is_string_or_number or is_python_name or text in ("True", "False", "None"):
            return text

        placeholder = f"{_PLACEHOLDER}{len(self._replaced)}"
        self._replaced[placeholder] = text
        return f" {placeholder} "

    def restore(self, name: str) -> str:
        """Return the text that a name in the tree stands for."""
        return self._replaced.get(name, name)

    def _get_text(self, node: ast.expr) -> str:
        """Return a name or a literal as it was typed. Python normalizes names, which would change a micro sign."""
        return self.restore(ast.get_source_segment(self._source, node) or "")

    def format(self, node: ast.expr) -> str:
        """Return a node's text as patsy writes it: with uniform spaces, and with each literal as it was typed."""
        code = self

        class Restorer(ast.NodeTransformer):
            def visit_Constant(self, literal: ast.Constant) -> ast.Name:
                return ast.Name(code._get_text(literal))

            def visit_Name(self, name: ast.Name) -> ast.Name:
                return ast.Name(code._get_text(name))

            def visit_keyword(self, argument: ast.keyword) -> ast.keyword:
                return ast.keyword(argument.arg and code.restore(argument.arg), self.visit(argument.value))

        return ast.unparse(Restorer().visit(copy.deepcopy(node)))

    def find_column(self, node: ast.expr) -> str | None:
        """Return the column that a node names, as ``age``, ``ph.ecog``, back-quoted or as ``Q('...')``; else None."""
        match node:
            case ast.Name() if not _RANGE.fullmatch(self._get_text(node)):
                return self._get_text(node).strip("`")
            case ast.Call(func=ast.Name(id="Q"), args=[ast.Constant(value=str(name))], keywords=[]):
                return name
        return None

    def find_function(self, node: ast.expr) -> str:
        """Return the name of the function that a node calls, without its package; empty if it is no call."""
        if not isinstance(node, ast.Call):
            return ""
        return _PACKAGE.sub("", self.find_column(node.func) or "")

    def read_literal(self, node: ast.expr) -> Any:
        """Return the value of a number, a string, a boolean, or a list of them such as ``[1, 2]``, ``c(1, 2)`` or ``1:2``.

        Raises:
            ConfigError: the node is something else.
        """
        match node:
            case ast.Constant(value=bool() | str() as value):
                return value
            case ast.Constant(value=int() | float() as number) if abs(number) < 1e300:
                return number
            case ast.UnaryOp(op=ast.USub(), operand=ast.Constant(value=int() | float()) as operand):
                return -self.read_literal(operand)
            case (
                ast.List(elts=items) | ast.Tuple(elts=items) | ast.Call(func=ast.Name(id="c"), args=items, keywords=[])
            ):
                parts = map(self.read_literal, items)
                return tuple(item for part in parts for item in (part if isinstance(part, tuple) else (part,)))
            case ast.Name(id=name) if name in _R_BOOLEANS:
                return _R_BOOLEANS[name]
            case ast.Name() if ends := _RANGE.fullmatch(self._get_text(node)):
                first, last = map(int, ends.groups())
                step = 1 if first <= last else -1
                if abs(last - first) < _MAX_RANGE:
                    return tuple(range(first, last + step, step))
        raise ConfigError(f"{self.format(node)} must be a finite number, a string, or a list of them")


@final
class _FactorCodes(str):
    """The name of a column in ``as.numeric()``. R numbers a factor's levels from 1, and a table from 0."""

    __slots__ = ()


_Step = str | float | tuple[Callable[..., Array], int]
"""A column's name, a number, or a function with the number of its arguments."""


@final
@dataclass(frozen=True)
class Arithmetic:
    """A number that is computed from one row.

    Args:
        text: the expression as the formula has it.
        steps: its operands and operations, in postfix order.
    """

    text: str
    steps: tuple[_Step, ...] = field(compare=False)

    @staticmethod
    def of_column(name: str) -> Arithmetic:
        """Return the expression that is a column as it stands."""
        return Arithmetic(name, (name,))

    @staticmethod
    def compile(code: Code, node: ast.expr) -> Arithmetic:
        """Return the expression of a node.

        Raises:
            ConfigError: it has anything but columns, numbers, the four operations, powers and the listed functions.
        """
        arithmetic = Arithmetic(code.format(node), tuple(_list_steps(code, node)))
        if not arithmetic.columns:
            raise ConfigError(f"{arithmetic.text} reads no column")
        return arithmetic

    @property
    def columns(self) -> list[str]:
        """The names of the columns that it reads."""
        return list(dict.fromkeys(str(step) for step in self.steps if isinstance(step, str)))

    @property
    def is_column(self) -> bool:
        """Whether it is a column as it stands."""
        return len(self.steps) == 1

    def is_monomial(self, variables: Mapping[str, Monomial | None]) -> bool:
        """Return whether it is a unit conversion or a ratio, given the forms of the plan's variables by folded name."""
        stack: list[Monomial | None] = []
        for step in self.steps:
            if isinstance(step, tuple):
                function, arity = step
                if function is not np.positive:
                    stack[-arity:] = [combine_monomials(_SQL_NAMES.get(function, ""), stack[-arity:])]
            elif isinstance(step, str):
                is_indicator = "=" in step
                stack.append(None if is_indicator else variables.get(fold_name(step), STORED_COLUMN))
            else:
                stack.append(Monomial(scale=step))
        return stack[0] is not None

    def evaluate(self, table: Table) -> Array:
        """Return each row's value; NaN if an operand is missing, or the result is undefined or infinite."""
        operands = dict(zip(self.columns, table.columns(self.columns).T, strict=True))

        stack: list[Any] = []
        with np.errstate(all="ignore"):
            for step in self.steps:
                if isinstance(step, tuple):
                    function, arity = step
                    stack[-arity:] = [function(*stack[-arity:])]
                elif isinstance(step, _FactorCodes) and table.reading.orders.get(step):
                    stack.append(operands[step] + 1)
                else:
                    stack.append(operands[step] if isinstance(step, str) else step)

        # The operands are tested too, because some operations hide a missing value: NaN ** 0 is 1.
        is_defined = np.isfinite([stack[0], *operands.values()]).all(axis=0)
        return table.drop_out_of_range(np.where(is_defined, stack[0], np.nan))


def _list_steps(code: Code, node: ast.expr) -> list[_Step]:
    column = code.find_column(node)
    if column is not None:
        return [column]

    function = code.find_function(node)
    match node:
        case ast.Constant(value=int() | float()):
            return [float(code.read_literal(node))]
        case ast.BinOp(left=left, op=operator, right=right) if type(operator) in _OPERATORS:
            return [*_list_steps(code, left), *_list_steps(code, right), (_OPERATORS[type(operator)], 2)]
        case ast.UnaryOp(op=operator, operand=operand) if type(operator) in _OPERATORS:
            return [*_list_steps(code, operand), (_OPERATORS[type(operator)], 1)]
        case ast.Call(args=[argument], keywords=[]) if function in _FUNCTIONS:
            column = code.find_column(argument)
            if function == "as.numeric" and column is not None:
                return [_FactorCodes(column), (np.positive, 1)]
            return [*_list_steps(code, argument), (_FUNCTIONS[function], 1)]
        case (
            ast.Call(args=[argument, base], keywords=[])
            | ast.Call(args=[argument], keywords=[ast.keyword(arg="base", value=base)])
        ) if function == "log":
            return [*_list_steps(code, argument), (np.log, 1), *_list_steps(code, base), (np.log, 1), (np.divide, 2)]

    general_remedy = (
        "A term may be C(), factor(), relevel(), poly(), bs(), cr(), ns(), offset(), or arithmetic on columns with"
        f" + - * / ** and {', '.join(_FUNCTIONS)}; define anything else among the plan's variables"
    )
    raise ConfigError(f"{code.format(node)} is not allowed. {_REMEDIES.get(function, general_remedy)}")
