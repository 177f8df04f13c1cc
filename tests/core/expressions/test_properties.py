"""What holds for every expression, also on columns of types that its author did not expect."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from datetime import datetime, timedelta
from random import Random
from typing import Any

import numpy as np
import pytest

from hansa.core.expressions import Expression, ExpressionError, evaluate_condition, find_problems, parse_expression
from hansa.core.table import Column, Table
from tests.core.expressions import grammar
from tests.core.expressions.tables import compute_column, list_cells, make_column

pytestmark = pytest.mark.slow

SEEDS = range(40)
ROWS = 10
EXTREMES: dict[str, list[Any]] = {
    "integer": [0, 1, -1, 2, 7, 2020, 2**53, 2**63 - 1, -(2**63)],
    "real": [0.0, -0.0, 0.5, 2.0, -2.5, 1e-320, 1e308, -1e308, 1e19, np.inf, np.nan],
    "string": ["", " ", "Yes", "n", "1", "1e999", "nan", "2020-02-29", "08:30", "%", "İ", "\x00", "\ud800", "9" * 5000],
    "date": [datetime(1, 1, 1), datetime(1969, 12, 31, 23, 59), datetime(2020, 2, 29), datetime(9999, 12, 31, 23)],
    "duration": [timedelta(0), timedelta(minutes=20), timedelta(days=-400), timedelta.max],
}


def generate_expressions(random: Random) -> list[Expression]:
    """Return expressions of every form. A third get operands of any type, if they then pass the parser's checks."""
    expressions = []
    for _, form in grammar.ALL_FORMS:
        template = form if isinstance(form, str) else form[0]
        if random.random() < 1 / 3:
            for kind in ("int", "real", "text", "date", "time", "bool"):
                other = random.choice(["{int}", "{text}", "{time}", "{bool}", "NULL", "INTERVAL (x) {unit}", "s::TIME"])
                template = template.replace(f"{{{kind}}}", other, 1)
            with suppress(ExpressionError):
                expressions.append(parse_expression(grammar.fill(template, 1, random)[0]))
        else:
            expressions.append(parse_expression(grammar.fill(template, random.randrange(3), random)[0]))
    return expressions


def generate_column(random: Random) -> Column:
    kind = random.choice(list(EXTREMES))
    column = make_column([None if random.random() < 0.2 else random.choice(EXTREMES[kind]) for _ in range(ROWS)])
    if kind == "real" and random.random() < 0.3:
        with np.errstate(over="ignore"):
            return replace(column, values=column.values.astype(np.float32))
    if kind == "date" and random.random() < 0.3:
        return replace(column, values=column.values * random.choice([1e3, 1e300]))
    return column


def generate_table(random: Random) -> Table:
    return Table({name: generate_column(random) for name in grammar.DUCKDB_TYPES}, ROWS)


@pytest.mark.grid(cover=[lambda seed: seed if seed < 8 else None])
@pytest.mark.parametrize("seed", SEEDS)
def test_no_value_or_type_fails(seed: int) -> None:
    random = Random(seed)
    for expression in generate_expressions(random):
        table = generate_table(random)
        for rows in (table, table.take(np.arange(1)), table.take(np.arange(0))):
            column = compute_column(expression, rows)
            assert len(column.values) == len(column.valid) == len(rows), expression
            assert np.isfinite(column.values[column.valid]).all(), expression
            assert list(column.categories) == sorted(set(column.categories)), expression

            assert evaluate_condition(expression, rows.__getitem__, len(rows)).shape == (len(rows),)
            assert all(problem.isprintable() for problem in find_problems(expression, rows.__getitem__))


@pytest.mark.grid(cover=[lambda seed: seed if seed < 8 else None])
@pytest.mark.parametrize("seed", SEEDS)
def test_a_row_does_not_depend_on_other_rows(seed: int) -> None:
    """Each table keeps its first row, which has a value in every column and so fixes the columns' types."""
    random = Random(seed)
    for expression in generate_expressions(random):
        table = generate_table(random)
        if not all(table[name].valid[0] for name in expression.columns):
            table = Table({name: put_value_first(table[name]) for name in table.names}, ROWS)

        cells = list_cells(compute_column(expression, table))
        for rows in ([0], [0, random.randrange(ROWS)], [*random.choices(range(ROWS), k=40), 0]):
            selected = list_cells(compute_column(expression, table.take(np.array(rows))))
            assert selected == [cells[row] for row in rows], expression


def put_value_first(column: Column) -> Column:
    return column.take(np.argsort(~column.valid, kind="stable"))


@pytest.mark.grid(cover=[lambda seed: seed if seed < 8 else None])
@pytest.mark.parametrize("seed", SEEDS)
def test_a_row_alone_in_its_file_has_the_same_result(seed: int) -> None:
    """Alone, a whole number makes an integer column, and a missing cell a column without a type."""
    random = Random(seed)
    cells = grammar.generate_cells(random)
    table = Table({name: make_column(column) for name, column in cells.items()}, grammar.ROWS)

    for _, form in grammar.ALL_FORMS:
        text, _ = grammar.fill(form, seed % 3, random)
        expected = list_cells(compute_column(text, table))
        for row in random.sample(range(grammar.ROWS), 4):
            alone = Table({name: infer_column(column[row], random) for name, column in cells.items()}, 1)
            assert list_cells(compute_column(text, alone)) == [expected[row]], text


def infer_column(cell: Any, random: Random) -> Column:
    if cell is None:
        return Column(random.choice(["integer", "real", "string", "date"]), np.zeros(1, np.int64), np.zeros(1, bool))
    if isinstance(cell, int):
        return make_column([float(cell)])
    return Column.from_numbers(np.array([cell])) if isinstance(cell, float) else make_column([cell])


@pytest.mark.grid(cover=[lambda seed: seed if seed < 8 else None])
@pytest.mark.parametrize("seed", SEEDS)
def test_canonical_text_parses_to_the_same_tree(seed: int) -> None:
    for expression in generate_expressions(Random(seed)):
        again = parse_expression(expression.text)
        assert again.tree == expression.tree, expression
        assert again.text == expression.text


TOKENS = """
    ( ) ( ) , , + - * / // % ^ || = < <> :: . ; [ ] ? : x y 1 2.5 'a' '' '1' "q" NULL TRUE AND OR NOT IS IN LIKE
    BETWEEN ESCAPE CASE WHEN THEN ELSE END AS FROM FOR DISTINCT INTERVAL DAY YEAR DATE TIME INT DECIMAL BOTH
    CAST( TRIM( SUBSTRING( POSITION( EXTRACT( IF( ABS( ISNULL PRECISION '2020-01-01' STRUCT ARRAY
"""


@pytest.mark.grid(cover=[lambda seed: seed if seed < 8 else None])
@pytest.mark.parametrize("seed", SEEDS)
def test_damaged_text_is_rejected_or_round_trips(seed: int) -> None:
    random = Random(seed)
    for _, form in grammar.ALL_FORMS * 6:
        words = grammar.fill(form, 0, random)[0].replace("(", "( ").replace(")", " )").replace(",", " ,").split()
        for _ in range(random.randint(1, 2)):
            start = random.randrange(len(words) + 1)
            words[start : start + random.randrange(2)] = random.choices(TOKENS.split(), k=random.randrange(3))

        try:
            expression = parse_expression(" ".join(words))
        except ExpressionError:
            continue
        assert parse_expression(expression.text).tree == expression.tree, words
        assert len(compute_column(expression, Table(dict.fromkeys(expression.columns, make_column([1])), 1))) == 1
