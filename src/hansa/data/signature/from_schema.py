"""The signature of a networked run, built from the schema on which its sites agreed, and what that leaves it unable to do."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from msgspec import ValidationError, structs, to_builtins

from hansa.config import schema as settings
from hansa.core.table.run_schema import ColumnSchema, RunSchema, find_embedding
from hansa.data.codebook import CodebookEntry
from hansa.data.readers.detection.categories import fold
from hansa.data.readers.detection.record import PERCENTAGES, SHARED_PERCENT, get_formats
from hansa.data.readers.encoding.columns import identify_encoding
from hansa.data.readers.table_options import TableOptions
from hansa.data.readers.time_units import TIME_UNITS
from hansa.data.readers.value_format import ValueFormat
from hansa.data.signature.affine import list_columns, list_features
from hansa.data.signature.signature import Signature
from hansa.data.signature.vocabularies import make_vocabulary
from hansa.errors import join_names

STATISTICS_STAY: Final = "the statistics of standardize stay with the parties"
"""Why a model that was trained with ``standardize`` has no preprocessor outside the nodes."""


def build_signature(schema: RunSchema) -> Signature:
    """Return the signature of a model that is trained under ``schema``, with placeholders for undisclosed names."""
    names = schema.names.labels
    classes = [] if schema.classes is None else schema.classes.labels
    if not schema.is_table:
        return Signature(classes, [len(names)], names, {"columns": names, "scale": schema.divisor})

    columns = dict(zip(names, schema.columns, strict=True))
    options = _build_options(schema, columns)
    recipe: dict[str, Any] = {"columns": names, "reading": settings.write(options), **TIME_UNITS}

    declared_fills = [name for name, entry in options.codebook.items() if entry.fill is not None]
    if declared_fills:
        recipe["declared_fills"] = declared_fills
    if _list_unfilled(schema):
        recipe["imputes_partly"] = True

    if schema.embeddings:
        recipe["embeddings"] = to_builtins(schema.embeddings)
    if schema.variables is not None:
        definitions = [list(definition) for definition in schema.variables.definitions]
        recipe["variables"] = {"definitions": definitions, "categorical": list(schema.variables.categorical)}

    file_columns = _list_file_columns(schema)
    optional = [name for name, column in file_columns.items() if column.is_absent]
    if optional:
        recipe["optional"] = optional

    if all(column.unit != "%" for column in file_columns.values()):
        recipe |= PERCENTAGES

    formats = {name: _describe_format(column) for name, column in file_columns.items() if _describe_format(column)}
    if formats:
        recipe["detected"] = {"parties": {"columns": formats}}

    codes = []
    for name, column in columns.items():
        entry = options.codebook[name]
        codes.append(identify_encoding(entry if column.scale else None, entry.categories, options))

    features = list_features(recipe)
    return Signature(classes, [len(features)], features, recipe, codes=codes if any(codes) else [])


def read_schema(signature: Signature) -> RunSchema | None:
    """Return the columns, levels and classes of a trained model, which a warm start must keep; None if it names none.

    The signature may come from an uploaded file, so a malformed one gives None too.
    """
    try:
        reading = signature.recipe.get("reading", {})
        columns = list(list_columns(signature.recipe))
        names = make_vocabulary([column.name for column in columns], are_columns=True)
        classes = make_vocabulary([str(name) for name in signature.classes]) if signature.classes else None

        dates = {name for name, column in get_formats(signature.recipe).items() if column.dates}
        dates.update(reading.get("spelling", {}).get("parse_dates", ()))
        dates -= {name for name, _ in signature.recipe.get("variables", {}).get("definitions", ())}
        types = [
            ColumnSchema(
                levels=make_vocabulary(column.categories) if column.categories else None,
                dates="unambiguous" if column.name in dates else "",
                embedding=find_embedding(column.name, signature.recipe),
            )
            for column in columns
        ]

        schema = RunSchema(names, tuple(types), classes)
        if reading.get("categories") == "ordinal":
            return structs.replace(schema, encoding="ordinal")
        return structs.replace(schema, encoding="drop_first") if reading.get("drop_first") else schema
    except AttributeError, TypeError, ValueError, ValidationError:
        return None


def _build_options(schema: RunSchema, columns: dict[str, ColumnSchema]) -> TableOptions:
    """Return the options that read new rows as the sites read theirs."""
    codebook = {}
    for name, column in columns.items():
        if column.levels is not None:
            codebook[name] = CodebookEntry(tuple(column.levels.labels))
        elif column.scale is not None:
            codebook[name] = CodebookEntry(fill=column.scale.fill, mean=column.scale.mean, std=column.scale.std)
        else:
            codebook[name] = CodebookEntry()

    file_columns = _list_file_columns(schema)
    spelling = ValueFormat(
        na_values={name: column.na_values for name, column in file_columns.items() if column.na_values} or (),
        keep_default_na=schema.keeps_default_na,
        parse_dates=tuple(name for name, column in file_columns.items() if column.dates),
        date_format=schema.date_format,
    )

    # The sites' means stay with them, and the mean of the new rows would make one prediction depend on the others.
    # The recipe therefore says missing=drop, and ``imputes_partly`` marks that some columns are filled all the same.
    missing = "drop" if _list_unfilled(schema) else schema.missing
    is_partial = any(column.levels is not None and column.levels.is_partial for column in schema.columns)
    return TableOptions(
        target="",
        missing=missing,
        categories="ordinal" if schema.encoding == "ordinal" else "onehot",
        drop_first=schema.encoding == "drop_first",
        spelling=spelling,
        codebook=codebook,
        codebook_mismatch="adjust" if is_partial else "error",
    )


def _list_file_columns(schema: RunSchema) -> dict[str, ColumnSchema]:
    """Return the columns that a raw table must have, by name: those that the variables read, and the other features."""
    columns = dict(zip(schema.names.labels, schema.columns, strict=True))
    if schema.variables is None:
        return columns

    derived = {fold(name) for name, _ in schema.variables.definitions}
    features = {name: column for name, column in columns.items() if fold(name) not in derived}
    feature_keys = set(map(fold, features))
    return features | {
        name: column for name, column in schema.variables.inputs.items() if fold(name) not in feature_keys
    }


def _describe_format(column: ColumnSchema) -> dict[str, str]:
    unit = "%" if column.unit == SHARED_PERCENT else column.unit
    fields = {"decimal": column.decimal, "thousands": column.thousands, "unit": unit, "dates": column.dates}
    return {key: value for key, value in fields.items() if value}


def _list_unfilled(schema: RunSchema) -> list[str]:
    """Return the numeric columns in which each site imputes its own mean."""
    if schema.missing != "mean":
        return []
    return [
        name
        for name, column in zip(schema.names.labels, schema.columns, strict=True)
        if column.levels is None and (column.scale is None or column.scale.fill is None)
    ]


def explain_undisclosed(schema: RunSchema) -> str:
    """Return why the schema lacks what it takes to encode a raw table, with the remedy; empty if it lacks nothing."""
    if not schema.names.is_complete:
        return (
            "the parties do not disclose the names of their columns; list every column in the plan's codebook, or ask an"
            ' owner to add "columns" to share'
        )

    unknown = []
    for name, column in zip(schema.names.names, schema.columns, strict=True):
        lacks_levels = column.levels is not None and not column.levels.disclosed
        lacks_scale = bool(column.scale_digest) and column.scale is None
        if lacks_levels or lacks_scale:
            unknown.append(name)

    if unknown:
        return f"the parties do not disclose how they encode {_list(unknown)}; describe that in the plan's codebook"
    return ""


def list_limits(schema: RunSchema) -> list[str]:
    """Return the ways in which a model that can read a raw table still falls short of a simulated one, with remedies."""
    levels = {
        name: column.levels
        for name, column in zip(schema.names.labels, schema.columns, strict=True)
        if column.levels is not None
    }
    partial = [name for name, vocabulary in levels.items() if vocabulary.is_partial]
    unnamed = [name for name, vocabulary in levels.items() if not vocabulary.is_complete and name not in partial]
    remedy = "list all in the plan's codebook"
    # The sites do not say which category is rare, so the note cannot tell whether it is only the empty cell.
    category_remedy = f"an empty cell counts as the category 'missing'; to keep them, {remedy}"

    limits = []
    if partial:
        limits.append(
            f"categories of {_list(partial)} that too few people hold may be encoded as zero; {category_remedy}"
        )
    if unnamed:
        limits.append(
            f"the fetched model encodes as zero the categories of {_list(unnamed)} that too few people hold to be disclosed;"
            f" {category_remedy}"
        )
    if schema.classes is not None and not schema.classes.is_complete:
        limits.append(f"the fetched model has placeholders for the classes that are not disclosed; {remedy}")

    unfilled = _list_unfilled(schema)
    if unfilled:
        limits.append(
            f"the parties' means stay with them, so the fetched model skips rows that lack {_list(unfilled)}; set a fill"
            " for each in the plan's codebook"
        )
    return limits


def _list(names: Sequence[str]) -> str:
    return join_names([repr(name) for name in names])
