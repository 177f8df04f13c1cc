"""The value labels of a Stata, SAS or SPSS column, by which each of its values equals its code as well as its label.

A column shows either its labels or its codes, and keeps the other beside them. Which of the two a plan's value names is
decided from the file's dictionary and never from the rows, so one row cannot change how another is read.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final, NamedTuple, TypeAlias, final

import numpy as np

from hansa.core.table.spelling import fold_category, parse_ascii_boolean
from hansa.core.tensor import Array

Code: TypeAlias = int | float | str
NO_CODE: Final = math.nan
"""The code of a word among numeric codes, which comes from ``COALESCE(sex, 'unknown')`` or from a file without labels."""


def read_number(value: Code) -> float | None:
    """Return a number, or the finite number that a text spells; None for any other text."""
    try:
        number = float(value)
    except ValueError:
        return None
    return number if math.isfinite(number) and "_" not in str(value) else None


def format_code(code: Code) -> str:
    """Return a code as a CSV file spells it, so a whole number has no fraction."""
    is_whole = isinstance(code, float) and code.is_integer()
    return str(int(code)) if is_whole else str(code)


def _read_truth(label: str) -> bool | None:
    """Return the value of a word such as yes or no; None for any other word, and for a number."""
    return None if read_number(label) is not None else parse_ascii_boolean(label)


def _is_no_code(code: Code) -> bool:
    return isinstance(code, float) and math.isnan(code)


@final
class _Index:
    """Finds the entries whose code, or whose label, equals a value."""

    def __init__(self, values: Iterable[Code]) -> None:
        # A text finds the texts that equal it, and the number that it spells. A number finds itself in either form.
        self._texts = defaultdict[str, set[int]](set)
        self._numbers = defaultdict[float, set[int]](set)
        self._numbers_in_any_form = defaultdict[float, set[int]](set)

        for entry, value in enumerate(values):
            if not isinstance(value, str):
                self._numbers[value].add(entry)
            elif value:
                self._texts[fold_category(value)].add(entry)

            number = read_number(value)
            if number is not None:
                self._numbers_in_any_form[number].add(entry)

    def find(self, value: Code) -> set[int]:
        """Return the entries. Two texts are compared as text, which keeps the codes 01 and 1 apart."""
        if not isinstance(value, str):
            return self._numbers_in_any_form.get(value, set())

        number = read_number(value)
        as_number = set() if number is None else self._numbers.get(number, set())
        return self._texts.get(fold_category(value), set()) | as_number


class Match(NamedTuple):
    """The entries of a dictionary that some values name.

    Args:
        entries: those of each value.
        is_guessed: whether a value is the code of one entry and the label of another, and nothing says which is meant.
    """

    entries: list[set[int]]
    is_guessed: bool


@final
@dataclass(frozen=True)
class ValueLabels:
    """A column's dictionary. Each *entry* is a code with its label.

    >>> sex = ValueLabels((1, 2, 8, 9), ("male", "female", "unknown", "unknown"), shows_labels=True)
    >>> sex.match([2, "Male", "unknown", 3]).entries
    [{1}, {0}, {2, 3}, set()]

    Args:
        codes: all numbers or all strings. They include those that occur without a label.
        labels: the label of each code, or an empty string.
        shows_labels: whether the column is read as its labels, and not as its codes.
    """

    codes: tuple[Code, ...]
    labels: tuple[str, ...]
    shows_labels: bool

    @cached_property
    def _by_code(self) -> _Index:
        return _Index(self.codes)

    @cached_property
    def _by_label(self) -> _Index:
        return _Index(self.labels)

    @cached_property
    def declared(self) -> list[tuple[Code, str]]:
        """The entries that the file's dictionary declares, as pairs of a code and a label."""
        return [(code, label) for code, label in zip(self.codes, self.labels, strict=True) if label]

    @cached_property
    def _coded_labels(self) -> list[str]:
        """The labels that have a code. A word without one may come from a row, so it must not decide how others are read."""
        return [label for code, label in self.declared if not _is_no_code(code)]

    @cached_property
    def has_text_codes(self) -> bool:
        """Whether the codes are strings."""
        return any(isinstance(code, str) for code in self.codes)

    @cached_property
    def code_texts(self) -> list[str]:
        """Each entry as a file without labels spells it."""
        pairs = zip(self.codes, self.labels, strict=True)
        return [label if _is_no_code(code) else format_code(code) for code, label in pairs]

    def is_code(self, value: Code) -> bool:
        """Return whether a value is a code that has a label."""
        return any(self.labels[entry] for entry in self._by_code.find(value))

    def is_label(self, value: Code) -> bool:
        """Return whether a value is a label."""
        return bool(self._by_label.find(value))

    @cached_property
    def labels_are_quantities(self) -> bool:
        """Whether the labels are the column's numbers, as the doses 10 and 20 are that a file stores as 1 and 2."""
        numbers = [number for number in map(read_number, self._coded_labels) if number is not None]
        are_mostly_numbers = 2 * len(numbers) > len(self._coded_labels)

        # Labels that only repeat the codes, even in another order, are taken for names and not for another scale.
        are_all_codes = all(map(self.is_code, numbers))

        # A column that is read as its codes computes with those, whatever its labels are.
        return self.shows_labels and are_mostly_numbers and not are_all_codes

    @cached_property
    def numbers(self) -> Array:
        """Each entry as a number, or NaN. That is its code, unless :attr:`labels_are_quantities`."""
        values: Sequence[Code] = self.codes
        if self.labels_are_quantities:
            values = [label or code for code, label in zip(self.codes, self.labels, strict=True)]
        return np.array(list(map(read_number, values)), np.float64)

    @cached_property
    def truths(self) -> Array:
        """Each entry as 1 or 0 if the labels are words such as yes and no, whatever their codes; else :attr:`numbers`."""
        has_truth_words = any(_read_truth(label) is not None for label in self._coded_labels)
        if not (self.shows_labels and has_truth_words):
            return self.numbers
        return np.array(list(map(_read_truth, self.labels)), np.float64)

    def match(self, values: Sequence[Code]) -> Match:
        """Return the entries that each value of a list names, by their code or by their label.

        A value is ambiguous if it is the code of one entry and the label of another. The first rule that applies decides:

        1. In a column that shows its codes, it is a code.
        2. If the list's unambiguous values are all codes, or all labels, it is of the same sort.
        3. Otherwise the match is a guess. A text is a label, and a number is a code unless :attr:`labels_are_quantities`.
        """
        lists_clear_code = any(self.is_code(value) and not self.is_label(value) for value in values)
        lists_clear_label = any(self.is_label(value) and not self.is_code(value) for value in values)
        is_list_of_one_sort = lists_clear_code != lists_clear_label

        entries = []
        is_guessed = False
        for value in values:
            by_code = self._by_code.find(value)
            by_label = self._by_label.find(value)
            is_ambiguous = self.is_code(value) and self.is_label(value) and by_code != by_label
            if not is_ambiguous:
                entries.append(by_code | by_label)
                continue

            if not self.shows_labels:
                means_label = False
            elif is_list_of_one_sort:
                means_label = lists_clear_label
            else:
                means_label = isinstance(value, str) or self.labels_are_quantities
                is_guessed = True
            entries.append(by_label if means_label else by_code)

        return Match(entries, is_guessed)


@final
@dataclass(frozen=True, slots=True, eq=False)
class LabelledRows:
    """A dictionary with each row's entry. Two codes may share a label, so the labels alone would not tell the codes.

    Args:
        dictionary: the codes and labels.
        entries: each row's index into them, shape (n,); arbitrary where the value is missing.
    """

    dictionary: ValueLabels
    entries: Array

    def take(self, rows: Array | slice) -> LabelledRows:
        """Select rows."""
        return LabelledRows(self.dictionary, self.entries[rows])

    def showing_codes(self) -> LabelledRows:
        """Return the rows for a column that is read as its codes."""
        return LabelledRows(replace(self.dictionary, shows_labels=False), self.entries)

    def look_up(self, by_entry: Array) -> Array:
        """Return each row's element of an array that has one for each entry."""
        return by_entry.take(self.entries, mode="clip")

    def find_first(self, matches: Sequence[set[int]], unmatched: int) -> Array:
        """Return for each row the index of the first set that holds its entry, or ``unmatched``."""
        by_entry = np.full(len(self.dictionary.codes), unmatched)
        for index, entries in reversed(list(enumerate(matches))):
            by_entry[list(entries)] = index
        return self.look_up(by_entry)

    @staticmethod
    def unify(parts: Sequence[LabelledRows]) -> list[LabelledRows] | None:
        """Return the parts with one dictionary; None if only some of them have strings as codes, or show their labels."""
        dictionaries = [part.dictionary for part in parts]
        if len({(dictionary.has_text_codes, dictionary.shows_labels) for dictionary in dictionaries}) > 1:
            return None

        merged: dict[tuple[Code, str], int] = {}
        entries = []
        for part in parts:
            pairs = zip(part.dictionary.codes, part.dictionary.labels, strict=True)
            entries.append(part.look_up(np.array([merged.setdefault(pair, len(merged)) for pair in pairs])))

        codes, labels = zip(*merged, strict=True)
        dictionary = ValueLabels(codes, labels, dictionaries[0].shows_labels)
        return [LabelledRows(dictionary, part_entries) for part_entries in entries]

    @staticmethod
    def concatenate(parts: Sequence[LabelledRows | None]) -> LabelledRows | None:
        """Stack the rows of several columns; None unless all have labels that :meth:`unify` can merge."""
        present = [part for part in parts if part is not None]
        unified = LabelledRows.unify(present) if len(present) == len(parts) else None
        if not unified:
            return None
        return LabelledRows(unified[0].dictionary, np.concatenate([part.entries for part in unified]))
