"""The supports that every exact query gets if its plan defines a cohort or variables.

A query's own supports take its table as given. These judge what the plan's author did to that table: which rows the cohort
keeps, at how many sites, and whether a variable blows a few people's values up.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import final

import numpy as np

from hansa.core.disclosure.extremes import MAGNITUDES, is_dominated, tally_magnitudes
from hansa.core.disclosure.rules import Criteria
from hansa.core.disclosure.supports import DisclosureError, SingledOut, Source, Support
from hansa.core.disclosure.tallies import count_people
from hansa.core.tensor import Array


@final
@dataclass(frozen=True)
class Cohort(Support[Source]):
    """The rows that a plan's criteria select. They must not be few.

    Args:
        description: the rows, as an error names them.
    """

    description: str = "the cohort"

    @property
    def tally_shape(self) -> tuple[int, ...]:
        return (1,)

    def tally(self, source: Source) -> Array:
        included = count_people(source.persons, np.ones(len(source), bool))
        return np.array([included], np.float64)

    def assess(self, tally: Array, criteria: Criteria) -> Array:
        (included,) = np.rint(tally)

        # An empty cohort must look like a small one, or a filter could test whether anyone has a value.
        if included < criteria.min_rows:
            raise DisclosureError(
                f"too few rows: {self.description} has fewer than min_rows = {criteria.min_rows}",
                remedy="relax a criterion",
            )
        return self.pass_all()

    def assess_locally(self, tally: Array, criteria: Criteria) -> Array:
        if tally[0] == 0:  # the site's sums are zero in any case
            return self.pass_all()
        return self.assess(tally, criteria)

    def censor(self, tally: Array, finding: Array) -> Array:
        return tally


@final
@dataclass(frozen=True)
class Sites(Support[Source]):
    """The sites that add something to each of several sums. A secure sum hides nothing if all others add zeros.

    The finding is their number for each sum, which a node compares with its own ``min_parties``. It is zero if the people
    are few. The rules for small cells then apply, under which one person cannot be told from none.

    Args:
        labels: the rows that each sum rests on, as an error names them.
        count: returns for each label the number of a site's people with such rows.
    """

    labels: Sequence[str]
    count: Callable[[Source], Array]

    @property
    def tally_shape(self) -> tuple[int, ...]:
        return (2, len(self.labels))

    def tally(self, source: Source) -> Array:
        people = self.count(source)
        return np.array([people > 0, people], np.float64)

    def assess(self, tally: Array, criteria: Criteria) -> Array:
        sites, people = np.rint(tally)
        return np.where(people < criteria.min_rows, 0.0, sites)

    def pass_all(self) -> Array:
        return np.zeros(len(self.labels))

    def censor(self, tally: Array, finding: Array) -> Array:
        return np.where(finding > 0, tally, 0.0)


@final
@dataclass(frozen=True)
class Extremes(Support[Source]):
    """Variables that a plan derives, none of which a few people may dominate; see :mod:`.extremes`.

    A variable with only the values 0 and 1 is exempt, because queries already treat a rare flag as a small cell.

    Args:
        labels: the variables, as an error names them.
        values: returns the variables as columns, shape (rows, variables), with NaN where a row is left out.
        exempt: the labels that pass, because another check protects their extreme people.
    """

    labels: Sequence[str]
    values: Callable[[Source], Array]
    exempt: frozenset[str] = field(default=frozenset(), kw_only=True)

    @property
    def tally_shape(self) -> tuple[int, ...]:
        return (len(self.labels), 1 + MAGNITUDES)

    def tally(self, source: Source) -> Array:
        tally = np.zeros(self.tally_shape)
        for index, column in enumerate(self.values(source).T):
            tally[index, 0] = not np.isin(column[~np.isnan(column)], (0, 1)).all()
            tally[index, 1:] = tally_magnitudes(column, source.persons)
        return tally

    def assess(self, tally: Array, criteria: Criteria) -> Array:
        dominated = []
        for label, numbers in zip(self.labels, tally, strict=True):
            is_flag = numbers[0] < 0.5
            if not is_flag and label not in self.exempt and is_dominated(numbers[1:], criteria.min_rows):
                dominated.append(label)

        if dominated:
            raise SingledOut(
                f"fewer than min_rows = {criteria.min_rows} rows hold nearly all of the variance of the variable"
                f" '{dominated[0]}', so the result would single them out",
                remedy="bound it with LEAST and GREATEST, take its logarithm, or remove it from the query",
                choices=[dominated],
            )
        return self.pass_all()
