"""Protects a person who is in a model's fit, but not in a later analysis of that model's residuals or predictions.

A fitted model implies sums that no answer prints. Its residuals add up to zero, overall and within each level of a
covariate, and its predictions add up to the sum of the outcome. If another analysis of the study gives the mean residual
of all people but one, a reader subtracts that from zero and has the missing person's residual.

The output checker finds such pairs by comparing *footprints*, which describe the people behind each sum, and it rounds
one sum of each pair; see :mod:`hansa.analytics.disclosure.footprints`. An implied sum has no footprint, because no site
sends it. This module therefore decides from the plan and the sums' sizes whether an analysis may be close to an implied
sum, and if so, adds a footprint that stands for the implied one.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from typing import Final

from msgspec.structs import replace

from hansa.analytics.compound.weighted import Weighted
from hansa.analytics.disclosure.footprints import GROUP_SIZES, WITH_GAPS, Footprint
from hansa.analytics.scheduling.parts import walk_queries
from hansa.analytics.studies.predictions import ModelVariable
from hansa.analytics.studies.study import Study
from hansa.core.query_facts.lookup import get_query_facts
from hansa.core.study.definitions import fold_name

# Of two nearly equal sums, the checker rounds the one with the higher rank. No answer prints an implied sum, so it gets
# the rank that is never rounded. Its footprint is a copy of the printed sum's, so that sum gets the rank that is rounded
# even beside an identical footprint.
_NEVER_ROUNDED: Final = GROUP_SIZES
_ALWAYS_ROUNDED: Final = WITH_GAPS

_SIZE_TOLERANCE: Final = 1e-4
"""A person counts with the fraction of their rows that is summed, so equal numbers of people can differ by rounding."""


def add_implied_sums(study: Study, footprints: Sequence[Footprint], min_rows: int) -> list[Footprint]:
    """Return a study's footprints, with a further one for each sum that may be close to one that a model implies."""
    near_models = {analysis: _find_near_model(study, analysis, footprints, min_rows) for analysis in study.analyses}

    extended = []
    for footprint in footprints:
        model = near_models[_get_analysis(footprint)]
        if model is None or _is_group_size(footprint):
            extended.append(footprint)
            continue

        implied = replace(footprint, path=(model,), rank=_NEVER_ROUNDED)
        printed = replace(footprint, rank=_ALWAYS_ROUNDED, is_nearly_implied=True)
        extended += [implied, printed]
    return extended


def _get_analysis(footprint: Footprint) -> str:
    return footprint.path[0]


def _is_group_size(footprint: Footprint) -> bool:
    return footprint.rank == GROUP_SIZES


def _find_near_model(study: Study, analysis: str, footprints: Sequence[Footprint], min_rows: int) -> str | None:
    """Return a model whose implied sums may differ from one of an analysis's sums by only a few people, if any does."""
    sums = [each for each in footprints if _get_analysis(each) == analysis and not _is_group_size(each)]

    names = study.list_variables(analysis)
    variables = {name: study.model_variables[name] for name in names if name in study.model_variables}

    # An expression can rebuild a residual or a prediction and change it for one person, which leaves every size as it is.
    factors = study.list_weight_factors(analysis)
    if len(variables) < len(names) and not factors:
        return next(iter(variables.values())).model

    for name, variable in variables.items():
        if name in factors:  # a quotient of two weights can be the prediction, whose sums are implied
            variable = ModelVariable(variable.model, "mean")
        fitted_sizes = {each.people for each in footprints if _get_analysis(each) == variable.model}

        # With the model's own choice of rows, most sums are exactly the implied ones, and reveal nothing new.
        selects_same_rows = _list_selections(study, analysis) == _list_selections(study, variable.model)
        differing = sums
        if selects_same_rows:
            differing = _select_differing_sums(name, variable, sums, max(fitted_sizes, default=0.0))

        # Residuals add up to zero within every level of a covariate, so the sizes cannot rule out a match.
        if differing and variable.value == "residual":
            return variable.model
        if _has_similar_size(differing, fitted_sizes, min_rows):
            return variable.model

    return None


def _has_similar_size(sums: Sequence[Footprint], fitted_sizes: Collection[float], min_rows: int) -> bool:
    """Return whether a sum's number of people is unknown, or within ``min_rows`` of one of the model's."""
    differences = [abs(footprint.people - size) for footprint in sums for size in fitted_sizes]
    return any(math.isnan(difference) or difference < min_rows for difference in differences)


def _select_differing_sums(
    name: str, variable: ModelVariable, sums: Sequence[Footprint], fitted_people: float
) -> list[Footprint]:
    """Return the sums that may differ from the implied ones, although the analysis chooses its rows as the model does.

    Args:
        name, variable: the study's variable that the analysis reads, such as a residual.
        sums: the footprints of the analysis.
        fitted_people: the number of people in the model's fit.
    """
    # Unlike overlap weights, these weights do not balance the covariates exactly, so they imply no sum.
    if variable.value in ("ate", "att"):
        return []

    is_residual = variable.value == "residual"
    has_several_columns = len({footprint.column for footprint in sums}) > 1

    differing = []
    for footprint in sums:
        if footprint.within:
            # A group of the analysis may nearly equal a level of one of the model's covariates.
            sums_the_variable = fold_name(footprint.column) == fold_name(name)
            may_differ = is_residual or sums_the_variable
        else:
            # A total loses people to missing values, and a product with another column acts like a group. Only
            # summaries of single columns have a line for each, so any other analysis of several is taken to have products.
            has_other_size = not math.isclose(footprint.people, fitted_people, abs_tol=_SIZE_TOLERANCE)
            has_products = has_several_columns and not footprint.has_own_line
            may_differ = has_other_size or (is_residual and has_products)

        if may_differ:
            differing.append(footprint)
    return differing


def _list_selections(study: Study, analysis: str) -> set[tuple[str, str]]:
    """Return the settings with which an analysis chooses its rows. A zero weight excludes a row, as a condition does."""
    selections = set()
    for query in walk_queries(study.analyses[analysis]):
        criterion = get_query_facts(query).criterion
        if criterion is not None:
            selections.add(("where", criterion))
        if isinstance(query, Weighted) and query.column not in study.variables:
            selections.add(("weights", query.column))
    return selections
