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
"""The code of a word that an expression has put among numeric codes, as ``COALESCE(sex, 'unknown')`` does."""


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


@final
class _Index:
    """Finds the entries whose code, or whose label, equals a value."""

    def __init__(self, values: Iterable[Code]) -> None:
        self._entries = defaultdict[Code, set[int]](set)
        self._numeric_entries = defaultdict[float, set[int]](set)
        for entry, value in enumerate(values):
            number = read_number(value)
            if not isinstance(value, str):
                self._numeric_entries[value].add(entry)
            elif value:
                self._entries[fold_category(value)].add(entry)
            if number is not None:
                self._entries[number].add(entry)

    def find(self, value: Code) -> set[int]:
        """Return the entries. Two texts are compared as text, which keeps the codes 01 and 1 apart."""
        if not isinstance(value, str):
            return self._entries.get(value, set())

        number = read_number(value)
        as_number = set() if number is None else self._numeric_entries.get(number, set())
        return self._entries.get(fold_category(value), set()) | as_number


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
    def has_text_codes(self) -> bool:
        """Whether the codes are strings."""
        return any(isinstance(code, str) for code in self.codes)

    @cached_property
    def code_texts(self) -> list[str]:
        """Each entry as a file without labels spells it."""
        pairs = zip(self.codes, self.labels, strict=True)
        return [label if isinstance(code, float) and math.isnan(code) else format_code(code) for code, label in pairs]

    def is_code(self, value: Code) -> bool:
        """Return whether a value is a code that has a label."""
        return any(self.labels[entry] for entry in self._by_code.find(value))

    def is_label(self, value: Code) -> bool:
        """Return whether a value is a label."""
        return bool(self._by_label.find(value))

    @cached_property
    def labels_are_quantities(self) -> bool:
        """Whether the labels are the column's numbers, as the doses 10 and 20 are that a file stores as 1 and 2."""
        numbers = [number for _, label in self.declared if (number := read_number(label)) is not None]
        are_mostly_numbers = 2 * len(numbers) > len(self.declared)
        return self.shows_labels and are_mostly_numbers and not all(map(self.is_code, numbers))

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
        truths = [None if read_number(label) is not None else parse_ascii_boolean(label) for label in self.labels]
        if not self.shows_labels or set(truths) <= {None}:
            return self.numbers
        return np.array(truths, np.float64)

    def match(self, values: Sequence[Code]) -> Match:
        """Return the entries that each value of a list names, by their code or by their label.

        A value may be the code of one entry and the label of another. It is then of the same sort as the list's other
        values. If those do not tell, a number is a code and a text is what the column shows.
        """
        sorts = {(self.is_code(value), self.is_label(value)) for value in values}
        has_plain_code = (True, False) in sorts
        has_plain_label = (False, True) in sorts

        entries = []
        is_guessed = False
        for value in values:
            by_code = self._by_code.find(value)
            by_label = self._by_label.find(value)
            if not (self.is_code(value) and by_label) or by_code == by_label:
                entries.append(by_code | by_label)
            elif not self.shows_labels:
                entries.append(by_code)
            elif has_plain_code != has_plain_label:
                entries.append(by_label if has_plain_label else by_code)
            else:
                is_guessed = True
                entries.append(by_label if isinstance(value, str) or self.labels_are_quantities else by_code)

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
