"""The link between a table's options and the detection of its formats.

A single cell can be ambiguous: ``1,234`` and ``03/04/2020`` each have two readings. The *evidence* is what settles that:
the rest of the table, what the options say about each column, and the formats that were *recorded* in the recipe of the
training data. It is attached to ``options.spelling``, which says how values are written, so that the column parsers get it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from hansa.data.readers.column_source import Column
from hansa.data.readers.detection.dates import infer_order
from hansa.data.readers.detection.evidence import ColumnFormat, Evidence
from hansa.data.readers.detection.names import match_columns
from hansa.data.readers.detection.numbers import DECIMAL_MARKS
from hansa.data.readers.detection.record import build_record, get_formats, get_units, require_same_units
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.table_options import TableOptions
from hansa.data.readers.time_units import warn_of_hours
from hansa.errors import DataError
from hansa.migrations.percentages import reads_fractions
from hansa.migrations.recipes import list_unitless_columns


def list_named_columns(options: TableOptions) -> dict[str, None]:
    """Return the columns that the options name, as an ordered set."""
    named = [column for _, column in options.named_columns]
    return dict.fromkeys([*named, *options.inputs])


def attach_evidence(table: RawTable, options: TableOptions) -> tuple[RawTable, TableOptions]:
    """Return the table with its columns spelled as in the options, and the options with the table's evidence."""
    table = match_columns(table, list_named_columns(options))

    # The codebook declares the categories of some columns. Its other columns are numeric, unless `encode` names them.
    declared = {name: code.categories for name, code in options.codebook.items() if code.categories}
    numeric_in_codebook = options.codebook.keys() - declared.keys() - set(options.encode)
    has_classes = options.task != "regression" and options.threshold is None and not (options.event or options.exposure)
    evidence = Evidence(
        table,
        table.layouts,
        target=options.target if has_classes else "",
        numeric={*numeric_in_codebook, options.weight, options.exposure},
        declared=declared,
        unread={*options.drop, *options.ids, *options.encode, *declared, options.party},
        recorded=options.spelling.evidence.recorded,
        unitless=options.spelling.evidence.unitless,
        reads_fractions=options.spelling.evidence.reads_fractions,
    )

    return table, replace(options, spelling=replace(options.spelling, evidence=evidence))


def record_detection(table: RawTable, columns: Mapping[str, Column]) -> dict[str, Any]:
    """Return the recipe's ``detected`` entry, or nothing if every file is plain.

    Raises:
        DataError: the files' rows of units disagree.
    """
    columns_with_units = {name for layout in table.layouts for name in layout.units}
    for name in columns_with_units:
        pairs = zip(table.files, table.layouts, strict=True)
        unit_by_file = {file: layout.units[name] for file, layout in pairs if name in layout.units}
        require_same_units(name, unit_by_file)

    record = build_record(table.files, table.layouts, {name: column.formats for name, column in columns.items()})
    return {"detected": record} if record else {}


def recall_formats(options: TableOptions, recipe: Mapping[str, Any]) -> TableOptions:
    """Return the options for inference, in which the training formats only settle what a new file leaves ambiguous."""
    value_format = options.spelling
    recorded = get_formats(recipe)
    detected_dates = [name for name, column in recorded.items() if column.dates]
    date_columns = (*value_format.parse_dates, *detected_dates)

    # An explicit date format is recorded as the order of day, month and year that it implies.
    order = infer_order(value_format.date_format)
    if order:
        recorded |= {name: ColumnFormat(dates=order) for name in value_format.parse_dates}

    # Separators that detection can find by itself move from the options to the recorded formats.
    decimal = value_format.decimal
    thousands = value_format.thousands
    are_detectable = decimal in DECIMAL_MARKS and thousands in ("", ".", ",", "'", " ")
    if are_detectable:
        if "," in (decimal, thousands):  # Only a comma's meaning needs to be recorded.
            for name in options.codebook.keys() - set(date_columns):
                column = recorded.get(name, ColumnFormat())
                recorded[name] = replace(column, decimal=decimal, thousands=thousands or column.thousands)
        value_format = replace(value_format, decimal=".", thousands="")

    value_format = replace(value_format, parse_dates=date_columns)
    unitless = list_unitless_columns(replace(options, spelling=value_format), recipe)
    evidence = Evidence(recorded=recorded, unitless=unitless, reads_fractions=reads_fractions(recipe))
    return replace(options, spelling=replace(value_format, evidence=evidence))


def require_same_percentages(model_recipe: Mapping[str, Any], data_recipe: Mapping[str, Any]) -> None:
    """Check that a model reads percentages on the scale of data that has been parsed without its recipe.

    Raises:
        DataError: the model divides them by 100, and the data has some.
    """
    percentages = [name for name, unit in get_units(data_recipe).items() if unit == "%"]
    if percentages and reads_fractions(model_recipe):
        raise DataError(
            f"column '{percentages[0]}' holds percentages, of which 35% is read as 35, but the model read it as 0.35; "
            "train the model again"
        )


def require_recorded_units(table: RawTable, columns: Mapping[str, Column], options: TableOptions) -> None:
    """Check that new rows state no other unit than the training data did.

    Raises:
        DataError: a unit differs.
    """
    warn_of_hours(columns.values(), options)

    recorded = options.spelling.evidence.recorded or {}
    for name, column in get_formats(record_detection(table, columns)).items():
        if column.unit and name in recorded and recorded[name].unit:
            require_same_units(name, {"the new rows": column.unit, "the training data": recorded[name].unit})
