"""Conversion of a table to a dataset: its features, target, ids, weights and parties.

:func:`build` parses the cells with :mod:`hansa.data.readers.column_types`, selects the rows that the ``missing`` option
allows, and encodes them with :mod:`hansa.data.readers.encoding`. A table that cannot be trained on, for example because
it has no target, may still answer analytics queries. It becomes a dataset without features, whose ``raw.error`` is
raised if a plan needs them.

``Dataset.mappings`` records each categorical encoding, and ``Dataset.codes`` records everything that could give equal
feature values different meanings at two parties.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import compress, islice
from typing import Any

import numpy as np
import numpy.typing as npt

from hansa.core.capabilities import SURVIVAL_OPTIONS
from hansa.core.examples import Examples
from hansa.core.table import Table
from hansa.core.table.spelling import INDEX_COLUMN
from hansa.core.table.table import OPTIONAL_HINT
from hansa.data.dataset import NO_TARGETS, Dataset, arrays
from hansa.data.raw import RawData, keep_float64_targets
from hansa.data.read_context import ReadContext
from hansa.data.readers import column_types
from hansa.data.readers.cells.decimals import Decimals
from hansa.data.readers.cells.typed import DateCells, NumberCells, match_cells, to_string_array
from hansa.data.readers.column_source import Column
from hansa.data.readers.encoding.codebook_mismatch import drop_unlisted_classes, replace_by_first_class
from hansa.data.readers.encoding.columns import (
    MISSING_CATEGORY,
    EncodedColumn,
    encode_column,
    parse_column,
)
from hansa.data.readers.encoding.fitted_steps import describe_fitted_steps, find_mixing_option, imputes_mean
from hansa.data.readers.encoding.labelled_columns import settle_labels
from hansa.data.readers.encoding.lazy_matrix import LazyMatrix, may_be_lazy
from hansa.data.readers.encoding.matrix import build_matrix, require_finite
from hansa.data.readers.encoding.missing_values import select_rows
from hansa.data.readers.encoding.outcomes import combine_outcome, parse_outcome_column
from hansa.data.readers.encoding.provenance import Provenance, Rows
from hansa.data.readers.encoding.recipe import build_recipe
from hansa.data.readers.encoding.source_table import SourceTable
from hansa.data.readers.encoding.target import encode_target
from hansa.data.readers.persons import hash_persons
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.table_evidence import attach_evidence, record_detection
from hansa.data.readers.table_options import TableOptions
from hansa.data.readers.typed_table import build_typed_table, parse_formatted
from hansa.data.train_test_split import get_split_column
from hansa.errors import DataError, join_names, nearest

Array = npt.NDArray[Any]
_IDS_PER_CHUNK = 1 << 16
"""The number of ids materialized as Python strings at a time."""


def build(table: RawTable, options: TableOptions, name: str, context: ReadContext, held_out: int = 0) -> Dataset:
    """Convert a table to a dataset, with its last ``held_out`` rows as the predefined test set.

    Raises:
        DataError: a column or option is unknown, or a value is missing or cannot be parsed.
    """
    table, options = prepare(table, options)
    return build_prepared(table, options, name, held_out, context)


def prepare(table: RawTable, options: TableOptions) -> tuple[RawTable, TableOptions]:
    """Return a source's table with its columns spelled as in the options, and the options that parse it."""
    table, options = attach_evidence(table, options)

    # The sites compare the units of linked columns together with those of the main table.
    linked_units = {name: unit for source in options.tables for name, unit in source.units.items()}
    if linked_units:
        layouts = [replace(layout, units={**layout.units, **linked_units}) for layout in table.layouts]
        table = replace(table, layouts=layouts)

    return table, options


def build_prepared(table: RawTable, options: TableOptions, name: str, held_out: int, context: ReadContext) -> Dataset:
    """Do as :func:`build` does, with options that already have the table's evidence."""
    if context.allows_unlabelled and options.target not in table.columns:
        options = _drop_target(table, options)

    is_vertical = bool(options.ids) and not held_out and not context.for_query
    check_options(table, options, name, keys_only=is_vertical)

    table, options = settle_labels(table, options)
    options = _declare_typed_dates(table, options)
    try:
        if is_vertical:
            return _build_with_ids(table, options, name, context)
        if context.for_query:
            return _build_table_only(table, options, name, held_out, f"{name} was read for a query")

        error = _explain_unusable_target(table, options, name, context)
        if error:
            return _build_table_only(table, options, name, held_out, error)

        # A query parses its columns later, so the two results above keep the evidence. These features are complete.
        dataset = _build_dataset(table, options, name, held_out, context)
        options.spelling.evidence.release_table()
        return dataset
    except DataError as failure:  # every error must name the source, once
        if str(failure).startswith(name):
            raise failure from None
        raise DataError(f"{name}: {failure}") from None


def _drop_target(table: RawTable, options: TableOptions) -> TableOptions:
    """Return the options for a public table without labels.

    Such a table is read with the parties' codebook, and at a node with their target too. A simulation does not name the
    target, so its codebook entry is recognized by having no column.
    """
    codebook = {column: entry for column, entry in options.codebook.items() if column in table.columns}
    return replace(options, target="", codebook=codebook)


def _explain_unusable_target(table: RawTable, options: TableOptions, name: str, context: ReadContext) -> str:
    """Return why the target rules out training although a query could read the table, or an empty string."""
    if options.ids or options.targets or (context.allows_unlabelled and not options.target):
        return ""

    if not options.target:
        return (
            f"{name} needs target=, the column to predict, or ids= if another site holds the labels; "
            f"columns: {join_names(table.columns)}"
        )

    if options.missing == "keep":
        absent = parse_column(options.target, table, options).absent
        if absent.any():
            location = table.origins[int(absent.argmax())]
            return f"{name}: the target '{options.target}' is missing in {location}; to train, choose missing=drop"

    return ""


def _build_with_ids(table: RawTable, options: TableOptions, name: str, context: ReadContext) -> Dataset:
    """Build a dataset that keeps its source table.

    A joint prediction applies the training's preprocessor to that table, so an error in fitting a new one is recorded in
    ``raw.error``, and raised only by a plan that needs these features.
    """
    all_rows = np.arange(len(table.origins))
    try:
        dataset = _build_checked_dataset(table, options, name, context)
    except DataError as error:
        dataset = _build_placeholder(table, options, name, error)
        if len(dataset) < len(all_rows):  # rows were dropped, so the ids below would not line up
            raise
        dataset = replace(dataset, ids=read_ids(table, options, all_rows))

    options.spelling.evidence.release_table()
    return attach_source(dataset, table, options)


def attach_source(dataset: Dataset, table: RawTable, options: TableOptions, cohort: Rows | None = None) -> Dataset:
    """Return a dataset with the table from which its rows come, and of which the plan selects the rows ``cohort``."""
    # The dataset's own ids serve the source table too, unless rows were dropped.
    all_ids = None if dataset.raw.kept is None else read_ids(table, options, np.arange(len(table.origins)))
    columns = {column: cells for column, cells in table.columns.items() if column not in options.ids}
    source = SourceTable(replace(table, columns=columns), options, all_ids, cohort)
    return replace(dataset, raw=replace(dataset.raw, source=source))


def _build_checked_dataset(table: RawTable, options: TableOptions, name: str, context: ReadContext) -> Dataset:
    """Check all options, including those that a prediction does not need, and build a dataset with features."""
    check_options(table, options, name)
    return _build_dataset(table, options, name, held_out=0, context=context)


def _build_placeholder(table: RawTable, options: TableOptions, name: str, error: DataError) -> Dataset:
    """Build a dataset without features that records ``error``. A query can read it if the options are valid."""
    reason = str(error)
    if not reason.startswith(name):
        reason = f"{name}: {reason}"

    try:
        check_options(table, options, name)
    except DataError:
        # A misspelled drop= must not expose the column to a query, so this dataset has no columns at all.
        empty = np.zeros((len(table.origins), 0), np.float32)
        return Dataset(empty, empty, name=name, raw=RawData(table=Table({}, len(empty)), error=reason))

    return _build_table_only(table, options, name, held_out=0, error=reason)


def _declare_typed_dates(table: RawTable, options: TableOptions) -> TableOptions:
    """Add the columns of a date type to ``parse_dates``, so that the recipe also parses them in a CSV file."""
    skipped = {*options.spelling.parse_dates, *options.ids, *options.drop, options.party}
    dates = [
        name
        for name, cells in table.columns.items()
        if isinstance(cells, DateCells) and name not in skipped and not options.is_categorical(name)
    ]
    value_format = replace(options.spelling, parse_dates=(*options.spelling.parse_dates, *dates))
    return replace(options, spelling=value_format)


def list_feature_columns(table: RawTable, options: TableOptions) -> list[str]:
    """Return the columns that become features."""
    split_column = get_split_column(options.split_by)
    skipped = {options.target, options.party, split_column, options.weight, *options.ids, *options.drop}
    skipped |= {options.event, options.exposure, *options.targets}

    return [
        column
        for column in table.columns
        if column not in skipped and (column in options.encoded or not INDEX_COLUMN.fullmatch(column))
    ]


def _build_table_only(table: RawTable, options: TableOptions, name: str, held_out: int, error: str) -> Dataset:
    """Build a dataset without features, which only a query can read; ``error`` is raised for any other use."""
    provenance = Provenance.of(table, options, held_out)
    num_train_rows = len(table.origins) - held_out
    rows = np.flatnonzero(~provenance.owner_missing[:num_train_rows])
    if len(rows) < num_train_rows and options.missing != "drop":
        row = int(provenance.owner_missing.argmax())
        raise DataError(f"column '{options.party}' names no site in {table.origins[row]}; add one or remove the row")

    party = _get_party_column(table, options, provenance)
    empty = np.zeros((len(rows), 0), np.float32)
    raw = RawData(table=build_typed_table(table, options, {}).take(rows), error=error)
    columns = {party: provenance.party_names[rows]} if party else {}
    recipe = record_detection(table, parse_formatted(table, options))

    return Dataset(empty, empty, columns=columns, name=name, recipe=recipe, party=party, raw=raw)


def _get_party_column(table: RawTable, options: TableOptions, provenance: Provenance) -> str:
    """Return the name of the column that tells the parties apart: ``file`` if each file is one, or empty if none."""
    if options.party:
        return options.party

    owners = provenance.owner[~provenance.is_test]  # the test file does not count as a party
    has_several_files = len(set(table.files)) > 1 and (owners != owners[0]).any()
    return "file" if has_several_files else ""


def _encode_float64(blocks: Sequence[EncodedColumn], size: int) -> tuple[Array, Array | None]:
    """Return the unrounded features of the first ``size`` rows, and those of the test rows after them."""
    x = build_matrix(blocks, np.float64)
    test_x = x[size:] if size < len(x) else None
    return x[:size], test_x


def _defer_float64(blocks: Sequence[EncodedColumn]) -> tuple[Array, None]:
    return LazyMatrix(blocks, np.float64).as_features(), None


@dataclass(frozen=True, slots=True)
class _ParsedColumns:
    """A table's parsed columns by role, with all their rows. A role that the options do not assign is None.

    Args:
        features: the columns that become features.
        target: the target, or a placeholder without values if there is none.
        split: the column of ``split_by``.
        weight: the sample weights.
        outcome: the ``event`` or ``exposure`` column.
        labels: the values of several ``targets``, with a column for each.
    """

    features: list[Column]
    target: Column
    split: Column | None
    weight: Column | None
    outcome: Column | None
    labels: Array | None

    @property
    def non_features(self) -> list[Column]:
        """The target, and the columns that have another role."""
        columns = (self.target, self.split, self.weight, self.outcome)
        return [column for column in columns if column is not None]

    @property
    def reusable(self) -> dict[str, Column]:
        """The columns by name that were parsed as a query would parse them, so that the typed table can share them."""
        columns = (*self.features, self.target, self.weight)
        return {column.name: column for column in columns if column is not None}


@dataclass(frozen=True, slots=True)
class _EncodedRows:
    """The selected rows of a table as arrays. The rows of the predefined test set come last.

    Args:
        rows: their indices in the table.
        provenance: their origins and parties.
        columns: the parsed feature columns.
        blocks: the encoding of each feature column.
        x, y, weights: the features, targets and sample weights.
        classes: the names of the classes; empty for regression.
        is_placeholder: whether the only row stands in for an empty dataset; see :func:`_select_listed_classes`.
    """

    rows: Rows
    provenance: Provenance
    columns: list[Column]
    blocks: list[EncodedColumn]
    x: Array | LazyMatrix
    y: Array | None
    weights: Array | None
    classes: tuple[str, ...]
    is_placeholder: bool

    @property
    def train(self) -> slice:
        """The rows before the test set. Unlike a mask, a slice does not copy ``x``."""
        return slice(np.count_nonzero(~self.provenance.is_test))


def _build_dataset(table: RawTable, options: TableOptions, name: str, held_out: int, context: ReadContext) -> Dataset:
    """Build a dataset with features, and record how they were made."""
    parsed = _parse_columns(table, options)
    provenance = Provenance.of(table, options, held_out)
    is_screened = any(layout.is_screened for layout in table.layouts)
    encoded = _encode_rows(parsed, provenance, options, is_screened, context)
    party = _get_party_column(table, options, encoded.provenance)
    dataset = _build_training_set(table, options, name, encoded, party=party, split=parsed.split)
    if encoded.is_placeholder:
        dataset.x[:] = np.nan  # DP-SGD gives such an example a zero gradient

    num_train_rows = len(table.origins) - held_out
    typed_table = build_typed_table(table, options, parsed.reusable)
    persons = typed_table.persons
    if held_out:
        typed_table = typed_table.take(np.arange(num_train_rows))

    # Some plans need more than the float32 arrays: the typed table, or features and targets that are not rounded.
    raw = _keep_unrounded(RawData(table=typed_table, imputed=_mark_imputed(encoded, options)), encoded, dataset)
    if len(dataset) != num_train_rows:  # missing=drop removed rows, which the typed table still has
        raw = replace(raw, kept=encoded.rows[encoded.train], owners=provenance.party_names if party else None)
    if options.person:
        raw = replace(raw, person_hashes=hash_persons(table, options)[encoded.rows[encoded.train]])
    if not parsed.features and not options.ids:
        raw = replace(raw, error=f"{name}: no feature columns left after target, party and drop")

    recipe = build_recipe(encoded.columns, encoded.blocks, options) | record_detection(table, parsed.reusable)
    mixed_by = dataset.mixed_by or _find_first_mixing_option(encoded.columns, options)
    test_set = _select_test_set(encoded, persons)
    used_options = (*dataset.options, *(option for option in SURVIVAL_OPTIONS if getattr(options, option)))

    # These fields of the dataset tell the DP checks what was inferred from the rows.
    fitted_fields = describe_fitted_steps(encoded.columns, encoded.blocks, options, bool(encoded.classes), party)
    return replace(
        dataset,
        raw=raw,
        mappings={block.column: block.categories for block in encoded.blocks if block.categories},
        codes={block.column: block.code for block in encoded.blocks},
        recipe=recipe,
        mixed_by=mixed_by,
        test=test_set,
        party=party,
        options=used_options,
        **fitted_fields,
    )


def _mark_imputed(encoded: _EncodedRows, options: TableOptions) -> dict[int, Array]:
    """Return :attr:`RawData.imputed`."""
    masks = {}
    first_feature = 0
    for column, block in zip(encoded.columns, encoded.blocks, strict=True):
        if imputes_mean(column, options) and column.absent[encoded.train].any():
            masks[first_feature] = column.absent[encoded.train]
        first_feature += len(block.features)

    return masks


def _keep_unrounded(raw: RawData, encoded: _EncodedRows, dataset: Dataset) -> RawData:
    """Return ``raw`` with access to the float64 values of the features and targets that ``dataset`` has rounded."""
    if isinstance(encoded.x, LazyMatrix):
        raw = replace(raw, float64=partial(_defer_float64, encoded.blocks))
    elif encoded.blocks:
        raw = replace(raw, float64=partial(_encode_float64, encoded.blocks, len(dataset)))

    if encoded.y is not None:
        is_test = encoded.provenance.is_test
        test_y = encoded.y[is_test] if is_test.any() else None
        raw = replace(raw, targets=keep_float64_targets(encoded.y[encoded.train], test_y, dataset.y))
    return raw


def _parse_columns(table: RawTable, options: TableOptions) -> _ParsedColumns:
    """Parse the cells of each column that has a role; the others are not read."""
    split_name = get_split_column(options.split_by)
    features = [parse_column(column, table, options) for column in list_feature_columns(table, options)]
    if options.target:
        target = parse_column(options.target, table, options)
    else:
        target = Column(name="", absent=np.zeros(len(table.origins), bool))

    split = _read_split_column(split_name, table, options) if split_name else None
    weight = parse_column(options.weight, table, options) if options.weight else None
    if weight is not None and weight.numbers is None:
        raise DataError(f"column '{options.weight}' for weight holds strings; weights must be non-negative numbers")

    outcome = parse_outcome_column(table, options)
    labels = _stack_labels(table, options.targets) if options.targets else None
    return _ParsedColumns(features=features, target=target, split=split, weight=weight, outcome=outcome, labels=labels)


def _stack_labels(table: RawTable, targets: Sequence[str]) -> Array:
    """Return the columns of a study table's ``targets``, which hold their encoded values already."""
    columns = []
    for name in targets:
        cells = table.columns[name]
        assert isinstance(cells, NumberCells)
        columns.append(cells.values)
    return np.column_stack(columns)


def _encode_rows(
    parsed: _ParsedColumns, provenance: Provenance, options: TableOptions, is_screened: bool, context: ReadContext
) -> _EncodedRows:
    """Select the rows that the ``missing`` option allows, and encode their features, targets and weights."""
    rows = select_rows(parsed.features, parsed.non_features, provenance, options)
    rows, target, is_placeholder = _select_listed_classes(parsed.target, rows, provenance, options, is_screened)

    columns = [column.select(rows) for column in parsed.features]
    provenance = provenance.select(rows)

    blocks = [encode_column(column, provenance, options) for column in columns]
    x = _build_features(blocks, provenance, options, context)

    weights = None if parsed.weight is None else _to_array(parsed.weight.select(rows))
    if parsed.outcome is not None:
        outcome = parsed.outcome.select(rows)
        target, weights = combine_outcome(target, outcome, weights, options, is_private=context.is_private)

    y = None if parsed.labels is None else parsed.labels[rows]
    classes: tuple[str, ...] = ()
    if options.target:
        y, classes = encode_target(target, provenance.origins, options)

    return _EncodedRows(
        is_placeholder=is_placeholder,
        rows=rows,
        provenance=provenance,
        columns=columns,
        blocks=blocks,
        x=x,
        y=y,
        weights=weights,
        classes=classes,
    )


def _build_features(
    blocks: Sequence[EncodedColumn], provenance: Provenance, options: TableOptions, context: ReadContext
) -> Array | LazyMatrix:
    """Return the float32 features, after checking their range."""
    standardized = options.standardize != "none"
    check = partial(
        require_finite, origins=provenance.origins, allow_nan=options.missing == "keep", standardized=standardized
    )

    if context.allows_lazy_matrix and may_be_lazy(blocks) and not standardized and not provenance.is_test.any():
        for block in blocks:
            if not block.categories and not isinstance(block.values, Decimals):  # neither can be out of range
                check(build_matrix([block], np.float32), [block])
        return LazyMatrix(blocks, np.float32)

    x = build_matrix(blocks, np.float32) if blocks else np.zeros((len(provenance.origins), 0), np.float32)
    check(x, blocks)
    return x


def _select_listed_classes(
    target: Column, rows: Rows, provenance: Provenance, options: TableOptions, is_screened: bool
) -> tuple[Rows, Column, bool]:
    """Return the rows whose class a plan's codebook lists, their targets, and whether the only row is a placeholder.

    Under DP, an error would tell whether anyone has one of the listed classes. A dataset cannot be empty, so one row is
    kept if none has, and :func:`_build_dataset` blanks it.

    Raises:
        DataError: no training row has a listed class, and the rows are not screened.
    """
    listed = drop_unlisted_classes(target, rows, provenance.origins, options)
    if len(listed) == len(rows) or not provenance.is_test[listed].all():
        return listed, target.select(listed), False

    if not is_screened:
        raise DataError(f"no row has a class that the codebook lists for '{target.name}'; correct its categories")
    return rows[:1], replace_by_first_class(target.select(rows[:1]), options), True


def _build_training_set(
    table: RawTable, options: TableOptions, name: str, encoded: _EncodedRows, *, party: str, split: Column | None
) -> Dataset:
    """Build a dataset from the rows before the test set, with the columns that partitioning and splitting need."""
    train = encoded.train
    auxiliary_columns = {}
    if party:
        auxiliary_columns[party] = encoded.provenance.party_names[train]
    if split is not None:
        auxiliary_columns[split.name] = _to_array(split.select(encoded.rows))[train]

    features = tuple(feature for block in encoded.blocks for feature in block.features)
    build_dataset = partial(
        arrays,
        y=NO_TARGETS if encoded.y is None else encoded.y[train],
        ids=read_ids(table, options, encoded.rows[train]) if options.ids else None,
        classes=encoded.classes,
        columns=auxiliary_columns,
        weights=None if encoded.weights is None else encoded.weights[train],
        standardize=options.standardize,
        split_by=options.split_by,
        missing="keep" if options.missing == "keep" else "error",
        name=name,
    )
    if not isinstance(encoded.x, LazyMatrix):
        return build_dataset(encoded.x[train], features=features)

    # `arrays` would compute the whole matrix, only to check it again.
    dataset = build_dataset(np.zeros((len(encoded.x), 0), np.float32))
    has_gaps = any(column.numbers is not None and column.absent.any() for column in encoded.columns)
    return replace(dataset, x=encoded.x.as_features(), features=features, options=("missing",) if has_gaps else ())


def _find_first_mixing_option(columns: Sequence[Column], options: TableOptions) -> str:
    """Return the first option that makes a row's features depend on other rows, or an empty string."""
    for column in columns:
        option = find_mixing_option(column, options)
        if option:
            return option
    return ""


def read_ids(table: RawTable, options: TableOptions, rows: Rows) -> Array:
    """Return the ids of ``rows`` as strings, shape (n,), or (n, k) for a composite key.

    A missing id is empty. Its row stays, since only a plan can say whether it needs the id; PSI then leaves it out.
    """
    # NumPy's fixed-width strings would take four bytes per character.
    ids = np.empty((len(rows), len(options.ids)), np.dtypes.StringDType())
    for index, name in enumerate(options.ids):
        strings = table.columns[name]

        # The rows are in ascending order, so a mask selects them without holding all their strings at once.
        is_selected = np.bincount(rows, minlength=len(strings)).astype(bool)
        selected = compress(strings, is_selected)
        for start in range(0, len(rows), _IDS_PER_CHUNK):
            ids[start : start + _IDS_PER_CHUNK, index] = list(islice(selected, _IDS_PER_CHUNK))

        is_missing = match_cells(strings, options.spelling.missing_markers(name))
        ids[is_missing[rows], index] = ""

    return ids[:, 0] if len(options.ids) == 1 else ids


def _select_test_set(encoded: _EncodedRows, persons: Array | None) -> Examples | None:
    """Return the predefined test set, or None if the table has none. ``persons`` has an entry for each row of the table."""
    is_test = encoded.provenance.is_test
    if not is_test.any():
        return None
    if encoded.y is None:
        raise DataError("a table without a target cannot have a predefined test set; remove test=")

    targets = encoded.y[is_test]
    if targets.dtype.kind == "f":
        targets = targets.astype(np.float32)
    weights = None if encoded.weights is None else encoded.weights[is_test]
    test_persons = None if persons is None else persons[encoded.rows[is_test]]
    return Examples(encoded.x[is_test], targets, weights=weights, persons=test_persons)


def check_options(table: RawTable, options: TableOptions, name: str, *, keys_only: bool = False) -> None:
    """Check the options' values and columns; with ``keys_only``, only the columns that a prediction needs too."""
    for option, column in options.named_columns:
        is_required = not keys_only or option in ("ids", "target", "party", "person")
        if is_required and column not in table.columns:
            hint = nearest(column, table.columns)
            listing = "" if hint.startswith("known") else f" (columns: {join_names(table.columns)})"
            if option == "codebook":
                listing += f" ({OPTIONAL_HINT})"
            raise DataError(f"{name} has no column '{column}' for {option}: {hint}{listing}")
        if column == options.person and option in ("target", "weight", "event", "exposure"):
            raise DataError(f"{name}: '{column}' identifies the persons, so it cannot also be the {option}; remove one")

    for option, value, allowed in (
        ("missing", options.missing, ("error", "drop", "mean", "keep")),
        ("categories", options.categories, ("onehot", "ordinal")),
        ("codebook_mismatch", options.codebook_mismatch, ("error", "adjust")),
        ("task", options.task, ("auto", "classification", "regression")),
    ):
        if value not in allowed:
            raise DataError(f"{name}: invalid {option}='{value}'; {nearest(str(value), allowed)}")


def _read_split_column(name: str, table: RawTable, options: TableOptions) -> Column:
    """Parse the ``split_by`` column: times as numbers, and groups and train/test flags as strings."""
    cells = table.columns[name]
    value_format = options.spelling
    is_time = options.split_by.startswith("time")
    markers = value_format.missing_markers(name)
    if is_time and name not in value_format.date_columns and not column_types.are_numbers(cells, markers):
        value_format = replace(value_format, parse_dates=(*value_format.parse_dates, name))

    column = column_types.read(name, cells, table.origins, value_format, categories=not is_time, categorical_option="")
    are_groups = options.split_by.startswith("group") and column.numbers is None
    if are_groups and options.missing in ("mean", "keep") and column.absent.any():
        # Rows without an identifier may be those of one person, so they form one group.
        groups = [group or MISSING_CATEGORY for group in column.strings]
        return replace(column, absent=np.zeros_like(column.absent), strings=groups)
    return column


def _to_array(column: Column) -> Array:
    return to_string_array(column.strings) if column.numbers is None else np.asarray(column.numbers)
