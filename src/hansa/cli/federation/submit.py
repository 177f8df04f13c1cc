"""``hansa submit``: submit a plan to a federation."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Annotated, Any

import typer

from hansa import plan as planning
from hansa.cli.home import Home, hint, home_of, same_home
from hansa.cli.output import Json, emit, show
from hansa.cli.plan_file import CodeFolder, Overrides, override_code, read_plan
from hansa.config import schema
from hansa.config.bundles.folder import describe_bundle
from hansa.config.bundles.format import UPLOAD
from hansa.config.extras import plan_needs, require
from hansa.config.plan_files import replace_files_by_digest
from hansa.config.respell import to_canonical
from hansa.errors import ConfigError, MissingExtra, PlanError

if TYPE_CHECKING:
    from hansa.deployment.placement import Deployment
    from hansa.simulation.settings import Simulation


def submit(
    file: Annotated[Path, typer.Argument(metavar="PLAN", help="The plan file (TOML).")],
    data: Annotated[
        str | None, typer.Option(metavar="NAME", help="The dataset name that the nodes bind in node.toml.")
    ] = None,
    parties: Annotated[
        str | None, typer.Option(metavar="NAMES", help="The nodes to invite, separated by commas.")
    ] = None,
    min_parties: Annotated[
        int | None, typer.Option(metavar="N", help="The minimum number of nodes that must accept; 0 for all invited.")
    ] = None,
    server: Annotated[
        str | None, typer.Option(metavar="NAME", help="Where the server role runs: hub, or a node's name.")
    ] = None,
    timeout: Annotated[
        float | None, typer.Option(metavar="SECONDS", help="How long nodes have to accept; 0 for the hub's limit.")
    ] = None,
    watch: Annotated[bool, typer.Option("--watch", help="Follow the run until it ends.")] = False,
    overrides: Overrides = None,
    home: Home = None,
    json: Json = False,
    build_model: Annotated[
        bool, typer.Option("--build-model", help="Build the initial model here, so that the hub loads no frozen base.")
    ] = False,
    *,
    code: CodeFolder = None,
) -> None:
    """Submit a plan to the federation.

    Prints the run ID. Options default to the plan's [deployment] table.
    """
    home_dir = home_of(home, "hansa submit")
    from hansa.deployment import client
    from hansa.deployment.wire import api

    with TemporaryDirectory(prefix="hansa-") as scratch:
        text, name, deployment, files = load_submission(
            file, override_code(overrides, code), scratch=Path(scratch), build_model=build_model
        )
        credentials = client.credentials_at(home_dir)
        invited = None if parties is None else tuple(party.strip() for party in parties.split(",") if party.strip())
        options: dict[str, Any] = {
            "data": data,
            "parties": invited,
            "min_parties": min_parties,
            "server": server,
            "join_timeout": timeout,
        }
        deployment = replace(deployment, **{key: value for key, value in options.items() if value is not None})
        roles = {
            role: api.RolePlacement(placement.nodes, placement.data) for role, placement in deployment.roles.items()
        }
        request = api.Submit(
            text,
            name,
            deployment.data or name,
            deployment.parties,
            deployment.min_parties,
            deployment.server,
            deployment.join_timeout,
            roles,
        )
        run = client.submit(credentials, request, files)
    if watch:
        from hansa.cli.federation.watch import follow

        if not json:
            show(f"run {run}")
        follow(credentials, client.find_run(credentials, run), json, home)
    elif json:
        emit({"run": run})
    else:
        show(run)
        hint(f"watch it: hansa watch {run[:6]}{same_home(home)}")


def load_submission(
    file: Path, overrides: Sequence[str], *, scratch: Path | None = None, build_model: bool = False
) -> tuple[str, str, Deployment, dict[str, Path]]:
    """Return a plan's text, its name, its placement, and the files to upload: initial models and the code bundle.

    The plan is also parsed locally, so that errors have line numbers. With ``build_model``, or if the learner sets
    ``server_builds = false``, an initial model that the plan lacks is built here and written to ``scratch``.
    So is that of a plan with ``code``, and its bundle.
    """
    from hansa.deployment.placement import Deployment
    from hansa.simulation.settings import Simulation, build_settings

    text, table, source = read_plan(file, overrides)

    def reject(key: str, message: str) -> None:
        raise ConfigError(f"{source}: [{key}] {message}")

    deployment: Deployment = schema.read(Deployment, table.get("deployment", {}), "deployment", reject)
    plan = None
    try:
        plan, others = planning.parse(
            text, {"simulation": Simulation} if table.get("code") else {}, source, file.parent
        )
    except PlanError:
        try:
            require(source, plan_needs({key: table[key] for key in table.keys() - {"data", "simulation"}}))
        except MissingExtra as error:
            if build_model or table.get("code"):
                raise
            # This machine may lack a part of the plan that the parties have; a party that lacks it refuses.
            hint(f"plan not validated locally: {error}")
        else:
            raise
    inputs = schema.read(dict[str, str], table.get("inputs", {}), "inputs", reject)
    bundled: dict[str, Path] = {}
    if plan and plan.code and scratch:
        bundled = _write_bundle(plan, build_settings(others), scratch)
        inputs = {**inputs, "model": f"file:{bundled.pop('model')}"} if "model" in bundled else inputs
    elif (
        plan and scratch and "model" not in inputs and (build_model or not getattr(plan.learner, "server_builds", True))
    ):
        from hansa.cli.model.initial_model import save_initial_model

        hint("building the initial model")
        save_initial_model(plan, file, scratch / "initial.safetensors")
        inputs = {**inputs, "model": f"file:{scratch / 'initial.safetensors'}"}
    inputs, files = replace_files_by_digest(inputs, file.parent)
    if files:
        from hansa.artifacts import model_file

        for path in files.values():
            model_file.load_initial_model(path)
    # A hub of an older release reads only the canonical spelling.
    canonical = to_canonical(table) | ({"inputs": inputs} if files else {})
    if plan and plan.code:
        canonical["code"] = plan.code
    if "programs" in canonical.get("simulation", {}):  # command lines and their environment stay on this machine
        canonical["simulation"] = {key: value for key, value in canonical["simulation"].items() if key != "programs"}
    if canonical != table:
        text = planning.to_toml(canonical)
    return text, str(table.get("name") or file.stem), deployment, files | bundled


def _write_bundle(plan: planning.Plan, settings: Simulation, scratch: Path) -> dict[str, Path]:
    """List a plan's bundle, and write it and the initial model that it builds. Return the files by upload name."""
    from hansa.cli.model.initial_model import save_bundle_model

    if plan.bundle is None:
        raise ConfigError("the plan has only the digest of its code bundle; name the folder with --code")
    hint("\n".join(describe_bundle(plan.bundle)))
    files = {UPLOAD: scratch / "code.bundle"}
    files[UPLOAD].write_bytes(plan.bundle.encoded)
    # Only a wrapped learner converts a model file; a script or a Flower app takes it as it is.
    if "model" not in plan.inputs or ("model" in plan.files and hasattr(plan.learner, "table")):
        hint("building the initial model")
        files["model"] = scratch / "initial.safetensors"
        save_bundle_model(plan, settings, files["model"])
    return files
