"""The check of a binding's column mapping against its files and a codebook, for ``hansa doctor``.

The findings quote values from the table, so they are only for the owner's screen.
"""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any, Literal, TypeAlias

import numpy as np

from hansa.config.connection_strings import redact
from hansa.core.study.definitions import fold_name
from hansa.core.study.unlisted import describe_counts
from hansa.core.table import Column, Table
from hansa.data import codebook as codebooks
from hansa.data.codebook import CodebookEntry
from hansa.data.read_context import FOR_QUERY
from hansa.data.readers import categorical_columns
from hansa.data.readers.building import build_dataset
from hansa.data.readers.derived.mapping import (
    UNMAPPED_REMEDY,
    MappedFile,
    get_mapped_options,
    map_file,
)
from hansa.data.readers.limits import report_memory_error
from hansa.data.readers.raw_source import RawSource
from hansa.data.readers.value_format import ValueFormat
from hansa.data.site.binding import Binding
from hansa.data.sources import read_table_source
from hansa.errors import DataError, join_names, nearest

Finding: TypeAlias = tuple[Literal["ok", "warning", "problem"], str]
"""A verdict and its text."""


def check_mapping(binding: Binding, codebook: Mapping[str, Any]) -> list[Finding]:
    """Return what the mapping leaves unmapped, and where the mapped table departs from a codebook.

    Args:
        binding: a binding to a table, with or without a mapping.
        codebook: the consortium's codebook; empty for the binding's own, if it has one.

    Raises:
        DataError: the table or the codebook cannot be read.
    """
    entries = codebooks.read(codebook or binding.source_options.get("codebook", ""))

    # The table is read without a codebook, which would stop at the first column or value that does not fit.
    options = {key: value for key, value in binding.options.items() if key != "codebook"}
    source = binding.parsed_source
    other_settings = [setting for setting in source.query.split("&") if not setting.startswith("codebook=")]
    source = replace(source, query="&".join(other_settings))

    with warnings.catch_warnings(action="ignore"), report_memory_error(redact(str(source.without_query()))):
        files, mapped = _map_files(read_table_source(source, options, FOR_QUERY))
        table = build_dataset(mapped, FOR_QUERY).data.raw.get_table()

    findings = [finding for file in files for finding in _check_file(file)]
    if entries:
        findings += _check_against_codebook(table, entries)
    return findings


def _map_files(raw: RawSource) -> tuple[list[MappedFile], RawSource]:
    """Return each file's findings, and the mapped source. Unlike in a run, a value that is not listed raises no error."""
    if not raw.options.columns:
        return [], raw

    files = [map_file(table, raw.options, FOR_QUERY) for table in raw.tables]
    test_files = [map_file(table, raw.options, FOR_QUERY) for table in raw.test_tables]
    mapped = replace(
        raw,
        tables=[file.table for file in files],
        test_tables=[file.table for file in test_files],
        options=get_mapped_options(raw.options),
    )
    return files + test_files, mapped


def _check_file(file: MappedFile) -> Iterator[Finding]:
    name = file.table.files[0]
    hidden = f"; not visible: {join_names(file.unused)}" if file.unused else ""
    yield "ok", f"{name}: the mapping gives {join_names(file.table.columns)}{hidden}"

    for column, counts in file.unmapped.items():
        yield "problem", f"{name}: the mapping of '{column}' does not list {describe_counts(counts)}; {UNMAPPED_REMEDY}"
    for problem in file.problems:
        yield "warning", problem


def _check_against_codebook(table: Table, codebook: Mapping[str, CodebookEntry]) -> list[Finding]:
    findings: list[Finding] = []
    for name, entry in codebook.items():
        problem = _check_column(table, name, entry)
        if problem:
            findings.append(("problem", problem))

    if not findings:
        findings.append(("ok", f"the table has all {len(codebook)} columns of the codebook, and their values fit it"))

    listed = set(map(fold_name, codebook))
    unlisted = [name for name in table.names if fold_name(name) not in listed and name not in table.auxiliary]
    if unlisted:
        findings.append(("warning", f"plans can read {join_names(unlisted)}, which the codebook does not list"))
    return findings


def _check_column(table: Table, name: str, entry: CodebookEntry) -> str:
    """Return how a column departs from its entry in the codebook, or an empty string."""
    if table.resolve(name) not in table:
        return f"the codebook's column '{name}' is not mapped; add it to the columns ({nearest(name, table.names)})"

    try:
        column = table[table.resolve(name)]
    except DataError as error:
        return str(error)

    if not entry.categories:
        if column.kind != "string" or not column.valid.any():
            return ""
        return f"'{name}' holds numbers in the codebook, but here {describe_counts(_count_values(column))}; convert it"

    match = categorical_columns.build_matcher(entry.categories, ValueFormat())
    unlisted = Counter({value: rows for value, rows in _count_values(column).items() if match(value) is None})
    if not unlisted:
        return ""
    return (
        f"'{name}' holds {describe_counts(unlisted)}, but the codebook lists only {join_names(entry.categories)};"
        " recode them"
    )


def _count_values(column: Column) -> Counter[str]:
    present = column.take(np.flatnonzero(column.valid))
    return Counter(map(str, present.to_list()))
