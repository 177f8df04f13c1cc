"""Generated expressions give the same cells as DuckDB."""

from __future__ import annotations

import math
from datetime import date, datetime
from random import Random
from typing import Any

import pytest

from hansa.core.expressions import parse_expression
from hansa.core.expressions.signatures import SIGNATURES
from hansa.core.expressions.tree import Call, walk
from tests.core.expressions import grammar
from tests.core.expressions.tables import compute

pytestmark = pytest.mark.slow

duckdb = pytest.importorskip("duckdb")

SEEDS = range(120)
"""Each seed has its own table, and one expression of every form."""


def connect(cells: dict[str, list[Any]]) -> Any:
    """Return an in-memory database that holds the cells as the table ``cells``, and can reach nothing else."""
    settings = {
        "autoinstall_known_extensions": False,
        "autoload_known_extensions": False,
        "enable_external_access": False,
        "threads": 1,
    }
    connection = duckdb.connect(":memory:", config=settings)
    columns = ", ".join(f"UNNEST(?::{type_name}[]) AS {name}" for name, type_name in grammar.DUCKDB_TYPES.items())
    connection.execute(f"CREATE TABLE cells AS SELECT {columns}", list(cells.values()))
    connection.execute("CREATE MACRO finite(number) AS CASE WHEN isfinite(number) THEN number END")
    return connection


def is_same(cell: Any, expected: Any) -> bool:
    if isinstance(expected, date) and not isinstance(expected, datetime):
        expected = datetime(expected.year, expected.month, expected.day)
    if isinstance(expected, float) and cell is not None:
        return math.isclose(cell, expected, rel_tol=1e-12)
    return bool(cell == expected)


@pytest.mark.grid(cover=[lambda seed: seed if seed < 20 else None])
@pytest.mark.parametrize("seed", SEEDS)
def test_every_form_with_random_operands(seed: int) -> None:
    random = Random(seed)
    cells = grammar.generate_cells(random)

    differences = []
    with connect(cells) as connection:
        for _, form in grammar.ALL_FORMS:
            text, duckdb_text = grammar.fill(form, seed % 3, random)
            expected = [cell for (cell,) in connection.execute(f"SELECT {duckdb_text} FROM cells").fetchall()]
            for row, (cell, expected_cell) in enumerate(zip(compute(text, **cells), expected, strict=True)):
                if not is_same(cell, expected_cell):
                    inputs = {name: cells[name][row] for name in parse_expression(text).columns}
                    differences.append(f"{text} is {cell!r} instead of {expected_cell!r} for {inputs}")
                    break

    assert not differences, "\n".join(differences)


def test_forms_cover_the_allowlist() -> None:
    random = Random(0)
    texts = [grammar.fill(form, 0, random)[0] for _, form in grammar.ALL_FORMS]
    texts += [f"DATE_PART('{part}', t)" for part in grammar.LEAVES["part"]]
    texts += [f"x {operator} y" for operator in grammar.LEAVES["compare"]]

    nodes = [node for text in texts for node in walk(parse_expression(text).tree)]
    assert {node.operation for node in nodes if isinstance(node, Call)} == set(SIGNATURES)
