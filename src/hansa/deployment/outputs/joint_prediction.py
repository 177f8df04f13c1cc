"""The run that predicts with a vertically partitioned model, derived from the run that trained it."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final
from urllib.parse import quote

from hansa import plan as plans
from hansa.artifacts.run_files import read_text
from hansa.config.respell import to_canonical
from hansa.config.toml import tables_of
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.outputs import fetching
from hansa.deployment.outputs.locations import locate_results
from hansa.deployment.wire import api
from hansa.deployment.wire.results import RoleResult
from hansa.errors import ConfigError
from hansa.plan.preparation import AUTO, list_names
from hansa.plan.role_options import list_source_options

MODEL_PART: Final = "model part"
_ID_SETTINGS: Final = ("key", "duplicates", "method")
"""The PSI settings that carry over. A minimum intersection does not, as it is meant for the training set."""


def is_split_model(results: Sequence[RoleResult]) -> bool:
    """Return whether a run's results are the parts of one model, and the caller may predict with them."""
    return any(result.holds == MODEL_PART and result.data for result in results)


def build_request(credentials: Credentials, training: api.RunView, data: str) -> api.Submit:
    """Return a ``joint_prediction`` on the nodes of a training run. Each host reads the dataset that it trained on.

    Args:
        credentials: those of the run's submitter, or of an operator.
        training: the run that trained the model.
        data: the name under which the guest's node binds the rows to predict.

    Raises:
        ConfigError: the run is not a completed vertical training, or the caller may not use it.
    """
    if training.status != "completed":
        raise ConfigError(f"run {training.run} is {training.status}; only a completed run has a model")

    results = locate_results(credentials, training.run)
    if not results:
        raise ConfigError(
            f"run {training.run} ran on a hub of release 0.2.0, which does not record where its model is; submit a "
            f'joint_prediction plan with [inputs] model = "run:{training.run}"'
        )
    if all(result.holds != MODEL_PART for result in results):
        raise ConfigError(
            f"run {training.run} did not train a model that is split across parties; fetch it with: hansa fetch "
            f"{training.run[:6]}, and pass its folder and a TABLE"
        )
    if not is_split_model(results):
        raise ConfigError(f"only the submitter of run {training.run}, or an operator, can start a prediction with it")

    roles = {}
    for result in results:
        if result.holds == MODEL_PART:
            dataset = data if result.role == "guest" else result.data
            roles[result.role] = api.RolePlacement(result.hosts, dataset)

    with TemporaryDirectory(prefix="hansa-") as scratch:
        folder = Path(scratch, "run")
        fetching.fetch(credentials, training.run, folder, model=False)
        training_plan = to_canonical(tables_of(read_text(folder / "plan.toml")))

    name = f"{training.name[:100]}-prediction"
    plan = _derive_plan(training_plan, name, training.run)
    return api.Submit(plan=plans.to_toml(plan), name=name, data=data, roles=roles)


def _derive_plan(training_plan: dict[str, Any], name: str, run: str) -> dict[str, Any]:
    """Return the tables of a prediction plan that matches IDs and codes columns as the training did."""
    training_protocol = training_plan["protocol"]
    protocol: dict[str, Any] = {"name": "joint_prediction"}

    align = {key: value for key, value in training_protocol.get("align", {}).items() if key in _ID_SETTINGS}
    if align:
        protocol["align"] = align
    for key in ("deadline", "label_epsilon"):
        if key in training_protocol:
            protocol[key] = training_protocol[key]

    plan = {"name": name, "protocol": protocol, "inputs": {"model": f"run:{run}"}}
    if training_plan.get("codebook"):
        plan["codebook"] = training_plan["codebook"]
    if training_plan.get("preparation"):  # such a plan leaves out the rows without an ID
        plan["preparation"] = {"missing": AUTO}

    data = training_plan.get("data", {})
    if data.get("roles"):
        plan["data"] = {"roles": {role: _keep_ids(data, role) for role in data["roles"]}}
    return plan


def _keep_ids(data: dict[str, Any], role: str) -> dict[str, str]:
    """Return sources for a role's parties that name only the training's ID columns. The model stores the other options."""
    sources = {}
    for party, options in list_source_options(data, role).items():
        ids = ",".join(list_names(options.get("ids", ())))
        sources[party] = f"csv:{party}.csv?ids={quote(ids, safe=',')}" if ids else f"csv:{party}.csv"
    return sources
