"""Recoding and binning, each as an ordinary CASE expression."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from datetime import date
from itertools import pairwise
from typing import TypeAlias

from hansa.core.expressions import scalars
from hansa.core.expressions.errors import ExpressionError
from hansa.core.expressions.expression import Expression
from hansa.core.expressions.signatures import make_call, make_constant, make_name
from hansa.core.expressions.tree import Constant, Node
from hansa.core.table.spelling import fold_category, fold_spaces

Label: TypeAlias = str | int | float | bool
Edge: TypeAlias = int | float | str | date


def recode(column: str, mapping: Mapping[str, Label], *, default: Label | None = None) -> Expression:
    """Return the expression that replaces each listed value of a column. A missing value stays missing.

    >>> recode("sex", {"1": "male", "w": "female"}).text
    "CASE sex WHEN 1 THEN 'male' WHEN 'w' THEN 'female' END"

    Args:
        column: the column's name.
        mapping: the new value for each old one. A key such as "1" matches the number, and text matches in any case.
        default: the new value of all others; None for NULL.

    Raises:
        ExpressionError: the mapping is empty, has two results for one value, or mixes text and numbers as results.
    """
    if not mapping:
        raise ExpressionError('recode lists no values; write it as { 1 = "male", 2 = "female" }')

    results: dict[str, Constant] = {}
    for key, label in mapping.items():
        result = _make_label(label)
        if results.setdefault(fold_category(str(key)), result) != result:
            raise ExpressionError(f"recode has two results for {key!r}, since case and spaces are ignored; remove one")

    subject = make_name(column)
    operands: list[Node] = [subject]
    for constant, label in zip(_make_keys([str(key) for key in mapping]), mapping.values(), strict=True):
        operands += [constant, _make_label(label)]

    # ELSE alone would also replace the missing values.
    otherwise: Node = make_constant(None)
    if default is not None:
        is_present = make_call("NOT", [make_call("IS NULL", [subject])])
        otherwise = make_call("CASE", [is_present, _make_label(default), make_constant(None)])

    return Expression.from_tree(make_call("CASE OF", [*operands, otherwise]))


def cut(column: str, edges: Sequence[Edge], labels: Sequence[Label] = (), *, right: bool = False) -> Expression:
    """Return the expression that assigns a column's values to bands, as ``pandas.cut`` does. Other values give NULL.

    >>> cut("age", [18, 65, math.inf]).text
    "CASE WHEN age < 18 THEN NULL WHEN age < 65 THEN '[18, 65)' WHEN age >= 65 THEN '[65, inf)' END"

    Args:
        column: the column's name.
        edges: increasing numbers or dates. The first may be ``-inf`` and the last ``inf``.
        labels: one for each band; by default its interval.
        right: whether a band includes its upper edge instead of its lower one.

    Raises:
        ExpressionError: the edges do not increase, or the number of labels is not that of the bands.
    """
    bounds, names = _read_edges(edges)
    if not labels:
        labels = [f"({low}, {high}]" if right else f"[{low}, {high})" for low, high in pairwise(names)]
    if len(labels) != len(bounds) - 1:
        reason = f"cut has {len(bounds)} edges and {len(labels)} labels; give one label less than there are edges"
        raise ExpressionError(f"{reason}, and use -inf or inf for an open band")

    subject = make_name(column)
    below = "<=" if right else "<"
    above = ">" if right else ">="

    operands: list[Node] = []
    if bounds[0] is not None:
        operands += [make_call(below, [subject, bounds[0]]), make_constant(None)]
    for (low, high), label in zip(pairwise(bounds), labels, strict=True):
        if high is not None:
            condition = make_call(below, [subject, high])
        elif low is not None:
            condition = make_call(above, [subject, low])
        else:
            condition = make_call("NOT", [make_call("IS NULL", [subject])])
        operands += [condition, _make_label(label)]

    return Expression.from_tree(make_call("CASE", [*operands, make_constant(None)]))


def _make_label(label: object) -> Constant:
    if not isinstance(label, str | int | float):
        raise ExpressionError(f"a label must be text, a number, true or false, not {label!r}")

    # TOML has no null, so nan stands for a missing value.
    is_missing = isinstance(label, float) and math.isnan(label)
    return make_constant(None if is_missing else label)


def _make_keys(keys: Sequence[str]) -> list[Constant]:
    """Return the keys as literals: numbers where they are plain numbers, so that "1" also matches the text 1.0."""
    numbers = [scalars.parse_number(key) for key in keys]
    occurrences = Counter(numbers)

    constants = []
    for key, number in zip(keys, numbers, strict=True):
        # Codes such as 1 and 01 remain text, which keeps them apart.
        if number is not None and occurrences[number] == 1 and scalars.format_number(number) == key:
            constants.append(make_constant(number))
        else:
            constants.append(make_constant(key if key.isprintable() else fold_spaces(key)))
    return constants


def _read_edges(edges: Sequence[Edge]) -> tuple[list[Node | None], list[str]]:
    """Return each edge as a literal, or None if it is infinite, and as it appears in a default label."""
    values: list[float] = []
    bounds: list[Node | None] = []
    names: list[str] = []
    for edge in edges:
        name = str(edge)
        number = scalars.parse_number(name)
        instant = scalars.parse_instant(name)
        if name in ("inf", "+inf", "-inf"):
            values.append(float(name))
            bounds.append(None)
        elif number is not None and not isinstance(edge, bool):
            name = scalars.format_number(number)
            values.append(number)
            bounds.append(make_constant(number))
        elif instant is not None:
            name = scalars.format_instant(instant)
            values.append(instant)
            type_name = "TIMESTAMP" if instant % scalars.DAY else "DATE"
            bounds.append(make_call("CAST", [make_constant(name), make_constant(type_name)]))
        else:
            raise ExpressionError(f"an edge of cut must be a number, a date, -inf or inf, not {edge!r}")
        names.append(name)

    if len({bound.type for bound in bounds if bound is not None}) > 1:
        raise ExpressionError("the edges of cut mix numbers and dates; use one of them")
    if len(values) < 2 or any(low >= high for low, high in pairwise(values)):
        raise ExpressionError(f"cut needs two or more edges in increasing order, not [{', '.join(names)}]")
    return bounds, names
