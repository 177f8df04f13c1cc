"""The sources that read tables. Each declares only the options of its format."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import numpy as np

from hansa.config import schema
from hansa.config.source_strings import is_connection_string, redact
from hansa.data.dataset import Dataset
from hansa.data.option_values import Names, parse_count, parse_list
from hansa.data.raw import skip_features, skips_features
from hansa.data.readers.arrow import is_frame, read_frame
from hansa.data.readers.csv import CsvDialect
from hansa.data.readers.derived.mapping import apply_mapping, get_file_options, get_mapped_options
from hansa.data.readers.derived.study_table import build_with_study
from hansa.data.readers.derived.variables import get_source_options
from hansa.data.readers.detection.names import align_columns
from hansa.data.readers.formats.files import adapt_options, expand_glob, name_parties, read_files, require_table
from hansa.data.readers.raw_table import RawTable, concatenate_tables, describe_different_columns
from hansa.data.readers.row_screening import count_source_persons, screen_cells, screen_table
from hansa.data.readers.shared_options import parse_table_options, takes_table_options
from hansa.data.readers.table import build
from hansa.data.readers.table_evidence import list_named_columns
from hansa.data.readers.table_options import TableOptions
from hansa.errors import DataError

_RawTables = list[tuple[list[RawTable], TableOptions]]
_COLLECTED: Final[ContextVar[_RawTables | None]] = ContextVar("raw tables", default=None)


@contextmanager
def collect_raw_tables() -> Iterator[_RawTables]:
    """Collect the unmapped tables that a source reads in this context, with its options. It then builds no examples."""
    collected: _RawTables = []
    token = _COLLECTED.set(collected)
    try:
        yield collected
    finally:
        _COLLECTED.reset(token)


@takes_table_options
def csv(
    rest: str,
    *,
    header: Names = "",
    delimiter: str = "",
    encoding: str = "",
    skiprows: str | int = 0,
    test: str = "",
    **options: Any,
) -> Dataset:
    """Read a CSV file, or several with the same columns.

    Each column must be numeric or categorical. A column that mixes both is rejected, and the error shows the odd cell.
    A file in another table format is recognized by its content. The other options are those of
    :func:`parse_table_options`.

    Args:
        rest: a file or a glob pattern (``hospitals/*.csv``). With a pattern, each file is one party unless the plan has
            a partitioner, and ``**`` matches folders at any depth. Files may be compressed with gzip, bzip2 or xz, or
            be a zip archive of one file.
        header: the column names, if the file has no header row.
        delimiter: the field separator, or ``tab`` or ``space``; empty detects it from the first lines.
        encoding: the text encoding, such as ``cp1252``; empty detects UTF-8 and UTF-16, and guesses a code page with a warning.
        skiprows: the number of lines to skip before the table; 0 detects the header.
        test: a file with the same columns to use as the central test set.
    """
    dialect = CsvDialect(
        header=parse_list(header), delimiter=delimiter, encoding=encoding, skiprows=parse_count("skiprows", skiprows)
    )
    table_options = parse_table_options(**options)
    dataset = _load_files("csv", rest, test, table_options, {"layout": dialect})
    if table_options.columns:  # a model reads the mapped table, which does not have the layout of this site's file
        return dataset
    return replace(dataset, recipe={**dataset.recipe, "layout": schema.write(dialect)})


@takes_table_options
def parquet(rest: Any, *, test: Any = "", **options: Any) -> Dataset:
    """Read a Parquet file or folder, or several with the same columns. The options are as for :func:`csv`.

    A folder is one table, whose partition keys (``ward=east``) are columns. A struct gives columns such as
    ``lab.sodium``, and lists of one length give ``vector.0``, ``vector.1`` and so on. Other lists, maps and binary values
    that are not text are rejected unless they are listed in ``drop``.

    Args:
        rest: a file, a folder or a glob pattern; in Python also a data frame, or a mapping from party names to frames. A
            pandas index becomes a column only if an option names it.
        test: as for :func:`csv`, or a data frame if ``rest`` is one.
    """
    table_options = parse_table_options(**options)
    if isinstance(rest, str):
        return _load_files("parquet", rest, test, table_options, {})

    frames = rest if isinstance(rest, Mapping) else {type(rest).__name__: rest}
    _require_frames(frames)

    file_options = get_file_options(table_options)
    requested = set(list_named_columns(file_options))
    if is_frame(test):
        test_tables = [read_frame(test, file_options.unread, "test", requested)]
    else:
        test_tables = read_files(_find_test_file(test), file_options, "parquet", {})

    tables = [read_frame(frame, file_options.unread, str(name), requested) for name, frame in frames.items()]
    return _build(tables, test_tables, table_options, "the data frame", are_frames=True)


@takes_table_options
def feather(rest: str, *, test: str = "", **options: Any) -> Dataset:
    """Read Feather or Arrow IPC files.

    The other options are as for :func:`csv`.
    """
    return _load_files("feather", rest, test, parse_table_options(**options), {})


@takes_table_options
def jsonl(rest: str, *, encoding: str = "", test: str = "", **options: Any) -> Dataset:
    """Read JSON Lines files, or JSON arrays of objects. Nested objects become columns such as ``lab.sodium``.

    Arrays of one length become ``vector.0``, ``vector.1`` and so on. The other options are as for :func:`csv`.
    """
    reader_options = {"encoding": encoding}
    return _load_files("jsonl", rest, test, parse_table_options(**options), reader_options)


@takes_table_options
def excel(
    rest: str, *, sheet: str | int = "", header: Names = "", skiprows: str | int = 0, test: str = "", **options: Any
) -> Dataset:
    """Read Excel (xlsx, xlsb, xls) or OpenDocument (ods) workbooks. Titles above the header are skipped.

    The other options are as for :func:`csv`.

    Args:
        sheet: the sheet's name or zero-based index; empty takes the only sheet with the columns that the options name.
    """
    reader_options = {"sheet": sheet, "header": header, "skiprows": skiprows}
    return _load_files("excel", rest, test, parse_table_options(**options), reader_options)


@takes_table_options
def sas(
    rest: str,
    *,
    encoding: str = "",
    value_labels: str | bool = "auto",
    catalog: str = "",
    test: str = "",
    **options: Any,
) -> Dataset:
    """Read SAS data sets (sas7bdat) or transport files (xpt). Special missing values such as ``.A`` are missing.

    The other options are as for :func:`csv`.

    Args:
        encoding: the encoding of strings, if the file declares none or the wrong one.
        value_labels: whether labels replace the codes of labelled columns. "auto" replaces them where the codebook
            lists the labels, or else where the file's dictionary names categories and not just a few special numbers.
        catalog: the sas7bcat file with the value labels.
    """
    reader_options = {"encoding": encoding, "value_labels": value_labels, "catalog": catalog}
    return _load_files("sas", rest, test, parse_table_options(**options), reader_options)


@takes_table_options
def spss(
    rest: str, *, encoding: str = "", value_labels: str | bool = "auto", test: str = "", **options: Any
) -> Dataset:
    """Read SPSS files (sav, zsav, por). User-defined missing values are missing.

    The other options are as for :func:`csv`.

    Args:
        encoding: the encoding of strings, if the file declares none or the wrong one.
        value_labels: whether labels replace the codes of labelled columns. "auto" replaces them where the codebook
            lists the labels, or else where the file's dictionary names categories and not just a few special numbers.
    """
    reader_options = {"encoding": encoding, "value_labels": value_labels}
    return _load_files("spss", rest, test, parse_table_options(**options), reader_options)


@takes_table_options
def stata(
    rest: str, *, encoding: str = "", value_labels: str | bool = "auto", test: str = "", **options: Any
) -> Dataset:
    """Read Stata files (dta). Extended missing values such as ``.a`` are missing.

    The other options are as for :func:`csv`.

    Args:
        encoding: the encoding of strings, if the file declares none or the wrong one.
        value_labels: whether labels replace the codes of labelled columns. "auto" replaces them where the codebook
            lists the labels, or else where the file's dictionary names categories and not just a few special numbers.
    """
    reader_options = {"encoding": encoding, "value_labels": value_labels}
    return _load_files("stata", rest, test, parse_table_options(**options), reader_options)


@takes_table_options
def libsvm(
    rest: str, *, n_features: str | int = 0, zero_based: str | bool = "auto", test: str = "", **options: Any
) -> Dataset:
    """Read LIBSVM (SVMlight) files. The target is called ``label``, and index ``i`` becomes column ``fi``.

    The other options are as for :func:`csv`.

    Args:
        n_features: the number of features, on which all parties must agree; 0 takes the largest index in the files or
            the codebook.
        zero_based: whether indices start at 0; "auto" assumes so if index 0 occurs.
    """
    reader_options = {"n_features": n_features, "zero_based": zero_based}
    return _load_files("libsvm", rest, test, parse_table_options(**options), reader_options)


@takes_table_options
def sql(
    rest: str, *, query: str = "", query_file: str = "", table: str = "", test: str = "", **options: Any
) -> Dataset:
    """Read the result of a query on SQLite, PostgreSQL, MySQL, SQL Server, Oracle or another database of SQLAlchemy.

    The transaction is read-only where the database has that mode, and is never committed. Without ``ORDER BY``, the
    rows are sorted by their values, so that a seeded split is reproducible. The other options are as for :func:`csv`.

    Args:
        rest: a SQLite file or glob pattern, ``env:NAME`` or ``file:PATH`` for a variable or file that holds the
            connection string, or the connection string itself: a SQLAlchemy URL, or any form of libpq. A plan may not
            contain a password.
        query, query_file: the SELECT statement, or a file that holds it.
        table: a table or view to read whole, instead of a query.
    """
    from hansa.data.readers.formats.sql import build_query, read_database, resolve_connection

    table_options = parse_table_options(**options)
    statement = build_query(query, query_file, table)
    connection = resolve_connection(rest)
    name = f"sql:{redact(rest)}"
    if not is_connection_string(connection):
        return _load_files("sql", connection, test, table_options, {"query": statement})

    file_options = get_file_options(table_options)
    rows = read_database(connection, statement, name, file_options, table=table)
    test_tables = read_files(_find_test_file(test), file_options, "sql", {"query": statement})
    return _build([rows], test_tables, table_options, name)


def _require_frames(frames: Mapping[Any, Any]) -> None:
    """Check that a mapping is not empty, and holds only data frames."""
    invalid = next((name for name, frame in frames.items() if not is_frame(frame)), None)
    if frames and invalid is None:
        return

    problem = "a mapping must hold a data frame for each site"
    if invalid is not None:
        problem += f", but '{invalid}' is of type {type(frames[invalid]).__name__}"
    raise DataError(problem + "; for arrays, use hs.data.from_parties({name: (x, y)})")


def _find_test_file(test: str) -> list[Path]:
    """Return the file that the option ``test`` names, as a list that is empty if the option is not set."""
    return [require_table(test)] if test else []


def _load_files(
    scheme: str, pattern: str, test: str, options: TableOptions, reader_options: Mapping[str, Any]
) -> Dataset:
    """Read the files that match ``pattern`` as one dataset, with the file ``test`` as its predefined test set."""
    name = f"{scheme}:{pattern}"
    paths = expand_glob(pattern, scheme)
    scheme, reader_options = adapt_options(paths, scheme, reader_options)
    if scheme == "libsvm":
        from hansa.data.readers.formats.libsvm import LABEL

        options = replace(options, target=options.target or LABEL)

    tables = read_files(paths + _find_test_file(test), get_file_options(options), scheme, reader_options, pattern)
    test_tables = tables[len(paths) :]
    tables = name_parties(tables[: len(paths)], paths, name)

    dataset = _build(tables, test_tables, options, name)

    # New rows are read with the same options, except for those that name local paths or tables.
    stored_options = {
        key: value for key, value in reader_options.items() if value and key not in ("layout", "query", "catalog")
    }
    if stored_options and not options.columns:
        return replace(dataset, recipe={**dataset.recipe, "formats": {scheme: stored_options}})
    return dataset


def _build(
    tables: list[RawTable], test_tables: list[RawTable], options: TableOptions, name: str, *, are_frames: bool = False
) -> Dataset:
    """Map and screen the tables, join them with the test rows last, and convert them to a dataset.

    Each step replaces the entries of the lists, which frees the memory of the tables as they were read.
    """
    collected = _COLLECTED.get()
    if collected is not None:
        collected.append((tables, options))
        return Dataset(np.zeros((1, 0), np.float32), np.zeros((1, 0), np.float32))

    if options.columns:
        tables[:] = [apply_mapping(table, options) for table in tables]
        test_tables[:] = [apply_mapping(table, options) for table in test_tables]
        options = get_mapped_options(options)

    if options.study.optional_columns:
        from hansa.data.readers.derived.optional_columns import add_absent_columns  # few plans need it

        tables[:] = [add_absent_columns(table, options) for table in tables]
        test_tables[:] = [add_absent_columns(table, options) for table in test_tables]

    # The rows of a study are screened later, once its variables are known.
    source_options = get_source_options(options)
    has_study = source_options is not options
    count_source_persons(tables, source_options)
    screen = screen_cells if has_study else screen_table
    if not are_frames:
        tables[:] = [screen(table, source_options) for table in tables]

    test_rows = sum(len(table.origins) for table in test_tables)
    aligned = align_columns([*tables, *test_tables], list_named_columns(source_options))
    convert = build_with_study if has_study else build

    # Parties may differ in columns that no query names, so that is an error only once a plan needs their features.
    # Files that are read with a target are meant for training, and a query reads them within `skip_features`.
    may_be_for_query = are_frames or not options.target
    difference = describe_different_columns(aligned[: len(tables)])
    if difference and may_be_for_query and not options.ids and not skips_features():
        with skip_features():
            dataset = convert(concatenate_tables(aligned), options, name, test_rows)
        return replace(dataset, raw=replace(dataset.raw, error=difference))

    return convert(concatenate_tables(aligned), options, name, test_rows)
