"""The test of interaction for a model that is fitted in each group: Cochran's Q of each coefficient.

With the estimates b_g of G independent groups, their variances v_g and their inverse-variance mean m, the statistic is
Q = sum (b_g - m)^2 / v_g, with G - 1 degrees of freedom. It is the Wald test of equal coefficients in one model whose every
parameter depends on the group.

Reference: Cochran, "The combination of estimates from different experiments", Biometrics 10(1), 1954.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final

import numpy as np
from msgspec.structs import replace

from hansa.analytics.compound.groups import count_rows_used
from hansa.analytics.disclosure.rounding import round_notes
from hansa.analytics.inference.design_matrix import RegressionQuery
from hansa.analytics.inference.model_output import get_exact, hide_further, is_infinite, is_rounded, list_shown
from hansa.analytics.p_values import compute_q, run_chi_squared_test
from hansa.analytics.query import Answer
from hansa.presentation.answer_view import ASSUMES_INDEPENDENT_GROUPS, INTERACTION
from hansa.presentation.effects import INTERCEPT, name_spline_term

_METHOD: Final = (
    "The test of interaction is Cochran's Q, a Wald test that a coefficient is the same in independent groups. It includes"
    " any groups whose lines are hidden."
)


def add_interaction_tests(answer: Answer, query: RegressionQuery, levels: Answer | None) -> Answer:
    """Return the answer of a model by group, with a p-value for each coefficient among its notes.

    Args:
        answer: the groups' answers.
        query: the query of one group.
        levels: the answer that counted the rows of all groups; None if the groups are sites, which share no cluster.
    """
    models = [table for table in answer.tables.values() if get_exact(table).fit]
    if len(models) < 2:
        return answer
    if query.model_settings.ridge:
        return answer.with_remarks(
            "There is no test of interaction, because the ridge penalty shrinks the groups unequally."
        )

    shares_people = False if levels is None else _find_overlap(levels, models)
    if shares_people:
        return answer.with_remarks(
            "There is no test of interaction, because people have rows in several groups. Fit one model with an interaction"
            " term instead."
        )

    groups_by_name = _list_estimating_groups(answer.tables)
    notes, remarks = _test_coefficients(query, answer.tables, groups_by_name)
    if notes:
        remarks.append(_METHOD)
        has_clusters = query.model_settings.cluster or models[0].kind == "mixed_model"
        if shares_people is None or (has_clusters and levels is not None):
            remarks.append(ASSUMES_INDEPENDENT_GROUPS)

    if any(map(is_rounded, models)):
        notes = round_notes(notes)

    tested = {name: labels for name, labels in groups_by_name.items() if name + INTERACTION in notes}
    remarks += _describe_absent_groups(answer.tables, tested)
    return replace(answer, notes=notes, tables=_hide_second_lines(answer.tables, tested)).with_remarks(*remarks)


def _find_overlap(levels: Answer, models: list[Answer]) -> bool | None:
    """Return whether some person has rows in two groups; None if the counts do not tell."""
    rows, people = _read_counts(levels)
    group_rows, group_people = np.sum([_read_counts(model) for model in models], axis=0)
    if group_people > people:
        return True
    return False if rows in (people, group_rows) and not math.isnan(rows) else None


def _read_counts(answer: Answer) -> tuple[float, float]:
    """Return the rows that an answer uses, and their people; NaN if they are withheld."""
    if not answer.accounting or answer.accounting.rows_used is None:
        return math.nan, math.nan
    return answer.accounting.rows_used, answer.accounting.people_used or answer.accounting.rows_used


def _list_estimating_groups(models: Mapping[str, Answer]) -> dict[str, list[str]]:
    """Return the groups that have a finite estimate of each coefficient, whether or not they show it."""
    groups_by_name: dict[str, list[str]] = {}
    for label, model in models.items():
        # The terms of sites that allow no output per site are not among the rows, and so get no test.
        for name in model.rows:
            has_estimate = get_exact(model)["standard_error"][name] > 0 and not is_infinite(model, name)
            if has_estimate and name != INTERCEPT and not name_spline_term(name):
                groups_by_name.setdefault(name, []).append(label)
    return groups_by_name


def _describe_absent_groups(models: Mapping[str, Answer], tested: Mapping[str, list[str]]) -> list[str]:
    """Return a remark on the tests that lack a group."""
    names_by_groups: dict[str, list[str]] = {}
    for name, labels in tested.items():
        absent = [label for label in models if label not in labels]
        if absent:
            names_by_groups.setdefault(", ".join(absent), []).append(name)

    return [
        f"The test of interaction for {', '.join(names)} leaves out {groups}, where there is no finite estimate."
        for groups, names in names_by_groups.items()
    ]


def _hide_second_lines(models: Mapping[str, Answer], tested: Mapping[str, list[str]]) -> dict[str, Answer]:
    """Return the groups' answers, in which no tested coefficient is hidden in one group alone."""
    names_by_group: dict[str, list[str]] = {}
    for name, labels in tested.items():
        showing = [label for label in labels if name in list_shown(models[label])]
        if len(showing) == len(labels) - 1:
            smallest = min(showing, key=lambda label: count_rows_used(models[label]))
            names_by_group.setdefault(smallest, []).append(name)

    protected = dict(models)
    for label, names in names_by_group.items():
        protected[label] = hide_further(models[label], names).with_remarks(
            f"The lines of {', '.join(names)} are hidden here too, so that the test of interaction does not give away those"
            " of another group."
        )
    return protected


def _test_coefficients(
    query: RegressionQuery, models: Mapping[str, Answer], groups_by_name: Mapping[str, list[str]]
) -> tuple[dict[str, float], list[str]]:
    """Return the p-values, and a remark on the coefficients that cannot be compared."""
    p_values = {}
    incomparable = []
    redefined = []
    revealing = []
    for name, labels in groups_by_name.items():
        fits = [get_exact(models[label]) for label in labels]
        codings = [_read_coding(query, fit, name) for fit in fits]
        omissions = {tuple(query.list_omitted_interactions(fit.fit, name)) for fit in fits if fit.fit}
        if any(coding != codings[0] for coding in codings):
            incomparable.append(name)
        elif len(omissions) > 1:
            redefined.append(name)
        elif any(is_infinite(model, name) and is_rounded(model) for model in models.values()):
            revealing.append(name)  # the test would have to name the group with the empty cell
        elif len(fits) > 1:
            estimates, errors = np.array([(fit["coefficient"][name], fit["standard_error"][name]) for fit in fits]).T
            p_values[name + INTERACTION] = run_chi_squared_test(compute_q(estimates, errors**2), len(fits) - 1)[
                "p_value"
            ]

    remark = (
        f"There is no test of interaction for {', '.join(incomparable)}, because the groups have different reference levels"
        " or knots. Set those in the plan."
    )
    remarks = [remark] if incomparable else []
    if redefined:
        remarks.append(
            f"There is no test of interaction for {', '.join(redefined)}, because only some groups omit a rare interaction"
            " with it, which changes its meaning."
        )
    if revealing:
        remarks.append(
            f"There is no test of interaction for {', '.join(revealing)}, because a group has too few people with or"
            " without the outcome. Merge groups or levels."
        )
    return p_values, remarks


def _read_coding(query: RegressionQuery, model: Answer, name: str) -> Mapping[str, object]:
    """Return the reference levels and knots that decide what a coefficient means."""
    fit = model.fit
    assert fit
    factors, splines = query.list_coding_dependencies(fit, name)
    references = query.list_reference_levels(fit)
    return {**{factor: references[factor] for factor in factors}, **{spline: fit.knots[spline] for spline in splines}}
