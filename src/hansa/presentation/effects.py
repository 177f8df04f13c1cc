"""A model's estimates on the scale on which a paper reports them, for forest plots and model tables."""

from __future__ import annotations

import math
import re
from typing import Final, NamedTuple

from hansa.config.built_in_entries import QUERIES
from hansa.presentation.answer_view import AnswerView
from hansa.presentation.number_formats import format_interval, format_p_value
from hansa.presentation.rounded_numbers import Rounded

MODEL_KINDS: Final = tuple(name for name, query in QUERIES.items() if query.is_model)
INTERCEPT: Final = "(intercept)"
_RATIOS: Final = ("odds_ratio", "rate_ratio", "hazard_ratio")
_LEVEL: Final = re.compile(r"(?:C\(([^,()]+)(?:,.*)?\)|([^][()]+))\[T\.(.+)\]")
"""A factor's level as a formula names it: ``sex[T.male]``, or ``C(pain, Treatment('none'))[T.typical]``."""


class Effect(NamedTuple):
    """One row of a model or a meta-analysis.

    Args:
        label: the term, the site or the method of pooling.
        coefficient, low, high: the estimate and its confidence interval on the linear scale, so a ratio's logarithm.
        text: the three as a paper prints them.
    """

    label: str
    coefficient: float
    low: float
    high: float
    text: str


def name_ratio(answer: AnswerView) -> str:
    """Return what the exponential of a coefficient is, such as "odds ratio"; empty if the model has no such ratio."""
    return next((name.replace("_", " ") for name in _RATIOS if name in answer.names), "")


def name_scale(answer: AnswerView) -> str:
    """Return the heading of a model's estimates."""
    return (name_ratio(answer) or "coefficient").capitalize()


def list_effects(answer: AnswerView) -> list[Effect]:
    """Return each row's effect."""
    ratio = name_ratio(answer).replace(" ", "_")
    linear = answer.get_matrix(["coefficient", "low", "high"])
    ratios = answer.get_matrix([ratio, f"{ratio}_low", f"{ratio}_high"])

    effects = []
    for label, (coefficient, low, high), own_ratios in zip(answer.rows, linear, ratios, strict=True):
        shown = [_exponentiate(value) if ratio else value for value in (coefficient, low, high)]
        if isinstance(own_ratios[0], Rounded):  # the exponential of a rounded coefficient has wrong digits
            shown = list(own_ratios)
            coefficient, low, high = (math.log(value) if value else -math.inf for value in shown)
        effects.append(Effect(format_term(label), coefficient, low, high, format_interval(*shown)))
    return effects


def format_term(term: str) -> str:
    """Return the name of a coefficient without the syntax of formulas.

    >>> format_term("age:C(pain, Treatment('none'))[T.typical]"), format_term("hour[T.12:30]"), format_term("log(age)")
    ('age × pain: typical', 'hour: 12:30', 'log(age)')
    """
    factors = [""]
    depth = 0
    for character in term:
        if character in "([":
            depth += 1
        elif character in ")]":
            depth -= 1

        if character == ":" and depth == 0:
            factors.append("")
        else:
            factors[-1] += character

    # A label without any level may be a column's own name, with a colon that means no interaction.
    levels = [_LEVEL.fullmatch(factor) for factor in factors]
    if not any(levels):
        return term

    names = [
        f"{level[1] or level[2]}: {level[3]}" if level else factor
        for factor, level in zip(factors, levels, strict=True)
    ]
    return " × ".join(names)


def _exponentiate(value: float) -> float:
    try:
        return math.exp(value)
    except OverflowError:
        return math.inf


def make_model_table(answer: AnswerView) -> AnswerView | None:
    """Return the table of a model as a paper prints it; None if the answer is no model."""
    if answer.kind not in MODEL_KINDS or not answer.rows:
        return None

    effects = list_effects(answer)
    texts = {f"{name_scale(answer)} (95% CI)": [effect.text for effect in effects]}
    values = [answer.get_column("coefficient")]
    if "p_value" in answer.names:
        texts["p"] = [format_p_value(p_value) for p_value in answer.get_column("p_value")]
        values.append(answer.get_column("p_value"))
    return AnswerView(rows=[effect.label for effect in effects], names=list(texts), values=values, texts=texts)
