"""The variables of a formula, of which its terms are products, and how each is read from its text."""

from __future__ import annotations

import ast
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any, Final, TypeAlias, final

from hansa.analytics.formulas.arithmetic import Arithmetic, Code
from hansa.analytics.formulas.splines import Spline
from hansa.errors import ConfigError

_MAX_KNOTS: Final = 30
_MAX_DEGREE: Final = 5
_SPLINE_PARAMETERS: Final = {
    "bs": ("x", "df", "knots", "degree", "lower_bound", "upper_bound", "intercept", "Boundary.knots"),
    "cr": ("x", "df", "knots", "lower_bound", "upper_bound", "constraints"),
    "ns": ("x", "df", "knots", "lower_bound", "upper_bound", "intercept", "Boundary.knots"),
}

RANDOM_EFFECT: Final = "|"
_SPECIAL_TERMS: Final = {
    "Surv": "the left side of a Cox model",
    "strata": "a term of its own in a Cox model",
    "cluster": "a term of its own in a Cox model or a Regression",
    RANDOM_EFFECT: "a term of its own in a mixed model (MixedModel, or mixed_model in a plan file)",
}
"""Where each kind of term may stand that :mod:`~hansa.analytics.formulas.special_terms` turns into a setting."""


@final
@dataclass(frozen=True)
class Lookup:
    """A column as it stands: a factor if it holds strings or a setting says so, and otherwise a number."""

    name: str
    column: str

    @property
    def columns(self) -> list[str]:
        """The names of the columns that it reads."""
        return [self.column]


@final
@dataclass(frozen=True)
class Categorical:
    """``C(column)``, a factor whatever the column holds, with the reference and the levels that the formula sets."""

    name: str
    column: str
    reference: float | str | None = None
    levels: tuple[float | str, ...] = ()

    @property
    def columns(self) -> list[str]:
        """The names of the columns that it reads."""
        return [self.column]


@final
@dataclass(frozen=True)
class Computed:
    """A number that is computed from columns. An offset enters the linear predictor without a coefficient.

    A polynomial has its ``powers``, which take its place once the formula's operators are expanded.
    """

    name: str
    argument: Arithmetic
    is_offset: bool = False
    powers: tuple[Variable, ...] = ()

    @property
    def columns(self) -> list[str]:
        """The names of the columns that it reads."""
        return self.argument.columns


Variable: TypeAlias = Lookup | Categorical | Computed | Spline


def parse_variable(text: str) -> Variable:
    """Return the variable that a function call in a formula denotes.

    >>> parse_variable("C(pain,Treatment('none'))")
    Categorical(name="C(pain, Treatment('none'))", column='pain', reference='none', levels=())

    Raises:
        ConfigError: it is not among the allowed calls, or has invalid arguments.
    """
    special_term = find_special_term(text)
    if special_term:
        raise ConfigError(f"{text} can only be {_SPECIAL_TERMS[special_term]}")

    code = Code(text)
    node = code.tree
    name = code.format(node)

    column = code.find_column(node)
    if column is not None:
        return Lookup(name, column)

    function = code.find_function(node)
    if function == "C":
        return _parse_categorical(code, name)
    if function in ("factor", "as.factor", "relevel"):
        return _parse_factor(code, node, name)
    if function == "poly":
        return _parse_polynomial(code, name)
    if function in _SPLINE_PARAMETERS:
        return _parse_spline(code, name, function)
    if function == "offset":
        arguments = bind_arguments(code, node, ("x",))
        return Computed(name, Arithmetic.compile(code, arguments["x"]), is_offset=True)
    return Computed(name, Arithmetic.compile(code, node))


def find_special_term(text: str) -> str:
    """Return the kind of special term that a call or a random effect is; empty if it is a variable."""
    function, _, _ = text.removeprefix("survival::").partition("(")
    kind = function.strip() or RANDOM_EFFECT
    return kind if kind in _SPECIAL_TERMS else ""


def bind_arguments(code: Code, call: ast.expr, parameters: Sequence[str]) -> dict[str, ast.expr]:
    """Return a call's arguments by parameter. The first parameter is required."""
    assert isinstance(call, ast.Call)
    named = {code.restore(keyword.arg or ""): keyword.value for keyword in call.keywords}
    arguments = dict(zip(parameters, call.args, strict=False))
    arguments |= {name: value for name, value in named.items() if name in parameters}

    if len(arguments) < len(call.args) + len(call.keywords) or parameters[0] not in arguments:
        raise ConfigError(f"{code.format(call)} has invalid arguments; it takes {', '.join(parameters)}")
    return arguments


def _parse_factor(code: Code, node: ast.expr, name: str) -> Categorical:
    """Read a column within any nesting of R's ``factor``, ``as.factor`` and ``relevel``."""
    column = code.find_column(node)
    if column is not None:
        return Categorical(name, column)

    function = code.find_function(node)
    if function == "relevel":
        arguments = bind_arguments(code, node, ("x", "ref"))
        reference = code.read_literal(arguments["ref"]) if "ref" in arguments else None
        if not isinstance(reference, str):
            raise ConfigError(
                f"{name} needs the level in quotes, as in ref = '2', since R reads a number as a position"
            )
        return replace(_parse_factor(code, arguments["x"], name), reference=reference)

    if function not in ("factor", "as.factor"):
        raise ConfigError(f"{name} must name a column; define a computed category among the plan's variables")

    arguments = bind_arguments(code, node, ("x", "levels", "labels"))
    if "labels" in arguments:
        raise ConfigError(f"{name} cannot rename its levels; remove labels, or recode it among the plan's variables")

    factor = _parse_factor(code, arguments["x"], name)
    if "levels" not in arguments:
        return factor
    if factor.levels:
        raise ConfigError(f"{name} lists its levels twice; remove one list")
    return Categorical(name, factor.column, levels=read_list(code, arguments["levels"]))


def _parse_polynomial(code: Code, name: str) -> Computed:
    arguments = bind_arguments(code, code.tree, ("x", "degree", "raw"))
    argument = Arithmetic.compile(code, arguments.pop("x"))
    settings = {parameter: code.read_literal(node) for parameter, node in arguments.items()}
    if settings.get("raw") is not True:
        raise ConfigError(
            f"{name} is an orthogonal polynomial, which is not supported; add raw = TRUE, which fits the same curve"
        )

    degree = _check_degree(name, settings.get("degree", 1))
    texts = [f"I({argument.text})", *(f"I(({argument.text}) ** {power})" for power in range(2, degree + 1))]
    return Computed(name, argument, powers=tuple(map(parse_variable, texts)))


def _check_degree(name: str, degree: object) -> int:
    if type(degree) is not int or not 1 <= degree <= _MAX_DEGREE:
        raise ConfigError(f"the degree of {name} must be an integer from 1 to {_MAX_DEGREE}")
    return degree


def _parse_categorical(code: Code, name: str) -> Categorical:
    arguments = bind_arguments(code, code.tree, ("data", "contrast", "levels"))
    column = code.find_column(arguments["data"])
    if column is None:
        raise ConfigError(f"{name} must name a column; define a computed category among the plan's variables")

    reference = None
    match arguments.get("contrast"):
        case None | ast.Name(id="Treatment") | ast.Call(func=ast.Name(id="Treatment"), args=[], keywords=[]):
            pass
        case ast.Call(func=ast.Name(id="Treatment")) as treatment:
            reference = code.read_literal(bind_arguments(code, treatment, ("reference",))["reference"])
        case _:
            raise ConfigError(f"{name} has an unsupported coding; write Treatment(REFERENCE), or none")

    levels = read_list(code, arguments["levels"]) if "levels" in arguments else ()
    return Categorical(name, column, reference, levels)


def _parse_spline(code: Code, name: str, kind: str) -> Spline:
    arguments = bind_arguments(code, code.tree, _SPLINE_PARAMETERS[kind])
    argument = Arithmetic.compile(code, arguments.pop("x"))
    settings = {parameter: code.read_literal(node) for parameter, node in arguments.items()}

    degree = _check_degree(name, settings.get("degree", 3))
    if settings.get("intercept"):
        raise ConfigError(f"{name} cannot have an intercept of its own; remove it, and keep that of the model")
    if settings.get("constraints", "center") != "center":
        raise ConfigError(f"the constraints of {name} must be 'center', or absent")
    if ("df" in settings) == ("knots" in settings):
        raise ConfigError(f"{name} needs either df or knots")

    interior: Sequence[Any]
    if "knots" in settings:
        interior = read_list(code, arguments["knots"])
    else:
        # This is the number of basis functions without an interior knot. Centring takes one away.
        min_df = {"bs": degree, "ns": 1, "cr": 1 if "constraints" in settings else 2}[kind]
        df = settings["df"]
        if type(df) is not int or not min_df <= df <= _MAX_KNOTS:
            raise ConfigError(f"df of {name} must be an integer from {min_df} to {_MAX_KNOTS}")
        interior = [None] * (df - min_df)

    bounds: Sequence[Any] = (settings.get("lower_bound"), settings.get("upper_bound"))
    if "Boundary.knots" in settings:
        bounds = read_list(code, arguments["Boundary.knots"])
        if len(bounds) != 2 or "lower_bound" in settings or "upper_bound" in settings:
            raise ConfigError(f"Boundary.knots of {name} must be two numbers, in place of lower_bound and upper_bound")

    knots = [bounds[0], *interior, bounds[1]]
    planned = [knot for knot in knots if knot is not None]
    are_numbers = all(type(knot) in (int, float) for knot in planned)
    if not are_numbers or len(interior) > _MAX_KNOTS or any(low >= high for low, high in pairwise(planned)):
        raise ConfigError(
            f"the knots of {name} must be at most {_MAX_KNOTS} increasing numbers between lower_bound and upper_bound"
        )

    return Spline(name, kind, argument, degree, tuple(None if knot is None else float(knot) for knot in knots))


def read_list(code: Code, node: ast.expr) -> tuple[Any, ...]:
    """Return the values of a list. As in R, a single value is a list too."""
    values = code.read_literal(node)
    return values if isinstance(values, tuple) else (values,)
