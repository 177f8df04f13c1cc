"""Linear counting: an estimate of the number of distinct values (cardinality) across all parties.

Each party hashes its values into a bitmap of m cells, and the bitmaps are summed. With z empty cells and the load
t = ln(m / z), the estimate is m t, with the standard error sqrt(m (e^t - t - 1)).

Reference: Whang, Vander-Zanden and Taylor, "A Linear-Time Probabilistic Counting Algorithm for Database Applications",
ACM Transactions on Database Systems 15(2), 1990.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar, Final, final

import numpy as np

from hansa.analytics.noise import DOMINATED, Noise
from hansa.analytics.options import Groupable, Weightable
from hansa.analytics.query import Answer, Reveals, State, Sums, get_weights, require_columns
from hansa.analytics.row_selection import RowSelection, find_values, require_all_columns
from hansa.analytics.table import Table
from hansa.analytics.value_keys import encode_values
from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.disclosure import Subset, Support
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.query_facts.record import QueryFacts, drop_unset
from hansa.core.rng import mix_bits
from hansa.core.tensor import Array
from hansa.errors import RunError

THREAT_MODEL: Final = ThreatModel(
    "The server sees how many parties set each cell. As with a Bloom filter, it can test whether a guessed value is"
    " definitely absent or possibly present."
)


@final
@dataclass(frozen=True)
class DistinctValues(Groupable, Weightable):
    """The number of distinct values, or value combinations, in the complete rows, with its standard error (linear counting).

    A value hashes to the same cell at every party, so it counts once however many parties hold it.

    Args:
        columns: the column names.
        size: the number of cells. At the default, the standard error is below 1% for up to twice as many distinct
            values.
        seed: the hash seed.
    """

    columns: tuple[str, ...]
    size: int = 1 << 14
    seed: int = 0

    reveals: ClassVar[Reveals] = "no sums"
    searches: ClassVar[bool] = True
    supports_weights: ClassVar[bool] = True  # only a weight of 0 matters

    def __post_init__(self) -> None:
        coerce_fields(self)
        require_columns(self, self.columns)
        validation.count("DistinctValues.size", self.size, least=16)

    def facts(self) -> QueryFacts:
        return replace(
            super().facts(), analysed_columns=drop_unset(*self.columns, self.by), listed_columns=self.columns
        )

    def first(self) -> State:
        """Return the initial public state."""
        return {}

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        return {"marked": (self.size,)}

    def select_rows(self, state: State) -> RowSelection:
        return RowSelection([require_all_columns(self.columns, find_values)])

    def list_hashed_columns(self) -> Sequence[str]:
        return self.columns

    def supports(self, state: State) -> Sequence[Support[Table]]:
        return [Subset("rows", self._find_complete_rows, guards_inference=True)]

    def _find_complete_rows(self, table: Table) -> Array:
        has_values = [table.read_column(name).valid for name in self.columns]
        is_complete: Array = np.all(has_values, axis=0) & (get_weights(table) > 0)
        return is_complete

    def sums(self, table: Table, state: State) -> Sums:
        hashes = np.full(len(table), self.seed % 2**64, np.uint64)
        for column in map(table.read_keys, self.columns):
            kinds, keys = encode_values(column)
            hashes = mix_bits(mix_bits(hashes ^ kinds.astype(np.uint64)) ^ keys)

        bitmap = np.zeros(self.size)
        bitmap[hashes[self._find_complete_rows(table)] % np.uint64(self.size)] = 1
        return {"marked": bitmap}

    def next(self, state: State, total: Sums) -> Answer:
        """Return the next round's public state, or the answer, from the aggregated sums."""
        size = self.size
        label = ", ".join(self.columns)

        # A bit counts as set above 0.5. Noise that flips no bit leaves the estimate and its standard error as they are.
        noise = Noise.of(total)
        if noise is not None and noise.compute_threshold(size, false_positive_rate=0.05) > 0.5:
            return Answer.of([label], {"distinct": [math.nan], "standard_error": [math.nan]}, remarks=[DOMINATED])

        empty = int((total["marked"] < 0.5).sum())
        if not empty:
            raise RunError("the sketch of distinct values is full", remedy="raise size")

        load = math.log(size / empty)
        error = math.sqrt(size * (math.exp(load) - load - 1))
        columns = {"distinct": [size * load], "standard_error": [error]}

        return Answer.of([label], columns, remarks=["The number is an estimate; raise size for a better one."])
