"""The check and the submission of a plan, for ``hansa submit`` and :meth:`hansa.remote.Federation.submit` alike."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from hansa.artifacts import model_file
from hansa.config.plan_files import content_of
from hansa.data.forms import check_options
from hansa.deployment import client
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.outputs.download import download
from hansa.deployment.wire import api
from hansa.deployment.wire.catalogue import NodeEntry
from hansa.deployment.wire.fleet_releases import FindServed, FleetModels
from hansa.errors import ConfigError, NotAuthorized, PlanError, join_names
from hansa.plan.fleet_services import LIST_SUBMISSION_NOTES
from hansa.remote.coordinator import runs as coordinated_runs
from hansa.remote.plan_check import check_plan
from hansa.remote.plan_source import Notify, PlanSource, pack
from hansa.remote.roster import fix_roster


def list_plan_warnings(source: PlanSource) -> list[str]:
    """Return the warnings about the plan's own settings; none if this machine lacks a library to parse it."""
    return [] if source.plan is None else check_options(source.plan)


def check_source(credentials: Credentials, source: PlanSource) -> list[str]:
    """Check a plan against the data catalogue, if the hub has one, and return its warnings and the plan's own.

    Raises:
        PlanError: nodes would refuse the plan, or fail on it.
    """
    source = fix_roster(credentials, source, notify=lambda _: None)
    nodes = _list_nodes(credentials)
    request = _build_request(source, source.text, nodes=nodes)
    is_default_data = not source.deployment.data
    findings = check_plan(source.plan, request, nodes, is_default_data=is_default_data)
    if findings.errors:
        offline = [node.name for node in nodes if node.datasets and not node.connected]
        errors = list(findings.errors)
        if offline:
            errors.append(
                f"the entries of offline nodes may be out of date ({join_names(offline)}); "
                "--no-check (check=False) skips this check"
            )
        raise PlanError(errors, source.label)

    return list_plan_warnings(source) + findings.warnings


def submit_source(credentials: Credentials, source: PlanSource, build_model: bool, notify: Notify) -> str:
    """Submit a plan with its files, and return the run's ID; see :func:`hansa.remote.plan_source.pack`.

    Raises:
        HansaError: the plan's files are invalid, or the hub rejects it.
    """
    source = fix_roster(credentials, source, notify)
    with TemporaryDirectory(prefix="hansa-") as scratch:
        if source.population:
            _warn_of_fresh_start(credentials, source, notify)
            source = _fetch_input_models(credentials, source, Path(scratch), notify)

        if source.is_coordinated_here:
            source = _fetch_input_models(credentials, source, Path(scratch), notify)

        text, files = pack(source, Path(scratch), build_model, notify)
        if source.population and source.plan is not None:
            list_notes = LIST_SUBMISSION_NOTES.load()
            for note in list_notes(source.plan):
                notify(note)

        request = _build_request(source, text, nodes=[])
        if source.is_coordinated_here:
            return coordinated_runs.submit(credentials, request, files, notify)
        return client.submit(credentials, request, files)


def _warn_of_fresh_start(credentials: Credentials, source: PlanSource, notify: Notify) -> None:
    """Say so if a fleet's plan starts from a new model although the population's apps have one."""
    plan = source.plan
    if plan is None or "learner" not in plan.protocol.uses or plan.inputs.keys() & {"model", "layers"}:
        return

    served = client.ask(credentials, FindServed(source.population), FleetModels).models
    if not served:
        return

    # "run:" means the final model of one's own completed run, and a release may be any round's, or a file.
    model = served[0]
    reference = "file:PATH"
    for view in client.ask(credentials, api.ListRuns(begins=model.run), api.RunList).runs:
        if view.owner == credentials.identity.name and view.status == "completed" and view.round == model.round:
            reference = f"run:{model.run}"

    notify(
        f"warning: the plan starts afresh, although the apps of {source.population!r} have the model {model.run[:6]};"
        f' for a warm start from it, set [inputs] model = "{reference}"'
    )


def _fetch_input_models(credentials: Credentials, source: PlanSource, scratch: Path, notify: Notify) -> PlanSource:
    """Return the plan with the model file of each run that it starts from.

    The export for devices needs the model, and a new coordinator has no state of earlier runs.

    Raises:
        ConfigError: the member has no such completed run, or the hub does not give out its model.
    """
    plan = source.plan
    if plan is None or "learner" not in plan.protocol.uses:
        return source

    for name in ("model", "layers"):
        reference = plan.inputs.get(name, "")
        if not reference.startswith("run:"):
            continue

        run = _find_own_run(credentials, name, reference.removeprefix("run:"))
        folder = scratch / f"earlier-{name}"
        download(scratch, credentials, run, folder, notify)

        path = folder / model_file.FILE
        if not path.is_file():
            raise ConfigError(
                f"[inputs] {name}: the hub has no model of run {run} for you, since its server ran on a node or its result"
                " is not released yet; get the model's file, and write file:PATH"
            )
        plan = replace(plan, inputs={**plan.inputs, name: content_of(path)}, files={**plan.files, name: path})
        inputs = {**source.table["inputs"], name: f"file:{path}"}
        source = replace(source, table={**source.table, "inputs": inputs})

    return replace(source, plan=plan)


def _find_own_run(credentials: Credentials, input_name: str, reference: str) -> str:
    """Return the ID of the member's newest completed run with this ID or name, as the hub resolves other plans' inputs."""
    views, _ = client.list_runs(credentials)
    own = [view for view in views if view.owner == credentials.identity.name and view.status == "completed"]
    matches = [view for view in own if reference in (view.run, view.name)]
    if not matches:
        raise ConfigError(
            f"[inputs] {input_name}: you have no completed run named {reference!r}; see: hansa runs --all"
        )
    return max(matches, key=lambda view: view.created).run


def _list_nodes(credentials: Credentials) -> list[NodeEntry]:
    """Return the data catalogue; empty if this member may not read it."""
    if credentials.identity.kind not in ("submitter", "operator"):  # Submitting reports that it may not.
        return []
    try:
        return client.list_nodes(credentials)
    except NotAuthorized:
        return []


def _build_request(source: PlanSource, text: str, nodes: list[NodeEntry]) -> api.Submit:
    """Return the request that submits the plan ``text``. The ``nodes`` only serve to suggest datasets in the error.

    Raises:
        ConfigError: nothing names the dataset.
    """
    deployment = source.deployment
    roles = {role: api.RolePlacement(placement.nodes, placement.data) for role, placement in deployment.roles.items()}

    # The dataset is the one that the deployment names, else a fleet's population, else the plan's name, else the first
    # that a role names.
    first_role_dataset = next((role.data for role in roles.values() if role.data), "")
    data = deployment.data or source.population or source.name or first_role_dataset
    if not data:
        names = sorted({dataset.name for node in nodes for dataset in node.datasets})
        published = f"; published: {join_names(map(repr, names))}" if names else ""
        raise ConfigError(f"the plan has no name, so data= must name the dataset that the nodes bind{published}")

    return api.Submit(
        text,
        source.name or data,
        data,
        deployment.parties,
        deployment.min_parties,
        deployment.server,
        deployment.join_timeout,
        roles,
    )
