"""The answer of a Table 1: its numbers, the table ``tests``, and the table ``formatted`` that a paper prints."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np

from hansa.analytics.cluster_robust import SEVERAL_ROWS
from hansa.analytics.descriptive.contingency import FISHER_DRAWS, FISHER_P_VALUE
from hansa.analytics.disclosure.rounding import round_answer
from hansa.analytics.query import Answer, format_date
from hansa.analytics.table_one.summaries import QUARTILES, Summary
from hansa.core.tensor import Array

_SUPPRESSED: Final = "*"
"""The text of any suppressed number. Marking the small ones as such would bound them, and so help to recover them."""
_NO_VALUE: Final = "–"
_BLANK: Final = " "
"""The text of an empty cell. An empty text would show the cell's number."""
_TESTS: Final = ("p_value", "p_kruskal", "smd")
_DESCRIBES_ROWS: Final = (
    f"{SEVERAL_ROWS}, and the statistics describe rows. For a baseline table, select one row per person."
)
_INVALID_TESTS: Final = (
    "The tests treat the rows as independent, so the formatted table omits their p-values. A group comparison or a"
    " regression accounts for people."
)


class _Line(NamedTuple):
    """A line of the formatted table: its label, each column's leading number and text, and the tests that it shows."""

    label: str
    values: Sequence[float]
    texts: Sequence[str]
    tests: Mapping[str, float]
    is_comparable: bool = True


def build_answer(
    labels: Sequence[str], sizes: Array, people: list[float], summaries: Sequence[Summary], remarks: Sequence[str]
) -> Answer:
    """Return the answer, given the label and the size of each column. The first column is that of all rows.

    ``people`` has each column's number of people, and is empty if each has one row.
    """
    lines = {"rows": sizes.tolist()}
    if people:
        lines["people"] = people

    dates: dict[str, list[str]] = {}
    for summary in summaries:
        for label, values in _list_numbers(summary, sizes).items():
            lines[label] = values
            if summary.is_date and not label.endswith((" missing", " sd")):
                dates[label] = list(map(format_date, values))

    columns = {name: [values[index] for values in lines.values()] for index, name in enumerate(labels)}
    texts = {name: [dates[line][index] if line in dates else "" for line in lines] for index, name in enumerate(labels)}

    has_groups = len(labels) > 2
    tables = {"formatted": _format_table(labels, sizes, people, summaries, has_groups)}
    if has_groups:
        names = (*_TESTS, FISHER_P_VALUE) if _name_variables_with(FISHER_P_VALUE, summaries) else _TESTS
        tests = {name: [summary.tests.get(name, math.nan) for summary in summaries] for name in names}
        test_remarks = [remark for summary in summaries for remark in summary.remarks]
        test_remarks += _describe_people(people, has_groups)
        tables["tests"] = Answer.of([summary.name for summary in summaries], tests, remarks=test_remarks)

    all_remarks = [*remarks, *_describe_people(people, has_groups), *_describe_suppression(summaries, has_groups)]
    answer = Answer.of(list(lines), columns, remarks=all_remarks, texts=texts, kind="table_one", tables=tables)

    related = [summary.name for summary in summaries if summary.is_related]
    if related:
        reason = "other variables determine them in all but fewer than min_rows rows, which also rules out their tests"
        answer = round_answer(answer, reason, lines=related)

    revealing = [summary.name for summary in summaries if _reveals_missing(summary)]
    if not revealing:
        return answer
    return round_answer(answer, "exact ones would give away a suppressed sum of rows or weights", lines=revealing)


def _reveals_missing(summary: Summary) -> bool:
    """Return whether a suppressed line of missing values would follow from a variable's exact means or counts."""
    shown = np.array(summary.means) if summary.means else np.sum(list(summary.counts.values()), axis=0)
    return bool((np.isnan(summary.missing) & ~np.isnan(shown)).any())


def _list_numbers(summary: Summary, sizes: Array) -> dict[str, list[float]]:
    """Return a variable's lines of the unformatted table."""
    name = summary.name
    lines = {f"{name} missing": summary.missing}
    for level, counts in summary.counts.items():
        lines[f"{name}={level} n"] = counts
        lines[f"{name}={level} %"] = _compute_percentages(summary, level, sizes)

    if summary.means:
        lines[f"{name} mean"] = summary.means
        lines[f"{name} sd"] = summary.deviations
        for index, share in enumerate(QUARTILES):
            lines[f"{name} q{100 * share:.0f}"] = [quartiles[index] for quartiles in summary.quartiles]
    return lines


def _compute_percentages(summary: Summary, level: str, sizes: Array) -> list[float]:
    """Return a level's share of each column's values. It is computed from published numbers, and so reveals no others."""
    sum_of_levels = np.sum(list(summary.counts.values()), axis=0)
    with_values = np.where(np.isnan(summary.missing), sum_of_levels, sizes - summary.missing)
    with_values = np.where(summary.has_values, with_values, np.nan)
    percentages: list[float] = (100 * np.array(summary.counts[level]) / with_values).tolist()
    return percentages


def _describe_suppression(summaries: Sequence[Summary], has_groups: bool) -> list[str]:
    remarks = []
    suppressed = [summary.name for summary in summaries if not summary.is_comparable]
    if suppressed:
        tests = ", and so are their tests" if has_groups else ""
        remarks.append(
            f"Numbers of {', '.join(suppressed)} that rest on fewer than min_rows rows are suppressed, with others that would"
            f" reveal them{tests}."
        )

    remarks += _describe_merging(summaries)

    without_quartiles = [summary.name for summary in summaries if _lacks_quartiles(summary)]
    if without_quartiles:
        remarks.append(
            f"Quartiles of {', '.join(without_quartiles)} are suppressed where fewer than min_rows rows separate them from"
            " another or from an end."
        )
    return remarks


def _describe_people(people: Sequence[float], has_groups: bool) -> list[str]:
    if not people:
        return []
    if not has_groups:
        return [_DESCRIBES_ROWS]

    remarks = [f"{_DESCRIBES_ROWS} {_INVALID_TESTS}"]
    if math.isnan(people[1]):
        remarks.append(
            "The groups' people are suppressed, because fewer than min_rows have several rows in a group, or several groups."
        )
    return remarks


def _describe_tests(summaries: Sequence[Summary], n_groups: int) -> list[str]:
    """Return the footnotes that name the tests of the formatted table."""
    test_of_means = "Welch's t-test" if n_groups == 2 else "one-way ANOVA"
    usual_tests = (
        f"The p-values are those of {test_of_means} for means, of the Kruskal-Wallis test for medians, and of Pearson's"
        " chi-squared test for counts."
    )

    remarks = [usual_tests]
    if names := _name_variables_with(FISHER_P_VALUE, summaries):
        remarks.append(f"For {names}, Fisher's exact test replaces Pearson's, because an expected count is below 5.")
    if names := _name_variables_with(FISHER_DRAWS, summaries):
        remarks.append(f"For {names}, its p-value is a Monte Carlo estimate.")
    return remarks


def _name_variables_with(result: str, summaries: Sequence[Summary]) -> str:
    return ", ".join(summary.name for summary in summaries if result in summary.tests)


def _describe_merging(summaries: Sequence[Summary]) -> list[str]:
    names = ", ".join(summary.name for summary in summaries if summary.merged)
    if not names:
        return []
    return [f"Levels of {names} are merged, also in any test, because a cell has fewer than min_rows rows."]


def _lacks_quartiles(summary: Summary) -> bool:
    """Return whether a column that shows a mean has a suppressed quartile."""
    has_mean = ~np.isnan(summary.means)
    return bool(np.isnan(summary.quartiles)[has_mean].any())


def _format_table(
    labels: Sequence[str], sizes: Array, people: Sequence[float], summaries: Sequence[Summary], has_groups: bool
) -> Answer:
    lines = [_Line("rows", sizes.tolist(), list(map(_format_count, sizes.tolist())), {})]
    if people:
        lines.append(_Line("people", people, list(map(_format_count, people)), {}))

    for summary in summaries:
        lines += _format_values(summary) if summary.means else _format_levels(summary, sizes)
        if any(summary.missing):  # also true for NaN
            lines.append(
                _Line(f"{summary.name}, missing", summary.missing, list(map(_format_count, summary.missing)), {})
            )

    columns = {name: [line.values[index] for line in lines] for index, name in enumerate(labels)}
    texts = {name: [line.texts[index] for line in lines] for index, name in enumerate(labels)}
    if has_groups:
        for name, format_number in (("p_value", _format_p_value), ("smd", "{:.2f}".format)):
            columns[name] = [line.tests.get(name, math.nan) for line in lines]
            texts[name] = [_format_test(line, name, format_number) for line in lines]
        if people:
            columns["p_value"] = [math.nan] * len(lines)
            texts["p_value"] = [_NO_VALUE if line.tests else _BLANK for line in lines]

    remarks = [*_describe_merging(summaries), *_describe_people(people, has_groups)]
    if has_groups and not people:
        remarks += _describe_tests(summaries, len(labels) - 1)
    if any(_SUPPRESSED in text for column in texts.values() for text in column):
        remarks.append(f"{_SUPPRESSED} marks a number that is suppressed to protect small groups of rows.")
    return Answer.of([line.label for line in lines], columns, texts=texts, remarks=remarks)


def _format_levels(summary: Summary, sizes: Array) -> list[_Line]:
    """Return a line of ``n (%)`` for each level. The first has the variable's tests."""
    lines: list[_Line] = []
    for level, counts in summary.counts.items():
        if level in summary.merged:
            continue

        texts = []
        for count, percentage in zip(counts, _compute_percentages(summary, level, sizes), strict=True):
            percentage_text = _SUPPRESSED if math.isnan(percentage) else f"{percentage:.1f}"
            texts.append(_SUPPRESSED if math.isnan(count) else f"{_format_count(count)} ({percentage_text})")

        tests = {} if lines else _select_tests(summary)
        label = f"{summary.name}={level}, n (%)"
        lines.append(_Line(label, counts, _mark_empty_columns(summary, texts), tests, summary.is_comparable))
    return lines


def _format_values(summary: Summary) -> list[_Line]:
    """Return the lines of the mean and of the median, with one decimal, or as many as give the deviation two digits."""
    decimals = 1
    if summary.deviations[0] > 0:
        decimals = max(1, 1 - math.floor(math.log10(summary.deviations[0])))

    def format_value(value: float, is_date: bool = summary.is_date) -> str:
        if math.isnan(value):
            return _SUPPRESSED
        return format_date(round(value)) if is_date else f"{value:.{decimals}f}"

    means = []
    medians = []
    for mean, deviation, quartiles in zip(summary.means, summary.deviations, summary.quartiles, strict=True):
        lower, median, upper = map(format_value, quartiles)
        deviation_text = _NO_VALUE if math.isnan(deviation) else format_value(deviation, is_date=False)
        means.append(_SUPPRESSED if math.isnan(mean) else f"{format_value(mean)} ({deviation_text})")
        medians.append(_SUPPRESSED if np.isnan(quartiles).all() else f"{median} [{lower}, {upper}]")

    mean_line = _Line(
        label=f"{summary.name}, mean (SD)",
        values=summary.means,
        texts=_mark_empty_columns(summary, means),
        tests=_select_tests(summary),
        is_comparable=summary.is_comparable,
    )
    median_line = _Line(
        label=f"{summary.name}, median [Q1, Q3]",
        values=[median for _, median, _ in summary.quartiles],
        texts=_mark_empty_columns(summary, medians),
        tests={"p_value": summary.tests.get("p_kruskal", math.nan)},
        is_comparable=summary.is_comparable,
    )
    return [mean_line, median_line]


def _select_tests(summary: Summary) -> dict[str, float]:
    """Return what a variable's first line shows, with Fisher's p-value if there is one."""
    test = FISHER_P_VALUE if FISHER_P_VALUE in summary.tests else "p_value"
    return {"p_value": summary.tests.get(test, math.nan), "smd": summary.tests.get("smd", math.nan)}


def _mark_empty_columns(summary: Summary, texts: Sequence[str]) -> list[str]:
    return [text if has_values else _NO_VALUE for text, has_values in zip(texts, summary.has_values, strict=True)]


def _format_test(line: _Line, name: str, format_number: Callable[[float], str]) -> str:
    if name not in line.tests:
        return _BLANK
    if not line.is_comparable:
        return _SUPPRESSED
    return _NO_VALUE if math.isnan(line.tests[name]) else format_number(line.tests[name])


def _format_p_value(p_value: float) -> str:
    return "<0.001" if p_value < 0.001 else f"{p_value:.3f}"


def _format_count(count: float) -> str:
    """Format a number of rows, or a sum of weights."""
    if math.isnan(count):
        return _SUPPRESSED
    return f"{count:.0f}" if count.is_integer() else f"{count:.1f}"
