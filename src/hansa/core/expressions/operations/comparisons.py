"""Comparisons, and SQL's three-valued logic.

The readers merge spellings such as "Male" and "male" into one category, and which spelling a site keeps depends on its
rows. Strings are therefore compared under the same folding of case, whitespace and a final period.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial, reduce
from typing import Final

import numpy as np

from hansa.core.expressions import scalars
from hansa.core.expressions.operations import problems, value_labels
from hansa.core.expressions.operations.conversions import align_units, convert, to_durations, to_flags
from hansa.core.expressions.operations.vectors import ALL, NONE, Vector, both, either, look_up
from hansa.core.table.column import Mask
from hansa.core.table.spelling import fold_category
from hansa.core.tensor import Array

_COMPARE: Final[dict[str, Callable[[Array, Array], Mask]]] = {
    "=": np.equal,
    "<>": np.not_equal,
    "<": np.less,
    "<=": np.less_equal,
    ">": np.greater,
    ">=": np.greater_equal,
}
_MAX_SCANNED_KEYS: Final = 16
"""Up to this many numbers, one comparison with each is faster than a binary search."""


def conjoin(*conditions: Vector) -> Vector:
    """Compute AND, which is false if any operand is false, and otherwise NULL if any is NULL."""
    is_true = reduce(both, (condition.is_true for condition in conditions))
    is_false = reduce(either, (condition.is_false for condition in conditions))
    return Vector("boolean", is_true, either(is_true, is_false))


def disjoin(*conditions: Vector) -> Vector:
    """Compute OR, which is true if any operand is true, and otherwise NULL if any is NULL."""
    is_true = reduce(either, (condition.is_true for condition in conditions))
    is_false = reduce(both, (condition.is_false for condition in conditions))
    return Vector("boolean", is_true, either(is_true, is_false))


def compare(operator: str, left: Vector, right: Vector) -> Vector:
    """Compare two vectors of any kinds."""
    is_equality = operator in ("=", "<>")
    if is_equality:
        for subject, literal in ((left, right), (right, left)):
            index = value_labels.match_literals(subject, [literal])
            if index is not None:
                return Vector("boolean", _COMPARE[operator](index, np.zeros(1, int)), subject.valid)

    if left.kind == right.kind == "text" and (left.labelled or right.labelled):
        left, right = value_labels.choose_sides(left, right, is_ordering=not is_equality)

    if is_equality:
        for subject, literal in ((left, right), (right, left)):
            problems.report_absent_strings(subject, [literal])
            if _is_foreign_text(literal, subject):
                problems.report_never_equal(subject, literal)
                return Vector("boolean", ALL if operator == "<>" else NONE, subject.valid)
    elif not any(vector.labelled and other.kind == "number" for vector, other in ((left, right), (right, left))):
        problems.report_ignored_order(left)
        problems.report_ignored_order(right)

    left, right = _make_comparable(left, right)
    return Vector("boolean", _COMPARE[operator](left.values, right.values), both(left.valid, right.valid))


def is_between(subject: Vector, low: Vector, high: Vector) -> Vector:
    """Compute BETWEEN, which includes both bounds."""
    return conjoin(compare(">=", subject, low), compare("<=", subject, high))


def is_distinct(left: Vector, right: Vector) -> Vector:
    """Compute IS DISTINCT FROM, for which NULL equals NULL and nothing else."""
    is_same = either(compare("=", left, right).is_true, both(~left.valid, ~right.valid))
    return Vector("boolean", ~is_same, ALL)


def null_if(value: Vector, other: Vector) -> Vector:
    """Compute NULLIF. A marker of missing values that never occurs is no problem, so nothing is reported."""
    is_equal = compare("=", replace(value, origin=None), replace(other, origin=None)).is_true
    return replace(value, valid=both(value.valid, ~is_equal))


def is_in(subject: Vector, *keys: Vector) -> Vector:
    """Compute IN, which is NULL if no key matches and some comparison is NULL."""
    index, is_comparable = find_first_match(subject, keys)
    is_listed = index < len(keys)
    return Vector("boolean", is_listed, either(is_listed, is_comparable))


def find_first_true(conditions: Sequence[Mask]) -> Array:
    """Return for each row the index of the first condition that holds, or their number if none does."""
    index: Array = np.zeros(1, np.int16)
    is_pending = ALL
    for condition in conditions:
        is_pending = both(is_pending, ~condition)
        index = index + is_pending
    return index


def find_first_match(subject: Vector, keys: Sequence[Vector]) -> tuple[Array, Mask]:
    """Return for each row the index of the first key that it equals, or their number, and whether no test was NULL."""
    by_label = value_labels.match_literals(subject, keys)
    if by_label is not None:
        return by_label, subject.valid

    are_literals = all(key.is_constant and key.kind in ("text", "number") and not key.unit for key in keys)
    if are_literals and all(key.valid[0] for key in keys):
        if subject.kind == "text":
            return _match_strings(subject, keys)
        if subject.kind == "number" and not subject.unit and len(keys) > _MAX_SCANNED_KEYS:
            return _match_numbers(subject, keys)

    index: Array = np.zeros(1, np.int16)
    is_pending = ALL
    is_comparable = ALL
    for key in keys:
        test = compare("=", subject, key)
        is_pending = both(is_pending, ~test.is_true)
        is_comparable = both(is_comparable, test.valid)
        index = index + is_pending
    return index, is_comparable


def _match_strings(subject: Vector, keys: Sequence[Vector]) -> tuple[Array, Mask]:
    """Look each category up among literal strings and numbers."""
    problems.report_absent_strings(subject, keys)

    by_text: dict[str, int] = {}
    by_number: dict[float, int] = {}
    for position, key in enumerate(keys):
        if key.kind == "text":
            by_text.setdefault(fold_category(key.categories[key.values[0]]), position)
        else:
            by_number.setdefault(float(key.values[0]), position)

    unmatched = len(keys)
    table = np.array([by_text.get(fold_category(text), unmatched) for text in subject.categories], np.int16)
    index = look_up(table, subject.values)

    is_comparable = subject.valid
    if by_number:
        # A cell that a string key matches need not be a number.
        numbers = convert(replace(subject, origin=None), "number")
        problems.report_rows(subject, both(index == unmatched, ~numbers.valid), "is not a number", "list it as text")
        index = np.minimum(index, _search(numbers, by_number, unmatched))
        is_comparable = numbers.valid
    return np.where(subject.valid, index, unmatched), is_comparable


def _match_numbers(subject: Vector, keys: Sequence[Vector]) -> tuple[Array, Mask]:
    """Look each number up among many literals."""
    by_number: dict[float, int] = {}
    for position, key in enumerate(keys):
        if _is_foreign_text(key, subject):
            problems.report_never_equal(subject, key)
        else:
            by_number.setdefault(convert(key, "number").values[0].item(), position)
    return _search(subject, by_number, len(keys)), subject.valid


def _search(numbers: Vector, positions: dict[float, int], unmatched: int) -> Array:
    """Return the position of each row's number, or ``unmatched``."""
    if not positions:
        return np.full(1, unmatched, np.int16)

    keys = sorted(positions)
    sorted_keys = np.array(keys)
    slots = np.searchsorted(sorted_keys, numbers.values)
    is_match = both(look_up(sorted_keys, slots) == numbers.values, numbers.valid)
    return np.where(is_match, look_up(np.array([positions[key] for key in keys], np.int16), slots), unmatched)


def _is_foreign_text(literal: Vector, subject: Vector) -> bool:
    """Return whether a literal is a string that no number or date of ``subject`` can equal.

    A column of codes is numeric at a site whose codes all happen to be digits. There, ``code <> 'E11'`` must be true,
    as it is at the other sites, and not NULL.
    """
    if not problems.is_constant_text(literal) or subject.kind not in ("number", "date"):
        return False
    return not _convert_text(replace(literal, origin=None), subject).valid[0]


def _is_date_literal(vector: Vector) -> bool:
    """Return whether a vector is a string literal that can only mean a date."""
    if not problems.is_constant_text(vector):
        return False
    text = vector.categories[vector.values[0]]
    return scalars.parse_instant(text) is not None and scalars.parse_number(text) is None


def _convert_text(text: Vector, other: Vector) -> Vector:
    """Convert a string to the kind of the vector with which it is compared."""
    if other.kind == "boolean":
        return to_flags(text)
    if other.unit:
        is_number = (
            problems.is_constant_text(text) and scalars.parse_number(text.categories[text.values[0]]) is not None
        )
        if not is_number and (text.is_constant or other.unit != "days"):
            return to_durations(text)
    return convert(text, other.kind)


def _make_comparable(left: Vector, right: Vector) -> Sequence[Vector]:
    """Return two vectors whose ``values`` compare as the operands do."""
    kinds = {left.kind, right.kind}
    if "null" in kinds:
        return [Vector("boolean", NONE, NONE)] * 2
    if kinds == {"text"}:
        return rank_strings([left, right])

    # The result is NULL either way, but the fault lies with the numbers, and not with the literal.
    if kinds == {"text", "number"} and (_is_date_literal(left) or _is_date_literal(right)):
        return [convert(left, "date"), convert(right, "date")]

    if left.kind == "text":
        left = _convert_text(left, right)
    elif right.kind == "text":
        right = _convert_text(right, left)

    if "date" in kinds:
        return [convert(left, "date"), convert(right, "date")]

    numbers = align_units([convert(left, "number"), convert(right, "number")])
    if left.unit and right.unit:
        # Twenty minutes are no exact number of hours, so two durations are compared in whole milliseconds.
        scale = scalars.DAY if numbers[0].unit == "days" else scalars.HOUR
        return [replace(number, values=np.rint(number.floats * scale)) for number in numbers]
    return numbers


def rank_strings(strings: Sequence[Vector]) -> list[Vector]:
    """Replace strings by their ranks in the alphabetical order of all their folded categories."""
    keys = [[fold_category(category) for category in text.categories] for text in strings]
    ranks = {key: rank for rank, key in enumerate(sorted(set().union(*keys)))}

    ranked = []
    for text, text_keys in zip(strings, keys, strict=True):
        table = np.array([ranks[key] for key in text_keys], np.int32)
        ranked.append(Vector("number", look_up(table, text.values), text.valid))
    return ranked


OPERATIONS: Final[dict[str, Callable[..., Vector]]] = {
    **{operator: partial(compare, operator) for operator in _COMPARE},
    "AND": conjoin,
    "OR": disjoin,
    "NOT": lambda condition: Vector("boolean", ~condition.values, condition.valid),
    "IS NULL": lambda value: Vector("boolean", ~value.valid, ALL),
    "IS TRUE": lambda condition: Vector("boolean", condition.is_true, ALL),
    "IS FALSE": lambda condition: Vector("boolean", condition.is_false, ALL),
    "IS DISTINCT FROM": is_distinct,
    "BETWEEN": is_between,
    "IN": is_in,
    "NULLIF": null_if,
}
