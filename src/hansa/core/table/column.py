"""One column of a table, with its own type and a validity mask."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, Literal, TypeAlias, final

import numpy as np
import numpy.typing as npt

from hansa.core.table.value_labels import LabelledRows, read_number
from hansa.core.tensor import Array
from hansa.errors import DataError

ColumnKind: TypeAlias = Literal["integer", "real", "string", "date"]
"""The type of a column."""
Mask: TypeAlias = npt.NDArray[np.bool_]

_MAX_EXACT_INTEGER: Final = 2**53
"""Up to this magnitude, float64 holds every integer."""
_HEAD_ROWS: Final = 100
"""Most columns of reals show a fraction in their first rows, which spares a test of the others."""


@final
@dataclass(frozen=True, slots=True, eq=False)
class Column:
    """A typed column.

    >>> arm = Column.from_strings(["placebo", "", "drug"], np.array([True, False, True]))
    >>> arm.categories, arm.to_list()
    (('drug', 'placebo'), ['placebo', None, 'drug'])

    Args:
        kind: the type.
        values: shape (n,): int64 for integers, float64 (float32 if the source is) for reals, float64 days since 1970-01-01 for dates, and indices
            into ``categories`` for strings. They are arbitrary where ``valid`` is false.
        valid: false where the value is missing, shape (n,).
        categories: the distinct strings of a string column, sorted.
        spellings: for each category that the source spells in several ways, such as "yes" and "Yes", those spellings.
        order: the levels of a string column from lowest to highest, if its source declares them. Some may not occur.
        is_duration: whether the numbers are durations or times of day, which are always in hours.
        labelled: each row's code and label, if the source has value labels for the column.
    """

    kind: ColumnKind
    values: Array
    valid: Mask
    categories: tuple[str, ...] = ()
    spellings: Mapping[str, tuple[str, ...]] = field(default_factory=dict, kw_only=True)
    order: tuple[str, ...] = field(default=(), kw_only=True)
    is_duration: bool = field(default=False, kw_only=True)
    labelled: LabelledRows | None = field(default=None, kw_only=True)

    @staticmethod
    def from_numbers(numbers: Array, kind: ColumnKind | None = None) -> Column:
        """Build a column from numbers, with NaN for a missing value. By default, whole numbers are integers."""
        if numbers.dtype.kind in "iub":
            return Column("integer", numbers.astype(np.int64, copy=False), np.ones(len(numbers), bool))

        valid = ~np.isnan(numbers)
        head = numbers[:_HEAD_ROWS]
        if kind is None and not (np.floor(head) < head).any():
            filled = numbers if valid.all() else np.where(valid, numbers, 0.0)
            if float(max(-filled.min(initial=0), filled.max(initial=0))) <= _MAX_EXACT_INTEGER:
                integers = filled.astype(np.int64)
                if (integers == filled).all():
                    return Column("integer", integers, valid)

        return Column(kind or "real", numbers.astype(np.float64, copy=False), valid)

    @staticmethod
    def from_strings(strings: Sequence[str], valid: Mask) -> Column:
        """Build a dictionary-encoded string column."""
        categories = sorted({text for text, is_valid in zip(strings, valid.tolist(), strict=True) if is_valid})
        order = {text: code for code, text in enumerate(categories)}
        codes = np.fromiter((order.get(text, 0) for text in strings), np.int32, len(strings))
        return Column("string", codes, valid, tuple(categories))

    @staticmethod
    def concatenate(parts: Sequence[Column]) -> Column:
        """Stack columns. Integers become reals if any part is real.

        Raises:
            DataError: the parts have incompatible types.
        """
        kinds = {part.kind for part in parts}
        valid = np.concatenate([part.valid for part in parts])
        if len(kinds) > 1 and kinds != {"integer", "real"}:
            raise DataError(f"a column has different types at different sites: {', '.join(sorted(kinds))}")

        categories = sorted({text for part in parts for text in part.categories})
        values = []
        for part in parts:
            if part.categories:
                # The part's codes index its own categories, and must index the merged ones.
                merged_codes = np.searchsorted(np.array(categories, object), np.array(part.categories, object))
                values.append(merged_codes[part.values])
            else:
                values.append(part.values)

        kind = "real" if len(kinds) > 1 else parts[0].kind
        has_one_order = len({part.order for part in parts}) == 1
        return Column(
            kind,
            np.concatenate(values),
            valid,
            tuple(categories),
            order=parts[0].order if has_one_order else (),
            is_duration=all(part.is_duration for part in parts),
            labelled=LabelledRows.concatenate([part.labelled for part in parts]),
        )

    def __len__(self) -> int:
        return len(self.values)

    def take(self, rows: Array) -> Column:
        """Select rows by indices or a mask."""
        labelled = None if self.labelled is None else self.labelled.take(rows)
        return replace(self, values=self.values[rows], valid=self.valid[rows], labelled=labelled)

    @property
    def shows_labels(self) -> bool:
        """Whether its values are the labels of codes."""
        return self.labelled is not None and self.labelled.dictionary.shows_labels

    def to_codes(self) -> Column:
        """Return the column as a file without labels has it. Its values still equal their labels."""
        if self.labelled is None or not self.shows_labels:
            return self

        dictionary = self.labelled.dictionary
        if dictionary.has_text_codes or None in map(read_number, dictionary.codes):
            texts = self.labelled.look_up(np.array(dictionary.code_texts, object))
            codes = Column.from_strings(texts.tolist(), self.valid)
        else:
            numbers = self.labelled.look_up(np.array(dictionary.codes, np.float64))
            codes = Column.from_numbers(np.where(self.valid, numbers, np.nan))
        return replace(codes, labelled=self.labelled.showing_codes())

    def to_float64(self) -> Array:
        """Return the values with NaN for missing ones; for strings, their indices into ``categories``."""
        return np.where(self.valid, self.values.astype(np.float64, copy=False), np.nan)

    def to_list(self) -> list[int | float | str | None]:
        """Return the values as Python objects, with None for missing ones."""
        pairs = zip(self.values.tolist(), self.valid.tolist(), strict=True)
        if self.kind == "string":
            return [self.categories[code] if is_valid else None for code, is_valid in pairs]
        return [value if is_valid else None for value, is_valid in pairs]
