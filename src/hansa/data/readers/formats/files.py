"""Find the files of a table source, and read each with the reader that its content calls for."""

from __future__ import annotations

import glob
import inspect
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from hansa.config.file_patterns import get_root, match_paths, match_tables
from hansa.config.source_strings import find_scheme
from hansa.core.csv_output import unescape_cell
from hansa.data.read_context import ReadContext
from hansa.data.readers.cells.typed import SampledCells, SkippedCellNeeded
from hansa.data.readers.csv import CsvDialect, read_csv
from hansa.data.readers.detection.encoding import warn_of_guess
from hansa.data.readers.detection.extra_rows import drop_extra_rows
from hansa.data.readers.detection.names import match_columns
from hansa.data.readers.formats.sniffing import sniff_scheme
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.table_evidence import list_named_columns
from hansa.data.readers.table_options import TableOptions
from hansa.errors import DataError, find_closest

_READERS: Final = {
    "parquet": ("parquet", "read_parquet"),
    "feather": ("feather", "read_feather"),
    "jsonl": ("json_lines", "read_json_lines"),
    "excel": ("excel", "read_excel"),
    "libsvm": ("libsvm", "read_libsvm"),
    "sql": ("sql", "read_sqlite"),
    **dict.fromkeys(("sas", "spss", "stata"), ("readstat", "read_statistics_file")),
}
"""The module and the function that read each format other than CSV."""
_UNSET_VALUES: Final = ("", 0, (), "auto")
"""The defaults of the readers' options, which do not count as set."""


def _read_csv(path: Path, options: TableOptions, context: ReadContext, layout: CsvDialect | None = None) -> RawTable:
    """Read a CSV file, and undo the formula guard of Hansa's own output in names, ids and categories.

    The guard is a leading apostrophe, which keeps a spreadsheet from running a cell as a formula.
    """
    read = partial(read_csv, path, layout or CsvDialect(), context, wanted=list_named_columns(options))
    try:
        table = drop_extra_rows(read(only=context.linked_columns or ()))
    except SkippedCellNeeded:
        table = drop_extra_rows(read())

    padded = {name: cells.pad() for name, cells in table.columns.items() if isinstance(cells, SampledCells)}
    table = replace(table, columns={**table.columns, **padded})

    columns = {unescape_cell(name): cells for name, cells in table.columns.items()}
    categorical = [name for name, entry in options.codebook.items() if entry.categories]
    for name in {*options.ids, *categorical} & columns.keys():
        if any(cell.startswith("'") for cell in columns[name]):
            columns[name] = list(map(unescape_cell, columns[name]))

    if len(columns) < len(table.columns):  # two names differ only by the guard, so it is not Hansa's
        return table
    return replace(table, columns=columns)


def _find_reader(scheme: str) -> Callable[..., Any]:
    """Return a format's reader, which is imported on first use. That of LIBSVM takes all files, and the others one."""
    if scheme == "csv":
        return _read_csv

    module, function = _READERS[scheme]
    reader: Callable[..., Any] = getattr(import_module(f"hansa.data.readers.formats.{module}"), function)
    return partial(reader, scheme=scheme) if module == "readstat" else reader


def detect_scheme(path: Path, declared: str) -> str:
    """Return a file's format: by its content, or else CSV if its suffix says so, or else the declared scheme."""
    if path.is_dir():  # no other format has folders
        return "parquet"

    sniffed = sniff_scheme(path)
    if sniffed:
        return sniffed
    if find_scheme(path.name) == "csv" and declared != "libsvm":
        return "csv"
    return declared


def adapt_options(
    paths: Sequence[Path], scheme: str, reader_options: Mapping[str, Any]
) -> tuple[str, Mapping[str, Any]]:
    """Return the files' actual scheme and its reader options, if no file has the declared format.

    Raises:
        DataError: an option is set that the actual format lacks.
    """
    schemes = [detect_scheme(path, scheme) for path in paths]
    if scheme in schemes:
        return scheme, reader_options

    settings = asdict(reader_options["layout"]) if scheme == "csv" else reader_options
    settings = {key: value for key, value in settings.items() if value not in _UNSET_VALUES}

    actual = schemes[0]
    accepted = inspect.signature(_find_reader(actual)).parameters
    unknown = [key for key in settings if key not in accepted]
    if unknown:
        raise DataError(
            f"{paths[0]} has the format {actual}; use {actual}: instead of {scheme}:, and check {unknown[0]}="
        )

    return actual, settings


def read_files(
    paths: Sequence[Path],
    options: TableOptions,
    scheme: str,
    reader_options: Mapping[str, Any],
    context: ReadContext,
    pattern: str = "",
) -> list[RawTable]:
    """Read one table per file or Parquet folder.

    Args:
        paths: the files.
        options: the source's options.
        scheme, reader_options: a format, and the options for the files that have it.
        pattern: the pattern that found the files. Folders such as ``ward=east`` that its wildcards matched are
            partition keys of Parquet files.
    """
    formats = [detect_scheme(path, scheme) for path in paths]

    def get_options(file_format: str) -> Mapping[str, Any]:
        format_options = reader_options if file_format == scheme else {}
        if file_format == "parquet" and pattern:
            return {**format_options, "root": get_root(pattern)}
        return format_options

    # LIBSVM files are read together, so that they get the same columns.
    tables: dict[int, RawTable] = {}
    libsvm_paths = {index: path for index, path in enumerate(paths) if formats[index] == "libsvm"}
    if libsvm_paths:
        libsvm_tables = _read_format(list(libsvm_paths.values()), options, "libsvm", get_options("libsvm"), context)
        tables.update(zip(libsvm_paths, libsvm_tables, strict=True))

    for index, file_format in enumerate(formats):
        if file_format != "libsvm":
            (tables[index],) = _read_format([paths[index]], options, file_format, get_options(file_format), context)

    for index, path in enumerate(paths):
        warn_of_guess(tables[index], path)

    return [tables[index] for index in range(len(paths))]


def _read_format(
    paths: Sequence[Path], options: TableOptions, scheme: str, reader_options: Mapping[str, Any], context: ReadContext
) -> list[RawTable]:
    """Read files of one format, or reuse their tables if a node has parsed them before."""
    parser_context = context.for_parser()

    def parse() -> list[RawTable]:
        read = _find_reader(scheme)
        if scheme == "libsvm":
            return list(read(paths, options, parser_context, **reader_options))
        return [read(path, options, parser_context, **reader_options) for path in paths]

    # The result of a query also depends on the database's write-ahead log, and may depend on the time.
    if scheme == "sql" or context.cache is None:
        return parse()

    catalogs = [Path(reader_options["catalog"])] if reader_options.get("catalog") else []
    key = repr((scheme, options, reader_options, parser_context))
    return context.cache([*paths, *catalogs], key, parse)


def read_new_rows(
    path: Path, options: TableOptions, formats: Mapping[str, Mapping[str, Any]], context: ReadContext
) -> RawTable:
    """Read a file for prediction, with the reader options that training used for its format."""
    scheme = detect_scheme(path, find_scheme(path.name) or "csv")

    # Dropped columns are copied to the output, and the target may be absent.
    target = options.target if scheme == "libsvm" else ""
    options = replace(options, drop=(), target=target, party="", weight="", split_by="random")

    reader_options: dict[str, Any] = {"for_prediction": True} if scheme == "sql" else dict(formats.get(scheme, {}))
    if scheme in ("parquet", "feather"):
        reader_options["whole_index"] = True
    if "sheet" in reader_options:
        from hansa.data.readers.formats.excel import has_sheet

        if not has_sheet(path, reader_options["sheet"]):
            del reader_options["sheet"]

    layout = reader_options.get("layout", CsvDialect())
    if layout != CsvDialect():
        table = _try_detected_layout(path, options, training_layout=layout, context=context)
        if table is not None:
            return table

    return read_files([path], options, scheme, reader_options, context)[0]


def _try_detected_layout(
    path: Path, options: TableOptions, training_layout: CsvDialect, context: ReadContext
) -> RawTable | None:
    """Read a CSV file with the layout that is detected in it; None unless that yields the model's columns.

    A file for prediction need not have the layout that was declared for the training file.
    """
    wanted = dict.fromkeys([*options.codebook, *options.inputs])
    try:
        table = _read_csv(path, options, context)
        has_columns = set(wanted) <= match_columns(table, wanted).columns.keys()
    except DataError:
        return None

    if not wanted or not has_columns:
        return None

    # An encoding that training declared takes precedence over a guess.
    if table.layouts[0].encoding_doubt and training_layout.encoding:
        return None

    warn_of_guess(table, path)
    return table


def require_file(path: str) -> Path:
    """Return the path of an existing file, or raise a :class:`DataError` that suggests a similar name."""
    candidate = Path(path)
    if candidate.is_file():
        return candidate
    if candidate.is_dir():
        raise DataError(
            f"{path} is a folder; specify a file in it, or a glob such as {path.rstrip('/')}/*. Only parquet: reads a "
            "folder as one table"
        )

    folder = candidate.parent
    if not folder.is_dir():
        raise DataError(f"the file {path} does not exist, nor does the folder {folder}")

    neighbours = [entry.name for entry in folder.iterdir()][:1000]
    closest = find_closest(candidate.name, neighbours)
    suggestion = "" if closest is None else f": did you mean '{closest}'?"
    raise DataError(f"the file {path} does not exist{suggestion}")


def require_table(path: str) -> Path:
    """Like :func:`require_file`, but also accept a folder of Parquet files."""
    from hansa.data.readers.formats.parquet import is_parquet_folder

    return Path(path) if is_parquet_folder(Path(path)) else require_file(path)


def expand_glob(pattern: str, scheme: str) -> list[Path]:
    """Return the tables that match a pattern, in sorted order. A Parquet table may be a folder."""
    if scheme == "images":
        folders = [Path(match) for match in match_paths(pattern) if os.path.isdir(match)]
        if not folders:
            raise DataError(f"no folder matches {pattern}")
        return folders

    has_folders = scheme == "parquet"
    if Path(pattern).exists() or not glob.has_magic(pattern):
        return [Path(pattern) if has_folders and Path(pattern).is_dir() else require_file(pattern)]

    paths = match_tables(pattern, folders=has_folders)
    if not paths:
        raise DataError(f"no file matches {pattern}")
    return paths


def name_files(stems: Sequence[str], paths: Sequence[Path], source: str) -> list[str]:
    """Return a distinct party name for each file, given their names without suffixes.

    A party is named after its file. If two files have the same name, each party gets the parts of its path that differ
    between the files: ``north/visits.csv`` becomes ``north``, or ``north-visits`` if some file has another name.

    Raises:
        DataError: two files in one folder differ only in their suffix.
    """
    if len(set(stems)) == len(stems):
        return list(stems)

    has_one_stem = len(set(stems)) == 1
    path_by_party: dict[str, Path] = {}
    for stem, path, folders in zip(stems, paths, _list_own_folders(paths), strict=True):
        party = "-".join(folders if has_one_stem and folders else (*folders, stem))
        if party in path_by_party:
            raise DataError(
                f"{source}: {path_by_party[party]} and {path} have the same name, but file names are used as site "
                "names; rename one"
            )
        path_by_party[party] = path

    return list(path_by_party)


def name_parties(tables: Sequence[RawTable], paths: Sequence[Path], source: str) -> list[RawTable]:
    """Give the tables of several files the party names of :func:`name_files`, and locations that tell them apart."""
    stems = [table.files[0] for table in tables]
    parties = name_files(stems, paths, source)
    if parties == stems:
        return list(tables)

    renamed = []
    for table, party, folders in zip(tables, parties, _list_own_folders(paths), strict=True):
        locations = tuple("/".join([*folders, location]) for location in table.origins.files)
        renamed.append(replace(table, files=(party,), origins=replace(table.origins, files=locations)))
    return renamed


def _list_own_folders(paths: Sequence[Path]) -> list[tuple[str, ...]]:
    """Return the folders of each path below the one that holds them all."""
    common_folder = os.path.commonpath([path.absolute().parent for path in paths])
    return [path.absolute().parent.relative_to(common_folder).parts for path in paths]
