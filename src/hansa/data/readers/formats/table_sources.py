"""The sources that read tables. Each declares only the options of its format.

The body of a source's function parses its options, and opens no table. :func:`_table_source` keeps that body for
:func:`describe_source`, and gives its name to the public function, which also reads the tables and returns a dataset.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import wraps
from typing import Any, Final

from hansa.config.connection_strings import is_connection_string, redact
from hansa.data.dataset import Dataset
from hansa.data.entry_points import get_caller_context, return_to_user
from hansa.data.option_values import Names, parse_count, parse_list
from hansa.data.readers.arrow import is_frame
from hansa.data.readers.building import build_dataset
from hansa.data.readers.csv import CsvDialect
from hansa.data.readers.formats.reading import read_raw_tables
from hansa.data.readers.raw_source import Database, TableSource
from hansa.data.readers.shared_options import parse_table_options, takes_table_options
from hansa.errors import DataError

_OPTION_PARSERS: Final[dict[str, Callable[..., TableSource]]] = {}


def describe_source(scheme: str, location: Any, options: Mapping[str, Any]) -> TableSource:
    """Parse the options of a table source."""
    return _OPTION_PARSERS[scheme](location, **options)


def _table_source(parse_options: Callable[..., TableSource]) -> Callable[..., Dataset]:
    """Register the function that parses a scheme's options, and return the scheme's public entry point."""
    _OPTION_PARSERS[parse_options.__name__] = parse_options

    @wraps(parse_options)
    def load_table(rest: Any, **options: Any) -> Dataset:
        source = parse_options(rest, **options)
        context = get_caller_context()
        return return_to_user(build_dataset(read_raw_tables(source, context), context))

    return takes_table_options(load_table)


@_table_source
def csv(
    rest: str,
    *,
    header: Names = "",
    delimiter: str = "",
    encoding: str = "",
    skiprows: str | int = 0,
    test: str = "",
    **options: Any,
) -> TableSource:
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
        encoding: the text encoding, such as ``cp1252``; a byte-order mark overrides it. If empty, it is UTF-8 or is guessed with a warning.
        skiprows: the number of lines to skip before the table; 0 detects the header.
        test: a file with the same columns to use as the central test set.
    """
    dialect = CsvDialect(
        header=parse_list(header), delimiter=delimiter, encoding=encoding, skiprows=parse_count("skiprows", skiprows)
    )
    return TableSource("csv", rest, test, parse_table_options(**options), {"layout": dialect})


@_table_source
def parquet(rest: Any, *, test: Any = "", **options: Any) -> TableSource:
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
        return TableSource("parquet", rest, test, table_options, {})

    frames = rest if isinstance(rest, Mapping) else {type(rest).__name__: rest}
    _require_frames(frames)
    return TableSource("parquet", frames, test, table_options, {})


@_table_source
def feather(rest: str, *, test: str = "", **options: Any) -> TableSource:
    """Read Feather or Arrow IPC files.

    The other options are as for :func:`csv`.
    """
    return TableSource("feather", rest, test, parse_table_options(**options), {})


@_table_source
def jsonl(rest: str, *, encoding: str = "", test: str = "", **options: Any) -> TableSource:
    """Read JSON Lines files, or JSON arrays of objects. Nested objects become columns such as ``lab.sodium``.

    Arrays of one length become ``vector.0``, ``vector.1`` and so on. The other options are as for :func:`csv`.
    """
    reader_options = {"encoding": encoding}
    return TableSource("jsonl", rest, test, parse_table_options(**options), reader_options)


@_table_source
def excel(
    rest: str, *, sheet: str | int = "", header: Names = "", skiprows: str | int = 0, test: str = "", **options: Any
) -> TableSource:
    """Read Excel (xlsx, xlsb, xls) or OpenDocument (ods) workbooks. Titles above the header are skipped.

    The other options are as for :func:`csv`.

    Args:
        sheet: the sheet's name or zero-based index; empty takes the only sheet with the columns that the options name.
    """
    reader_options = {"sheet": sheet, "header": header, "skiprows": skiprows}
    return TableSource("excel", rest, test, parse_table_options(**options), reader_options)


@_table_source
def sas(
    rest: str,
    *,
    encoding: str = "",
    value_labels: str | bool = "auto",
    catalog: str = "",
    test: str = "",
    **options: Any,
) -> TableSource:
    """Read SAS data sets (sas7bdat) or transport files (xpt). Special missing values such as ``.A`` are missing.

    The other options are as for :func:`csv`.

    Args:
        encoding: the encoding of strings, if the file declares none or the wrong one.
        value_labels: whether labels replace the codes of labelled columns. "auto" replaces them where the codebook
            lists the labels, or else where the file's dictionary names categories and not just a few special numbers.
        catalog: the sas7bcat file with the value labels.
    """
    reader_options = {"encoding": encoding, "value_labels": value_labels, "catalog": catalog}
    return TableSource("sas", rest, test, parse_table_options(**options), reader_options)


@_table_source
def spss(
    rest: str, *, encoding: str = "", value_labels: str | bool = "auto", test: str = "", **options: Any
) -> TableSource:
    """Read SPSS files (sav, zsav, por). User-defined missing values are missing.

    The other options are as for :func:`csv`.

    Args:
        encoding: the encoding of strings, if the file declares none or the wrong one.
        value_labels: whether labels replace the codes of labelled columns. "auto" replaces them where the codebook
            lists the labels, or else where the file's dictionary names categories and not just a few special numbers.
    """
    reader_options = {"encoding": encoding, "value_labels": value_labels}
    return TableSource("spss", rest, test, parse_table_options(**options), reader_options)


@_table_source
def stata(
    rest: str, *, encoding: str = "", value_labels: str | bool = "auto", test: str = "", **options: Any
) -> TableSource:
    """Read Stata files (dta). Extended missing values such as ``.a`` are missing.

    The other options are as for :func:`csv`.

    Args:
        encoding: the encoding of strings, if the file declares none or the wrong one.
        value_labels: whether labels replace the codes of labelled columns. "auto" replaces them where the codebook
            lists the labels, or else where the file's dictionary names categories and not just a few special numbers.
    """
    reader_options = {"encoding": encoding, "value_labels": value_labels}
    return TableSource("stata", rest, test, parse_table_options(**options), reader_options)


@_table_source
def libsvm(
    rest: str, *, n_features: str | int = 0, zero_based: str | bool = "auto", test: str = "", **options: Any
) -> TableSource:
    """Read LIBSVM (SVMlight) files. The target is called ``label``, and index ``i`` becomes column ``fi``.

    The other options are as for :func:`csv`.

    Args:
        n_features: the number of features, on which all parties must agree; 0 takes the largest index in the files or
            the codebook.
        zero_based: whether indices start at 0; "auto" assumes so if index 0 occurs.
    """
    reader_options = {"n_features": n_features, "zero_based": zero_based}
    return TableSource("libsvm", rest, test, parse_table_options(**options), reader_options)


@_table_source
def sql(
    rest: str, *, query: str = "", query_file: str = "", table: str = "", test: str = "", **options: Any
) -> TableSource:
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
    from hansa.data.readers.formats.sql import build_query, resolve_connection

    table_options = parse_table_options(**options)
    statement = build_query(query, query_file, table)
    connection = resolve_connection(rest)
    location = Database(connection, f"sql:{redact(rest)}", table) if is_connection_string(connection) else connection
    return TableSource("sql", location, test, table_options, {"query": statement})


@_table_source
def images(rest: str, *, test: str = "", **options: Any) -> TableSource:
    """Read a folder of classes as a table of ``path``, ``label`` and ``subfolder``, for a plan that embeds ``path``.

    Such a plan reads a ``folder:`` source in this way too. A subfolder of a class, or a DICOM patient, is a person. The
    other options are as for :func:`csv`.

    Args:
        rest: a folder, or a glob pattern in which each folder is one party. If it has the subfolders ``train`` and
            ``val`` (or ``test``), these are the party's two sets.
        test: a folder with the party's test images elsewhere.
    """
    return TableSource("images", rest, test, parse_table_options(**options), {})


def _require_frames(frames: Mapping[Any, Any]) -> None:
    """Check that a mapping is not empty, and holds only data frames."""
    invalid = next((name for name, frame in frames.items() if not is_frame(frame)), None)
    if frames and invalid is None:
        return

    problem = "a mapping must hold a data frame for each site"
    if invalid is not None:
        problem += f", but '{invalid}' is of type {type(frames[invalid]).__name__}"
    raise DataError(problem + "; for arrays, use hs.data.from_parties({name: (x, y)})")
