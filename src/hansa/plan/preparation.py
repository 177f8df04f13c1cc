"""How a plan turns the rows of each site's table into examples.

An owner's binding says where the rows are, how to parse them, and what is visible. The remaining options of a table source
are modelling choices, so they belong to the plan, and one binding serves every plan. A plan states them in its
``[preparation]`` table, or in the source of its ``[data]`` table.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final, TypeAlias

from hansa.core.capabilities import get_learner_facts
from hansa.core.horizon import parse_horizon
from hansa.core.introspection import get_field_values
from hansa.core.learner import Learner, TreeLearner
from hansa.core.protocol import Protocol, get_protocol_facts
from hansa.core.row_keys import NO_SPLIT_KEY, SITE_AND_CONTENT
from hansa.core.table.spelling import fold
from hansa.errors import nearest
from hansa.plan.data_spec import DataSpec

AUTO: Final = "auto"
"""The value of ``missing`` and ``standardize`` that leaves the choice to each site's source, or else to the learner."""
ENCODING_OPTIONS: Final = ("drop", "encode", "categories", "drop_first", "missing", "standardize", "task")
"""The options that say how columns become features and targets."""
OUTCOME_OPTIONS: Final = (
    *("task", "threshold", "positive_class", "exposure"),
    *("event", "event_value", "competing_value", "horizon"),
)
"""The options that describe the target."""
OPTIONS: Final = tuple(dict.fromkeys((*ENCODING_OPTIONS, *OUTCOME_OPTIONS, "split_by", "weight")))
"""The options of a table source that a plan decides, besides its ``target``."""
BENDS: Final = "bends"
"""The setting that gives each number a further input; see :mod:`hansa.plan.bends`."""
NON_NEGATIVE: Final = "non_negative"
"""The setting that says that the target is never negative, so that the model predicts 0 in place of a negative value."""
MODEL_SETTINGS: Final = (BENDS, NON_NEGATIVE)
"""The settings that the model applies, and not the reader of a table."""
_SETTINGS: Final = (*OPTIONS, "split_key", "dates", *MODEL_SETTINGS)
"""The settings of ``[preparation]``. A source has only the :data:`OPTIONS`."""
_LIST_SETTINGS: Final = ("drop", "encode", "dates", "event_value", "competing_value")
_CHOICES: Final = {
    "missing": (AUTO, "error", "drop", "mean", "keep"),
    "standardize": (AUTO, "none", "global", "party"),
    "categories": ("onehot", "ordinal"),
    "task": (AUTO, "classification", "regression"),
}


PlanParts: TypeAlias = Any
"""A :class:`~hansa.plan.Plan`. It calls these functions while it is constructed, so they cannot import its class."""


def is_vertical(protocol: Protocol) -> bool:
    """Return whether a protocol's parties hold different columns of the same rows."""
    terms = protocol.terms()
    return terms.common is not None or terms.rows_a_day is not None or get_protocol_facts(protocol).reads_source


def prepares_examples(protocol: Protocol) -> bool:
    """Return whether a protocol's sites train a learner on the same columns, so that a plan can prepare them all."""
    return "learner" in protocol.uses and not is_vertical(protocol) and not protocol.terms().has_devices


def check_preparation(protocol: Protocol, preparation: Mapping[str, Any]) -> list[str]:
    """Return the errors in a ``[preparation]`` table that show without the data."""
    errors = []
    for key, value in preparation.items():
        items = value if isinstance(value, list | tuple) and key in _LIST_SETTINGS else [value]
        if key not in _SETTINGS:
            errors.append(f"[preparation] has no setting '{key}'; {nearest(key, _SETTINGS)}")
        elif key == "split_key" and is_vertical(protocol):
            errors.append(
                "[preparation] split_key is for horizontal plans; a vertical one has protocol.align.split_key"
            )
        elif key == "dates" and is_vertical(protocol):
            errors.append(
                "[preparation] dates makes sites agree on a column's type, which a vertical plan does not need"
            )
        elif key in MODEL_SETTINGS and is_vertical(protocol):
            errors.append(f"[preparation] {key} is for horizontal plans; remove it")
        elif key in MODEL_SETTINGS and not isinstance(value, bool):
            errors.append(f"[preparation] {key} must be true or false, not {value!r}")
        elif key in _CHOICES and value not in _CHOICES[key]:
            errors.append(f"[preparation] {key} must be one of {', '.join(_CHOICES[key])}, not {value!r}")
        elif not all(isinstance(item, str | int | float) for item in items):
            errors.append(f"[preparation] {key} cannot be {value!r}; hansa list csv describes the option")
        elif value not in (AUTO, SITE_AND_CONTENT) and not prepares_examples(protocol) and not is_vertical(protocol):
            errors.append(f"[preparation] {key} is for training at sites; set it in each site's source")
    return errors


def get_split_settings(plan: PlanParts) -> dict[str, Any]:
    """Return the ``test`` fraction and the ``seed`` of a plan's ``[data]`` table, unless they are the defaults."""
    spec = plan.data or DataSpec()
    return {name: getattr(spec, name) for name in ("test", "seed") if getattr(spec, name) != getattr(DataSpec, name)}


def list_selecting_options(plan: PlanParts) -> dict[str, tuple[str, ...]]:
    """Return the settings with which a plan chooses, weights or labels rows, as text, each with the column that it reads.

    They can set a few people apart as a cohort can, so an owner approves them as definitions.
    """
    if not prepares_examples(plan.protocol):
        return {}

    selecting: dict[str, tuple[str, ...]] = {}
    for option, value in (get_stated_options(plan) | get_split_settings(plan)).items():
        if option in ("positive_class", "dates") or (
            option == "split_key" and value in (AUTO, NO_SPLIT_KEY, SITE_AND_CONTENT)
        ):
            continue  # these set nobody apart

        column = str(value) if option in ("target", "weight", "event", "exposure", "split_key") else ""
        if option == "split_by":
            _, _, column = str(value).partition(":")
        if option not in ENCODING_OPTIONS:
            selecting[f"{option} = {value}"] = (column,) if column else ()
    return selecting


def may_read_table(data: DataSpec | None) -> bool:
    """Return whether a plan with this ``[data]`` table trains on the rows of tables, or leaves that open."""
    return data is None or data.parsed_source.is_table


def read_source_options(data: DataSpec | None) -> dict[str, Any]:
    """Return the options of a plan's source of tables, from its query and from its ``[data]`` table."""
    if data is None:
        return {}

    source = data.parsed_source
    return {**source.options, **data.options} if source.is_table else {}


def get_stated_options(plan: PlanParts) -> dict[str, Any]:
    """Return the modelling options that a plan states, in ``[preparation]`` or in its source."""
    options = read_source_options(plan.data)
    stated = {key: value for key, value in options.items() if key == "target" or key in OPTIONS}
    source_target = str(stated.get("target", ""))
    is_replaced = bool(source_target) and plan.study.replaces_target(source_target)
    if is_replaced:
        stated = {key: value for key, value in stated.items() if key not in OUTCOME_OPTIONS}

    dropped = [*list_names(stated.get("drop", ())), *list_names(plan.preparation.get("drop", ()))]
    stated |= {key: value for key, value in plan.preparation.items() if value != AUTO or key not in stated}
    stated = {key: value for key, value in stated.items() if key not in MODEL_SETTINGS}

    # A source's own target is never a feature, so it must not become one at a node whose binding names none.
    is_among_targets = fold(source_target) in map(fold, plan.study.targets)
    if is_replaced and plan.study.predicted and not plan.features and not is_among_targets:
        dropped.append(source_target)
    return stated | {"drop": dropped} if dropped else stated


def list_names(value: Any) -> list[str]:
    """Return the columns in the value of an option such as ``drop``: a list, or names that are separated by commas."""
    names = value if isinstance(value, list | tuple) else str(value).split(",")
    return [str(name).strip() for name in names if name != ""]


def has_split_key(plan: PlanParts) -> bool:
    """Return whether a horizontal plan holds rows out by their keys, and not by their position in the table."""
    return bool(plan.preparation.get("split_key", NO_SPLIT_KEY) != NO_SPLIT_KEY)


def has_site_keys(plan: PlanParts) -> bool:
    """Return whether the name of a row's site helps to decide if the row is held out."""
    return plan.preparation.get("split_key") == SITE_AND_CONTENT and is_keyed_by_content(plan)


def is_keyed_by_content(plan: PlanParts) -> bool:
    """Return whether a row's content is its key, because the plan names no identifier, person, group or other split."""
    is_random = get_stated_options(plan).get("split_by", "random") == "random"
    names_person = bool(read_source_options(plan.data).get("person"))
    return plan.preparation.get("split_key") in (AUTO, SITE_AND_CONTENT) and is_random and not names_person


def get_group_column(plan: PlanParts) -> str:
    """Return the column by whose groups a horizontal plan splits its examples; empty if it has none."""
    kind, _, column = str(get_stated_options(plan).get("split_by", "")).partition(":")
    return column if kind == "group" and prepares_examples(plan.protocol) else ""


def resolve_options(plan: PlanParts) -> dict[str, Any]:
    """Return the modelling options with which each site reads its table for a plan that trains a learner."""
    if "learner" not in plan.protocol.uses:
        return {}

    options = get_stated_options(plan)
    agreed = plan.protocol.scaling_request  # the model itself applies what the sites agree on
    has_trees = isinstance(plan.learner, TreeLearner)

    is_scale_free = has_trees and options.get("standardize") == "global"
    if agreed.standardizes or is_scale_free or options.get("standardize") == AUTO:
        options["standardize"] = "none"

    if agreed.imputes or options.get("missing") == AUTO:
        model_takes_gaps = agreed.imputes or has_trees or scores_encoded_model(plan)
        needs_every_value = options.get("standardize") == "party"
        options["missing"] = "keep" if model_takes_gaps and not needs_every_value else "mean"
    return options


def scores_encoded_model(plan: PlanParts) -> bool:
    """Return whether the plan scores a finished model whose own preprocessor encodes the sites' rows."""
    scored_model = get_protocol_facts(plan.protocol).scored_model
    return scored_model is not None and bool(scored_model.signature)


def adapt_to_outcome(plan: PlanParts) -> Learner:
    """Return the plan's learner, with the loss and the lower bound that suit the outcome that the plan states."""
    learner = _adapt_loss(plan)
    if NON_NEGATIVE in plan.preparation and can_bound_predictions(learner):
        return replace(learner, non_negative=plan.preparation[NON_NEGATIVE])  # type: ignore[type-var]
    return learner


def can_bound_predictions(learner: Learner) -> bool:
    """Return whether a learner can keep its predictions from falling below 0."""
    return get_learner_facts(learner).non_negative is not None and NON_NEGATIVE in get_field_values(learner)


def _adapt_loss(plan: PlanParts) -> Learner:
    """Return the plan's learner. One that leaves its loss open gets the one for the outcome that the plan states."""
    learner: Learner = plan.learner
    facts = get_learner_facts(learner)
    options = get_stated_options(plan)
    has_open_trees = isinstance(learner, TreeLearner) and facts.infers_loss

    if options.get("exposure") and has_open_trees:
        return replace(learner, loss="poisson")  # type: ignore[type-var]
    if "horizon" not in get_field_values(learner):
        return replace(learner, loss="cox") if options.get("event") and has_open_trees else learner  # type: ignore[type-var]

    # The Cox loss needs all rows of a risk set in one place, as when each site grows trees of its own.
    can_use_cox = bool(get_field_values(plan.protocol).keys() & {"bagging", "cyclic"}) and plan.protocol.apart
    if facts.loss == "cox" and can_use_cox and not options.get("horizon"):
        return learner

    leaves_loss_open = facts.infers_loss or facts.loss in ("auto", "mse")
    if facts.loss not in ("cox", "survival") and not (options.get("event") and leaves_loss_open):
        return learner

    settings: dict[str, Any] = {"loss": "survival"}
    if options.get("horizon"):
        settings["horizon"] = parse_horizon(options["horizon"])
        settings["competing_event"] = bool(list_names(options.get("competing_value", ())))
    return replace(learner, **settings)  # type: ignore[type-var]
