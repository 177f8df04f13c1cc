"""The base of queries on categorical columns (*factors*), whose first rounds settle each column's values (*levels*).

The server sees only sums over the parties, so it must discover the levels from sums too. A *small cell* is a count below
the plan's ``min_rows``, which arrives here suppressed, as NaN. The preparation has up to four stages:

    types    which covariates hold strings; only for regressions
    prefix   four rounds that count the rows under prefixes of each value's 32-bit hash, one more byte per round, and
             keep the prefixes that are no small cell (a prefix tree, as in TrieHH); only if the plan gives no levels.
             One round is enough if the server can guess them; see :mod:`hansa.analytics.factors.level_guesses`
    spell    the sum of the UTF-8 bytes under each remaining hash, which divided by its count is the level, and the
             parties' votes on its spelling and on the levels' order
    count    the complete rows per level. Empty levels and small cells are dropped with their rows, until none is left

A :class:`Design` in the public state records the stage and what is known so far. In each stage, a party computes its
sums in :meth:`FactorQuery.sums`, and the server derives the next design in :meth:`FactorQuery.next`. Once the stage is
``"query"``, both pass on to the subclass's ``_compute_sums`` and ``_advance``.

What is hashed is a value's key, which is the same for spellings such as "Male" and "male"; see
:mod:`hansa.analytics.spelling_rules`.

No later sum covers a level with fewer than ``min_rows`` rows, and such a level is never spelled.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from hashlib import sha256
from typing import ClassVar, Final, Literal

import msgspec
import numpy as np
from msgspec.structs import replace

from hansa.analytics import spelling_votes
from hansa.analytics.exclusions import ExclusionRule, list_merged_factors
from hansa.analytics.factors.labels import (
    Label,
    encode_levels,
    factorize,
    format_level,
    holds_text,
    read_numeric_covariates,
)
from hansa.analytics.factors.level_guesses import list_known_keys
from hansa.analytics.factors.level_order import order_levels, vote_on_order
from hansa.analytics.query import MERGES_SPELLINGS, Answer, Query, State, Sums, declare_table, get_weights
from hansa.analytics.row_selection import RowFilter, RowSelection, describe_missing
from hansa.analytics.table import Table
from hansa.core.disclosure import Cells, Counts, Subset, Support
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.tensor import Array
from hansa.errors import RunError

THREAT_MODEL: Final = ThreatModel(
    "The server sees the number of rows per group or factor level, even one. Levels that the plan omits are discovered:"
    " the server and all parties learn those with at least ``min_rows`` rows. Of a rarer value the server sees a count"
    " under a prefix of its hash, against which it can test a guess. It also learns how many parties hold each"
    " discovered level in each letter case, which case each party uses, and the orders that they declare."
    " Where it guesses the levels from public labels, it learns how many parties hold a value that it did not guess."
)

MAX_LEVELS: Final = 256
"""The maximum number of discovered levels per column."""
_HASH_BYTES: Final = 4
_BYTE_VALUES: Final = 256
_LABEL_BYTES: Final = spelling_votes.MAX_BYTES
"""The maximum length of a level that can be spelled."""
_MAX_GUESSES: Final = 64
"""The maximum number of guessed levels per column. The votes on their order grow with its square."""
_RECOUNTS: Final = 8
"""The number of rounds that are set aside for the count stage, and for a wrong guess."""
PREPARATION_ROUNDS: Final = 2 + _HASH_BYTES + _RECOUNTS
"""The maximum number of rounds before a query's own: one each for the stages types and spell, one per byte of the hash
for the stage prefix, and those for the stage count."""


class Design(msgspec.Struct, frozen=True):
    """The public outcome of the preparatory rounds so far.

    Args:
        stage: the next round's task; ``"query"`` once the levels are settled.
        levels: each categorical column's levels.
        prefixes: for each column under discovery, the hash prefixes that are no small cell.
        depth: their length in bytes.
        remarks: sentences for the answer.
        has_votes: whether the spell stage has the votes on spellings.
        first_bytes: if the spell stage's hashes are guessed, each column's prefixes after the first round of the search.
        exclusions: the rules by which a model leaves out a few people, in the order in which they apply.
        rare_factors: the columns whose rare levels will refuse a model, once its other rare terms are known too.
    """

    stage: Literal["types", "prefix", "spell", "count", "query"]
    levels: dict[str, list[float | str]]
    prefixes: dict[str, list[int]] = {}
    depth: int = 0
    remarks: list[str] = []
    has_votes: bool | msgspec.UnsetType = msgspec.UNSET
    first_bytes: dict[str, list[int]] | msgspec.UnsetType = msgspec.UNSET
    exclusions: list[ExclusionRule] | msgspec.UnsetType = msgspec.UNSET
    rare_factors: list[str] | msgspec.UnsetType = msgspec.UNSET

    def to_state(self, arrays: State | None = None) -> State:
        """Return the public state with this design and a query's own arrays."""
        return {**(arrays or {}), "design": np.frombuffer(msgspec.json.encode(self), np.uint8)}

    def add_remarks(self, *remarks: str) -> Design:
        """Return the design with further remarks, none twice."""
        return replace(self, remarks=list(dict.fromkeys([*self.remarks, *remarks])))

    def is_rare_flag(self, name: str) -> bool:
        """Return whether a categorical column has a single level, apart from rare values whose rows are excluded."""
        return len(self.levels.get(name, ())) == 1 and describe_rare_values(name) in self.remarks


class FactorQuery(Query):
    """A query whose own rounds start once the levels of its categorical columns are settled."""

    supports_weights: ClassVar[bool] = True
    tests: ClassVar[bool] = True
    _counts_levels: ClassVar[bool] = True
    """Whether the preparation includes the count stage."""

    @abstractmethod
    def _declare_levels(self) -> Mapping[str, Sequence[Label]]:
        """Return the categorical columns with the plan's levels; none for a column whose levels are to be discovered."""

    def _list_covariates(self) -> Sequence[str]:
        """Return the columns that are factors if they hold strings."""
        return ()

    def _holds_text(self, table: Table, name: str) -> bool:
        """Return whether a party's values make a factor of a covariate that the plan does not declare as one."""
        return holds_text(table, name)

    def _name_numbers(self) -> Sequence[str]:
        """Return the names of the columns that :meth:`_read_numbers` reads."""
        return ()

    @abstractmethod
    def _read_numbers(self, table: Table) -> Array:
        """Return the columns other than covariates and groups, shape (rows, k); a row with NaN is excluded."""

    @abstractmethod
    def _get_shapes(self, design: Design, state: State) -> Mapping[str, tuple[int, ...]]:
        """Return the shapes of one of the query's own rounds. In the first, ``state`` holds only the design."""

    @abstractmethod
    def _compute_sums(self, table: Table, design: Design, state: State) -> Sums:
        """Return the local sums of one of the query's own rounds."""

    @abstractmethod
    def _advance(self, design: Design, state: State, total: Sums) -> State | Answer:
        """Return the next state or the answer after one of the query's own rounds."""

    @abstractmethod
    def _declare_supports(self, design: Design, state: State) -> Sequence[Support[Table]]:
        """Return the supports of one of the query's own rounds; see :meth:`_declare_rows`."""

    def list_labels(self) -> Sequence[tuple[str, Label]]:
        return [(name, level) for name, levels in self._declare_levels().items() for level in levels]

    def get_levels(self, state: State) -> Mapping[str, Sequence[Label]]:
        """Return each categorical column's levels, as far as they are settled."""
        return self._read_design(state).levels

    def list_omitted_covariates(self, state: State) -> list[str]:
        """Return the columns of which no sum is sent, because a model omits all their terms as rare."""
        return []

    def is_discovering(self, state: State) -> bool:
        """Return whether a round searches for the levels, so that it sums only counts, bytes and votes."""
        return self._read_design(state).stage in ("prefix", "spell")

    def list_hashed_columns(self) -> Sequence[str]:
        return [name for name in self._list_candidates() if not self._declare_levels().get(name)]

    def select_rows(self, state: State) -> RowSelection | None:
        design = self._read_design(state)
        if design.stage != "query":
            return None

        filters = [RowFilter(self._describe_incomplete_rows(), lambda table: self._find_complete_rows(table, design))]
        if design.levels:
            reason = f"an unlisted or rare value of {' or '.join(design.levels)}"
            filters.append(RowFilter(reason, lambda table: self._select_rows(table, design)[0], tests_labels=True))
        return RowSelection(filters)

    def preview_rows(self, table: Table) -> tuple[Array, tuple[str, ...]]:
        """Return the mask of the rows that the query uses if no level is rare, and its categorical columns."""
        declared = self._declare_levels()
        factors = (*declared, *(name for name in self._list_undeclared() if self._holds_text(table, name)))
        labels = {name: declared.get(name) or _list_frequent_labels(table, name) for name in factors}
        design = Design(stage="query", levels={name: list(map(_to_plain, labels[name])) for name in factors})

        selection = self.select_rows(design.to_state())
        if selection is None or not selection.filters:
            return self._select_rows(table, design)[0], factors
        return selection.apply_filters(table), factors

    def _describe_incomplete_rows(self) -> str:
        """Return the reason for leaving out the rows that :meth:`_find_complete_rows` does not find."""
        return describe_missing(self._name_incomplete_columns())

    def _name_incomplete_columns(self) -> Sequence[str]:
        """Return the columns in which a missing value excludes a row."""
        return [*self._name_numbers(), *self._list_covariates(), *self._declare_levels()]

    def check(self, table: Table) -> None:
        self._read_numbers(table)

        # Each column is read as the rounds will read it, so that the parties can compare their category orders.
        for name in self._list_undeclared():
            holds_text(table, name)

        for name, levels in self._declare_levels().items():
            encode_levels(table, name, levels)

    def first(self) -> State:
        """Return the initial public state."""
        levels = {name: list(map(_to_plain, labels)) for name, labels in self._declare_levels().items()}
        design = Design(stage="types", levels=levels)
        if not self._list_undeclared():
            design = self._start_discovery(design)
        return design.to_state()

    def restart(self, state: State) -> State | None:
        design = self._read_design(state)
        if design.stage != "query":
            return self.first()

        candidates = self._list_candidates()
        levels = {name: labels for name, labels in design.levels.items() if name in candidates}
        return replace(design, levels=levels).to_state()

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        design = self._read_design(state)
        if design.stage == "query":
            return self._get_shapes(design, state)

        n_prefixes = sum(map(len, design.prefixes.values()))
        n_levels = sum(map(len, design.levels.values()))
        shapes_by_stage: dict[str, dict[str, tuple[int, ...]]] = {
            "types": {"types": (len(self._list_undeclared()), 2)},
            "prefix": {"level rows": (n_prefixes, _BYTE_VALUES)},
            "spell": {"level rows": (n_prefixes,), "bytes": (n_prefixes, _LABEL_BYTES)},
            "count": {"level rows": (n_levels,), "unlisted": (len(design.levels),)},
        }
        if design.has_votes:
            n_pairs = sum(len(hashes) ** 2 for hashes in design.prefixes.values())
            shapes_by_stage["spell"] |= spelling_votes.list_shapes(n_prefixes, len(design.prefixes))
            shapes_by_stage["spell"]["order"] = (n_pairs,)
        if design.first_bytes:
            shapes_by_stage["spell"]["not guessed"] = (len(design.prefixes),)
        return shapes_by_stage[design.stage]

    def supports(self, state: State) -> Sequence[Support[Table]]:
        design = self._read_design(state)
        if design.stage == "query":
            return self._declare_supports(design, state)

        whole_table = declare_table(levels=_count_most_levels(design))
        if design.stage in ("types", "prefix"):
            return [whole_table, Counts("prefixes", covers=("level rows",))]

        find_levels = self._number_levels if design.stage == "count" else self._number_hashes
        shape = self.shapes(state)["level rows"]
        covers = ("level rows", "bytes", *spelling_votes.BY_KEY)

        # A guess that no row has is no level. If it looked like a small cell, the answer would report rows as excluded.
        levels = Cells[Table](
            "level rows",
            shape,
            lambda table: find_levels(table, design),
            covers=covers,
            are_categories=not design.first_bytes,
        )
        return [whole_table, levels]

    def _number_levels(self, table: Table, design: Design) -> Array:
        """Return each covered row's level in each column, numbered across all columns' levels; -1 for the other rows."""
        mask, codes, _ = self._select_rows(table, design)
        numbers = np.full((len(table), len(codes)), -1)
        start = 0
        for index, (name, levels) in enumerate(design.levels.items()):
            numbers[mask, index] = start + codes[name]
            start += len(levels)
        return numbers

    def _number_hashes(self, table: Table, design: Design) -> Array:
        """Return each row's hash in each column under discovery, numbered across all kept hashes; -1 for any other."""
        columns = []
        start = 0
        for name, hashes in design.prefixes.items():
            number_of_hash = {digest: start + index for index, digest in enumerate(hashes)}
            labels, codes = factorize(table.read_keys(name))
            numbers = [number_of_hash.get(_hash(label), -1) for label in labels]
            columns.append(np.array([*numbers, -1])[codes])  # the code -1 of a missing value selects the last entry
            start += len(hashes)
        return np.where(get_weights(table)[:, None] > 0, np.column_stack(columns), -1)

    def _declare_rows(self, design: Design, *, parameters: int = 0, min_local_rows: int = 1) -> Subset[Table]:
        """Return the support of sums over the rows that the query covers."""

        def find_covered(table: Table) -> Array:
            mask, _, _ = self._select_rows(table, design)
            return mask

        return Subset(
            "rows",
            find_covered,
            parameters=parameters,
            levels=_count_most_levels(design),
            min_local_rows=min_local_rows,
            is_fixed=True,
        )

    def sums(self, table: Table, state: State) -> Sums:
        design = self._read_design(state)
        if design.stage == "query":
            return self._compute_sums(table, design, state)

        self._read_numbers(table)  # invalid values fail in the first round, not after the discovery
        if design.stage == "types":
            return self._flag_types(table)
        if design.stage == "count":
            return self._count_levels(table, design)

        # The prefix and spell stages treat each column separately, and concatenate the columns' sums.
        sum_column = _sum_spellings if design.stage == "spell" else _count_prefixes
        by_column = [sum_column(table, name, design) for name in design.prefixes]
        return {sum_name: np.concatenate([sums[sum_name] for sums in by_column]) for sum_name in by_column[0]}

    def next(self, state: State, total: Sums) -> State | Answer:
        """Return the next round's public state, or the answer, from the aggregated sums."""
        design = self._read_design(state)
        if design.stage == "query":
            return self._advance(design, state, total)

        steps = {
            "types": self._settle_types,
            "prefix": self._search_prefixes,
            "spell": self._spell_levels,
            "count": self._drop_small_levels,
        }
        return steps[design.stage](design, total).to_state()

    def _flag_types(self, table: Table) -> Sums:
        """Flag for each undeclared covariate whether this party holds strings in it, and whether it holds numbers."""
        flags = []
        for name in self._list_undeclared():
            is_text = self._holds_text(table, name)
            has_values = table.read_column(name).valid.any()
            flags.append((has_values and is_text, has_values and not is_text))
        return {"types": np.array(flags, float)}

    def _count_levels(self, table: Table, design: Design) -> Sums:
        """Count the complete rows of each level, and flag the columns that have a value outside their levels."""
        is_complete = self._find_complete_rows(table, design)
        codes = {name: self._encode_factor(table, design, name)[is_complete] for name in design.levels}
        is_listed = np.min(list(codes.values()), axis=0) >= 0  # in every column

        counts = [np.bincount(codes[name][is_listed], minlength=len(levels)) for name, levels in design.levels.items()]
        has_unlisted = [(column_codes < 0).any() for column_codes in codes.values()]
        return {"level rows": np.concatenate(counts), "unlisted": np.array(has_unlisted)}

    def _encode_factor(self, table: Table, design: Design, name: str) -> Array:
        """Return each row's index among a column's levels, or -1. A model may count a rare level as another one."""
        levels = design.levels[name]
        codes = encode_levels(table, name, levels)

        target = list_merged_factors(design.exclusions or ()).get(name)
        if target is None or target not in levels:
            return codes

        declared = self._declare_levels().get(name)
        is_allowed = encode_levels(table, name, declared) >= 0 if declared else table.read_column(name).valid
        return np.where(is_allowed & (codes < 0), levels.index(target), codes)

    def _select_rows(self, table: Table, design: Design) -> tuple[Array, dict[str, Array], Array]:
        """Return the mask of the rows that the query covers, with their level indices by column and their weights."""
        codes = {name: self._encode_factor(table, design, name) for name in design.levels}
        mask = self._find_complete_rows(table, design)
        for column_codes in codes.values():
            mask = mask & (column_codes >= 0)

        selected_codes = {name: column_codes[mask] for name, column_codes in codes.items()}
        weights = table.weights
        selected_weights = np.ones(mask.sum()) if weights is None else weights[mask]
        return mask, selected_codes, selected_weights

    def _find_complete_rows(self, table: Table, design: Design) -> Array:
        """Return the mask of the rows that have every value that the query reads, and a positive weight."""
        names = [name for name in self._list_covariates() if name not in design.levels]
        numeric = [read_numeric_covariates(table, [name])[:, 0] for name in names]
        complete = np.ones(len(table), bool)
        for values in (*numeric, *self._read_numbers(table).T):
            complete &= np.isfinite(values)
        for name in design.levels:
            complete &= table.read_column(name).valid

        weights = table.weights
        return complete if weights is None else complete & (weights > 0)

    def _read_design(self, state: State) -> Design:
        return msgspec.json.decode(state["design"].tobytes(), type=Design)

    def _list_undeclared(self) -> list[str]:
        """Return the covariates that the plan does not declare as factors."""
        return [name for name in self._list_covariates() if name not in self._declare_levels()]

    def _list_candidates(self) -> list[str]:
        """Return the columns that are or may turn out to be categorical."""
        return [*self._declare_levels(), *self._list_undeclared()]

    def _start_discovery(self, design: Design) -> Design:
        """Start the prefix stage, from the empty prefix, for the factors without levels; skip it if there are none."""
        prefixes = {name: [0] for name, levels in design.levels.items() if not levels}
        if prefixes:
            return replace(design, stage="prefix", prefixes=prefixes)
        return self._start_counting(design)

    def _start_counting(self, design: Design) -> Design:
        """Start the count stage, or the query's own rounds if there is nothing to count."""
        if design.levels and self._counts_levels:
            return replace(design, stage="count", prefixes={})
        return replace(design, stage="query", prefixes={})

    def _settle_types(self, design: Design, total: Sums) -> Design:
        """Make a factor of each covariate that holds strings."""
        levels = dict(design.levels)
        for name, party_counts in zip(self._list_undeclared(), np.rint(total["types"]), strict=True):
            with_strings, with_numbers = party_counts
            if with_strings and with_numbers:
                raise RunError(
                    f"the column '{name}' holds strings at {with_strings:.0f} of the sites"
                    f" and numbers at {with_numbers:.0f}",
                    remedy="correct the strings, or add the column to factors",
                )
            if with_strings:
                levels[name] = []

        return self._start_discovery(replace(design, levels=levels))

    def _search_prefixes(self, design: Design, total: Sums) -> Design:
        """Extend the prefixes by a byte. After the first, go on to the spell stage if known labels account for them all."""
        design = _extend_prefixes(design, total)
        if design.depth > 1:
            return design

        known_keys = list_known_keys(total, [format_level(label) for _, label in self.list_labels()])
        known_hashes = sorted(set(map(_hash, known_keys)))

        guesses = {}
        for name, first_bytes in design.prefixes.items():
            guesses[name] = [digest for digest in known_hashes if _get_first_byte(digest) in first_bytes]
            is_covered = set(map(_get_first_byte, guesses[name])) == set(first_bytes)
            if not is_covered or len(guesses[name]) > _MAX_GUESSES:
                return design

        return replace(design, stage="spell", prefixes=guesses, first_bytes=design.prefixes)

    def _spell_levels(self, design: Design, total: Sums) -> Design:
        """Recover the level under each hash: the sum of its rows' bytes, divided by their number."""
        if design.first_bytes and (total["not guessed"] > 0.5).any():
            return replace(design, stage="prefix", prefixes=design.first_bytes, first_bytes=msgspec.UNSET)

        levels = dict(design.levels)
        first_hash = 0  # the sums have the hashes of one column after another
        first_pair = 0
        for column, (name, hashes) in enumerate(design.prefixes.items()):
            labels: dict[int, str] = {}
            for position, digest in enumerate(hashes):
                index = first_hash + position
                rows = total["level rows"][index]
                if rows > 0.5:
                    key = _spell(name, total["bytes"][index] / rows, digest)
                    labels[position] = spelling_votes.choose_spelling(key, total, index, column)
                elif np.isnan(rows) or not design.first_bytes:
                    # The output checker found that the rows belong to too few people. A guess may also have none.
                    design = design.add_remarks(describe_rare_values(name))
            _require_levels(name, len(labels))

            size = len(hashes)
            votes = np.zeros((size, size))
            if design.has_votes:
                votes = total["order"][first_pair : first_pair + size**2].reshape(size, size)

            ordered, has_contradiction = order_levels(list(labels.values()), votes[np.ix_(list(labels), list(labels))])
            levels[name] = list(ordered)
            if has_contradiction:
                design = design.add_remarks(
                    f"The sites order the levels of {name} differently; list them in the query."
                )

            first_hash += size
            first_pair += size**2

        return self._start_counting(replace(design, levels=levels, first_bytes=msgspec.UNSET))

    def _drop_small_levels(self, design: Design, total: Sums) -> Design:
        """Drop the empty levels and the small cells, whose counts are NaN, and count again if that may make more."""
        counts = iter(np.rint(total["level rows"]))  # one per level, column after column
        declared = self._declare_levels()

        kept: dict[str, list[float | str]] = {}
        remarks: list[str] = []
        has_small_cell = False
        for (name, levels), has_unlisted in zip(design.levels.items(), np.rint(total["unlisted"]), strict=True):
            has_declared_levels = list(declared.get(name, ())) == levels
            if has_unlisted and has_declared_levels and name in self._list_covariates():
                remarks.append(f"Rows whose {name} is not among its levels are excluded.")

            kept[name] = []
            for level in levels:
                count = next(counts)
                if count > 0:
                    kept[name].append(level)
                    continue

                is_small_cell = count != 0  # its count was suppressed
                has_small_cell = has_small_cell or is_small_cell
                rows = "fewer than min_rows" if is_small_cell else "no"
                remarks.append(f"{name} = {format_level(level)} has {rows} complete rows and is excluded.")

            if not kept[name]:
                raise RunError(
                    f"a group has too few rows: no value of '{name}' that the query counts is in min_rows complete rows",
                    remedy="check the values' spelling, or lower min_rows",
                )

        # The rows of a small cell also leave the levels of the other columns, which may become small cells in turn.
        recount = has_small_cell and len(design.levels) > 1
        return replace(design, stage="count" if recount else "query", levels=kept).add_remarks(*remarks)


def _list_frequent_labels(table: Table, name: str, limit: int = 256) -> list[str]:
    """Return a party's most frequent values of a column. Each level costs a pass over the rows, hence the limit."""
    labels, codes = factorize(table.read_column(name))
    counts = np.bincount(codes[codes >= 0])
    return [labels[index] for index in np.argsort(-counts, kind="stable")[:limit]]


def _count_most_levels(design: Design) -> int:
    """Return the largest number of levels of a column."""
    return max(map(len, design.levels.values()), default=0)


def _spell(name: str, mean_bytes: Array, digest: int) -> str:
    """Return a level of the column ``name`` from the mean of its rows' bytes, after checking it against its hash."""
    label = np.rint(mean_bytes).astype(np.uint8).tobytes().rstrip(b"\0").decode(errors="replace")
    if _hash(label) != digest:
        raise RunError(
            f"a value of '{name}' is longer than {_LABEL_BYTES} bytes or shares its hash with another",
            remedy="list the column's values in the query",
        )
    return label


def _require_levels(name: str, count: int) -> None:
    """Raise ``RunError`` if the discovery found no level of a column, or too many."""
    if not 0 < count <= MAX_LEVELS:
        problem = f"more than {MAX_LEVELS} distinct values" if count else "no value in min_rows rows"
        raise RunError(
            f"the column '{name}' is read as categorical, but has {problem}",
            remedy="list the values to use in the query, or remove the column",
        )


def describe_rare_values(name: str) -> str:
    """Return the remark on a column whose discovery has left out some values."""
    return f"Rows whose {name} occurs in fewer than min_rows rows are excluded."


def _to_plain(label: Label) -> float | str:
    """Return a label as a number or a string, which the design's JSON can hold."""
    return label if isinstance(label, float) else str(label)


def _hash(label: str) -> int:
    return int.from_bytes(sha256(label.encode()).digest()[:_HASH_BYTES], "big")


def _get_first_byte(digest: int) -> int:
    return digest >> 8 * (_HASH_BYTES - 1)


def _count_rows_by_label(table: Table, name: str) -> Iterable[tuple[str, int]]:
    """Return the keys of a column's distinct values, each with its number of rows."""
    labels, codes = factorize(table.read_keys(name))
    rows = np.bincount(codes[codes >= 0], minlength=len(labels))
    return zip(labels, rows.tolist(), strict=True)


def _count_prefixes(table: Table, name: str, design: Design) -> Sums:
    """Count a column's rows by the byte that follows each kept prefix in their value's hash."""
    indices = {prefix: index for index, prefix in enumerate(design.prefixes[name])}
    later_bits = 8 * (_HASH_BYTES - design.depth - 1)

    counts = np.zeros((len(indices), _BYTE_VALUES))
    for label, rows in _count_rows_by_label(table, name):
        prefix, next_byte = divmod(_hash(label) >> later_bits, _BYTE_VALUES)
        if prefix in indices:
            counts[indices[prefix], next_byte] += rows
    return {"level rows": counts}


def _sum_spellings(table: Table, name: str, design: Design) -> Sums:
    """Count a column's rows under each kept hash, and sum the UTF-8 bytes of their values."""
    indices = {digest: index for index, digest in enumerate(design.prefixes[name])}

    counts = np.zeros(len(indices))
    spellings = np.zeros((len(indices), _LABEL_BYTES))
    for label, rows in _count_rows_by_label(table, name):
        index = indices.get(_hash(label))
        if index is not None:
            encoded = np.frombuffer(label.encode()[:_LABEL_BYTES], np.uint8)
            counts[index] += rows
            spellings[index, : len(encoded)] += float(rows) * encoded

    sums = {"level rows": counts, "bytes": spellings}
    if design.first_bytes:
        other_hashes = {_hash(label) for label, _ in _count_rows_by_label(table, name)} - indices.keys()
        sums["not guessed"] = np.array([any(_get_first_byte(h) in design.first_bytes[name] for h in other_hashes)])
    if not design.has_votes:
        return sums

    held_keys = {key: indices[_hash(key)] for key, _ in _count_rows_by_label(table, name) if _hash(key) in indices}
    declared_hashes = map(_hash, table.make_keys(name, table.get_declared_order(name)))
    declared = [indices[digest] for digest in dict.fromkeys(declared_hashes) if digest in indices]
    return {
        **sums,
        **spelling_votes.cast_votes(table, name, held_keys, len(indices)),
        "order": vote_on_order(declared, len(indices)).ravel(),
    }


def _extend_prefixes(design: Design, total: Sums) -> Design:
    """Extend each prefix by the bytes whose counts are neither zero nor suppressed."""
    extended: dict[str, list[int]] = {}
    start = 0
    for name, prefixes in design.prefixes.items():
        # The columns' counts were concatenated. Each prefix has a row, with one count per value of the next byte.
        counts = total["level rows"][start : start + len(prefixes)]
        start += len(prefixes)

        occurring = np.argwhere(counts > 0.5).tolist()  # the aggregation may round, and NaN fails the comparison
        extended[name] = [_BYTE_VALUES * prefixes[row] + byte for row, byte in occurring]
        _require_levels(name, len(extended[name]))
        if np.isnan(counts).any():
            design = design.add_remarks(describe_rare_values(name))

    depth = design.depth + 1
    if MERGES_SPELLINGS in total:
        design = replace(design, has_votes=True)
    return replace(design, stage="spell" if depth == _HASH_BYTES else "prefix", prefixes=extended, depth=depth)
