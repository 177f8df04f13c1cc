"""What a model's answer tells :mod:`hansa.presentation.model_layout`: the order of its terms, and the name of its ratio."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from hansa.analytics.formulas.coding import DesignColumn
from hansa.analytics.formulas.parser import Term
from hansa.analytics.query import Answer
from hansa.presentation.answer_view import TERM_ORDER
from hansa.presentation.model_layout import RATE_RATIO, RISK_RATIO

MODELS_RISK: Final = "models risk"
"""The entry of the state that marks a Poisson model of a binary outcome without an offset."""


def add_term_order(answer: Answer, terms: Sequence[Term], columns: Sequence[DesignColumn]) -> Answer:
    """Return the answer with a list of its lines in the formula's order, unless they already have that order."""
    positions = {}
    for column in columns:
        variables = {variable for variable, _ in column.parts}

        # In "a:b" alone, some columns have only a part of the term's variables.
        containing = [index for index, term in enumerate(terms) if variables <= set(term)]
        positions[column.name] = min(containing, key=lambda index: len(terms[index]))

    rows = sorted(answer.rows, key=lambda name: positions.get(name, -1))  # the intercept stays first
    if rows == answer.rows:
        return answer

    # A program that goes through all tables of an answer expects each to have a column.
    order = Answer.of(rows, {"preceding_rows": range(len(rows))}, kind=TERM_ORDER)
    return replace(answer, tables={**answer.tables, TERM_ORDER: order})


def add_risk_ratios(answer: Answer) -> Answer:
    """Return an answer whose tables repeat their rate ratios as risk ratios. Programs may read either name."""
    columns = answer.columns
    texts = dict(answer.texts or {})
    for suffix in ("", "_low", "_high"):
        if RATE_RATIO + suffix in columns and "standard_error" in columns:
            columns[RISK_RATIO + suffix] = columns[RATE_RATIO + suffix]
            if RATE_RATIO + suffix in texts:
                texts[RISK_RATIO + suffix] = texts[RATE_RATIO + suffix]

    return replace(
        answer,
        names=list(columns),
        values=list(columns.values()),
        texts=texts or UNSET,
        tables={name: add_risk_ratios(table) for name, table in answer.tables.items()},
    )
