"""Declares what the output checker judges of a plan's cohort and variables; see :mod:`hansa.core.disclosure.study_supports`.

Every exact query of such a plan gets these supports in addition to its own, so that none can forget them.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Sequence
from functools import partial

import numpy as np

from hansa.analytics.disclosure.declarations import read_variables
from hansa.analytics.query import Query
from hansa.analytics.table import Table
from hansa.core.disclosure import Subset, Support
from hansa.core.disclosure.study_supports import Cohort, Extremes, Sites
from hansa.core.disclosure.tallies import count_people, tally_variation
from hansa.core.query_facts.lookup import get_query_facts
from hansa.core.table import ColumnError, StudyOutline
from hansa.core.tensor import Array


def declare_study(
    query: Query, study: StudyOutline, declared: Sequence[Support[Table]], unsummed: Collection[str] = ()
) -> list[Support[Table]]:
    """Return the supports of the cohort, and of the variables that a query names, given the query's own supports.

    ``unsummed`` are the columns of which the round only asks whether a row has a value, so that they isolate no site.
    """
    names = get_query_facts(query).analysed_columns
    labels = ["rows of the cohort"]
    labels += [f"values of '{name}'" for name in names]
    labels += [f"different values of '{name}'" for name in names]
    subsets = [support for support in declared if isinstance(support, Subset)]

    # With optional columns, the roll call judges rows and values, because a site that adds nothing has no say there.
    counted = slice(None)
    if study.has_optional_columns:
        counted = slice(1 + len(names), None)
        subsets = []

    def count_contributors(table: Table) -> Array:
        return _count_contributors(table, names, unsummed)[counted]

    supports: list[Support[Table]] = [
        *_declare_cohorts(study),
        Sites("sites", labels[counted], count_contributors, is_fixed=True, guards_inference=True),
        Extremes("extremes", names, partial(_read_derived, names=names), is_fixed=True, guards_inference=True),
    ]
    return supports + [_declare_sites(support) for support in subsets]


def _declare_cohorts(study: StudyOutline) -> list[Support[Table]]:
    """Return the support of the plan's cohort, and one for each selection within it.

    They are judged apart, because each can be subtracted from the wider set of rows around it.
    """
    first_selection = len(study.criteria) - study.selections
    supports: list[Support[Table]] = [Cohort("cohort", is_fixed=True, guards_inference=True)]

    for index in range(first_selection, len(study.criteria)):
        description = f"the selection {study.criteria[index]}"
        supports.append(Cohort(f"selection/{index}", description, is_fixed=True, guards_inference=True))

    # The narrowest comes first, since the rows that are too few are its own.
    return supports[::-1]


def _declare_sites(subset: Subset[Table]) -> Support[Table]:
    """Return the support that counts the sites with rows in a subset, such as the complete cases of a regression."""
    return Sites[Table](
        f"sites/{subset.name}",
        [subset.description],
        lambda table: np.array([count_people(table.persons, subset.rows(table))]),
        is_fixed=subset.is_fixed,
        guards_inference=True,
    )


def _count_contributors(table: Table, names: Sequence[str], unsummed: Collection[str]) -> Array:
    """Count a site's people, those with a value in each column, and those who differ from the most common value of each.

    The last are counted only for the plan's variables: one that is constant at the other sites isolates a site as well as
    one that is missing there.
    """
    with_values = []
    with_other_values = []
    everyone = count_people(table.persons, np.ones(len(table), bool))
    for name in names:
        if table.is_site(name):  # reading it would need a permission that a mere stratum does not
            with_values.append(everyone)
            with_other_values.append(0)
            continue

        column = table.read_column(name)
        with_values.append(count_people(table.persons, column.valid))

        is_judged = table.is_variable(name) and name not in unsummed
        unlike_most, *_ = tally_variation(column.to_float64(), table.persons) if is_judged else [0]
        with_other_values.append(unlike_most)

    return np.array([everyone, *with_values, *with_other_values])


def _read_derived(table: Table, names: Sequence[str]) -> Array:
    """Return the named columns as numbers, with only NaN in those that are stored or hold categories."""
    values = np.full((len(table), len(names)), np.nan)
    for index, name in enumerate(names):
        if table.is_variable(name):
            with contextlib.suppress(ColumnError):
                values[:, index] = read_variables(table, [name])[:, 0]
    return values
