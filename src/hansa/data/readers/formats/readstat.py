"""Read the files of SAS, SPSS and Stata with pyreadstat."""

from __future__ import annotations

from collections.abc import Mapping, Set
from pathlib import Path
from typing import Any, Final

from hansa.data.option_values import parse_flag
from hansa.data.readers import limits
from hansa.data.readers.formats.columns import build_table, format_cell, import_library
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.row_origins import RowOrigins
from hansa.data.readers.row_screening import is_screening
from hansa.data.readers.table_options import TableOptions
from hansa.errors import DataError

_PROGRAMS: Final = {"sas": "SAS", "spss": "SPSS", "stata": "Stata"}


def read_statistics_file(
    path: Path,
    options: TableOptions,
    *,
    scheme: str,
    encoding: str = "",
    value_labels: str | bool = "auto",
    catalog: str = "",
) -> RawTable:
    """Read one file. User-defined and tagged missing values are missing, and columns with a date format are dates."""
    program = _PROGRAMS[scheme]
    pyreadstat = import_library("pyreadstat", f"reading the {program} file {path}", "readstat")
    use_labels = None if value_labels == "auto" else parse_flag("value_labels", value_labels)

    try:
        columns, metadata = _read(pyreadstat, path, scheme, encoding)
        labels = dict(metadata.variable_value_labels)
        if catalog:
            _, catalog_metadata = pyreadstat.read_sas7bcat(catalog, encoding=encoding or None, output_format="dict")
            formats = catalog_metadata.value_labels
            labels = {name: formats.get(key, {}) for name, key in metadata.variable_to_label.items()}
    except DataError:
        raise
    except (pyreadstat.ReadstatError, pyreadstat.PyreadstatError, ValueError, OverflowError, OSError) as error:
        is_encoding = isinstance(error, UnicodeError) or "encoding" in str(error) or "character set" in str(error)
        remedy = "; set the file's encoding, such as encoding=cp1252 or encoding=utf-8" if is_encoding else ""
        raise DataError(f"{path} cannot be read as a {program} file: {error}{remedy}") from error

    values = []
    for name, cells in columns.items():
        if labels.get(name):
            values.append(_apply_labels(name, list(cells), labels[name], use_labels, options))
        else:
            values.append(cells)
    rows = len(values[0]) if values else 0
    origins = RowOrigins.of(f"{path.name}, row", range(1, rows + 1))

    return build_table(
        names=list(columns), columns=values, origins=origins, where=str(path), stem=path.stem, options=options
    )


def _read(pyreadstat: Any, path: Path, scheme: str, encoding: str) -> tuple[dict[str, Any], Any]:
    """Return a file's columns and metadata. Its first bytes tell a portable or transport file from a native one."""
    with path.open("rb") as file:
        head = file.read(16)

    if scheme == "spss" and not head.startswith(b"$FL"):
        return pyreadstat.read_por(str(path), output_format="dict")

    if scheme == "sas":
        read = pyreadstat.read_xport if head.startswith(b"HEADER") else pyreadstat.read_sas7bdat
    else:
        read = pyreadstat.read_sav if scheme == "spss" else pyreadstat.read_dta

    # Check the declared size before any memory is allocated for it.
    _, declared = read(str(path), encoding=encoding or None, output_format="dict", metadataonly=True)
    declared_rows = max(declared.number_rows or 0, 0)
    limits.check_decompressed_size(path, 8 * declared_rows * declared.number_columns)
    return read(str(path), encoding=encoding or None, output_format="dict")


def _apply_labels(
    name: str, cells: list[Any], labels: Mapping[Any, str], use_labels: bool | None, options: TableOptions
) -> list[Any]:
    """Replace a column's codes by their value labels if it is categorical.

    Args:
        name, cells: the column.
        labels: the label of each code, such as ``{1: "male", 2: "female"}``.
        use_labels: the option ``value_labels``; None to decide by the column.
        options: the source's options. A role or a codebook entry of the column takes precedence over ``use_labels``.
    """
    # The codes that occur, with their text, except for NaN and those whose text or label marks a missing value.
    markers = options.spelling.missing_markers(name)
    codes = {cell: format_cell(cell) for cell in set(cells) if cell is not None and cell == cell}  # noqa: PLR0124
    present = {cell: text for cell, text in codes.items() if text not in markers and labels.get(cell) not in markers}

    if _uses_labels(name, present.keys(), labels, use_labels, options):
        replacements = {cell: labels.get(cell, text) for cell, text in present.items()}
    else:
        replacements = {cell: cell for cell in present}

    # A cell without a replacement becomes missing.
    return [replacements.get(cell) for cell in cells]


def _uses_labels(
    name: str, codes: Set[Any], labels: Mapping[Any, str], requested: bool | None, options: TableOptions
) -> bool:
    """Return whether a column with these ``codes`` is read as their labels. ``requested`` is the option ``value_labels``."""
    if name in (options.weight, options.exposure, options.person, *options.ids):
        return False
    if name in options.codebook:
        label_texts = {label.strip() for label in labels.values()}
        return not label_texts.isdisjoint(options.codebook[name].categories)
    if name == options.target and (options.threshold is not None or options.task == "regression"):
        return False

    if requested is not None:
        return requested
    if is_screening():
        # With differential privacy, one unlabelled value must not change the encoding of the other rows.
        return len(labels) > 1
    return codes <= labels.keys()  # every code has a label
