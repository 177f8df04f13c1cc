"""A plan as plain data, which is what its digest covers."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from hansa.config import schema
from hansa.core.pipeline import stages
from hansa.plan.defaults import make_plain_mean

if TYPE_CHECKING:
    from hansa.plan.plan import Plan


def plain(plan: Plan, defaults: bool = False) -> dict[str, Any]:
    """Return the plan as plain data in the canonical spelling: the TOML content that its digest covers.

    Args:
        plan: the plan.
        defaults: whether to include the settings that have their default value.
    """
    table: dict[str, Any] = {"name": plan.name} if plan.name else {}
    table["seed"] = plan.seed
    if plan.published_constructions_only:
        table["published_only"] = True
    if plan.code:
        table["code"] = plan.code

    table["protocol"] = schema.write(plan.protocol, defaults)
    if "learner" in plan.protocol.uses:
        # A bundle's learner is not built on this machine, and holds the table that it was given.
        learner = getattr(plan.learner, "table", plan.learner) if plan.code else plan.learner
        table["learner"] = schema.write(learner, defaults)

    if "aggregation" in plan.protocol.uses or plan.aggregation != make_plain_mean():
        table["aggregation"] = [schema.write(stage, defaults) for stage in stages(plan.aggregation)]
    if plan.data is not None:
        table["data"] = schema.write(plan.data, defaults)
    if plan.inputs:
        table["inputs"] = dict(plan.inputs)
    if plan.codebook:
        table["codebook"] = {column: dict(code) for column, code in plan.codebook.items()}
    if plan.privacy is not None:
        table["privacy"] = schema.write(plan.privacy, defaults)
        table["privacy"].pop("name", None)  # the table's key already says what it is

    return table
