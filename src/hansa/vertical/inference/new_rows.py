"""A party's rows at inference time, encoded by the preprocessor in its part of the model.

Nothing is fitted on these rows, and only those that are predicted get encoded. So a row's prediction does not depend
on the other rows, and the party's log warns only of unknown values that affect a prediction.

The rows are encoded in one of two ways. Normally the party's table is parsed again with the training's options, and the
stored preprocessor encodes it. If the model has no preprocessor, or the dataset already holds encoded features, the
model's features are selected from the dataset as it was loaded.

The model's schema is ``trained_on``. Its ``preprocessor``, called ``fitted`` here, lists all encoded ``features``, and in
``columns`` the table column of each. Its ``inputs`` are the features that the model reads, which are fewer after a
feature selection. A weight-of-evidence encoding follows, if the selection chose one.
"""

from __future__ import annotations

import copy
import json
import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import fields, replace
from functools import lru_cache
from typing import Any, Final, cast, final

import numpy as np
from msgspec import structs

from hansa.core.examples import Examples
from hansa.core.party import Party
from hansa.core.study import Study, add_variables, find_exclusions, restrict_study
from hansa.core.table import IN_COHORT
from hansa.core.tensor import Array, Tensor
from hansa.data.dataset import Dataset
from hansa.data.read_context import WITHOUT_DP
from hansa.data.readers.cells.typed import NumberCells
from hansa.data.readers.column_source import Column
from hansa.data.readers.derived.variables import derive_new_rows, get_recorded_study
from hansa.data.readers.encoding.columns import parse_column
from hansa.data.readers.encoding.recipe import ParsedRows, parse_new_rows
from hansa.data.readers.encoding.source_table import SourceTable
from hansa.data.readers.formats.columns import build_table
from hansa.data.readers.inference_rows import parse_options
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.row_origins import RowOrigins
from hansa.data.readers.table_evidence import attach_evidence, recall_formats
from hansa.data.readers.table_options import TableOptions
from hansa.data.readers.typed_table import build_typed_table
from hansa.data.readers.value_format import ValueFormat
from hansa.errors import DataError
from hansa.vertical.engine.aligned_rows import Aligned, Alignment, fingerprint_ids
from hansa.vertical.engine.feature_bins import encode_woe, locate_all
from hansa.vertical.engine.preprocessing import PartyPreprocessor
from hansa.vertical.engine.training_schema import TrainedOn, check_no_selection
from hansa.vertical.psi.common_rows import common_rows
from hansa.vertical.psi.protocol import PSI
from hansa.vertical.psi.repeated_rows import find_all_rows

_REQUEST: Final = "the request"


@final
class NewRows:
    """The rows of a party's table that a model can predict: those of the plan's cohort, unless ``missing=drop`` removes them.

    Args:
        me: the party.
        trained_on: the schema in its part of the model.
        accepts_nan: whether the model handles missing values itself.

    Attributes:
        ids: the rows' ids.
        positions: their zero-based indices in the table.
        total: the number of rows in the cohort.

    Raises:
        ConfigError: the plan names a feature selection.
        DataError: the hosts differ from the training's, or the table lacks a column that the model needs, or holds no
            value of one that the model knows.
    """

    def __init__(self, me: Party, trained_on: TrainedOn, *, accepts_nan: bool) -> None:
        check_no_selection(me)
        trained_on.check_hosts(me)
        self._me = me
        self._trained_on = trained_on
        self._has_warned = False
        self._is_unscaled = get_source(me.data.dataset) is not None  # a matrix has had its own scale= applied
        self._accepts_nan = accepts_nan or trained_on.is_woe_encoded

        # Start with the rows that loading kept. If the table is parsed again, only the model's columns can drop a row.
        dataset = me.data.dataset
        source = get_source(dataset)
        self.ids = me.data.train.ids
        all_ids = self.ids if source is None or source.ids is None else source.ids  # those of dropped rows too
        cohort = np.arange(len(all_ids)) if source is None or source.cohort is None else source.cohort
        self.total = len(cohort)

        has_loaded_all_rows = all_ids is self.ids
        self.positions: Array = cohort if has_loaded_all_rows else dataset.raw.kept

        # ``_parsed`` is None if the dataset's features are used as they were loaded.
        self._parsed = _parse(dataset, trained_on)
        if self._parsed is None:
            if dataset is not None and dataset.raw.error:
                raise DataError(dataset.raw.error)
            no_rows = me.data.train.x[:0]
            trained_on.chosen(me, no_rows)  # raises for a missing feature before any id is sent
        elif not _reuses_alignment(me):
            self.positions = np.intersect1d(self._parsed.find_usable_rows(), cohort, assume_unique=True)
            self.ids = all_ids if len(self.positions) == len(all_ids) else all_ids[self.positions]

        if not len(self.ids):
            raise DataError(
                f"missing=drop removes every row of '{me.name}'; fill the gaps, or load it with missing=mean"
            )
        self._require_known_columns()

    def read_request(self, records: Sequence[Mapping[str, Any]], ids: Array) -> NewRows:
        """Return the rows of a request, which are read and selected as if they were the party's table.

        Raises:
            DataError: a column is absent, or a value cannot be parsed.
        """
        if self._trained_on.preprocessor is None:
            raise DataError("this model stores no preprocessing for a request's values; train it again on a table")

        names = list(records[0])
        if not names or any(record.keys() != records[0].keys() for record in records):
            raise DataError("all rows of a request need the same columns; give a missing value as None")

        dataset = self._me.data.dataset
        own_source = get_source(dataset)
        options = TableOptions("") if own_source is None else own_source.options
        columns = [[record[name] for record in records] for name in names]
        table = build_table(
            names, columns, RowOrigins.of("row", range(len(records))), _REQUEST, "request", options, WITHOUT_DP
        )
        parsed = _parse_source(SourceTable(table, options), self._trained_on, _REQUEST)

        positions = parsed.find_usable_rows()
        study = restrict_study(dataset.raw.study, dataset.raw.find_table()) if own_source else Study()
        if study.cohort:
            parsed.encode(positions, standardized=True)  # a criterion would take a mistyped number for a missing one
            positions = positions[
                _is_in_cohort(table, study, replace(options, spelling=parsed.options.spelling))[positions]
            ]

        request = copy.copy(self)
        request.ids = ids[positions]
        request.positions = positions
        request.total = len(records)
        request._parsed = parsed
        request._is_unscaled = True
        request._has_warned = True  # the answer has the warning instead
        request._require_known_columns()
        return request

    def _require_known_columns(self) -> None:
        """Raise a ``DataError`` if there are several rows, and the model knows no value of one of their columns."""
        if self._parsed is not None:
            self._parsed.require_known_columns(self.positions, self._list_complete_columns(self._parsed))

    def _list_complete_columns(self, parsed: ParsedRows) -> Sequence[str]:
        """Return the columns that had no empty cell in training, as far as the model tells."""
        fitted = self._trained_on.preprocessor
        return fitted.columns if fitted is not None and parsed.options.missing == "error" else ()

    def describe_unknown(self, rows: Array) -> str:
        """Describe the values of some of these rows that the training did not see; empty if there are none."""
        if self._parsed is None:
            return ""

        complete_columns = self._list_complete_columns(self._parsed)
        return self._parsed.describe_unknown(np.unique(self.positions[rows]), complete_columns)

    def require_numbers(self) -> None:
        """Raise a ``DataError`` if any row has text in a column that was numeric in training."""
        if self._parsed is not None:
            self._parsed.require_numbers()

    def read_columns(self) -> dict[str, Column]:
        """Return these rows' values of the columns that the model reads, directly or through a variable."""
        fitted = self._trained_on.preprocessor
        if self._parsed is None or fitted is None:
            x = self._trained_on.select_inputs(self._me, self._me.data.train.x)
            if x.ndim != 2 or x.dtype.kind != "f":
                return {}
            named = zip(self._trained_on.inputs, x.T, strict=False)  # a matrix need not name its features
            return {name: Column(name, np.isnan(values), values) for name, values in named}

        columns = list(self._parsed.columns)
        source = get_source(self._me.data.dataset)
        if source is not None:  # a variable may hide the fault of its column, as with COALESCE
            recipe, _ = _read_recipe(fitted.recipe)
            variables = get_recorded_study(recipe).trace_variables([column.name for column in columns])
            used = {name for variable in variables for name in variable.expression.columns}
            table, options = attach_evidence(source.table, source.options)
            for name in sorted(used.intersection(table.columns)):
                with suppress(DataError):  # a variable may read cells that are no valid column by themselves
                    columns.append(parse_column(name, table, options))

        return {column.name: column.select(self.positions) for column in columns}

    async def align(self, settings: PSI, known: Alignment | None = None) -> Aligned:
        """Intersect these rows with the other parties'. The result has no features; see :meth:`encode`.

        The guest's rows may repeat an ID, and the result then has the first of each; see :meth:`find_repeats`.
        """
        if self._me.name in self._me.roster["guest"]:
            settings = replace(settings, duplicates="first")
        elif settings.duplicates == "guest":
            settings = replace(settings, duplicates="refuse")

        rows = Examples(np.zeros((len(self.ids), 1), np.int8), ids=self.ids)
        return await common_rows(
            cast("Party", _PartyWithRows(self._me, rows)), settings, known, labelled=False, splits=False
        )

    def find_repeats(self, aligned: Aligned, settings: PSI) -> tuple[Aligned, Array]:
        """Return all of the guest's rows with an aligned ID, in the shared order, and the aligned row to which each refers."""
        places = np.arange(len(aligned))
        if settings.duplicates == "first" or "alignment" in self._me.inputs:  # that run has decided on duplicates
            return aligned, places

        rows, places = find_all_rows(self.ids, settings.key, aligned.rows)
        return Aligned(structs.replace(aligned.alignment, common=len(rows), rows=Tensor(rows)), aligned.own), places

    def encode(self, rows: Array) -> Array:
        """Return the model's input for some of these rows, in any order.

        Raises:
            DataError: one of them has a value that the model cannot handle.
        """
        if self._trained_on.bins:
            return encode_woe(self._trained_on.bins, self.locate(rows))

        x = self._trained_on.encode(self._read_inputs(rows))
        if not self._accepts_nan and x.dtype.kind == "f" and np.isnan(x).any():
            raise DataError(
                f"'{self._me.name}' has missing values, which only trees support; "
                "load the table with missing='mean' or 'drop'"
            )

        return x

    def locate(self, rows: Array) -> Array:
        """Return the bins of some of these rows in the model's weight-of-evidence encoding, shape (rows, features).

        Every value has a bin: a category that the training did not see is ``(other)``, and any gap is ``missing``.
        """
        features = self._trained_on.bins
        fitted = self._trained_on.preprocessor
        if self._parsed is None or fitted is None:
            return locate_all(features, self._read_inputs(rows))

        bins = locate_all(features, self._preprocess(self._parsed, fitted, rows))

        positions = self.positions[rows]
        sorted_positions, row_order = np.unique(positions, return_inverse=True)
        unseen_by_column = self._parsed.find_unknown(sorted_positions)
        is_absent = {column.name: column.absent[positions] for column in self._parsed.columns}
        for feature, feature_bins in zip(features, bins.T, strict=True):
            if feature.name not in unseen_by_column:
                continue

            is_unseen = unseen_by_column[feature.name][row_order]
            is_new_category = is_unseen & ~is_absent[feature.name]
            feature_bins[is_unseen] = feature.bin_map.missing_bin
            feature_bins[is_new_category] = feature.bin_map.interval_bins[0]

        return bins

    def _read_inputs(self, rows: Array) -> Array:
        """Return the features of some of these rows before any weight-of-evidence encoding."""
        fitted = self._trained_on.preprocessor
        if self._parsed is None or fitted is None:
            return self._trained_on.select_inputs(self._me, self._me.data.train.x[rows])
        return self._preprocess(self._parsed, fitted, rows)

    def _preprocess(self, parsed: ParsedRows, fitted: PartyPreprocessor, rows: Array) -> Array:
        """Encode and standardize rows of the parsed table as in training, and return the features that the model reads."""
        # The encoder takes sorted rows; ``row_order`` restores the requested order.
        sorted_positions, row_order = np.unique(self.positions[rows], return_inverse=True)
        encoded = parsed.encode(sorted_positions, standardized=fitted.moments is not None)
        if self._is_unscaled:
            recipe, _ = _read_recipe(fitted.recipe)
            encoded /= recipe.get("scale", 1.0)

        # A service encodes rows for every query, and must not flood its log.
        if not self._has_warned and (unknown := self.describe_unknown(rows)):
            self._has_warned = True
            logging.getLogger(__name__).warning("%s: %s; they are predicted all the same", self._me.name, unknown)

        # ``encoded`` has all features of the parsed columns, of which a feature selection may have kept only some.
        parsed_columns = {column.name for column in parsed.columns}
        encoded_features = [index for index, column in enumerate(fitted.columns) if column in parsed_columns]
        model_features = _find_features(fitted, self._trained_on)
        feature_order = np.searchsorted(encoded_features, model_features)
        return fitted.finish(encoded[np.ix_(row_order, feature_order)], model_features)


def get_source(dataset: Dataset | None) -> SourceTable | None:
    """Return the table from which a dataset was read, unless a caller has replaced its features or targets."""
    return dataset.raw.source if dataset is not None and dataset.has_table else None


def _reuses_alignment(me: Party) -> bool:
    """Return whether an earlier run has aligned the dataset's own rows, which must then stay the same."""
    earlier = me.inputs.get("alignment")
    if isinstance(earlier, Alignment):
        return earlier.ids == fingerprint_ids(me.data.train.ids)
    # A host's list for unbalanced PSI refers to its rows as they were loaded.
    return "ids" in me.inputs and me.name in me.roster["host"]


def _find_features(fitted: PartyPreprocessor, trained_on: TrainedOn) -> list[int]:
    """Return the indices of the features that the model reads."""
    if trained_on.inputs == fitted.features:
        return list(range(len(fitted.features)))
    indices = {name: index for index, name in enumerate(fitted.features)}
    return [indices[name] for name in trained_on.inputs]


def _parse(dataset: Dataset | None, trained_on: TrainedOn) -> ParsedRows | None:
    """Parse the columns that the model reads; None if the dataset's own features must be used."""
    fitted = trained_on.preprocessor
    source = get_source(dataset)
    if dataset is None or fitted is None:
        return None

    _, options = _read_recipe(fitted.recipe)
    columns = _list_columns(fitted, trained_on)
    if source is None:
        if not _needs_encoding(dataset, fitted, options, columns):
            return None
        source = _to_table(dataset)
    elif fitted.from_arrays:
        # A model that was trained on a matrix may name encoded features, such as "city=oslo", instead of columns.
        has_columns = set(columns) <= set(source.table.columns)
        has_encoded_features = set(trained_on.inputs) <= set(dataset.features)
        if has_encoded_features and not has_columns:
            return None

    return _parse_source(source, trained_on, dataset.name)


@lru_cache(maxsize=8)
def _read_recipe(text: str) -> tuple[Mapping[str, Any], TableOptions]:
    """Return a stored recipe and its options. A service needs them for every request."""
    recipe = json.loads(text)
    return recipe, parse_options(recipe)


def _list_columns(fitted: PartyPreprocessor, trained_on: TrainedOn) -> list[str]:
    """Return the columns and variables that the model reads."""
    features = sorted(_find_features(fitted, trained_on))
    return list(dict.fromkeys(fitted.columns[index] for index in features))


def _parse_source(source: SourceTable, trained_on: TrainedOn, name: str) -> ParsedRows:
    """Compute the variables of a model that has a preprocessor, and parse the columns that it reads."""
    fitted = trained_on.preprocessor
    assert fitted is not None
    recipe, trained_options = _read_recipe(fitted.recipe)
    columns = _list_columns(fitted, trained_on)

    options = recall_formats(_merge_options(trained_options, source), recipe)
    if trained_on.bins and options.missing == "error":  # every feature has a bin for missing values
        options = replace(options, missing="keep")

    table = source.table
    variables = get_recorded_study(recipe).trace_variables(columns)
    if variables:  # a feature selection may have kept only some of the training's
        definitions = [[variable.name, variable.expression.text] for variable in variables]
        needed = {"columns": columns, "variables": {**recipe["variables"], "definitions": definitions}}
        table, options = derive_new_rows(table, needed, options, name)
    return parse_new_rows(table, options, columns, name)


def _is_in_cohort(table: RawTable, study: Study, options: TableOptions) -> Array:
    """Return whether each row of a request meets the criteria of a study."""
    names = [name for criterion in study.cohort for name in criterion.expression.columns]
    table, options = attach_evidence(table, replace(options, target="", person="", tables=()))
    extended = add_variables(study.trace_variables(names), build_typed_table(table, options, {}))
    is_member: Array = find_exclusions(study.cohort, extended) == IN_COHORT
    return is_member


def _needs_encoding(dataset: Dataset, fitted: PartyPreprocessor, options: TableOptions, columns: list[str]) -> bool:
    """Return whether a dataset without a source table holds the model's raw columns, which must be preprocessed."""
    needs_no_preprocessing = fitted.from_arrays and fitted.moments is None and dataset.standardize == "none"

    # A matrix may hold encoded features, such as "city=oslo", instead of the columns.
    has_columns = set(columns) <= set(dataset.features)

    # A matrix that a codebook has already encoded must not be encoded again.
    has_codes = any(code.categories or code.mean or code.std != 1 for code in options.codebook.values())
    is_encoded = has_codes and any(dataset.codes.get(column) for column in options.codebook)

    return has_columns and not needs_no_preprocessing and not is_encoded


def _to_table(dataset: Dataset) -> SourceTable:
    """Return a matrix as a table, before standardization."""
    x = dataset.x
    if dataset.raw.float64 is not None and dataset.has_table:
        x, _ = dataset.raw.float64()  # the unrounded features

    columns = {name: NumberCells(x[:, index].astype(np.float64)) for index, name in enumerate(dataset.features)}
    table = RawTable(columns, RowOrigins.of("row", range(len(x))), [dataset.name])
    missing = "keep" if np.isnan(x).any() else "error"
    return SourceTable(table, TableOptions("", missing=missing))


def _merge_options(trained: TableOptions, source: SourceTable) -> TableOptions:
    """Return the training's options, with those that describe how the new table is spelled or which rows it omits."""
    spelling = trained.spelling
    if not any(layout.delimiter for layout in source.table.layouts):  # typed columns have no number format
        spelling = replace(spelling, decimal=".", thousands="")
    spelling = replace(spelling, **_list_explicit_settings(source.options.spelling))

    # A new table may drop its incomplete rows, but cannot change how a model that accepts them treats them.
    missing = source.options.missing
    if missing == "error" or (trained.missing in ("mean", "keep") and missing != "drop"):
        missing = trained.missing

    return replace(trained, missing=missing, spelling=spelling, codebook_mismatch=source.options.codebook_mismatch)


def _list_explicit_settings(spelling: ValueFormat) -> dict[str, Any]:
    """Return the settings that differ from their defaults, except ``parse_dates``. The two separators go together."""
    default = ValueFormat()
    settings = {}
    for field in fields(default):
        if field.compare and field.name != "parse_dates":
            value = getattr(spelling, field.name)
            if value != getattr(default, field.name):
                settings[field.name] = value

    if "decimal" in settings or "thousands" in settings:
        settings["decimal"] = spelling.decimal
        settings["thousands"] = spelling.thousands
    return settings


@final
class _PartyWithRows:
    """A party whose training examples are replaced, so that PSI runs on other ids."""

    def __init__(self, me: Party, rows: Examples) -> None:
        self._me = me
        self.data = structs.replace(me.data, train=rows)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._me, name)
