"""Compares a party's new export with its last accepted one, of which a prediction service keeps only a profile.

An export that parses can still be wrong for every person. Four kinds of jump show that:

- **It is unfinished.** A text file has lost its final line break, or the table is shorter and lacks the accepted one's end.
- **Its rows** have fallen by over 5 % or risen by over 50 %, beyond an allowance of sqrt(n) for a table of n rows.
- **A column's distribution** has a population stability index above 0.25, beyond what sampling noise can give.
- **Two columns are swapped.** Their distributions may be alike, so this is judged on a sample of the same persons.

The index is that of :mod:`hansa.vertical.engine.stability`. Between samples of m and n rows from one population, with b
bins, it is about (1/m + 1/n) times a chi-squared variable with b - 1 degrees of freedom (Yurdakul and Naranjo, "Statistical
properties of the population stability index", Journal of Risk Model Validation, 2020). The limit adds that variable's
mean and four standard deviations. Unlike there, every bin's share is first raised by 1 %, so that a rare value may
appear or vanish.

Dates advance with every export, so they have no distribution to compare. Only their gaps and their swaps are found.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations
from typing import Final, final

import msgspec
import numpy as np

from hansa.core.tensor import Array, Tensor
from hansa.data.readers.cells.typed import DictionaryCells
from hansa.data.readers.column_source import Column
from hansa.vertical.engine.stability import compute_stability_index
from hansa.vertical.inference.lookup import IdIndex

_MAX_LOSS: Final = 0.05
_MAX_GROWTH: Final = 0.5
_MAX_INDEX: Final = 0.25
_MAX_INDEX_OF_AMOUNTS: Final = 1.0
"""The limit among a column's amounts alone, which may be few of its rows. A new unit gives about 4."""
_STANDARD_DEVIATIONS: Final = 4
_ADDED_SHARE: Final = 0.01

_QUANTILES: Final = np.linspace(0.1, 0.9, 9)
_MAX_CATEGORIES: Final = 20
_SAMPLED_PERSONS: Final = 1000
_CHANCE_OF_SWAP: Final = 1 / 3
"""The share of changes that look like a swap if one column is the other's previous value, such as last month's arrears."""
_MIN_MOVED_PERSONS: Final = 8
_MIN_EMPTY_ROWS: Final = 30
"""A few rows may all lack an optional value by chance."""
_LAST_ROWS: Final = 3
"""One or two customers may leave from the end of a table by chance."""

# The bins of every column. Zero has its own, because it is the one number that is the same in every unit.
_MISSING_BIN: Final = 0
_UNLISTED_BIN: Final = 1
_ZERO_BIN: Final = 2
_FIRST_VALUE_BIN: Final = 3


@final
@dataclass(frozen=True)
class Export:
    """One version of a party's table.

    Args:
        version: its fingerprint; empty in a simulation.
        id_digests, index: the digest of each row's id, and the index that finds a row by it.
        columns: the columns on which the model depends, by name.
        ends_mid_line: whether one of its text files lacks a final line break.
    """

    version: str
    id_digests: Array
    index: IdIndex
    columns: Mapping[str, Column]
    ends_mid_line: bool


@final
class ColumnProfile(msgspec.Struct, frozen=True):
    """A column's bins, which the ``edges`` of its numbers or its most frequent ``categories`` define.

    Args:
        rows: the number of rows in each bin.
        sampled_bins: the bin of each sampled person.
        is_date: whether its numbers are dates.
    """

    edges: list[float]
    categories: list[str]
    rows: list[int]
    sampled_bins: bytes
    is_date: bool = False


@final
class ExportProfile(msgspec.Struct, frozen=True):
    """What a later export is compared with.

    Args:
        version, ends_mid_line: as in :class:`Export`.
        rows: the number of rows.
        outer_ids: the id digests of the first row and of the last rows.
        sampled_ids: the id digests of the sampled persons.
        columns: by name, the profile of each column.
    """

    version: str
    ends_mid_line: bool
    rows: int
    outer_ids: Tensor
    sampled_ids: Tensor
    columns: dict[str, ColumnProfile]


def make_profile(export: Export) -> ExportProfile:
    """Return the profile of an export."""
    # Digests are pseudorandom, so the lowest ones are a random sample.
    sampled_ids = export.index.sorted_ids[:_SAMPLED_PERSONS]
    sampled_rows = export.index.find(sampled_ids)

    columns = {}
    for name, column in export.columns.items():
        edges = _choose_edges(column)
        categories = _choose_categories(column)
        bins = _locate(column, edges, categories)
        rows = np.bincount(bins, minlength=_FIRST_VALUE_BIN + len(edges) + len(categories) + 1)
        columns[name] = ColumnProfile(edges, categories, rows.tolist(), bins[sampled_rows].tobytes(), column.is_date)

    outer_ids = np.concatenate([export.id_digests[:1], export.id_digests[-_LAST_ROWS:]])
    return ExportProfile(
        version=export.version,
        ends_mid_line=export.ends_mid_line,
        rows=len(export.id_digests),
        outer_ids=Tensor(outer_ids),
        sampled_ids=Tensor(sampled_ids.copy()),
        columns=columns,
    )


def list_jumps(accepted: ExportProfile | None, export: Export) -> list[str]:
    """Describe each way in which an export jumps from the accepted one. Only the party's owner may read these clauses.

    Without an accepted export, the only fault that can be seen is a column without any value.
    """
    if accepted is None:
        empty = [name for name, column in export.columns.items() if column.absent.all()]
        return [f"the column '{name}' is empty" for name in empty if len(export.id_digests) >= _MIN_EMPTY_ROWS]

    if export.version and export.version == accepted.version:
        return []
    return [*_compare_rows(accepted, export), *_compare_columns(accepted, export), *_find_swaps(accepted, export)]


def _compare_rows(accepted: ExportProfile, export: Export) -> Iterator[str]:
    """Yield the signs that an export is unfinished, or has another size."""
    if export.ends_mid_line and not accepted.ends_mid_line:
        yield "it looks unfinished, since it lacks the final line break that the accepted export has"

    # A table that lists its newest rows first loses its last ones every day, but then also has another first row.
    rows = len(export.id_digests)
    first_row, *last_rows = export.index.find(accepted.outer_ids.array).tolist()
    if rows < accepted.rows and first_row == 0 and max(last_rows) < 0:
        yield "it looks unfinished, since it stops before the last rows of the accepted export"

    allowance = math.sqrt(accepted.rows)
    if not accepted.rows * (1 - _MAX_LOSS) - allowance <= rows <= accepted.rows * (1 + _MAX_GROWTH) + allowance:
        yield f"it has {rows:,} rows instead of {accepted.rows:,}"


def _compare_columns(accepted: ExportProfile, export: Export) -> Iterator[str]:
    """Yield a clause for each column whose distribution has jumped."""
    for name, profile in accepted.columns.items():
        if name not in export.columns:
            yield f"the column '{name}' cannot be read"
            continue

        bins = _locate(export.columns[name], profile.edges, profile.categories)
        before = np.array(profile.rows)
        after = np.bincount(bins, minlength=len(before))
        if profile.is_date and export.columns[name].is_date:
            before = _merge_value_bins(before)
            after = _merge_value_bins(after)

        amounts = _select_amount_bins(before)
        has_new_amounts = profile.edges and _has_jumped(before[amounts], after[amounts], _MAX_INDEX_OF_AMOUNTS)
        if has_new_amounts or _has_jumped(before, after, _MAX_INDEX):
            change = "is empty" if after[_MISSING_BIN] == len(bins) else "has another distribution"
            yield f"the column '{name}' {change}"


def _merge_value_bins(rows: Array) -> Array:
    """Return a column's rows per bin, with all its numbers in one bin."""
    return np.append(rows[:_ZERO_BIN], rows[_ZERO_BIN:].sum())


def _select_amount_bins(rows: Array) -> Array:
    """Return the bins of a column's amounts: its numbers except zero and a sentinel, such as -9, that fills most rows."""
    bins = np.arange(_FIRST_VALUE_BIN, len(rows))

    # In a column of only a few distinct numbers, a frequent one is an ordinary value and no code.
    is_dominant = (rows[bins] > rows[bins].sum() / 2) & (np.count_nonzero(rows[bins]) > len(_QUANTILES) / 2)
    amount_bins: Array = bins[~is_dominant]
    return amount_bins


def _has_jumped(before: Array, after: Array, max_index: float) -> bool:
    """Return whether the stability index of two samples' rows per bin exceeds a limit by more than its noise."""
    is_used = (before > 0) | (after > 0)
    if not before.sum() or not after.sum():
        return False

    before = before[is_used]
    after = after[is_used]
    index = compute_stability_index(before + _ADDED_SHARE * before.sum(), after + _ADDED_SHARE * after.sum())

    degrees = len(before) - 1
    max_chi_squared = degrees + _STANDARD_DEVIATIONS * math.sqrt(2 * degrees)
    return bool(index > max_index + max_chi_squared * (1 / before.sum() + 1 / after.sum()))


def _find_swaps(accepted: ExportProfile, export: Export) -> Iterator[str]:
    """Yield the pairs of columns whose swap explains most of their changes among the sampled persons, and more than chance."""
    rows = export.index.find(accepted.sampled_ids.array)
    persons = np.flatnonzero(rows >= 0)
    persons = persons[np.argsort(rows[persons])]  # a column selects only sorted rows
    sample = {name: export.columns[name].select(rows[persons]) for name in accepted.columns if name in export.columns}

    def fits(name: str, accepted_name: str) -> Array:
        """Return whether each person's value of a column is in the bin that she had in an accepted column."""
        profile = accepted.columns[accepted_name]
        earlier_bins = np.frombuffer(profile.sampled_bins, np.uint8)[persons]
        is_same: Array = _locate(sample[name], profile.edges, profile.categories) == earlier_bins
        return is_same

    # Leaving out the columns that hardly change spares a wide table most of its pairs.
    has_moved = {name: ~fits(name, name) for name in sample}
    candidates = [name for name, mask in has_moved.items() if mask.sum() >= _MIN_MOVED_PERSONS]

    for first, second in combinations(candidates, 2):
        has_changed = has_moved[first] | has_moved[second]
        explained = int((has_changed & fits(first, second) & fits(second, first)).sum())
        changed = int(has_changed.sum())

        by_chance = changed * _CHANCE_OF_SWAP
        deviation = math.sqrt(by_chance * (1 - _CHANCE_OF_SWAP))
        if explained > max(changed / 2, by_chance + _STANDARD_DEVIATIONS * deviation):
            yield f"the columns '{first}' and '{second}' look swapped"


def _choose_edges(column: Column) -> list[float]:
    """Return edges at the deciles of a column's amounts, around its most frequent one, and far outside their range."""
    numbers = _get_numbers(column)
    distinct, counts = np.unique(numbers[np.isfinite(numbers) & (numbers != 0)], return_counts=True)
    if not len(distinct):
        return []

    # A code such as -9 may fill most rows, and would then be every decile.
    mode = int(counts.argmax())
    counts[mode] = 1
    deciles = np.searchsorted(np.cumsum(counts), _QUANTILES * counts.sum())
    positions = np.array([*deciles, mode - 1, mode])
    positions = positions[(positions >= 0) & (positions < len(distinct) - 1)]

    # An edge lies between two values, so that a small rise of a frequent value moves no row across it.
    inner_edges = distinct[positions] / 2 + distinct[positions + 1] / 2
    outer_edges = [min(distinct[0] / 2, distinct[0] * 2), max(distinct[-1] / 2, distinct[-1] * 2)]

    # Without an edge at zero, amounts that shrink would share the bin of a negative code.
    edges: list[float] = np.unique([*inner_edges, *outer_edges, 0.0]).tolist()
    return edges


def _choose_categories(column: Column) -> list[str]:
    """Return the most frequent categories of a column; none if it is numeric."""
    if column.numbers is not None:
        return []

    cells = DictionaryCells.encode(column.strings)
    counts = np.bincount(cells.codes[~column.absent], minlength=len(cells.distinct))
    most_frequent = np.argsort(-counts, kind="stable")[:_MAX_CATEGORIES]
    return [cells.distinct[code] for code in most_frequent.tolist() if counts[code]]


def _get_numbers(column: Column) -> Array:
    """Return the numbers of a column; none if it holds categories."""
    return np.zeros(0) if column.numbers is None else np.asarray(column.numbers, np.float64)


def _locate(column: Column, edges: Sequence[float], categories: Sequence[str]) -> Array:
    """Return the bin of each row, as uint8."""
    if column.numbers is None:
        cells = DictionaryCells.encode(column.strings)
        listed = {category: _FIRST_VALUE_BIN + position for position, category in enumerate(categories)}
        bins = np.array([listed.get(text, _UNLISTED_BIN) for text in cells.distinct], np.uint8)[cells.codes]
    elif categories:
        bins = np.full(len(column.absent), _UNLISTED_BIN, np.uint8)
    else:
        numbers = _get_numbers(column)
        bins = np.where(numbers == 0, _ZERO_BIN, _FIRST_VALUE_BIN + np.searchsorted(edges, numbers)).astype(np.uint8)

    bins[column.absent] = _MISSING_BIN
    return bins
