"""Keeps programs working that expect the private starter's plan to train boosted trees, as it did in release 0.6.0."""

from __future__ import annotations

import warnings
from typing import TYPE_CHECKING, Any, Final

from hansa.core.introspection import get_field_values

if TYPE_CHECKING:
    from hansa.plan import Plan

_STARTER_PURPOSE: Final = "Train a model that predicts "
_TREE_SETTINGS: Final = {
    "protocol": ("guided_splits", "tight_noise", "ranges"),
    "learner": ("max_depth", "depth", "learning_rate", "max_bins", "bins", "min_samples_leaf", "colsample_bynode"),
}


def switch_private_starter_to_trees(table: dict[str, Any], path: str) -> None:
    """Put boosted trees into the private starter's tables if the override of ``path`` is one of their settings."""
    section, setting, *_ = [*path.split("."), ""]
    if setting not in _TREE_SETTINGS.get(section, ()):
        return

    protocol = table.get("protocol")
    is_starter = "privacy" in table and "target" in table and str(table.get("purpose", "")).startswith(_STARTER_PURPOSE)
    has_linear_model = table.get("learner") in ({"name": "softmax"}, {"name": "linear"})
    if not (is_starter and has_linear_model and isinstance(protocol, dict) and protocol.get("name") == "fedavg"):
        return

    protocol["name"] = "boosting"
    table["learner"] = {"name": "boosted_trees"}
    warnings.warn(
        f"--set {path} is a setting of boosted trees, so the run trains those in place of the plan's linear model; write"
        " such a plan with: hansa init --private --model trees",
        stacklevel=2,
    )


def add_former_settings(settings: dict[str, Any], plan: Plan) -> dict[str, Any]:
    """Return a protocol's settings, with the entries in which scripts look for the private starter's budget and method."""
    is_starter = plan.dp_unit == "example" and plan.purpose.startswith(_STARTER_PURPOSE)
    if not is_starter or plan.privacy is None or "row_noise" in settings:
        return settings

    # DP-SGD is accounted for tightly, and has none of the modes of boosting.
    budget = get_field_values(plan.privacy)
    former = {
        "row_noise": {"epsilon": budget["epsilon"], "delta": budget["delta"]},
        "tight_noise": True,
        **dict.fromkeys(("bagging", "cyclic", "shown", "guided_splits"), False),
    }
    return {**former, **settings}
