"""Parse a categorical column, and canonicalize, sort and check its categories.

:func:`read_categories` gives each distinct cell a *label*, the category that it stands for. If a codebook lists the
categories, each cell is matched to one of them. Otherwise the labels are inferred file by file, and then given one
spelling. The terms *missing marker*, *placeholder* and *screened* are those of :mod:`hansa.data.readers.column_types`.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Final

import numpy as np

from hansa.data.conversion import find_case_collision
from hansa.data.readers.cells.typed import DictionaryCells, are_labels
from hansa.data.readers.column_source import Column, ColumnSource, IndexedCells
from hansa.data.readers.detection import categories as spellings
from hansa.data.readers.value_format import ABSENT_WORDS, BLANKS, ValueFormat
from hansa.errors import DataError

MAX_CATEGORIES: Final = 1000
FEW_CATEGORIES: Final = 20
"""Up to this many distinct values are accepted as categories even if every row has a different one."""


def find_rounded_code(texts: Iterable[str]) -> str:
    """Return the first code that a spreadsheet has rounded to scientific notation, or an empty string."""
    return next(filter(spellings.is_rounded_code, texts), "")


def read_categories(source: ColumnSource, cells: IndexedCells, is_declared: bool) -> Column:
    """Label a column's cells; ``is_declared`` says that it is categorical even where its cells are numbers."""
    codebook_categories = source.format.evidence.declared.get(source.name)
    if codebook_categories:
        labels_by_file = [_match_declared(source, cells.list_texts(), codebook_categories)] * len(cells.by_file)
    elif cells.encoded.is_typed:
        labels_by_file = _align_files([{text: text for text in texts} for texts in cells.by_file])
    else:
        labels_by_file = _infer_labels(source, cells, is_declared)

    # The empty label has the code 0, and stands for every missing cell.
    code_by_label = {"": 0}
    for labels in labels_by_file:
        for label in labels.values():
            code_by_label.setdefault(label, len(code_by_label))

    # The same cell can have different labels in two files, so each file overwrites its entries of ``recode``.
    codes = np.empty(len(source.values), np.int32)
    recode = np.zeros(len(cells.encoded.distinct), np.int32)
    for rows, texts, old_codes, labels in zip(
        cells.rows, cells.by_file, cells.codes_by_file, labels_by_file, strict=True
    ):
        recode[old_codes] = [code_by_label[labels.get(text, "")] for text in texts]
        codes[rows] = recode.take(cells.encoded.codes[rows])

    if codebook_categories:
        order = label_declared(codebook_categories, source.format)
    else:
        order = _label_order(source, cells.encoded.order, labels_by_file)

    strings = DictionaryCells.of(list(code_by_label), codes, order, is_typed=cells.encoded.is_typed)
    return Column(source.name, absent=codes == 0, strings=strings)


def _label_order(
    source: ColumnSource, order: Sequence[str], labels_by_file: Sequence[Mapping[str, str]]
) -> tuple[str, ...]:
    """Return the levels of an ordered column under their labels, without those that mean a missing value."""
    markers = source.format.missing_markers(source.name, source.values)
    labels = {text: label for file_labels in labels_by_file for text, label in file_labels.items()} if order else {}
    return tuple(dict.fromkeys(labels.get(text, text) for text in order if text not in markers))


def _match_declared(source: ColumnSource, texts: Sequence[str], declared: Sequence[str]) -> dict[str, str]:
    """Map cells to declared categories. An unmatched cell keeps its text, unless it is a blank in the target."""
    match = build_matcher(declared, source.format)
    is_target = source.name == source.format.evidence.target
    blanks = BLANKS & source.format.placeholders if is_target and not are_labels(source.values) else frozenset()

    labels = {}
    for text in texts:
        fallback = "" if text in blanks else text
        labels[text] = match(text) or fallback
    return labels


def _infer_labels(source: ColumnSource, cells: IndexedCells, is_declared: bool) -> list[dict[str, str]]:
    """Map each file's cells to categories that no codebook lists, with one spelling across the files."""
    all_texts = cells.list_texts()
    missing_labels = set() if is_declared else _find_missing_labels(source, all_texts)
    rounded = "" if source.is_screened else find_rounded_code(all_texts)
    if rounded:
        raise DataError(
            f"column '{source.name}' holds {source.locate(rounded)}, a code that a spreadsheet has rounded to scientific "
            "notation; export the column again as text"
        )

    to_canonical = partial(canonicalize, value_format=source.format)
    labels_by_file = []
    for texts in cells.by_file:
        if source.is_screened:  # under DP, a cell's label must not depend on the file's other cells
            labels = {text: to_canonical(text) if is_declared else text for text in texts}
        elif is_declared:
            labels = spellings.label_cells(texts, to_canonical)
        else:
            present = [text for text in texts if text not in missing_labels]
            labels = spellings.merge_stray_spellings(present, ABSENT_WORDS)
        labels_by_file.append(labels)

    return _align_files(labels_by_file)


def _align_files(labels_by_file: Sequence[Mapping[str, str]]) -> list[dict[str, str]]:
    """Give the labels of all files one spelling."""
    vocabularies = [dict.fromkeys(labels.values()) for labels in labels_by_file]
    aligned = spellings.align_vocabularies(vocabularies)
    return [{text: aligned[label] for text, label in labels.items()} for labels in labels_by_file]


def _find_missing_labels(source: ColumnSource, texts: Collection[str]) -> set[str]:
    """Return the placeholders in a text target that mean a missing label, and warn of those that may."""
    placeholders = ABSENT_WORDS.intersection(texts if source.format.keep_default_na else ())
    if source.name != source.format.evidence.target or not placeholders:
        return set()

    # Beside classes such as + and **, the placeholders - and * are classes too.
    others = [text for text in texts if text not in placeholders]
    has_symbol_classes = any("+" in text or "*" in text for text in others)
    missing = set() if has_symbol_classes else set(placeholders & BLANKS)
    if all(spellings.parse_boolean(text) is not None for text in others):
        missing |= {text for text in placeholders if text.lower() in ("none", "missing")}

    for text in sorted(placeholders - missing - BLANKS):
        warnings.warn(
            f"target '{source.name}' holds {source.locate(text)}, which is read as a class; set na_values={text} if it "
            "means a missing label, or task=classification to confirm it",
            stacklevel=2,
        )

    return missing


def label_declared(categories: Sequence[str], value_format: ValueFormat) -> tuple[str, ...]:
    """Return a codebook's categories in canonical form. Those that are equal as numbers stay as written."""
    labels = tuple(canonicalize(text, value_format) for text in categories)
    return labels if len(set(labels)) == len(labels) else tuple(categories)


def build_matcher(categories: Sequence[str], value_format: ValueFormat) -> Callable[[str], str | None]:
    """Return a function from a cell to the category of :func:`label_declared` that it means, or None."""
    declared = spellings.DeclaredCategories(label_declared(categories, value_format))
    return lambda text: declared.match(text) or declared.match(canonicalize(text, value_format))


def canonicalize(text: str, value_format: ValueFormat) -> str:
    """Canonicalize a category, so that equal numbers have the same string. Codes such as 042 keep their zeros.

    >>> canonicalize("1.0", ValueFormat()), canonicalize("2.50", ValueFormat()), canonicalize("1a", ValueFormat())
    ('1', '2.5', '1a')
    """
    if spellings.is_verbatim_code(text):
        return text

    try:
        if re.fullmatch(r"[-+]?[0-9]{1,400}", text):  # a float would lose the last digits of a long one
            return str(int(text))
        number = value_format.parse_number(text)
    except ValueError:
        return text

    if text.endswith("%") or not np.isfinite(number):
        return text
    return str(int(number)) if number.is_integer() else str(number)


def sort_categories(values: Iterable[str], last: str = "") -> tuple[str, ...]:
    """Sort distinct categories numerically, with ``last`` at the end, if all are numbers; otherwise lexicographically.

    >>> sort_categories(["10", "missing", "9", "9"], "missing"), sort_categories(["b", "a", "10"])
    (('9', '10', 'missing'), ('10', 'a', 'b'))
    """

    def numeric_key(text: str) -> tuple[bool, float, str]:
        if text == last:
            return True, 0.0, text
        return False, float(text), text

    distinct = set(values)
    try:
        return tuple(sorted(distinct, key=numeric_key))
    except ValueError:
        return tuple(sorted(distinct))


def order_categories(cells: DictionaryCells, last: str = "") -> tuple[str, ...]:
    """Return the categories that occur: the declared levels in their order, and then any others sorted."""
    ranks = {text: rank for rank, text in enumerate(cells.order)}
    return tuple(sorted(sort_categories(cells.distinct, last), key=lambda text: ranks.get(text, len(ranks))))


def require_categories(name: str, categories: Sequence[str], rows: int, hint: str, categorical_option: str) -> None:
    """Reject implausible categories: case variants of one word, names and free text.

    Args:
        name: the column's name.
        categories: its distinct values.
        rows: the number of rows in the table.
        hint: the hint to show for a high-cardinality column.
        categorical_option: the option that accepts all values as categories, for error messages.

    Raises:
        DataError: two values differ only in case, or the cardinality is too high.
    """
    pair = find_case_collision(categories)
    if pair:
        raise DataError(
            f"column '{name}' holds '{pair[0]}' and '{pair[1]}', which differ only in case; "
            f"use one spelling, or set {categorical_option} if they are distinct categories"
        )

    are_few = len(categories) <= FEW_CATEGORIES
    repeat_often = len(categories) <= min(MAX_CATEGORIES, rows // 2)
    if are_few or repeat_often:
        return

    raise DataError(
        f"column '{name}' has {len(categories)} distinct values in {rows} rows, such as '{categories[0][:60]}', too many for "
        f"a categorical column: {hint}"
    )
