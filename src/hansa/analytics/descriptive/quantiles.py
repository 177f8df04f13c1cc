"""Exact quantiles by 16-ary search over the bits of a value.

A value's *sort key* is a 64-bit integer that orders float64 values as they order. Each round counts the rows up to 15
thresholds, and so fixes one of the 16 hexadecimal digits of the quantile's key. An integer above 2^53 may differ from
its nearest float64, and 3 more digits then find that difference, its *remainder*. A last round counts the rows on
either side of the result, for suppression.

All searches run in the same rounds. Each column has one per level q; with ``"linear"`` these find the lower
neighbours, and as many again follow for the upper ones. The public state holds:

    key, remainder   the digits found so far, followed by zeros; shape (columns, searches)
    digits           the number of those digits
    ended            whether the search is over, so that the next round is the last

Under DP noise, a query with a range runs as :class:`~hansa.analytics.descriptive.noisy_quantiles.RangeQuantiles`. Without one it must
search, and one wrong digit of the exponent cannot be undone. Its state then also holds:

    lowest, highest  the nearest thresholds whose counts were clearly below and clearly above the quantile's rank
    dominated        whether the noise was large enough in some round to send the search far from the data
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import ClassVar, Final, Literal, final

import numpy as np

from hansa.analytics.descriptive.noisy_quantiles import RangeQuantiles, tabulate_quantiles
from hansa.analytics.disclosure.declarations import QuantileSpacing, declare_values, read_variables
from hansa.analytics.noise import Noise
from hansa.analytics.options import Groupable, Weightable
from hansa.analytics.query import (
    NOISY,
    Answer,
    Query,
    Reveals,
    State,
    Sums,
    declare_table,
    flag_dates,
    format_date,
    get_weighted,
    get_weights,
    if_weighted,
    require_columns,
    require_finite,
    require_ranges,
    require_rows,
)
from hansa.analytics.ranks.order_statistics import compute_linear_ranks
from hansa.analytics.row_selection import RowSelection, select_available_cases
from hansa.analytics.table import Table
from hansa.analytics.value_keys import from_sort_keys, to_sort_keys
from hansa.config.settings import coerce_fields
from hansa.core.disclosure import Support
from hansa.core.privacy.threat_model import THE_SERVER, Harm, Leak, ThreatModel
from hansa.core.query_facts.record import QueryFacts, drop_unset
from hansa.core.tensor import Array
from hansa.errors import ConfigError

THREAT_MODEL: Final = ThreatModel(
    "The search's counts converge on the value of one row. Secure aggregation hides which party holds it; with"
    " ``mean()`` the local counts reveal that too. ``record_level_dp`` protects each row.",
    reveals=(
        Leak(
            f"{THE_SERVER} can read individual people's values at and near each quantile",
            Harm.RECORDS,
            when=lambda run: run.is_exact,
        ),
    ),
)
_KEY_DIGITS: Final = 16
_REMAINDER_DIGITS: Final = 3
_ALL_DIGITS: Final = _KEY_DIGITS + _REMAINDER_DIGITS
_DIGIT_BITS: Final = 4
_NOISY_DIGITS: Final = 13
"""The digits found under DP noise, where every round costs privacy. They give 12 significant decimal digits."""
_NO_REMAINDER: Final = 2048
"""The code of a remainder of 0, and so the offset of all codes. An int64 is within 512 of its nearest float64."""
_THRESHOLDS: Final = 15
"""The number of thresholds that separate the 16 values of a digit."""
_MIN_SIGNAL: Final = 6.5
"""Under DP noise, the factor by which the rows on each side of a quantile must exceed the error of its rank."""


@final
@dataclass(frozen=True)
class Quantiles(Groupable, Weightable):
    """The exact quantiles of the pooled columns.

    By default the q-quantile is the smallest value that at least the fraction q of the rows, or of their weight, do not
    exceed, so it is the value of some row. A quantile with too few rows on either side is suppressed. Nodes also suppress one
    that is fewer than ``min_rows`` rows above the last.

    Args:
        columns: the column names.
        q: the quantile levels q, each in (0, 1].
        method: as in ``numpy.quantile``. ``"linear"`` interpolates between two rows, as pandas and R do by default.
        low, high: each column's public range, for use under DP noise; empty for none. It makes noisy quantiles several times
            more accurate, to at best a thousandth of the range. Without noise the quantiles are exact, and need no range.
    """

    columns: tuple[str, ...]
    q: tuple[float, ...] = (0.25, 0.5, 0.75)
    method: Literal["inverted_cdf", "linear"] = field(default="inverted_cdf", kw_only=True)
    low: tuple[float, ...] = field(default=(), kw_only=True)
    high: tuple[float, ...] = field(default=(), kw_only=True)

    reveals: ClassVar[Reveals] = "no sums"
    cells: ClassVar[frozenset[str]] = frozenset({"rows", "below", "above"})
    can_omit_columns: ClassVar[bool] = True
    searches: ClassVar[bool] = True
    supports_weights: ClassVar[bool] = True
    dynamic_range: ClassVar[int] = 64

    def __post_init__(self) -> None:
        coerce_fields(self)
        require_columns(self, self.columns)
        if not self.q or not all(0 < share <= 1 for share in self.q):
            raise ConfigError(f"Quantiles: q must be above 0 and at most 1, not {self.q}")
        if self.method not in ("inverted_cdf", "linear"):
            raise ConfigError(f"Quantiles: method must be 'inverted_cdf' or 'linear', not {self.method!r}")

        require_finite(self, "low", "high")
        if self.low or self.high:
            require_ranges(self, self.columns, self.low, self.high)

    def facts(self) -> QueryFacts:
        return replace(
            super().facts(), analysed_columns=drop_unset(*self.columns, self.by), listed_columns=self.columns
        )

    @property
    def rounds(self) -> int:
        return _ALL_DIGITS + 1

    @property
    def noisy_rounds(self) -> int:
        return 1 if self.low else _NOISY_DIGITS + 1

    def adapt_to_noise(self) -> Query:
        return RangeQuantiles(self.columns, self.q, self.low, self.high) if self.low else self

    def reach(self, state: State) -> float:
        """Return the L2 sensitivity of a round's sums to one row."""
        # Per column, a row adds to the row count and, for each search, to every threshold's count or to both sides.
        counts_per_search = 2 if state["ended"] else _THRESHOLDS
        return math.sqrt(len(self.columns) + state["key"].size * counts_per_search)

    def first(self) -> State:
        """Return the initial public state."""
        searches_per_level = 2 if self.method == "linear" else 1  # interpolation needs the rows on both sides
        shape = (len(self.columns), len(self.q) * searches_per_level)
        return {
            "key": np.zeros(shape, np.uint64),
            "remainder": np.zeros(shape, np.int64),
            "digits": np.array(0),
            "ended": np.array(False),
        }

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        searches = state["key"].shape
        per_column = searches[:1]
        if state["ended"]:
            return {"rows": per_column, "below": searches, "above": searches}
        return {"rows": per_column, "up to": (*searches, _THRESHOLDS)}

    def optional_shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        return dict.fromkeys(("weight", "dates"), (len(self.columns),))

    def select_rows(self, state: State) -> RowSelection:
        return select_available_cases(self.columns)

    def supports(self, state: State) -> Sequence[Support[Table]]:
        supports = [declare_table(), declare_values("rows", self.columns, covers=("up to",))]
        if state["ended"]:
            supports += self._get_spacing(state).declare(partial(read_variables, names=self.columns))
        return supports

    def _get_spacing(self, state: State) -> QuantileSpacing:
        """Return the quantiles that the searches found. Of two neighbours, the lower one stands for their quantile."""
        return QuantileSpacing(self.q, from_sort_keys(state["key"][:, : len(self.q)]))

    def sums(self, table: Table, state: State) -> Sums:
        """Return this party's weight up to each threshold or, in the last round, its rows on both sides of each result."""
        keys, remainders = _list_thresholds(state)

        counts: defaultdict[str, list[Array | int]] = defaultdict(list)  # for each sum, one entry per column
        weights = []
        for name, key, remainder in zip(self.columns, keys, remainders, strict=True):
            column = _SortedColumn(table, name)
            rows = len(column.keys)
            counts["rows"].append(rows)
            weights.append(column.cumulative[-1])

            rows_up_to = column.count_up_to(key, remainder)
            if state["ended"]:
                counts["below"].append(rows_up_to)
                rows_strictly_below = column.count_up_to(key, remainder - 1)
                counts["above"].append(rows - rows_strictly_below)  # the result itself counts on both sides
            else:
                counts["up to"].append(column.cumulative[rows_up_to])

        sums = {name: np.array(by_column) for name, by_column in counts.items()}
        return sums | if_weighted(table, np.array(weights)) | flag_dates(table, self.columns)

    def next(self, state: State, total: Sums) -> State | Answer:
        """Return the next round's public state, or the answer, from the aggregated sums."""
        noise = Noise.of(total)
        if noise is None:
            require_rows(np.nan_to_num(total["rows"]).max())

        ranks, fractions = self._compute_ranks(total)
        if state["ended"]:
            return self._build_answer(state, total, fractions)

        # The next digit is the number of thresholds whose count falls short of the rank.
        counts = total["up to"] if "weight" in total else np.rint(total["up to"])
        digit = (counts < ranks[..., None] * (1 - 1e-12)).sum(axis=-1)
        next_state = _append_digit(state, digit, noisy=NOISY in total)
        if noise is None:
            return next_state
        return {**next_state, **self._narrow_intervals(state, total, ranks, noise)}

    def _narrow_intervals(self, state: State, total: Sums, ranks: Array, noise: Noise) -> State:
        """Return the entries of the state that track each search's interval, after one more round of noisy counts."""
        levels = np.resize(self.q, ranks.shape[1])
        scale = np.sqrt(1 + levels**2)  # the rank is q times a noisy count
        rows_on_smaller_side = total["rows"][:, None] * np.minimum(levels, 1 - levels)
        is_dominated = rows_on_smaller_side <= np.maximum(_MIN_SIGNAL * noise.std * scale, 0.5)

        # Any threshold of any round can end an interval wrongly, so they share the error rate.
        margins = scale * noise.compute_threshold(_NOISY_DIGITS * _THRESHOLDS, false_positive_rate=0.05) + 1
        excess = total["up to"] - ranks[..., None]
        keys, _ = _list_thresholds(state)
        thresholds = from_sort_keys(keys)
        is_finite = np.isfinite(thresholds)
        lowest = np.where(is_finite & (excess < -margins[:, None]), thresholds, -np.inf).max(axis=2)
        highest = np.where(is_finite & (excess > margins[:, None]), thresholds, np.inf).min(axis=2)

        return {
            "lowest": np.maximum(state.get("lowest", -np.inf), lowest),
            "highest": np.minimum(state.get("highest", np.inf), highest),
            "dominated": state.get("dominated", False) | is_dominated,
        }

    def _compute_ranks(self, total: Sums) -> tuple[Array, Array]:
        """Return what each search looks for, and how to interpolate between the results.

        Returns:
            The cumulative weight that each search must reach, shape (columns, searches), and each quantile's fraction
            of the way from its lower to its upper neighbour, shape (columns, levels); 0 unless the method is linear.
        """
        rows = np.rint(total["rows"])[:, None]
        weight = get_weighted(total, "rows")[:, None] if "weight" in total else rows
        levels = np.array(self.q)
        if self.method == "inverted_cdf":
            return weight * levels, np.zeros((len(rows), len(levels)))
        return compute_linear_ranks(weight, rows, levels)

    def _build_answer(self, state: State, total: Sums, fractions: Array) -> Answer:
        """Return the answer from the finished searches and the last round's counts."""
        is_suppressed = np.isnan(total["below"] + total["above"])
        is_empty = ~(total["rows"][:, None] > 0.5)  # also true for a suppressed count, which is NaN
        located = np.where(is_suppressed | is_empty, np.nan, from_sort_keys(state["key"]))

        # Without interpolation there is one search per level, so both slices are the same.
        lower = located[:, : len(self.q)]
        upper = located[:, -len(self.q) :]
        with np.errstate(invalid="ignore"):
            values = np.where(fractions > 0, lower + fractions * (upper - lower), lower)

        spacing = self._get_spacing(state)
        remarks = spacing.describe(total, is_visible=~np.isnan(values))
        values = np.where(spacing.find_suppressed(total), np.nan, values)

        names = [f"{share:g}" for share in self.q]
        columns = dict(zip(names, values.T.tolist(), strict=True))
        if "dominated" in state:
            return self._add_intervals(Answer.of(list(self.columns), columns), state, values)

        texts = self._format_texts(state, total, located, values, fractions)
        texts_by_name = dict(zip(names, texts.T.tolist(), strict=True))
        if self.low:
            remarks.append("The quantiles are exact; low and high apply only under DP noise.")
        return Answer.of(list(self.columns), columns, remarks=remarks, texts=texts_by_name)

    def _add_intervals(self, answer: Answer, state: State, values: Array) -> Answer:
        """Return the answer of a search in noisy counts, with the intervals that its state has tracked."""
        levels = len(self.q)
        low = state["lowest"][:, :levels]
        high = state["highest"][:, -levels:]
        is_dominated = state["dominated"][:, :levels] | state["dominated"][:, -levels:] | np.isinf(high - low)
        if is_dominated.any():
            answer = answer.with_remarks("Set the columns' ranges in low and high, which need far less noise.")

        # The search ends at a round number, which can lie just below the last threshold that it passed.
        return tabulate_quantiles(answer, values, np.minimum(low, values), np.maximum(high, values), is_dominated)

    def _format_texts(self, state: State, total: Sums, located: Array, values: Array, fractions: Array) -> Array:
        """Return the text of each quantile that is a date, or an integer that float64 cannot hold; empty for others.

        Args:
            state, total: the finished searches, and the last round's sums.
            located: the result of each search, shape (columns, searches).
            values, fractions: the quantiles, and where each lies between its neighbours; shape (columns, levels).
        """
        texts = np.full(values.shape, "", object)
        for column, level in np.ndindex(values.shape):
            value = values[column, level]
            if "dates" in total and total["dates"][column]:
                texts[column, level] = format_date(float(value))
            elif _is_large_integer(value):
                fraction = float(fractions[column, level])
                upper_level = level + len(self.q) if fraction else level
                low = _restore_integer(located[column, level], state["remainder"][column, level])
                high = _restore_integer(located[column, upper_level], state["remainder"][column, upper_level])
                texts[column, level] = str(low + round(fraction * (high - low)))

        return texts


def _append_digit(state: State, digit: Array, *, noisy: bool) -> State:
    """Return the next state, given each search's next hexadecimal digit, and end the searches if no more are needed."""
    n_digits = int(state["digits"]) + 1
    key = state["key"]
    remainder = state["remainder"]
    if n_digits > _KEY_DIGITS:
        shift = _DIGIT_BITS * (_ALL_DIGITS - n_digits)
        remainder = remainder | (digit << shift)
    else:
        shift = _DIGIT_BITS * (_KEY_DIGITS - n_digits)
        key = key | (digit.astype(np.uint64) << np.uint64(shift))

    stops_for_noise = noisy and n_digits == _NOISY_DIGITS
    if stops_for_noise:
        key = _complete_keys(key, n_digits)

    keys_are_exact = n_digits == _KEY_DIGITS and not _is_large_integer(from_sort_keys(key)).any()
    skips_remainder = stops_for_noise or keys_are_exact
    if skips_remainder:  # no digit of it was searched, so it is still 0, and gets the code of an exact value
        remainder = remainder + _NO_REMAINDER

    ended = skips_remainder or n_digits == _ALL_DIGITS
    return {"key": key, "remainder": remainder, "digits": np.array(n_digits), "ended": np.array(ended)}


def _is_large_integer(values: Array) -> Array:
    """Return whether values are in the range where an int64 may differ from its nearest float64."""
    magnitudes = np.abs(values)
    is_large: Array = (magnitudes >= 2**53) & (magnitudes <= 2**63)
    return is_large


def _restore_integer(nearest: Array, remainder_code: Array) -> int:
    """Return an exact integer from its nearest float64 and the code of its remainder."""
    return int(nearest) + int(remainder_code) - _NO_REMAINDER


def _complete_keys(keys: Array, digits: int) -> Array:
    """Complete keys of which only the first digits are known, to the roundest finite value of their interval."""
    # The last bits of the roundest value are zero. Those of a negative one are inverted in its key.
    is_positive = keys >> np.uint64(63)
    unknown_bits = np.uint64(16 ** (_KEY_DIGITS - digits) - 1)
    keys = np.where(is_positive, keys, keys | unknown_bits)

    lowest, highest = to_sort_keys(np.array([np.finfo(np.float64).min, np.finfo(np.float64).max]))
    return keys.clip(lowest, highest)


def _list_thresholds(state: State) -> tuple[Array, Array]:
    """Return the keys and remainders up to which the parties count.

    During the search, threshold d is the largest value whose next digit is d, for d from 0 to 14, and the shape is
    (columns, searches, 15). Once it has ended, the thresholds are its results.
    """
    key = state["key"]
    remainder = state["remainder"]
    next_digit = int(state["digits"]) + 1
    if state["ended"]:
        return key, remainder

    if next_digit > _KEY_DIGITS:
        step = 16 ** (_ALL_DIGITS - next_digit)
        remainders = remainder[..., None] + step * np.arange(1, _THRESHOLDS + 1) - 1
        return np.broadcast_to(key[..., None], remainders.shape), remainders

    key_step = np.uint64(16 ** (_KEY_DIGITS - next_digit))
    keys = key[..., None] + key_step * np.arange(1, _THRESHOLDS + 1, dtype=np.uint64) - np.uint64(1)
    return keys, np.full(keys.shape, 16**_REMAINDER_DIGITS)  # above every remainder, so that the key alone decides


class _SortedColumn:
    """A party's non-missing values of a column that have a positive weight, in ascending order.

    Attributes:
        keys: the sort key of each value's nearest float64.
        remainders: the code of each value's difference from that float64.
        cumulative: entry i is the total weight of the first i values.
    """

    def __init__(self, table: Table, name: str) -> None:
        column = table.read_column(name)
        (values,) = table.columns([name]).T
        weights = get_weights(table)
        exact_values = column.values if column.kind == "integer" else values
        kept = np.flatnonzero(~np.isnan(values) & (weights > 0))
        kept = kept[np.argsort(exact_values[kept])]

        self.keys = to_sort_keys(values[kept])
        self.remainders = np.full(len(kept), _NO_REMAINDER)
        if column.kind == "integer":  # modulo 2^64, since the largest int64 rounds to 2^63
            nearest = np.where(values[kept] < 2.0**63, values[kept], -(2.0**63)).astype(np.int64)
            self.remainders += column.values[kept] - nearest

        self.cumulative = np.concatenate([[0.0], np.cumsum(weights[kept])])

    def count_up_to(self, keys: Array, remainders: Array) -> Array:
        """Count the values that are at most each threshold."""
        start = np.searchsorted(self.keys, keys)
        counts = np.searchsorted(self.keys, keys, side="right")

        # Among the values whose key equals a threshold's, the remainders decide.
        for index in zip(*np.nonzero(counts > start), strict=True):
            tied_remainders = self.remainders[start[index] : counts[index]]
            counts[index] = start[index] + np.searchsorted(tied_remainders, remainders[index], side="right")

        return counts
