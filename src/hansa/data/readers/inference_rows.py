"""Inference-time preprocessing: encode new rows with the columns, codes and scales of the training data.

A dataset's *recipe* describes this preprocessing. It is plain data, so that it can be stored in a run folder:

==================  ==========================================================================
``columns``         the table columns used as features, in order
``reading``         the parsing options, with a code for each column
``variables``       the plan's variables among them, as SQL; see :mod:`~hansa.data.readers.derived.variables`
``embeddings``      the columns that a backbone reads; see :mod:`~hansa.data.readers.derived.embeddings`
``optional``        the columns that a site lacked in training, and that new rows may therefore lack too
``declared_fills``  the columns whose ``fill`` comes from a codebook, not from the rows
``imputes_partly``  true if the sites imputed with their own means, so that only some columns have a ``fill``
``complete``        the numeric columns that are known to have had no empty cell in training
``durations``       ``hours``; see :mod:`~hansa.data.readers.time_units` for a recipe without it
``percentages``     ``as written``; a recipe without it reads ``35%`` as 0.35
``layout``          the CSV dialect
``formats``         the reader options of another table format, by scheme
``detected``        the layout and value formats detected in each file; see :mod:`~hansa.data.readers.detection.record`
``scale``           the divisor for all features
``mean``            the per-feature mean, if features were standardized; likewise ``deviation``
``parties``         per-party ``mean``, ``deviation`` and ``fill``; ``features`` then lists the feature names
==================  ==========================================================================

Absent keys take their defaults.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from hansa.config import schema
from hansa.config.source_strings import Source, find_scheme
from hansa.core.study.embeddings import find_embedded_column
from hansa.core.table.spelling import fold
from hansa.core.tensor import Array
from hansa.data.codebook import EMPTY_ENTRY
from hansa.data.entry_points import get_caller_context
from hansa.data.read_context import ReadContext
from hansa.data.readers.arrow import read_frame
from hansa.data.readers.csv import CsvDialect
from hansa.data.readers.derived.embeddings import embed_new_rows, reads_images
from hansa.data.readers.derived.optional_columns import add_empty_columns
from hansa.data.readers.derived.variables import derive_new_rows, get_recorded_study, list_input_columns
from hansa.data.readers.encoding.recipe import ParsedRows, parse_new_rows
from hansa.data.readers.formats.files import detect_scheme, read_new_rows
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.records import RECORDS_NAME, find_records, read_records
from hansa.data.readers.table_evidence import recall_formats
from hansa.data.readers.table_options import TableOptions
from hansa.errors import DataError, join_names, nearest

FRAME_NAME: Final = "the data frame"
"""The name of a data frame in messages."""

_MAX_LISTED_PARTIES: Final = 5
_TREATMENT: Final = "As in training, an unknown category is encoded as zero, and an empty number counts as missing"


def get_party_recipe(recipe: Mapping[str, Any], party: str) -> Mapping[str, Any]:
    """Specialize a recipe for one party's rows.

    Args:
        recipe: the training data's recipe.
        party: the party's name; empty if all parties share the same preprocessing.

    Raises:
        DataError: the party is unknown, or none is given although standardization is per party.
    """
    statistics = recipe.get("parties", {})
    if party in statistics:
        return _apply_party_statistics(recipe, statistics[party])

    if party:
        hint = nearest(party, statistics) if statistics else "all sites share one preprocessing, so name none"
        raise DataError(f"the run has no standardization statistics for site {party!r}; {hint}")

    if statistics:
        names = ", ".join(list(statistics)[:_MAX_LISTED_PARTIES])
        if len(statistics) > _MAX_LISTED_PARTIES:
            names += " and others"
        raise DataError(f"the run used standardize=party, so name the site that these rows belong to: {names}")

    return recipe


def _apply_party_statistics(recipe: Mapping[str, Any], statistics: Mapping[str, Any]) -> dict[str, Any]:
    """Return a recipe with one party's means, standard deviations and fill values in place of the per-party entries."""
    fills = dict(zip(recipe["features"], statistics["fill"], strict=True))
    options = recipe.get("reading", {})
    declared_fills = recipe.get("declared_fills", ())

    codebook = dict(options.get("codebook", {}))
    for name, code in codebook.items():
        if "fill" in code and name in fills and name not in declared_fills:
            # A party's fill is a feature value, to which the codebook's scale has been applied. This undoes the scale.
            fill = fills[name] * code.get("deviation", 1.0) + code.get("mean", 0.0)
            codebook[name] = {**code, "fill": fill}

    party_recipe = {key: value for key, value in recipe.items() if key not in ("parties", "features")}
    party_recipe["mean"] = statistics["mean"]
    party_recipe["deviation"] = statistics["deviation"]
    party_recipe["reading"] = {**options, "codebook": codebook}
    return party_recipe


def read(
    source: Any, recipe: Mapping[str, Any], *, float64: bool = False, strict: bool = False, may_skip: bool = True
) -> tuple[RawTable, Array, npt.NDArray[np.intp]]:
    """Read and encode new rows; return the table, the features and the indices of the rows that were kept.

    One warning counts the rows with an unknown category, or with an empty cell in a column that had none.

    Args:
        source: the path of a file in any table format or of a Parquet folder, a ``sql:`` source as a path, a data
            frame, a row as a dictionary, or a list of such rows. A model that reads only images also takes one, or a folder.
        recipe: the training data's recipe.
        float64: keep the features unrounded, for a model that was trained on float64; see :mod:`hansa.data.forms`.
        strict: raise instead of warning, and skip no row.
        may_skip: whether a row with an empty cell that cannot be filled is left out, rather than an error.

    Raises:
        DataError: the table is unreadable, lacks a column, holds a value that the recipe cannot encode, or has several
            rows and a column of which the model knows no value.
    """
    if "embeddings" in recipe and holds_images(source):
        table, with_variables = _read_images(source, recipe)
        name = source.name
        options = get_inference_options(recipe)
    else:
        table, name, options = read_table(source, recipe)
        with_variables = table if strict else _add_optional_columns(table, recipe, name)

    if "variables" in recipe:
        with_variables, options = derive_new_rows(with_variables, recipe, options, name)

    is_readable = np.ones(len(table.origins), bool)
    if "embeddings" in recipe:
        with_variables, is_readable = embed_new_rows(with_variables, recipe, options, find_folder(source), name)

    parsed = parse_new_rows(with_variables, options, recipe["columns"], name)
    require_known_columns(parsed, recipe)

    rows = parsed.find_usable_rows()
    rows = rows[is_readable[rows]]
    if strict or not may_skip:
        if not is_readable.all():
            origin = table.origins[int(is_readable.argmin())]
            raise DataError(f"an image or text is missing or cannot be read ({origin}); correct or remove it")
        parsed.require_usable_rows()
    x = parsed.encode(rows, standardized="mean" in recipe)

    unknown = parsed.describe_unknown(rows, recipe.get("complete", ()), recipe.get("embeddings", ()))
    if unknown:
        report_unknown(unknown, strict)

    return table, standardize(x, recipe, float64), rows


def require_known_columns(parsed: ParsedRows, recipe: Mapping[str, Any]) -> None:
    """Raise a :class:`DataError` if a table has several rows, and the model knows no value of one of its columns."""
    # The features of an image or a text are empty if it cannot be read, which has a message of its own.
    embedded = [name for name in recipe["columns"] if find_embedded_column(name, recipe.get("embeddings", ()))]

    all_rows = np.arange(len(parsed.provenance.origins))
    parsed.require_known_columns(all_rows, recipe.get("complete", ()), exempt={*recipe.get("optional", ()), *embedded})


def find_folder(source: Any) -> Path:
    """Return the folder to which the paths in new rows are relative."""
    if not isinstance(source, Path) or not source.exists():
        return Path()
    return source if source.is_dir() and holds_images(source) else source.parent


def holds_images(path: Any) -> bool:
    """Return whether a source of new rows is an image or a folder of them, and not a table."""
    from hansa.data.images.listing import is_image_file  # few models need it

    if not isinstance(path, Path):
        return False
    if path.is_dir():
        return find_scheme(path.name) != "parquet" and not any(path.glob("*.parquet"))
    return path.is_file() and is_image_file(path)


def _read_images(path: Path, recipe: Mapping[str, Any]) -> tuple[RawTable, RawTable]:
    """Return the table of an image or a folder, and the same table with the model's name for its column."""
    from hansa.data.readers.formats.class_folders import PATH, read_new_images  # few models need it

    column, *others = list_input_columns(recipe)
    if others or not reads_images(recipe["embeddings"][column]["backbone"]):
        columns = join_names(map(repr, [column, *others]))
        raise DataError(f"the model does not predict from images alone; instead of {path}, pass a table with {columns}")

    table = read_new_images(path)
    return table, replace(table, columns={column: table.columns[PATH]})


def read_table(source: Any, recipe: Mapping[str, Any]) -> tuple[RawTable, str, TableOptions]:
    """Return the raw table of a ``source`` of :func:`read`, its name in messages, and the options that parse its cells."""
    options = get_inference_options(recipe)
    file_options = options
    if recipe.keys() & {"variables", "embeddings"}:  # a reader recognizes the header by the columns that it must have
        inputs = list_input_columns(recipe)

        # An entry would make a reader take a labelled column's codes, where training gave its variables the labels.
        computed_from = get_recorded_study(recipe).columns
        codebook = {name: options.codebook.get(name, EMPTY_ENTRY) for name in inputs if name not in computed_from}
        file_options = replace(options, codebook=codebook, inputs=inputs, keeps_other_columns=True)

    # Every public function that encodes new rows enters here, and the code of a source may call one under DP.
    table, name = _read_table(source, recipe, file_options, get_caller_context())

    is_csv_file = isinstance(source, Path) and source.is_file() and detect_scheme(source, "csv") == "csv"
    return table, name, options if is_csv_file else ignore_separators(options)


def get_inference_options(recipe: Mapping[str, Any]) -> TableOptions:
    """Return the options with which a recipe reads new rows."""
    options = recall_formats(parse_options(recipe), recipe)
    if recipe.get("imputes_partly") and options.missing == "drop":
        return replace(options, missing="mean")
    return options


def ignore_separators(options: TableOptions) -> TableOptions:
    """Return the options for typed columns, which do not use the number format of the training CSV."""
    return replace(options, spelling=replace(options.spelling, decimal=".", thousands=""))


def report_unknown(description: str, strict: bool) -> None:
    """Warn of values that the model does not know, or raise a :class:`DataError` if ``strict``."""
    if strict:
        raise DataError(f"{description}; correct these cells, or predict without --strict (strict=True)")
    warnings.warn(f"{description}. {_TREATMENT}; --strict (strict=True) refuses such rows", stacklevel=3)


def standardize(x: Array, recipe: Mapping[str, Any], float64: bool) -> Array:
    """Apply a recipe's fitted scales to encoded float64 features, which this may modify."""
    x /= recipe.get("scale", 1.0)
    if "mean" in recipe:
        x = (x - np.array(recipe["mean"])) / np.array(recipe["deviation"])
    return x if float64 else x.astype(np.float32)


def _add_optional_columns(table: RawTable, recipe: Mapping[str, Any], name: str) -> RawTable:
    """Let a site that trained without a column also predict without it. It may be misspelled, hence the warning."""
    present = set(map(fold, table.columns))
    absent = [column for column in recipe.get("optional", ()) if fold(column) not in present]
    if not absent:
        return table

    listing = join_names([repr(column) for column in absent])
    warnings.warn(f"{name} lacks {listing}, which the model reads as missing, as for a site in training", stacklevel=2)
    return add_empty_columns(table, absent)


def _read_table(
    source: Any, recipe: Mapping[str, Any], options: TableOptions, context: ReadContext
) -> tuple[RawTable, str]:
    """Read the raw table of a data frame, a file or a query, and return it with its name for error messages."""
    records = find_records(source)
    if records is not None:
        return read_records(records, context), RECORDS_NAME

    if not isinstance(source, Path):
        return read_frame(source, (), FRAME_NAME, context), FRAME_NAME

    if source.is_file() or source.is_dir():
        layout = _parse_section(CsvDialect, recipe.get("layout", {}))
        reader_options = {**recipe.get("formats", {}), "csv": {"layout": layout}}
        return read_new_rows(source, options, reader_options, context), source.name

    database = Source.parse(str(source))
    if database.written_scheme == "sql":
        from hansa.data.readers.formats.sql import read_query

        return read_query(database.location, database.options, replace(options, drop=()), context), "the query"

    if re.match(r"[\w+]{2,}:/", source.as_posix()):  # a URL, whose password the next error would quote
        raise DataError("to predict from a database, write sql:env:NAME or sql:file:PATH with table= or query_file=")
    raise DataError(f"the file {source} does not exist")


def parse_options(recipe: Mapping[str, Any]) -> TableOptions:
    """Return the options with which a recipe's training data was read."""
    return _parse_section(TableOptions, {"target": "", **recipe.get("reading", {})})


def _parse_section[T](kind: type[T], table: Mapping[str, Any]) -> T:
    """Convert one entry of a recipe to its settings class."""
    errors: list[str] = []
    parsed: Any = schema.read(kind, table, "", lambda path, message: errors.append(f"{path}: {message}"))
    if errors:
        raise DataError(f"the run's preprocessing recipe is corrupt: {'; '.join(errors)}")
    return parsed
