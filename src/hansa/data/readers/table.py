"""Conversion of a table to a dataset: its features, target, ids, weights and parties.

:mod:`hansa.data.readers.column_types` parses the cells, and :mod:`hansa.data.readers.encoding` encodes the features.
``Dataset.mappings`` records each categorical encoding, and ``Dataset.codes`` records everything that could give equal
feature values different meanings at two parties.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import compress, islice
from typing import Any

import numpy as np
import numpy.typing as npt

from hansa.core.examples import Examples
from hansa.core.table import Table
from hansa.data.codebook import Code
from hansa.data.dataset import Dataset, arrays
from hansa.data.raw import RawData, keep_float64_targets, skips_features
from hansa.data.readers import column_types
from hansa.data.readers.cells.typed import DateCells, DictionaryCells, match_cells, to_string_array
from hansa.data.readers.column_types import Column
from hansa.data.readers.detection.categories import find_typo
from hansa.data.readers.encoding.columns import (
    EncodedColumn,
    check_categories,
    encode_column,
    index_categories,
    parse_column,
)
from hansa.data.readers.encoding.fitted_steps import describe_fitted_steps, find_mixing_option
from hansa.data.readers.encoding.matrix import build_matrix, require_finite
from hansa.data.readers.encoding.missing_values import select_rows
from hansa.data.readers.encoding.outcomes import combine_outcome, parse_outcome_columns
from hansa.data.readers.encoding.provenance import Provenance, Rows
from hansa.data.readers.encoding.recipe import build_recipe
from hansa.data.readers.encoding.source_table import SourceTable
from hansa.data.readers.raw_table import INDEX_COLUMN, RawTable
from hansa.data.readers.row_origins import RowOrigins
from hansa.data.readers.table_evidence import attach_evidence, record_detection
from hansa.data.readers.table_options import TableOptions
from hansa.data.readers.typed_table import build_typed_table, parse_formatted
from hansa.data.train_test_split import get_split_column
from hansa.errors import DataError, join_names, nearest

Array = npt.NDArray[Any]
MAX_INFERRED_CLASSES = 20
_IDS_PER_CHUNK = 1 << 16
"""The number of ids materialized as Python strings at a time."""


def build(table: RawTable, options: TableOptions, name: str, held_out: int = 0) -> Dataset:
    """Convert a table to a dataset, with its last ``held_out`` rows as the predefined test set.

    Raises:
        DataError: a column or option is unknown, or a value is missing or cannot be parsed.
    """
    table, options = attach_evidence(table, options)
    is_vertical = bool(options.ids) and not held_out and not skips_features()
    _check_options(table, options, name, keys_only=is_vertical)

    options = _declare_typed_dates(table, options)
    try:
        if is_vertical:
            return _build_with_ids(table, options, name)
        if skips_features():
            return _build_table_only(table, options, name, held_out, f"{name} was read for a query")

        keeps_gaps = options.missing == "keep" and options.target and not options.ids
        if keeps_gaps and (gaps := parse_column(options.target, table, options).absent).any():
            error = f"{name}: the target '{options.target}' is missing in {table.origins[int(gaps.argmax())]}"
            return _build_table_only(table, options, name, held_out, f"{error}; to train, choose missing=drop")

        if not (options.target or options.ids):
            error = f"{name} needs target=, the column to predict, or ids= if another party holds the labels"
            return _build_table_only(table, options, name, held_out, f"{error}; columns: {join_names(table.columns)}")

        dataset = _build_dataset(table, options, name, held_out)
        options.spelling.evidence.release_table()
        return dataset
    except DataError as error:
        raise error if str(error).startswith(name) else DataError(f"{name}: {error}") from None


def _build_with_ids(table: RawTable, options: TableOptions, name: str) -> Dataset:
    """Build a dataset that keeps its source table.

    A joint prediction applies the training's preprocessor to that table, so an error in fitting a new one is recorded in
    ``raw.error``, and raised only by a plan that needs these features.
    """
    all_rows = np.arange(len(table.origins))
    has_named_columns = False
    try:
        _check_options(table, options, name)
        has_named_columns = True
        dataset = _build_dataset(table, options, name, 0)
    except DataError as error:
        reason = str(error) if str(error).startswith(name) else f"{name}: {error}"
        if has_named_columns:
            dataset = _build_table_only(table, options, name, 0, reason)
        else:  # a misspelled drop= must not expose the column to a query
            empty = np.zeros((len(all_rows), 0), np.float32)
            dataset = Dataset(empty, empty, name=name, raw=RawData(table=Table({}, len(empty)), error=reason))

        if len(dataset) < len(all_rows):
            raise

        dataset = replace(dataset, ids=_read_ids(table, options, all_rows))

    options.spelling.evidence.release_table()
    columns = {column: cells for column, cells in table.columns.items() if column not in options.ids}
    ids = None if dataset.raw.kept is None else _read_ids(table, options, all_rows)
    return replace(dataset, raw=replace(dataset.raw, source=SourceTable(replace(table, columns=columns), options, ids)))


def _declare_typed_dates(table: RawTable, options: TableOptions) -> TableOptions:
    """Add the columns of a date type to ``parse_dates``, so that the recipe also parses them in a CSV file."""
    skipped = {*options.spelling.parse_dates, *options.ids, *options.drop, options.party}
    dates = [
        name
        for name, cells in table.columns.items()
        if isinstance(cells, DateCells) and name not in skipped and not options.is_categorical(name)
    ]
    return replace(options, spelling=replace(options.spelling, parse_dates=(*options.spelling.parse_dates, *dates)))


def list_feature_columns(table: RawTable, options: TableOptions) -> list[str]:
    """Return the columns that become features."""
    split_column = get_split_column(options.split_by)
    skipped = {options.target, options.party, split_column, options.weight, *options.ids, *options.drop}
    skipped |= {options.event, options.exposure}

    return [
        column
        for column in table.columns
        if column not in skipped and (column in options.encoded or not INDEX_COLUMN.fullmatch(column))
    ]


def _build_table_only(table: RawTable, options: TableOptions, name: str, held_out: int, error: str) -> Dataset:
    """Build a dataset without features, which only a query can read; ``error`` is raised for any other use."""
    provenance = Provenance.of(table, options, held_out)
    size = len(table.origins) - held_out
    rows = np.flatnonzero(~provenance.owner_missing[:size])
    if len(rows) < size and options.missing != "drop":
        row = int(provenance.owner_missing.argmax())
        raise DataError(f"column '{options.party}' names no party in {table.origins[row]}; add one or remove the row")

    party = _get_party_column(table, options, provenance)
    empty = np.zeros((len(rows), 0), np.float32)
    raw = RawData(table=build_typed_table(table, options, {}).take(rows), error=error)
    columns = {party: provenance.owners[rows]} if party else {}
    recipe = record_detection(table, parse_formatted(table, options))

    return Dataset(empty, empty, columns=columns, name=name, recipe=recipe, party=party, raw=raw)


def _get_party_column(table: RawTable, options: TableOptions, provenance: Provenance) -> str:
    owners = provenance.owner[~provenance.is_test]  # the test file does not count as a party
    return options.party or ("file" if len(set(table.files)) > 1 and (owners != owners[0]).any() else "")


def _encode_float64(blocks: Sequence[EncodedColumn], size: int) -> tuple[Array, Array | None]:
    """Return the unrounded features of the first ``size`` rows, and those of the test rows after them."""
    x = build_matrix(blocks, np.float64)
    return x[:size], x[size:] if size < len(x) else None


def _build_dataset(table: RawTable, options: TableOptions, name: str, held_out: int) -> Dataset:
    split_column = get_split_column(options.split_by)
    inputs = list_feature_columns(table, options)
    parsed = [parse_column(column, table, options) for column in inputs]
    no_target = Column("", np.zeros(len(table.origins), bool))
    target = parse_column(options.target, table, options) if options.target else no_target
    provenance = Provenance.of(table, options, held_out)
    split_columns = [_read_split_column(split_column, table, options)] if split_column else []
    weight = [parse_column(options.weight, table, options)] if options.weight else []
    if weight and weight[0].numbers is None:
        raise DataError(f"column '{options.weight}' for weight holds strings; weights must be non-negative numbers")

    outcome = parse_outcome_columns(table, options)
    rows = select_rows(parsed, [target, *split_columns, *weight, *outcome], provenance, options)
    unselected = {column.name: column for column in (*parsed, target, *weight)}
    all_rows = provenance
    parsed = [column.select(rows) for column in parsed]
    target = target.select(rows)
    provenance = provenance.select(rows)
    blocks = [encode_column(column, provenance, options) for column in parsed]
    x = build_matrix(blocks, np.float32) if blocks else np.zeros((len(rows), 0), np.float32)
    features = [feature for block in blocks for feature in block.features]
    require_finite(
        x, blocks, provenance.origins, allow_nan=options.missing == "keep", standardized=options.standardize != "none"
    )
    weights = _values(weight[0].select(rows)) if weight else None
    if outcome:
        target, weights = combine_outcome(target, outcome[0].select(rows), weights, options)

    y, classes = _encode_target(target, provenance.origins, options) if options.target else (None, ())
    party = _get_party_column(table, options, provenance)
    columns = {party: provenance.owners} if party else {}
    columns |= {column.name: _values(column.select(rows)) for column in split_columns}

    # a slice does not copy x
    train = slice(np.count_nonzero(~provenance.is_test))
    is_test = provenance.is_test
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
    mappings = {block.column: block.categories for block in blocks if block.categories}
    size = len(table.origins) - held_out
    typed = build_typed_table(table, options, unselected)
    kept = None if len(dataset) == size else rows[train]
    float64 = partial(_encode_float64, blocks, len(dataset)) if blocks else None
    error = "" if inputs or options.ids else f"{name}: no feature columns left after target, party and drop"

    return replace(
        dataset,
        raw=RawData(
            float64=float64,
            table=typed.take(np.arange(size)) if held_out else typed,
            kept=kept,
            owners=all_rows.owners if party and kept is not None else None,
            error=error,
            targets=None
            if y is None
            else keep_float64_targets(y[train], y[is_test] if is_test.any() else None, dataset.y),
        ),
        mappings=mappings,
        codes={block.column: block.code for block in blocks},
        recipe=build_recipe(parsed, blocks, options) | record_detection(table, unselected),
        mixed_by=dataset.mixed_by or next(filter(None, (find_mixing_option(column, options) for column in parsed)), ""),
        test=_select_test_set(x, y, weights, is_test) if is_test.any() else None,
        party=party,
        options=dataset.options + (("event",) if options.event else ()),
        **describe_fitted_steps(parsed, blocks, options, bool(classes), party),
    )


def _read_ids(table: RawTable, options: TableOptions, rows: Rows) -> Array:
    """Return the ids of ``rows`` as strings, shape (n,), or (n, k) for a composite key.

    Raises:
        DataError: a row has no id.
    """
    for name in options.ids:
        markers = options.spelling.missing_markers(name)
        absent = match_cells(table.columns[name], markers)
        if absent.any():
            raise DataError(
                f"id column '{name}' is empty in {table.origins[int(absent.argmax())]}; add an id or remove the row"
            )

    # NumPy's fixed-width strings would take four bytes per character.
    ids = np.empty((len(rows), len(options.ids)), np.dtypes.StringDType())
    for index, strings in enumerate(table.columns[name] for name in options.ids):
        selected = compress(strings, np.bincount(rows, minlength=len(strings)).astype(bool))
        for start in range(0, len(rows), _IDS_PER_CHUNK):
            ids[start : start + _IDS_PER_CHUNK, index] = list(islice(selected, _IDS_PER_CHUNK))

    return ids[:, 0] if len(options.ids) == 1 else ids


def _select_test_set(x: Array, y: Array | None, weights: Array | None, is_test: npt.NDArray[np.bool_]) -> Examples:
    if y is None:
        raise DataError("a table without a target cannot have a predefined test set; remove test=")
    targets = y[is_test].astype(np.float32) if y.dtype.kind == "f" else y[is_test]
    return Examples(x[is_test], targets, weights=None if weights is None else weights[is_test])


def _check_options(table: RawTable, options: TableOptions, name: str, *, keys_only: bool = False) -> None:
    """Check the options' values and columns; with ``keys_only``, only the columns that a prediction needs too."""
    for option, column in options.named_columns:
        if column not in table.columns and (not keys_only or option in ("ids", "target", "party")):
            hint = nearest(column, table.columns)
            listing = "" if hint.startswith("known") else f" (columns: {join_names(table.columns)})"
            raise DataError(f"{name} has no column '{column}' for {option}: {hint}{listing}")
    for option, value, allowed in (
        ("missing", options.missing, ("refuse", "drop", "mean", "keep")),
        ("categories", options.categories, ("onehot", "ordinal")),
        ("task", options.task, ("auto", "classes", "real")),
    ):
        if value not in allowed:
            raise DataError(f"{name}: invalid {option}='{value}'; {nearest(str(value), allowed)}")


def _read_split_column(name: str, table: RawTable, options: TableOptions) -> Column:
    """Parse the ``split_by`` column: times as numbers, and groups and train/test flags as strings."""
    values = table.columns[name]
    value_format = options.spelling
    temporal = options.split_by.startswith("time")
    markers = value_format.missing_markers(name)
    if temporal and name not in value_format.parse_dates and not column_types.are_numbers(values, markers):
        value_format = replace(value_format, parse_dates=(*value_format.parse_dates, name))

    return column_types.read(name, values, table.origins, value_format, not temporal, "")


def _values(column: Column) -> Array:
    return to_string_array(column.strings) if column.numbers is None else column.numbers


def _encode_target(column: Column, origins: RowOrigins, options: TableOptions) -> tuple[Array, tuple[str, ...]]:
    """Encode the target as class indices with class names, or as numbers with no names."""
    numbers = column.numbers
    name = options.target
    if numbers is None:
        if options.threshold is not None or options.task == "real":
            raise DataError(f"target '{name}' holds strings, but threshold= and task=real need numbers")

        agreed_classes = options.codebook.get(name, Code()).categories
        if agreed_classes:
            classes = check_categories(column.strings, agreed_classes, name, origins, options.spelling)
        else:
            classes = column_types.sort_categories(DictionaryCells.encode(column.strings).distinct)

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

        labels = index_categories(column.strings, classes).astype(np.int64)
        counts = dict(zip(classes, np.bincount(labels, minlength=len(classes)).tolist(), strict=True))
        if not agreed_classes and options.task != "classes" and (typo := find_typo(counts)):
            warnings.warn(
                f"target '{name}' holds '{typo[0]}' ({origins[int(np.argmax(labels == classes.index(typo[0])))]}), which is"
                f" read as a class but looks like a misspelling of '{typo[1]}'; correct it, or set task=classes to confirm it",
                stacklevel=2,
            )

        return labels, classes

    if not np.isfinite(numbers).all():
        row = int(np.argmin(np.isfinite(numbers)))
        raise DataError(f"target '{name}' is {numbers[row]} ({origins[row]}); correct it")

    if options.threshold is not None:
        return (numbers > options.threshold).astype(np.int64), name_threshold_classes(options.threshold)

    distinct = np.unique(numbers)
    all_integers = bool((distinct == np.floor(distinct)).all())
    if (
        options.task == "auto"
        and not (options.event or options.exposure)
        and all_integers
        and len(distinct) <= MAX_INFERRED_CLASSES
    ):
        return np.searchsorted(distinct, numbers).astype(np.int64), tuple(
            str(int(value)) for value in distinct.tolist()
        )

    return numbers.astype(np.float64), ()


def name_threshold_classes(threshold: float) -> tuple[str, str]:
    """Return the names of the two classes of a binarized target."""
    return f"<= {threshold:g}", f"> {threshold:g}"


def _is_number(text: str) -> bool:
    try:
        return bool(np.isfinite(float(text)))
    except ValueError:
        return False
