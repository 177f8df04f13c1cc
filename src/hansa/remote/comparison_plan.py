"""The plan that scores two finished models on the same rows, which must have trained neither.

The first model's plan defines the cohort, the target and the split. A site that trained either model scores its held-out
rows, so those must have been held out in both runs.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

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
from hansa.remote.evaluation_plan import FinishedModel, make_plan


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

    first: Any = plan.protocol
    second: Any = other_plan.protocol
    trained_sites = _join_trained_sites(first, second)

    holding_out = [site for site in sites if site in trained_sites and rows != "all"]
    if not sites and rows == "held_out":  # a local table may be any site's
        holding_out = list(trained_sites)

    obstacle = _explain_overlap(model, other, [trained_sites[site] for site in holding_out]) if holding_out else ""
    if holding_out and target:
        obstacle = "another target changes which rows are held out"
    if obstacle:
        raise ConfigError(
            f"the held-out rows of {join_names(holding_out)} may have trained one of the models, because {obstacle};"
            " name other sites with --parties, or offer new rows as a dataset and pass --rows all"
        )

    protocol = replace(
        first,
        trained_sites=trained_sites,
        knows_sites=first.knows_sites and second.knows_sites,
        chose_round=first.chose_round or second.chose_round,
        keeps_parts=bool(holding_out) and model.keeps_parts and other.keeps_parts,
        other_name=other.name,
        other_weights=second.weights,
        other_signature=second.signature,
        other_learner=None if other_plan.learner == plan.learner else other_plan.learner,
    )

    categorical = [
        *list_names(plan.preparation.get("encode", ())),
        *list_names(other_plan.preparation.get("encode", ())),
    ]
    preparation = dict(plan.preparation)
    if categorical:
        preparation["encode"] = list(dict.fromkeys(categorical))
    if BENDS in other_plan.preparation:
        preparation[BENDS] = True
    if holding_out and model.training is not None and has_site_keys(model.training):
        preparation["split_key"] = SITE_AND_CONTENT  # also at a site that has trained only the other model

    return replace(
        plan,
        protocol=protocol,
        purpose=f"Compare the finished models of {model.name[:80]} and {other.name[:80]} on the same rows.",
        features=tuple(dict.fromkeys((*plan.features, *other_plan.features))),
        variables={**other_plan.variables, **plan.variables},
        preparation=preparation,
    )


def _require_same_question(model: FinishedModel, other: FinishedModel, plan: Plan, other_plan: Plan) -> None:
    """Check that one table, prepared in one way, can serve both models."""
    classes, other_classes = (sorted(map(str, each.artifact.signature.classes)) for each in (model, other))
    shared_variables = plan.variables.keys() & other_plan.variables.keys()

    differs = {
        "targets": _get_target(plan) != _get_target(other_plan),
        "classes": classes != other_classes,
        "definitions of a variable": any(
            plan.variables[name] != other_plan.variables[name] for name in shared_variables
        ),
        "[embeddings]": plan.embeddings != other_plan.embeddings,
        "values of embed_whole": plan.study.embed_whole != other_plan.study.embed_whole,
    }
    for subject, is_different in differs.items():
        if is_different:
            raise ConfigError(f"{model.name} and {other.name} have different {subject}; evaluate each by itself")


def _get_target(plan: Plan) -> tuple[object, object]:
    options = get_stated_options(plan)
    return plan.target or plan.targets or options.get("target"), options.get("threshold")


def _join_trained_sites(first: ModelEvaluation, second: ModelEvaluation) -> dict[str, str]:
    """Return the sites that trained either model, each with its data's version; empty if that differs or is unknown."""
    joined = {**second.trained_sites, **first.trained_sites}
    return {
        site: version if second.trained_sites.get(site, version) == version else "" for site, version in joined.items()
    }


def _explain_overlap(model: FinishedModel, other: FinishedModel, versions: Sequence[str]) -> str:
    """Return why the first model's held-out rows may have trained a model, as a clause; empty if they have not.

    ``versions`` are those of :func:`_join_trained_sites`, for the sites that score their held-out rows.
    """
    for each in (model, other):
        if not each.has_repeatable_split:
            return f"the split of {each.name} cannot be repeated"

    plan, other_plan = model.training, other.training
    assert plan is not None and other_plan is not None, "a repeatable split has a plan"
    if _describe_split(plan) != _describe_split(other_plan):
        return "the two plans split the rows differently"
    if has_site_keys(plan) != has_site_keys(other_plan):
        return (
            "only one plan has the site's name in a row's key; to compare them, train again with the earlier run's"
            " [preparation] split_key"
        )

    kind = str(get_stated_options(plan).get("split_by", "random")).partition(":")[0]
    has_same_features = _list_features(model) == _list_features(other)
    drops_rows = any(get_stated_options(each).get("missing") == "drop" for each in (plan, other_plan))
    has_same_rows = plan.cohort == other_plan.cohort and (has_same_features or not drops_rows)
    if kind == "time":
        return "" if has_same_rows else "the plans select different rows, so their latest rows differ"
    if kind not in ("random", "group"):
        return ""  # a column marks the rows

    if not model.keeps_parts:
        is_unchanged = has_same_rows and all(versions)
        return "" if is_unchanged else "the runs had different rows, and no split_key"

    if is_keyed_by_content(plan) and not has_same_features:
        return "a row's key is its content, and the plans read different features; set [preparation] split_key to an ID"
    return ""


def _describe_split(plan: Plan) -> tuple[object, ...]:
    """Return the settings that choose the held-out rows, apart from whether a row's key includes its site."""
    split_key = plan.preparation.get("split_key")
    return (
        get_stated_options(plan).get("split_by", "random"),
        AUTO if split_key == SITE_AND_CONTENT else split_key,
        get_split_settings(plan),
    )


def _list_features(model: FinishedModel) -> list[str]:
    return sorted(make_plan(model).features)
