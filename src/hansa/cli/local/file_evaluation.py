"""Scores a finished model on a local table, which is prepared as a site's would be."""

from __future__ import annotations

import filecmp
import glob
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from msgspec import structs

from hansa.config.file_patterns import match_paths, match_tables
from hansa.config.source_strings import Source
from hansa.core.assessment import Assessment
from hansa.core.examples import RowProblems
from hansa.core.table.spelling import fold
from hansa.data.raw import Address
from hansa.data.readers import inference_rows
from hansa.data.readers.building import build_dataset
from hansa.data.readers.raw_source import RawSource
from hansa.data.readers.shared_options import parse_table_options
from hansa.data.site.binding import Binding
from hansa.data.site.preparation import PreparedSite, prepare_site
from hansa.data.site.reading import make_context
from hansa.data.site.request import DataRequest
from hansa.data.train_test_split import get_split_column
from hansa.errors import ConfigError, DataError, join_names
from hansa.horizontal.model_evaluation import ModelEvaluation, Rows, describe_problems
from hansa.learners.evaluation.assessing import assess_scores
from hansa.learners.evaluation.finished_models import add_difference, predict_rows, sum_site_scores
from hansa.learners.evaluation.score_bands import MIN_PEOPLE
from hansa.learners.evaluation.subgroups import GroupedScores, add_subgroups, score_by_value
from hansa.learners.survival import find_horizon
from hansa.plan import Plan
from hansa.plan.preparation import get_stated_options, has_site_keys, read_source_options
from hansa.plan.source_choices import keep_source_choices
from hansa.remote.comparison_plan import make_comparison_plan
from hansa.remote.evaluation_plan import (
    FinishedModel,
    add_subgroup_column,
    has_dropped_incomplete_rows,
    make_plan,
    require_unseen_rows,
)


def evaluate_file(
    model: FinishedModel,
    file: Path,
    *,
    rows: Rows = "auto",
    target: str = "",
    other: FinishedModel | None = None,
    by: str = "",
) -> Assessment:
    """Return a model's results on a table, with its difference from ``other`` or its subgroups ``by`` a column.

    The options are those of :func:`~hansa.remote.evaluation_plan.make_plan`.

    Raises:
        HansaError: the target is unknown, or the table does not fit the model.
    """
    if other is None:
        plan = add_subgroup_column(make_plan(model, target=target), by)
    else:
        plan = make_comparison_plan(model, other, rows=rows, target=target)

    is_class_folder = bool(plan.embeddings) and file.is_dir() and inference_rows.holds_images(file)
    if not plan.study.predicted and "target" not in get_stated_options(plan) and not is_class_folder:
        raise ConfigError("the model does not record the name of its target; name the column with --target")

    has_survival_times = find_horizon(model.artifact.learner, model.artifact.params) is not None
    if has_survival_times and "event" not in get_stated_options(plan):
        raise ConfigError(
            "the run's plan does not name the column of events, so every row would count as one; train with event under"
            " [preparation], or evaluate at the nodes"
        )

    is_held_out = rows == "held_out"
    if is_held_out:
        require_unseen_rows(model, [file.name])

    site_name = _name_site(plan, file) if is_held_out and has_site_keys(plan) else ""
    recipe = model.artifact.inference_recipe
    if is_class_folder:
        site = prepare_site(Binding(str(Source("images", str(file)))), DataRequest.of(plan, party=site_name))
    else:
        site = _prepare_table(plan, file, recipe, is_held_out, site_name)

    shard = site.get_shard(site.examples)
    scored_model = (model.artifact.learner, model.artifact.params)
    layout, examples, scores = predict_rows(scored_model, shard, is_held_out)
    if (is_held_out and not len(shard.test)) or not len(examples.drop_zero_weights()):
        raise DataError(f"the plan's split holds out no row of {file}; use --rows all")

    assessment = assess_scores(layout, examples, scores, "file")
    if by:
        assert isinstance(plan.protocol, ModelEvaluation)
        assessment = _add_subgroups(assessment, score_by_value(scored_model, shard, is_held_out), plan.protocol.by)

    overlaps = [_describe_overlap(model, file, is_held_out)]
    if other is not None:
        other_model = (other.artifact.learner, other.artifact.params)
        totals = sum_site_scores(scored_model, other_model, shard, is_held_out)
        assessment = add_difference(assessment, totals, other.name)
        overlaps.append(_describe_overlap(other, file, is_held_out))

    caveats = [
        *dict.fromkeys(overlaps),
        *describe_problems(shard.row_problems or RowProblems()),
        *assessment.caveats,
    ]
    if plan.cohort:
        caveats.append("only the rows in the plan's study cohort count")
    if model.training is None:
        caveats.append("a model file records no study cohort, so none was applied")
    return structs.replace(assessment, is_held_out=is_held_out, caveats=caveats)


def _add_subgroups(assessment: Assessment, scored: GroupedScores, column: str) -> Assessment:
    """Return the assessment with its subgroups, which have at least ten people as they do at the sites."""
    grouping = scored.choose_own_grouping(lambda totals: totals.people >= MIN_PEOPLE)
    masks = list(grouping.divide(scored.values))

    results = [
        assess_scores(scored.layout, scored.examples.subset(mask), scored.scores[mask], "file") for mask in masks
    ]
    return add_subgroups(assessment, column, grouping, list(map(scored.sum_rows, masks)), results)


def _name_site(plan: Plan, file: Path) -> str:
    """Return the site whose name is in the keys of a file's rows; empty if a simulation has divided that one file.

    Raises:
        ConfigError: the file is named after no site, so its held-out rows are unknown.
    """
    assert isinstance(plan.protocol, ModelEvaluation)
    sites = list(plan.protocol.trained_sites)
    name = file.name if file.is_dir() else file.stem
    if name in sites:
        return name

    has_drawn_parties = plan.data is not None and plan.data.partition is not None and "client-0" in sites
    if has_drawn_parties and _has_single_table(plan):
        return ""

    raise ConfigError(
        f"the run held out rows by their content and their site's name, but '{name}' is not one of its sites"
        f" ({join_names(sites)}); pass one site's rows in a file that is named after that site"
    )


def _has_single_table(plan: Plan) -> bool:
    """Return whether the plan's source is one table, and does not name each row's site."""
    assert plan.data is not None
    location = plan.data.parsed_source.location
    return not read_source_options(plan.data).get("party") and not glob.has_magic(location)


def _prepare_table(
    plan: Plan, file: Path, recipe: Mapping[str, Any], is_held_out: bool, site_name: str
) -> PreparedSite:
    table, name, options = inference_rows.read_table(file, recipe)
    columns = set(map(fold, table.columns))
    if not is_held_out:
        plan = _omit_split(plan, columns)

    # A local table has no linked tables, so it must have the variables from those as columns.
    linked = {variable.name for variable in plan.study.variables if variable.link}
    plan = replace(plan, variables={name: value for name, value in plan.variables.items() if name not in linked})

    # The file is parsed as for a prediction, so the binding only supplies the defaults of the split.
    request = DataRequest.of(plan, party=site_name)
    binding = Binding("csv:table")
    person = _find_person(plan, columns)
    dates = tuple(column for column in options.spelling.parse_dates if fold(column) in columns)
    spelling = replace(options.spelling, parse_dates=dates)

    # The held-out rows are those of the training only if the same incomplete rows are left out first.
    site_options = {} if plan.data is None else plan.data.sites.get(site_name or file.stem, {})
    source_options = {"missing": "drop"} if has_dropped_incomplete_rows(recipe) else site_options
    study = keep_source_choices(request.study, source_options if is_held_out else {})

    options = replace(parse_table_options(person=person, study=study), spelling=spelling)
    raw = RawSource([table], [], options, name, folders=[inference_rows.find_folder(file)])
    dataset, _ = build_dataset(raw, make_context(binding, request))
    return prepare_site(binding, request, source=dataset)


def _find_person(plan: Plan, columns: set[str]) -> str:
    """Return the ``person`` column of the plan's source, if it is among the folded ``columns``."""
    if plan.data is None:
        return ""

    person = str(Address(plan.data.parsed_source, plan.data.options).all_options.get("person", ""))
    return person if fold(person) in columns else ""


def _omit_split(plan: Plan, columns: set[str]) -> Plan:
    """Return the plan without its ``split_by``, unless the file has its groups, which the interval must know."""
    split_by = str(get_stated_options(plan).get("split_by", ""))
    if split_by.startswith("group:") and fold(get_split_column(split_by)) in columns:
        return plan
    return replace(plan, preparation={**plan.preparation, "split_by": "random"})


def _describe_overlap(model: FinishedModel, file: Path, is_held_out: bool) -> str:
    """Say whether the rows may have trained the model. A model keeps no record of single rows, so only the file can tell."""
    if not _is_training_file(model, file):
        return "if any of these rows or people trained the model, the figures are too optimistic"
    if is_held_out and model.keeps_parts:
        return (
            "these rows were held out in the run, unless their keys have changed or a site's owner split them otherwise"
        )
    if is_held_out:
        return "these are the run's test rows only if this file was one site, unchanged, and the run had no DP"
    return (
        "warning: the plan trains on this file, so the figures are too optimistic if the run did; try --rows held_out"
    )


def _is_training_file(model: FinishedModel, file: Path) -> bool:
    """Return whether a file has the content of one that the training plan's source names."""
    if model.training is None or model.training.data is None or not file.exists():
        return False

    pattern = model.training.data.parsed_source.location
    if file.is_dir():
        return file.resolve() in (Path(match).resolve() for match in match_paths(pattern))
    return any(filecmp.cmp(file, other, shallow=False) for other in match_tables(pattern))
