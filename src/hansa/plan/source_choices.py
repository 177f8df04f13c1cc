"""The options that a site's own source keeps, because the plan leaves them at ``"auto"``.

An owner who binds a table with ``missing=drop`` has made a choice, and a plan that says nothing of gaps has made none. The
plan cannot know each binding, so it resolves ``"auto"`` for a source that is silent, and lists the choices that win over
that. Each site then compares the list with its own source.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from hansa.core.learner import TreeLearner
from hansa.core.study import Study
from hansa.plan.preparation import AUTO, PlanParts, get_stated_options, scores_encoded_model

SOURCE_CHOICES: Final = "source_choices"
"""The entry of a study's ``options`` that holds the result of :func:`list_source_choices`."""


def list_source_choices(plan: PlanParts) -> tuple[str, ...]:
    """Return the options, such as ``"missing=drop"``, that win over a horizontal plan's defaults if a source states them.

    It omits ``missing=mean`` and ``standardize=global`` if the sites agree on pooled means and scales anyway.
    """
    stated = get_stated_options(plan)
    agreed = plan.protocol.scaling_request

    choices = []
    if stated.get("missing") == AUTO:
        choices.append("missing=drop")
        if not scores_encoded_model(plan):  # a finished model treats the remaining gaps itself
            choices += ["missing=error", "missing=keep"]
            choices += [] if agreed.imputes else ["missing=mean"]

    # A source standardizes only complete columns, so it cannot if the plan states missing=keep.
    if stated.get("standardize") == AUTO and stated.get("missing") != "keep":
        choices.append("standardize=party")
        if not agreed.standardizes and not isinstance(plan.learner, TreeLearner):
            choices.append("standardize=global")

    return tuple(choices)


def keep_source_choices(study: Study, source_options: Mapping[str, Any]) -> Study:
    """Return the study with which a site reads a source that has these options.

    >>> study = Study().with_options({"missing": "keep", SOURCE_CHOICES: ["missing=drop"]})
    >>> keep_source_choices(study, {"missing": "drop"}).options
    (('missing', 'drop'),)
    """
    options = dict(study.options)
    choices = options.pop(SOURCE_CHOICES, ())
    kept = {option: value for option, value in source_options.items() if isinstance(value, str)}
    kept = {option: value for option, value in kept.items() if f"{option}={value}" in choices}

    if "standardize" in kept and options.get("missing") == "keep":  # the site's own moments need every value
        options["missing"] = "mean"
    return replace(study, options=tuple((options | kept).items()))
