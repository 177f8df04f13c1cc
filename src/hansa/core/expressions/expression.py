"""A checked expression, and the function that parses one."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import final

from hansa.core.expressions import limits, signatures
from hansa.core.expressions.errors import ExpressionError
from hansa.core.expressions.rendering import quote_text, render
from hansa.core.expressions.tree import Call, Constant, Name, Node, walk


@final
@dataclass(frozen=True, slots=True)
class Expression:
    """A scalar expression that uses only allowed operations and is within the limits.

    >>> adult = parse_expression("age>=18 and not (sex is null)  -- adults")
    >>> adult.text, adult.columns
    ('age >= 18 AND sex IS NOT NULL', ('age', 'sex'))

    Attributes:
        text: the canonical SQL. It has no comments or invisible characters, and parses to an equal expression.
        columns: the names of the columns that it reads, in the order of their first use.
        tree: the syntax tree.
    """

    text: str
    columns: tuple[str, ...] = field(compare=False, repr=False)
    tree: Node = field(compare=False, repr=False)

    @staticmethod
    def from_tree(tree: Node) -> Expression:
        """Check a tree against the limits, and render its text."""
        signatures.reject_months(tree)
        limits.check_size(tree)

        text = render(tree)
        limits.check_length(text)

        names = dict.fromkeys(node.name for node in walk(tree) if isinstance(node, Name))
        return Expression(text, tuple(names), tree)

    def __str__(self) -> str:
        return self.text

    @property
    def column(self) -> str | None:
        """The column's name if the expression is nothing but a column, and None otherwise."""
        return self.tree.name if isinstance(self.tree, Name) else None

    @property
    def strings(self) -> frozenset[str]:
        """Its text literals."""
        constants = [node.value for node in walk(self.tree) if isinstance(node, Constant)]
        return frozenset(value for value in constants if isinstance(value, str))

    @property
    def is_condition(self) -> bool:
        """Whether its value is true, false or NULL, whatever the columns hold."""
        return self.tree.type == "boolean"

    def rename_columns(self, names: Mapping[str, str]) -> Expression:
        """Return the expression with other names for some of its columns.

        >>> parse_expression("age + weight").rename_columns({"age": "AGE"}).text
        'AGE + weight'
        """

        def rename(node: Node) -> Node:
            if isinstance(node, Name):
                return replace(node, name=names.get(node.name, node.name))
            if isinstance(node, Call):
                return replace(node, operands=tuple(map(rename, node.operands)))
            return node

        return Expression.from_tree(rename(self.tree))

    def suggest_quotes(self, name: str) -> str:
        """Return a hint for an unknown column that stands where text is usual, and an empty string for any other.

        >>> parse_expression('sex = "male"').suggest_quotes("male")
        "if it is meant as text, write 'male' in single quotes"
        """
        takes_text = ("=", "<>", "IN", "LIKE", "CASE", "CASE OF", "COALESCE", "NULLIF", "STARTS_WITH", "CONTAINS")
        for node in walk(self.tree):
            if isinstance(node, Call) and node.operation in takes_text and Name(name) in node.operands[1:]:
                if name.lower() in ("none", "nan", "na"):
                    return "a missing value is written NULL, and tested with IS NULL"
                return f"if it is meant as text, write {quote_text(name)} in single quotes"
        return ""


def parse_expression(text: str) -> Expression:
    """Parse an SQL scalar expression in DuckDB's dialect.

    Raises:
        ExpressionError: the text is not valid, uses something beyond the allowlist, or exceeds a limit.
    """
    return _parse(text)


@lru_cache(maxsize=512)
def _parse(text: str) -> Expression:
    from hansa.core.expressions.parser import parse_tree  # sqlglot is slow to import

    try:
        limits.check_length(text)
        return Expression.from_tree(parse_tree(text))
    except ExpressionError as error:
        raise ExpressionError(error.reason, min(error.position, len(text)), text) from None


def select_column(name: str) -> Expression:
    """Return the expression that reads one column, whose name needs no SQL quotes here.

    >>> select_column("heart rate").text
    '"heart rate"'
    """
    return Expression.from_tree(signatures.make_name(name))
