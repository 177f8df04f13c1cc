"""The plan that predicts with a vertically partitioned model, derived from the plan that trained it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import quote

from hansa.config.source_strings import Source
from hansa.config.toml import PLAN_FORMAT
from hansa.plan.preparation import AUTO, list_names
from hansa.plan.role_options import list_source_options

_ID_SETTINGS: Final = ("key", "duplicates", "method")
"""The PSI settings that carry over. A minimum intersection does not, as it is meant for the training set."""


def derive_prediction_plan(training: Mapping[str, Any], name: str, run: str, *, serve: bool = False) -> dict[str, Any]:
    """Return the tables of a prediction plan that matches IDs and codes columns as the training did.

    Args:
        training: the tables of the training's plan, without the settings that have their default.
        name: the training's name.
        run: the training run, as ``[inputs]`` refers to it.
        serve: whether the plan is a ``prediction_service``, and not a ``joint_prediction``.
    """
    training_protocol = training["protocol"]
    protocol: dict[str, Any] = {"name": "prediction_service" if serve else "joint_prediction"}

    align = {key: value for key, value in training_protocol.get("align", {}).items() if key in _ID_SETTINGS}
    if align.get("duplicates") == "guest":  # a prediction accepts them without telling the hosts
        del align["duplicates"]
    if align:
        protocol["align"] = align
    if not serve:  # a service reads no labels, and its deadline is that of one request
        protocol |= {key: training_protocol[key] for key in ("deadline", "label_epsilon") if key in training_protocol}

    suffix = "service" if serve else "prediction"
    plan: dict[str, Any] = {"format": PLAN_FORMAT, "name": f"{name[:100]}-{suffix}", "protocol": protocol}
    plan["inputs"] = {"model": f"run:{run}"}
    if training.get("codebook"):
        plan["codebook"] = training["codebook"]
    plan["preparation"] = {"missing": AUTO}  # this leaves out the rows without an ID

    data = training.get("data", {})
    if data.get("roles"):
        plan["data"] = {"roles": {role: _keep_ids(data, role) for role in data["roles"]}}
    return plan


def _keep_ids(data: Mapping[str, Any], role: str) -> dict[str, str]:
    """Return sources for a role's parties that name only the training's ID columns. The model stores the other options."""
    sources = {}
    for party, options in list_source_options(data, role).items():
        ids = ",".join(list_names(options.get("ids", ())))
        query = f"ids={quote(ids, safe=',')}" if ids else ""
        sources[party] = str(Source("csv", f"{party}.csv", query))
    return sources
