"""Evaluation of an expression on a table's columns.

Each row's result depends on that row alone, and no value raises an error or a warning. A guarantee of row-level
differential privacy therefore also covers derived columns, and a failure cannot reveal a row.

DuckDB is the oracle of the tests, but does not compute the expressions, because it would select other rows, and more slowly:

- Strings must compare as the readers merge them, after NFKC normalization and case folding. DuckDB has neither, so
  'Straße' differs there from 'STRASSE', and the micro sign in a unit from the Greek letter.
- Sites must agree, whichever version they have installed. ``ROUND(x, 1)`` of 2.55 is 2.6 in DuckDB 1.4, and 2.5 in 2.0.
- On the benchmark ``data/expressions``, with one thread and one query per expression, DuckDB 2.0 takes about seven times
  the CPU time if it also folds case and whitespace. If all work on strings stays here, it takes 7.5 times as much on 1,000
  rows, 2.4 times on 100,000, and 1.6 times on a million.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain
from typing import Final, TypeAlias

import numpy as np

from hansa.core.expressions.expression import Expression
from hansa.core.expressions.operations import arithmetic, choices, comparisons, dates, strings, value_labels, vectors
from hansa.core.expressions.operations.conversions import cast, convert
from hansa.core.expressions.operations.vectors import Fault, Kind, Origin, Vector
from hansa.core.expressions.signatures import SIGNATURES
from hansa.core.expressions.tree import Call, Constant, Name, Node, Type, split_case, walk
from hansa.core.table import Column, ColumnError
from hansa.core.table.column import Mask
from hansa.core.tensor import Array

ReadColumn: TypeAlias = Callable[[str], Column]

_OPERATIONS: Final[dict[str, Callable[..., Vector]]] = {
    **arithmetic.OPERATIONS,
    **comparisons.OPERATIONS,
    **dates.OPERATIONS,
    **strings.OPERATIONS,
    "CAST": cast,
}
_KINDS: Final[dict[Type, Kind]] = {"boolean": "boolean", "number": "number", "text": "text", "date": "date"}

_BLOCK_ROWS: Final = 1 << 17
_ROWS_PER_CATEGORY: Final = 1_000
_ROWS_PER_NODE: Final = 100
"""Each block repeats the work on categories and nodes, so blocks are larger where there are many of them."""


def evaluate(expression: Expression, read_column: ReadColumn, size: int, *, variables: Collection[str] = ()) -> Column:
    """Compute an expression for every row. A condition gives the integers 0 and 1, and NULL is a missing value.

    >>> from hansa.core.expressions import parse_expression
    >>> columns = {"chol": Column.from_numbers(np.array([233, 0, 180]))}
    >>> evaluate(parse_expression("NULLIF(chol, 0) > 200"), columns.__getitem__, 3).to_list()
    [1, None, 0]

    Args:
        expression: the expression.
        read_column: returns a column by its name. Its errors are the only ones that this function raises.
        size: the number of rows.
        variables: the columns that other expressions derived. A file's column without values has no known type, and
            adapts to its context. A derived one keeps its type, or its author could let one row decide that context.
    """
    if expression.column is not None:
        return read_column(expression.column)

    kind = _KINDS.get(expression.tree.type, "number")
    with np.errstate(all="ignore"):
        blocks = _compute_blocks(expression, _read_columns(expression, read_column, variables), size)
        parts = (
            vectors.to_column(convert(block, kind) if block.kind == "null" else block, rows) for block, rows in blocks
        )
        return _stack(parts, size)


def evaluate_condition(
    expression: Expression, read_column: ReadColumn, size: int, *, variables: Collection[str] = ()
) -> Mask:
    """Return the rows in which an expression is true, and neither false nor NULL. See :func:`evaluate`."""
    with np.errstate(all="ignore"):
        blocks = _compute_blocks(expression, _read_columns(expression, read_column, variables), size)
        return np.concatenate([vectors.spread(convert(block, "boolean").is_true, rows) for block, rows in blocks])


def find_problems(expression: Expression, read_column: ReadColumn, *, is_condition: bool = False) -> list[str]:
    """Describe the values that silently give NULL or never match.

    The sentences quote cells and count rows. They are for the data's owner or a simulation, never for a submitter.

    >>> from hansa.core.expressions import parse_expression
    >>> columns = {"sex": Column.from_strings(["f", "m"], np.ones(2, bool))}
    >>> find_problems(parse_expression("sex = 'male'"), columns.__getitem__)
    ["sex never equals 'male'; its values are 'f', 'm'"]

    Args:
        expression, read_column: as for :func:`evaluate`.
        is_condition: whether the result is used as a condition, and so has to be a truth value.
    """
    evaluator = _inspect(expression, read_column, (), is_condition)
    return list(dict.fromkeys(evaluator.problems))


def list_faults(
    expression: Expression, read_column: ReadColumn, *, is_condition: bool = False, variables: Collection[str] = ()
) -> list[Fault]:
    """Return the rows behind those of :func:`find_problems` that show that a column is not what the expression expects."""
    return _inspect(expression, read_column, variables, is_condition).faults


def _inspect(
    expression: Expression, read_column: ReadColumn, variables: Collection[str], is_condition: bool
) -> _Evaluator:
    """Evaluate an expression for all rows at once, and return the evaluator with the problems that it has collected."""
    columns = _read_columns(expression, read_column, variables)
    size = max((len(column) for column in columns.values() if column is not None), default=1)

    with np.errstate(all="ignore"):
        evaluator = _Evaluator(columns, slice(size))
        result = evaluator.compute(expression.tree, np.ones(size, bool))
        if is_condition:
            convert(result, "boolean")
    return evaluator


def _read_columns(
    expression: Expression, read_column: ReadColumn, variables: Collection[str]
) -> dict[str, Column | None]:
    """Return the columns that an expression reads, with None for those that have no values and so no type."""
    columns = {name: _read(expression, read_column, name) for name in expression.columns}
    return {name: column if name in variables or column.valid.any() else None for name, column in columns.items()}


def _compute_blocks(
    expression: Expression, columns: Mapping[str, Column | None], size: int
) -> Iterator[tuple[Vector, int]]:
    """Yield the result for each block of rows, with its number of rows. A table without rows is one block.

    The intermediate arrays of a block stay in the processor's cache, and do not grow with the table.
    """
    categories = sum(len(column.categories) for column in columns.values() if column is not None)
    nodes = sum(1 for _ in walk(expression.tree))
    block_size = max(_BLOCK_ROWS, _ROWS_PER_CATEGORY * categories, _ROWS_PER_NODE * nodes)

    for start in range(0, max(size, 1), block_size):
        stop = min(start + block_size, size)
        yield _Evaluator(columns, slice(start, stop)).compute(expression.tree, None), stop - start


def _stack(parts: Iterator[Column], size: int) -> Column:
    """Stack the blocks of a result. Numbers are copied as they come, so that only one block is alive at a time."""
    first = next(parts)
    if len(first) == size:
        return first
    if first.labelled is not None:
        return Column.concatenate([first, *parts])
    if first.kind == "string":
        others = list(parts)
        if any(part.categories != first.categories for part in others):
            return Column.concatenate([first, *others])
        parts = iter(others)

    stacked = replace(first, values=np.empty(size, first.values.dtype), valid=np.empty(size, bool))
    start = 0
    for part in chain([first], parts):
        # Whole numbers are real in a block in which they are too large.
        if part.kind == "real" and stacked.kind == "integer":
            stacked = replace(stacked, kind="real", values=stacked.values.astype(np.float64))
        stacked.values[start : start + len(part)] = part.values
        stacked.valid[start : start + len(part)] = part.valid
        start += len(part)
    return stacked


class _Evaluator:
    """Computes the nodes of one expression for a block of rows.

    The argument ``rows`` of its methods is None unless problems are collected. It then marks the rows whose result
    depends on the node. It never changes a result.
    """

    def __init__(self, columns: Mapping[str, Column | None], block: slice) -> None:
        self.problems: list[str] = []
        self.faults: list[Fault] = []
        self._columns = {
            name: vectors.make_null() if column is None else vectors.from_column(column, block)
            for name, column in columns.items()
        }

    def compute(self, node: Node, rows: Mask | None) -> Vector:
        """Return a node's value for every row."""
        if isinstance(node, Constant):
            result = vectors.from_scalar(node.value)
            is_constant = True
        elif isinstance(node, Name):
            result = self._columns[node.name]
            is_constant = False
        else:
            result, operands = self._call(node, rows)
            is_constant = all(operand.is_constant for operand in operands)

        origin = None if rows is None else Origin(node, rows, self.problems, self.faults)
        if origin is not None and isinstance(node, Name) and result.kind == "null":
            origin.report("is missing in every row")
        return replace(result, is_constant=is_constant, origin=origin)

    def _call(self, call: Call, rows: Mask | None) -> tuple[Vector, Sequence[Vector]]:
        """Return the result of a call, and its operands."""
        operation = call.operation
        if operation == "CASE":
            return self._compute_case(call, rows)
        if operation == "CASE OF":
            return self._compute_simple_case(call, rows)

        operands = []
        for index, node in enumerate(call.operands):
            operand = convert(self.compute(node, rows), _KINDS.get(SIGNATURES[operation].get_parameter(index), "null"))
            operands.append(operand)

            if operation == "AND":
                rows = _exclude(rows, operand.is_false)
            elif operation == "OR":
                rows = _exclude(rows, operand.is_true)
            elif operation == "COALESCE":
                rows = _exclude(rows, operand.valid)

        if operation == "COALESCE":
            first_present = comparisons.find_first_true([operand.valid for operand in operands[:-1]])
            return choices.choose(first_present, operands, call.type), operands
        if operation in ("GREATEST", "LEAST"):
            return choices.find_extreme(operands, call.type, greatest=operation == "GREATEST"), operands
        if operation in strings.OPERATIONS and any(operand.labelled for operand in operands):
            return value_labels.apply_to_text(operation, _OPERATIONS[operation], operands), operands
        return _OPERATIONS[operation](*operands), operands

    def _compute_case(self, call: Call, rows: Mask | None) -> tuple[Vector, Sequence[Vector]]:
        tests, results = split_case(call.operands)

        conditions = []
        undecided = rows
        for test in tests:
            conditions.append(convert(self.compute(test, undecided), "boolean"))
            undecided = _exclude(undecided, conditions[-1].is_true)

        index = comparisons.find_first_true([condition.is_true for condition in conditions])
        alternatives = self._compute_results(results, index, rows)
        return choices.choose(index, alternatives, call.type), [*conditions, *alternatives]

    def _compute_simple_case(self, call: Call, rows: Mask | None) -> tuple[Vector, Sequence[Vector]]:
        tests, results = split_case(call.operands[1:])
        subject = self.compute(call.operands[0], rows)
        keys = [self.compute(test, rows) for test in tests]

        index, _ = comparisons.find_first_match(subject, keys)
        alternatives = self._compute_results(results, index, rows)
        return choices.choose(index, alternatives, call.type), [subject, *keys, *alternatives]

    def _compute_results(self, results: Sequence[Node], index: Array, rows: Mask | None) -> list[Vector]:
        alternatives = []
        for position, result in enumerate(results):
            needs_rows = rows is not None and not isinstance(result, Constant)
            alternatives.append(self.compute(result, _exclude(rows, index != position) if needs_rows else rows))
        return alternatives


def _exclude(rows: Mask | None, decided: Mask) -> Mask | None:
    return None if rows is None else rows & ~decided


def _read(expression: Expression, read_column: ReadColumn, name: str) -> Column:
    """Read a column. If there is none, the name may be a string that its author put in double quotes."""
    try:
        return read_column(name)
    except ColumnError as error:
        suggestion = expression.suggest_quotes(name)
        if not suggestion:
            raise
        hint = str(error).removeprefix(error.public).removeprefix("; ")
        raise ColumnError(f"{error.public}; {suggestion}", hint) from None
