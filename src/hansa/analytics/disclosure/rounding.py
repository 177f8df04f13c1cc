"""Rounds an answer to its statistical precision, so that subtracting it from a similar one gives no exact value.

One of n people moves an estimate by about its standard error divided by sqrt(n). The digits that tell of that person therefore
lie below the first digit of the standard error, where they mean nothing to a reader.

=============================================  ==========================================================
number                                         rounded to
=============================================  ==========================================================
an estimate, and the limits of its interval    the decimal place of the standard error's first digit
a ratio, such as an odds ratio                 the same, but at least two significant digits
a count of events, or of a category            tens
a proportion                                   a decimal place whose unit is at least three people
a p-value, a test statistic                    two significant digits, or fewer where the effect is small
a quartile in a Table 1                        the place of its mean
a number of rows, a median survival time       nothing
any other number                               two significant digits
=============================================  ==========================================================

*Fine* rounding, which new nodes allow, gives an estimate that is printed with a standard error the place of that error's second
digit, and a ratio at least three digits. Means, proportions and curves gain no digit, because a plain subtraction would use it.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Mapping
from decimal import ROUND_HALF_UP, Decimal
from typing import Final, TypeAlias

from msgspec import UNSET
from msgspec.structs import replace

from hansa.analytics.fit import Fit
from hansa.analytics.query import CHECKS_IMPLIED_COUNTS, Answer, Sums, format_date
from hansa.presentation.answer_view import CURVE
from hansa.presentation.rounded_numbers import MARK, stays_exact

Numbers: TypeAlias = Mapping[str, float]
"""The numbers that describe one estimate, by name: a line of most tables, and a column of a Table 1."""

_TENS: Final = 1
"""A *place* is the exponent of the last digit that is kept."""
_MIN_PEOPLE_PER_UNIT: Final = 3
_CURVE_POINTS: Final = 7
_MAX_DIGITS: Final = 12
_INTERVAL_IN_ERRORS: Final = 3.92
_COUNT: Final = re.compile(r"(.*[ _])?(count|events|censored|at_risk)|\d+/\d+")
_TEST_STATISTIC: Final = re.compile(r"t|f|Q|.*chi_squared")
_RATIO: Final = re.compile(r".*_ratio(_low|_high)?")
_POSITIVE_METRICS: Final = ("rmse", "mae", "brier", "observed/expected", "calibration_slope")
_BOUNDED_METRICS: Final = ("concordance", "r_squared")
_TABLE_ONE_LINE: Final = re.compile(r"(.*) (mean|sd|q25|q50|q75|n|%)", re.DOTALL)
_FORMATTED_LINES: Final = {
    ", mean (SD)": ("{} ({})", ("mean", "sd")),
    ", median [Q1, Q3]": ("{} [{}, {}]", ("q50", "q25", "q75")),
    ", n (%)": ("{} ({})", ("n", "%")),
}
"""For the end of a label in a formatted Table 1, the form of its cells and the statistics in them."""


def allows_fine_rounding(total: Sums) -> bool:
    """Return whether every site of a round allows fine rounding."""
    return CHECKS_IMPLIED_COUNTS not in total


def round_answer(answer: Answer, reason: str, *, lines: Collection[str] | None = None, is_fine: bool = False) -> Answer:
    """Return the answer with rounded and marked numbers, also in its notes, its further tables and its fit.

    >>> means = Answer.of(["weight"], {"count": [100], "mean": [79.7], "std": [15.26]})
    >>> print(round_answer(means, "another analysis has nearly the same rows"))
            count  mean  std
    weight    100   ~80  ~15
    Numbers are rounded to their statistical precision (~), because another analysis has nearly the same rows.

    Args:
        answer: the answer. Numbers that are already rounded stay as they are.
        reason: a clause that completes "because".
        lines: the labels of the lines to round, or the variables of a Table 1; None for all. A matrix also has the columns
            of these names rounded. The notes depend on every line, and are always rounded.
        is_fine: whether to use fine rounding.
    """
    subject = "Numbers" if lines is None else f"The numbers of {', '.join(lines)}"
    remark = f"{subject} are rounded to their statistical precision ({MARK}), because {reason}."

    if answer.kind == "table_one":
        return _round_table_one(answer, lines, remark)
    return _round_table(answer, lines, is_fine).with_remarks(remark)


def round_notes(notes: Numbers) -> dict[str, float]:
    """Return an answer's notes, rounded."""
    return {name: _round_number(value, _choose_place(name, notes))[0] for name, value in notes.items()}


def _round_table(answer: Answer, lines: Collection[str] | None, is_fine: bool = False) -> Answer:
    if answer.kind == CURVE:
        answer = _thin_curve(answer)

    shown = [value for column in answer.values for value in column if not math.isnan(value)]
    holds_counts = all(float(value).is_integer() for value in shown) and max(shown, default=0) > 1
    is_matrix = answer.rows == answer.names

    places: dict[tuple[int, str], int | None] = {}
    for row, label in enumerate(answer.rows):
        numbers = {name: column[row] for name, column in answer.columns.items()}
        for name, value in numbers.items():
            is_selected = lines is None or label in lines or (is_matrix and name in lines)
            if is_selected and is_matrix:
                places[row, name] = _choose_matrix_place(value, answer.notes.get("rows", 0))
            elif is_selected:
                places[row, name] = _choose_place(name, numbers, holds_counts, is_fine)

    # Another table's lines, such as contrasts, may depend on any of these.
    tables = {
        name: _round_table(table, lines if table.rows == answer.rows else None, is_fine)
        for name, table in answer.tables.items()
    }
    rounded = replace(_round_cells(answer, places), notes=round_notes(answer.notes), tables=tables)

    if answer.kind == "meta_analysis":  # one of its remarks quotes intervals that the table has too
        remarks = [remark for remark in answer.sentences if not re.search(r"\d to -?\d", remark)]
        rounded = replace(rounded, remarks=remarks)
    return replace(rounded, fit=_round_fit(answer.fit, rounded)) if answer.fit else rounded


def _thin_curve(curve: Answer) -> Answer:
    """Keep a few points of a spline's curve, because a fit through many would average their rounding errors away."""
    if len(curve.rows) <= _CURVE_POINTS:
        return curve

    points = [round(step * (len(curve.rows) - 1) / (_CURVE_POINTS - 1)) for step in range(_CURVE_POINTS)]
    errors = curve.columns["standard_error"]
    reference = errors.index(min(errors))
    nearest = min(points, key=lambda row: abs(row - reference))
    points[points.index(nearest)] = reference

    values = [[column[row] for row in points] for column in curve.values]
    return replace(curve, rows=[curve.rows[row] for row in points], values=values)


def _round_fit(fit: Fit, rounded: Answer) -> Fit:
    """Return the fit with the coefficients as the table shows them, and with two digits of any other."""
    shown = rounded["coefficient"] if "coefficient" in rounded.names else {}

    coefficients = []
    for name, value in zip(fit.names, fit.coefficients, strict=True):
        two_digits, _ = _round_number(value, _find_place(value, 2))
        coefficients.append(shown.get(name, two_digits))
    return replace(fit, coefficients=coefficients)


def _choose_matrix_place(value: float, rows: float) -> int:
    """Return the place of a covariance, or of a correlation, whose matrix states its number of rows."""
    two_digits = _find_place(value, 2)
    if rows > 0 and abs(value) < 1 - 1e-9:
        # Near zero, two digits would be far more precise than the standard error.
        return min(max(two_digits, -2), _find_place((1 - value**2) / math.sqrt(rows), 1))
    return two_digits


def _choose_place(name: str, numbers: Numbers, holds_counts: bool = False, is_fine: bool = False) -> int | None:
    """Return the place of one of a line's numbers; None if it stays exact."""
    value = numbers[name]
    two_digits = _find_place(value, 2)

    if name in ("count", "mean", "std") and {"count", "mean", "std"} <= numbers.keys():
        mean_place, deviation_place = _choose_moment_places(numbers["count"], numbers["mean"], numbers["std"])
        return {"count": None, "mean": mean_place, "std": deviation_place}[name]
    if stays_exact(name, value):
        return None

    # Near zero, two digits of a test would give the estimate to a hundredth of its standard error.
    if name.endswith(("p_value", "p_kruskal")):
        return -1 if value >= 0.2 else two_digits
    if _TEST_STATISTIC.fullmatch(name):
        return max(two_digits, -1)
    if name == "smd":
        return max(two_digits, -2)
    if holds_counts or _COUNT.fullmatch(name):
        return _TENS

    return _choose_estimate_place(name, numbers, is_fine)


def _choose_estimate_place(name: str, numbers: Numbers, is_fine: bool) -> int:
    """Return a place whose unit is at most the standard error, so that rounding moves the estimate by at most half of it."""
    value = numbers[name]
    two_digits = _find_place(value, 2)
    error_digits = 2 if is_fine else 1

    if _RATIO.fullmatch(name):
        place = _find_place(value, error_digits + 1)

        # The standard error is that of the logarithm, so half of it is a shorter step downwards than upwards.
        step_down = -value * math.expm1(-numbers.get("standard_error", 0) / 2)
        return min(place, _find_place(2 * step_down, 1)) if step_down > 0 else place

    error = _find_standard_error(name, numbers)
    if error > 0:
        return _find_place(error, error_digits)

    curve_error = _find_curve_error(name, numbers)
    if curve_error > 0:
        return _find_place(curve_error, 1)

    metric_error = _approximate_metric_error(name, numbers)
    return min(two_digits, _find_place(metric_error, 1)) if metric_error > 0 else two_digits


def _find_standard_error(name: str, numbers: Numbers) -> float:
    """Return the standard error of an estimate, or of the estimate that a limit belongs to; NaN for any other number."""
    if name in ("coefficient", "estimate", "ci_lower", "ci_upper") and "standard_error" in numbers:
        return numbers["standard_error"]

    estimate = re.sub(r"_(low|high)$", "", name)
    return numbers.get(f"{estimate}_standard_error", math.nan)


def _find_curve_error(name: str, numbers: Numbers) -> float:
    """Return the standard error of a survival curve's point, from its interval; NaN for any other number."""
    group = re.sub(r"(survival|incidence|ci_lower|ci_upper)$", "", name)
    if {f"{group}at_risk", f"{group}ci_lower", f"{group}ci_upper"} <= numbers.keys():
        return (numbers[f"{group}ci_upper"] - numbers[f"{group}ci_lower"]) / _INTERVAL_IN_ERRORS
    return math.nan


def _approximate_metric_error(name: str, numbers: Numbers) -> float:
    """Return the rough size of the standard error of a performance metric that is printed without one; else NaN."""
    value = numbers[name]
    rows = numbers.get("rows", 0)
    if rows > 0 and name in _POSITIVE_METRICS:
        return value / (2 * math.sqrt(rows))
    if rows > 0 and name in _BOUNDED_METRICS:
        return value * (1 - value) / math.sqrt(rows)
    return math.nan


def _choose_moment_places(count: float, mean: float, deviation: float) -> tuple[int, int]:
    """Return the places of a mean and of its standard deviation."""
    if not (count > 1 and deviation > 0):
        return _find_place(mean, 2), _find_place(deviation, 2)

    mean_place = _find_place(deviation / math.sqrt(count), 1)

    # Either moment of a flag, or of two adjacent codes, gives the count of one value.
    share = mean % 1
    if math.isclose(deviation**2 * (count - 1), count * share * (1 - share), rel_tol=1e-6):
        place = max(mean_place, _choose_proportion_place(count))
        return place, place
    return mean_place, _find_place(deviation, 2)


def _choose_proportion_place(count: float) -> int:
    if not count > 0:
        return -1
    return min(-1, math.ceil(math.log10(_MIN_PEOPLE_PER_UNIT / count)))


def _find_place(value: float, digits: int) -> int:
    """Return the place that leaves a number with this many significant digits."""
    if not value or not math.isfinite(value):
        return 0
    return math.floor(math.log10(abs(value))) - digits + 1


def _round_number(value: float, place: int | None) -> tuple[float, str]:
    """Return a rounded number and its marked text, which is empty if the number stays as it is.

    >>> _round_number(79.7, 0), _round_number(0.296, -2), _round_number(-0.2, 0), _round_number(1.234e-9, -10)
    ((80.0, '~80'), (0.3, '~0.30'), (0.0, '~0'), (1.2e-09, '~1.2e-9'))
    """
    if place is None or not math.isfinite(value):
        return value, ""

    unit = Decimal(1).scaleb(max(place, _find_place(value, _MAX_DIGITS)) if value else place)
    rounded = Decimal(float(value)).quantize(unit, ROUND_HALF_UP)
    if rounded.is_zero():
        rounded = abs(rounded)

    notation = "f" if -5 < rounded.adjusted() < 16 else "e"
    return float(rounded), f"{MARK}{rounded:{notation}}"


def _round_cells(answer: Answer, places: Mapping[tuple[int, str], int | None]) -> Answer:
    """Return the answer with some cells rounded, given the place for each (row, column)."""
    values = {name: list(column) for name, column in answer.columns.items()}
    texts = {name: list(answer.get_texts(name)) for name in answer.names}

    for (row, name), place in places.items():
        old_text = texts[name][row]
        value, text = _round_number(values[name][row], place)
        if text and not old_text.startswith(MARK):
            is_date = re.match(r"\d{4}-", old_text)
            values[name][row] = value
            texts[name][row] = MARK + format_date(value) if is_date else text

    nonempty_texts = {name: column for name, column in texts.items() if any(column)}
    return replace(answer, values=list(values.values()), texts=nonempty_texts or UNSET)


def _round_table_one(answer: Answer, variables: Collection[str] | None, remark: str) -> Answer:
    """Round a Table 1, which has a line for each statistic, and then copy its digits to the formatted table."""
    all_variables = [label.removesuffix(" missing") for label in answer.rows if label.endswith(" missing")]
    selected = all_variables if variables is None else variables

    places: dict[tuple[int, str], int] = {}
    variable = ""
    for row, label in enumerate(answer.rows):
        line = _TABLE_ONE_LINE.fullmatch(label)
        if label.endswith(" missing"):  # the first line of each variable
            variable = label.removesuffix(" missing")
        elif line and variable in selected:
            places |= {(row, name): _choose_table_one_place(variable, line[2], answer[name]) for name in answer.names}

    rounded = _round_cells(answer, places)
    tables = dict(answer.tables)
    if "tests" in tables:
        tables["tests"] = _round_table(tables["tests"], selected)
    tables["formatted"] = _update_formatted(tables["formatted"], rounded, selected).with_remarks(remark)
    return replace(rounded, tables=tables).with_remarks(remark)


def _choose_table_one_place(variable: str, statistic: str, column: Numbers) -> int:
    missing = column[f"{variable} missing"]
    count = column["rows"] - (0 if math.isnan(missing) else missing)
    if statistic == "n":
        return _TENS
    if statistic == "%":
        return _choose_proportion_place(count) + 2

    mean_place, deviation_place = _choose_moment_places(count, column[f"{variable} mean"], column[f"{variable} sd"])
    return deviation_place if statistic == "sd" else mean_place


def _update_formatted(formatted: Answer, rounded: Answer, variables: Collection[str]) -> Answer:
    """Return the formatted table of a Table 1 with the numbers of the rounded one, and with rounded tests."""
    values = {name: list(column) for name, column in formatted.columns.items()}
    texts = {name: list(formatted.get_texts(name)) for name in formatted.names}
    prefixes = tuple(variable + separator for variable in variables for separator in (", ", "="))

    for name in formatted.names:
        marked = dict(zip(rounded.rows, rounded.get_texts(name), strict=True))
        for row, label in enumerate(formatted.rows):
            value = values[name][row]
            ending = next(filter(label.endswith, _FORMATTED_LINES), "")
            if not (ending and label.startswith(prefixes)):
                continue

            if name in rounded.names:
                form, statistics = _FORMATTED_LINES[ending]
                lines = [f"{label.removesuffix(ending)} {statistic}" for statistic in statistics]
                if any(marked[line].startswith(MARK) for line in lines):
                    values[name][row] = rounded[name][lines[0]]
                    texts[name][row] = form.format(*(marked[line] or "*" for line in lines))
            elif not math.isnan(value):  # a test
                values[name][row], text = _round_number(value, _choose_place(name, {name: value}))
                if not texts[name][row].startswith(("<", MARK)):
                    texts[name][row] = text

    return replace(formatted, values=list(values.values()), texts=texts)
