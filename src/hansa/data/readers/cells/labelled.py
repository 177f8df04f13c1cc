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

    # A tie arises if the labels are numbers that are codes too. Sites that are read apart take numbers for codes as well.
    codes = sum(count for text, count in counts.items() if dictionary.is_code(text))
    labels = sum(count for text, count in counts.items() if dictionary.is_label(text))
    return codes > 0 and codes >= labels


def show_codes(cells: Sequence[str]) -> Sequence[str]:
    """Return a column with its codes in place of its labels."""
    labelled = get_labels(cells)
    if labelled is None or not labelled.dictionary.shows_labels:
        return cells

    # The `codes` of DictionaryCells are not the file's codes, but each row's index into the distinct texts.
    encoded = DictionaryCells.encode(cells)
    is_blank = np.array([not text for text in encoded.distinct]).take(encoded.codes)

    # A blank cell's entry is arbitrary, so it gets the index -1, which selects the empty text at the end.
    texts = [*labelled.dictionary.code_texts, ""]
    text_indices = np.where(is_blank, -1, labelled.entries)
    return attach_labels(DictionaryCells.of(texts, text_indices), labelled.showing_codes())


def _look_up(cells: Sequence[str], dictionary: ValueLabels) -> LabelledRows:
    """Return the entries of a column without labels, whose cells are what the other files show."""
    encoded = DictionaryCells.encode(cells)
    pairs = [_find_pair(text, dictionary) for text in encoded.distinct]

    codes = tuple(code for code, _ in pairs)
    labels = tuple(label for _, label in pairs)
    return LabelledRows(ValueLabels(codes, labels, dictionary.shows_labels), encoded.codes)


def _find_pair(text: str, dictionary: ValueLabels) -> tuple[Code, str]:
    """Return the code and the label of a cell. One that the dictionary lacks stands for itself."""
    (entries,) = dictionary.match([text]).entries
    if entries:
        return dictionary.codes[min(entries)], dictionary.labels[min(entries)]
    if dictionary.has_text_codes:
        return text, ""

    # A word cannot be one of the numeric codes, so it is kept as a label.
    number = read_number(text)
    return (NO_CODE, text) if number is None else (number, "")
