"""Builds a dataset from the raw tables of a source: it maps, screens, joins, digests and encodes them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from hansa.core.study import Study
from hansa.core.table.spelling import fold
from hansa.data.dataset import Dataset
from hansa.data.read_context import ReadContext
from hansa.data.read_report import Loaded, ReadReport
from hansa.data.readers.derived.embeddings import digest_files
from hansa.data.readers.derived.mapping import apply_mapping, get_mapped_options
from hansa.data.readers.derived.party_options import add_planned_columns, check_other_ids
from hansa.data.readers.derived.study_table import build_with_study
from hansa.data.readers.derived.variables import get_source_options
from hansa.data.readers.detection.names import align_columns
from hansa.data.readers.raw_source import RawSource
from hansa.data.readers.raw_table import RawTable, concatenate_tables, describe_different_columns
from hansa.data.readers.row_screening import hash_source_persons, screen_cells, screen_table
from hansa.data.readers.table import build_prepared, prepare
from hansa.data.readers.table_digest import order_and_digest
from hansa.data.readers.table_evidence import list_named_columns
from hansa.data.readers.table_options import TableOptions
from hansa.errors import DataError


class _Encoding(NamedTuple):
    """One way to turn raw tables into a dataset."""

    options: TableOptions
    context: ReadContext


def build_dataset(raw: RawSource, context: ReadContext) -> Loaded[Dataset]:
    """Convert a source's raw tables to a dataset, in the first of the context's encodings that suits them.

    Each step rebinds ``raw``. That frees the tables as they were read, unless the caller holds on to them.

    Raises:
        DataError: a column or option is unknown, or a value is missing or cannot be converted.
    """
    if raw.options.columns:
        raw = _transform_tables(raw, partial(apply_mapping, options=raw.options, context=context))
        raw = replace(raw, options=get_mapped_options(raw.options))

    if raw.options.study.optional_columns:
        from hansa.data.readers.derived.optional_columns import add_absent_columns  # few plans need it

        raw = _transform_tables(raw, partial(add_absent_columns, options=raw.options))

    if raw.options.study.embeddings and not context.for_query:
        from hansa.data.readers.derived.image_persons import add_image_persons  # few plans need it

        raw = add_image_persons(raw, is_private=context.is_private)

    *preferred, last_resort = _list_encodings(raw.options, context)
    for encoding in preferred:
        loaded = _try_encoding(raw, encoding)
        if loaded is not None:
            return loaded

    raw, report = _screen(raw, last_resort)
    return _join_and_encode(raw, last_resort, report)


def _transform_tables(raw: RawSource, transform: Callable[[RawTable], RawTable]) -> RawSource:
    return replace(raw, tables=list(map(transform, raw.tables)), test_tables=list(map(transform, raw.test_tables)))


def _list_encodings(options: TableOptions, context: ReadContext) -> list[_Encoding]:
    """Return the encodings that a context allows, in the order of preference. Most contexts allow only one."""
    fallback = options.planned.missing_fallback
    if fallback:
        # Only a study table leaves out the rows without a target, and it costs more, so it comes last.
        with_gaps = replace(options, missing=fallback)
        study = replace(options.study, is_vertical=True).with_options({"missing": fallback})
        return [_Encoding(each, context) for each in (options, with_gaps, replace(with_gaps, study=study))]

    if context.for_query and context.prefers_features:
        return [_Encoding(options, replace(context, for_query=False)), _Encoding(options, context)]
    return [_Encoding(options, context)]


def _try_encoding(raw: RawSource, encoding: _Encoding) -> Loaded[Dataset] | None:
    """Return the dataset in an encoding, or None if the next one should be tried."""
    try:
        screened, report = _screen(raw, encoding)
        loaded = _join_and_encode(screened, encoding, report)
    except DataError:
        return None

    # A table with ids records its error, and does not raise it.
    has_recorded_error = loaded.data.raw.source is not None and bool(loaded.data.raw.error)
    return None if has_recorded_error and encoding.options.planned.missing_fallback else loaded


def _screen(raw: RawSource, encoding: _Encoding) -> tuple[RawSource, ReadReport]:
    """Under DP, remove the invalid rows or cells of the training tables, and report on the tables as they were."""
    options, context = encoding
    if not context.is_private:
        return raw, ReadReport()

    source_options = get_source_options(options)
    persons = hash_source_persons(raw.tables, source_options)
    if raw.are_frames:
        return raw, ReadReport(persons=persons)

    digests: tuple[str, ...] = ()
    if context.digests_unscreened and context.column_order is not None:
        digests = tuple(order_and_digest(table, source_options, 0, ())[2] for table in (*raw.tables, *raw.test_tables))

    # No codebook marks the plan's categorical columns yet, and their numbers are as valid as their words.
    if context.surveys:
        encoded = set(map(fold, dict(options.study.options).get("encode", ())))
        columns = [name for table in raw.tables for name in table.columns if fold(name) in encoded]
        source_options = replace(source_options, encode=(*source_options.encode, *columns))

    # A backbone reads any text, also one that looks like a number, and the screening passes over dropped columns.
    embedded = set(map(fold, options.study.only_embedded))
    if embedded and not context.for_query:
        columns = [name for table in raw.tables for name in table.columns if fold(name) in embedded]
        source_options = replace(source_options, drop=(*source_options.drop, *columns))

    # The rows of a study are screened later, once its variables are known.
    screen = screen_table if options.study == Study() else screen_cells
    screened = [screen(table, source_options, context) for table in raw.tables]

    skipped_rows = sum(len(table.origins) for table in raw.tables) - sum(len(table.origins) for table in screened)
    return replace(raw, tables=screened), ReadReport(skipped_rows=skipped_rows, persons=persons, digests=digests)


def _join_and_encode(raw: RawSource, encoding: _Encoding, report: ReadReport) -> Loaded[Dataset]:
    """Join screened tables with the test rows last, encode them, and complete the screening's report."""
    options, context = encoding
    source_options = get_source_options(options)
    aligned = align_columns([*raw.tables, *raw.test_tables], list_named_columns(source_options))
    test_rows = sum(len(table.origins) for table in raw.test_tables)

    # Parties may differ in columns that no query names, so that is an error only once a plan needs their features.
    # Files that are read with a target are meant for training, unless the context says otherwise.
    deferred_error = ""
    may_be_for_query = raw.are_frames or not options.target
    if may_be_for_query and not options.ids and not context.for_query:
        deferred_error = describe_different_columns(aligned[: len(raw.tables)])
        context = replace(context, for_query=bool(deferred_error))

    # The digest is taken before the study applies, so that a site's data has the same version in every study.
    table, source_options = prepare(concatenate_tables(aligned, context), source_options)
    if context.column_order is not None:
        table, columns, digest = order_and_digest(table, source_options, test_rows, context.column_order)
        report = replace(report, columns=columns, digests=report.digests or (digest,))

    check_other_ids(options, tuple(table.columns), raw.name)
    if options.planned.drop or options.planned.encode or options.planned.features:
        columns = tuple(table.columns)
        options = add_planned_columns(options, columns)
        table, source_options = prepare(table, add_planned_columns(source_options, columns))

    if options.study == Study() or context.for_query:
        dataset = build_prepared(table, source_options, raw.name, test_rows, context)
    else:
        folders = raw.locate_rows()
        dataset = build_with_study(table, options, source_options, raw.name, test_rows, context, folders)
        if context.column_order is not None:  # only now is it certain that the owner offers the embedded columns
            report = replace(report, digests=(*report.digests, *digest_files(table, options.study, folders)))

    if deferred_error:
        dataset = replace(dataset, raw=replace(dataset.raw, error=deferred_error))
    if raw.recipe:
        dataset = replace(dataset, recipe={**dataset.recipe, **raw.recipe})

    # The cohort, missing=drop and the classes of a plan's codebook may have left out further rows.
    skipped_rows = report.skipped_rows
    if dataset.raw.kept is not None:
        skipped_rows += len(table.origins) - test_rows - len(dataset.raw.kept)
    return Loaded(dataset, replace(report, skipped_rows=skipped_rows, skipped_features=encoding.context.for_query))
