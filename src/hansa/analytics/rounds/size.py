"""The size of an answer, over all analyses of a plan.

Each variable, weight, condition or grouping that a plan derives gives another equation in the values of the stored columns behind it.
With as many equations as people, those can be solved for (Huth et al., Bioinformatics 39(9), 2023). So each distinct derived
term counts against ``max_parameters_per_row``, in every query that reads one of its columns.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from hansa.analytics.compound.query import CompoundQuery
from hansa.analytics.query import Query
from hansa.analytics.studies.study import Study
from hansa.analytics.table import Table
from hansa.core.disclosure import Subset, Support
from hansa.core.query_facts.lookup import get_query_facts
from hansa.core.study.definitions import fold_name
from hansa.core.table import StudyOutline

_ORDINARY_TERMS: Final = 8
"""Ordinary studies recode a column in a few ways, which must not cost them their small subgroups."""


def count_derived_terms(query: Query, study: StudyOutline) -> dict[str, int]:
    """Return the number of derived terms that read each stored column, where it is more than ordinary."""
    sources = dict(study.sources)
    terms = dict(_list_terms(query, sources, ()))
    counts = Counter(column for columns in terms.values() for column in columns)
    return {column: count for column, count in counts.items() if count > _ORDINARY_TERMS}


def add_derived_terms(
    supports: Sequence[Support[Table]], query: Query, study: StudyOutline, counts: Mapping[str, int]
) -> list[Support[Table]]:
    """Return a query's supports, in which the first set of rows bears the result of :func:`count_derived_terms`."""
    columns = _find_sources(get_query_facts(query).analysed_columns, dict(study.sources))
    terms = max((counts.get(column, 0) for column in columns), default=0)

    extended = list(supports)
    for index, support in enumerate(supports):
        if isinstance(support, Subset):
            extended[index] = replace(support, derived_terms=terms)
            break
    return extended


def _list_terms(
    query: Query, sources: Mapping[str, Sequence[str]], factors: tuple[str, ...]
) -> Iterator[tuple[frozenset[str], set[str]]]:
    """Yield each derived term with its stored columns. ``factors`` are the enclosing weights, conditions and groups."""
    facts = get_query_facts(query)
    if facts.criterion is not None:
        factors += (facts.criterion,)
    if facts.weight_column is not None:
        factors += (facts.weight_column,)
    if facts.group_column is not None and fold_name(facts.group_column) in sources:
        factors += (facts.group_column,)

    if isinstance(query, Study):
        traced = {fold_name(name): _find_sources(query.trace_columns(name), sources) for name in query.expressions}
        sources = {**sources, **{name: sorted(columns) for name, columns in traced.items()}}

    if isinstance(query, CompoundQuery):
        for stage in query.list_stages():
            for part in stage:
                yield from _list_terms(part, sources, factors)
        return

    named = {name: [name] for name in facts.analysed_columns if factors or fold_name(name) in sources}
    for text, columns in {**named, **facts.expressions}.items():
        yield frozenset((*factors, text)), _find_sources(columns, sources)


def _find_sources(names: Sequence[str], sources: Mapping[str, Sequence[str]]) -> set[str]:
    """Return the stored columns behind some columns and variables."""
    return {column for name in map(fold_name, names) for column in sources.get(name, (name,))}
