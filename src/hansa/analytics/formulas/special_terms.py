"""The terms of R's formulas that are settings of a model here: ``Surv()``, ``strata()``, ``cluster()`` and ``(1 | g)``.

They move from the formula to the settings when the model is constructed. Both ways to write a model therefore give one plan,
and whatever lists or checks a model's columns needs to know only the settings.
"""

from __future__ import annotations

import ast
import dataclasses
import re
from collections.abc import Collection
from typing import Any, Final

from hansa.analytics.formulas.arithmetic import QUOTED, Code
from hansa.analytics.formulas.masking import MASKED, mask_calls, unmask
from hansa.analytics.formulas.parser import MAX_CHARACTERS
from hansa.analytics.formulas.variables import RANDOM_EFFECT, bind_arguments, find_special_term, read_list
from hansa.errors import ConfigError

_LEFT_SIDE: Final = re.compile(rf"\s*({MASKED})\s*~")
_ADDED_TERM: Final = re.compile(rf"(?:^|(?<=~)|\+)\s*({MASKED})\s*(?=[-+]|$)")
_VERBATIM: Final = rf"{QUOTED}|\{{[^{{}}]*\}}"
_SIDES: Final = re.compile(rf"(?P<left>(?:{_VERBATIM}|[^~])*+)~(?P<right>.*)", re.DOTALL)
_LEADING_PLUS: Final = re.compile(r"(^|~)\s*\+")


def move_special_terms(model: Any, kinds: Collection[str]) -> None:
    """Turn the special terms of a frozen dataclass's ``formula`` into its settings.

    Args:
        model: the model, in its ``__post_init__``.
        kinds: the special terms that it takes. Others stay in the formula, whose parser rejects them.

    Raises:
        ConfigError: a term is invalid, or contradicts a setting.
    """
    if len(model.formula) > MAX_CHARACTERS:
        return

    owner = type(model).__name__
    try:
        formula, settings = _split_formula(model.formula, kinds)
    except ConfigError as error:
        raise ConfigError(f"{owner}: the formula {model.formula[:200]!r}: {error}") from None

    defaults = {field.name: field.default for field in dataclasses.fields(model)}
    for name, value in settings.items():
        setting = getattr(model, name)
        if setting not in (defaults[name], value) and (setting,) != value:
            raise ConfigError(f"{owner}: the formula sets {name}, so remove {name}={setting!r}")
        object.__setattr__(model, name, value)

    object.__setattr__(model, "formula", _wrap_response(formula if settings else model.formula))


def _wrap_response(formula: str) -> str:
    """Put arithmetic on the left side into ``I()``, because R computes it, and the parser would read operators on terms.

    A plain sum stays as it is, and is rejected, since it means several responses in statsmodels.

    >>> _wrap_response("after - before ~ arm"), _wrap_response("log(a - b) ~ arm")
    ('I(after - before) ~ arm', 'log(a - b) ~ arm')
    """
    sides = _SIDES.fullmatch(mask_calls(formula))
    if sides is None or not set("-*/^") & set(re.sub(_VERBATIM, "", sides["left"])):
        return formula
    return unmask(f"I({sides['left'].strip()}) ~{sides['right']}")


def _split_formula(formula: str, kinds: Collection[str]) -> tuple[str, dict[str, Any]]:
    """Return the formula without these kinds of special terms, and the settings that they stand for.

    >>> _split_formula("Surv(days, state == 2) ~ strata(site) + age", ["Surv", "strata"])
    ('age', {'time': 'days', 'event': 'state', 'event_value': 2, 'strata': ('site',)})
    """
    text = mask_calls(formula)
    settings: dict[str, Any] = {}

    left_side = _LEFT_SIDE.match(text)
    if left_side and "Surv" in kinds and find_special_term(unmask(left_side[1])) == "Surv":
        settings |= _read_surv(Code(unmask(left_side[1])))
        text = text[left_side.end() :]

    def take_term(match: re.Match[str]) -> str:
        term = unmask(match[1])
        kind = find_special_term(term)
        if kind not in kinds or kind == "Surv":
            return match[0]

        # Within parentheses, the term may be part of an interaction.
        preceding = re.sub(QUOTED, "", text[: match.start()])
        if preceding.count("(") > preceding.count(")"):
            return match[0]

        if kind == "strata":
            settings["strata"] = (*settings.get("strata", ()), *_read_strata(Code(term)))
        elif "cluster" in settings:
            raise ConfigError("it has two groupings, but a model takes one; make the other a covariate, or remove it")
        else:
            settings["cluster"] = _read_random_intercept(term) if kind == RANDOM_EFFECT else _read_cluster(Code(term))
        return ""

    remainder = _LEADING_PLUS.sub(r"\1", _ADDED_TERM.sub(take_term, text), count=1).strip()
    if not remainder or remainder.endswith("~"):
        remainder += " 1"
    return unmask(remainder).strip(), settings


def _read_surv(code: Code) -> dict[str, Any]:
    """Read ``Surv(time, event)`` or ``Surv(entry, time, event)``."""
    parameters = ("time", "time2", "event")
    arguments = bind_arguments(code, code.tree, parameters)
    *times, event = [arguments[name] for name in parameters if name in arguments]
    if not times:
        raise ConfigError("Surv() needs the column of the event too, as in Surv(time, died)")

    settings: dict[str, Any] = {"time": _read_column(code, times[-1])}
    if len(times) == 2:
        settings["entry"] = _read_column(code, times[0])

    match event:
        case ast.Compare(left=column, ops=[ast.Eq()], comparators=[value]) if len(read_list(code, value)) == 1:
            return settings | {"event": _read_column(code, column), "event_value": read_list(code, value)[0]}
        case ast.Compare(left=column, ops=[ast.In()], comparators=[values]):
            return settings | {"event": _read_column(code, column), "event_value": read_list(code, values)}
        case ast.Compare():
            raise ConfigError("Surv() must list the codes of the event, as in status == 2 or status %in% c(1, 2)")
    return settings | {"event": _read_column(code, event)}


def _read_strata(code: Code) -> list[str]:
    match code.tree:
        case ast.Call(args=[_, *_] as columns, keywords=[]):
            return [_read_column(code, column) for column in columns]
    raise ConfigError("strata() takes only columns, as in strata(site, sex)")


def _read_cluster(code: Code) -> str:
    return _read_column(code, bind_arguments(code, code.tree, ("x",))["x"])


def _read_random_intercept(term: str) -> str:
    effects, _, group = (part.strip() for part in term[1:-1].partition("|"))
    if effects != "1":
        raise ConfigError(
            f"{term} has a random slope, which is not supported; write (1 | GROUP), or use Regression with cluster, whose"
            " standard errors allow for different slopes"
        )

    # Every group lies within one site, so site:ward is ward.
    group = re.sub(r"^site\s*:\s*|\s*:\s*site$", "", group)
    if not re.fullmatch(r"@?[\w.]+|`[^`]+`", group):
        raise ConfigError(f"{term} must name one column, since nested and crossed random effects are not supported")
    return group.strip("`")


def _read_column(code: Code, node: ast.expr) -> str:
    column = code.find_column(node)
    if column is None:
        raise ConfigError(f"{code.format(node)} must be a column; define it among the plan's variables")
    return column
