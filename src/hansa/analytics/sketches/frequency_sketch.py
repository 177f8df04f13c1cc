"""Heavy hitters in two rounds, from a hierarchy of Count Sketches.

A Count Sketch estimates a key's count as the median over its rows of sign(key) * row[bucket(key)]. In the paper, the
party that fills the sketch also sees the keys; here the server must discover them. So the first round sums one sketch
per prefix length, from one byte to eight, and the server extends frequent prefixes byte by byte. The second round counts
the resulting candidates exactly, and a third spells those that are strings.

A column's value is identified by its *kind* and a 64-bit *key* (:mod:`hansa.analytics.value_keys`). The public state shows
the round: it is empty in the first, has the candidates' ``kinds`` and ``keys`` in the second, and ``counts`` in the third.

:func:`~hansa.aggregation.compression.count_sketch` samples a bucket for each coordinate of a short vector. Here there
are 2^64 possible keys, so buckets come from a hash function.

Reference: Charikar, Chen and Farach-Colton, "Finding Frequent Items in Data Streams", ICALP 2002.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar, Final, final

import numpy as np

from hansa.analytics.options import Groupable, Weightable
from hansa.analytics.query import Answer, State, Sums, declare_table, get_weighted
from hansa.analytics.row_selection import RowSelection
from hansa.analytics.sketches.heavy_hitters import (
    KeyedRows,
    count_indices,
    declare_candidates,
    is_noise_above,
    is_spelling_round,
    list_heavy_hitters,
    list_spelling_shapes,
    rank_heavy_hitters,
    reaches,
    require_spellable,
    select_searched_rows,
    spell_strings,
    withhold_heavy_hitters,
)
from hansa.analytics.table import Table
from hansa.analytics.value_keys import KINDS
from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.disclosure import Support
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.query_facts.record import QueryFacts, drop_unset
from hansa.core.rng import Key, mix_bits
from hansa.core.tensor import Array
from hansa.errors import RunError

THREAT_MODEL: Final = ThreatModel(
    "From the sketch, the server can estimate the count of any value that it guesses. Every party receives the second"
    " round's candidates, some of which may occur in a single row. The server learns the text of the frequent strings."
    " ``record_level_dp`` protects each row."
)

_BYTES: Final = 8
"""Bytes in a key."""
_ROWS: Final = 5
"""Rows in each Count Sketch, each with a hash function of its own."""
_CANDIDATES_PER_VALUE: Final = 4
"""Candidates that the second round counts per value that the answer may hold."""
_MAX_PREFIXES: Final = 1024
"""The maximum number of prefixes kept per length. It is large because a frequent prefix may cover only rare values."""


@final
@dataclass(frozen=True)
class FrequencySketch(Groupable, Weightable):
    """Heavy hitters by Count Sketch: the values that occur in at least ``min_count`` rows, most frequent first, in two rounds.

    :class:`~hansa.analytics.HeavyHitters` finds all of them in about eight rounds. This query may miss a value whose count
    is below a few times the sketch's error, sqrt(sum of squared counts / ``width``), where values that share their
    leading bytes count as one. The reported counts are exact. Under ``record_level_dp``, the other query is more accurate.

    Args:
        column: the column's name.
        min_count: the minimum count.
        max_values: the maximum number of values in the answer.
        width: buckets per sketch row. A party sends 40 times as many numbers.
        seed: the public hash seed.
    """

    column: str
    min_count: int
    max_values: int = 100
    width: int = 2048
    seed: int = 0

    cells: ClassVar[frozenset[str]] = frozenset({"count"})
    searches: ClassVar[bool] = True
    supports_weights: ClassVar[bool] = True

    def __post_init__(self) -> None:
        coerce_fields(self)
        for setting in ("min_count", "max_values", "width"):
            validation.count(f"FrequencySketch.{setting}", getattr(self, setting))

    def facts(self) -> QueryFacts:
        return replace(super().facts(), analysed_columns=drop_unset(self.column, self.by))

    @property
    def rounds(self) -> int:
        return 3

    @property
    def noisy_rounds(self) -> int:
        return 2

    def reach(self, state: State) -> float:
        """Return the L2 sensitivity of a round's sums to one row."""
        return 1.0 if state else math.sqrt(_BYTES * _ROWS)

    def first(self) -> State:
        """Return the initial public state."""
        return {}

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        if is_spelling_round(state):
            return list_spelling_shapes(state)
        if state:
            return {"count": state["keys"].shape}
        return {"sketch": (_BYTES, _ROWS, self.width)}

    def optional_shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        counts_candidates = bool(state) and not is_spelling_round(state)
        return {"weight": state["keys"].shape} if counts_candidates else {}

    def check(self, table: Table) -> None:
        require_spellable(table, self.column)
        table.read_column(self.column)

    def select_rows(self, state: State) -> RowSelection:
        return select_searched_rows(self.column)

    def list_hashed_columns(self) -> Sequence[str]:
        return (self.column,)

    def supports(self, state: State) -> Sequence[Support[Table]]:
        return declare_candidates(self.column, state) if state else [declare_table()]

    def sums(self, table: Table, state: State) -> Sums:
        if is_spelling_round(state):
            return spell_strings(table, self.column, state)

        rows = KeyedRows.read(table, self.column)
        if state:
            candidates = rows.find(state["kinds"], state["keys"])
            return count_indices(table, candidates, rows.weights, size=len(state["keys"]))

        return {"sketch": self._fill_sketch(rows)}

    def _fill_sketch(self, rows: KeyedRows) -> Array:
        """Return this party's Count Sketch for each prefix length, shape (_BYTES, _ROWS, width)."""
        sketch = np.zeros((_BYTES, _ROWS, self.width))
        for level, row in np.ndindex(_BYTES, _ROWS):
            prefixes = rows.keys >> np.uint64(8 * (_BYTES - 1 - level))  # the first level + 1 bytes
            buckets, signs = self._hash(rows.kinds, prefixes, level, row)
            sketch[level, row] = np.bincount(buckets, weights=signs * rows.weights, minlength=self.width)

        return sketch

    def next(self, state: State, total: Sums) -> State | Answer:
        """Return the next round's public state, or the answer, from the aggregated sums."""
        if not state:
            return self._find_candidates(total["sketch"])

        if is_spelling_round(state):
            result: State | Answer = list_heavy_hitters(state, total)
        else:
            frequent = reaches(total, self.min_count)
            if not frequent.any() and is_noise_above(total, self.min_count):
                return withhold_heavy_hitters(total)

            self._require_candidates(frequent)
            kinds = state["kinds"][frequent]
            keys = state["keys"][frequent]
            counts = get_weighted(total)[frequent]
            result = rank_heavy_hitters(kinds, keys, counts, total, self.max_values)

        if isinstance(result, Answer):
            return result.with_remarks("The sketch may have missed values; HeavyHitters finds all.")
        return result

    def _find_candidates(self, sketch: Array) -> State:
        """Return the keys that may be frequent, found by extending the likely prefixes one byte at a time."""
        kinds = np.array(KINDS)
        prefixes = np.zeros(len(KINDS), np.uint64)
        for level, counters in enumerate(sketch):
            kinds = np.repeat(kinds, 256)
            extended = ((prefixes[:, None] << np.uint64(8)) | np.arange(256, dtype=np.uint64)).ravel()
            counts = self._estimate_counts(counters, kinds, extended, level)

            # Standard error of one row's estimate. The exact counts of the next round remove false positives.
            error = math.sqrt((counters**2).sum() / _ROWS / self.width)
            likely = counts > self.min_count - 0.5 - error
            self._require_candidates(likely)

            limit = _MAX_PREFIXES if level < _BYTES - 1 else _CANDIDATES_PER_VALUE * self.max_values
            by_count = np.argsort(np.where(likely, -counts, np.inf), kind="stable")
            kept = np.sort(by_count[: min(limit, likely.sum())])
            kinds = kinds[kept]
            prefixes = extended[kept]

        return {"kinds": kinds, "keys": prefixes}

    def _estimate_counts(self, counters: Array, kinds: Array, prefixes: Array, level: int) -> Array:
        """Return each prefix's estimated count: the median over the rows of one level's sketch."""
        estimates = []
        for row in range(_ROWS):
            buckets, signs = self._hash(kinds, prefixes, level, row)
            estimates.append(counters[row][buckets] * signs)
        medians: Array = np.median(estimates, axis=0)
        return medians

    def _require_candidates(self, candidates: Array) -> None:
        """Check that at least one candidate remains.

        Raises:
            RunError: none does.
        """
        if not candidates.any():
            raise RunError(
                f"the sketch shows no value of '{self.column}' that is in {self.min_count} rows",
                remedy="lower min_count, or raise width",
            )

    def _hash(self, kinds: Array, keys: Array, level: int, row: int) -> tuple[Array, Array]:
        """Return each key's bucket and sign in one sketch row, by pairwise independent multiply-shift hashing."""
        key = Key.root(self.seed).child("frequency sketch", level, row)
        # The raw words of a bit generator are the same in every version of NumPy; those of its distributions are not.
        factor, term, sign_factor, sign_term = key.generator().bit_generator.random_raw(4)

        mixed = mix_bits(mix_bits(keys ^ term) ^ kinds.astype(np.uint64))
        short_keys = mixed >> np.uint64(32)  # multiply-shift takes 32 bits
        hashes = (short_keys * factor + term) >> np.uint64(32)
        buckets = (hashes * np.uint64(self.width)) >> np.uint64(32)  # scaled from [0, 2^32) to [0, width)
        sign_bits = (short_keys * sign_factor + sign_term) >> np.uint64(63)

        return buckets.astype(np.int64), np.where(sign_bits, 1.0, -1.0)
