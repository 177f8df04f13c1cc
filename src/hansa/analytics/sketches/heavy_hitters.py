"""Heavy hitters by a prefix tree, after TrieHH.

Values are read as :mod:`64-bit keys <hansa.analytics.value_keys>`. Each round counts the rows under every candidate
prefix, and extends the prefixes that reach the threshold by a byte, or by half a byte if there are many. A last round
spells the frequent strings: the sum of their UTF-8 bytes, divided by their count, is the string. At nodes that round always
takes place, because it is where the output checker counts each value's people. The paper gets its
privacy from sampling a few voters per level. Here all rows count, so the answer is exact, and privacy comes from
:class:`~hansa.analytics.RecordLevelDP`.

A value is identified by its *kind* (such as number or string) and its key, which for a string is a hash. The public state
is empty if the plan lists the values. Otherwise it has one of two forms:

    search     kinds, keys   each kept prefix: its kind, and the leading ``bits`` bits of its key
               step          the number of bits that this round adds; each prefix has 2^step children
               suppressed    whether any count so far was a small cell
    spelling   kinds, keys   the heavy hitters, with their ``counts``
               flags         the number of omitted values, ``suppressed``, and whether the rows have weights
               has_votes     present if the parties vote on each string's spelling (:mod:`~hansa.analytics.spelling_votes`)

Reference: Zhu, Kairouz, McMahan, Sun and Li, "Federated Heavy Hitters Discovery with Differential Privacy", AISTATS
2020.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import ClassVar, Final, NamedTuple, final

import numpy as np

from hansa.analytics import spelling_votes
from hansa.analytics.factors.labels import Label, encode_levels, format_level, normalize_labels
from hansa.analytics.noise import Noise, add_count_uncertainty
from hansa.analytics.options import Groupable, Weightable
from hansa.analytics.query import (
    CHECKS_COMPLEMENTS,
    CHECKS_INFERENCE,
    MERGES_SPELLINGS,
    NOISY,
    Answer,
    State,
    Sums,
    declare_table,
    get_suppressed,
    get_weighted,
    get_weights,
    if_weighted,
    list_weight_remarks,
)
from hansa.analytics.row_selection import AnswerColumns, RowFilter, RowSelection, find_values, require_all_columns
from hansa.analytics.table import Table
from hansa.analytics.value_keys import KINDS, TEXT, encode_text, encode_values, format_key
from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.disclosure import Cells, Counts, Subset, Support
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.query_facts.record import QueryFacts, drop_unset
from hansa.core.table import ColumnError
from hansa.core.tensor import Array
from hansa.errors import RunError

THREAT_MODEL: Final = ThreatModel(
    "Unless the plan lists the values, the server also sees the count of every candidate prefix, even a count of one,"
    " against which it can test a guessed value. It learns the text of the frequent strings; a server that deviates from"
    " the protocol could spell rare ones too. ``record_level_dp`` protects each row."
)

_KEY_BITS: Final = 64
_WIDE_STEP: Final = 8
_NARROW_STEP: Final = 4
"""The numbers of bits by which a round can extend the prefixes."""
_MAX_WIDE_PREFIXES: Final = 256
"""Up to this many prefixes are extended by a whole byte."""
_MAX_NOISY_PREFIXES: Final = 1024
"""Under DP noise at most this many prefixes are kept, since false positives would multiply."""
_FALSE_POSITIVE_RATE: Final = 0.001
"""The probability that DP noise makes any value that no row holds look frequent in a round."""
_TEXT_BYTES: Final = spelling_votes.MAX_BYTES
"""A longer string is truncated in the answer."""
_NO_MATCH: Final = -1
"""The index of a row that matches no candidate."""


class KeyedRows(NamedTuple):
    """The kind, key and weight of each row that has a value and a positive weight."""

    kinds: Array
    keys: Array
    weights: Array

    @staticmethod
    def read(table: Table, name: str) -> KeyedRows:
        """Read a column."""
        column = table.read_keys(name)
        weights = get_weights(table)
        kept = column.valid & (weights > 0)
        kinds, keys = encode_values(column)
        return KeyedRows(kinds[kept], keys[kept], weights[kept])

    def find(self, kinds: Array, prefixes: Array, bits: int = _KEY_BITS) -> Array:
        """Return for each row the index of the candidate that it matches, or ``_NO_MATCH``.

        Args:
            kinds, prefixes: each candidate's kind, and the leading bits of its key.
            bits: the number of those bits. With 0, a row matches the candidate of its kind.
        """
        row_prefixes = self.keys >> np.uint64(_KEY_BITS - bits) if bits else np.zeros_like(self.keys)
        matches = np.full(len(row_prefixes), _NO_MATCH)
        for kind in KINDS:
            rows = np.flatnonzero(self.kinds == kind)
            candidates = np.flatnonzero(kinds == kind)
            if not len(candidates):
                continue

            # A binary search gives the only candidate that each row can match.
            candidates = candidates[np.argsort(prefixes[candidates])]
            positions = np.searchsorted(prefixes[candidates], row_prefixes[rows])
            nearest = candidates[positions.clip(max=len(candidates) - 1)]
            matches[rows] = np.where(prefixes[nearest] == row_prefixes[rows], nearest, _NO_MATCH)

        return matches


def count_indices(table: Table, indices: Array, weights: Array, size: int) -> Sums:
    """Return the sums ``count`` and ``weight`` of each index; -1 is not counted."""
    kept = (indices >= 0) & (weights > 0)
    weight = np.bincount(indices[kept], weights[kept], size)
    return {"count": np.bincount(indices[kept], minlength=size), **if_weighted(table, weight)}


@final
@dataclass(frozen=True)
class HeavyHitters(Groupable, Weightable):
    """A frequency table, or heavy hitters: the values that occur in at least ``min_count`` rows, most frequent first.

    The column may hold numbers, dates or strings. A value in fewer than ``min_rows`` rows is neither counted nor named.

    Args:
        column: the column's name.
        min_count: the minimum count. Under DP noise a count must also exceed what the noise alone could give.
        max_values: the maximum number of values in the answer.
        values: the values to count, if they are public. The answer then lists them all, in this order, after one
            round that needs no secure aggregation. Strings under DP noise require it.
    """

    column: str
    min_count: int = 1
    max_values: int = 100
    values: tuple[Label, ...] = field(default=(), kw_only=True)

    cells: ClassVar[frozenset[str]] = frozenset({"count"})
    supports_weights: ClassVar[bool] = True
    dynamic_range: ClassVar[int] = 64

    def __post_init__(self) -> None:
        coerce_fields(self)
        validation.count("HeavyHitters.min_count", self.min_count)
        validation.count("HeavyHitters.max_values", self.max_values)
        object.__setattr__(self, "values", normalize_labels("HeavyHitters: values", self.values))

    def facts(self) -> QueryFacts:
        return replace(super().facts(), analysed_columns=drop_unset(self.column, self.by))

    @property
    def searches(self) -> bool:  # type: ignore[override]
        """Whether the values must be discovered."""
        return not self.values

    @property
    def divided(self) -> frozenset[str]:  # type: ignore[override]
        """Listed values may cover all rows, like the bins of a histogram."""
        return self.cells if self.values else frozenset()

    @property
    def rounds(self) -> int:
        """The maximum number of rounds: one per narrow step, and one to spell the strings."""
        return 1 if self.values else _KEY_BITS // _NARROW_STEP + 1

    @property
    def noisy_rounds(self) -> int:
        """The number of rounds under DP noise, where all steps are wide and nothing is spelled."""
        return 1 if self.values else _KEY_BITS // _WIDE_STEP

    def reach(self, state: State) -> float:
        """Return the L2 sensitivity of a round's sums to one row."""
        return 1.0

    def first(self) -> State:
        """Return the initial public state."""
        if self.values:
            return {}

        # The tree has one root per kind of value: the empty prefix.
        return {
            "kinds": np.array(KINDS),
            "keys": np.zeros(len(KINDS), np.uint64),
            "bits": np.array(0),
            "step": np.array(_WIDE_STEP),
        }

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        if is_spelling_round(state):
            return list_spelling_shapes(state)
        if self.values:
            return {"count": (len(self.values),)}
        children_per_prefix = 2 ** int(state["step"])
        return {"count": (len(state["keys"]) * children_per_prefix,)}

    def optional_shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        return {} if is_spelling_round(state) else {"weight": self.shapes(state)["count"]}

    def check(self, table: Table) -> None:
        super().check(table)
        if not self.values:
            require_spellable(table, self.column)

    def select_rows(self, state: State) -> RowSelection:
        if not self.values:
            return select_searched_rows(self.column)

        def find_listed(table: Table) -> Array:
            return encode_levels(table, self.column, self.values) != _NO_MATCH

        is_listed = RowFilter(f"an unlisted value of {self.column}", find_listed, tests_labels=True)
        return RowSelection([require_all_columns([self.column], find_values), is_listed])

    def list_labels(self) -> Sequence[tuple[str, Label]]:
        return [(self.column, value) for value in self.values]

    def list_hashed_columns(self) -> Sequence[str]:
        return () if self.values else (self.column,)

    def supports(self, state: State) -> Sequence[Support[Table]]:
        if is_spelling_round(state):
            return declare_candidates(self.column, state)
        if not self.values:
            return [declare_table(), Counts("prefixes", covers=("count",))]

        def has_value(table: Table) -> Array:
            mask: Array = table.read_column(self.column).valid & (get_weights(table) > 0)
            return mask

        def find_indices(table: Table) -> Array:
            return np.where(has_value(table), encode_levels(table, self.column, self.values), _NO_MATCH)

        rows = Subset(
            "rows",
            has_value,
            description="rows with a value",
            levels=len(self.values),
            guards_inference=True,
        )
        return [rows, Cells("count", (len(self.values),), find_indices, covers=("count", "weight"), margins="rows")]

    def sums(self, table: Table, state: State) -> Sums:
        """Return this party's counts of the listed values or of the prefixes' children, or its spelled strings."""
        if is_spelling_round(state):
            return spell_strings(table, self.column, state)

        (size,) = self.shapes(state)["count"]
        if self.values:
            return count_indices(table, encode_levels(table, self.column, self.values), get_weights(table), size)

        rows = KeyedRows.read(table, self.column)
        bits = int(state["bits"])
        step = int(state["step"])

        # A row's candidate is numbered by its prefix so far, followed by the next `step` bits of its key.
        parents = rows.find(state["kinds"], state["keys"], bits)
        digits = (rows.keys >> np.uint64(_KEY_BITS - bits - step)).astype(np.int64) % 2**step
        children = np.where(parents == _NO_MATCH, _NO_MATCH, parents * 2**step + digits)
        return count_indices(table, children, rows.weights, size)

    def next(self, state: State, total: Sums) -> State | Answer:
        """Return the next round's public state, or the answer, from the aggregated sums."""
        if is_spelling_round(state):
            return list_heavy_hitters(state, total)

        if self.values:
            labels = [format_level(value) for value in self.values]
            columns = {"count": get_weighted(total).tolist()}
            answer = Answer.of(labels, columns, remarks=list_weight_remarks("weight" in total))
            return add_count_uncertainty(answer, total)
        return self._extend_prefixes(state, total)

    def _extend_prefixes(self, state: State, total: Sums) -> State | Answer:
        """Keep the frequent children of the state's prefixes, and rank them once they are whole keys."""
        counts = get_weighted(total)
        frequent = np.flatnonzero(reaches(total, self.min_count))
        if not len(frequent) and is_noise_above(total, self.min_count):
            return withhold_heavy_hitters(total)
        if not len(frequent):
            raise RunError(
                f"no value of '{self.column}' is in {self.min_count} rows and outside a small cell",
                remedy="lower min_count or min_rows",
            )
        if NOISY in total:
            most_frequent = np.argsort(-counts[frequent], kind="stable")[:_MAX_NOISY_PREFIXES]
            frequent = np.sort(frequent[most_frequent])

        # Undo the numbering of the children in `sums`, and append each frequent child's digit to its parent's prefix.
        step = int(state["step"])
        bits = int(state["bits"]) + step
        parents, digits = np.divmod(frequent, 2**step)
        kinds = state["kinds"][parents]
        keys = (state["keys"][parents] << np.uint64(step)) | digits.astype(np.uint64)
        suppressed = np.asarray(state.get("suppressed", False) | np.isnan(counts).any())

        if bits == _KEY_BITS:
            return rank_heavy_hitters(
                kinds, keys, counts[frequent], total, self.max_values, suppressed=bool(suppressed)
            )

        # A wide step saves a round but sends 16 times as many counts. Under noise every round costs privacy.
        is_at_byte_boundary = bits % _WIDE_STEP == 0
        is_wide = is_at_byte_boundary and (NOISY in total or len(keys) <= _MAX_WIDE_PREFIXES)
        return {
            "kinds": kinds,
            "keys": keys,
            "bits": np.array(bits),
            "step": np.array(_WIDE_STEP if is_wide else _NARROW_STEP),
            "suppressed": suppressed,
        }


def is_spelling_round(state: State) -> bool:
    """Return whether the search has ended, so that the next round spells the frequent strings."""
    return "counts" in state


def select_searched_rows(name: str) -> RowSelection:
    """Return the rows of a search for frequent values: all that have a value, including those that the answer omits."""

    def omits_few_rows(columns: AnswerColumns, rows_used: int, min_rows: int) -> bool:
        return bool(0 < rows_used - np.nansum(columns["count"]) < min_rows)

    return RowSelection([require_all_columns([name], find_values)], is_total_revealing=omits_few_rows)


def declare_candidates(name: str, state: State) -> list[Support[Table]]:
    """Return the supports of a round that counts or spells the values of the state's keys."""

    def has_value(table: Table) -> Array:
        mask: Array = table.read_column(name).valid & (get_weights(table) > 0)
        return mask

    def find_candidates(table: Table) -> Array:
        candidates = np.full(len(table), _NO_MATCH)
        candidates[has_value(table)] = KeyedRows.read(table, name).find(state["kinds"], state["keys"])
        return candidates

    def find_others(table: Table) -> Array:
        return np.where(has_value(table) & (find_candidates(table) == _NO_MATCH), 0, _NO_MATCH)

    covers = ("count", "weight", "bytes", *spelling_votes.BY_KEY)
    return [
        declare_table(),
        Cells("count", state["keys"].shape, find_candidates, covers=covers, are_categories=False),
        Cells("others", (1,), find_others, are_categories=False),
    ]


def reaches(total: Sums, min_count: int) -> Array:
    """Return the mask of the counts that reach ``min_count``. With weights, a ``min_count`` of 1 accepts any weight."""
    if "weight" not in total:
        slack = 0.5  # Counts are integers, apart from the aggregation's error.
    elif min_count > 1:
        slack = 1e-9  # Weights may be fractional, so only rounding error is forgiven.
    else:
        slack = 1.0  # The threshold becomes 0, which any positive weight exceeds.

    mask: Array = get_weighted(total) > max(min_count - slack, _compute_noise_floor(total))
    return mask


def _compute_noise_floor(total: Sums) -> float:
    """Return the count that a candidate must exceed, so that it is not made up by DP noise; 0 without noise."""
    noise = Noise.of(total)
    return 0.0 if noise is None else noise.compute_threshold(total["count"].size, _FALSE_POSITIVE_RATE)


def is_noise_above(total: Sums, min_count: int) -> bool:
    """Return whether DP noise, and not ``min_count``, sets the count that a candidate must reach."""
    return _compute_noise_floor(total) > min_count - 0.5


def _describe_noise_floor(total: Sums) -> str:
    floor = _compute_noise_floor(total)
    return f"The noise dominates counts below {floor:.0f}, so values that are rarer are withheld."


def withhold_heavy_hitters(total: Sums) -> Answer:
    """Return the answer of a search in which no candidate stands out from the DP noise."""
    return add_count_uncertainty(Answer.of([], {"count": []}, remarks=[_describe_noise_floor(total)]), total)


def require_spellable(table: Table, name: str) -> None:
    """Check that the values of a column can be discovered.

    Raises:
        DataError: they are strings, which noisy sums cannot spell.
    """
    if not table.noisy:
        return

    kinds_and_keys = map(encode_text, table.read_column(name).categories)
    if any(kind == TEXT for kind, _ in kinds_and_keys):
        raise ColumnError(
            f"the column '{name}' holds strings, which record_level_dp hides; list them in HeavyHitters(values=...)"
        )


def rank_heavy_hitters(
    kinds: Array, keys: Array, counts: Array, total: Sums, max_values: int, suppressed: bool = False
) -> State | Answer:
    """Return the ``max_values`` frequent values as the answer or, if some are strings, as the state of the round that spells them.

    Raises:
        RunError: there are only strings, and DP noise hides them.
    """
    # Under noise a string's key cannot be spelled; in a numeric column it is a false positive.
    eligible = np.flatnonzero(kinds != TEXT) if NOISY in total else np.arange(len(kinds))
    if not len(eligible):
        raise RunError("DP noise hides the frequent strings", remedy="list them in HeavyHitters(values=...)")

    top = eligible[np.argsort(-counts[eligible], kind="stable")[:max_values]]
    omitted = len(eligible) - len(top)
    flags = np.array([omitted, suppressed, "weight" in total], np.int64)
    state = {"kinds": kinds[top], "keys": keys[top], "counts": counts[top], "flags": flags}
    if MERGES_SPELLINGS in total and (state["kinds"] == TEXT).any():
        state["has_votes"] = np.array(True)

    if (state["kinds"] == TEXT).any() or CHECKS_INFERENCE in total:
        return state

    answer = list_heavy_hitters(state, {})
    if Noise.of(total) is None:
        return answer
    return add_count_uncertainty(answer.with_remarks(_describe_noise_floor(total)), total)


def list_spelling_shapes(state: State) -> Mapping[str, tuple[int, ...]]:
    """Return the shapes of the sums of :func:`spell_strings`."""
    size = len(state["keys"])
    votes = spelling_votes.list_shapes(size) if "has_votes" in state else {}
    return {"count": (size,), "bytes": (size, _TEXT_BYTES), **votes}


def spell_strings(table: Table, name: str, state: State) -> Sums:
    """Return the rows of each string among the state's keys, and the sum of their UTF-8 bytes."""
    sums = {sum_name: np.zeros(shape) for sum_name, shape in list_spelling_shapes(state).items()}
    if table.noisy:  # the noise is not calibrated for these sums
        return sums

    matches = KeyedRows.read(table, name).find(state["kinds"], state["keys"])
    sums["count"] += np.bincount(matches[matches != _NO_MATCH], minlength=len(state["keys"]))

    index_by_key = {kind_and_key: index for index, kind_and_key in enumerate(_list_keys(state))}
    held_texts = {}
    for text in table.read_keys(name).categories:
        index = index_by_key.get(encode_text(text))
        if index is not None and sums["count"][index]:
            held_texts[text] = index
            spelled = np.frombuffer(text.encode(errors="replace")[:_TEXT_BYTES], np.uint8)
            sums["bytes"][index, : len(spelled)] = sums["count"][index] * spelled

    if "has_votes" in state:
        sums |= spelling_votes.cast_votes(table, name, held_texts, len(state["keys"]))
    return sums


def list_heavy_hitters(state: State, total: Sums) -> Answer:
    """Return the answer from the state of :func:`rank_heavy_hitters` and the totals of :func:`spell_strings`."""
    # The search counted rows, so the output checker may find that a value belongs to too few people.
    is_suppressed = get_suppressed(total, "count", state["keys"].shape)

    labels = []
    for index, (kind, key) in enumerate(_list_keys(state)):
        if is_suppressed[index]:
            labels.append("")
        elif kind == TEXT:
            labels.append(_decode_text(total, index, key))
        else:
            labels.append(format_key(kind, key))

    kinds = state["kinds"]
    counts = state["counts"]

    def sort_key(index: int) -> tuple[float, int, str]:
        # Strings with equal counts are sorted by their text; other values keep their order.
        text = labels[index] if kinds[index] == TEXT else ""
        return -counts[index], kinds[index], text

    order = sorted(np.flatnonzero(~is_suppressed).tolist(), key=sort_key)
    listed_counts = counts[order].tolist()

    omitted, suppressed, weighted = state["flags"].tolist()
    remarks = list_weight_remarks(bool(weighted))
    if suppressed or is_suppressed.any():
        remarks.append("Values in fewer than min_rows rows are not listed.")
    if omitted:
        remarks.append(f"{omitted} further values are not listed; raise max_values.")

    has_few_others = get_suppressed(total, "others", ()).any() or is_suppressed.any()
    if CHECKS_COMPLEMENTS in total and has_few_others and listed_counts:
        listed_counts[-1] = np.nan
        remarks.append("The smallest count is suppressed, because the total would reveal how few rows are not listed.")

    return Answer.of([labels[index] for index in order], {"count": listed_counts}, remarks=remarks)


def _list_keys(state: State) -> list[tuple[int, int]]:
    """Return the kind and the key of each value in the state."""
    return list(zip(state["kinds"].tolist(), state["keys"].tolist(), strict=True))


def _decode_text(total: Sums, index: int, key: int) -> str:
    """Return a string from the mean of its rows' bytes. One that does not hash to its key is marked as truncated."""
    mean_bytes = total["bytes"][index] / total["count"][index]
    spelled = np.rint(mean_bytes).astype(np.uint8).tobytes()
    text = spelled.rstrip(b"\0").decode(errors="ignore")
    label = spelling_votes.choose_spelling(text, total, index)
    return label if encode_text(text) == (TEXT, key) else f"{label}... ({key:x})"
