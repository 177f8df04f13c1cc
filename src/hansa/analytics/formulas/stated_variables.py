"""Tells a study's main table which columns the variables of a formula read.

The operators between the variables do not matter for that, so a stored run can be shown without formulaic.
"""

from __future__ import annotations

import re
from typing import Final

from hansa.analytics.formulas.masking import MASKED, mask_calls, unmask
from hansa.analytics.formulas.splines import Spline
from hansa.analytics.formulas.variables import Computed, parse_variable
from hansa.errors import ConfigError
from hansa.presentation.exposure_terms import LIST_VARIABLES, StatedVariable

_TOKEN: Final = re.compile(
    rf"(?P<call>{MASKED})|\{{(?P<arithmetic>[^{{}}]*)\}}|`(?P<quoted>[^`]*)`|(?P<name>@?[\w.]+)|(?P<tilde>~)|\[.*"
)
"""A variable, the end of the left side, or the level with which a coefficient's name ends."""


def list_variables(text: str) -> list[StatedVariable]:
    """Return the covariates of a formula, or the variable of a main effect's coefficient.

    >>> list_variables("ill ~ ns(dose, knots=[3]) + offset(log(years))")
    [StatedVariable(name='ns(dose, knots=[3])', columns=['dose'], is_spline=True)]
    """
    variables: list[StatedVariable] = []
    for token in _TOKEN.finditer(mask_calls(text)):
        column = token["quoted"] or token["name"]
        if token["tilde"]:
            variables.clear()
        elif token["call"]:
            variables += _read_call(unmask(token["call"]))
        elif token["arithmetic"]:
            variables += _read_call(f"I({token['arithmetic']})")
        elif column and not (token["name"] and column.isdigit()):
            variables.append(StatedVariable(column, [column]))
    return variables


def _read_call(text: str) -> list[StatedVariable]:
    """Return the covariate that a call stands for, if any."""
    try:
        variable = parse_variable(text)
    except ConfigError:
        return []  # A coefficient may have a column's own name, such as "dose (mg)".

    if isinstance(variable, Computed) and variable.is_offset:
        return []
    return [StatedVariable(variable.name, variable.columns, isinstance(variable, Spline))]


LIST_VARIABLES.provide(list_variables)
