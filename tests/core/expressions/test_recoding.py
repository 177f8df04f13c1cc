"""Recoding against a dictionary, and binning against pandas."""

from __future__ import annotations

import math
from datetime import date, datetime
from typing import Any

import pytest

from hansa.core.expressions import ExpressionError, cut, parse_expression, recode
from tests.core.expressions.tables import compute, compute_column, make_table


@pytest.mark.parametrize("cells", [[3, 1, 9, None], [3.0, 1.0, 1.5, None], ["3", "1.0", "other", None]])
def test_numeric_keys_match_in_a_column_of_any_kind(cells: list[Any]) -> None:
    mapping = {"3": "non-anginal", "1": "typical"}

    assert compute(recode("cp", mapping), cp=cells) == ["non-anginal", "typical", None, None]
    assert compute(recode("cp", mapping, default="rest"), cp=cells) == ["non-anginal", "typical", "rest", None]


def test_keys_of_other_kinds() -> None:
    assert compute(recode("x", {"w": True, "m": False}), x=["W", "m ", "d"]) == [1, 0, None]
    assert compute(recode("x", {"1": "a", "01": "b"}), x=["01", "1"]) == ["b", "a"]
    assert compute(recode("x", {"true": 2.5, "false": math.nan}), x=[1, 0]) == [2.5, None]
    assert compute(recode("x", {"2020-01-31": 1}), x=[datetime(2020, 1, 31)]) == [1]


def test_hundreds_of_keys() -> None:
    mapping = {str(code): f"group {code % 7}" for code in range(300)} | {f"E{code}": "other" for code in range(50)}
    expression = recode("a code", mapping)

    numbers = list(range(290, 310))
    texts = ["E7", "E50", "12"]
    assert compute(expression, **{"a code": numbers}) == [mapping.get(str(number)) for number in numbers]
    assert compute(expression, **{"a code": texts}) == [mapping.get(text) for text in texts]


def test_levels_are_in_the_order_written() -> None:
    table = make_table(x=[1])

    assert compute_column(recode("x", {"2": "z", "1": "a", "3": "z"}, default="m"), table).order == ("z", "a", "m")
    assert compute_column(cut("x", [0, 5, 10, math.inf]), table).order == ("[0, 5)", "[5, 10)", "[10, inf)")


@pytest.mark.slow
@pytest.mark.parametrize("right", [False, True])
@pytest.mark.parametrize("edges", [[0, 0.1, 2], [-math.inf, 0, 2], [0, 2, math.inf], [-math.inf, math.inf]])
def test_cut_equals_pandas(edges: list[float], right: bool) -> None:
    pd = pytest.importorskip("pandas")
    cells = [-1.0, 0.0, 0.05, 0.1, 1.0, 2.0, 3.0, None]
    labels = ["b", "a"][: len(edges) - 1]

    bands = pd.cut(pd.Series(cells, dtype=float), edges, labels=labels, right=right)
    expected = [None if pd.isna(band) else band for band in bands]
    assert compute(cut("x", edges, labels, right=right), x=cells) == expected


def test_cut_of_dates() -> None:
    expression = cut("x", [date(2020, 1, 1), "2021-01-01", math.inf])
    cells = [datetime(2019, 12, 31), datetime(2020, 12, 31, 23), datetime(2021, 1, 1)]
    assert compute(expression, x=cells) == [None, "[2020-01-01, 2021-01-01)", "[2021-01-01, inf)"]


def test_texts_parse_back() -> None:
    for expression in (
        recode("end", {"-1": "o'k", "a": "b"}, default="c"),
        cut("a b", [-2.5, 0, math.inf], right=True),
    ):
        assert parse_expression(expression.text).tree == expression.tree


@pytest.mark.parametrize(
    ("mapping", "words"), [({}, "no values"), ({"m": 1, "M": 2}, "two results"), ({"a": 1, "b": "x"}, "one type")]
)
def test_invalid_recoding(mapping: dict[str, Any], words: str) -> None:
    with pytest.raises(ExpressionError, match=words):
        recode("x", mapping)


@pytest.mark.parametrize(
    ("edges", "labels", "words"),
    [
        ([1], [], "two or more"),
        ([1, 1], [], "increasing"),
        ([0, math.nan], [], "must be a number"),
        ([0, date(2020, 1, 1)], [], "mix"),
        ([0, 1], ["a", "b"], "labels"),
    ],
)
def test_invalid_cut(edges: list[Any], labels: list[str], words: str) -> None:
    with pytest.raises(ExpressionError, match=words):
        cut("x", edges, labels)
