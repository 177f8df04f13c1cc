"""Tabular preprocessing: missing values, categorical encoding and scaling turn a table into features and targets.

:mod:`hansa.data.readers.column_types` parses the cells. ``Dataset.mappings`` records each categorical encoding, and
``Dataset.codes`` records everything that could give equal feature values different meanings at two parties.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, final

import numpy as np
import numpy.typing as npt

from hansa.config import schema
from hansa.core.examples import Examples
from hansa.data.codebook import Code
from hansa.data.dataset import Dataset, arrays
from hansa.data.raw import RawData
from hansa.data.readers import column_types
from hansa.data.readers.column_types import Column, Floats, ValueFormat
from hansa.data.readers.fitted_steps import describe_fitted_steps, find_mixing_option, imputes_mean
from hansa.data.readers.raw_table import INDEX_COLUMN, RawTable
from hansa.data.readers.row_origins import RowOrigins
from hansa.data.readers.table_options import EncodedColumn, TableOptions
from hansa.data.readers.typed_table import build_typed_table
from hansa.data.train_test_split import get_split_column
from hansa.errors import DataError, nearest

Array = npt.NDArray[Any]
Rows = npt.NDArray[np.intp]
MAX_INFERRED_CLASSES = 20
_IDS_PER_CHUNK = 1 << 16
"""The number of ids materialized as Python strings at a time."""
MISSING_CATEGORY = "missing"
_ID_COLUMN = re.compile(r"(.*[\W_])?(id|Id|ID|uid|UID)|.*[a-z](Id|ID)|index|rownames?|row")
"""Column names that suggest a row identifier."""


def build(table: RawTable, options: TableOptions, name: str, held_out: int = 0) -> Dataset:
    """Convert a table to a dataset, with its last ``held_out`` rows as the predefined test set.

    Raises:
        DataError: a column or option is unknown, or a value is missing or cannot be parsed.
    """
    _check_options(table, options, name)
    try:
        if not (options.target or options.ids):
            error = f"{name} needs target=, the column to predict, or ids= if another party holds the labels"
            return _build_table_only(table, options, name, held_out, f"{error}; columns: {', '.join(table.columns)}")
        return _build_dataset(table, options, name, held_out)
    except DataError as error:
        raise error if str(error).startswith(name) else DataError(f"{name}: {error}") from None


def list_feature_columns(table: RawTable, options: TableOptions) -> list[str]:
    """Return the columns that become features."""
    split_column = get_split_column(options.split_by)
    skipped = {options.target, options.party, split_column, options.weight, *options.ids, *options.drop}
    return [
        column
        for column in table.columns
        if column not in skipped and (column in options.encode or not INDEX_COLUMN.fullmatch(column))
    ]


def _build_table_only(table: RawTable, options: TableOptions, name: str, held_out: int, error: str) -> Dataset:
    """Build a dataset without features, which only a query can read; ``error`` is raised for any other use."""
    provenance, size = _Provenance.of(table, options, held_out), len(table.origins) - held_out
    if provenance.owner_missing.any():
        row = int(provenance.owner_missing.argmax())
        raise DataError(f"column '{options.party}' names no party in {table.origins[row]}; add one or remove the row")
    party, empty = _get_party_column(table, options, provenance), np.zeros((size, 0), np.float32)
    typed = build_typed_table(table, options, {}, {}).take(np.arange(size))
    columns = {party: provenance.owners[:size]} if party else {}
    return Dataset(empty, empty, columns=columns, name=name, party=party, raw=RawData(table=typed, error=error))


def _get_party_column(table: RawTable, options: TableOptions, provenance: _Provenance) -> str:
    owners = provenance.owners[~provenance.is_test]  # the test file does not count as a party
    return options.party or ("file" if len(set(table.files)) > 1 and (owners != owners[0]).any() else "")


def _encode_float64(
    parsed: Sequence[Column], provenance: _Provenance, options: TableOptions
) -> tuple[Array, Array | None]:
    x = np.concatenate([_encode_column(column, provenance, options).values for column in parsed], axis=1)
    return (x[~provenance.is_test], x[provenance.is_test]) if provenance.is_test.any() else (x, None)


def _build_dataset(table: RawTable, options: TableOptions, name: str, held_out: int) -> Dataset:
    split_column, inputs = get_split_column(options.split_by), list_feature_columns(table, options)
    if not inputs:
        raise DataError("no feature columns left after target, party and drop")
    parsed = [_parse_column(column, table, options) for column in inputs]
    no_target = Column("", np.zeros(len(table.origins), bool))
    target = _parse_column(options.target, table, options) if options.target else no_target
    provenance = _Provenance.of(table, options, held_out)
    split_columns = [_read_split_column(split_column, table, options)] if split_column else []
    weight = [_parse_column(options.weight, table, options)] if options.weight else []
    if weight and weight[0].numbers is None:
        raise DataError(f"column '{options.weight}' for weight holds strings; weights must be non-negative numbers")
    rows = _select_rows(parsed, [target, *split_columns, *weight], provenance, options)
    unselected, all_owners = {column.name: column for column in (*parsed, target, *weight)}, provenance.owners
    parsed = [column.select(rows) for column in parsed]
    target, provenance = target.select(rows), provenance.select(rows)
    blocks = [_encode_column(column, provenance, options) for column in parsed]
    x = np.concatenate([block.values for block in blocks], axis=1)
    features = [feature for block in blocks for feature in block.features]
    _require_finite(x, features, provenance.origins, options.missing == "keep")
    y, classes = _encode_target(target, provenance.origins, options) if options.target else (None, ())
    party = _get_party_column(table, options, provenance)
    columns = {party: provenance.owners} if party else {}
    columns |= {column.name: _values(column.select(rows)) for column in split_columns}
    weights = _values(weight[0].select(rows)) if weight else None
    train, is_test = ~provenance.is_test, provenance.is_test
    dataset = arrays(
        x[train],
        None if y is None else y[train],
        ids=_read_ids(table, options, rows[train]) if options.ids else None,
        features=features,
        classes=classes,
        columns={key: values[train] for key, values in columns.items()},
        weights=None if weights is None else weights[train],
        standardize=options.standardize,
        split_by=options.split_by,
        missing="keep" if options.missing == "keep" else "refuse",
        name=name,
    )
    mappings, size = (
        {block.column: block.categories for block in blocks if block.categories},
        len(table.origins) - held_out,
    )
    typed = build_typed_table(table, options, unselected, mappings if options.categories == "ordinal" else {})
    kept = None if len(dataset) == size else rows[train]
    float64 = partial(_encode_float64, parsed, provenance, options)
    return replace(
        dataset,
        raw=RawData(float64, typed.take(np.arange(size)) if held_out else typed, kept, all_owners if party else None),
        mappings=mappings,
        codes={block.column: block.code for block in blocks},
        recipe=_build_recipe(parsed, blocks, options),
        mixed_by=dataset.mixed_by or next(filter(None, (find_mixing_option(column, options) for column in parsed)), ""),
        test=_select_test_set(x, y, weights, is_test) if is_test.any() else None,
        party=party,
        **describe_fitted_steps(parsed, blocks, options, bool(classes), party),
    )


def _read_ids(table: RawTable, options: TableOptions, rows: Rows) -> Array:
    """Return the ids of ``rows`` as strings, shape (n,), or (n, k) for a composite key.

    Raises:
        DataError: a row has no id.
    """
    for name in options.ids:
        markers = options.spelling.missing_markers(name)
        first_missing = next((row for row, text in enumerate(table.columns[name]) if text in markers), None)
        if first_missing is not None:
            raise DataError(
                f"id column '{name}' is empty in {table.origins[first_missing]}; add an id or remove the row"
            )
    # NumPy's fixed-width strings would take four bytes per character.
    ids = np.empty((len(rows), len(options.ids)), np.dtypes.StringDType())
    for index, strings in enumerate(table.columns[name] for name in options.ids):
        for start in range(0, len(rows), _IDS_PER_CHUNK):
            ids[start : start + _IDS_PER_CHUNK, index] = [
                strings[row] for row in rows[start : start + _IDS_PER_CHUNK].tolist()
            ]
    return ids[:, 0] if len(options.ids) == 1 else ids


def _select_test_set(x: Array, y: Array | None, weights: Array | None, is_test: npt.NDArray[np.bool_]) -> Examples:
    if y is None:
        raise DataError("a table without a target cannot have a predefined test set; remove test=")
    return Examples(x[is_test].astype(np.float32), y[is_test], weights=None if weights is None else weights[is_test])


def encode_new_rows(table: RawTable, options: TableOptions, columns: Sequence[str], name: str) -> tuple[Array, Rows]:
    """Encode new rows for inference; return their features and the indices of the rows that were kept.

    Args:
        table: the new rows.
        options: the options stored in the training recipe, with a code for each column.
        columns: the feature columns.
        name: the table's name, for error messages.

    Raises:
        DataError: a column is absent, or a value is missing or incompatible with the recipe.
    """
    absent_columns = [column for column in columns if column not in table.columns]
    if absent_columns:
        raise DataError(
            f"{name} has no column '{absent_columns[0]}', which the model needs: {nearest(absent_columns[0], table.columns)}"
        )
    options = replace(options, codebook={column: options.codebook.get(column, Code()) for column in columns})
    try:
        parsed, provenance = (
            [_parse_column(column, table, options) for column in columns],
            _Provenance.of(table, options, 0),
        )
        hint = "impute them or drop the rows, because the model was trained without missing values"
        rows = _select_rows(parsed, [], provenance, options, hint)
        parsed, provenance = [column.select(rows) for column in parsed], provenance.select(rows)
        _require_numbers(parsed, provenance, options)
        blocks = [_encode_column(column, provenance, options) for column in parsed]
        x = np.concatenate([block.values for block in blocks], axis=1)
        _require_finite(
            x,
            [feature for block in blocks for feature in block.features],
            provenance.origins,
            options.missing == "keep",
        )
    except DataError as error:
        raise DataError(f"{name}: {error}") from None
    return x, rows


def _require_numbers(columns: Sequence[Column], provenance: _Provenance, options: TableOptions) -> None:
    """Reject strings in a column that was numeric in the training data."""
    for column in columns:
        if column.numbers is None and not options.codebook[column.name].categories:
            bad_row = next(
                (row for row, text in enumerate(column.strings) if not column_types.are_numbers([text], frozenset())), 0
            )
            raise DataError(
                f"column '{column.name}' holds '{column.strings[bad_row][:60]}' ({provenance.origins[bad_row]}), but was numeric "
                "in the training data; correct the cell"
            )


def _build_recipe(parsed: Sequence[Column], blocks: Sequence[EncodedColumn], options: TableOptions) -> dict[str, Any]:
    """Build the recipe that encodes new rows like these; see :mod:`hansa.data.readers.inference_rows`."""
    codes: dict[str, Code] = {}
    for column, block in zip(parsed, blocks, strict=True):
        code = options.codebook.get(column.name) or Code(block.categories)
        if column.numbers is not None and imputes_mean(column, options):
            code = replace(code, fill=float(column.numbers[~column.absent].mean()))
        codes[column.name] = replace(code, categories=block.categories)
    inference_options = TableOptions(
        "", encode=options.encode, missing=options.missing, categories=options.categories,
        drop_first=options.drop_first, spelling=options.spelling, codebook=codes,
    )  # fmt: skip
    return {"columns": [column.name for column in parsed], "reading": schema.write(inference_options)}


@final
@dataclass(frozen=True, slots=True)
class _Provenance:
    """Per-row provenance: source location, party, whether the party is missing, and whether it is a central test row."""

    origins: RowOrigins
    owners: Array
    owner_missing: npt.NDArray[np.bool_]
    is_test: npt.NDArray[np.bool_]

    @staticmethod
    def of(table: RawTable, options: TableOptions, held_out: int) -> _Provenance:
        size, files = len(table.origins), np.asarray(table.files)
        owner_missing = np.zeros(size, bool)
        if options.party:
            owners, markers = np.asarray(table.columns[options.party]), options.spelling.missing_markers(options.party)
            owner_missing = np.fromiter((owner in markers for owner in table.columns[options.party]), bool, size)
        else:  # broadcast, because a string per row would take more memory than the ids
            owners = files[table.origins.file] if len(files) > 1 else np.broadcast_to(files, size)
        return _Provenance(table.origins, owners, owner_missing, np.arange(size) >= size - held_out)

    def select(self, rows: Rows) -> _Provenance:
        """Select rows by their sorted indices."""
        if len(rows) == len(self.origins):
            return self
        return _Provenance(self.origins.select(rows), self.owners[rows], self.owner_missing[rows], self.is_test[rows])


def _check_options(table: RawTable, options: TableOptions, name: str) -> None:
    for option, column in options.named_columns:
        if column not in table.columns:
            hint = nearest(column, table.columns)
            listing = "" if hint.startswith("known") else f" (columns: {', '.join(table.columns)})"
            raise DataError(f"{name} has no column '{column}' for {option}: {hint}{listing}")
    for option, value, allowed in (
        ("missing", options.missing, ("refuse", "drop", "mean", "keep")),
        ("categories", options.categories, ("onehot", "ordinal")),
        ("task", options.task, ("auto", "classes", "real")),
    ):
        if value not in allowed:
            raise DataError(f"{name}: invalid {option}='{value}'; {nearest(str(value), allowed)}")


def _parse_column(name: str, table: RawTable, options: TableOptions) -> Column:
    """Parse a column as numeric or categorical."""
    option = "task=classes" if name == options.target else f"encode={name}"
    cells, is_categorical = table.columns[name], options.is_categorical(name)
    return column_types.read(name, cells, table.origins, options.spelling, is_categorical, option)


def _read_split_column(name: str, table: RawTable, options: TableOptions) -> Column:
    """Parse the ``split_by`` column: times as numbers, and groups and train/test flags as strings."""
    values, value_format = table.columns[name], options.spelling
    temporal, markers = options.split_by.startswith("time"), value_format.missing_markers(name)
    if temporal and name not in value_format.parse_dates and not column_types.are_numbers(values, markers):
        value_format = replace(value_format, parse_dates=(*value_format.parse_dates, name))
    return column_types.read(name, values, table.origins, value_format, not temporal, "")


def _values(column: Column) -> Array:
    return np.asarray(column.strings) if column.numbers is None else column.numbers


def _select_rows(
    feature_columns: Sequence[Column], required: Sequence[Column], provenance: _Provenance, options: TableOptions,
    hint: str = "",
) -> Rows:  # fmt: skip
    """Apply the missing-value policy and return the indices of the remaining rows. Imputation happens later.

    Args:
        feature_columns, required: the feature columns, and other columns that can never be imputed.
        provenance: the rows' provenance.
        options: the options.
        hint: the hint to show for missing values when no option can resolve them.

    Raises:
        DataError: values are missing, or a party would lose all its rows.
    """
    required = [
        *([] if options.missing in ("mean", "keep") else feature_columns),
        *required,
        Column(options.party, provenance.owner_missing),
    ]
    empty = next(
        (column.name for column in feature_columns if column.absent.all() and column.name not in options.codebook), None
    )
    if empty is not None:
        raise DataError(f"column '{empty}' has no values; exclude it with drop={empty}")
    incomplete = [column for column in required if column.absent.any()]
    if not incomplete:
        return np.arange(len(provenance.origins))
    if options.missing != "drop":
        count = sum(int(column.absent.sum()) for column in incomplete)
        first = f"column '{incomplete[0].name}', {provenance.origins[int(np.argmax(incomplete[0].absent))]}"
        alternatives = " or missing=mean; for trees, missing=keep" if options.missing == "refuse" else ""
        raise DataError(f"{count} missing values, the first in {first}; {hint or f'choose missing=drop{alternatives}'}")
    keep = ~np.any([column.absent for column in incomplete], axis=0)
    if not (keep & ~provenance.is_test).any():
        raise DataError("every row has a missing value; exclude the incomplete columns with drop=")
    owned = ~provenance.is_test & ~provenance.owner_missing
    emptied_parties = sorted(set(provenance.owners[owned].tolist()) - set(provenance.owners[owned & keep].tolist()))
    if emptied_parties:
        party_rows = owned & (provenance.owners == emptied_parties[0])
        worst = max(incomplete, key=lambda column: int(column.absent[party_rows].sum())).name
        raise DataError(
            f"missing=drop removes every row of party '{emptied_parties[0]}', where '{worst}' is missing most often; "
            f"exclude that column with drop={worst}, or choose missing=mean"
        )
    return np.flatnonzero(keep)


def _encode_column(column: Column, provenance: _Provenance, options: TableOptions) -> EncodedColumn:
    agreed_code, name = options.codebook.get(column.name), column.name
    if column.numbers is not None:
        code = agreed_code or Code()
        if agreed_code is None:
            _reject_id_column(column.name, column.numbers, provenance)
        filled = column.numbers if options.missing == "keep" else _impute(column, column.numbers, provenance, code.fill)
        numbers = (filled - code.mean) / code.deviation
        return EncodedColumn(name, numbers[:, None], [name], (), repr(agreed_code) if agreed_code else "")
    strings = [
        MISSING_CATEGORY if is_missing else text
        for text, is_missing in zip(column.strings, column.absent.tolist(), strict=True)
    ]
    categories = column_types.sort_categories(strings, MISSING_CATEGORY)
    if agreed_code and agreed_code.categories:
        categories = _check_categories(strings, agreed_code.categories, name, provenance.origins, options.spelling)
    elif name not in options.encode:
        column_types.require_categories(
            name, categories, len(strings), f"exclude it with drop={name}", f"encode={name}"
        )
    order = {text: number for number, text in enumerate(categories)}
    codes = np.fromiter((order[text] for text in strings), np.int64, len(strings))
    encoding = json.dumps([options.categories, options.drop_first, categories])
    if options.categories == "ordinal":
        return EncodedColumn(name, codes[:, None].astype(np.float64), [name], categories, encoding)
    if len(categories) > column_types.MAX_CATEGORIES:
        raise DataError(
            f"column '{name}' has {len(categories)} distinct values, too many for one-hot encoding; "
            f"exclude it with drop={name}, or use categories=ordinal"
        )
    start = 1 if options.drop_first else 0
    onehot = codes[:, None] == np.arange(start, len(categories))
    return EncodedColumn(
        name, onehot.astype(np.float64), [f"{name}={text}" for text in categories[start:]], categories, encoding
    )


def _check_categories(
    strings: Sequence[str], categories: Sequence[str], name: str, origins: RowOrigins, value_format: ValueFormat
) -> tuple[str, ...]:
    """Return a codebook's categories after checking that the column contains no others."""
    normalized = tuple(column_types.canonicalize(text, value_format) for text in categories)
    bad_row = next((row for row, text in enumerate(strings) if text not in normalized), None)
    if bad_row is not None:
        raise DataError(
            f"column '{name}' holds '{strings[bad_row][:60]}' ({origins[bad_row]}), "
            "which is not among the codebook's categories; correct the cell or the codebook"
        )
    return normalized


def _reject_id_column(name: str, numbers: Floats, provenance: _Provenance) -> None:
    """Reject a column that is named like an id and holds integers that are unique within each party.

    If the rows are sorted by target, such a column leaks the label.
    """
    if not _ID_COLUMN.fullmatch(name) or len(numbers) <= column_types.FEW_CATEGORIES or (numbers % 1).any():
        return
    _, owner = np.unique(provenance.owners, return_inverse=True)
    if len(np.unique(np.stack([owner, numbers]), axis=1).T) == len(numbers):
        raise DataError(
            f"column '{name}' looks like a row id (a distinct integer in each row) and may leak the label; exclude it with "
            f"drop={name}, or rename it if it is a real feature"
        )


def _impute(column: Column, numbers: Floats, provenance: _Provenance, fill: float | None) -> Floats:
    """Impute missing values with ``fill`` or, if that is None, with the mean at the row's party.

    The means match what each party computes from its own table. Central test rows get the mean of all other rows.
    """
    if not column.absent.any():
        return numbers
    if fill is not None:
        return np.where(column.absent, fill, numbers)
    present = ~column.absent & ~provenance.is_test
    names, owner = np.unique(provenance.owners, return_inverse=True)
    counts = np.bincount(owner[present], minlength=len(names))
    without_mean = np.flatnonzero(column.absent & ~provenance.is_test & (counts[owner] == 0))
    if len(without_mean):
        raise DataError(
            f"column '{column.name}' has no values at party '{provenance.owners[without_mean[0]]}', so it has no mean to impute; "
            f"exclude it with drop={column.name}, or set its fill in a codebook="
        )
    means = np.bincount(owner[present], numbers[present], len(names)) / np.maximum(counts, 1)
    filled = np.where(column.absent, means[owner], numbers)
    return np.where(column.absent & provenance.is_test, numbers[present].mean(), filled)


def _require_finite(x: Array, features: Sequence[str], origins: RowOrigins, missing: bool) -> None:
    with np.errstate(over="ignore"):
        non_finite = np.argwhere(~(np.isfinite(x.astype(np.float32)) | (missing & np.isnan(x))))
    if len(non_finite):
        row, column = non_finite[0].tolist()
        raise DataError(f"feature '{features[column]}' is {x[row, column]} ({origins[row]}); correct or drop it")


def _encode_target(column: Column, origins: RowOrigins, options: TableOptions) -> tuple[Array, tuple[str, ...]]:
    """Encode the target as class indices with class names, or as float32 with no names."""
    numbers, name = column.numbers, options.target
    if numbers is None:
        if options.threshold is not None or options.task == "real":
            raise DataError(f"target '{name}' holds strings, but threshold= and task=real need numbers")
        agreed_classes = options.codebook.get(name, Code()).categories
        classes = (
            _check_categories(column.strings, agreed_classes, name, origins, options.spelling)
            if agreed_classes
            else column_types.sort_categories(column.strings)
        )
        if (
            not agreed_classes
            and all(map(_is_number, classes))
            and not all(float(text).is_integer() for text in classes)
        ):
            raise DataError(
                f"target '{name}' holds non-integer numbers, which cannot be classes; set task=real or threshold="
            )
        if options.task != "classes":
            column_types.require_categories(
                name, classes, len(origins), "choose another target, or set task=classes", "task=classes"
            )
        order = {text: number for number, text in enumerate(classes)}
        return np.array([order[text] for text in column.strings], dtype=np.int64), classes
    if not np.isfinite(numbers).all():
        row = int(np.argmin(np.isfinite(numbers)))
        raise DataError(f"target '{name}' is {numbers[row]} ({origins[row]}); correct it")
    if options.threshold is not None:
        limit = f"{options.threshold:g}"
        return (numbers > options.threshold).astype(np.int64), (f"<= {limit}", f"> {limit}")
    distinct, codes = np.unique(numbers, return_inverse=True)
    all_integers = bool((distinct == np.floor(distinct)).all())
    if options.task == "auto" and all_integers and len(distinct) <= MAX_INFERRED_CLASSES:
        return codes.reshape(-1).astype(np.int64), tuple(str(int(value)) for value in distinct.tolist())
    return numbers.astype(np.float32), ()


def _is_number(text: str) -> bool:
    try:
        return bool(np.isfinite(float(text)))
    except ValueError:
        return False
