"""The check of a query's leverages; :mod:`hansa.core.disclosure.leverage` has the rule.

Behind a secure sum, it follows the other tallies of a round, so that no products leave a site for a column that those reject:

1. The parties add up the Gram matrix of the design, in an exchange of its own.
2. The server sends that matrix as the support's finding. Beside the round's sums, each party flags the columns to blame.
3. If a column is flagged, the server discards the sums. A table goes on without that column, and a model without the person.

A site whose sums must be safe on their own takes no part in this. It uses its own Gram matrix, and sends zeros if it fails.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass
from itertools import compress
from typing import Final, final

import numpy as np

from hansa.analytics.query import Sums
from hansa.analytics.table import Table
from hansa.core.disclosure import Criteria, Findings, Support
from hansa.core.disclosure.leverage import compute_gram, find_blamed_columns, find_isolated_rows
from hansa.core.disclosure.supports import SingledOut
from hansa.core.tensor import Array

_IDENTITY_LIMIT: Final = 0.999
"""Above this leverage, some columns satisfy a linear identity for everyone but one person."""
_HEAVY_TAIL_LIMIT: Final = 0.99
_MAX_VALUE: Final = 1e35
_UNITS: Final = 2.0 ** np.array([[-160], [0], [160]])
"""Squares of values span more than the range of a secure sum, so each product is sent in the unit that suits it."""
_MAX_IN_UNIT: Final = 2.0**100


@final
class HighLeverage(SingledOut):
    """Someone has too much leverage in the design ``support``, whose Gram matrix is ``gram``, because of the ``blamed`` columns."""

    def __init__(self, blamed: Sequence[str], support: str, gram: Array) -> None:
        super().__init__(
            f"'{blamed[0]}' gives one person so much leverage that the result would reveal their values",
            remedy="take its logarithm, or remove it from the query",
            choices=[blamed],
        )
        self.support = support
        self.gram = gram


@final
@dataclass(frozen=True)
class Leverage(Support[Table]):
    """The columns of a design, of which no linear combination may rest on one person.

    Args:
        labels, values: as in :class:`~hansa.core.disclosure.Variation`.
        has_only_means: whether the answer has no products of the columns. To combine means, a reader must know the
            coefficients beforehand, so only an almost exact identity between several columns counts.
        screen: the name of a support whose finding marks the columns that are suppressed in any case; empty for none.
    """

    labels: Sequence[str]
    values: Callable[[Table], Array]
    _: KW_ONLY
    has_only_means: bool = False
    screen: str = ""

    def __post_init__(self) -> None:
        object.__setattr__(self, "is_fixed", True)
        object.__setattr__(self, "guards_inference", True)

    @property
    def products_shape(self) -> tuple[int, ...]:
        """The shape of :meth:`sum_products`."""
        size = 1 + len(self.labels)
        return (len(_UNITS), size * (size + 1) // 2)

    def sum_products(self, table: Table, findings: Findings) -> Array:
        """Return the upper triangle of a site's Gram matrix, encoded for a secure sum."""
        rows, _, _, weights = self._read_rows(table)
        if self.screen:
            rows[:, findings[self.screen]] = 0

        gram = compute_gram(rows, weights)
        in_units = gram[np.triu_indices(len(gram))] / _UNITS
        fits = np.abs(in_units) < _MAX_IN_UNIT
        return np.where(fits.cumsum(axis=0) == 1, in_units, 0.0)

    def read_products(self, total: Array) -> Array:
        """Return the pooled Gram matrix, from the sum of the sites' :meth:`sum_products`."""
        upper = self.pass_all()
        upper[np.triu_indices(len(upper))] = (total * _UNITS).sum(axis=0)
        gram: Array = upper + np.triu(upper, 1).T
        return gram

    def flag_columns(self, table: Table, gram: Array | None = None) -> Array:
        """Return the mask of the columns that a site blames, given the pooled Gram matrix or else its own."""
        rows, is_complete, persons, weights = self._read_rows(table)
        if gram is None:
            gram = compute_gram(rows, weights)
        if self.has_only_means:
            return _find_identities(gram, rows, persons)
        if is_complete.all():
            return find_blamed_columns(gram, rows, persons, weights)

        # An imputed value can raise a row's leverage, so an incomplete row only counts if it breaks an identity.
        complete_weights = is_complete * (1.0 if weights is None else weights)
        is_blamed = find_blamed_columns(gram, rows, persons, complete_weights)
        is_blamed |= find_blamed_columns(gram, rows, persons, weights, limit=_IDENTITY_LIMIT)
        return is_blamed

    def find_isolated_rows(self, table: Table, gram: Array, weights: Array | None = None) -> Array:
        """Return the mask of a model's rows whose person has too much leverage. ``weights`` replace the table's."""
        is_used = np.isfinite(self.values(table)).any(axis=1)
        rows, _, persons, row_weights = self._read_rows(table)
        if persons is None:
            persons = np.arange(len(rows))
        if weights is not None:
            row_weights = weights[is_used]

        is_isolated = np.zeros(len(table), bool)
        is_isolated[is_used] = find_isolated_rows(gram, rows, persons, row_weights)
        return is_isolated

    def tally(self, source: Table) -> Array:
        # The declared shape is empty, so this is never pooled.
        return self.flag_columns(source)

    def assess(self, tally: Array, criteria: Criteria) -> Array:
        return self.judge(tally, self.pass_all())

    def judge(self, flags: Array, gram: Array) -> Array:
        """Return the finding for the sum of the sites' :meth:`flag_columns` with this Gram matrix.

        Raises:
            HighLeverage: a column is flagged.
        """
        blamed = list(compress(self.labels, flags > 0.5))
        if blamed:
            raise HighLeverage(blamed, self.name, gram)
        return self.pass_all()

    def pass_all(self) -> Array:
        size = 1 + len(self.labels)
        return np.zeros((size, size))

    def _read_rows(self, table: Table) -> tuple[Array, Array, Array | None, Array | None]:
        """Return the rows with a value, imputed by the site's means; which are complete; their persons; and their weights."""
        values = self.values(table)
        is_used = np.isfinite(values).any(axis=1)
        rows = values.T.compress(is_used, axis=1).T  # by column, as the design is
        is_present = np.isfinite(rows)
        rows.clip(-_MAX_VALUE, _MAX_VALUE, out=rows)
        if not is_present.all():
            means = rows.sum(axis=0, where=is_present) / np.maximum(is_present.sum(axis=0), 1)
            rows = np.where(is_present, rows, means)

        persons = None if table.persons is None else table.persons[is_used]
        weights = None if table.weights is None or self.has_only_means else table.weights[is_used]
        return rows, np.asarray(is_present.all(axis=1)), persons, weights


def _find_identities(gram: Array, rows: Array, persons: Array | None) -> Array:
    """Return the mask of the columns that are a linear combination of others for all but one person."""
    # With hardly more rows than columns, some such combination exists by chance, and nobody knows it.
    if gram[0, 0] < 2 * len(gram):
        return np.zeros(rows.shape[1], bool)

    # A column with a heavy tail has such a leverage on its own, and keeps its mean.
    is_blamed = find_blamed_columns(gram, rows, persons, limit=_IDENTITY_LIMIT)
    for column in np.flatnonzero(is_blamed).tolist():
        own_gram = gram[np.ix_([0, 1 + column], [0, 1 + column])]
        is_blamed[column] = not find_blamed_columns(own_gram, rows[:, [column]], persons, limit=_HEAVY_TAIL_LIMIT).any()
    return is_blamed


def select_designs(supports: Sequence[Support[Table]]) -> list[Leverage]:
    """Return the supports whose leverages are checked."""
    return [support for support in supports if isinstance(support, Leverage)]


def select_unflagged(supports: Sequence[Support[Table]], findings: Findings) -> list[Leverage]:
    """Return the designs whose Gram matrix is pooled, so that their flags accompany the round's sums."""
    return [design for design in select_designs(supports) if np.any(findings.get(design.name, 0))]


def judge_flags(supports: Sequence[Support[Table]], findings: Findings, total: Sums) -> Findings:
    """Return the findings without the Gram matrices, which no later round or checkpoint needs.

    Raises:
        SingledOut: a party has flagged a column.
    """
    designs = select_unflagged(supports, findings)
    return {**findings, **{design.name: design.judge(total[design.name], findings[design.name]) for design in designs}}
