"""A Table 1 as a paper prints it: one line for a flag, and one summary for a number. The answer keeps all lines."""

from __future__ import annotations

import math
from typing import Final, NamedTuple

from msgspec.structs import replace

from hansa.presentation.answer_view import AnswerView

FORMATTED: Final = "formatted"
"""The name of the further table that has the texts of a Table 1."""
_MEAN: Final = ", mean (SD)"
_MEDIAN: Final = ", median [Q1, Q3]"
_COUNT: Final = ", n (%)"
_MISSING: Final = ", missing"
_FLAGS: Final = {("0", "1"), ("false", "true"), ("no", "yes"), ("n", "y")}
_MAX_SKEW: Final = 0.2
"""A mean that is more standard deviations away from the median does not describe a typical value."""
_MAX_SPREAD: Final = 1.1
"""The same holds for a standard deviation of more interquartile ranges. That of a normal distribution is 0.74."""


class _Line(NamedTuple):
    """A line's label, and the lines of the formatted table that have its cells, its p-value and its difference."""

    label: str
    cells: int
    p_value: int
    smd: int


def make_baseline_table(answer: AnswerView) -> AnswerView:
    """Return the short form of a Table 1, with its labels."""
    formatted = answer.tables[FORMATTED]
    variables = [row.removesuffix(" missing") for row in answer.rows if row.endswith(" missing")]
    variables.sort(key=len, reverse=True)

    lines = []
    for index, row in enumerate(formatted.rows):
        variable = next((name for name in variables if row.startswith((f"{name}=", f"{name}, "))), None)
        if variable is None:
            lines.append(_Line(row, index, index, index))
        elif row.endswith(_COUNT):
            lines += _select_level(answer, variable, index)
        else:
            lines += _select_summary(answer, variable, index)

    values = []
    texts = {}
    for name, column in zip(formatted.names, formatted.values, strict=True):
        sources = [{"p_value": line.p_value, "smd": line.smd}.get(name, line.cells) for line in lines]
        values.append([column[source] for source in sources])
        if name in formatted.texts:
            texts[name] = [formatted.texts[name][source] for source in sources]

    remarks = list(dict.fromkeys([*formatted.remarks, *_list_test_remarks(answer)]))
    return replace(formatted, rows=[line.label for line in lines], values=values, texts=texts, remarks=remarks)


def _list_test_remarks(answer: AnswerView) -> list[str]:
    """Return the remarks on the tests that the short form shows. One on a rank test would mislead beside a mean."""
    remarks = []
    for remark in answer.tables["tests"].remarks if "tests" in answer.tables else ():
        variable, _, text = remark.partition(": ")
        if "Kruskal-Wallis" not in text or _prefers_median(answer, variable):
            remarks.append(remark)
    return remarks


def _select_summary(answer: AnswerView, variable: str, index: int) -> list[_Line]:
    """Return a line of means, medians or missing values, unless the other summary suits the variable better."""
    statistic = answer.tables[FORMATTED].rows[index].removeprefix(variable)
    if statistic == _MISSING:
        return [_Line(answer.labels.name(variable) + statistic, index, index, index)]
    if statistic != (_MEDIAN if _prefers_median(answer, variable) else _MEAN):
        return []

    mean_index = index - 1 if statistic == _MEDIAN else index
    return [_Line(answer.labels.name_with_unit(variable) + statistic, index, index, mean_index)]


def _prefers_median(answer: AnswerView, variable: str) -> bool:
    """Return whether a variable is skewed or has heavy tails in all rows together, and has the quartiles to show."""
    numbers = dict(zip(answer.rows, answer.get_matrix(), strict=True))
    lines = [numbers.get(f"{variable} {name}", (math.nan,)) for name in ("mean", "sd", "q25", "q50", "q75")]
    columns = list(zip(*lines, strict=False))
    if any(not math.isnan(mean) and math.isnan(sum(quartiles)) for mean, _, *quartiles in columns):
        return False

    mean, deviation, lower, median, upper = columns[0]
    if lower == upper or (lower, upper) == (0, 1):  # the quartiles of a flag or of a rare count say nothing
        return False
    return bool(abs(mean - median) > _MAX_SKEW * deviation or deviation > _MAX_SPREAD * (upper - lower))


def _select_level(answer: AnswerView, variable: str, index: int) -> list[_Line]:
    """Return the line of a level, unless it is the "no" of a flag."""
    prefix = f"{variable}="
    levels = {
        position: row.removeprefix(prefix).removesuffix(_COUNT)
        for position, row in enumerate(answer.tables[FORMATTED].rows)
        if row.startswith(prefix) and row.endswith(_COUNT)
    }
    level = levels.get(index, "")
    label = answer.labels.name_group(variable, level)

    codes = tuple(sorted(code.casefold() for code in levels.values()))
    if codes not in _FLAGS:
        return [_Line(label + _COUNT, index, index, index)]
    if level.casefold() != codes[1]:
        return []

    if answer.labels.name_level(variable, level).casefold() in (codes[1], "yes"):
        label = answer.labels.name(variable)
    first_index = min(levels)  # it has the variable's tests
    return [_Line(label + _COUNT, index, first_index, first_index)]
