"""The rule for nearly equal sets of rows, for an analysis that reads a model's variable in other rows than the fitted ones.

A fit implies sums that no answer prints: its residuals add up to zero, also within each level of a covariate, and its
predictions add up to the outcome. The same sum without one person would give that person's value. The model has no footprint
of its own variables, so this module supplies one.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from hansa.analytics.compound.weighted import Weighted
from hansa.analytics.disclosure.footprints import GROUP_SIZES, WITH_GAPS, Footprint
from hansa.analytics.scheduling.parts import walk_queries
from hansa.analytics.studies.study import Study
from hansa.core.query_facts.lookup import get_query_facts


def add_implied_sums(study: Study, footprints: Sequence[Footprint], min_rows: int) -> list[Footprint]:
    """Return a study's footprints, with which every analysis is rounded that could be subtracted from its model."""
    models = {name: _find_near_model(study, name, footprints, min_rows) for name in study.analyses}

    extended = []
    for footprint in footprints:
        model = models[footprint.path[0]]
        if model is None or footprint.rank == GROUP_SIZES:
            extended.append(footprint)
        else:
            # A sum of the first rank is never rounded, and one of the second is rounded even beside an equal sum.
            extended.append(replace(footprint, path=(model,), rank=GROUP_SIZES))
            extended.append(replace(footprint, rank=WITH_GAPS))
    return extended


def _find_near_model(study: Study, analysis: str, footprints: Sequence[Footprint], min_rows: int) -> str | None:
    """Return a model whose variable an analysis reads in rows that may be nearly those of an implied sum; None for none."""
    for name in study.list_variables(analysis):
        variable = study.variables[name]
        if _list_selections(study, analysis) == _list_selections(study, variable.model):
            continue

        # Residuals add up to zero in too many sets of rows to list.
        if variable.value == "residual":
            return variable.model

        sizes = {footprint.people for footprint in footprints if footprint.path[0] == analysis}
        fitted_sizes = {footprint.people for footprint in footprints if footprint.path[0] == variable.model}
        if any(abs(size - fitted_size) < min_rows for size in sizes for fitted_size in fitted_sizes):
            return variable.model
    return None


def _list_selections(study: Study, analysis: str) -> set[tuple[str, str]]:
    """Return the settings with which an analysis chooses its rows. A weight of zero does that as well as a condition."""
    selections = set()
    for query in walk_queries(study.analyses[analysis]):
        criterion = get_query_facts(query).criterion
        if criterion is not None:
            selections.add(("where", criterion))
        if isinstance(query, Weighted) and query.column not in study.variables:
            selections.add(("weights", query.column))
    return selections
