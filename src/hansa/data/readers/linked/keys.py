"""Matches the person column of a linked table with that of the main table.

Identifiers are compared as text, so that no digit of a long one is lost. As in :mod:`hansa.data.readers.persons`, 007, 7 and
7.0 are one person. A key that has lost digits, or that may mean two people, is an error for the owner. Under differential
privacy no single row may cause an error, so it is a warning instead.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

import numpy as np

from hansa.core.disclosure.tallies import UNIDENTIFIED
from hansa.core.tensor import Array
from hansa.data.read_context import ReadContext
from hansa.data.readers.cells.arrow_strings import ArrowStrings, compute
from hansa.data.readers.cells.typed import DictionaryCells, NumberCells
from hansa.data.readers.persons import normalize_identifier
from hansa.errors import DataError

_FLOAT: Final = re.compile(r"-?\d+[.,]0*|-?\d(?:[.,]\d+)?(?P<exponent>[eE]\+\d\d)")
_MAX_SCIENTIFIC: Final = 1e11
"""R writes 100000 as 1e+05 without loss. From twelve digits on, spreadsheets write that notation and drop digits."""


class Keys(NamedTuple):
    """A person column: what errors call it, identifiers (empty if missing), and each row's index into them."""

    place: str
    identifiers: ArrowStrings
    codes: Array

    def list_used(self) -> list[str]:
        """Return the identifiers that some row has."""
        return list(self.identifiers.take(np.unique(self.codes)).to_pylist())


def report_defect(problem: str, consequence: str, context: ReadContext) -> None:
    """Raise a :class:`DataError`, or under differential privacy warn of the problem and its consequence."""
    if not context.is_private:
        raise DataError(problem)
    warnings.warn(f"{problem}. Under differential privacy, {consequence}", stacklevel=2)


def read_keys(cells: Sequence[str], markers: Collection[str], place: str, context: ReadContext) -> Keys:
    """Return the identifiers in a column, in which ``markers`` mean a missing one."""
    import pyarrow as pa

    limit = 2**53
    if isinstance(cells, NumberCells):
        integers = _read_integers(cells)
        if integers is not None:
            texts, codes = _encode_integers(integers, cells.absent)
            is_missing = compute("is_in", texts, pa.array(markers, pa.large_string()))
            return Keys(place, compute("if_else", is_missing, "", texts), codes)
        if cells.values.dtype == np.float32:
            limit = 2**24
            cells = [str(number) for number in cells.values.tolist()]

    encoded = DictionaryCells.encode(cells)
    spellings = ["" if text in markers else _restore_integer(text, limit) for text in encoded.distinct]
    if None in spellings:
        rounded = encoded.distinct[spellings.index(None)]
        problem = f"{place} holds {rounded}, a float that may have lost digits; export it again as integers or text"
        report_defect(problem, "such rows belong to nobody", context)

    identifiers = [normalize_identifier(spelling or "") for spelling in spellings]
    first_spellings: dict[str, str] = {}
    for identifier, spelling in zip(identifiers, spellings, strict=True):
        if spelling and first_spellings.setdefault(identifier, spelling) != spelling:
            problem = (
                f"{place} holds '{first_spellings[identifier]}' and '{spelling}', which may be one person or two; use one"
                " spelling for a person, and identifiers that differ in more than case or leading zeros"
            )
            report_defect(problem, "they are one person", context)
            break

    return Keys(place, pa.array(identifiers, pa.large_string()), encoded.codes)


def _read_integers(cells: NumberCells) -> Array | None:
    """Return a column as integers, or None unless its type holds each of them exactly."""
    if cells.values.dtype.kind != "f":
        return cells.values

    limit = 2.0 ** (np.finfo(cells.values.dtype).nmant + 1)
    absent = cells.absent
    numbers = np.where(absent, 0, cells.values) if absent.any() else cells.values
    if max(-numbers.min(), numbers.max()) >= limit:
        return None

    integers = numbers.astype(np.int64)
    return integers if (integers == numbers).all() else None


def _encode_integers(integers: Array, absent: Array) -> tuple[ArrowStrings, Array]:
    """Return the texts of at least these integers, with an empty one for none, and each row's index into those texts."""
    import pyarrow as pa

    # Serial numbers can be their own indices, which is several times faster than hashing them.
    bound = int(np.bitwise_or.reduce(integers))  # negative if any of them is, and else less than twice the largest
    if not absent.any() and 0 <= bound < len(integers) // 10:
        return pa.array(np.arange(bound + 1)).cast(pa.large_string()), integers

    encoded = pa.array(integers, mask=absent if absent.any() else None).dictionary_encode(null_encoding="encode")
    return encoded.dictionary.cast(pa.large_string()).fill_null(""), encoded.indices.to_numpy()


def _restore_integer(text: str, limit: float) -> str | None:
    """Return an identifier without the notation of a float; None if it is too large to have stayed exact in one.

    >>> [_restore_integer(text, 2**53) for text in ("007", "7.0", "1e+05", "1.23457E+15")]
    ['007', '7', '100000', None]
    """
    match = _FLOAT.fullmatch(text)
    if match is None:
        return text.removeprefix("'")

    number = float(text.replace(",", "."))
    if abs(number) >= (_MAX_SCIENTIFIC if match["exponent"] else limit):
        return None
    return str(int(number)) if number.is_integer() else text


def match_keys(main: Keys, linked: Keys, context: ReadContext) -> tuple[Array, Array]:
    """Return the number of each row's person, in the main and in the linked table; ``UNIDENTIFIED`` for nobody."""
    import pyarrow as pa

    # The empty identifier comes first, and so gets the number of nobody.
    nobody = pa.array([""], pa.large_string())
    people = pa.concat_arrays([nobody, main.identifiers.take(main.codes)]).dictionary_encode()
    linked_numbers = compute("index_in", linked.identifiers, people.dictionary).fill_null(UNIDENTIFIED)
    linked_persons = linked_numbers.to_numpy().take(linked.codes)

    unmatched = len(linked_persons) - np.count_nonzero(linked_persons)
    if 0 < unmatched == len(linked_persons):
        problem = (
            f"{linked.place} matches no person: it holds {_name_type(linked)} such as '{max(linked.list_used())}', and"
            f" {main.place} holds {_name_type(main)} such as '{max(main.list_used())}'; name the right column with"
            " person, or convert it under columns"
        )
        if _name_type(linked) != _name_type(main):
            raise DataError(problem)
        report_defect(problem, "nobody has a row in that table", context)
    elif unmatched:
        warnings.warn(
            f"{linked.place} is empty or names nobody of the main table in {unmatched:,} of {len(linked_persons):,} rows,"
            " which are left out",
            stacklevel=2,
        )

    return people.indices.to_numpy()[1:], linked_persons


def _name_type(keys: Keys) -> str:
    identifiers = keys.list_used()
    integers = sum(identifier.lstrip("-").isdecimal() for identifier in identifiers)
    return "integers" if 2 * integers > sum(map(bool, identifiers)) else "text"
