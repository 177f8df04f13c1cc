"""The choice of the columns on which a vertical plan matches rows, and the overlap that its PSI will find.

Equal values do not prove that two columns name the same people, because many tables number their own rows from 1. A wrong
match trains on the columns of other people without any error, so the names count too, and a doubtful case is left to the user.
"""

from __future__ import annotations

import re
import warnings
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import product
from typing import Final, NamedTuple

import numpy as np

from hansa.core.table.spelling import fold, fold_category
from hansa.core.tensor import Array
from hansa.data.id_services import NORMALIZE_IDS
from hansa.data.key_names import CONTACT, KEY, PERSON_KEY, is_named
from hansa.data.option_values import parse_list
from hansa.data.readers.categorical_columns import FEW_CATEGORIES
from hansa.data.readers.detection.identifiers import are_unique, is_integer_key
from hansa.data.readers.detection.key_evidence import MIN_EVIDENCE
from hansa.errors import DataError, nearest
from hansa.starter.names import reduce_to_letters
from hansa.starter.site_columns import SiteColumn
from hansa.starter.vertical.tables import PartyTable

DEFAULT_RULE: Final = "text"
MIN_SHARED: Final = 50
"""With fewer shared rows, the training rows do not fill two leaves of a tree."""
_ROW_INDEX: Final = re.compile(r"(unnamed|column)? ?\d*|x|index|idx|row ?(names?|id|no|number)?")
_MIN_AGREEMENT: Final = 0.8
"""Two companies' records of one person differ now and then, so they need not agree in every row."""


@dataclass(eq=False)
class Identifier:
    """A column that may identify a table's rows, or the columns that the user has named for that."""

    table: PartyTable
    columns: Sequence[SiteColumn]
    _normalized: dict[str, list[bytes]] = field(default_factory=dict)

    @property
    def name(self) -> str:
        """The value of the option ``ids``."""
        return ",".join(column.name for column in self.columns)

    @property
    def is_stated(self) -> bool:
        """Whether the user has named it."""
        return bool(self.table.file.modelling.get("ids"))

    @cached_property
    def cells(self) -> Array:
        """The ID of each row, as the file spells it."""
        return self.table.read_ids(tuple(column.name for column in self.columns))

    @cached_property
    def has_letters(self) -> bool:
        """Whether most IDs have a letter."""
        return bool(np.mean([any(map(str.isalpha, text)) for text in self.cells.ravel().tolist()]) > 0.5)

    @cached_property
    def is_unique(self) -> bool:
        """Whether most rows with an ID have their own."""
        return 4 * self.count_duplicates(DEFAULT_RULE) < len(self.index(DEFAULT_RULE))

    @cached_property
    def counts_rows(self) -> bool:
        """Whether the values are merely the rows' positions."""
        (part,) = self.columns[0].parts
        return bool(part.kind == "integer" and part.values[0] in (0, 1) and (np.diff(part.values) == 1).all())

    def normalize(self, rule: str) -> list[bytes]:
        """Return each row's ID as the PSI compares it; empty if it is unusable."""
        if rule not in self._normalized:
            normalize_ids = NORMALIZE_IDS.load()
            try:
                self._normalized[rule] = list(normalize_ids(self.cells, [rule] * len(self.columns)))
            except DataError as error:
                raise DataError(f"{self.table.file.path}, column '{self.name}': {error}") from None
        return self._normalized[rule]

    def index(self, rule: str) -> dict[bytes, int]:
        """Return the first row of each usable ID."""
        first_rows: dict[bytes, int] = {}
        for row, key in enumerate(self.normalize(rule)):
            if key:
                first_rows.setdefault(key, row)
        return first_rows

    def count_duplicates(self, rule: str) -> int:
        """Return the number of rows that repeat an earlier row's ID."""
        usable = list(filter(None, self.normalize(rule)))
        return len(usable) - len(set(usable))


class Match(NamedTuple):
    """Each table's identifier, the PSI's normalization rule, and the rows of each shared ID, shape (IDs, tables)."""

    identifiers: Sequence[Identifier]
    rule: str
    rows: Array

    def describe(self) -> str:
        """Return the names of the ID columns."""
        return " = ".join(dict.fromkeys(identifier.name for identifier in self.identifiers))


def match_tables(tables: Sequence[PartyTable], target: str) -> Match:
    """Find the identifier that all tables share. The guest's table comes first, and the overlap may be empty.

    Raises:
        DataError: there is none or several, or a table looks like a further site of a horizontal plan.
    """
    guest, *hosts = tables
    guest_keys = _list_identifiers(guest, tables)
    pairs_by_host = [_list_pairs(guest_keys, _list_identifiers(host, tables)) for host in hosts]

    for host, pairs in zip(hosts, pairs_by_host, strict=True):
        if _is_further_site(guest, host, pairs):
            raise DataError(
                f"{host.file.path} has no column '{target}' for target, but is otherwise like {guest.file.path}; add or"
                " rename the column, or leave the table out. If it holds further features of the same people,"
                f" {_ask_for_ids(guest, host)}"
            )

    usable = [
        key for key in guest_keys if all(any(key in pair.identifiers for pair in pairs) for pairs in pairs_by_host)
    ]
    for host, pairs in zip(hosts, pairs_by_host, strict=True):
        if not pairs or (not usable and all(pairs_by_host)):
            raise DataError(
                f"{host.file.path} has no column '{target}' for target, and no identifier was found that all tables"
                f" share; add the target to every table or, for a vertical plan, {_ask_for_ids(guest, host)}"
            )

    chosen = []
    for pairs in pairs_by_host:
        guest_key, host_key = _choose_pair([pair for pair in pairs if pair.identifiers[0] in usable]).identifiers
        usable = [guest_key]
        chosen.append(host_key)
    return _intersect([*usable, *chosen])


def _ask_for_ids(guest: PartyTable, host: PartyTable) -> str:
    return f"name the ID columns, as in --data '{guest.file.path}?ids=COLUMN' '{host.file.path}?ids=COLUMN'"


def _list_identifiers(table: PartyTable, tables: Sequence[PartyTable]) -> list[Identifier]:
    """Return the identifier that the user has named for a table, or else its columns that may be one."""
    stated = parse_list(table.file.modelling.get("ids", ""))
    for name in stated:
        if fold(name) not in table.columns:
            raise DataError(f"{table.file.path} has no column '{name}' for ids; {nearest(name, table.raw.columns)}")

    for other in (table, *tables):
        names = [fold(name) for name in parse_list(other.file.modelling.get("ids", ""))]
        if names and table.columns.keys() >= set(names):
            return [Identifier(table, [table.columns[name] for name in names])]

    # A column with several rows for each person is recognized by its namesake in a table that has one.
    keys = {reduce_to_letters(name) for other in tables for name, column in other.columns.items() if _is_key(column)}
    columns = [column for name, column in table.columns.items() if reduce_to_letters(name) in keys and column.values]
    return [Identifier(table, [column]) for column in columns]


def _is_key(column: SiteColumn) -> bool:
    if not column.values or column.kinds == {"date"} or is_named(_ROW_INDEX, column.name):
        return False

    (values,) = column.values
    distinct = len(np.unique(values))
    if column.kinds == {"real"}:  # an ID that is too long for an integer, or that a spreadsheet has rounded
        return is_named(PERSON_KEY, column.name) and bool((values % 1 == 0).all())
    if is_named(PERSON_KEY, column.name) and distinct > FEW_CATEGORIES:
        return True
    if column.kinds == {"string"} or is_named(KEY, column.name) or is_named(CONTACT, column.name):
        return distinct > MIN_SHARED or are_unique(values)

    # Amounts that never repeat within a table are too sparse for many to recur in another by chance.
    return column.kinds == {"integer"} and (distinct == len(values) or is_integer_key(column.name, column.values))


def _list_pairs(guest_keys: Sequence[Identifier], others: Sequence[Identifier]) -> list[Match]:
    """Return the plausible matches of the guest's table with a host's, the best one first."""
    namesakes = {reduce_to_letters(key.name) for key in guest_keys} & {reduce_to_letters(key.name) for key in others}

    pairs = []
    for keys in product(guest_keys, others):
        # A column is compared only with its namesake, except that one table's "id" may be another's "customer_id".
        names = {reduce_to_letters(key.name) for key in keys}
        if len(names) > 1 and (names & namesakes) - {"id"}:
            continue

        is_expected = all(key.is_stated or is_named(PERSON_KEY, key.name) for key in keys)
        is_chance = not _are_related(keys) and any(key.counts_rows for key in keys)
        are_categories = not any(key.is_stated or key.is_unique for key in keys)
        if not is_expected and (is_chance or are_categories):
            continue

        pair = _intersect(keys)
        if is_expected or len(pair.rows) >= MIN_EVIDENCE:
            pairs.append(pair)
    return sorted(pairs, key=lambda pair: (_rank(pair), len(pair.rows)), reverse=True)


def _are_related(keys: Sequence[Identifier]) -> bool:
    """Return whether the columns' names, or the user, say that they hold the same kind of ID."""
    are_namesakes = len({reduce_to_letters(key.name) for key in keys}) == 1
    return are_namesakes or all(key.is_stated or is_named(PERSON_KEY, key.name) for key in keys)


def _rank(pair: Match) -> tuple[bool, ...]:
    keys = pair.identifiers
    are_positions = all(key.counts_rows for key in keys)
    is_contact = any(is_named(CONTACT, key.name) for key in keys)
    return not are_positions, len(pair.rows) > 0, _are_related(keys) and not is_contact


def _choose_pair(pairs: Sequence[Match]) -> Match:
    """Return the best pair, unless an equally plausible one joins other rows."""
    best, *alternatives = pairs
    guest, host = best.identifiers
    remedy = _ask_for_ids(guest.table, host.table)

    partners = dict(best.rows.tolist())
    for alternative in alternatives:
        agreeing = sum(partners.get(row) == partner for row, partner in alternative.rows.tolist())
        if _rank(alternative) == _rank(best) and agreeing < _MIN_AGREEMENT * len(alternative.rows):
            raise DataError(f"'{best.describe()}' and '{alternative.describe()}' match different rows; {remedy}")

    doubt = ""
    if guest.counts_rows and host.counts_rows:
        doubt = "both merely count their table's rows"
    elif reduce_to_letters(guest.name) != reduce_to_letters(host.name) and not guest.has_letters:
        doubt = "numbers under different names may be equal by chance"

    if doubt and len(best.rows) and not (guest.is_stated or host.is_stated):
        warnings.warn(
            f"the plan matches '{guest.name}' of {guest.table.node} with '{host.name}' of {host.table.node}, but {doubt};"
            f" unless they name the same people, {remedy}",
            stacklevel=2,
        )
    return best


def _intersect(keys: Sequence[Identifier]) -> Match:
    """Match rows by the strictest rule that finds the most. A rule must not merge two IDs of one table."""
    # Letters in two tables may be all that tells their people apart, as in A17 and B17.
    rules = [DEFAULT_RULE]
    lettered = sum(key.has_letters for key in keys)
    if lettered == 0:
        rules.append("number")
    if lettered <= 1 and _are_related(keys):
        rules.append("digits")

    matches = []
    for rule in rules:
        if all(key.count_duplicates(rule) <= key.count_duplicates(DEFAULT_RULE) for key in keys):
            indexes = [key.index(rule) for key in keys]
            shared = list(indexes[0])
            for index in indexes[1:]:
                shared = [person for person in shared if person in index]

            rows = np.array([[index[person] for person in shared] for index in indexes], np.int64).T
            matches.append(Match(keys, rule, rows))
    return max(matches, key=lambda match: len(match.rows))


def _is_further_site(guest: PartyTable, host: PartyTable, pairs: Sequence[Match]) -> bool:
    """Return whether a table has mostly the guest's columns, and nothing shows that it says more of the same people."""
    keys = pairs[0].identifiers if pairs else []
    if any(key.is_stated for key in keys):
        return False

    key_names = {key.name for key in keys}
    guest_columns, other = (
        {reduce_to_letters(name): column for name, column in table.columns.items() if column.name not in key_names}
        for table in (guest, host)
    )
    shared = guest_columns.keys() & other.keys()
    if other and shared == other.keys():
        return True
    if 2 * len(shared) <= len(guest_columns) or 2 * len(shared) < len(other):
        return False
    return not pairs or not any(_agree(guest_columns[name], other[name], pairs[0].rows) for name in shared)


def _agree(guest_column: SiteColumn, other: SiteColumn, rows: Array) -> bool:
    """Return whether the matched rows have the same values far more often than by chance, by Cohen's kappa."""
    if len(rows) < MIN_EVIDENCE:
        return False

    first = [fold_category(str(cell)) for cell in guest_column.parts[0].take(rows[:, 0]).to_list()]
    second = [fold_category(str(cell)) for cell in other.parts[0].take(rows[:, 1]).to_list()]
    observed = sum(left == right for left, right in zip(first, second, strict=True)) / len(rows)

    frequencies = Counter(second)
    by_chance = sum(frequencies[cell] for cell in first) / len(rows) ** 2
    return observed - by_chance > _MIN_AGREEMENT * (1 - by_chance)
