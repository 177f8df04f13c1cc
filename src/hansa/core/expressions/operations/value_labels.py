"""The operations on a column with value labels, whose values equal their codes as well as their labels.

:mod:`hansa.core.table.value_labels` has the rules. If they leave a choice that a site with only the codes would make
differently, the operation reports that.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

import numpy as np

from hansa.core.expressions.operations import problems
from hansa.core.expressions.operations.vectors import ALL, Vector, both, keep_source, make_numbers
from hansa.core.table.value_labels import NO_CODE, Code, LabelledRows, ValueLabels, format_code, read_number
from hansa.core.tensor import Array

PATTERN_TESTS: Final = ("LIKE", "STARTS_WITH", "ENDS_WITH", "CONTAINS")
RESPELLINGS: Final = ("LOWER", "UPPER", "TRIM")
"""Comparisons ignore case and whitespace, so these functions do not change which label a cell equals."""


def to_codes(vector: Vector) -> Vector:
    """Return a labelled vector's codes as text."""
    assert vector.labelled is not None
    codes = vector.labelled.dictionary.code_texts
    return keep_source(Vector("text", vector.labelled.entries, vector.valid, codes), vector)


def to_numbers(vector: Vector) -> Vector:
    """Return a labelled text as numbers."""
    assert vector.labelled is not None
    dictionary = vector.labelled.dictionary
    if dictionary.labels_are_quantities:
        problems.report_ambiguity(vector, "has numbers as labels, which are used in place of its codes")
    return _look_up_numbers(vector, dictionary.numbers, "is not a number")


def to_flags(vector: Vector) -> Vector:
    """Return a labelled text as numbers, where labels such as yes and no are 1 and 0."""
    assert vector.labelled is not None
    dictionary = vector.labelled.dictionary
    truths = dictionary.truths

    # With 1 "yes" and 2 "no", a site that has only the codes takes 2 for true. Codes such as Y and N are no numbers, so
    # comparing them with 0 would find a contradiction where there is none.
    is_contrary = ~np.isnan(truths) & ((truths != 0) != (dictionary.numbers != 0))
    has_contrary_codes = is_contrary.any() and not dictionary.has_text_codes
    if dictionary.labels_are_quantities or has_contrary_codes:
        problems.report_ambiguity(vector, "is true or false by its labels, which its codes contradict")
    return _look_up_numbers(vector, truths, "is not a truth value")


def _look_up_numbers(vector: Vector, by_entry: Array, fault: str) -> Vector:
    assert vector.labelled is not None
    numbers = vector.labelled.look_up(by_entry)
    problems.report_rows(vector, np.isnan(numbers), fault, "handle such cells in a CASE")

    is_whole = bool((np.isnan(by_entry) | (by_entry == np.rint(by_entry))).all())
    return keep_source(make_numbers(numbers, vector.valid, is_whole=is_whole), vector)


def match_literals(subject: Vector, keys: Sequence[Vector]) -> Array | None:
    """Return for each row the index of the first key that is its code or its label, or ``len(keys)`` if none is.

    The result is None if labels play no part, so that the ordinary comparison applies.
    """
    values = [value for value in map(_read_literal, keys) if value is not None]
    if subject.labelled is None or len(values) < len(keys):
        return None

    dictionary = subject.labelled.dictionary
    if subject.kind != "text" and not any(map(dictionary.is_label, values)):
        return None

    match = dictionary.match(values)
    if match.is_guessed:
        problems.report_ambiguity(subject, "is compared with a value that is both a code and the label of another")

    unknown = [key for key, entries in zip(keys, match.entries, strict=True) if not entries]
    problems.report_absent_strings(subject, unknown)
    return np.where(subject.valid, subject.labelled.find_first(match.entries, len(keys)), len(keys))


def _read_literal(vector: Vector) -> Code | None:
    """Return the value of a literal text or plain number; None for any other vector."""
    if not (vector.is_constant and vector.valid[0]) or vector.unit:
        return None
    if vector.kind == "text":
        return vector.categories[vector.values[0]]
    return vector.values[0].item() if vector.kind == "number" else None


def choose_sides(left: Vector, right: Vector, *, is_ordering: bool) -> Sequence[Vector]:
    """Return two texts, at least one of them labelled, in the form in which they are compared with each other."""
    if left.labelled is None:
        return choose_sides(right, left, is_ordering=is_ordering)[::-1]

    dictionary = left.labelled.dictionary
    if right.labelled is not None:
        if not is_ordering and _code_differently(dictionary, right.labelled.dictionary):
            problems.report_ambiguity(left, "is compared by its labels with a column that has other codes for them")
            return left, right
        return _to_stored(left), _to_stored(right)

    if right.is_constant:
        bound = right.categories[right.values[0]]
        if dictionary.has_text_codes:
            is_code = not dictionary.is_label(bound)
        else:
            is_code = read_number(bound) is not None
        return (_to_stored(left) if is_code else left), right

    return _spell_like(left, right), right


def _spell_like(labelled: Vector, plain: Vector) -> Vector:
    """Return a labelled text with its label in the rows where a plain text holds a label, and with its code elsewhere."""
    assert labelled.labelled is not None
    dictionary = labelled.labelled.dictionary

    # A missing value's index is arbitrary, so it is clipped. The final False gives it an element even without categories.
    is_label_by_category = np.array([*map(dictionary.is_label, plain.categories), False])
    uses_label = is_label_by_category.take(plain.values, mode="clip") & (labelled.kind == "text")

    # The result's categories are the codes followed by the labels, so a label's index moves up by the number of codes.
    codes = to_codes(labelled)
    label_indices = labelled.values + len(codes.categories)
    values = np.where(uses_label, label_indices, codes.values)
    return replace(codes, values=values, categories=[*codes.categories, *labelled.categories])


def _to_stored(vector: Vector) -> Vector:
    """Return a labelled text as a file without labels would have it."""
    assert vector.labelled is not None
    return to_codes(vector) if vector.labelled.dictionary.has_text_codes else to_numbers(vector)


def _code_differently(left: ValueLabels, right: ValueLabels) -> bool:
    """Return whether two dictionaries have different codes for a label that they share."""
    shared_labels = [label for _, label in left.declared if right.is_label(label)]
    for label in shared_labels:
        left_codes = _find_codes(left, label)
        right_codes = _find_codes(right, label)
        if left_codes != right_codes:
            return True
    return False


def _find_codes(dictionary: ValueLabels, label: str) -> set[Code]:
    (entries,) = dictionary.match([label]).entries
    return {dictionary.codes[entry] for entry in entries}


def apply_to_text(name: str, function: Callable[..., Vector], operands: Sequence[Vector]) -> Vector:
    """Apply a function of text to operands of which some are labelled. A pattern that fits no label tests the codes."""
    subject, *others = operands
    if name in RESPELLINGS and not others:
        return replace(function(subject), labelled=subject.labelled)

    if name in PATTERN_TESTS and subject.labelled is not None and all(other.is_constant for other in others):
        dictionary = subject.labelled.dictionary
        fits_label = _test_each(function, [label for _, label in dictionary.declared], others)
        fits_code = _test_each(function, [format_code(code) for code, _ in dictionary.declared], others)
        if not fits_label.any():
            return function(to_codes(subject), *others)
        if fits_code.any() and (fits_code != fits_label).any():
            problems.report_ambiguity(subject, "is tested by its labels, but the pattern also fits the codes of others")
        return function(*operands)

    for operand in operands:
        if operand.labelled is not None and operand.labelled.dictionary.shows_labels:
            problems.report_ambiguity(operand, f"gives its labels to {name}, and not its codes")
    return function(*operands)


def _test_each(test: Callable[..., Vector], texts: Sequence[str], arguments: Sequence[Vector]) -> Array:
    result = test(Vector("text", np.arange(len(texts)), ALL, texts), *arguments)
    return both(result.values, result.valid)


def merge_labels(alternatives: Sequence[Vector]) -> list[LabelledRows] | None:
    """Return the texts among which a CASE or a COALESCE chooses, with one dictionary of labels for all of them.

    The result is None unless at least one is labelled, the others are literals, and their dictionaries can be merged.
    """
    dictionaries = [vector.labelled.dictionary for vector in alternatives if vector.labelled is not None]
    if not dictionaries or not all(vector.labelled or vector.is_constant for vector in alternatives):
        return None

    parts = [vector.labelled or _label_literal(vector, dictionaries[0]) for vector in alternatives]
    return LabelledRows.unify(parts)


def _label_literal(literal: Vector, like: ValueLabels) -> LabelledRows:
    """Return the entry of a literal text, which is a code or a label of a dictionary, or else stands for itself."""
    if not literal.valid[0]:
        return LabelledRows(like, np.zeros(1, np.intp))

    text = str(_read_literal(literal))
    (entries,) = like.match([text]).entries
    declared = [entry for entry in entries if like.labels[entry]]

    code: Code | None
    if declared:
        code, label = like.codes[min(declared)], like.labels[min(declared)]
    else:
        code = text if like.has_text_codes else read_number(text)
        label = text if code is None else ""

    dictionary = ValueLabels((NO_CODE if code is None else code,), (label,), like.shows_labels)
    return LabelledRows(dictionary, np.zeros(1, np.intp))
