"""How the server goes on after a finding that singles out a few people or sites, and how the answer shows that.

A table loses the variable's line, which changes no other number. A model loses those people. Any other query is refused.
"""

from __future__ import annotations

import dataclasses
import math
from typing import Final

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from hansa.analytics.disclosure.absent_people import AT_ABSENT_SITE, read_absent_people
from hansa.analytics.disclosure.leverage_checks import HighLeverage
from hansa.analytics.disclosure.output_checks import PARTIAL, PublicState
from hansa.analytics.inference.constant_terms import ConstantTermsModel
from hansa.analytics.inference.excluding_model import SMALL_SITES_REMEDY, ExcludingModel, require_small_share
from hansa.analytics.inference.rare_terms import RareTermsModel
from hansa.analytics.inference.site_levels import hide_site_levels
from hansa.analytics.query import Answer, State, Sums
from hansa.analytics.rounds.setup import QuerySetup
from hansa.core.disclosure.supports import DisclosureError, SingledOut
from hansa.errors import MessageRefused
from hansa.presentation.accounting import Accounting

_EMPTY_LINE: Final = "@empty line/"
"""Begins a note that stands for a line, until no compound query computes with the answer any more."""


def leave_out(setup: QuerySetup, state: PublicState, finding: SingledOut, *, may_exclude: bool = False) -> PublicState:
    """Return the state from which the query goes on without the variables or people that a finding concerns.

    ``may_exclude`` says that every party's rules let a model leave out a person with an extreme value.

    Raises:
        DisclosureError: the query cannot do without them.
    """
    if isinstance(setup.query, ExcludingModel):
        query_state = None
        if may_exclude and isinstance(finding, HighLeverage):
            query_state = setup.query.exclude_people(state.query, finding)
        return _restart_model(setup, state, query_state, finding)

    for labels in finding.choices:
        if not set(labels).isdisjoint(state.left_out):
            continue

        left_out = (*state.left_out, *dict.fromkeys(labels))
        try:
            query = setup.narrow(left_out).query
        except MessageRefused:
            continue

        query_state = query.restart(state.query)
        if query_state is not None:
            rules = dict(zip(setup.query.list_hashed_columns(), state.spelling_rules or (), strict=True))
            kept_rules = tuple(rules[name] for name in query.list_hashed_columns())
            return dataclasses.replace(_restart(state, query_state), spelling_rules=kept_rules, left_out=left_out)

    raise DisclosureError(finding.what, remedy=finding.remedy)


def drop_redundant_columns(setup: QuerySetup, state: PublicState) -> PublicState:
    """Return the state, restarted if the Gram matrix among its findings shows that a model has redundant columns."""
    if not isinstance(setup.query, ExcludingModel):
        return state

    gram = state.findings.get("leverage")
    query_state = None if gram is None else setup.query.drop_redundant_columns(state.query, gram)
    return state if query_state is None else _restart(state, query_state)


def drop_constant_columns(setup: QuerySetup, state: PublicState, total: Sums) -> PublicState:
    """Return the state, restarted if a round's sums show that the selection of rows makes a model's column constant."""
    if not isinstance(setup.query, ConstantTermsModel):
        return state

    query_state = setup.query.drop_constant_columns(state.query, total, setup.study)
    return state if query_state is None else _restart(state, query_state)


def require_all_sites(setup: QuerySetup, state: PublicState, total: Sums) -> PublicState:
    """Return the state, restarted if a site has withheld its sums from a model and may only have too few people.

    Raises:
        DisclosureError: the model would lack a larger site.
    """
    model = setup.query
    if not isinstance(model, ExcludingModel) or total.get(PARTIAL, 0) < 0.5 or model.select_rows(state.query) is None:
        return state

    cause = "a site withheld sums that rest on too few of its own rows, and the model would lack that site"
    if not setup.is_secure:
        raise DisclosureError(cause, remedy="end the aggregation with 'secure_sum'")

    refusal = DisclosureError(cause, remedy='simplify the model, or ask the owners for the disclosure scope "pooled"')
    return _restart_model(setup, state, model.exclude_small_sites(state.query, setup.min_rows), refusal)


def require_few_absent_people(setup: QuerySetup, accounting: Accounting | UnsetType, total: Sums) -> None:
    """Raise ``DisclosureError`` if the small sites that stay out of a model hold more than a few of its people."""
    absent = read_absent_people(total)
    if not isinstance(setup.query, ExcludingModel) or absent.people < setup.min_rows:
        return

    if accounting and accounting.rows_used:
        cohort_rows = accounting.rows_used + sum(step.rows or 0 for step in accounting.left_out)
        require_small_share(absent.rows / cohort_rows, AT_ABSENT_SITE, SMALL_SITES_REMEDY)


def describe_absent_people(setup: QuerySetup, accounting: Accounting | UnsetType, total: Sums) -> list[str]:
    """Return the remark on the people of the small sites that stay out, if the accounting counts some."""
    people = read_absent_people(total).people
    if not people or not accounting or accounting.rows_used is None:
        return []

    # A number here could be subtracted from the step of the accounting that these people are merged into.
    place = "model" if isinstance(setup.query, ExcludingModel) else "analysis"
    return [f"Some people are left out of this {place} for {AT_ABSENT_SITE}."]


def _restart_model(
    setup: QuerySetup, state: PublicState, query_state: State | None, refusal: DisclosureError
) -> PublicState:
    """Return the state in which a model starts again, or raise the refusal if it has none."""
    if query_state is None:
        raise DisclosureError(_hide_sites(setup, refusal.what), remedy=refusal.remedy)
    return _restart(state, query_state)


def _restart(state: PublicState, query_state: State) -> PublicState:
    return dataclasses.replace(state.with_query(query_state), is_restarted=True)


def mark_left_out(setup: QuerySetup, state: PublicState, answer: Answer) -> Answer:
    """Return a query's answer with a remark on each variable that is left out, or that has no coefficient."""
    omitted = []
    if isinstance(setup.query, RareTermsModel):
        omitted = [_hide_sites(setup, label) for label in setup.query.list_omitted_lines(state.query)]
        omissions = [_hide_sites(setup, remark) for remark in setup.query.describe_omissions(state.query)]
        answer = replace(answer, remarks=[*omissions, *answer.sentences] or UNSET)

    redundant = setup.query.list_redundant_columns(state.query) if isinstance(setup.query, ExcludingModel) else []
    for name in dict.fromkeys(_hide_sites(setup, label) for label in redundant):
        answer = replace(answer, notes={**answer.notes, _EMPTY_LINE + name: 0.0})
        if name not in omitted:
            answer = answer.with_remarks(
                f"{name} has no estimate, because in the rows used it is constant or follows from the other terms."
            )

    for name in setup.left_out:
        reason = "it would single out fewer than min_rows people"
        if name in state.uncovered:
            reason = "a result with it would cover fewer sites than a policy's min_parties allows"
        answer = answer.with_remarks(f"{name} is left out, with all that is computed from it, because {reason}.")

        has_line_per_variable = set(setup.facts.listed_columns) & set(answer.rows)
        if has_line_per_variable:
            answer = replace(answer, notes={**answer.notes, _EMPTY_LINE + name: 0.0})
    return answer


def add_empty_lines(answer: Answer) -> Answer:
    """Return the final answer, in which a variable that is left out has a line of NaN, like any suppressed value."""
    answer = replace(answer, tables={title: add_empty_lines(table) for title, table in answer.tables.items()})
    labels = [name.removeprefix(_EMPTY_LINE) for name in answer.notes if name.startswith(_EMPTY_LINE)]
    if not labels:
        return answer

    rows = [*answer.rows, *labels]
    columns = {name: values + [math.nan] * len(labels) for name, values in answer.columns.items()}
    if answer.names == answer.rows:
        columns |= {label: [math.nan] * len(rows) for label in labels}

    texts = {name: column + [""] * len(labels) for name, column in (answer.texts or {}).items()}
    notes = {name: value for name, value in answer.notes.items() if not name.startswith(_EMPTY_LINE)}
    return replace(
        answer, rows=rows, names=list(columns), values=list(columns.values()), texts=texts or UNSET, notes=notes
    )


def _hide_sites(setup: QuerySetup, text: str) -> str:
    return hide_site_levels(text) if setup.query.adjusts_for_site else text
