"""Footprints: checksums that tell the server whether two sums of one run differ in only a few people.

An answer gives away sums, such as that of a column over the rows that it uses, or over one of its groups. For each, a site hashes
every row's value and weight under a secret key, and adds the hashes up in a few buckets, one for each person. These sketches add
up over sites and over groups. Two differ in at most as many buckets as their sums differ in people, so a large difference may be
taken for a small one. :mod:`hansa.analytics.disclosure.near_sums` compares them.

They accompany the counts of the accounting, and only if the run has something to compare.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, cached_property, partial
from hashlib import shake_256
from typing import Final, NamedTuple, final

import msgspec
import numpy as np
from msgspec.structs import replace

from hansa.analytics.factors.labels import encode_levels, factorize
from hansa.analytics.factors.query import FactorQuery
from hansa.analytics.query import Answer, Query, State, Sums, get_weights
from hansa.analytics.table import SITE, SITE_ALIAS, Label, Table
from hansa.analytics.vectors import Shapes
from hansa.core.disclosure.tallies import count_people
from hansa.core.party import Party
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.query_facts.lookup import get_query_facts
from hansa.core.query_facts.record import QueryFacts
from hansa.core.rng import mix_bits
from hansa.core.tensor import Array
from hansa.presentation.effects import INTERCEPT

THREAT_MODEL: Final = ThreatModel(
    "The server learns how many people are behind each sum of a run, and in about how many two of them differ. In a set of"
    " very few people it can see that someone is also in another set, or has equal values in two columns. Without a site's"
    " key it can neither locate a row nor test a guess of a value. A site with the site scope sends no checksums."
)

MODULUS: Final = 2**16
"""That of a checksum. It is sent divided by :data:`_SCALE`, so that it is no larger than an ordinary count."""
_SCALE: Final = 2**12
_CHECKSUMS: Final = "@checksums"
_SIZES: Final = "@checksum sizes"
_ABSTENTIONS: Final = "@without checksums"

FLAG_CODES: Final = (0, 1, 2)
"""The values that a flag may have to get counts per level. The footprints are sent before its values are known."""

GROUPED_TABLE: Final = 0
GROUP_SIZES: Final = 1
OTHER: Final = 2
WITH_GAPS: Final = 3
"""The ranks of sums. A table that compares groups loses most by rounding, and the sizes of groups are never rounded. Last
come groups with a suppressed value, which even an equal total would reveal."""


class Footprint(msgspec.Struct, frozen=True, omit_defaults=True):
    """What the server knows of the people behind one sum.

    Args:
        column: the column that is summed.
        rank: of two nearly equal sums, that with the lower rank stays exact.
        people: their number, in which a person counts with the fraction of their rows that is summed; NaN if it is unknown.
        checksums: one for each bucket; none if a site sent none.
        within: names the group or the covariate to which the sum is limited; empty for a total.
        has_own_line: whether the answer has a line for the column, which can be rounded alone.
        is_derived: whether the plan defines the column.
        path: the names of the analyses that lead to the answer.
        counted_variable: the covariate whose counts per level give this sum away; empty if the estimates do.
        is_fine: whether the sites allow fine rounding.
        is_centred: whether the numbers would be the same if a constant were added to the column, so that they lack its sum.
        line: the only line of a model that gives the sum; empty if any may.
        is_nearly_implied: whether a model implies a nearly equal sum, such as that its residuals add up to zero.
    """

    column: str
    rank: int
    people: float
    checksums: list[int] = []
    within: str = ""
    has_own_line: bool = False
    is_derived: bool = False
    path: tuple[str, ...] = ()
    counted_variable: str = ""
    is_fine: bool = False
    is_centred: bool = False
    line: str = ""
    is_nearly_implied: bool = False


class _Sum(NamedTuple):
    """The sum of a column: over all used rows, over those with one level of a factor, or times a covariate."""

    column: str
    other: str = ""
    level: int | None = None
    counted_variable: str = ""


async def derive_key(me: Party) -> bytes:
    """Return a party's key for a whole run. It is a signature that never leaves the party, and those are deterministic."""
    return await me.sign("footprints", b"")


@final
@dataclass(frozen=True)
class FootprintLayout:
    """The sums that a query's answer gives away, in a state in which it knows its rows."""

    query: Query
    state: State
    min_rows: int

    @cached_property
    def _levels(self) -> Mapping[str, Sequence[Label]]:
        return self.query.get_levels(self.state) if isinstance(self.query, FactorQuery) else {}

    @cached_property
    def _facts(self) -> QueryFacts:
        return get_query_facts(self.query)

    @property
    def _grouping(self) -> str | None:
        """The column whose groups the query itself compares."""
        return self._facts.group_column or self._facts.treatment_column

    @cached_property
    def sums(self) -> list[_Sum]:
        """The sums, in the order in which their footprints are sent."""
        query = self.query
        if query.reveals == "no sums":
            return []

        omitted = query.list_omitted_covariates(self.state) if isinstance(query, FactorQuery) else []
        named = [name for name in dict.fromkeys(self._facts.analysed_columns) if name not in (SITE, *omitted)]
        columns = [name for name in named if name != self._grouping]
        sums = [_Sum(name) for name in (named if query.reveals == "lines" else columns)]

        others = [self._grouping] if self._grouping else list(self._levels)
        if self._facts.list_covariates is not None:
            # Only a linear or a saturated model can be solved for the products of its outcome with its covariates.
            covariates = [name for name in self._facts.list_covariates() if name not in omitted]
            is_solvable = self._facts.is_linear_model or len(covariates) == 1
            columns = [name for name in columns if name not in covariates]
            others = covariates if is_solvable else []
            sums += [term for name in covariates for term in self._list_counted_sums(name, columns)]

        for other in others:
            levels: Sequence[int | None] = range(len(self._levels[other])) if other in self._levels else [None]
            sums += [_Sum(name, other, level) for name in columns if name != other for level in levels]
        return sums

    def _list_counted_sums(self, covariate: str, outcomes: Sequence[str]) -> list[_Sum]:
        """Return the sums that the people and events per level of a model's covariate would give away."""
        if covariate in (SITE, SITE_ALIAS):
            return []

        levels = range(len(self._levels.get(covariate, FLAG_CODES)))
        totals = [_Sum(name, counted_variable=covariate) for name in (covariate, *outcomes)]
        return totals + [_Sum(name, covariate, level, covariate) for name in outcomes for level in levels]

    @property
    def _buckets(self) -> int:
        return 24 + 2 * self.min_rows

    @property
    def shapes(self) -> Shapes:
        """The shapes of what a site sends."""
        return {_CHECKSUMS: (len(self.sums), self._buckets), _SIZES: (len(self.sums), 3), _ABSTENTIONS: ()}

    def compute_sums(self, table: Table, key: bytes | None, min_people: int) -> dict[str, Array]:
        """Return a site's sketches.

        Args:
            table: its rows, which the query has already read.
            key: the result of :func:`derive_key`; None to send only the numbers of people.
            min_people: the site leaves out a sum over fewer of its own people.
        """
        sent = {name: np.zeros(shape) for name, shape in self.shapes.items()}
        sent[_ABSTENTIONS] += key is None
        selection = self.query.select_rows(self.state)
        if selection is None or not self.sums:
            return sent

        weights = get_weights(table) * selection.apply_filters(table)
        persons = table.persons
        row_secrets, person_secrets, fractions = _identify_rows(table, key or b"")
        buckets = (person_secrets % np.uint64(self._buckets)).astype(np.intp)
        read_values = cache(partial(_read_values, table))

        @cache
        def read_levels(name: str) -> Array:
            return encode_levels(table, name, self._levels[name]) if name in self._levels else read_values(name)

        for index, (column, other, level, _) in enumerate(self.sums):
            factors = weights
            is_hidden_site_term = self.query.adjusts_for_site and table.is_site(other)
            if is_hidden_site_term or (other and not _was_read(table, other)):
                continue
            if other:
                factors = weights * (read_values(other) if level is None else read_levels(other) == level)

            values = read_values(column)
            is_summed = (np.abs(factors) > 0) & ~np.isnan(values)
            people = count_people(persons, is_summed)
            if people < min_people:
                continue

            sent[_SIZES][index] = people, fractions[is_summed].sum(), table.is_variable(column)
            if key is not None:
                hashes = _hash_rows(row_secrets[is_summed], values[is_summed], factors[is_summed])
                sent[_CHECKSUMS][index] = np.bincount(buckets[is_summed], hashes, self._buckets) % MODULUS / _SCALE
        return sent

    def read(self, total: Sums) -> list[Footprint]:
        """Return the footprints in the sites' total, other than those of sums that are too small to be released."""
        all_checksums = np.rint(total[_CHECKSUMS] * _SCALE).astype(np.int64) % MODULUS
        has_checksums = total[_ABSTENTIONS] < 0.5

        footprints = []
        for term, checksums, sizes in zip(self.sums, all_checksums.tolist(), total[_SIZES].tolist(), strict=True):
            people, fractions, deriving_sites = sizes
            if round(people) >= self.min_rows:
                footprints.append(
                    self.describe(term, fractions, checksums if has_checksums else [], deriving_sites > 0.5)
                )
        return footprints

    def describe(self, term: _Sum, people: float, checksums: list[int], is_derived: bool) -> Footprint:
        """Return the footprint of one of :attr:`sums`."""
        reveals = self.query.reveals
        rank = OTHER
        if reveals == "group sizes" or term.column == self._grouping:
            rank = GROUP_SIZES
        elif (reveals == "lines" and self._grouping) or (reveals == "counts" and self._levels):
            rank = GROUPED_TABLE

        levels = self._levels.get(term.other, FLAG_CODES)
        within = term.other if term.level is None else f"{term.other}={levels[term.level]}"
        return Footprint(
            term.column,
            rank,
            round(people, 6),
            checksums,
            within,
            reveals == "lines",
            is_derived,
            counted_variable=term.counted_variable,
        )


def narrow_to_intercept(
    footprints: Sequence[Footprint], covariates: Collection[str], answer: Answer
) -> list[Footprint]:
    """Return the footprints of a model in which only the intercept, if it has one, gives the sums of these covariates."""
    of_model = []
    of_intercept = []
    for footprint in footprints:
        is_centred = footprint.column in covariates and not footprint.counted_variable
        of_model.append(replace(footprint, is_centred=is_centred))
        if is_centred and INTERCEPT in answer.rows:
            of_intercept.append(replace(footprint, line=INTERCEPT))

    return of_model + of_intercept


def _identify_rows(table: Table, key: bytes) -> tuple[Array, Array, Array]:
    """Return for each row 64 secret bits, those of its person, and its fraction of that person's rows at the site."""
    rows = table.to_typed().source_rows
    persons = table.persons
    all_persons = table.before_criteria().persons
    if persons is None or all_persons is None:
        return _draw_secrets(b"row" + key, rows), _draw_secrets(b"person" + key, rows), np.ones(len(rows))

    fractions = 1 / np.bincount(all_persons)[persons]
    return _draw_secrets(b"row" + key, rows), _draw_secrets(b"person" + key, persons), fractions


def _draw_secrets(key: bytes, indices: Array) -> Array:
    stream = shake_256(key).digest(8 * (int(indices.max(initial=0)) + 1))
    return np.frombuffer(stream, "<u8")[indices]


def _hash_rows(secrets: Array, values: Array, factors: Array) -> Array:
    """Return a hash of each row's value and factor. None is zero, so that a single further row always changes a checksum."""
    hashes = secrets
    for numbers in (values, factors):
        bits = (numbers.astype(np.float64) + 0.0).view(np.uint64)  # -0.0 becomes 0.0
        hashes = mix_bits(mix_bits(hashes ^ bits) + secrets)
    return np.asarray(hashes % np.uint64(MODULUS - 1) + 1.0)


def _was_read(table: Table, name: str) -> bool:
    """Return whether the query has read a column, and so the policy allows it. Another setting may name no column at all."""
    return table.has_read(SITE if table.is_site(name) else _remove_category(table, name))


def _remove_category(table: Table, name: str) -> str:
    return name.partition("=")[0] if table.is_indicator(name) else name


def _read_values(table: Table, name: str) -> Array:
    """Return a number that identifies each row's value, and NaN for none. An indicator stands for its whole column."""
    if table.is_site(name) or not _was_read(table, name):
        return np.full(len(table), np.nan)

    column = table.read_column(_remove_category(table, name))
    if column.kind != "string":
        numbers = column.to_float64()
        return np.where(np.isfinite(numbers), numbers, np.nan)

    labels, codes = factorize(column)
    hashes = [int.from_bytes(shake_256(label.encode(errors="replace")).digest(6)) for label in labels]
    return np.array([*hashes, np.nan])[codes]  # the code -1 of a missing value selects the last entry
