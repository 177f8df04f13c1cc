"""How a plan turns the rows of each site's table into examples.

An owner's binding says where the rows are, how to parse them, and what is visible. The remaining options of a table source
are modelling choices, so they belong to the plan, and one binding serves every plan. A plan states them in its
``[preparation]`` table, or in the source of its ``[data]`` table.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import parse_qsl

from hansa.config.source_strings import TABLE_SCHEMES, add_scheme, split_source
from hansa.core.learner import Learner, TreeLearner
from hansa.errors import nearest

if TYPE_CHECKING:
    from hansa.plan.plan import Plan

AUTO: Final = "auto"
"""The value of ``missing`` and ``standardize`` that leaves the choice to the learner."""
OUTCOME_OPTIONS: Final = ("task", "threshold", "event", "event_value", "exposure")
OPTIONS: Final = (
    *("drop", "encode", "categories", "drop_first", "missing", "standardize", "split_by", "weight"),
    *OUTCOME_OPTIONS,
)
"""The options of a table source that a plan decides, besides its ``target``."""


def check_preparation(preparation: Mapping[str, Any]) -> list[str]:
    """Return an error for each key of a ``[preparation]`` table that is no modelling option."""
    return [
        f"[preparation] has no setting '{key}'; {nearest(key, OPTIONS)}" for key in preparation if key not in OPTIONS
    ]


def get_stated_options(plan: Plan) -> dict[str, Any]:
    """Return the modelling options that a plan states, in ``[preparation]`` or in its source."""
    options: dict[str, Any] = {}
    if plan.data is not None:
        scheme, _, query = split_source(add_scheme(plan.data.source))
        if scheme in TABLE_SCHEMES:
            options = {**dict(parse_qsl(query)), **plan.data.options}

    stated = {key: value for key, value in options.items() if key == "target" or key in OPTIONS}
    return stated | {key: value for key, value in plan.preparation.items() if value != AUTO or key not in stated}


def resolve_options(plan: Plan) -> dict[str, Any]:
    """Return the modelling options with which each site reads its table for a plan that trains a learner."""
    if "learner" not in plan.protocol.uses:
        return {}

    options = get_stated_options(plan)
    if options.get("missing") == AUTO:
        options["missing"] = "keep" if isinstance(plan.learner, TreeLearner) else "mean"
    if options.get("standardize") == AUTO:
        options["standardize"] = "none"
    return options


def adapt_to_outcome(plan: Plan) -> Learner:
    """Return the plan's learner. Trees that have the default loss get the one for the outcome that the plan states."""
    learner: Any = plan.learner
    if not isinstance(plan.learner, TreeLearner) or not getattr(learner, "infers_loss", False):
        return plan.learner

    options = get_stated_options(plan)
    if options.get("event"):
        loss = "cox"
    elif options.get("exposure"):
        loss = "poisson"
    elif plan.preparation and options.get("task") == "regression":  # earlier releases read 0 and 1 as classes even then
        loss = "squared_error"
    else:
        return plan.learner

    adapted: Learner = replace(learner, loss=loss)
    return adapted
