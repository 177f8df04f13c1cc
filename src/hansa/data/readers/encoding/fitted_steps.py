"""Detection of the preprocessing steps that are fitted on a table's rows, which differential privacy must rule out."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from hansa.data.codebook import EMPTY_ENTRY
from hansa.data.readers.column_source import Column
from hansa.data.readers.encoding.columns import EncodedColumn
from hansa.data.readers.table_options import TableOptions


def describe_fitted_steps(
    parsed: Sequence[Column], blocks: Sequence[EncodedColumn], options: TableOptions, has_classes: bool, party: str
) -> dict[str, Any]:
    """Return the fields of :class:`Dataset` that say which steps were fitted on the rows.

    Args:
        parsed, blocks: the feature columns, and their encodings.
        options: the source's options.
        has_classes: whether the target holds classes.
        party: the column that tells the parties apart, within each of which means are computed; empty if there is none.
    """
    declared = {name for name, code in options.codebook.items() if code.categories}
    imputes = any(imputes_mean(column, options) and column.absent.any() for column in parsed)
    infers_classes = has_classes and options.threshold is None and options.target not in declared

    # Each column whose categories come from the rows, with the range of its features.
    inferred_categories = []
    start = 0
    for block in blocks:
        end = start + len(block.features)
        if block.categories and block.column not in declared:
            inferred_categories.append((block.column, start, end))
        start = end

    return {
        "inferred_categories": tuple(inferred_categories),
        "inferred_classes": "distinct" if infers_classes else "",
        "pooled_by": "missing=mean" if imputes and not party else "",
    }


def imputes_mean(column: Column, options: TableOptions) -> bool:
    """Return whether a column's missing values are imputed with its own mean, rather than a codebook value."""
    return (
        column.numbers is not None
        and options.missing == "mean"
        and options.codebook.get(column.name, EMPTY_ENTRY).fill is None
    )


def find_mixing_option(column: Column, options: TableOptions) -> str:
    """Return the option that makes a column's features depend on other rows, or an empty string."""
    if column.numbers is not None:
        return "missing=mean" if imputes_mean(column, options) else ""
    if options.codebook.get(column.name, EMPTY_ENTRY).categories:
        return ""

    # A row with a new category shifts later ordinal codes, or changes which category is dropped.
    if options.categories == "ordinal":
        return "categories=ordinal"
    return "drop_first" if options.drop_first else ""
