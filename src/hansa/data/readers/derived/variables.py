"""Computes a plan's variables from a raw table, in the same way for training rows and for the rows of a prediction."""

from __future__ import annotations

import warnings
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

from hansa.core.study import Study, add_variables
from hansa.core.study.embeddings import collapse_features
from hansa.core.study.faults import describe_fault, find_study_faults
from hansa.core.table.spelling import fold
from hansa.data.readers.derived.cells import restrict_format, to_cells
from hansa.data.readers.detection.record import get_formats
from hansa.data.readers.encoding.labelled_columns import settle_labels
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.table_evidence import attach_evidence, require_recorded_units
from hansa.data.readers.table_options import TableOptions
from hansa.data.readers.typed_table import build_typed_table, parse_formatted
from hansa.errors import DataError, nearest


def get_source_options(options: TableOptions) -> TableOptions:
    """Return the options of a table as it is before its study's variables are added.

    A codebook describes the columns that a model or a query reads. Its entry for a variable therefore does not describe a
    column of that name from which the variable is computed. A source may also name a variable as its target.
    """
    study = options.study
    if study == Study():
        return options

    codebook = {name: entry for name, entry in options.codebook.items() if study.find_variable(name) is None}
    source_options = replace(options, study=Study(), codebook=codebook)

    is_target_derived = study.find_variable(options.target) is not None
    if is_target_derived and options.target not in study.columns:
        return replace(source_options, target="")
    return source_options


def record_variables(study: Study, features: Collection[str], source_options: TableOptions) -> dict[str, Any]:
    """Return the recipe's entry from which :func:`derive_new_rows` computes the variables that the features need."""
    # New rows come without linked tables, so they must have the variables from those as columns.
    study = replace(study, variables=tuple(variable for variable in study.variables if not variable.link))
    variables = study.trace_variables(features)
    if not variables:
        return {}

    inputs = study.trace_columns(variable.name for variable in variables)
    categorical_columns = {
        fold(name) for _, name in source_options.named_columns if source_options.is_categorical(name)
    }
    categorical = sorted(
        name for name in inputs if source_options.is_categorical(name) or fold(name) in categorical_columns
    )

    # Recipes are stored with sorted keys, so the variables are a list, and each is its canonical SQL.
    definitions = [[variable.name, variable.expression.text] for variable in variables]
    return {"variables": {"definitions": definitions, "categorical": categorical}}


def get_recorded_study(recipe: Mapping[str, Any]) -> Study:
    """Return the variables that a recipe computes, as a study; it is empty if the recipe has none.

    A variable spells its columns as the plan does, and the rest of the recipe as some site does. So that every reader of
    the recipe sees one name for each column, the study has the recipe's spelling.
    """
    definitions = recipe.get("variables", {}).get("definitions", ())
    study = Study.from_dict({"variables": dict(definitions)})

    spellings = _spell_as_recipe(study.columns, recipe)
    if all(name == spelling for name, spelling in spellings.items()):
        return study

    respelled = {variable.name: variable.expression.rename_columns(spellings).text for variable in study.variables}
    return Study.from_dict({"variables": respelled})


def list_categorical_inputs(recipe: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the columns that a recipe's variables read as categories, spelled as in :func:`get_recorded_study`."""
    return tuple(_spell_as_recipe(recipe["variables"]["categorical"], recipe).values())


def _spell_as_recipe(names: Collection[str], recipe: Mapping[str, Any]) -> dict[str, str]:
    """Return, for each name, its spelling among the recipe's features and formats, or else the name itself."""
    if not names:
        return {}

    value_format = recipe.get("reading", {}).get("spelling", {})
    na_values = value_format.get("na_values", ())
    recorded = [
        *(na_values if isinstance(na_values, Mapping) else ()),
        *value_format.get("parse_dates", ()),
        *get_formats(recipe),
        *recipe.get("columns", ()),
    ]

    spellings = {fold(name): name for name in recorded}
    return {name: name if name in recorded else spellings.get(fold(name), name) for name in names}


def list_input_columns(recipe: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the columns that a table must have for a recipe: its features, with each variable replaced by what it reads."""
    columns = collapse_features(recipe["columns"], recipe.get("embeddings", ()))
    if "variables" not in recipe:
        return tuple(columns)
    return get_recorded_study(recipe).trace_columns(columns)


def get_input_options(recipe: Mapping[str, Any], study: Study, options: TableOptions) -> TableOptions:
    """Return the options that parse the columns from which a recipe's variables, its ``study``, are computed."""
    categorical = list_categorical_inputs(recipe)
    return TableOptions(target="", encode=categorical, spelling=options.spelling, inputs=study.columns)


def derive_new_rows(
    table: RawTable, recipe: Mapping[str, Any], options: TableOptions, name: str
) -> tuple[RawTable, TableOptions]:
    """Return new rows with a recipe's variables in place of any columns of their names, and the options that encode them.

    Args:
        table: the rows.
        recipe: a recipe that has variables.
        options: the recipe's options.
        name: the table's name, for error messages.

    Raises:
        DataError: a column is absent, cannot be parsed, or states another unit than in training.
    """
    study = get_recorded_study(recipe)
    table, input_options = attach_evidence(table, get_input_options(recipe, study, options))
    for column in study.columns:
        if column not in table.columns:
            hint = nearest(column, table.columns)
            raise DataError(f"{name} has no column '{column}', from which the model computes a variable: {hint}")

    inputs = replace(table, columns={column: table.columns[column] for column in study.columns})
    try:
        require_recorded_units(inputs, parse_formatted(inputs, input_options), input_options)
        typed = build_typed_table(inputs, input_options, {})
        extended = add_variables(study.variables, typed)
        computed = {variable.name: to_cells(extended[extended.resolve(variable.name)]) for variable in study.variables}
    except DataError as error:
        raise DataError(f"{name}: {error}") from None

    for fault in find_study_faults(study, typed):
        if fault.kind != "unlisted":  # the variable is then missing, which the encoder reports
            warnings.warn(f"{name}: {describe_fault(fault.kind, fault.column)}", stacklevel=2)

    others = {column: cells for column, cells in table.columns.items() if study.find_variable(column) is None}
    file_columns = [column for column in recipe["columns"] if study.find_variable(column) is None]
    spelling = restrict_format(options.spelling, file_columns)
    return settle_labels(replace(table, columns=others | computed), replace(options, spelling=spelling))
