"""What DuckDB cannot vouch for: the departures from it, the properties of result columns, and the reported problems."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any

import numpy as np
import pytest

from hansa.core.expressions import evaluate, evaluate_condition, evaluation, find_problems, parse_expression
from hansa.core.expressions.limits import MAX_TEXT_LENGTH
from hansa.core.table import Column, ColumnError
from tests.core.expressions.tables import compute, compute_column, list_cells, make_column, make_table

DAY = datetime(2020, 1, 31)
MINUTES = [timedelta(minutes=20), timedelta(hours=30)]


@pytest.mark.parametrize(
    ("text", "cells", "expected"),
    [
        ("1 / x", [0, 2], [None, 0.5]),
        ("7 % x", [0, -2], [None, 1]),
        ("-7 // x", [0.0, 2.0], [None, -3]),
        ("LN(x)", [-1, 0, 1], [None, None, 0]),
        ("x * x", [1e200, 2.0], [None, 4]),
        ("x * x", [2**40, 2], [2.0**80, 4]),
        ("x", [2**60 + 1], [2**60 + 1]),
        ("x = 1152921504606846977", [2**60 + 1, 2**60], [1, 0]),
        ("x % 10", [2**60 + 1], [7]),
        ("CAST(x AS BIGINT)", ["1152921504606846977", "1e30"], [2**60 + 1, None]),
        ("CAST(x AS VARCHAR)", [2.0, 2.5], ["2", "2.5"]),
        ("CAST(x AS VARCHAR)", [DAY, DAY.replace(minute=20)], ["2020-01-31", "2020-01-31 00:20:00"]),
        ("x + INTERVAL 8000 YEAR", [DAY], [None]),
        # Text as another type
        ("x + 1", [" 12 ", "<5", "10³", "nan"], [13, None, None, None]),
        ("COALESCE(x, 0)", ["12", "<5", None], [12, None, 0]),
        ("COALESCE(x, 'none')", [12, None], ["12", "none"]),
        ("COALESCE(x, '2020-01-31')", [None], [DAY]),
        ("x >= DATE '2020-01-01'", ["2020-01-31T08:00", "2019-12-31", "soon"], [1, 0, None]),
        ("x = '250'", [250.0, 250.5], [1, 0]),
        ("x NOT IN ('E11', '250')", [250, 251, None], [0, 1, None]),
        ("x IN ('E11', 250)", ["e11", "250.0", "251", "E12"], [1, 1, 0, None]),
        ("NULLIF(x, 0)", ["0", "E11"], [None, "E11"]),
        ("x > 2019", [DAY], [None]),
        ("STRPTIME(x, '%Y%m%d')", [20200131, 20200231], [DAY, None]),
        ("STRPTIME(x, '%d.%m.%Y')", [DAY], [DAY]),
        # Truth values
        ("NOT x", ["Yes", "no", "FALSE", "maybe"], [0, 1, 1, None]),
        ("x = TRUE", ["ja", "N"], [1, 0]),
        ("COALESCE(x, FALSE)", ["yes", None], [1, 0]),
        ("x = 'true'", [1, 0], [1, 0]),
        ("x = 'f'", [1, 0], [0, 0]),
        # Case and whitespace
        ("x = 'not  known'", ["Not Known ", "unknown"], [1, 0]),
        ("x IN ('STRASSE', 'b')", ["Straße", "c"], [1, 0]),
        ("x LIKE 'type _ %'", ["Type  2 diabetes", "Type 2"], [1, 0]),
        ("CASE x WHEN 'male' THEN 1 END", ["Male"], [1]),
        ("NULLIF(x, 'unknown')", ["UNKNOWN", "Male"], [None, "Male"]),
        ("x = 'Dr.'", ["dr", "Dr."], [1, 1]),
        ("x < 'b'", ["a", "C"], [1, 0]),
        ("CONTAINS(x, ' mg')", ["5 MG", "5mg"], [1, 0]),
        ("REPLACE(x, 'mg', '') + 0", ["5 MG"], [5]),
        ("COALESCE(x, 'male')", ["Male", None], ["male", "male"]),
        # Durations
        ("x = INTERVAL 20 MINUTE", MINUTES, [1, 0]),
        ("x > 24", MINUTES, [0, 1]),
        ("x < '08:30'", MINUTES, [1, 0]),
        ("x / INTERVAL 1 DAY", MINUTES[1:], [1.25]),
        ("EPOCH(x) + MINUTE(x)", MINUTES, [1220, 108_000]),
        ("DATE '2020-01-31' + x", MINUTES, [DAY + duration for duration in MINUTES]),
        ("x - DATE '2020-01-30'", [DAY, DAY.replace(hour=12)], [1, 1.5]),
        ("x - DATE '2020-01-30' > INTERVAL 30 HOUR", [DAY, DAY.replace(hour=12)], [0, 1]),
        ("EXTRACT(day FROM x - DATE '2020-01-01')", [DAY.replace(hour=23)], [30]),
        ("CAST(x AS TIME) >= TIME '08:20'", [DAY.replace(hour=8, minute=20), DAY], [1, 0]),
        ("x > INTERVAL 3 DAY", [5, 100], [None, None]),
    ],
)
def test_departure_from_duckdb(text: str, cells: list[Any], expected: list[Any]) -> None:
    assert compute(text, x=cells) == expected


def test_null_does_not_meet_a_condition() -> None:
    table = make_table(x=[1, 0, None], smoker=["yes", "no", "?"])

    for text, expected in {"x > 0": [1, 0, 0], "NOT x > 0": [0, 1, 0], "smoker": [1, 0, 0], "TRUE": [1, 1, 1]}.items():
        assert evaluate_condition(parse_expression(text), table.__getitem__, 3).tolist() == expected


def test_float32_means_its_shortest_decimal() -> None:
    random = np.random.default_rng(0)
    numbers = np.concatenate(
        [[0.1, 36.6, 1e-30, 1e20], random.normal(size=2000) * 10.0 ** random.integers(-20, 7, 2000)]
    )
    column = Column("real", numbers.astype(np.float32), np.ones(len(numbers), bool))

    assert compute("x + 0", x=column) == [float(str(number)) for number in column.values]
    assert compute("x IN (0.1, 36.6)", x=column)[:3] == [1, 1, 0]


@pytest.mark.parametrize(
    ("text", "kind"),
    [("i > 0", "integer"), ("i + 1", "integer"), ("i / 1", "real"), ("ROUND(x)", "integer"), ("x + i", "real")],
)
def test_kind_follows_from_the_operations(text: str, kind: str) -> None:
    assert compute_column(text, make_table(i=[1], x=[2.0])).kind == kind


def test_order_and_unit() -> None:
    stage = replace(make_column(["mild", None]), order=("none", "mild"))
    table = make_table(stage=stage, stay=MINUTES, x=[1, 2])

    assert compute_column("stage", table).order == ("none", "mild")
    assert compute_column("COALESCE(stage, 'unknown')", table).order == ("none", "mild", "unknown")
    assert compute_column("CASE WHEN x > 5 THEN 'z' WHEN x > 1 THEN 'a' ELSE 'm' END", table).order == ("z", "a", "m")
    assert compute_column("CASE WHEN x > 5 THEN 'z' ELSE UPPER(stage) END", table).order == ()

    assert compute_column("stay", table).is_duration
    assert compute_column("COALESCE(stay * 2, 0)", table).is_duration
    assert not compute_column("stay / INTERVAL 1 HOUR", table).is_duration


def test_a_replaced_category_is_not_listed() -> None:
    column = compute_column("IF(x = 'rare', 'other', x)", make_table(x=["rare", "common"]))
    assert column.categories == ("common", "other")


def test_one_row_of_a_variable_does_not_change_how_others_are_compared() -> None:
    expression = parse_expression("COALESCE(marker, x) > '5'")

    results = []
    for is_marked in (True, False):
        table = make_table(marker=Column.from_strings(["a", "a"], np.array([is_marked, False])), x=[1, 10])
        results.append(evaluate(expression, table.__getitem__, 2, variables={"marker"}).to_list()[1])
    assert results[0] == results[1]


@pytest.mark.parametrize(
    "text", ["x || 'a'", "IF(x > 3, 'b', 'a')", "x * x", "DATE '2020-01-01' + x", "INTERVAL (x) DAY"]
)
def test_blocks_of_rows_give_the_same_column(text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    table = make_table(x=[1, 5, None, None, 2, 4, 2**40])
    whole = compute_column(text, table)

    monkeypatch.setattr(evaluation, "_BLOCK_ROWS", 2)
    monkeypatch.setattr(evaluation, "_ROWS_PER_NODE", 0)
    stacked = compute_column(text, table)

    assert list_cells(stacked) == list_cells(whole)
    for attribute in ("kind", "categories", "order", "is_duration"):
        assert getattr(stacked, attribute) == getattr(whole, attribute)
    assert evaluate_condition(parse_expression("x > 3"), table.__getitem__, 7).tolist() == [0, 1, 0, 0, 0, 1, 1]


def test_text_cannot_grow_without_bound() -> None:
    text = "REPLACE(" * 15 + "x" + ", 'a', 'aaaaaaaaaa')" * 15
    assert compute(text, x=["a", "b"]) == [None, "b"]
    assert compute("x || x", x=["a" * MAX_TEXT_LENGTH]) == [None]


def test_like_does_not_backtrack() -> None:
    """A regular expression for this pattern would not finish."""
    assert compute(f"x LIKE '{'%a' * 40}%b'", x=["a" * 500, "a" * 500 + "b"]) == [0, 1]


def test_unknown_column_may_be_a_text_in_double_quotes() -> None:
    with pytest.raises(ColumnError) as caught:
        compute('sex = "male"', sex=["male"], secret=[1])

    assert "single quotes" in caught.value.public
    assert "secret" not in caught.value.public


@pytest.mark.parametrize(
    ("text", "cells", "words"),
    [
        ("x > 3", ["12", "<5", "<5"], "x is not a number in 2 rows ('<5')"),
        ("x IN (1, 2)", ["1", "n/a"], "'n/a'"),
        ("YEAR(x)", ["31.01.2020"], "'31.01.2020'"),
        ("x AND TRUE", ["yes", "maybe"], "'maybe'"),
        ("x = 'male'", ["m", "f"], "never equals 'male'; its values are 'f', 'm'"),
        ("CASE x WHEN 'm' THEN 1 WHEN 'w' THEN 2 END", ["m", "f"], "never equals 'w'"),
        ("x <> 'male'", [1, 2], "never equals 'male'"),
        ("x = 'aa'", ["AA", "Aa"], "case is ignored"),
        ("x > 2019", [DAY], "used as a date"),
        ("YEAR(x)", [45123], "DATE '1899-12-30' + COLUMN"),
        ("x >= '2023-05-01'", [45123], "DATE '1899-12-30' + COLUMN"),
        ("x + INTERVAL 1 DAY", [45123], "DATE '1899-12-30' + COLUMN"),
        ("DATE '2024-01-01' - x", [45123], "serial numbers"),
        ("x > '01/02/2020'", [DAY], "not a date"),
        ("x > INTERVAL 3 DAY", [5], "no unit"),
        ("1 / x", [0, 1], "zero in 1 row"),
        ("LN(x)", [0, 1], "1 row"),
        ("x > 1", [None], "missing in every row"),
        ("x > 'low'", replace(make_column(["high"]), order=("low", "high")), "alphabetically"),
    ],
)
def test_problem_is_reported(text: str, cells: Any, words: str) -> None:
    (problem,) = find_problems(parse_expression(text), make_table(x=cells).__getitem__)
    assert words in problem


@pytest.mark.parametrize(
    ("text", "cells"),
    [
        ("x = 'male'", ["Male", None]),
        ("CASE WHEN x = '<5' THEN 2.5 ELSE x END", ["12", "<5"]),
        ("CASE x WHEN '<5' THEN 2.5 ELSE x + 0 END", ["12", "<5"]),
        ("x <> '<5' AND x > 3", ["12", "<5"]),
        ("IF(x > 0, LN(x), 0) + 1 / NULLIF(x, 0)", [0, 1, None]),
        ("NULLIF(x, 'unknown')", ["a"]),
        ("DATE '2024-01-01' - x", [30, 365]),
        ("DATE '2024-01-01' - INTERVAL (x) DAY", [25000]),
        ("DATE '2024-01-01' - (DATE '1899-12-30' + x)", [45123]),
        ("x - 1000", [45123]),
    ],
)
def test_handled_value_is_no_problem(text: str, cells: list[Any]) -> None:
    assert find_problems(parse_expression(text), make_table(x=cells).__getitem__) == []


def test_a_criterion_must_be_a_truth_value() -> None:
    read_column = make_table(x=["yes", "maybe"]).__getitem__

    assert find_problems(parse_expression("x"), read_column) == []
    assert len(find_problems(parse_expression("x"), read_column, is_condition=True)) == 1
