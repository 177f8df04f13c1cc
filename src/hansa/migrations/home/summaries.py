"""The facts that a plan's summary lacked up to 0.5.0, when the guard knew them by the components' names."""

from __future__ import annotations

from typing import Final

from msgspec import structs

from hansa.config.built_in_entries import ENTRIES
from hansa.config.toml import tables_of
from hansa.core.protocol.role import RowDependence
from hansa.deployment.wire.plan_summary import PlanSummary, StageSummary
from hansa.deployment.wire.worker_messages import Described, RoleSummary
from hansa.migrations import stored_plan
from hansa.migrations.settings_files import upgrade_keys, upgrade_name

_TRAIN_TASK: Final = "hansa.train-task/2"
"""The tag by which a plugin that uses the built-in client is known."""
_MODEL_TAGS: Final = ("hansa.train-task/", "hansa.peer-model/", "hansa.leaf-task/", "hansa.tree-task/")
"""The tags by which the protocols are known that train one model, or one for each peer."""


def upgrade_plan_description(stored: Described) -> Described:
    """Return a stored description with its plan in today's form. Its digest stays the one that the records have."""
    plan = stored_plan.upgrade_text(stored.plan)
    if plan == stored.plan:
        return stored

    statement = stored.statement
    if statement is not None:
        statement = structs.replace(statement, settings=stored_plan.upgrade_tables(statement.settings))
    return structs.replace(stored, plan=plan, summary=_rename_components(stored.summary), statement=statement)


def _rename_components(summary: PlanSummary) -> PlanSummary:
    stages = []
    for stage in summary.stages:
        name = upgrade_name("stages", stage.name)
        stages.append(StageSummary(name, upgrade_keys(f"stages.{name}", stage.numbers)))
    return structs.replace(summary, protocol=upgrade_name("protocols", summary.protocol), stages=tuple(stages))


def complete_summary(summary: PlanSummary) -> PlanSummary:
    """Return a stored summary as today's guard needs it. One that is complete stays the same."""
    safeguards = summary.safeguards
    if summary.protocol in ("perfedavg", "pfedme"):
        safeguards = structs.replace(safeguards, draws_fresh_batches=True)
    if summary.protocol in ("analysis", "boosting"):
        safeguards = structs.replace(safeguards, noise_bounds_persons=True)
    return structs.replace(summary, safeguards=safeguards)


def mark_saved_models(stored: Described) -> dict[str, RoleSummary]:
    """Return the roles of a plan that a release up to 0.5.0 described, with those marked whose checkpoints hold a model."""
    if not any(tag.startswith(_MODEL_TAGS) for tag in stored.classes):
        return stored.roles
    return {
        name: structs.replace(role, saves_model=True) if role.starts else role for name, role in stored.roles.items()
    }


def infer_row_dependence(stored: Described) -> RowDependence:
    """Return what the roles of a plan that a release up to 0.5.0 described would declare, or a stronger dependence."""
    name = stored.summary.protocol
    if name == "prediction_service":
        return "none"
    if name in ("evaluate", "cross_site", "joint_prediction", "online_prediction"):
        return "journal"

    is_vertical = sum(role.owns for role in stored.roles.values()) > 1
    if is_vertical or stored.summary.driver_queries or name in ("analysis", "boosting", "fedgkt"):
        return "state"

    match tables_of(stored.plan).get("protocol"):
        case {"weights": "examples"} if name == "scaffold":
            return "state"
        case {"attribution": {"method": "retraining"}}:
            return "state"

    is_unknown = name not in ENTRIES["protocols"] and _TRAIN_TASK not in stored.classes
    return "state" if is_unknown else "none"
