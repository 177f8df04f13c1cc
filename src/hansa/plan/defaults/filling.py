"""Gives a plan the defaults for the settings that it leaves open. A stated value wins, and None leaves a setting open."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import reduce
from operator import or_
from typing import Any

from hansa.config import registry, schema
from hansa.config.stated import is_stated
from hansa.core.pipeline import stages
from hansa.core.stated_settings import get_stated_names
from hansa.errors import PlanError
from hansa.plan.checkpoints import add_implied
from hansa.plan.defaults import conditions
from hansa.plan.defaults.draft import PlanDraft
from hansa.plan.defaults.setting_paths import has_setting, states_setting, with_setting
from hansa.plan.defaults.table import DEFAULTS, PARTS, Default, Part
from hansa.plan.preparation import may_read_table, prepares_examples


def fill_defaults(given: PlanDraft, stated_fields: Collection[str]) -> PlanDraft:
    """Return a plan with the defaults that depend on its parts.

    Args:
        given: the plan as its user wrote it. Its components know which of their settings were stated.
        stated_fields: the names of the plan's own fields that were stated.

    Raises:
        PlanError: a protected default does not suit the plan, which must therefore state the weaker method.
    """
    plan = _fill_own_fields(given, stated_fields)
    plan = fill_parts(plan, PARTS)
    _reject_unstated_histograms(plan)
    return _fill_budget(plan)


def fill_parts(given: PlanDraft, parts: Collection[Part]) -> PlanDraft:
    """Return a plan in which these parts have their defaults."""
    plan = given
    for row in DEFAULTS.rows:
        if row.part in parts and _concerns(row, plan):
            filled_part = _fill_part(row, getattr(plan, row.part), getattr(given, row.part))
            plan = replace(plan, **{row.part: filled_part})

    return plan


def is_new_part(part: object, former_parts: Sequence[object]) -> bool:
    """Return whether a part that replaces another in a resolved plan has yet to get its defaults.

    ``dataclasses.replace`` keeps a component's class and its stated settings, among which the filled-in defaults count. So a
    component is derived from a former one of its class if it states all that this one did. Any other component is new.

    Args:
        part: a protocol, learner, aggregation or budget.
        former_parts: the part that it replaces, both before and after the plan adapted it.
    """
    former_components = [component for former in former_parts for component in stages(former)]

    def is_derived(component: object) -> bool:
        stated = set(get_stated_names(component) or ())
        of_same_class = [former for former in former_components if type(former) is type(component)]
        return any(stated.issuperset(get_stated_names(former) or ()) for former in of_same_class)

    return not all(map(is_derived, stages(part)))


def _fill_own_fields(plan: PlanDraft, stated_fields: Collection[str]) -> PlanDraft:
    """Return the plan with the defaults for its fields other than the components."""
    is_horizontal = prepares_examples(plan.protocol)

    preparation = dict(DEFAULTS.preparation)
    if is_horizontal and may_read_table(plan.data):
        preparation |= DEFAULTS.horizontal_preparation
    changes: dict[str, Any] = {"preparation": {**preparation, **plan.preparation}}

    if is_horizontal and "require_same_classes" not in stated_fields:
        changes["require_same_classes"] = True
    if plan.embeddings and plan.embed_whole is None:
        changes["embed_whole"] = True

    # An empty table leaves the models to each site. A fleet's model is exported, so no other machine loads its base.
    declines_pinning = "checkpoints" in stated_fields and not plan.checkpoints
    if not declines_pinning and not plan.facts.fleet.population:
        changes["checkpoints"] = add_implied(vars(plan))

    return replace(plan, **changes)


def _reject_unstated_histograms(plan: PlanDraft) -> None:
    """Raise ``PlanError`` if the sites cannot propose a plan's trees, and it has chosen no other way to grow them."""
    if not (conditions.has_no_budget(plan) and conditions.leaves_growth_open(plan)):
        return
    if is_stated(plan.protocol, "propose_trees"):  # a filled-in default counts as stated
        return

    # Another library's trees cannot be grown from histograms either, and the protocol names what they need.
    if schema.display_name(type(plan.learner)) == "boosted_trees":
        mistake = (
            "forests and the absolute error need exact histograms, from which the server can read"
            " single people's outcomes; to accept that, set propose_trees = false under [protocol]"
        )
        raise PlanError([mistake])


def _fill_budget(plan: PlanDraft) -> PlanDraft:
    """Return the plan with a default budget, if it is a fleet's plan that asks for DP but has neither a budget nor noise."""
    table = DEFAULTS.budgets.get(plan.protocol_name)
    has_dp = conditions.has_budget(plan) or conditions.has_noise_stage(plan)
    is_private_fleet = conditions.protects_devices(plan)
    if table is None or has_dp or not is_private_fleet:
        return plan

    budget_class = registry.find("budgets", "privacy")
    return replace(plan, privacy=budget_class(**table))


def _concerns(row: Default, plan: PlanDraft) -> bool:
    """Return whether the plan has a component that the row names, and meets the row's conditions."""
    part = getattr(plan, row.part)
    if part is None or not any(names_component(row, component) for component in stages(part)):
        return False
    return all(getattr(conditions, condition)(plan) for condition in row.when)


def names_component(row: Default, component: object) -> bool:
    """Return whether a row is meant for this component."""
    return not row.names or schema.display_name(type(component)) in row.names


def _fill_part(row: Default, part: Any, given_part: Any) -> Any:
    """Return a part of the plan with a row's values. Only an aggregation consists of several components."""
    components = []
    for component, given in zip(stages(part), stages(given_part), strict=True):
        is_named = names_component(row, component)
        components.append(_fill_component(row, component, given) if is_named else component)

    # The plan checks the stages' order later, so that it can report all its errors together.
    return reduce(or_, components)


def _fill_component(row: Default, component: Any, given: Any) -> Any:
    """Return a component with those of a row's values that ``given``, the component as the user wrote it, leaves open."""
    if row.unless_stated and is_stated(given, row.unless_stated):
        return component

    copied_values = {setting: getattr(component, other) for setting, other in row.same_as.items()}
    for path, value in {**row.values, **copied_values}.items():
        keys = tuple(path.split("."))
        if has_setting(component, keys) and not states_setting(given, keys):
            component = with_setting(component, keys, value)
    return component
