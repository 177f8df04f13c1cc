"""Supports: the ways in which a computation declares the sets of rows behind the numbers that it releases.

A support holds no rows, only a function that finds them in a site's data, so that a server without data can work with the
same declaration. It is used in three steps:

1. ``tally`` counts its rows at one site. The tallies of several sites add up.
2. ``assess`` judges a tally, a site's own or the pooled one. It raises :class:`DisclosureError` if nothing may be released,
   and otherwise returns a *finding*, such as the mask of the cells to suppress. A finding holds no small count.
3. ``withhold`` returns a site's sums without what the finding suppresses.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import NamedTuple, Protocol, TypeAlias, TypeVar, final

import numpy as np

from hansa.core.disclosure import tallies
from hansa.core.disclosure.rules import Criteria
from hansa.core.disclosure.suppression import (
    Margins,
    add_complementary_cells,
    add_empty_cells,
    find_small_cells,
    thin_steps,
)
from hansa.core.tensor import Array
from hansa.errors import RunError

Sums: TypeAlias = Mapping[str, Array]


class RowSource(Protocol):
    """What the checker needs to know of a site's rows."""

    def __len__(self) -> int:
        """Return the number of rows."""

    @property
    def persons(self) -> Array | None:
        """A non-negative integer per row that identifies its person; None if each row is one person."""

    @property
    def weights(self) -> Array | None:
        """The sample weights; None if there are none."""


Source = TypeVar("Source", bound=RowSource)
_Value = TypeVar("_Value")


class CohortRows(ABC):
    """The base of a :class:`RowSource` whose rows a plan's criteria have selected, and which serves several rounds."""

    @abstractmethod
    def before_criteria(self) -> RowSource:
        """Return all of the site's rows, including those that the criteria exclude."""

    @abstractmethod
    def remember(self, kind: str, key: object, compute: Callable[[], _Value]) -> _Value:
        """Return the result of ``compute``, or what it gave in an earlier call with the same ``kind`` and ``key``."""


class DisclosureError(RunError):
    """A result would rest on too few rows. The message quotes the plan, and never a count or a value."""


class LinearIdentity(NamedTuple):
    """States that the sum of some variables, each times its coefficient, equals a constant."""

    labels: list[str]
    coefficients: list[float]
    constant: float

    @staticmethod
    def of(labels: Sequence[str], coefficients: Array) -> LinearIdentity:
        """Return the identity that a combination is zero. Its first coefficient is that of a column of ones."""
        indices = np.flatnonzero(coefficients[1:])
        names = [labels[index] for index in indices.tolist()]
        return LinearIdentity(names, coefficients[1 + indices].tolist(), -float(coefficients[0]))


class SingledOut(DisclosureError):
    """Some variables single out a few people.

    A table may go on without the variables of any one of ``choices``.
    """

    def __init__(
        self,
        what: str,
        *,
        remedy: str = "",
        choices: Sequence[Sequence[str]] = (),
    ) -> None:
        super().__init__(what, remedy=remedy)
        self.choices = choices


@dataclass(frozen=True)
class Support[Source: RowSource]:
    """The base of supports.

    Args:
        name: identifies the support among those of one round.
        covers: the names of the sums that rest on its rows.
        is_fixed: whether a support of this name has the same rows in every round, so that one tally serves them all.
        guards_inference: whether it belongs to the rule ``check_inference``, and so passes where that rule is off.
        is_local: whether a site whose own rows fail it sends nothing, even to a secure sum. This is for sums that the
            server can split into the sites' terms.
        is_local_if_strict: the same, but only at a site with the rule ``check_implied_counts``.
        tally_key: equals that of an earlier support of this name only if both have the same tally on the same rows, so
            that a site may reuse it; None if it may not.
    """

    name: str
    _: KW_ONLY
    covers: tuple[str, ...] = ()
    is_fixed: bool = False
    guards_inference: bool = False
    is_local: bool = False
    is_local_if_strict: bool = False
    tally_key: object = None

    @property
    def tally_shape(self) -> tuple[int, ...]:
        """The shape of :meth:`tally`."""
        return (0,)

    def tally(self, source: Source) -> Array:
        """Count the support's rows at one site."""
        return np.zeros(self.tally_shape)

    def assess(self, tally: Array, criteria: Criteria) -> Array:
        """Return the finding for a tally.

        Raises:
            DisclosureError: nothing of this round may be released.
        """
        return self.pass_all()

    def assess_locally(self, tally: Array, criteria: Criteria) -> Array:
        """Return the finding for a site's own tally, if its sums must be safe on their own."""
        return self.assess(tally, criteria)

    def pass_all(self) -> Array:
        """Return the finding that suppresses nothing."""
        return np.zeros(0, bool)

    def withhold(self, sums: Sums, finding: Array) -> Sums:
        """Return the covered sums that a finding changes, with zeros in place of what it suppresses."""
        return {}

    def censor(self, tally: Array, finding: Array) -> Array:
        """Return what a site that shows no small count adds to the pooled tally, given its own tally and finding."""
        return np.zeros(self.tally_shape)


def _zero_where(sums: Sums, names: Sequence[str], hidden: Array) -> Sums:
    """Return the named sums with zeros in the hidden cells, which their leading axes index; nothing if none is hidden."""
    if not hidden.any():
        return {}

    withheld = {}
    for name in sums.keys() & names:
        withheld[name] = np.array(sums[name], np.float64)
        withheld[name][hidden] = 0
    return withheld


@final
@dataclass(frozen=True)
class Subset(Support[Source]):
    """The rows behind every sum that no other support covers, such as the complete cases of a regression.

    If they are too few, nothing is released. The finding is their number, against which a node checks its limits.

    Args:
        rows: returns the mask of the rows.
        description: the rows, as an error names them.
        parameters: the number of parameters that are fitted to the rows.
        derived_terms: the largest number of variables and weighted sums that the whole plan derives from one of its columns.
        levels: the largest number of levels of a categorical column.
        bins: the largest number of bins into which a column is divided.
        min_local_rows: the rows that a site needs if its own sums are visible, because fewer could be solved for.
    """

    rows: Callable[[Source], Array]
    _: KW_ONLY
    description: str = "complete rows"
    parameters: int = 0
    derived_terms: int = 0
    levels: int = 0
    bins: int = 0
    min_local_rows: int = 1

    @property
    def tally_shape(self) -> tuple[int, ...]:
        return (tallies.CELL_TALLIES,)

    def tally(self, source: Source) -> Array:
        members = np.where(self.rows(source), 0, -1)
        return tallies.tally_cells(members, 1, source.persons, source.weights).ravel()

    def assess(self, tally: Array, criteria: Criteria) -> Array:
        people, weight, squares = tally
        people = np.rint(people)
        min_rows = criteria.min_rows

        if find_small_cells(people, min_rows) or (people == 0 and criteria.hide_empty_cells):
            raise DisclosureError(f"too few rows: the query has fewer than min_rows = {min_rows} {self.description}")
        if criteria.check_dominance and tallies.find_dominated(weight, squares):
            raise DisclosureError(
                f"one of the {self.description} may hold more than half of their weight, and the result would reveal it",
                remedy="if the weights count people, the nodes' owners can set check_dominance = false",
            )
        return np.asarray(people)

    def assess_locally(self, tally: Array, criteria: Criteria) -> Array:
        if find_small_cells(tally[0], self.min_local_rows):
            raise DisclosureError(f"a site has fewer than {self.min_local_rows} {self.description}")
        return self.assess(tally, criteria)

    def pass_all(self) -> Array:
        return np.asarray(np.inf)

    def censor(self, tally: Array, finding: Array) -> Array:
        return tally


@final
@dataclass(frozen=True)
class Cells(Support[Source]):
    """Sets of rows that each have a number of their own, such as the bins of a histogram.

    The finding is the mask of the suppressed cells. The leading axes of each covered sum have the cells' shape.

    Args:
        shape: the shape of the cells.
        members: returns each row's cell as an index into the flattened shape, or -1 for none.
            :func:`~hansa.core.disclosure.tallies.tally_cells` has the forms for cells that overlap.
        covers_flat: further sums that rest on the cells, whose last axis is the flattened shape.
        margins: the totals that are assumed to be known.
        are_categories: whether the cells stand for values, so that a visible zero would tell that no row has one.
        compares_groups: whether the first axis lists disjoint groups, whose sizes another support checks. Such cells can
            have inner zeros, as those with both margins can.
        is_required: whether a suppressed cell prevents the whole round.
        is_required_locally: whether a site whose sums must be safe on their own withholds all of them if a cell fails.
    """

    shape: tuple[int, ...]
    members: Callable[[Source], Array]
    _: KW_ONLY
    covers_flat: tuple[str, ...] = ()
    margins: Margins = "none"
    are_categories: bool = True
    compares_groups: bool = False
    is_required: bool = False
    is_required_locally: bool = False

    @property
    def tally_shape(self) -> tuple[int, ...]:
        return (tallies.CELL_TALLIES, *self.shape)

    def tally(self, source: Source) -> Array:
        by_cell = tallies.tally_cells(self.members(source), math.prod(self.shape), source.persons, source.weights)
        return by_cell.reshape(self.tally_shape)

    def assess(self, tally: Array, criteria: Criteria) -> Array:
        people, weight, squares = tally
        people = np.rint(people)

        hidden = find_small_cells(people, criteria.min_rows)
        if criteria.check_dominance:
            hidden = hidden | tallies.find_dominated(weight, squares)
        if self.is_required and hidden.any():
            raise DisclosureError(f"a sum in '{self.name}' rests on fewer than min_rows = {criteria.min_rows} rows")

        if self.are_categories:
            are_inner = not hidden.any() and self._has_only_inner_zeros(people)
            hidden = add_empty_cells(people, hidden, self.margins, always=criteria.hides_zeros(are_inner=are_inner))
        return add_complementary_cells(people, np.asarray(hidden), self.margins, criteria.min_rows)

    def _has_only_inner_zeros(self, people: Array) -> bool:
        """Return whether cells of which none is small form a two-way table without an empty row or column."""
        is_two_way = self.margins == "both" or self.compares_groups
        return is_two_way and all(people.any(axis=axis).all() for axis in range(people.ndim))

    def assess_locally(self, tally: Array, criteria: Criteria) -> Array:
        hidden = self.assess(tally, criteria)
        if self.is_required_locally and hidden.any():
            raise DisclosureError(f"a site's own rows do not allow a sum in '{self.name}'")
        return hidden

    def pass_all(self) -> Array:
        return np.zeros(self.shape, bool)

    def withhold(self, sums: Sums, finding: Array) -> Sums:
        flat = {name: np.where(finding.ravel(), 0.0, sums[name]) for name in sums.keys() & self.covers_flat}
        return {**_zero_where(sums, self.covers, finding), **flat}

    def censor(self, tally: Array, finding: Array) -> Array:
        return np.where(finding, 0, tally)


@final
@dataclass(frozen=True)
class Counts(Support[Source]):
    """Sums that only count rows, and with which the server searches, such as the rows up to a threshold.

    A pooled tally would show the server the same numbers, so there is none. A site whose sums must be safe on their own
    withholds the small ones. It sees only the sums, and so counts rows, and not people. A count that reaches the answer
    therefore needs :class:`Cells`.

    Args:
        min_local_rows: as in :class:`Subset`.
        is_required: whether such a site withholds all sums of the round if one of these is small.
    """

    _: KW_ONLY
    min_local_rows: int = 1
    is_required: bool = False

    def assess_locally(self, tally: Array, criteria: Criteria) -> Array:
        return np.array([max(criteria.min_rows, self.min_local_rows)])

    def withhold(self, sums: Sums, finding: Array) -> Sums:
        if not finding.size:
            return {}

        small = {name: find_small_cells(sums[name], finding.item()) for name in sums.keys() & self.covers}
        if self.is_required and any(mask.any() for mask in small.values()):
            return {name: np.zeros(np.shape(values)) for name, values in sums.items()}
        return {name: np.where(mask, 0.0, sums[name]) for name, mask in small.items()}


@final
@dataclass(frozen=True)
class Steps(Support[Source]):
    """The intervals between the points of cumulative curves, such as survival curves or a list of quantiles.

    The finding is the mask of the points that the answer omits, so that ``min_rows`` rows lie between any two others. A
    site withholds nothing, because its sums are counts that the tally has already shown.

    Args:
        shape: the number of curves, and of points on each.
        members: as in :class:`Cells`, for the interval before each point.
        keeps_empty: whether a point is always kept if no rows lie before it. That suits a quantile which equals the last.
    """

    shape: tuple[int, int]
    members: Callable[[Source], Array]
    _: KW_ONLY
    keeps_empty: bool = False

    @property
    def tally_shape(self) -> tuple[int, ...]:
        return self.shape

    def tally(self, source: Source) -> Array:
        people, _, _ = tallies.tally_cells(self.members(source), math.prod(self.shape), source.persons, None)
        return people.reshape(self.shape)

    def assess(self, tally: Array, criteria: Criteria) -> Array:
        hidden = []
        for counts in np.rint(tally):
            # The end of a visible flat stretch would tell the exact position of the next row.
            hides_empty = criteria.hide_empty_cells or find_small_cells(counts, criteria.min_rows).any()
            hidden.append(thin_steps(counts, criteria.min_rows, keep_empty=self.keeps_empty or not hides_empty))
        return np.reshape(hidden, self.shape)

    def pass_all(self) -> Array:
        return np.zeros(self.shape, bool)


@final
@dataclass(frozen=True)
class Variation(Support[Source]):
    """Variables that are summed or multiplied. One that is the same in all but a few rows singles those rows out.

    The indicator ``age=97`` is an example: its sum counts one patient, and its product with a lab value is that patient's
    value. The check covers both a subset and its complement, since it makes no difference which of them the indicator
    marks. The finding is the mask of the suppressed variables, which the leading axes of each covered sum index.

    Args:
        labels: the variables, as an error names them.
        values: returns the variables as columns, shape (rows, variables), with NaN where a row is left out.
        is_required: whether a nearly constant variable prevents the round, which the query may repeat without it.
        is_pairwise: whether the variables form a square matrix, whose entries (i, j) and (j, i) are suppressed together.
            ``labels`` then names its rows, and the function ``values`` returns each column alone: entry (i, j) is column i
            in the rows where column j has a value.
        may_be_flags: whether a variable that is always 0, or always 1, stands for an empty cell.
        may_be_constant: the labels for which it does not, because the plan selects the rows by them. This has no effect
            where even inner zeros are hidden.
        n_groups: the number of consecutive variables that are one variable in disjoint groups, and so form a two-way table.
    """

    labels: Sequence[str]
    values: Callable[[Source], Array]
    _: KW_ONLY
    is_required: bool = True
    is_pairwise: bool = False
    may_be_flags: bool = True
    n_groups: int = 1
    may_be_constant: frozenset[str] = frozenset()

    @property
    def tally_shape(self) -> tuple[int, ...]:
        size = len(self.labels)
        return (tallies.VARIATION_TALLIES, size, size) if self.is_pairwise else (tallies.VARIATION_TALLIES, size)

    def tally(self, source: Source) -> Array:
        values = self.values(source)
        by_column = tallies.tally_variations(values, source.persons)
        if not self.is_pairwise:
            return by_column

        by_pair = []
        for is_missing in np.isnan(values).T:
            if is_missing.any():
                by_pair.append(tallies.tally_variations(np.where(is_missing[:, None], np.nan, values), source.persons))
            else:
                by_pair.append(by_column)
        return np.stack(by_pair, axis=-1)

    def assess(self, tally: Array, criteria: Criteria) -> Array:
        spread = tallies.read_spread(tally)
        hidden = find_small_cells(spread.people, criteria.min_rows) | find_small_cells(
            spread.minority, criteria.min_rows
        )
        if criteria.hide_empty_cells and self.may_be_flags:
            is_hidden_zero = spread.is_constant_flag
            if self.n_groups > 1 and not criteria.hide_inner_zeros:
                is_hidden_zero = is_hidden_zero & ~self._find_whole_tables(tally, hidden, criteria.min_rows)
            if self.may_be_constant and not criteria.hide_inner_zeros:
                is_hidden_zero = is_hidden_zero & ~np.isin(self.labels, list(self.may_be_constant))
            hidden = hidden | is_hidden_zero
        if self.is_pairwise:
            hidden = hidden | hidden.T

        if self.is_required and hidden.any():
            labels = [self.labels[index] for index in np.nonzero(hidden)[0].tolist()]
            others = ", ".join(f"'{label}'" for label in dict.fromkeys(labels) if label != labels[0])
            raise SingledOut(
                f"'{labels[0]}' has the same value in all but fewer than min_rows = {criteria.min_rows} rows, so the result"
                " would single those rows out" + (f" (likewise {others})" if others else ""),
                remedy="remove it from the query, or choose a broader category",
                choices=[labels],
            )
        return hidden

    def _find_whole_tables(self, tally: Array, hidden: Array, min_rows: int) -> Array:
        """Return the mask of the variables that vary over all groups together, and are hidden in none of them."""
        overall = tallies.read_spread(tally.reshape(len(tally), -1, self.n_groups).sum(axis=2))
        has_hidden_group = hidden.reshape(-1, self.n_groups).any(axis=1)
        return np.repeat((overall.minority >= min_rows) & ~has_hidden_group, self.n_groups)

    def pass_all(self) -> Array:
        return np.zeros(self.tally_shape[1:], bool)

    def withhold(self, sums: Sums, finding: Array) -> Sums:
        return _zero_where(sums, self.covers, finding)

    def censor(self, tally: Array, finding: Array) -> Array:
        # Only the first count is known not to be small.
        censored = np.zeros(self.tally_shape)
        censored[0] = np.where(finding, 0, tally[0])
        return censored


@final
@dataclass(frozen=True)
class Combinations(Support[Source]):
    """Variables whose products are summed. No linear combination of their flags and codes may single out a few rows.

    Args:
        labels, values: as in :class:`Variation`.
    """

    labels: Sequence[str]
    values: Callable[[Source], Array]

    @property
    def tally_shape(self) -> tuple[int, ...]:
        return (len(self.labels) + 2, len(self.labels) + 1)

    def tally(self, source: Source) -> Array:
        return tallies.tally_products(self.values(source), source.persons)

    def assess(self, tally: Array, criteria: Criteria) -> Array:
        identity = LinearIdentity.of(self.labels, tallies.find_isolating_combination(tally, criteria.min_rows))
        if identity.labels:
            labels = ", ".join(f"'{label}'" for label in identity.labels)
            raise SingledOut(
                f"together, {labels} single out fewer than min_rows = {criteria.min_rows} rows",
                remedy="remove one of them from the query",
                choices=[[label] for label in reversed(identity.labels)],
            )
        return self.pass_all()
