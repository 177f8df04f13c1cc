"""How the server goes on without a variable that singles out a few people or sites, and how the answer shows that."""

from __future__ import annotations

import dataclasses
import math
import re
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from hansa.analytics.disclosure.output_checks import PublicState
from hansa.analytics.formulas.supports import find_subject
from hansa.analytics.query import Answer
from hansa.analytics.rounds.setup import QuerySetup
from hansa.core.disclosure.supports import DisclosureError, SingledOut
from hansa.core.wire_features import WireFeature
from hansa.errors import MessageRefused

_EMPTY_LINE: Final = "@empty line/"
"""Begins a note that stands for a line, until no compound query computes with the answer any more."""
_SITE_LEVEL: Final = re.compile(r"(\bsite\b[^\[\]:]*)\[[^\]]*\]")


def leave_out(setup: QuerySetup, state: PublicState, finding: SingledOut) -> PublicState:
    """Return the state from which the query goes on without the variables that single out a few people.

    Raises:
        DisclosureError: the query cannot do without them, or a party does not support that.
    """
    for labels in finding.choices:
        if not state.peers.support(WireFeature.OMITTED_VARIABLES) or not set(labels).isdisjoint(state.left_out):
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
            return dataclasses.replace(state.with_query(query_state), spelling_rules=kept_rules, left_out=left_out)

    raise DisclosureError(_hide_sites(setup, finding.what), remedy=finding.remedy)


def mark_left_out(setup: QuerySetup, state: PublicState, answer: Answer) -> Answer:
    """Return a query's answer with a remark on each variable that is left out."""
    names = dict.fromkeys(_hide_sites(setup, find_subject(label)) for label in setup.left_out)
    for name in names:
        reason = "it would single out fewer than min_rows people"
        if name in map(find_subject, state.uncovered):
            reason = "a result with it would cover fewer sites than a policy's min_parties allows"
        answer = answer.with_remarks(f"{name} is left out, with all that is computed from it, because {reason}.")

        has_line_per_variable = "coefficient" in answer.names or set(setup.facts.listed_columns) & set(answer.rows)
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
    """Remove the names from a model's site terms, since they would tell which site has the rare rows."""
    return _SITE_LEVEL.sub(r"\1[...]", text) if setup.query.adjusts_for_site else text
