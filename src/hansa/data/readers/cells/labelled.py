"""Joins the columns of several files, of which some have value labels and others perhaps only the codes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import numpy as np

from hansa.core.table.value_labels import NO_CODE, Code, LabelledRows, ValueLabels, read_number
from hansa.data.readers.cells.typed import (
    DictionaryCells,
    attach_labels,
    concatenate_cells,
    count_cells,
    get_labels,
)


def concatenate_columns(parts: Sequence[Sequence[str]]) -> Sequence[str]:
    """Concatenate columns. If one has only the codes that others label, the result has the codes."""
    dictionaries = [labelled.dictionary for labelled in map(get_labels, parts) if labelled is not None]
    if not dictionaries:
        return concatenate_cells(parts)

    pairs = dict.fromkeys(pair for dictionary in dictionaries for pair in dictionary.declared)
    shows_labels = all(dictionary.shows_labels for dictionary in dictionaries)
    common = ValueLabels(tuple(code for code, _ in pairs), tuple(label for _, label in pairs), shows_labels)

    plain = Counter[str]()
    for part in parts:
        if get_labels(part) is None:
            plain.update(count_cells(part))

    if not shows_labels or _are_codes(plain, common):
        parts = list(map(show_codes, parts))
        common = ValueLabels(common.codes, common.labels, shows_labels=False)

    labelled = LabelledRows.concatenate([get_labels(part) or _look_up(part, common) for part in parts])
    return attach_labels(concatenate_cells(parts), labelled)


def _are_codes(counts: Counter[str], dictionary: ValueLabels) -> bool:
    """Return whether cells are a dictionary's codes, and neither its labels nor the flags 0 and 1 for no and yes."""
    numbers = {read_number(text) for text in counts} - {None}
    if 0 in numbers and numbers <= {0, 1} and not dictionary.is_code(0):
        return False

    codes = sum(count for text, count in counts.items() if dictionary.is_code(text))
    labels = sum(count for text, count in counts.items() if dictionary.is_label(text))
    return codes > 0 and codes >= labels


def show_codes(cells: Sequence[str]) -> Sequence[str]:
    """Return a column with its codes in place of its labels."""
    labelled = get_labels(cells)
    if labelled is None or not labelled.dictionary.shows_labels:
        return cells

    encoded = DictionaryCells.encode(cells)
    is_blank = np.array([not text for text in encoded.distinct]).take(encoded.codes)
    codes = DictionaryCells.of([*labelled.dictionary.code_texts, ""], np.where(is_blank, -1, labelled.entries))
    return attach_labels(codes, labelled.showing_codes())


def _look_up(cells: Sequence[str], dictionary: ValueLabels) -> LabelledRows:
    """Return the entries of a column without labels, whose cells are what the other files show."""
    encoded = DictionaryCells.encode(cells)

    codes: list[Code] = []
    labels = []
    for text in encoded.distinct:
        (entries,) = dictionary.match([text]).entries
        number = read_number(text)
        if entries:
            codes.append(dictionary.codes[min(entries)])
        elif dictionary.has_text_codes:
            codes.append(text)
        else:
            codes.append(NO_CODE if number is None else number)
        labels.append(dictionary.labels[min(entries)] if entries else "")

    return LabelledRows(ValueLabels(tuple(codes), tuple(labels), dictionary.shows_labels), encoded.codes)
