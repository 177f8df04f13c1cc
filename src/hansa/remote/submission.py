"""The check and the submission of a plan, for ``hansa submit`` and :meth:`hansa.remote.Federation.submit` alike."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory

from hansa.data.forms import check_options
from hansa.deployment import client
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.wire import api
from hansa.deployment.wire.catalogue import NodeEntry
from hansa.errors import ConfigError, NotAuthorized, PlanError, VersionMismatch, join_names
from hansa.remote.plan_check import check_plan
from hansa.remote.plan_source import Notify, PlanSource, pack


def list_plan_warnings(source: PlanSource) -> list[str]:
    """Return the warnings about the plan's own settings; none if this machine lacks a library to parse it."""
    return [] if source.plan is None else check_options(source.plan)


def check_source(credentials: Credentials, source: PlanSource) -> list[str]:
    """Check a plan against the data catalogue, if the hub has one, and return its warnings and the plan's own.

    Raises:
        PlanError: nodes would refuse the plan, or fail on it.
    """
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
    with TemporaryDirectory(prefix="hansa-") as scratch:
        text, files = pack(source, Path(scratch), build_model, notify)
        return client.submit(credentials, _build_request(source, text, nodes=[]), files)


def _list_nodes(credentials: Credentials) -> list[NodeEntry]:
    """Return the data catalogue; empty if the hub is too old to have one, or this member may not read it."""
    if credentials.identity.kind not in ("submitter", "operator"):  # Submitting reports that it may not.
        return []
    try:
        return client.list_nodes(credentials)
    except (VersionMismatch, NotAuthorized):
        return []


def _build_request(source: PlanSource, text: str, nodes: list[NodeEntry]) -> api.Submit:
    """Return the request that submits the plan ``text``. The ``nodes`` only serve to suggest datasets in the error.

    Raises:
        ConfigError: nothing names the dataset.
    """
    deployment = source.deployment
    roles = {role: api.RolePlacement(placement.nodes, placement.data) for role, placement in deployment.roles.items()}

    # The dataset is the one that the deployment names, else the plan's name, else the first that a role names.
    first_role_dataset = next((role.data for role in roles.values() if role.data), "")
    data = deployment.data or source.name or first_role_dataset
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
