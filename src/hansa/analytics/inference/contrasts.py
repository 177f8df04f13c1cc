"""Contrasts: linear combinations of a model's coefficients, written with their names, such as ``age + age:sex[T.male]``."""

from __future__ import annotations

import ast
import re
from collections.abc import Sequence
from typing import Final

import numpy as np

from hansa.analytics.inference.newton import INTERCEPT
from hansa.core.tensor import Array
from hansa.errors import RunError

_MAX_CHARACTERS: Final = 2000
_NUMBER: Final = r"(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?"


def parse_contrast(text: str, names: Sequence[str]) -> Array:
    """Return the weight of each coefficient, followed by the constant. ``a = b`` stands for ``a - b``.

    >>> parse_contrast("2 * age + age:sex[T.male] = 1", ["age", "sex[T.male]", "age:sex[T.male]"]).tolist()
    [2.0, 0.0, 1.0, -1.0]

    Raises:
        RunError: the text is no linear combination of these coefficients.
    """
    try:
        left, has_right, right = _replace_names(text, names).partition("=")
        weights = _evaluate(ast.parse(left.strip(), mode="eval").body, len(names))
        if has_right:
            weights = weights - _evaluate(ast.parse(right.strip(), mode="eval").body, len(names))
    except ValueError, SyntaxError, RecursionError, MemoryError, OverflowError:
        weights = np.full(len(names) + 1, np.nan)

    is_valid = np.isfinite(weights).all() and weights[:-1].any()
    if not is_valid:
        raise RunError(
            f"the contrast {text[:200]!r} is no linear combination of the model's coefficients",
            remedy=f"write it with numbers, + - * / and these names: {', '.join(names[:40])}",
        )
    return weights


def _replace_names(text: str, names: Sequence[str]) -> str:
    """Return the text with ``b0``, ``b1`` and so on for the names, which may themselves contain operators and spaces."""
    if len(text) > _MAX_CHARACTERS:
        raise ValueError("the contrast is too long")

    index_of = {name: index for index, name in enumerate(names)}
    if INTERCEPT in index_of:
        index_of.setdefault("Intercept", index_of[INTERCEPT])  # as statsmodels calls it

    longest_first = sorted(index_of, key=len, reverse=True)
    pattern = "|".join([*map(re.escape, longest_first), _NUMBER, r"\S"])

    pieces = []
    for piece in re.findall(pattern, text):
        if piece in index_of:
            pieces.append(f"b{index_of[piece]}")
        elif piece in "+-*/()=" or re.fullmatch(_NUMBER, piece):
            pieces.append(piece)
        else:
            raise ValueError(f"{piece!r} begins no name")
    return " ".join(pieces)


def _evaluate(node: ast.expr, size: int) -> Array:
    """Return the weights and the constant of a node."""
    weights = np.zeros(size + 1)
    match node:
        case ast.Name(id=name):
            weights[int(name.removeprefix("b"))] = 1.0
            return weights
        case ast.Constant(value=int() | float() as number):
            weights[-1] = number
            return weights
        case ast.UnaryOp(op=operator, operand=operand):
            sign = -1.0 if isinstance(operator, ast.USub) else 1.0
            return sign * _evaluate(operand, size)
        case ast.BinOp(left=left, op=operator, right=right):
            with np.errstate(all="ignore"):
                return _apply(operator, _evaluate(left, size), _evaluate(right, size))
    raise ValueError("the contrast has invalid syntax")


def _apply(operator: ast.operator, left: Array, right: Array) -> Array:
    is_left_constant = not left[:-1].any()
    is_right_constant = not right[:-1].any()

    result: Array
    match operator:
        case ast.Add():
            result = left + right
        case ast.Sub():
            result = left - right
        case ast.Mult() if is_left_constant:
            result = left[-1] * right
        case ast.Mult() if is_right_constant:
            result = left * right[-1]
        case ast.Div() if is_right_constant:
            result = left / right[-1]
        case _:
            raise ValueError("the contrast is not linear")
    return result
