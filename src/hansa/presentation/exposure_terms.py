"""Which terms and coefficients of a model belong to a study's exposure. The plan's check and the report must agree on it."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

from hansa.core.study.definitions import fold_name
from hansa.presentation.effects import split_term

_NAME: Final = re.compile(r"""Q\(['"]([^'"]+)['"]\)|`([^`]+)`|'[^']*'|"[^"]*"|([^\W\d][\w.]*+)(?!\(|\s*=[^=])""")
"""A column's name in a formula, or else a string, which is to be skipped. A function or a keyword does not match."""


def list_stated_terms(model: Mapping[str, Any]) -> list[str]:
    """Return the columns that a model's settings name as covariates.

    >>> list_stated_terms({"formula": "ill ~ C(pain, Treatment('none')) * log(dose)"})
    ['pain', 'dose']
    """
    _, _, predictors = str(model.get("formula") or "").rpartition("~")
    return [*(model.get("columns") or ()), *_list_names(predictors)]


def is_term_of(exposure: str, term: str) -> bool:
    """Return whether a term or a coefficient is a main effect of the exposure: itself, a level, or a function of it alone.

    >>> [is_term_of("dose", term) for term in ("Dose", "C(dose)[T.2]", "log(dose)", "dose:age", "drug[T.dose]")]
    [True, True, True, False, False]
    """
    key = fold_name(exposure)
    variable = term.partition("[")[0]
    if len(split_term(term)) > 1:
        return fold_name(term) == key
    if key in (fold_name(variable), fold_name(variable.partition("=")[0])):
        return True
    return ("(" in variable or "`" in variable) and set(map(fold_name, _list_names(variable))) == {key}


def _list_names(formula: str) -> list[str]:
    return [name for groups in _NAME.findall(formula) for name in groups if name]
