"""DDSketch: quantiles with a relative-error guarantee, in two rounds.

With relative accuracy a and gamma = (1 + a) / (1 - a), a value x falls into the bucket ceil(log_gamma(|x| / min_value)),
mirrored for negative values. Magnitudes below ``min_value`` share one zero bucket in the middle. Unlike in the paper,
the set of buckets is fixed, so that sketches add as vectors.

The first round sums the bucket counts. The second counts the rows on either side of each quantile, for small-cell
suppression. The public state starts empty, and gains:

    widened   present if the default range was too narrow, so that the first round is repeated with a wider one
    found     the bucket of each quantile, shape (columns, levels); its presence marks the second round
    binds     for each column, whether a quantile was clipped to the range
    empty     for each column, whether it has no values
    lowest, highest, dominated   under DP noise, the buckets at which each interval ends, and the quantiles to withhold

Reference: Masson, Rim and Lee, "DDSketch: A Fast and Fully-Mergeable Quantile Sketch with Relative-Error Guarantees",
Proceedings of the VLDB Endowment 12(12), 2019.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar, Final, final

import numpy as np

from hansa.analytics.descriptive.noisy_quantiles import compute_rank_errors, locate_quantiles, tabulate_quantiles
from hansa.analytics.disclosure.declarations import QuantileSpacing, read_variables
from hansa.analytics.noise import Noise
from hansa.analytics.options import Groupable, Weightable
from hansa.analytics.query import (
    NOISY,
    Answer,
    Reveals,
    State,
    Sums,
    declare_table,
    flag_dates,
    format_date,
    if_weighted,
    require_columns,
    require_rows,
    select_weighted_rows,
)
from hansa.analytics.row_selection import RowSelection, select_available_cases
from hansa.analytics.table import Table
from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.disclosure import Support
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.query_facts.record import QueryFacts, drop_unset
from hansa.core.tensor import Array
from hansa.errors import ConfigError

THREAT_MODEL: Final = ThreatModel(
    "The server sees every bucket's count, even a count of one. ``record_level_dp`` protects each row."
)
_MIN_SIGNAL: Final = 5.0
"""Under DP noise, the factor by which the rows on each side of a quantile must exceed the error of its rank. It is large
because the buckets span many orders of magnitude, so that a quantile which is located by noise can be absurd."""


@final
@dataclass(frozen=True)
class QuantileSketch(Groupable, Weightable):
    """Approximate quantiles by DDSketch, each within the relative error ``relative_accuracy``.

    It takes two rounds, whereas the exact :class:`~hansa.analytics.Quantiles` takes 17. A quantile with too few
    rows on either side is suppressed. Under ``record_level_dp`` the other query is more accurate if it has a range, because
    here the noise of all buckets below a quantile accumulates.

    Args:
        columns: the column names.
        q: the quantile levels, each in (0, 1].
        relative_accuracy: the relative error, in (0, 1).
        min_value, max_value: the range of magnitudes. A smaller value counts as 0, and a larger one is clipped. If the
            default range would bind, one more round widens it; another range that binds is reported.
    """

    columns: tuple[str, ...]
    q: tuple[float, ...] = (0.25, 0.5, 0.75)
    relative_accuracy: float = 0.01
    min_value: float = 1e-6
    max_value: float = 1e9

    reveals: ClassVar[Reveals] = "no sums"
    cells: ClassVar[frozenset[str]] = frozenset({"below", "above"})
    can_omit_columns: ClassVar[bool] = True
    searches: ClassVar[bool] = True
    supports_weights: ClassVar[bool] = True
    dynamic_range: ClassVar[int] = 64

    def __post_init__(self) -> None:
        coerce_fields(self)
        require_columns(self, self.columns)
        validation.in_unit("QuantileSketch.relative_accuracy", self.relative_accuracy, zero=False, one=False)
        if not self.q or not all(0 < share <= 1 for share in self.q):
            raise ConfigError(f"QuantileSketch: q must be above 0 and at most 1, not {self.q}")
        if not 0 < self.min_value < self.max_value < math.inf:
            raise ConfigError("QuantileSketch: min_value and max_value must be finite, with 0 < min_value < max_value")

    def facts(self) -> QueryFacts:
        return replace(
            super().facts(), analysed_columns=drop_unset(*self.columns, self.by), listed_columns=self.columns
        )

    @property
    def rounds(self) -> int:
        """The maximum number of rounds: two, and one more if the range is widened."""
        return 3

    @property
    def noisy_rounds(self) -> int:
        return 2

    def reach(self, state: State) -> float:
        """Return the L2 sensitivity of a round's sums to one row."""
        if "found" not in state:
            return math.sqrt(len(self.columns))
        # Two counts per bucket index in the state. A malicious server may send more indices than there are levels.
        return math.sqrt(2 * state["found"].size)

    def first(self) -> State:
        """Return the initial public state."""
        return {}

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        if "found" in state:
            return dict.fromkeys(("below", "above"), state["found"].shape)
        return {"count": (len(self.columns), self._get_sketch(state)._n_buckets)}

    def optional_shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        per_column = (len(self.columns),)
        if "found" in state:
            return {"dates": per_column}
        return {"weighted": per_column, "tiny": per_column}

    def select_rows(self, state: State) -> RowSelection:
        return select_available_cases(self.columns)

    def supports(self, state: State) -> Sequence[Support[Table]]:
        def find_buckets(table: Table) -> Array:
            values = read_variables(table, self.columns)
            buckets = self._get_sketch(state)._to_buckets(np.nan_to_num(values))
            return np.where(np.isnan(values), np.nan, buckets)

        if "found" not in state:
            return [declare_table()]
        return [declare_table(), *QuantileSpacing(self.q, state["found"]).declare(find_buckets)]

    def sums(self, table: Table, state: State) -> Sums:
        """Return this party's bucket counts or, in the second round, its rows on both sides of each quantile."""
        sketch = self._get_sketch(state)
        rows, weights = select_weighted_rows(table, self.columns)

        # Both have one entry per column: the mask of its non-missing values, and their buckets.
        present = ~np.isnan(rows).T
        buckets = [sketch._to_buckets(values[mask]) for values, mask in zip(rows.T, present, strict=True)]

        if "found" in state:
            return {**_count_sides(buckets, state["found"]), **flag_dates(table, self.columns)}

        counts = [
            np.bincount(indices, weights=weights[mask], minlength=sketch._n_buckets)
            for indices, mask in zip(buckets, present, strict=True)
        ]
        sums = {"count": np.stack(counts)}
        if not table.noisy:
            # The nonzero values in the zero bucket tell the server whether min_value is too large.
            sums["tiny"] = ((rows != 0) & (np.abs(rows) < sketch.min_value)).sum(axis=0)

        # With weights the buckets hold sums of weights, so "weighted" gives each column's number of rows.
        return sums | if_weighted(table, present.sum(axis=1), "weighted")

    def next(self, state: State, total: Sums) -> State | Answer:
        """Return the next round's public state, or the answer, from the aggregated sums."""
        sketch = self._get_sketch(state)
        if "found" in state:
            return sketch._build_answer(state, total)

        noise = Noise.of(total)
        if noise is not None:
            return self._locate_in_noise(noise, total["count"])

        counts = total["count"] if "weighted" in total else np.rint(total["count"])
        weight = counts.sum(axis=1)
        require_rows(total.get("weighted", weight).max())

        found = self._find_quantile_buckets(counts, weight)
        has_tiny = total.get("tiny", np.zeros(len(weight))) > 0.5
        binds = sketch._is_out_of_range(found, has_tiny).any(axis=1) & (weight > 0)

        is_default = (self.min_value, self.max_value) == (QuantileSketch.min_value, QuantileSketch.max_value)
        is_first_round = not state
        may_widen = is_default and is_first_round and NOISY not in total
        if may_widen and binds.any():
            return {"widened": np.array(True)}
        return {**state, "found": found, "binds": binds, "empty": weight <= 0}

    def _locate_in_noise(self, noise: Noise, counts: Array) -> State:
        """Return the state of the second round, from bucket counts with DP noise."""
        errors = compute_rank_errors(noise, self.q, self._n_buckets)
        bins = locate_quantiles(counts, self.q, errors, _MIN_SIGNAL)

        no_columns = np.zeros(len(self.columns), bool)
        is_clipped = self._is_out_of_range(bins.estimate, has_tiny=no_columns) & ~bins.is_dominated
        return {
            "found": bins.estimate,
            "binds": np.asarray(is_clipped.any(axis=1)),
            "empty": no_columns,
            "lowest": bins.lowest,
            "highest": bins.highest,
            "dominated": bins.is_dominated,
        }

    def _find_quantile_buckets(self, counts: Array, weight: Array) -> Array:
        """Return the first bucket at which the cumulative count reaches each quantile's rank, shape (columns, levels)."""
        ranks = weight[:, None] * self.q * (1 - 1e-12)  # The factor absorbs a rounding error in the product.
        cumulative = counts.cumsum(axis=1)
        found: Array = (cumulative[:, None] >= ranks[..., None]).argmax(axis=2)
        return found

    def _is_out_of_range(self, found: Array, has_tiny: Array) -> Array:
        """Return whether each quantile is in an outermost bucket, or in a zero bucket that holds nonzero values."""
        distance_from_zero = np.abs(found - self._buckets_per_side)
        too_large = distance_from_zero == self._buckets_per_side
        too_small = (distance_from_zero == 0) & has_tiny[:, None]
        is_out_of_range: Array = too_large | too_small
        return is_out_of_range

    def _get_sketch(self, state: State) -> QuantileSketch:
        """Return the settings of the current round, whose range may have been widened."""
        return replace(self, min_value=1e-30, max_value=1e30) if "widened" in state else self

    def _build_answer(self, state: State, total: Sums) -> Answer:
        """Return the answer, without the quantiles whose counts on either side were suppressed."""
        hidden = np.isnan(total["below"] + total["above"]) | state["empty"][:, None]
        spacing = QuantileSpacing(self.q, state["found"])
        spacing_remarks = spacing.describe(total, is_visible=~hidden)
        hidden = hidden | spacing.find_suppressed(total)

        quantiles = np.where(hidden, np.nan, self._from_buckets(state["found"]))
        columns = {f"{level:g}": values for level, values in zip(self.q, quantiles.T.tolist(), strict=True)}

        dates = total.get("dates", np.zeros(len(self.columns)))
        texts = {}
        for level, values in columns.items():
            texts[level] = [
                format_date(np.rint(days)) if is_date else "" for days, is_date in zip(values, dates, strict=True)
            ]

        remarks = [
            f"The quantiles are approximate, within a relative error of {self.relative_accuracy:g}; Quantiles is exact.",
            *spacing_remarks,
        ]
        for name, binds in zip(self.columns, state["binds"], strict=True):
            if binds:
                remarks.append(
                    f"A quantile of '{name}' is clipped to the range from {self.min_value:g} to {self.max_value:g}; "
                    "lower min_value or raise max_value."
                )
        if dates.any():
            remarks.append("The error of a date is relative to its distance from 1970.")

        answer = Answer.of(list(self.columns), columns, remarks=remarks, texts=texts)
        if "dominated" not in state:
            return answer

        # The representatives of the neighbouring buckets enclose every value of the interval's own.
        low = self._from_buckets(state["lowest"] - 1)
        high = self._from_buckets(state["highest"] + 1)
        return tabulate_quantiles(answer, quantiles, low, high, state["dominated"])

    @property
    def _gamma(self) -> float:
        """The ratio gamma of a bucket's bounds."""
        return (1 + self.relative_accuracy) / (1 - self.relative_accuracy)

    @property
    def _buckets_per_side(self) -> int:
        """The number of buckets on each side of the zero bucket, and so also the index of that bucket."""
        return math.ceil(math.log(self.max_value / self.min_value) / math.log(self._gamma)) + 1

    @property
    def _n_buckets(self) -> int:
        """The number of buckets: negative, zero and positive."""
        return 2 * self._buckets_per_side + 1

    def _to_buckets(self, values: Array) -> Array:
        """Return each value's bucket index, ordered from the most negative to the most positive."""
        magnitudes = np.abs(values) / self.min_value
        with np.errstate(divide="ignore"):
            exponents = np.ceil(np.log(magnitudes) / math.log(self._gamma)).clip(0, self._buckets_per_side - 1)

        # The exponent 0 is the bucket next to the zero bucket.
        offsets = np.where(magnitudes < 1, 0, np.sign(values) * (exponents + 1))
        return (self._buckets_per_side + offsets).astype(np.int64)

    def _from_buckets(self, buckets: Array) -> Array:
        """Return each bucket's representative, the value that minimizes the worst-case relative error."""
        offsets = buckets - self._buckets_per_side
        middle = self.min_value * self._gamma ** (np.abs(offsets) - 1.0) * 2 / (1 + self._gamma)
        return np.sign(offsets) * middle


def _count_sides(buckets: Sequence[Array], found: Array) -> Sums:
    """Count each column's values up to and from each quantile's bucket; that bucket counts on both sides."""
    below = []
    above = []
    for indices, quantile_buckets in zip(buckets, found, strict=True):
        below.append((indices[:, None] <= quantile_buckets).sum(axis=0))
        above.append((indices[:, None] >= quantile_buckets).sum(axis=0))
    return {"below": np.array(below), "above": np.array(above)}
