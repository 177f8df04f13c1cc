"""The arithmetic inside a formula, such as ``log(dose + 1)``.

A formula comes from a plan, which a node does not trust, so Python never evaluates it. :class:`Code` parses a piece of it
into a syntax tree, :class:`Arithmetic` accepts only the nodes that are listed here, and NumPy computes them on the party's
columns. No value causes an error: a result that is undefined or infinite is missing.
"""

from __future__ import annotations

import ast
import copy
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, final

import numpy as np

from hansa.analytics.table import Table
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
_MAX_NODES: Final = 200
"""The maximum size of one variable's syntax tree, which bounds the work per row."""
_QUOTED_OR_CARET: Final = re.compile(r"""'(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*"|`[^`]*`|\^""")
_PLACEHOLDER: Final = "__quoted_"


@final
class Code:
    """The syntax tree of one variable of a formula, in which column names may be back-quoted.

    >>> code = Code('I(`blood pressure`^2/100)')
    >>> code.format(code.tree)
    'I(`blood pressure` ** 2 / 100)'

    Raises:
        ConfigError: the text has invalid syntax, or is too long.
    """

    def __init__(self, text: str) -> None:
        self._quoted_names: dict[str, str] = {}
        self._source = _QUOTED_OR_CARET.sub(self._translate, text).strip()
        try:
            self.tree = ast.parse(self._source, mode="eval").body
        except (SyntaxError, ValueError, MemoryError):
            raise ConfigError(f"{text!r} has invalid syntax; put an unusual column name in `back quotes`") from None

        if sum(1 for _ in ast.walk(self.tree)) > _MAX_NODES:
            raise ConfigError(f"{text[:40]!r}... is too long; define it among the plan's variables")

    def _translate(self, match: re.Match[str]) -> str:
        """Replace what Python would not parse as a formula means it, and leave strings as they are."""
        if match[0] == "^":
            return "**"
        if not match[0].startswith("`"):
            return match[0]

        placeholder = f"{_PLACEHOLDER}{len(self._quoted_names)}"
        self._quoted_names[placeholder] = match[0].strip("`")
        return placeholder

    def _get_text(self, node: ast.expr) -> str:
        """Return a node as it was typed. Python normalizes names, which would change the micro sign in a column's."""
        return ast.get_source_segment(self._source, node) or ""

    def format(self, node: ast.expr) -> str:
        """Return a node's text as patsy writes it: with uniform spaces, and with each literal as it was typed."""
        code = self

        class Restorer(ast.NodeTransformer):
            def visit_Constant(self, literal: ast.Constant) -> ast.Name:
                return ast.Name(code._get_text(literal))

            def visit_Name(self, name: ast.Name) -> ast.Name:
                is_quoted = name.id in code._quoted_names
                return ast.Name(f"`{code._quoted_names[name.id]}`" if is_quoted else code._get_text(name))

        return ast.unparse(Restorer().visit(copy.deepcopy(node)))

    def find_column(self, node: ast.expr) -> str | None:
        """Return the column that a node names, as ``age``, ``ph.ecog``, back-quoted or as ``Q('...')``; else None."""
        match node:
            case ast.Name(id=name):
                return self._quoted_names.get(name) or self._get_text(node)
            case ast.Attribute(value=ast.Name() | ast.Attribute() as prefix, attr=suffix):
                start = self.find_column(prefix)
                return None if start is None else f"{start}.{suffix}"
            case ast.Call(func=ast.Name(id="Q"), args=[ast.Constant(value=str(name))], keywords=[]):
                return name
        return None

    def find_function(self, node: ast.expr) -> str:
        """Return the name of the function that a node calls, without NumPy's prefix; empty if it is no call."""
        if not isinstance(node, ast.Call):
            return ""
        return (self.find_column(node.func) or "").removeprefix("np.")

    def read_literal(self, node: ast.expr) -> Any:
        """Return the value of a number, a string, or a list of them.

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
            case ast.List(elts=items) | ast.Tuple(elts=items):
                return tuple(map(self.read_literal, items))
        raise ConfigError(f"{self.format(node)} must be a finite number, a string, or a list of them")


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
        return list(dict.fromkeys(step for step in self.steps if isinstance(step, str)))

    @property
    def is_column(self) -> bool:
        """Whether it is a column as it stands."""
        return len(self.steps) == 1

    def evaluate(self, table: Table) -> Array:
        """Return each row's value; NaN if an operand is missing, or the result is undefined or infinite."""
        operands = dict(zip(self.columns, table.columns(self.columns).T, strict=True))

        stack: list[Any] = []
        with np.errstate(all="ignore"):
            for step in self.steps:
                if isinstance(step, tuple):
                    function, arity = step
                    stack[-arity:] = [function(*stack[-arity:])]
                else:
                    stack.append(operands[step] if isinstance(step, str) else step)

        # The operands are tested too, because some operations hide a missing value: NaN ** 0 is 1.
        is_defined = np.isfinite([stack[0], *operands.values()]).all(axis=0)
        return table.drop_out_of_range(np.where(is_defined, stack[0], np.nan))


def _list_steps(code: Code, node: ast.expr) -> list[_Step]:
    column = code.find_column(node)
    if column is not None:
        return [column]

    match node:
        case ast.Constant(value=int() | float()):
            return [float(code.read_literal(node))]
        case ast.BinOp(left=left, op=operator, right=right) if type(operator) in _OPERATORS:
            return [*_list_steps(code, left), *_list_steps(code, right), (_OPERATORS[type(operator)], 2)]
        case ast.UnaryOp(op=operator, operand=operand) if type(operator) in _OPERATORS:
            return [*_list_steps(code, operand), (_OPERATORS[type(operator)], 1)]
        case ast.Call(args=[argument], keywords=[]) if code.find_function(node) in _FUNCTIONS:
            return [*_list_steps(code, argument), (_FUNCTIONS[code.find_function(node)], 1)]

    raise ConfigError(
        f"{code.format(node)} is not allowed. A term may be C(), bs(), cr(), ns(), offset(), or arithmetic on columns with"
        f" + - * / ** and {', '.join(_FUNCTIONS)}; define anything else among the plan's variables"
    )
