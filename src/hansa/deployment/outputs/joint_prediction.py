"""The run that predicts with a vertically partitioned model, derived from the run that trained it."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from hansa import plan as plans
from hansa.artifacts.plan_text import apply_overrides
from hansa.artifacts.run_files import read_text
from hansa.config.toml import tables_of
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.outputs import fetching
from hansa.deployment.outputs.locations import locate_results
from hansa.deployment.wire import api
from hansa.deployment.wire.results import MODEL_PART, RoleResult
from hansa.errors import ConfigError
from hansa.plan.prediction import derive_prediction_plan
from hansa.plan.resolved import omit_defaults

_SERVICE_DAYS: Final = 90


def is_split_model(results: Sequence[RoleResult]) -> bool:
    """Return whether a run's results are the parts of one model, and the caller may predict with them."""
    return any(result.holds == MODEL_PART and result.data for result in results)


def build_request(
    credentials: Credentials, training: api.RunView, data: str, *, serve: bool = False, overrides: Sequence[str] = ()
) -> api.Submit:
    """Return a prediction on the nodes of a training run. Each host reads the dataset that it trained on.

    Args:
        credentials: those of the run's submitter, or of an operator.
        training: the run that trained the model.
        data: the name under which the guest's node binds the rows to predict; empty for those of the training.
        serve: whether to request a ``prediction_service``, and not a ``joint_prediction``.
        overrides: changes to the derived plan, as in ``protocol.idle=600``.

    Raises:
        ConfigError: the run is not a completed vertical training, or the caller may not use it.
    """
    if training.status != "completed":
        raise ConfigError(f"run {training.run} is {training.status}; only a completed run has a model")

    results = locate_results(credentials, training.run)
    if not results:
        raise ConfigError(
            f"run {training.run} has no record of where its model is; submit a "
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
            dataset = data if data and result.role == "guest" else result.data
            roles[result.role] = api.RolePlacement(result.hosts, dataset)

    with TemporaryDirectory(prefix="hansa-") as scratch:
        folder = Path(scratch, "run")
        fetching.fetch(credentials, training.run, folder, model=False)
        training_plan = omit_defaults(tables_of(read_text(folder / "plan.toml")))

    plan = derive_prediction_plan(training_plan, training.name, training.run, serve=serve)
    sets_idle = any(override.startswith("protocol.idle") for override in overrides)
    if serve and not sets_idle:
        plan["protocol"]["days"] = _SERVICE_DAYS

    apply_overrides(plan, overrides)
    return api.Submit(plan=plans.to_toml(plan), name=str(plan["name"]), data=roles["guest"].data, roles=roles)
