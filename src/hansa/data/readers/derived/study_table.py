"""Builds the dataset on which a plan with a cohort, variables or modelling options trains.

The *study table* holds the cohort's rows, with the features, the target and the columns that split or weight the rows. It is
encoded like any other table, so imputation, categories and scales are fitted on the cohort alone.

The dataset keeps the source's whole table for queries, without the variables. A query applies its plan's study to that
table itself (see :class:`hansa.data.forms.Tables`), because its answer also counts the rows that the criteria exclude.

In a vertical plan, a party applies only the definitions whose columns it holds. It keeps its ids, and may have no target.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from hansa.config import schema
from hansa.core.embedding_progress import track_column
from hansa.core.plurals import format_count
from hansa.core.row_keys import NO_SPLIT_KEY, SITE_AND_CONTENT
from hansa.core.study import Study, add_variables, find_exclusions, restrict_study
from hansa.core.study.selection import require_column
from hansa.core.table import IN_COHORT, Table
from hansa.core.table.spelling import fold
from hansa.core.tensor import Array
from hansa.data.codebook import CodebookEntry
from hansa.data.dataset import Dataset
from hansa.data.raw import RawData
from hansa.data.read_context import ReadContext
from hansa.data.readers.cells.typed import NumberCells, take_cells
from hansa.data.readers.column_source import Column
from hansa.data.readers.derived import embeddings, private_cohort, row_keys, stand_ins
from hansa.data.readers.derived.cells import restrict_format, to_cells
from hansa.data.readers.derived.plan_options import apply_plan_options, list_empty_dates
from hansa.data.readers.derived.variables import record_variables
from hansa.data.readers.encoding.columns import MISSING_CATEGORY, parse_column
from hansa.data.readers.encoding.labels import encode_labels, select_labelled
from hansa.data.readers.encoding.provenance import Provenance
from hansa.data.readers.raw_source import RowFolders
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.row_screening import find_valid_rows, mark_screened
from hansa.data.readers.table import attach_source, build_prepared, check_options, list_feature_columns
from hansa.data.readers.table_evidence import attach_evidence, record_detection
from hansa.data.readers.table_options import TableOptions
from hansa.data.readers.typed_table import build_typed_table, parse_formatted
from hansa.data.train_test_split import get_split_column
from hansa.errors import DataError


def build_with_study(
    table: RawTable,
    options: TableOptions,
    source_options: TableOptions,
    name: str,
    held_out: int,
    context: ReadContext,
    folders: RowFolders,
) -> Dataset:
    """Do as :func:`hansa.data.readers.table.build_prepared` does, for options that hold a study.

    ``source_options`` describe the table before the study applies, and have its evidence.

    Raises:
        DataError: a definition reads a column that the table lacks, or the study table cannot be encoded.
    """
    check_options(table, source_options, name)
    source = build_typed_table(table, source_options, {})

    study = restrict_study(options.study, source)
    if study.is_vertical and not study and not study.options:
        return build_prepared(
            table, replace(options, study=Study(), spelling=source_options.spelling), name, held_out, context
        )

    try:
        dataset = _build_dataset(
            table, source, replace(options, study=study), source_options, name, held_out, context, folders
        )
        return replace(dataset, raw=replace(dataset.raw, study=options.study))
    except DataError as error:
        if str(error).startswith(name):
            raise
        raise DataError(f"{name}: {error}") from None


def _build_dataset(
    table: RawTable,
    source: Table,
    options: TableOptions,
    source_options: TableOptions,
    name: str,
    held_out: int,
    context: ReadContext,
    folders: RowFolders,
) -> Dataset:
    study = options.study
    extended = add_variables(study.variables, source.hide_auxiliary())
    target = _find_target(study, extended, options, context)
    targets = _find_targets(study, extended, context)
    options = apply_plan_options(options, extended)

    # The other columns of a class folder say whose image it is, so they are features only if the plan lists them.
    source_features = ["path"] if folders.are_class_folders else list_feature_columns(table, source_options)
    offered = _list_features(study, extended, source_features, targets or [target])
    all_features = [name for name in offered if name not in (*options.drop, *_list_other_roles(options))]

    # A backbone's features need neither screening nor a private setup, so they join the table just before it is encoded.
    to_embed = embeddings.find_embedded(study, extended, all_features)
    features = [name for name in all_features if name not in to_embed]

    parsed_columns = [*features, target] if target else features
    study_table = _assemble_columns(table, extended, parsed_columns, options)
    study_options = _adapt_options(options, study_table, extended, target)
    if target:
        study_options = private_cohort.settle_task(study_options, extended, context.task)
    if context.is_private:
        study_table, study_options = private_cohort.settle_types(study_table, study_options, extended, parsed_columns)

    undeclared = stand_ins.list_undeclared(features, study_options, source_options, context) if context.surveys else []
    study_options = stand_ins.add_entries(study_options, undeclared)
    if context.surveys:  # the classes are stand-ins until the private setup has learned them
        study_options = replace(study_options, positive_class="")

    in_cohort = np.flatnonzero(find_exclusions(study.cohort, extended) == IN_COHORT)
    provenance = Provenance.of(table, source_options, held_out)

    # An invalid label must show before the backbone has run.
    labels = encode_labels(extended, targets, in_cohort, table.origins, context) if targets else np.zeros(0)

    # Under DP, the time that the backbone takes must not tell the size of the cohort.
    embedded = {}
    for index, (stored, (column, backbone)) in enumerate(to_embed.items()):
        inputs = embeddings.read_cells(table, stored, source_options, None if context.is_private else in_cohort)
        with track_column(index, count=len(to_embed)):
            embedded[stored] = embeddings.embed_column(
                column, backbone, inputs, folders, context, whole=study.embed_whole
            )
        embeddings.warn_of_partial_cells(embedded[stored])

    rows = embeddings.select_training_rows(
        embedded.values(), in_cohort, study_options, context, has_other_features=bool(features)
    )
    rows = _screen(study_table, study_options, extended, rows, provenance, context)
    if target and study.options and not context.is_private:
        rows = _select_labelled(study_table, study_options, rows, name)
    if targets:
        rows = select_labelled(labels, rows, name, context)
    train_rows = rows[~provenance.is_test[rows]]

    # Under differential privacy, an error would tell whether anyone meets the criteria.
    is_placeholder = context.is_private and not len(train_rows)
    if is_placeholder:
        rows = train_rows = np.zeros(1, np.intp)
        cohort_table = private_cohort.make_placeholder(
            study_table, study_options, extended, parsed_columns, context.classes
        )
    else:
        _require_rows(train_rows, provenance, study)
        cohort_table = _take_rows(study_table, rows)

    if embedded:
        cohort_table = embeddings.add_features(cohort_table, all_features, embedded, None if is_placeholder else rows)
        study_options = embeddings.add_fills(study_options, embedded.values())

    if targets:
        cohort_labels = np.zeros((1, len(targets)), np.int64) if is_placeholder else labels[rows]
        label_cells = dict(zip(targets, map(NumberCells, cohort_labels.T), strict=True))
        cohort_table = replace(cohort_table, columns={**cohort_table.columns, **label_cells})
        study_options = replace(study_options, targets=tuple(targets))

    cohort_table, study_options = attach_evidence(mark_screened(cohort_table, context), study_options)
    cohort_table, cells = stand_ins.take_cells_out(cohort_table, study_options, undeclared)
    dataset = build_prepared(cohort_table, study_options, name, held_out=len(rows) - len(train_rows), context=context)
    if is_placeholder:
        dataset.x[:] = np.nan  # DP-SGD gives such an example a zero gradient
        cells = {column: stand_ins.blank(values) for column, values in cells.items()}
    if context.surveys:
        dataset = stand_ins.attach_cells(dataset, cells)

    split_key = str(dict(study.options).get("split_key", NO_SPLIT_KEY))
    if split_key != NO_SPLIT_KEY and not (is_placeholder or context.surveys or dataset.raw.error):
        keys = row_keys.compute_row_keys(
            dataset,
            table,
            train_rows if dataset.raw.kept is None else train_rows[dataset.raw.kept],
            source_options,
            key_column=row_keys.find_key_column(split_key, extended, source_options),
            parsed_columns=[*parsed_columns, *targets],
            embedded_columns=list(embedded),
        )
        is_keyed_by_content = dataset.split_by == "random" and dataset.raw.person_hashes is None
        keys_need_site = split_key == SITE_AND_CONTENT and is_keyed_by_content
        dataset = replace(dataset, raw=replace(dataset.raw, row_keys=keys, keys_need_site=keys_need_site))

    empty_dates = list_empty_dates(study, extended, features, is_private=context.is_private)
    recipe = _extend_recipe(dataset, table, extended, study, features, source_options, empty_dates)
    recipe |= embeddings.record_embeddings(embedded.values())
    dataset = replace(dataset, recipe=recipe, raw=_link_to_source(dataset, source, train_rows, provenance))
    if dataset.raw.source is None:
        return dataset

    # A model computes its variables itself, so a prediction needs the file's own columns. Only its labels may be derived.
    if target:
        table = replace(table, columns={**table.columns, target: study_table.columns[target]})
    return attach_source(dataset, table, replace(source_options, target=target), train_rows)


def _find_target(study: Study, table: Table, options: TableOptions, context: ReadContext) -> str:
    target = study.target or options.target
    if study.targets or (not target and study.is_vertical):
        return ""
    if context.allows_unlabelled and (not target or table.resolve(target) not in table):
        return ""
    if not target:
        raise DataError('training needs a target; set target = "NAME" at the top of the plan, or target= in the source')
    return require_column(target, table, "the target is")


def _find_targets(study: Study, table: Table, context: ReadContext) -> list[str]:
    """Return the table's spelling of the study's ``targets``; none for a public table that has no labels."""
    if context.allows_unlabelled and not any(table.resolve(name) in table for name in study.targets):
        return []
    return [require_column(name, table, "one of the targets is") for name in study.targets]


def _list_features(study: Study, table: Table, source_features: Sequence[str], targets: Sequence[str]) -> list[str]:
    """Return the plan's features, or else every column and variable that cannot give a target away.

    Raises:
        DataError: a listed feature is absent, or it is ambiguous whether a variable is one.
    """
    if study.features:
        features = [require_column(name, table, "one of the features is") for name in study.features]
        for target in targets:
            if target in features:
                raise DataError(f"'{target}' is the target, so it cannot also be one of the features")
        return features

    target_columns = {table.resolve(name) for name in study.trace_columns(targets)}
    target_variables = {table.resolve(variable.name) for variable in study.trace_variables(targets)}
    variables = [table.resolve(variable.name) for variable in study.variables]

    outcomes = target_columns | {table.target}
    for name in variables:
        shared = outcomes.intersection(map(table.resolve, study.trace_columns([name])))
        if shared and name not in target_variables:
            remedy = f'set target = "{name}" to predict it, or list the features in the plan'
            if study.is_vertical:
                remedy = f"set target={name} in the source to predict it, or remove it"
            raise DataError(
                f"the variable '{name}' reads '{min(shared)}', which is a target or determines one, so as a feature it"
                f" could give the target away; {remedy}"
            )

    candidates = dict.fromkeys([*source_features, *variables])
    return [name for name in candidates if name not in target_columns | target_variables]


def _list_other_roles(options: TableOptions) -> list[str]:
    """Return the columns that training reads, but not as a feature or the target."""
    split_column = get_split_column(options.split_by)
    roles = (options.party, options.weight, split_column, options.person, options.event, options.exposure)
    return [name for name in (*roles, *options.ids) if name]


def _assemble_columns(table: RawTable, extended: Table, names: Sequence[str], options: TableOptions) -> RawTable:
    """Return all rows with these columns and variables, and with the columns to which the options give another role."""
    columns = {name: to_cells(extended[name]) if name in extended.variables else table.columns[name] for name in names}

    columns |= {name: table.columns[name] for name in _list_other_roles(options) if name not in columns}

    # The units and formats of the source's columns are recorded once, from the source's table.
    layouts = [replace(layout, units={}) for layout in table.layouts]
    return replace(table, columns=columns, layouts=layouts)


def _adapt_options(options: TableOptions, study_table: RawTable, extended: Table, target: str) -> TableOptions:
    """Return the options of the study table: those of the source that still apply, and the variables' own levels."""
    file_columns = [name for name in study_table.columns if name not in extended.variables]
    codebook = {extended.resolve(name): entry for name, entry in options.codebook.items()}
    codebook = {name: entry for name, entry in codebook.items() if name in study_table.columns}

    # Every party gets the levels that a definition lists, also those that none of its rows has.
    for name in study_table.columns.keys() & extended.variables:
        levels = _list_levels(options.study, name, extended, is_target=name == target)
        if levels and name not in codebook:
            has_missing_level = options.missing in ("mean", "keep") and name != target
            codebook[name] = CodebookEntry(_add_missing_level(levels) if has_missing_level else levels)

    return replace(
        options,
        study=Study(),
        tables=(),
        target=target,
        drop=(),
        encode=tuple(name for name in options.encode if name in file_columns),
        spelling=restrict_format(options.spelling, file_columns),
        codebook=codebook,
    )


def _list_levels(study: Study, name: str, table: Table, *, is_target: bool) -> tuple[str, ...]:
    """Return the values to which a variable's definition limits it: its labels, or 0 and 1 for a condition as the target."""
    variable = study.find_variable(name)
    assert variable is not None
    if is_target and variable.expression.is_condition:
        return ("0", "1")

    # Declared levels count as public. Those that a variable inherits from a column are the site's, and so are not declared.
    labels = {fold(text) for definition in study.trace_variables([name]) for text in definition.expression.strings}
    levels = table[name].order
    return levels if labels.issuperset(map(fold, levels)) else ()


def _add_missing_level(levels: tuple[str, ...]) -> tuple[str, ...]:
    return levels if MISSING_CATEGORY in levels else (*levels, MISSING_CATEGORY)


def _screen(
    table: RawTable, options: TableOptions, source: Table, rows: Array, provenance: Provenance, context: ReadContext
) -> Array:
    """Return those of the cohort's rows that row screening keeps, which are all of them without differential privacy."""
    if not context.is_private:
        return rows

    is_test = provenance.is_test[rows]
    train_rows = rows[~is_test]
    valid_rows = train_rows[find_valid_rows(_take_rows(table, train_rows), options, context)]
    usable_rows = private_cohort.select_usable_rows(table, options, source, valid_rows)
    return np.concatenate([usable_rows, rows[is_test]])


def _select_labelled(table: RawTable, options: TableOptions, rows: Array, name: str) -> Array:
    """Return those of the rows that have a target, and warn of the others. Nothing can be learned from them."""
    if options.missing not in ("mean", "keep"):
        return rows

    cohort, options = attach_evidence(_take_rows(table, rows), options)
    is_unlabelled = parse_column(options.target, cohort, options).absent if len(rows) else np.zeros(0, bool)
    if is_unlabelled.all() or not is_unlabelled.any():
        return rows

    count = format_count(int(is_unlabelled.sum()), "row")
    warnings.warn(f"{name}: left out {count} without a value of the target '{options.target}'", stacklevel=2)
    labelled: Array = rows[~is_unlabelled]
    return labelled


def _require_rows(train_rows: Array, provenance: Provenance, study: Study) -> None:
    """Check that the cohort leaves each party of the source a row, because a party cannot train on none."""
    is_party_row = ~provenance.is_test & ~provenance.owner_missing
    emptied = np.setdiff1d(provenance.owner[is_party_row], provenance.owner[train_rows])
    if len(emptied):
        party = provenance.parties[int(emptied[0])]
        criteria = ", ".join(f"'{criterion.name}'" for criterion in study.cohort)
        raise DataError(f"no row of '{party}' meets all criteria ({criteria}); relax one, or leave that site out")


def _take_rows(table: RawTable, rows: Array) -> RawTable:
    if len(rows) == len(table.origins):
        return table

    columns = {name: take_cells(cells, rows) for name, cells in table.columns.items()}
    return replace(table, columns=columns, origins=table.origins.select(rows))


def _extend_recipe(
    dataset: Dataset,
    table: RawTable,
    extended: Table,
    study: Study,
    features: Sequence[str],
    source_options: TableOptions,
    empty_dates: Sequence[str],
) -> dict[str, Any]:
    """Return the recipe with the study's variables, and the formats of the source's columns that it reads."""
    read_columns = set(map(extended.resolve, [*study.trace_columns(features), *study.columns]))
    read_columns -= set(map(extended.resolve, dict(study.embeddings)))  # a detected unit would quote a text
    inputs = replace(table, columns={name: cells for name, cells in table.columns.items() if name in read_columns})
    detection = _record_formats(table, parse_formatted(inputs, source_options), study, extended)

    recipe = {key: value for key, value in dataset.recipe.items() if key != "detected"}

    # New rows are written as the source's are, so the recipe needs its value format, and not that of the study table.
    if "reading" in recipe:
        reading = {key: value for key, value in recipe["reading"].items() if key != "spelling"}
        date_columns = dict.fromkeys([*source_options.spelling.parse_dates, *empty_dates])
        spelling = schema.write(replace(source_options.spelling, parse_dates=tuple(date_columns)))
        recipe["reading"] = {**reading, "spelling": spelling} if spelling else reading

    return recipe | detection | record_variables(study, features, source_options)


def _record_formats(table: RawTable, parsed: dict[str, Column], study: Study, extended: Table) -> dict[str, Any]:
    """Record the formats of the parsed columns and of the linked variables, which a model reads as columns.

    Such a variable bears the units of the columns that it reads, so that the sites compare them in the run's schema.
    """
    stated_units = {fold(name): unit for name, unit in table.layouts[0].units.items()}
    units = {}
    for variable in study.variables:
        if variable.link is None:
            continue

        name = extended.resolve(variable.name)
        parsed.pop(name, None)
        if extended[name].kind == "date" or extended[name].is_duration:
            cells = replace(table, columns={name: to_cells(extended[name])})
            parsed[name] = parse_column(name, cells, TableOptions(""))

        with_units = [column for column in map(fold, variable.link.qualified_columns) if column in stated_units]
        if with_units:
            units[name] = ", ".join(stated_units[column] for column in with_units)

    layouts = [replace(layout, units={**layout.units, **units}) for layout in table.layouts]
    return record_detection(replace(table, layouts=layouts), parsed)


def _link_to_source(dataset: Dataset, source: Table, train_rows: Array, provenance: Provenance) -> RawData:
    """Return the dataset's raw data with the source's whole table in place of the study table."""
    kept = train_rows if dataset.raw.kept is None else train_rows[dataset.raw.kept]
    table = source.take(np.flatnonzero(~provenance.is_test))
    owners = provenance.party_names if dataset.party else None
    return replace(dataset.raw, table=table, kept=kept, owners=owners)
