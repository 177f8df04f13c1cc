"""How the server finds all rare terms of a model in one communication round of tallies, and then refuses it or omits them.

:mod:`hansa.analytics.inference.rare_terms` has the model's side.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence

from hansa.analytics.disclosure.output_checks import PublicState
from hansa.analytics.inference.rare_terms import RareTermsModel
from hansa.analytics.inference.site_levels import hide_site_levels
from hansa.analytics.query import Sums
from hansa.analytics.rounds.setup import QuerySetup
from hansa.analytics.table import Table
from hansa.core.disclosure import Combinations, Criteria, DisclosureError, Support, Variation
from hansa.core.disclosure.supports import SingledOut
from hansa.core.tensor import Array


def settle_rare_terms(
    setup: QuerySetup, state: PublicState, supports: Sequence[Support[Table]], tallies: Sums, criteria: Criteria
) -> PublicState:
    """Return the state, restarted if a model omits rare columns. ``supports`` are those that have ``tallies``.

    Raises:
        DisclosureError: the model has rare terms, and may not or cannot do without them.
    """
    model = setup.query
    if not isinstance(model, RareTermsModel):
        return state

    causes = [
        f"'{name}' has a value that fewer than min_rows = {criteria.min_rows} rows have, so a model without those rows"
        " would reveal their outcomes"
        for name in model.list_rare_factors(state.query)
    ]
    can_omit = not causes

    columns: list[str] = []
    for finding in _find_all(supports, tallies, criteria):
        # A rare combination has several choices, and omitting the column of any one removes it. A label that is no
        # covariate's, such as the outcome's, refuses the model, because the outcomes must not decide on its terms.
        labels = [label for choice in finding.choices for label in choice]
        found = [model.find_column(state.query, label) for label in labels]
        can_omit = can_omit and None not in found

        # Several supports may find the same column, and omitting one column of a combination settles it.
        chosen = [name for name in found[: len(finding.choices[0])] if name is not None]
        is_settled = any if len(finding.choices) > 1 else all
        if not is_settled(name in columns for name in found):
            causes.append(finding.what)
            columns += [name for name in dict.fromkeys(chosen) if name not in columns]

    if not causes:
        return state

    narrowed = model.omit_columns(state.query, columns) if can_omit else None
    if narrowed is not None and setup.omits_rare_terms:
        return dataclasses.replace(state.with_query(narrowed), is_restarted=True)

    remedy = "remove it from the query, or choose a broader category"
    if len(causes) > 1 or len(columns) > 1:
        remedy = "remove these terms from the query, or choose broader categories"
    if not setup.omits_rare_terms and (narrowed is not None or model.list_rare_factors(state.query)):
        remedy += '; with rare_terms = "omit" in the analysis, each fit does that by itself'

    cause = "; ".join(dict.fromkeys(causes))
    raise DisclosureError(hide_site_levels(cause) if model.adjusts_for_site else cause, remedy=remedy)


def _find_all(supports: Sequence[Support[Table]], tallies: Sums, criteria: Criteria) -> Iterator[SingledOut]:
    """Yield the findings of the supports that judge variables, where :func:`assess` would stop at the first."""
    judged = [support for support in supports if criteria.check_inference or not support.guards_inference]
    for support in judged:
        if isinstance(support, Variation):
            try:
                support.assess(tallies[support.name], criteria)
            except SingledOut as finding:
                yield finding

    for support in judged:
        if isinstance(support, Combinations):
            yield from _find_combinations(support, tallies[support.name], criteria)


def _find_combinations(support: Combinations[Table], tally: Array, criteria: Criteria) -> Iterator[SingledOut]:
    """Yield each rare combination that remains once the last variable of each earlier one is omitted."""
    remaining = tally.copy()
    for _ in support.labels:
        try:
            support.assess(remaining, criteria)
        except SingledOut as finding:
            yield finding

            # The tally's last row marks the columns that the search ignores, after that of the constant.
            remaining[-1, 1 + list(support.labels).index(finding.choices[0][0])] = 1
        else:
            return
