"""Encoding of single columns: imputation and scaling of numbers, and one-hot or ordinal codes for categories."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, final

import numpy as np

from hansa.core.tensor import Array
from hansa.data.codebook import EMPTY_ENTRY, CodebookEntry
from hansa.data.readers import categorical_columns, column_types
from hansa.data.readers.cells.decimals import Decimals
from hansa.data.readers.cells.typed import DictionaryCells
from hansa.data.readers.column_source import Column, Floats
from hansa.data.readers.encoding.codebook_mismatch import index_listed, warn_of_clipping, warn_of_unlisted
from hansa.data.readers.encoding.missing_values import compute_fills
from hansa.data.readers.encoding.provenance import Provenance
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.row_origins import RowOrigins
from hansa.data.readers.table_options import TableOptions
from hansa.data.readers.value_format import ValueFormat
from hansa.errors import DataError

MISSING_CATEGORY: Final = "missing"
_ID_COLUMN: Final = re.compile(r"(.*[\W_])?(id|Id|ID|uid|UID)|.*[a-z](Id|ID)|index|rownames?|row")
"""Column names that suggest a row identifier."""


@final
@dataclass(frozen=True, slots=True)
class EncodedColumn:
    """One encoded column, before it is written to the feature matrix.

    Args:
        column: the column's name.
        values: numbers before imputation and scaling, or indices into ``categories``; shape (n,).
        features: the names of its features.
        categories: the categories, in code order; empty for a numeric column.
        code: a string that identifies the encoding.
        one_hot: whether each of the last ``len(features)`` categories has an indicator feature.
        scale: the mean and deviation by which numbers are standardized.
        fills: the rows whose values are imputed, and those values; None if there are none.
        clips: whether scaled values are clipped to the range of float32.
    """

    column: str
    values: Array | Decimals
    features: Sequence[str]
    categories: tuple[str, ...] = ()
    code: str = ""
    one_hot: bool = field(default=False, kw_only=True)
    scale: tuple[float, float] = field(default=(0.0, 1.0), kw_only=True)
    fills: tuple[Array, Array] | None = field(default=None, kw_only=True)
    clips: bool = field(default=False, kw_only=True)


def parse_column(name: str, table: RawTable, options: TableOptions) -> Column:
    """Parse a column as numeric or categorical."""
    # An error about the column suggests this option, which makes it categorical.
    option = "task=classification" if name == options.target else f"encode={name}"
    cells = table.columns[name]
    is_categorical = options.is_categorical(name)
    return column_types.read(name, cells, table.origins, options.spelling, is_categorical, option)


def encode_column(column: Column, provenance: Provenance, options: TableOptions) -> EncodedColumn:
    """Encode a column by the codebook, or else by its own values.

    Raises:
        DataError: the column looks like an id, has too many categories, or has one that the codebook lacks.
    """
    if column.numbers is None:
        return _encode_categories(column, provenance.origins, options)

    declared_entry = options.codebook.get(column.name)
    is_screened = any(layout.is_screened for layout in options.spelling.evidence.layouts)
    if declared_entry is None and not is_screened:  # under DP, one duplicate must not decide whether a run fails
        _reject_id_column(column.name, column.numbers, provenance)
    entry = declared_entry or EMPTY_ENTRY

    fills = None
    if options.missing != "keep" and column.absent.any():
        rows = np.flatnonzero(column.absent)
        if entry.fill is None:
            fills = (rows, compute_fills(column, np.asarray(column.numbers), provenance))
        else:
            fills = (rows, np.full(len(rows), entry.fill, np.float64))

    clips = False
    if options.adjusts(column.name):
        imputed = np.array(column.numbers, np.float64)
        if fills is not None:
            imputed[column.absent] = fills[1]
        with np.errstate(over="ignore"):
            clips = warn_of_clipping(column.name, (imputed - entry.mean) / entry.std, provenance.origins)

    return EncodedColumn(
        column=column.name,
        values=column.numbers,
        features=[column.name],
        code=identify_encoding(declared_entry, (), options),
        scale=(entry.mean, entry.std),
        fills=fills,
        clips=clips,
    )


def identify_encoding(agreed_code: CodebookEntry | None, categories: Sequence[str], options: TableOptions) -> str:
    """Return the string by which parties compare a column's encoding; empty for numbers without a codebook entry.

    >>> identify_encoding(CodebookEntry(fill=1.5), (), TableOptions(""))
    'Code(categories=(), fill=1.5, mean=0.0, deviation=1.0)'
    """
    if categories:
        return json.dumps([options.categories, options.drop_first, categories])
    if agreed_code is None:
        return ""

    # Parties of different releases compare this text, so it does not follow the class's name or ``repr``.
    return (
        f"Code(categories={agreed_code.categories!r}, fill={agreed_code.fill!r}, mean={agreed_code.mean!r},"
        f" deviation={agreed_code.std!r})"
    )


def _encode_categories(column: Column, origins: RowOrigins, options: TableOptions) -> EncodedColumn:
    """Encode a categorical column, in which an empty cell is the category :data:`MISSING_CATEGORY`."""
    name = column.name
    cells = DictionaryCells.encode(column.strings)
    if column.absent.any():
        # The code -1 selects the last entry, which is the added category.
        codes = np.where(column.absent, -1, cells.codes.astype(np.intp))
        cells = DictionaryCells.of([*cells.distinct, MISSING_CATEGORY], codes, cells.order, is_typed=cells.is_typed)

    if options.adjusts_categories(name):
        categories = categorical_columns.label_declared(options.codebook[name].categories, options.spelling)
        codes = _index_leniently(name, cells, categories, origins)
    else:
        categories = _choose_categories(name, cells, origins, options)
        codes = index_listed(cells, categories)

    return encode_indices(name, codes, categories, options)


def encode_indices(name: str, codes: Array, categories: tuple[str, ...], options: TableOptions) -> EncodedColumn:
    """Encode indices into ``categories``. The index after the last is an unlisted category, whose features are zero."""
    encoding = identify_encoding(None, categories, options)
    if options.categories == "ordinal":
        codes = np.where(codes == len(categories), 0, codes)
        return EncodedColumn(column=name, values=codes, features=[name], categories=categories, code=encoding)
    if len(categories) > categorical_columns.MAX_CATEGORIES:
        raise DataError(
            f"column '{name}' has {len(categories)} distinct values, too many for one-hot encoding; "
            f"exclude it with drop={name}, or use categories=ordinal"
        )

    indicated = categories[1:] if options.drop_first else categories
    features = [f"{name}={text}" for text in indicated]
    return EncodedColumn(
        column=name, values=codes, features=features, categories=categories, code=encoding, one_hot=True
    )


def _choose_categories(
    name: str, cells: DictionaryCells, origins: RowOrigins, options: TableOptions
) -> tuple[str, ...]:
    """Return a column's categories in the order of their codes: those of the codebook, or else those that occur."""
    agreed = options.codebook.get(name, EMPTY_ENTRY).categories
    if agreed:
        return check_categories(cells, agreed, name, origins, options.spelling)

    categories = categorical_columns.order_categories(cells, MISSING_CATEGORY)
    if name not in options.encoded and not cells.is_typed:
        categorical_columns.require_categories(
            name, categories, len(cells), f"exclude it with drop={name}", f"encode={name}"
        )

    # A level keeps its ordinal code at a party whose rows lack a lower one.
    if options.categories == "ordinal":
        return tuple(dict.fromkeys((*cells.order, *categories)))
    return categories


def _index_leniently(name: str, cells: DictionaryCells, categories: Sequence[str], origins: RowOrigins) -> Array:
    """Return each cell's code, and warn of the cells whose category is not among ``categories``."""
    codes = index_listed(cells, categories)
    is_unlisted = codes == len(categories)  # no indicator has this code

    outcome = "it is encoded as zero"
    if MISSING_CATEGORY in cells.distinct and MISSING_CATEGORY not in categories:
        outcome += f". An empty cell counts as the category '{MISSING_CATEGORY}', which the codebook can list too"
    warn_of_unlisted(name, cells, is_unlisted, origins, outcome)
    return codes


def check_categories(
    strings: Sequence[str], categories: Sequence[str], name: str, origins: RowOrigins, value_format: ValueFormat
) -> tuple[str, ...]:
    """Return a codebook's categories after checking that the column contains no others."""
    normalized = categorical_columns.label_declared(categories, value_format)
    cells = DictionaryCells.encode(strings)
    known = set(normalized)
    for row, text in zip(cells.first_rows, cells.distinct, strict=True):
        if text not in known:
            raise DataError(
                f"column '{name}' holds '{strings[row][:60]}' ({origins[row]}), "
                "which is not among the codebook's categories; correct the cell, or train with a codebook that lists it"
            )

    return normalized


def _reject_id_column(name: str, values: Floats | Decimals, provenance: Provenance) -> None:
    """Reject a column that is named like an id and holds integers that are unique within each party.

    If the rows are sorted by target, such a column leaks the label.
    """
    if not _ID_COLUMN.fullmatch(name) or len(values) <= categorical_columns.FEW_CATEGORIES:
        return

    numbers = np.asarray(values)
    if (numbers % 1).any():
        return

    # After sorting by party and then by value, a duplicate within a party would be next to its twin.
    order = np.lexsort((numbers, provenance.owner))
    is_duplicate = (np.diff(numbers[order]) == 0) & (np.diff(provenance.owner[order]) == 0)
    if not is_duplicate.any():
        raise DataError(
            f"column '{name}' looks like a row id (a distinct integer in each row) and may leak the label; exclude it with "
            f"drop={name}, or rename it if it is a real feature"
        )
