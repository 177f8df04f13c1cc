"""Which terms and coefficients of a model belong to a study's exposure. The plan's check and the report must agree on it."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from hansa.core.services import Service
from hansa.core.study.definitions import fold_name
from hansa.presentation.effects import split_term


class StatedVariable(NamedTuple):
    """A variable of a formula, with the name that its coefficients start with, and the columns that it reads."""

    name: str
    columns: list[str]
    is_spline: bool = False


LIST_VARIABLES: Final[Service[Callable[[str], list[StatedVariable]]]] = Service(
    "hansa.analytics.formulas.stated_variables"
)


def list_stated_terms(model: Mapping[str, Any]) -> list[str]:
    """Return the columns that a model's settings name as covariates.

    >>> list_stated_terms({"formula": "ill ~ C(pain, Treatment('none')) * log(dose)"})
    ['pain', 'dose']
    """
    formula_columns = [column for variable in _list_covariates(model) for column in variable.columns]
    return [*(model.get("columns") or ()), *formula_columns]


def list_splines_of(exposure: str, model: Mapping[str, Any]) -> list[str]:
    """Return the names of the splines of the exposure in a model's settings."""
    splines = dict.fromkeys(variable.name for variable in _list_covariates(model) if variable.is_spline)
    return [name for name in splines if is_term_of(exposure, name)]


def is_term_of(exposure: str, term: str) -> bool:
    """Return whether a term or a coefficient is a main effect of the exposure: itself, a level, or a function of it alone.

    >>> [is_term_of("dose", term) for term in ("Dose", "C(dose)[T.2]", "log(dose)", "dose:age", "drug[T.dose]")]
    [True, True, True, False, False]
    """
    # A column's own name may have colons, brackets or spaces, which a coefficient has without quotes.
    key = fold_name(exposure)
    is_product = len(split_term(term)) > len(split_term(exposure))
    as_column = rf"({re.escape(key)}|c\({re.escape(key)}\))(\[.*\]|=.*)?"
    if not is_product and re.fullmatch(as_column, fold_name(term)):
        return True

    return len(split_term(term)) == 1 and _read_columns(term) == {key}


def is_interaction_with(exposure: str, coefficient: str) -> bool:
    """Return whether a coefficient combines the exposure with another variable, by a colon or by arithmetic.

    >>> [is_interaction_with("dose", name) for name in ("log(dose):age", "I(dose * age)", "log(dose)", "sex:age")]
    [True, True, False, False]
    """
    if is_term_of(exposure, coefficient):
        return False

    key = fold_name(exposure)
    return any(is_term_of(exposure, factor) or key in _read_columns(factor) for factor in split_term(coefficient))


def _list_covariates(model: Mapping[str, Any]) -> list[StatedVariable]:
    return LIST_VARIABLES.load()(str(model.get("formula") or ""))


def _read_columns(coefficient: str) -> set[str]:
    """Return the folded names of the columns that a main effect's variable reads; none if it is no variable of a formula."""
    for variable in LIST_VARIABLES.load()(coefficient):
        if coefficient == variable.name or coefficient.startswith(f"{variable.name}["):
            return set(map(fold_name, variable.columns))
    return set()
