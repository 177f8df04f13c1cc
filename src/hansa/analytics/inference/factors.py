"""The base of queries on categorical columns, whose first rounds settle each column's levels.

    types    which covariates hold strings; only for regressions
    prefix   four rounds that count the rows under prefixes of each value's 32-bit hash, one more byte per round, and
             keep the prefixes that are no small cell (a prefix tree, as in TrieHH); only if the plan gives no levels
    spell    the sum of the UTF-8 bytes under each remaining hash, which divided by its count is the level
    count    the complete rows per level. Empty levels and small cells are dropped with their rows, until none is left

No later sum covers a level with fewer than ``min_rows`` rows, and such a level is never spelled.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import ClassVar, Final, Literal

import msgspec
import numpy as np
from msgspec.structs import replace

from hansa.analytics.inference.labels import Label, encode_levels, factorize, format_level, holds_text, sort_levels
from hansa.analytics.query import Answer, Query, State, Sums
from hansa.analytics.table import Table
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.tensor import Array
from hansa.errors import RunError

THREAT_MODEL: Final = ThreatModel(
    "The server sees the number of rows per group or factor level, even one. Levels that the plan omits are discovered:"
    " the server and all parties learn those with at least ``min_rows`` rows. Of a rarer value the server sees a count"
    " under a prefix of its hash, against which it can test a guess."
)

MAX_LEVELS: Final = 256
"""The maximum number of discovered levels per column."""
_HASH_BYTES: Final = 4
_LABEL_BYTES: Final = 256
_RECOUNTS: Final = 8
PREPARATION_ROUNDS: Final = 2 + _HASH_BYTES + _RECOUNTS
"""The maximum number of rounds before a query's own."""


class Design(msgspec.Struct, frozen=True):
    """The public outcome of the preparatory rounds so far.

    Args:
        stage: the next round's task; ``"query"`` once the levels are settled.
        levels: each categorical column's levels.
        prefixes: for each column under discovery, the hash prefixes that are no small cell.
        depth: their length in bytes.
        remarks: sentences for the answer.
    """

    stage: Literal["types", "prefix", "spell", "count", "query"]
    levels: dict[str, list[float | str]]
    prefixes: dict[str, list[int]] = {}
    depth: int = 0
    remarks: list[str] = []

    def to_state(self, arrays: State | None = None) -> State:
        """Return the public state with this design and a query's own arrays."""
        return {**(arrays or {}), "design": np.frombuffer(msgspec.json.encode(self), np.uint8)}

    def add_remarks(self, *remarks: str) -> Design:
        """Return the design with further remarks, none twice."""
        return replace(self, remarks=list(dict.fromkeys([*self.remarks, *remarks])))


class FactorQuery(Query):
    """A query whose own rounds start once the levels of its categorical columns are settled."""

    supports_weights: ClassVar[bool] = True
    tests: ClassVar[bool] = True
    _counts_levels: ClassVar[bool] = True

    @abstractmethod
    def _declare_levels(self) -> Mapping[str, Sequence[Label]]:
        """Return the categorical columns with the plan's levels; none for a column whose levels are to be discovered."""

    def _list_covariates(self) -> Sequence[str]:
        """Return the columns that are factors if they hold strings."""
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

    def check(self, table: Table) -> None:
        self._read_numbers(table)

        # Each column is read as the rounds will read it, so that the parties can compare their category orders.
        for name in self._list_undeclared():
            holds_text(table, name)

        for name, levels in self._declare_levels().items():
            encode_levels(table, name, levels)

    def first(self) -> State:
        """Return the initial public state."""
        declared = self._declare_levels()
        design = Design("types", {name: list(map(_to_plain, levels)) for name, levels in declared.items()})
        return (design if self._list_undeclared() else self._start_discovery(design)).to_state()

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        design = self._read_design(state)
        prefixes = sum(map(len, design.prefixes.values()))
        if design.stage == "query":
            return self._get_shapes(design, state)

        shapes: dict[str, dict[str, tuple[int, ...]]] = {
            "types": {"types": (len(self._list_undeclared()), 2)},
            "prefix": {"level rows": (prefixes, 256)},
            "spell": {"level rows": (prefixes,), "bytes": (prefixes, _LABEL_BYTES)},
            "count": {"level rows": (sum(map(len, design.levels.values())),), "unlisted": (len(design.levels),)},
        }
        return shapes[design.stage]

    def sums(self, table: Table, state: State) -> Sums:
        design = self._read_design(state)
        if design.stage == "query":
            return self._compute_sums(table, design, state)

        self._read_numbers(table)  # invalid values fail in the first round, not after the discovery
        if design.stage == "types":
            kinds = [(holds_text(table, name), table.read_column(name).valid.any()) for name in self._list_undeclared()]
            return {"types": np.array([(text and present, present and not text) for text, present in kinds], float)}

        if design.stage == "count":
            complete = self._find_complete_rows(table, design)
            codes = [encode_levels(table, name, levels)[complete] for name, levels in design.levels.items()]
            listed = np.min(codes, axis=0) >= 0
            sizes = map(len, design.levels.values())
            counts = [np.bincount(code[listed], minlength=size) for code, size in zip(codes, sizes, strict=True)]
            return {"level rows": np.concatenate(counts), "unlisted": np.array([(code < 0).any() for code in codes])}

        parts = [_count_hashes(table, name, design) for name in self._list_candidates() if name in design.prefixes]
        return {name: np.concatenate([part[name] for part in parts]) for name in parts[0]}

    def next(self, state: State, total: Sums) -> State | Answer:
        """Return the next round's public state, or the answer, from the aggregated sums."""
        design = self._read_design(state)
        if design.stage == "query":
            return self._advance(design, state, total)

        steps = {
            "types": self._settle_types,
            "prefix": _extend_prefixes,
            "spell": self._spell_levels,
            "count": self._drop_small_levels,
        }
        return steps[design.stage](design, total).to_state()

    def _select_rows(self, table: Table, design: Design) -> tuple[Array, dict[str, Array], Array]:
        """Return the mask of the rows that the query covers, with their level indices by column and their weights."""
        codes = {name: encode_levels(table, name, levels) for name, levels in design.levels.items()}
        mask = np.all([self._find_complete_rows(table, design), *(code >= 0 for code in codes.values())], axis=0)
        weights = table.weights
        selected = {name: code[mask] for name, code in codes.items()}
        return mask, selected, np.ones(mask.sum()) if weights is None else weights[mask]

    def _find_complete_rows(self, table: Table, design: Design) -> Array:
        numeric = table.columns([name for name in self._list_covariates() if name not in design.levels])
        complete: Array = np.isfinite(np.hstack([numeric, self._read_numbers(table)])).all(axis=1)
        for name in design.levels:
            complete &= table.read_column(name).valid

        weights = table.weights
        return complete if weights is None else complete & (weights > 0)

    def _read_design(self, state: State) -> Design:
        # A checkpoint of 0.2.0 has no design, and its query starts again.
        return msgspec.json.decode((state if "design" in state else self.first())["design"].tobytes(), type=Design)

    def _list_undeclared(self) -> list[str]:
        return [name for name in self._list_covariates() if name not in self._declare_levels()]

    def _list_candidates(self) -> list[str]:
        return [*self._declare_levels(), *self._list_undeclared()]

    def _start_discovery(self, design: Design) -> Design:
        prefixes = {name: [0] for name, levels in design.levels.items() if not levels}
        if prefixes:
            return replace(design, stage="prefix", prefixes=prefixes)
        return self._start_counting(design)

    def _start_counting(self, design: Design) -> Design:
        return replace(design, stage="count" if design.levels and self._counts_levels else "query", prefixes={})

    def _settle_types(self, design: Design, total: Sums) -> Design:
        texts = []
        for name, (text, numeric) in zip(self._list_undeclared(), np.rint(total["types"]), strict=True):
            if text and numeric:
                raise RunError(
                    f"the column '{name}' holds strings at {text:.0f} of the parties and numbers at {numeric:.0f}",
                    remedy="correct the strings, or add the column to factors",
                )
            texts += [name] * bool(text)

        levels = design.levels | {name: [] for name in texts}
        return self._start_discovery(replace(design, levels=levels))

    def _spell_levels(self, design: Design, total: Sums) -> Design:
        spellings = iter(np.rint(total["bytes"] / total["level rows"][:, None]).astype(np.uint8))
        levels = dict(design.levels)
        for name, hashes in design.prefixes.items():
            labels = [next(spellings).tobytes().rstrip(b"\0").decode(errors="replace") for _ in hashes]
            if list(map(_hash, labels)) != hashes:
                raise RunError(
                    f"a value of '{name}' is longer than {_LABEL_BYTES} bytes or shares its hash with another",
                    remedy="list the column's values in the query",
                )
            levels[name] = list(sort_levels(labels))

        return self._start_counting(replace(design, levels=levels))

    def _drop_small_levels(self, design: Design, total: Sums) -> Design:
        counts = iter(np.rint(total["level rows"]))
        declared = self._declare_levels()

        kept = dict[str, list[float | str]]()
        remarks = list[str]()
        recount = False
        for (name, levels), unlisted in zip(design.levels.items(), np.rint(total["unlisted"]), strict=True):
            kept[name] = []
            if unlisted and name in self._list_covariates() and list(declared.get(name, ())) == levels:
                remarks.append(f"Rows whose {name} is not among its levels are excluded.")

            for level, count in zip(levels, counts, strict=False):
                if count > 0:
                    kept[name].append(level)
                    continue
                reason = "no complete rows" if count == 0 else "fewer than min_rows complete rows"
                remarks.append(f"{name} = {format_level(level)} has {reason} and is excluded.")
                recount |= count != 0 and len(design.levels) > 1  # its rows also leave the other columns' levels

            if not kept[name]:
                raise RunError(
                    f"a group has too few rows: no value of '{name}' that the query counts is in min_rows complete rows",
                    remedy="check the values' spelling, or lower min_rows",
                )

        return replace(design, stage="count" if recount else "query", levels=kept).add_remarks(*remarks)


def _to_plain(label: Label) -> float | str:
    return label if isinstance(label, float) else str(label)


def _hash(label: str) -> int:
    return int.from_bytes(sha256(label.encode()).digest()[:_HASH_BYTES], "big")


def _count_hashes(table: Table, name: str, design: Design) -> Sums:
    """Return one column's sums for a ``prefix`` or ``spell`` round."""
    labels, codes = factorize(table.read_column(name))
    rows = np.bincount(codes[codes >= 0], minlength=len(labels))
    indices = {prefix: index for index, prefix in enumerate(design.prefixes[name])}

    spells = design.stage == "spell"
    counts = np.zeros((len(indices), 256))
    spellings = np.zeros((len(indices), _LABEL_BYTES))
    for label, count in zip(labels, rows.tolist(), strict=True):
        digest = _hash(label)
        shift = 0 if spells else 8 * (_HASH_BYTES - design.depth)
        index = indices.get(digest >> shift)
        if index is not None:
            counts[index, 0 if spells else digest >> (shift - 8) & 255] += count
            encoded = np.frombuffer(label.encode()[:_LABEL_BYTES], np.uint8)
            spellings[index, : len(encoded)] += float(count) * encoded

    if spells:
        return {"level rows": counts[:, 0], "bytes": spellings}
    return {"level rows": counts}


def _extend_prefixes(design: Design, total: Sums) -> Design:
    extended = dict[str, list[int]]()
    start = 0
    for name, prefixes in design.prefixes.items():
        counts = total["level rows"][start : start + len(prefixes)]
        start += len(prefixes)
        extended[name] = [256 * prefixes[row] + byte for row, byte in np.argwhere(counts > 0.5).tolist()]
        if not 0 < len(extended[name]) <= MAX_LEVELS:
            problem = f"more than {MAX_LEVELS} distinct values" if extended[name] else "no value in min_rows rows"
            raise RunError(
                f"the column '{name}' is read as categorical, but has {problem}",
                remedy="list the values to use in the query, or remove the column",
            )

        if np.isnan(counts).any():
            design = design.add_remarks(f"Rows whose {name} occurs in fewer than min_rows rows are excluded.")

    depth = design.depth + 1
    return replace(design, stage="spell" if depth == _HASH_BYTES else "prefix", prefixes=extended, depth=depth)
