"""Builds the plan with which ``hansa evaluate`` compares two finished models on the same rows.

:func:`~hansa.remote.evaluation_plan.make_plan` gives each model an evaluation plan, and this module merges the two. The
first model's plan defines the cohort, the target and the train/test split. The second adds its model, and the columns and
variables that it reads.

A comparison is fair only on rows that trained neither model. A site that took part in neither run can score all its rows.
A site that trained either model scores only its *held-out* rows, the test part of its split, so both runs must have held out
those same rows. Most of this module decides whether they did, and rejects the comparison if that is not certain.

For example, two runs with the same split, in which a hash of the patient's ID chooses the held-out rows, can be compared
even if the tables grew in between. Two runs with different seeds cannot: a test row of one may have trained the other.
A model whose rows stay in their part, train or test, when other rows change is said to *keep parts*.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from hansa.core.row_keys import SITE_AND_CONTENT
from hansa.errors import ConfigError, join_names
from hansa.horizontal.model_evaluation import ModelEvaluation, Rows
from hansa.plan import Plan
from hansa.plan.preparation import (
    AUTO,
    BENDS,
    get_split_settings,
    get_stated_options,
    has_site_keys,
    is_keyed_by_content,
    list_names,
)
from hansa.remote.evaluation_plan import FinishedModel, has_dropped_incomplete_rows, make_plan


def make_comparison_plan(
    model: FinishedModel, other: FinishedModel, *, rows: Rows = "auto", target: str = "", sites: Sequence[str] = ()
) -> Plan:
    """Return the plan that compares two models, without their files. The options are those of :func:`make_plan`.

    Raises:
        ConfigError: the models answer different questions, or some of the rows may have trained one of them.
    """
    plan = make_plan(model, rows=rows, target=target, sites=sites)
    other_plan = make_plan(other, rows=rows, target=target, sites=sites)
    _require_same_question(model, other, plan, other_plan)

    evaluation = _get_evaluation(plan)
    other_evaluation = _get_evaluation(other_plan)
    trained_sites = _merge_trained_sites(evaluation.trained_sites, other_evaluation.trained_sites)

    held_out_sites = _list_held_out_sites(trained_sites, sites, rows)
    if held_out_sites:
        is_data_unchanged = all(trained_sites[site] for site in held_out_sites)
        _require_unseen_rows(model, other, held_out_sites, target, is_data_unchanged=is_data_unchanged)

    comparison = replace(
        evaluation,
        trained_sites=trained_sites,
        knows_sites=evaluation.knows_sites and other_evaluation.knows_sites,
        chose_round=evaluation.chose_round or other_evaluation.chose_round,
        keeps_parts=bool(held_out_sites) and model.keeps_parts and other.keeps_parts,
        other_name=other.name,
        other_weights=other_evaluation.weights,
        other_signature=other_evaluation.signature,
        other_learner=None if other_plan.learner == plan.learner else other_plan.learner,
    )

    preparation = _merge_preparations(plan.preparation, other_plan.preparation)
    features = dict.fromkeys([*plan.features, *other_plan.features])
    return replace(
        plan,
        protocol=comparison,
        purpose=f"Compare the finished models of {model.name[:80]} and {other.name[:80]} on the same rows.",
        features=tuple(features),
        variables={**other_plan.variables, **plan.variables},
        preparation=preparation,
    )


# Merging the two evaluation plans


def _get_evaluation(plan: Plan) -> ModelEvaluation:
    assert isinstance(plan.protocol, ModelEvaluation)
    return plan.protocol


def _require_same_question(model: FinishedModel, other: FinishedModel, plan: Plan, other_plan: Plan) -> None:
    """Check that both models predict the same thing, and that one table, prepared in one way, can serve both."""
    shared_variables = plan.variables.keys() & other_plan.variables.keys()
    variables_differ = any(plan.variables[name] != other_plan.variables[name] for name in shared_variables)

    differs = {
        "targets": _get_target(plan) != _get_target(other_plan),
        "classes": _list_classes(model) != _list_classes(other),
        "definitions of a variable": variables_differ,
        "[embeddings]": plan.embeddings != other_plan.embeddings,
        "values of embed_whole": plan.study.embed_whole != other_plan.study.embed_whole,
    }
    for subject, is_different in differs.items():
        if is_different:
            raise ConfigError(f"{model.name} and {other.name} have different {subject}; evaluate each by itself")


class _Target(NamedTuple):
    """What a plan predicts: one column or several, and the threshold that turns a number into two classes, if any."""

    columns: object
    threshold: object


def _get_target(plan: Plan) -> _Target:
    options = get_stated_options(plan)
    columns = plan.target or plan.targets or options.get("target")
    return _Target(columns=columns, threshold=options.get("threshold"))


def _list_classes(model: FinishedModel) -> list[str]:
    return sorted(str(name) for name in model.artifact.signature.classes)


def _merge_trained_sites(versions: Mapping[str, str], other_versions: Mapping[str, str]) -> dict[str, str]:
    """Return the sites that trained either model, each with the version of the data on which it did.

    A version is empty if it is unknown, or if the site's data changed between the two runs.

    >>> _merge_trained_sites({"north": "v1", "south": "v1"}, {"south": "v2", "west": "v1"})
    {'south': '', 'west': 'v1', 'north': 'v1'}
    """
    merged = dict(other_versions)
    for site, version in versions.items():
        has_changed = site in other_versions and other_versions[site] != version
        merged[site] = "" if has_changed else version
    return merged


def _merge_preparations(preparation: Mapping[str, Any], other: Mapping[str, Any]) -> dict[str, Any]:
    """Return the first plan's ``[preparation]``, with what the second model needs in order to read the same table."""
    merged = dict(preparation)

    categorical = list_names(preparation.get("encode", ())) + list_names(other.get("encode", ()))
    if categorical:
        merged["encode"] = list(dict.fromkeys(categorical))

    if BENDS in other:  # the second model reads further inputs that bend each number
        merged[BENDS] = True
    return merged


# Checking that the scored rows trained neither model


def _list_held_out_sites(trained_sites: Mapping[str, str], invited_sites: Sequence[str], rows: Rows) -> list[str]:
    """Return the sites that trained a model, and whose held-out rows are to be scored."""
    if rows == "all":
        return []
    if invited_sites:
        return [site for site in invited_sites if site in trained_sites]

    # Without invited sites, a local table is scored, and it may be that of any site.
    return list(trained_sites) if rows == "held_out" else []


def _require_unseen_rows(
    model: FinishedModel, other: FinishedModel, held_out_sites: Sequence[str], target: str, *, is_data_unchanged: bool
) -> None:
    """Check that the rows which these sites will hold out were held out in both training runs.

    Args:
        model, other: the two models.
        held_out_sites: the sites that score their held-out rows.
        target: the column that replaces the trainings' target; empty for none.
        is_data_unchanged: whether each of these sites is known to have had one version of its data in the trainings.
    """
    if target:
        reason = "another target changes which rows are held out"
    else:
        reason = _explain_overlap(model, other, is_data_unchanged=is_data_unchanged)

    if reason:
        raise ConfigError(
            f"the held-out rows of {join_names(held_out_sites)} may have trained one of the models, because {reason};"
            " name other sites with --parties, or offer new rows as a dataset and pass --rows all"
        )


def _explain_overlap(model: FinishedModel, other: FinishedModel, *, is_data_unchanged: bool) -> str:
    """Return why the first model's held-out rows may have trained a model, as a clause; empty if they have not."""
    for finished in (model, other):
        if not finished.has_repeatable_split:
            return f"the split of {finished.name} cannot be repeated"

    # First, both trainings must have split their rows by the same rule.
    training = model.training
    other_training = other.training
    assert training is not None and other_training is not None, "a repeatable split has a plan"

    split = _get_split(training)
    if split != _get_split(other_training):
        return "the two plans split the rows differently"
    if has_site_keys(training) != has_site_keys(other_training):
        return (
            "only one plan has the site's name in a row's key; to compare them, train again with the earlier run's"
            " [preparation] split_key"
        )

    # Second, that rule must have chosen the same rows, although the plans may select different rows and columns.
    # A plan that drops incomplete rows keeps other rows when it reads other features.
    has_same_features = _list_features(model) == _list_features(other)
    drops_rows = _drops_incomplete_rows(model) or _drops_incomplete_rows(other)
    has_same_rows = training.cohort == other_training.cohort and (has_same_features or not drops_rows)

    if split.kind == "time":
        # The latest rows are held out, and which those are depends on the other rows. A table that has only grown
        # is safe, because its latest rows are later than all that either run trained on.
        return "" if has_same_rows else "the plans select different rows, so their latest rows differ"

    if split.kind not in ("random", "group"):
        # A column marks the held-out rows, so nothing else matters.
        return ""

    if not model.keeps_parts:
        # Without a split_key, rows are held out by their position in a shuffle, which any other row can change.
        return "" if has_same_rows and is_data_unchanged else "the runs had different rows, and no split_key"

    # With a split_key, a hash of each row's own key decides, so only that key must be the same in both runs.
    if is_keyed_by_content(training) and not has_same_features:
        return "a row's key is its content, and the plans read different features; set [preparation] split_key to an ID"
    return ""


class _Split(NamedTuple):
    """The settings by which a training chose its held-out rows.

    Args:
        split_by: the rule, such as ``random`` or ``group:patient``.
        split_key: what identifies a row; see :mod:`hansa.core.row_keys`.
        fraction_and_seed: the test fraction and the seed, where they differ from the defaults.
    """

    split_by: object
    split_key: object
    fraction_and_seed: Mapping[str, Any]

    @property
    def kind(self) -> str:
        """The rule without its column, such as ``group``."""
        kind, _, _ = str(self.split_by).partition(":")
        return kind


def _get_split(training: Plan) -> _Split:
    # Whether a row's key includes its site's name is compared separately, because that has a remedy of its own.
    split_key = training.preparation.get("split_key")
    if split_key == SITE_AND_CONTENT:
        split_key = AUTO

    return _Split(
        split_by=get_stated_options(training).get("split_by", "random"),
        split_key=split_key,
        fraction_and_seed=get_split_settings(training),
    )


def _drops_incomplete_rows(model: FinishedModel) -> bool:
    """Return whether a training left out incomplete rows, as its plan or its sites' own sources asked."""
    is_dropped_by_plan = model.training is not None and get_stated_options(model.training).get("missing") == "drop"
    return is_dropped_by_plan or has_dropped_incomplete_rows(model.artifact.signature.recipe)


def _list_features(model: FinishedModel) -> list[str]:
    return sorted(make_plan(model).features)
