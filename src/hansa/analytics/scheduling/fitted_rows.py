"""The rule for nearly equal sets of rows, for an analysis that reads a model's variable in other rows than the fitted ones.

A fit implies sums that no answer prints: its residuals add up to zero, also within each level of a covariate, and its
predictions add up to the outcome. The same sum without one person would give that person's value. The model has no footprint
of its own variables, so this module supplies one.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from msgspec.structs import replace

from hansa.analytics.compound.weighted import Weighted
from hansa.analytics.disclosure.footprints import GROUP_SIZES, WITH_GAPS, Footprint
from hansa.analytics.scheduling.parts import walk_queries
from hansa.analytics.studies.predictions import ModelVariable
from hansa.analytics.studies.study import Study
from hansa.core.query_facts.lookup import get_query_facts
from hansa.core.study.definitions import fold_name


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
            extended.append(replace(footprint, rank=WITH_GAPS, is_nearly_implied=True))
    return extended


def _find_near_model(study: Study, analysis: str, footprints: Sequence[Footprint], min_rows: int) -> str | None:
    """Return a model whose variable an analysis reads in rows that may be nearly those of an implied sum; None for none."""
    sums = [footprint for footprint in footprints if footprint.path[0] == analysis and footprint.rank != GROUP_SIZES]
    for name in study.list_variables(analysis):
        variable = study.variables[name]
        fitted_sizes = {footprint.people for footprint in footprints if footprint.path[0] == variable.model}

        suspects = sums
        if _list_selections(study, analysis) == _list_selections(study, variable.model):
            suspects = _select_unlike_fit(name, variable, sums, max(fitted_sizes, default=0.0))

        # Residuals add up to zero in too many sets of rows to list.
        if suspects and variable.value == "residual":
            return variable.model

        differences = (abs(suspect.people - size) for suspect in suspects for size in fitted_sizes)
        if any(math.isnan(difference) or difference < min_rows for difference in differences):
            return variable.model
    return None


def _select_unlike_fit(
    name: str, variable: ModelVariable, sums: Sequence[Footprint], fitted_people: float
) -> list[Footprint]:
    """Return the sums that may differ from the implied ones, although the analysis chooses its rows as the model does.

    Missing values and people who are left out change a total's size. A group, or a product with another column, may nearly
    equal one of the model's.
    """
    if variable.value in ("ate", "att"):  # unlike overlap weights, these do not balance the covariates exactly
        return []

    has_several_columns = len({footprint.column for footprint in sums}) > 1
    is_residual = variable.value == "residual"

    suspects = []
    for footprint in sums:
        if footprint.within:
            is_suspect = is_residual or fold_name(footprint.column) == fold_name(name)
        else:
            has_products = has_several_columns and not footprint.has_own_line
            has_fitted_size = math.isclose(footprint.people, fitted_people, abs_tol=1e-4)
            is_suspect = not has_fitted_size or (is_residual and has_products)

        if is_suspect:
            suspects.append(footprint)
    return suspects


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
