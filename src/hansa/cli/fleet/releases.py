"""The requests of ``hansa fleet release``, and its list of models."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from hansa.cli.home import hint
from hansa.cli.output import show
from hansa.config.plan_files import content_of
from hansa.core.message import encode
from hansa.deployment import client
from hansa.deployment.identity import Credentials
from hansa.deployment.wire import fleet_releases as wire
from hansa.errors import ConfigError


def release_run(credentials: Credentials, run: str, round: int | None) -> Sequence[wire.FleetModel]:
    """Release a model of a run, unless ``run`` is empty, and return the hub's models."""
    return client.ask(credentials, wire.ReleaseRound(run, round), wire.ScoredModels).models


def release_file(credentials: Credentials, file: Path, plan_file: Path) -> Sequence[wire.FleetModel]:
    """Export a model file as the plan's submission would, release it, and return the hub's models."""
    # Only the export needs the plan's libraries, which a hub's machine may lack.
    from hansa.cli.fleet.plan_devices import load_fleet_plan
    from hansa.remote.fleet_export import export_release

    if not file.is_file():
        raise ConfigError(f"{file} is not a file; with --plan, name a model file, such as model.safetensors")

    plan, _ = load_fleet_plan(plan_file)
    plan = replace(plan, inputs={"model": content_of(file)}, files={"model": file})
    offer = export_release(plan, str(plan_file), hint)

    with TemporaryDirectory(prefix="hansa-") as scratch:
        upload = Path(scratch, wire.UPLOAD_NAME)
        upload.write_bytes(encode(offer))
        request = wire.ReleaseFile(file.name[-wire.MAX_NAME_LENGTH :], content_of(upload))
        client.upload(credentials, request, {wire.UPLOAD_NAME: upload})

    return release_run(credentials, "", None)


def show_models(models: Sequence[wire.FleetModel]) -> None:
    """Print a line for each model, and the reason below one that is held back."""
    if not models:
        show("the hub has no model for devices")

    for model in models:
        details = f"{model.name}, round {model.round}"
        held = ""
        if isinstance(model, wire.ScoredModel):
            held = model.held
            if model.score is not None:
                details += f"; {model.score.describe()}"

        state = "replaced" if model.sequence else "not released"
        if model.is_current:
            state = "served"
        elif held:
            state = "held back"

        show(f"{model.population}  {model.run}  {state:<12}  {details}")
        if held:
            show(f"  {held}. To release it anyway: hansa fleet release {model.run[:6]}")
