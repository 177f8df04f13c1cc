"""The canonical text of an expression, and the errors of one that is not allowed."""

from __future__ import annotations

import pickle
import subprocess
import sys
from collections.abc import Callable

import pytest

from hansa.core.expressions import ExpressionError, limits, parse_expression, select_column
from hansa.errors import ConfigError
from tests.core.expressions.tables import compute


@pytest.mark.parametrize(
    ("written", "canonical"),
    [
        ("age>=18 and not (sex is null) -- adults", "age >= 18 AND sex IS NOT NULL"),
        ("a /* or TRUE */ == 1.0", "a = 1"),
        ("a != 1e-7", "a <> 1e-07"),
        ("a and (b and c) or d", "(a AND b AND c) OR d"),
        ("not a = 1", "NOT (a = 1)"),
        ("((a - b)) - (c - d)", "a - b - (c - d)"),
        ("a * (b + -1) / -(-c)", "a * (b + -1) / -(-c)"),
        ("a ** 2 + mod(a, 2)", "POWER(a, 2) + a % 2"),
        ("if(a, ifnull(b, 0), null)", "CASE WHEN a THEN COALESCE(b, 0) END"),
        ("try_cast(a as int) + b::float", "CAST(a AS INTEGER) + CAST(b AS DOUBLE)"),
        ("a::decimal(5, 2)", "ROUND(a, 2)"),
        ("a not ilike 'o''n%'", "a NOT LIKE 'o''n%'"),
        ("extract(YEAR from d) + date_part('dow', d)", "YEAR(d) + DAYOFWEEK(d)"),
        ("datediff(days, d, '2020-01-01'::date)", "DATE_DIFF('day', d, DATE '2020-01-01')"),
        ("d - interval '1 year 2 months'", "d - (INTERVAL 1 YEAR + INTERVAL 2 MONTH)"),
        ("d + interval n days + interval -2 hour", "d + INTERVAL (n) DAY + INTERVAL (-2) HOUR"),
        ("substr(a = 1, 2) || trim((a OR b))", "SUBSTRING((a = 1), 2) || TRIM((a OR b))"),
        ("log(a)", "LOG10(a)"),
        ('"age" + "heart rate" + größe', 'age + "heart rate" + "größe"'),
        ("end - start", '"end" - start'),
        ("case = 1 and interval > 2", '"case" = 1 AND "interval" > 2'),
    ],
)
def test_canonical_text(written: str, canonical: str) -> None:
    expression = parse_expression(written)

    assert expression.text == canonical
    assert expression == parse_expression(canonical)
    assert hash(expression.tree) == hash(parse_expression(canonical).tree)


def test_true_is_not_one() -> None:
    assert parse_expression("a = TRUE").tree != parse_expression("a = 1").tree


def test_columns_are_in_the_order_of_their_first_use() -> None:
    expression = parse_expression("b + a * b")

    assert expression.columns == ("b", "a")
    assert expression.column is None
    assert pickle.loads(pickle.dumps(expression)).tree == expression.tree


@pytest.mark.parametrize(
    "name",
    ["lab.sodium", "a.b.c.d.e", "item.1", "V1.2.x", "Größe", "年齢", "उम्र", "date", "order", "show", "left", "day"],
)
def test_names_need_no_quotes(name: str) -> None:
    assert parse_expression(name).column == name
    assert parse_expression(f"{name}+1 > ABS({name})").columns == (name,)


@pytest.mark.parametrize(
    "name", ['say "a"', "a'b", "1st", "a--b", "/*", "a.", "lab.end", "NULL", "x\\", "hansa:ABS", " a"]
)
def test_any_visible_name_can_be_quoted(name: str) -> None:
    assert parse_expression(select_column(name).text).column == name


@pytest.mark.slow
def test_every_keyword_can_name_a_column() -> None:
    from sqlglot.dialects.duckdb import DuckDB

    words = {word for phrase in DuckDB.Tokenizer.KEYWORDS for word in phrase.split() if word.isidentifier()}
    for word in sorted(words):
        text = select_column(word.lower()).text
        for template in (
            "{0}",
            "CASE {0} WHEN {0} THEN TRIM({0}) ELSE {0} END",
            "{0} IN ({0}) AND CAST({0} AS INT) > {0}",
        ):
            expression = parse_expression(template.format(text))
            assert expression.columns == (word.lower(),)


# The caret is expected where the text has ▸.
@pytest.mark.parametrize(
    ("marked", "words"),
    [
        ("1 + ▸sqr(a)", "SQRT"),
        ("a IN (▸SELECT 1)", "subquery"),
        ("a > ▸avg(a)", "aggregate"),
        ("▸max(a, b)", "GREATEST"),
        ("▸lag(a) OVER ()", "window"),
        ("abs(a) ▸OVER ()", "window"),
        ("a▸; DROP TABLE t", "statements"),
        ("▸random() < 0.5", "random"),
        ("▸now() > d", "DATE '"),
        ("d < ▸current_date", "DATE '"),
        ("▸read_csv('a')", "unknown function"),
        ("(a > 1) ▸& (b > 1)", "AND"),
        ("▸~a", "NOT"),
        ("a in ▸[1, 2]", "IN (1, 2)"),
        ("▸a.isin(1)", "IN (1, 2)"),
        ("▸np.log(a)", "LN"),
        ("a is ▸None", "NULL"),
        ("▸a = NULL", "IS NULL"),
        ("1 ▸if a else 2", "IF("),
        ("▸1 < a < 3", "BETWEEN"),
        ("-▸a ^ 2", "parentheses"),
        ("heart ▸rate > 1", "double quotes"),
        ("a ▸AS b", "alias"),
        ("a = ▸‘m’", "typographic"),
        ("a = ▸'m", "never closed"),
        ("abs▸(a", "never closed"),
        ("a▸)", "closes nothing"),
        ("▸CASE WHEN a THEN 1", "END"),
        ("a ▸+", "ends too early"),
        ("a AND ▸OR b", "missing"),
        ("abs(a,▸)", "missing"),
        ("▸'a' + 1", "number"),
        ("a AND ▸'b'", "condition"),
        ("abs(a) = ▸'b'", "number"),
        ("CASE WHEN a THEN 1 ELSE ▸'b' END", "one type"),
        ("1 + ▸round(a, 1, 2)", "1 or 2 arguments"),
        ("▸abs()", "1 argument"),
        ("d > ▸2020-01-01", "DATE '2020-01-01'"),
        ("year(▸2020)", "date"),
        ("d > DATE ▸'2021-02-29'", "not a date"),
        ("date_diff(▸'yaer', a, b)", "'year'"),
        ("b - a > ▸INTERVAL 1 YEAR", "DATE_SUB"),
        ("strptime(a, ▸'%Y %Q')", "%Q"),
        ("strptime(a, ▸'%Y %m %m')", "twice"),
        ("CAST(▸a AS BLOB)", "VARCHAR"),
        ("a > ▸1e999", "finite"),
        ("a = ▸'b\u202e'", "U+202E"),
        ("a = ▸'b\x1b[2K'", "U+001B"),
        ('a = ▸"b\nc"', "U+000A"),
        ("a = ▸'\u3164'", "U+3164"),
    ],
)
def test_error_names_the_cause_at_its_place(marked: str, words: str) -> None:
    with pytest.raises(ExpressionError) as caught:
        parse_expression(marked.replace("▸", ""))

    assert words in caught.value.reason
    assert caught.value.position == marked.index("▸")
    assert all(line.isprintable() for line in str(caught.value).split("\n"))


def test_caret_stands_below_the_fault_in_a_long_expression() -> None:
    with pytest.raises(ConfigError) as caught:
        parse_expression("a +\n" * 50 + "foo(1)" + " + a" * 50)

    _, excerpt, caret = str(caught.value).split("\n")
    assert excerpt[len(caret) - 1 :].startswith("foo(1)")
    assert len(excerpt) < 140


def test_long_literal_is_rejected() -> None:
    with pytest.raises(ExpressionError, match="literal has more"):
        parse_expression(f"d + INTERVAL '{'9' * (limits.MAX_TEXT_LENGTH + 1)}'")


@pytest.mark.parametrize("text", ["", "  ", "-- nothing"])
def test_empty_expression_is_rejected(text: str) -> None:
    with pytest.raises(ExpressionError, match="empty"):
        parse_expression(text)


GROWING: dict[str, tuple[Callable[[int], str], int]] = {
    "functions": (lambda count: "ABS(" * count + "a" + ")" * count, limits.MAX_NESTING),
    "cases": (lambda count: "CASE WHEN a THEN " * count + "a" + " END" * count, limits.MAX_NESTING),
    "casts": (lambda count: "a" + "::INT" * count, limits.MAX_NESTING),
    "negations": (lambda count: "NOT " * count + "a", limits.MAX_NESTING),
    "signs": (lambda count: "- " * count + "a", limits.MAX_NESTING),
    "dates": (lambda count: "DATE(" * count + "a" + ")" * count, limits.MAX_NESTING),
    "intervals": (lambda count: "INTERVAL (" * count + "a" + ") DAY" * count, limits.MAX_NESTING),
    "sum": (lambda count: "a" + " + a" * count, limits.MAX_HEIGHT),
    "alternatives": (lambda count: "a" + " OR a" * (count - 2), limits.MAX_OPERATIONS),
    "list": (lambda count: "a IN (" + ",".join(["1"] * count) + ")", limits.MAX_LITERALS),
    "spaces": ("a".ljust, limits.MAX_LENGTH),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", GROWING)
def test_limits_are_exact_and_protect_the_parser(name: str) -> None:
    write, limit = GROWING[name]

    largest = parse_expression(write(limit))
    assert parse_expression(largest.text).tree == largest.tree
    assert len(compute(largest, a=[1, None])) == 2

    for count in (limit + 1, max(2 * limit, 3_000)):
        with pytest.raises(ExpressionError, match="several variables"):
            parse_expression(write(count))


@pytest.mark.slow
def test_sqlglot_is_imported_only_to_parse() -> None:
    program = "import sys, hansa.core.expressions as e; e.cut('a', [0, 1]); assert 'sqlglot' not in sys.modules"
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0
