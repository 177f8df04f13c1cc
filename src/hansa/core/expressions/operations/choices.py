"""The choice of one of several values in each row, for CASE, COALESCE, GREATEST and LEAST."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from hansa.core.expressions.operations import value_labels
from hansa.core.expressions.operations.comparisons import rank_strings
from hansa.core.expressions.operations.conversions import align_units, convert, to_flags
from hansa.core.expressions.operations.problems import is_constant_text
from hansa.core.expressions.operations.vectors import ALL, Kind, Vector, both, either, look_up, make_null
from hansa.core.expressions.tree import Type
from hansa.core.table.spelling import fold_category
from hansa.core.table.value_labels import LabelledRows
from hansa.core.tensor import Array


def choose(index: Array, alternatives: Sequence[Vector], declared: Type) -> Vector:
    """Return ``alternatives[index]`` for each row.

    Args:
        index: each row's alternative.
        alternatives: the values, of any kinds.
        declared: their common type, as far as the expression's text determines it.
    """
    if declared == "any" and any(vector.kind == "number" for vector in alternatives):
        alternatives = list(map(_prefer_codes, alternatives))
    return _select(index, _unify(alternatives, declared, ("text", "date", "number", "boolean")))


def find_extreme(alternatives: Sequence[Vector], declared: Type, *, greatest: bool) -> Vector:
    """Compute GREATEST or LEAST, which ignore NULL."""
    if declared != "text":
        alternatives = list(map(_prefer_codes, alternatives))
    unified = _unify(alternatives, declared, ("date", "number", "text", "boolean"))
    keys = rank_strings(unified) if unified[0].kind == "text" else unified

    best = keys[0].values
    has_best = keys[0].valid
    index: Array = np.zeros(1, np.int16)
    for position, key in enumerate(keys[1:], 1):
        is_beyond = key.values > best if greatest else key.values < best
        is_better = both(key.valid, either(is_beyond, ~has_best))
        best = np.where(is_better, key.values, best)
        index = np.where(is_better, np.int16(position), index)
        has_best = either(has_best, key.valid)

    if unified[0].kind == "text":
        return replace(_select(index, unified), order=())
    is_whole = all(vector.is_whole for vector in unified)
    return Vector(unified[0].kind, best, has_best, unit=unified[0].unit, is_whole=is_whole)


def _prefer_codes(vector: Vector) -> Vector:
    """Return a text as numbers if it has the labels of numeric codes."""
    has_numeric_codes = vector.labelled is not None and not vector.labelled.dictionary.has_text_codes
    return convert(vector, "number") if has_numeric_codes else vector


def _unify(alternatives: Sequence[Vector], declared: Type, preference: Sequence[Kind]) -> list[Vector]:
    """Convert alternatives to the declared type, or else to the first kind in ``preference`` that one of them has."""
    kinds = {vector.kind for vector in alternatives}
    if declared == "boolean" and not kinds <= {"boolean", "null"}:
        return align_units([to_flags(vector) for vector in alternatives])

    kind: Kind = "number"
    if declared in ("boolean", "text", "date"):
        kind = declared
    elif declared in ("any", "null"):
        kind = next((candidate for candidate in preference if candidate in kinds), "null")

    converted = [convert(vector, kind) for vector in alternatives]
    return align_units(converted) if kind == "number" else converted


def _select(index: Array, alternatives: Sequence[Vector]) -> Vector:
    """Return ``alternatives[index]`` for each row, where all alternatives have one kind."""
    first = alternatives[0]
    if first.kind == "null":
        return make_null()

    categories: list[str] = []
    arrays = []
    for vector in alternatives:
        arrays.append(vector.values + len(categories) if categories else vector.values)
        categories.extend(vector.categories)

    values = _select_arrays(index, arrays)
    valid = ALL
    for position, vector in enumerate(alternatives):
        if not vector.valid.all():
            valid = both(valid, either(index != position, vector.valid))

    if first.kind == "text":
        text = Vector("text", values, valid, categories, labelled=_select_labels(index, alternatives))
        return _name_levels(text, alternatives)
    return Vector(first.kind, values, valid, unit=first.unit, is_whole=all(vector.is_whole for vector in alternatives))


def _select_labels(index: Array, alternatives: Sequence[Vector]) -> LabelledRows | None:
    merged = value_labels.merge_labels(alternatives)
    if merged is None:
        return None
    return LabelledRows(merged[0].dictionary, _select_arrays(index, [part.entries for part in merged]))


def _select_arrays(index: Array, arrays: Sequence[Array]) -> Array:
    """Select among arrays. All those with a single element take one lookup together, however many they are."""
    if len(arrays) == 2:
        return np.where(index == 0, arrays[0], arrays[1])

    dtype = np.result_type(*{array.dtype for array in arrays})
    table = np.array([array[0] if len(array) == 1 else 0 for array in arrays], dtype)
    selected = look_up(table, index)
    for position, array in enumerate(arrays):
        if len(array) != 1:
            selected = np.where(index == position, array, selected)
    return selected


def _name_levels(result: Vector, alternatives: Sequence[Vector]) -> Vector:
    """Give a string the order in which its literals are written, and their spelling where a cell equals one of them."""
    literals = [vector.categories[vector.values[0]] for vector in alternatives if is_constant_text(vector)]
    exact = set(literals)
    spellings = {fold_category(text): text for text in reversed(literals)}

    def respell(text: str) -> str:
        return text if text in exact else spellings.get(fold_category(text), text)

    levels: list[str] = []
    for vector in alternatives:
        if is_constant_text(vector):
            levels.append(vector.categories[vector.values[0]])
        elif vector.order:
            levels.extend(map(respell, vector.order))
        elif not vector.is_constant:
            levels = []
            break

    return replace(result, categories=list(map(respell, result.categories)), order=tuple(dict.fromkeys(levels)))
