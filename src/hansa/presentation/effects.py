"""A model's estimates on the scale on which a paper reports them, for forest plots and model tables."""

from __future__ import annotations

import math
import re
from typing import Final, NamedTuple

from hansa.config.built_in_entries import QUERIES
from hansa.presentation.answer_view import CURVE, INTERACTION, AnswerView
from hansa.presentation.model_layout import arrange_model, format_counts
from hansa.presentation.number_formats import DASH, format_interval, format_p_value
from hansa.presentation.rounded_numbers import Rounded

MODEL_KINDS: Final = tuple(name for name, query in QUERIES.items() if query.is_model)
INTERCEPT: Final = "(intercept)"
REFERENCE: Final = "reference"
_REFERENCE_REMARK: Final = "The reference level of {} is "
_BASIS_FUNCTION: Final = re.compile(r"((?:splines::)?(?:bs|cr|ns)\(.*\))\[\d+\]")
_RATIOS: Final = ("odds_ratio", "risk_ratio", "rate_ratio", "hazard_ratio")
_LEVEL: Final = re.compile(r"(?:(?:(?:C|Q|relevel|factor|as\.factor)\()+([^,()]+)(?:[,)].*)?\)|([^][()]+))\[T\.(.+)\]")
"""A factor's level as a formula names it: ``sex[T.male]``, ``factor(ward)[T.2]`` or ``C(pain, Treatment('none'))[T.typical]``."""


class Effect(NamedTuple):
    """One row of a model or a meta-analysis.

    Args:
        label: the term, the site or the method of pooling.
        coefficient, low, high: the estimate and its confidence interval on the linear scale, so a ratio's logarithm.
        text: the three as a paper prints them.
        p_text: likewise the p-value.
        is_heading: whether it names the rows below it.
        counts: the events and people of its level, and those of the reference level; empty texts if they are not shown.
    """

    label: str
    coefficient: float
    low: float
    high: float
    text: str
    p_text: str = ""
    is_heading: bool = False
    counts: tuple[str, str] = ("", "")

    @staticmethod
    def of_text(label: str, text: str) -> Effect:
        """Return a row without an estimate."""
        return Effect(label, math.nan, math.nan, math.nan, text)


def name_ratio(answer: AnswerView) -> str:
    """Return what the exponential of a coefficient is, such as "odds ratio"; empty if the model has no such ratio."""
    return next((name.replace("_", " ") for name in _RATIOS if name in answer.names), "")


def name_scale(answer: AnswerView) -> str:
    """Return the heading of a model's estimates."""
    return (name_ratio(answer) or "coefficient").capitalize()


def list_effects(answer: AnswerView) -> list[Effect]:
    """Return each row's effect."""
    ratio = name_ratio(answer).replace(" ", "_")
    linear = answer.get_matrix(["coefficient", "ci_lower", "ci_upper"])
    ratios = answer.get_matrix([ratio, f"{ratio}_low", f"{ratio}_high"])

    p_texts = map(format_p_value, answer.get_column("p_value"))
    counts = format_counts(answer)

    effects = []
    for label, (coefficient, low, high), own_ratios, p_text in zip(answer.rows, linear, ratios, p_texts, strict=True):
        shown = [_exponentiate(value) if ratio else value for value in (coefficient, low, high)]

        # The exponential of a rounded coefficient has wrong digits, and a curve has only its ratios.
        if isinstance(own_ratios[0], Rounded) or (ratio and answer.kind == CURVE):
            shown = list(own_ratios)
            coefficient, low, high = (-math.inf if value <= 0 else math.log(value) for value in shown)

        text = format_interval(*shown, null=1.0 if ratio else 0.0)
        effects.append(
            Effect(format_term(label), coefficient, low, high, text, p_text, counts=counts.get(label, ("", "")))
        )
    return effects


def list_model_lines(model: AnswerView) -> list[Effect]:
    """Return a model's effects with a line for each reference level, and one in place of each spline's basis functions."""
    model = arrange_model(model)

    lines = []
    for name, effect in zip(model.rows, list_effects(model), strict=True):
        factor, reference = find_reference(model, name)
        spline = name_spline_term(name)
        if spline:
            lines.append(Effect.of_text(spline, refer_to_curve(model)))
        elif reference:
            lines += [Effect.of_text(f"{factor}: {reference}", REFERENCE), effect]
        else:
            lines.append(effect)
    return [line._replace(label=model.labels.name_term(line.label)) for line in dict.fromkeys(lines)]


def refer_to_curve(model: AnswerView) -> str:
    """Return the text that replaces a spline's coefficients."""
    has_curves = any(table.kind == CURVE for table in model.tables.values())
    return "see the curve" if has_curves else "no curve"


def list_shown_remarks(model: AnswerView) -> set[str]:
    """Return the remarks on those reference levels that :func:`list_model_lines` shows."""
    references = [find_reference(model, name) for name in model.rows]
    return {f"{_REFERENCE_REMARK.format(factor)}{level}." for factor, level in references}


def is_reference_remark(remark: str) -> bool:
    """Return whether a remark only names the reference level of a factor."""
    return re.fullmatch(_REFERENCE_REMARK.format(".+") + r"[^,;]+\.", remark) is not None


def find_reference(model: AnswerView, coefficient: str) -> tuple[str, str]:
    """Return the factor whose main effect a coefficient is, and its reference level; empty texts if there is none.

    The level comes from the remarks, because stored answers, and those whose fit is withheld, have it nowhere else.
    """
    level = _LEVEL.fullmatch(coefficient)
    if level is None or len(split_term(coefficient)) > 1:
        return "", ""

    factor = level[1] or level[2]
    start = _REFERENCE_REMARK.format(factor.strip("`'\""))
    references = {remark[len(start) : -1] for remark in model.remarks if remark.startswith(start)}
    return (factor, references.pop()) if len(references) == 1 else ("", "")


def name_spline_term(coefficient: str) -> str:
    """Return the term of a spline's coefficient, without the index of the basis function; empty for any other."""
    factors = split_term(coefficient)
    names = [_BASIS_FUNCTION.sub(r"\1", factor) if _BASIS_FUNCTION.fullmatch(factor) else factor for factor in factors]
    return "" if names == factors else " × ".join(map(format_term, names))


def list_group_models(answer: AnswerView) -> list[AnswerView]:
    """Return the models that an answer has for its groups; none if it is no model by group."""
    return [table for table in answer.tables.values() if answer.kind == "groups" and table.kind in MODEL_KINDS]


def list_subgroup_lines(answer: AnswerView) -> list[Effect]:
    """Return a heading for each coefficient of a model by group, followed by its effect in each group."""
    # A group that lacks the others' reference level has another one, so its effect stands under another heading.
    effects: dict[tuple[str, str], dict[str, Effect]] = {}
    for group, table in answer.tables.items():
        model = arrange_model(table)
        for name, effect in zip(model.rows, list_effects(model), strict=True):
            if model.kind in MODEL_KINDS and (name != INTERCEPT or len(model.rows) == 1) and not name_spline_term(name):
                _, reference = find_reference(model, name)
                effects.setdefault((name, reference), {})[group] = effect._replace(label=group)

    notes = answer.marked_notes
    lines = []
    for (name, reference), by_group in effects.items():
        heading = Effect.of_text(format_term(name) + (f" vs {reference}" if reference else ""), "")
        if name + INTERACTION in notes:
            heading = heading._replace(text="interaction", p_text=format_p_value(notes[name + INTERACTION]))

        lines.append(heading._replace(is_heading=True))
        for group, model in answer.tables.items():
            lines.append(by_group.get(group, Effect.of_text(group, "no answer" if model.kind == "withheld" else DASH)))
    return [line._replace(label=answer.labels.name_term(line.label)) for line in lines]


def format_term(term: str) -> str:
    """Return the name of a coefficient without the syntax of formulas.

    >>> format_term("age:C(pain, Treatment('none'))[T.typical]"), format_term("hour[T.12:30]"), format_term("log(age)")
    ('age × pain: typical', 'hour: 12:30', 'log(age)')
    """
    factors = split_term(term)

    # A label without any level may be a column's own name, with a colon that means no interaction.
    levels = [_LEVEL.fullmatch(factor) for factor in factors]
    if not any(levels):
        return term

    names = [
        f"{level[1] or level[2]}: {level[3]}" if level else factor
        for factor, level in zip(factors, levels, strict=True)
    ]
    return " × ".join(names)


def split_term(term: str) -> list[str]:
    """Split a name at the colons of an interaction.

    >>> split_term("splines::ns(age, knots=1:3)[0]:sex[T.male]")
    ['splines::ns(age, knots=1:3)[0]', 'sex[T.male]']
    """
    factors = [""]
    depth = 0
    for symbol in re.findall(r"::|.", term, re.DOTALL):
        if symbol in ("(", "["):
            depth += 1
        elif symbol in (")", "]"):
            depth -= 1

        if symbol == ":" and depth == 0:
            factors.append("")
        else:
            factors[-1] += symbol

    return factors


def _exponentiate(value: float) -> float:
    try:
        return math.exp(value)
    except OverflowError:
        return math.inf


def make_model_table(answer: AnswerView) -> AnswerView | None:
    """Return the table of a model, or of a model by group, as a paper prints it; None for any other answer."""
    group_models = list_group_models(answer)
    if group_models:
        return tabulate_effects(group_models[0], list_subgroup_lines(answer))
    if answer.kind in MODEL_KINDS:
        return tabulate_effects(answer, list_model_lines(answer))
    return None


def tabulate_effects(model: AnswerView, effects: list[Effect]) -> AnswerView | None:
    """Return a table of texts with some of a model's effects; None if there are none."""
    if not effects:
        return None

    # An empty text would stand for the cell's number, so a blank cell has a space.
    texts = {f"{name_scale(model)} (95% CI)": [effect.text or " " for effect in effects]}
    if "p_value" in model.names:
        texts["p"] = [effect.p_text or " " for effect in effects]

    values = [[0.0] * len(effects) for _ in texts]
    return AnswerView(rows=[effect.label for effect in effects], names=list(texts), values=values, texts=texts)
