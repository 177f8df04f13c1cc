"""Read the files of SAS, SPSS and Stata with pyreadstat.

pyreadstat only decodes the file. It knows a fixed list of date formats and drops the days of a duration, so the numbers
are interpreted by :mod:`~hansa.data.readers.formats.time_formats` and :mod:`~hansa.data.readers.value_labels`.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final, final

import numpy as np

from hansa.core.platforms import WINDOWS, open_shared
from hansa.core.table.value_labels import LabelledRows
from hansa.data.option_values import parse_flag
from hansa.data.read_context import ReadContext
from hansa.data.readers import limits
from hansa.data.readers.cells.typed import attach_labels, format_cell
from hansa.data.readers.detection.categories import match_names
from hansa.data.readers.detection.encoding import Guess, guess_encoding
from hansa.data.readers.formats.columns import build_table, import_library
from hansa.data.readers.formats.time_formats import TimeFormat, classify_format, convert_counts, strip_width
from hansa.data.readers.raw_table import FileLayout, RawTable
from hansa.data.readers.row_origins import RowOrigins
from hansa.data.readers.table_evidence import list_named_columns
from hansa.data.readers.table_options import TableOptions
from hansa.data.readers.time_units import is_unitless, reject_time_format
from hansa.data.readers.value_labels import apply_labels, look_up_codes, uses_labels
from hansa.errors import DataError

_PROGRAMS: Final = {"sas": "SAS", "spss": "SPSS", "stata": "Stata"}
_STATA_RELEASE: Final = b"<stata_dta><header><release>"
_FIRST_UNICODE_RELEASE: Final = b"118"
_BYTES_AS_TEXT: Final = "iso-8859-1"
"""The encoding that maps each byte to one character, from which the bytes can be recovered."""


@final
@dataclass(frozen=True, slots=True)
class _Variable:
    """A column, with what the file's dictionary declares about it.

    Args:
        name: its name, as the options spell it.
        values: its numbers or strings. Those that the file declares as missing are None or NaN.
        is_text: whether it holds strings.
        display_format: such as ``%td`` or ``DATETIME20``.
        labels: the label of each code.
        measure: SPSS's measurement level, or ``unknown``.
        missing_ranges: SPSS's user-defined missing values, each with the bounds ``lo`` and ``hi``.
    """

    name: str
    values: Sequence[Any]
    is_text: bool
    display_format: str
    labels: Mapping[Any, str]
    measure: str
    missing_ranges: Sequence[Mapping[str, Any]]


def read_statistics_file(
    path: Path,
    options: TableOptions,
    context: ReadContext,
    *,
    scheme: str,
    encoding: str = "",
    value_labels: str | bool = "auto",
    catalog: str = "",
) -> RawTable:
    """Read one file. User-defined and tagged missing values are missing, and display formats mark dates and durations."""
    program = _PROGRAMS[scheme]
    pyreadstat = import_library("pyreadstat", f"reading the {program} file {path}", "site")
    use_labels = None if value_labels == "auto" else parse_flag("value_labels", value_labels)

    try:
        columns, metadata, guess = _read_decoded(pyreadstat, path, scheme, encoding)
        labels = dict(metadata.variable_value_labels)
        if catalog:
            _, catalog_metadata = _call_reader(
                pyreadstat.read_sas7bcat, Path(catalog), encoding=encoding or None, output_format="dict"
            )
            labels = _match_catalog(metadata, catalog_metadata.value_labels)
    except DataError:
        raise
    except (pyreadstat.ReadstatError, pyreadstat.PyreadstatError, ValueError, OverflowError, OSError) as error:
        is_encoding = isinstance(error, UnicodeError) or "encoding" in str(error) or "character set" in str(error)
        remedy = "; set the file's encoding, such as encoding=cp1252 or encoding=utf-8" if is_encoding else ""
        raise DataError(f"{path} cannot be read as a {program} file: {error}{remedy}") from error

    rows = max(map(len, columns.values()), default=0)
    origins = RowOrigins.of(f"{path.name}, row", range(1, rows + 1))

    # The options may spell a name in another case, as SAS and SPSS themselves allow.
    option_names = match_names(list_named_columns(options), columns)
    converted = []
    labelled_rows = []
    for name, values in columns.items():
        variable = _Variable(
            name=option_names.get(name, name),
            values=values,
            is_text=metadata.readstat_variable_types[name] == "string",
            display_format=metadata.original_variable_types.get(name) or "",
            labels=labels.get(name, {}),
            measure=metadata.variable_measure.get(name, "unknown"),
            missing_ranges=metadata.missing_ranges.get(name, ()),
        )
        cells, labelled = _convert(variable, scheme, use_labels, origins, options, context)
        converted.append(cells)
        labelled_rows.append(labelled)

    table = build_table(
        list(columns), converted, origins, where=str(path), stem=path.stem, options=options, context=context
    )
    if rows:
        table = replace(
            table,
            columns=dict(
                zip(table.columns, map(attach_labels, table.columns.values(), labelled_rows, strict=True), strict=True)
            ),
        )
    return replace(table, layouts=[FileLayout(encoding=guess.codec, encoding_doubt=guess.doubt)])


def _read_decoded(pyreadstat: Any, path: Path, scheme: str, encoding: str) -> tuple[dict[str, Any], Any, Guess]:
    """Return a file's columns and metadata, and the code page that was guessed if neither it nor the options name one."""
    with open_shared(path) as file:
        head = file.read(64)

    read = partial(_read, pyreadstat, path, scheme, head)
    if encoding or _declares_encoding(scheme, head):
        return *read(encoding), Guess()

    columns, metadata = read(_BYTES_AS_TEXT)
    raw = "\n".join(text for text in _iter_texts(columns, metadata) if not text.isascii()).encode(_BYTES_AS_TEXT)
    if not raw:
        return columns, metadata, Guess()

    del columns
    guess = guess_encoding([raw])
    return *read(guess.codec or "utf-8"), guess


def _declares_encoding(scheme: str, head: bytes) -> bool:
    """Return whether a file's format fixes its encoding. SAS transport files and those before Stata 14 do not."""
    if scheme == "stata":
        return head.startswith(_STATA_RELEASE) and head.removeprefix(_STATA_RELEASE) >= _FIRST_UNICODE_RELEASE
    return not head.startswith(b"HEADER")


def _iter_texts(columns: Mapping[str, Sequence[Any]], metadata: Any) -> Iterator[str]:
    """Yield a file's names, labels and strings."""
    yield from columns
    for labels in metadata.variable_value_labels.values():
        yield from labels.values()

    for name, values in columns.items():
        if metadata.readstat_variable_types[name] == "string":
            yield from filter(None, values)


def _call_reader(reader: Any, path: Path, **settings: Any) -> tuple[dict[str, Any], Any]:
    """Call one of pyreadstat's readers. Given a path on Windows, it fails while another program may write the file."""
    with open_shared(path) if WINDOWS else nullcontext(str(path)) as file:
        columns, metadata = reader(file, **settings)
    return columns, metadata


def _read(pyreadstat: Any, path: Path, scheme: str, head: bytes, encoding: str) -> tuple[dict[str, Any], Any]:
    """Return a file's columns and metadata. Its first bytes tell a portable or transport file from a native one."""
    settings = {"output_format": "dict", "disable_datetime_conversion": True}
    if scheme == "spss" and not head.startswith(b"$FL"):
        return _call_reader(pyreadstat.read_por, path, **settings)

    if scheme == "sas":
        reader = pyreadstat.read_xport if head.startswith(b"HEADER") else pyreadstat.read_sas7bdat
    else:
        reader = pyreadstat.read_sav if scheme == "spss" else pyreadstat.read_dta
    read = partial(_call_reader, reader, path, encoding=encoding or None, **settings)

    # Check the declared size before any memory is allocated for it. SPSS's missing codes are only listed on request.
    _, declared = read(metadataonly=True, user_missing=True) if scheme == "spss" else read(metadataonly=True)
    declared_rows = max(declared.number_rows or 0, 0)
    limits.check_decompressed_size(path, 8 * declared_rows * declared.number_columns)

    columns, metadata = read()
    metadata.missing_ranges = declared.missing_ranges
    return columns, metadata


def _match_catalog(metadata: Any, formats: Mapping[str, Mapping[Any, str]]) -> dict[str, Mapping[Any, str]]:
    """Return each column's labels from a SAS catalog. A column names its format in any case, and perhaps with a width."""
    by_name = {strip_width(name): labels for name, labels in formats.items()}
    return {
        column: by_name.get(strip_width(display_format), {})
        for column, display_format in metadata.variable_to_label.items()
    }


def _convert(
    variable: _Variable,
    scheme: str,
    use_labels: bool | None,
    origins: RowOrigins,
    options: TableOptions,
    context: ReadContext,
) -> tuple[Sequence[Any], LabelledRows | None]:
    """Return a column as dates, durations, labels or plain values, and its rows' codes and labels if it has both."""
    name = variable.name
    if name in options.unread:
        return variable.values, None

    if scheme == "stata" and variable.display_format.replace("-", "").startswith("%tb"):
        warnings.warn(
            f"column '{name}' holds dates of a business calendar, which the file does not contain, so it is read as "
            "numbers of business days; to read dates, convert it with Stata's dofb()",
            stacklevel=2,
        )

    is_text = variable.is_text
    family = None if is_text else classify_format(scheme, variable.display_format)
    if family is None and not variable.labels:
        return variable.values, None
    if family is not None and is_unitless(name, options):
        raise reject_time_format(name, variable.display_format)

    missing_codes = _find_missing_codes(variable, options)
    # NaN is the only value that differs from itself.
    values = [None if value in missing_codes or value != value else value for value in variable.values]  # noqa: PLR0124
    if family is not None:
        return _convert_times(variable, values, family, origins, context), None

    # In a numeric column, the labels of tagged missing values such as .a have a letter as their code.
    labels = {
        code: label
        for code, label in variable.labels.items()
        if isinstance(code, str) == is_text and code not in missing_codes and code == code and label.strip()  # noqa: PLR0124
    }
    shows_labels = uses_labels(name, labels, variable.measure, use_labels, options)
    if not shows_labels and (not labels or use_labels is False):
        return values, None

    labelled = look_up_codes(values, labels, shows_labels=shows_labels)
    if not shows_labels:
        return values, labelled

    is_confirmed = use_labels or is_text or options.is_categorical(name)
    return apply_labels(name, labelled, context, warns=not is_confirmed), labelled


def _find_missing_codes(variable: _Variable, options: TableOptions) -> set[Any]:
    """Return the codes that the file declares as missing, and those that ``na_values`` names by their code or label."""
    na_values = options.spelling.custom_markers(variable.name)
    missing: set[Any] = {"", *na_values}
    for text in na_values:
        with suppress(ValueError):
            missing.add(options.spelling.parse_number(text))

    for code, label in variable.labels.items():
        is_declared = any(bounds["lo"] <= code <= bounds["hi"] for bounds in variable.missing_ranges)
        if is_declared or format_cell(label) in na_values:
            missing.add(code)
    return missing


def _convert_times(
    variable: _Variable, values: Sequence[Any], family: TimeFormat, origins: RowOrigins, context: ReadContext
) -> Sequence[str]:
    """Return a column's numbers as dates or durations.

    Raises:
        DataError: a number is outside the calendar. Under DP it is missing instead, because an error would reveal it.
    """
    cells, is_out_of_range = convert_counts(np.array(values, np.float64), family)
    if is_out_of_range.any() and not context.is_private:
        row = int(is_out_of_range.argmax())
        number = format_cell(values[row])
        raise DataError(
            f"column '{variable.name}' holds {number} ({origins[row]}), which in its format {variable.display_format} "
            f"is outside the years 1 to 9999; correct the format, or set na_values={number} if it means a missing value"
        )
    return cells
