"""A study's variable that is a SQL expression of its other variables, such as a product of two weights."""

from __future__ import annotations

import numpy as np

from hansa.analytics.table import Table
from hansa.core.expressions import parse_expression
from hansa.core.expressions.tree import Call, walk
from hansa.core.study import Definition
from hansa.core.study.selection import make_variable_reader
from hansa.core.tensor import Array
from hansa.errors import ConfigError, DataError


def parse_variable(name: str, text: str) -> Definition:
    """Return the definition of a variable.

    Raises:
        ConfigError: the text is no valid expression.
    """
    try:
        return Definition(name, parse_expression(text), written=text)
    except ConfigError as error:
        raise ConfigError(f"Study: the variable '{name}': {error}") from None


def is_product(definition: Definition) -> bool:
    """Return whether a definition only multiplies and divides, so that it has no condition and no difference.

    Such a definition treats all people by the same formula, whereas any other could make an exception of one person.

    >>> [is_product(parse_variable("w", text)) for text in ("2 * a / b", "a - b", "LEAST(a, 10)")]
    [True, False, False]
    """
    return all(node.operation in ("*", "/") for node in walk(definition.expression.tree) if isinstance(node, Call))


def compute_expression(table: Table, definition: Definition) -> Array:
    """Return a variable's value in each row, with NaN for NULL. The table has the variables that it reads.

    Raises:
        DataError: it reads a column that the table lacks or hides, or its values are not numbers.
    """
    column = make_variable_reader(definition, table.to_typed())()

    # A site's policy judges the columns that the table has recorded as read.
    for name in definition.expression.columns:
        table.read_column(name)

    if column.kind in ("string", "date"):
        raise DataError(
            f"the study's variable '{definition.name}' must be a number or a condition; number its groups, and name"
            " them under [labels]"
        )
    return np.where(column.valid, column.to_float64(), np.nan)
