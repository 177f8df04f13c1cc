"""Everything that a member can have of a run, in one folder: the hub's files, a node's own results, and the signature."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, final

from msgspec import structs

from hansa.artifacts import model_file, prediction, unfinished_model
from hansa.artifacts.model_artifact import is_self_contained
from hansa.artifacts.run_files import read_text
from hansa.artifacts.saved_run import SavedRun, read_tail
from hansa.config import registry
from hansa.config.toml import tables_of
from hansa.core.message import Message
from hansa.core.params import Params
from hansa.core.tensor import Array
from hansa.data.signature.from_codebook import reconstruct_from_columns
from hansa.data.signature.signature import Signature
from hansa.deployment import client
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.node import local_models
from hansa.deployment.outputs import fetching
from hansa.deployment.outputs.driver_results import find_home, read_result
from hansa.deployment.wire.catalogue import NodeEntry
from hansa.deployment.wire.plan_summary import DRIVER_ROLE
from hansa.deployment.wire.worker_messages import Result
from hansa.errors import HansaError, Unreachable
from hansa.plan.exported_learner import find_original_learner
from hansa.reporting.report import report
from hansa.reporting.scorecard import render_scorecard


@final
@dataclass(frozen=True)
class Download:
    """A fetched run.

    Args:
        files: the files that were written.
        tables: the results of the local node's parties that are not models, by party.
        here: the node whose own results were read; empty if there is none.
    """

    files: list[Path]
    tables: Mapping[str, Message]
    here: str


def download(
    home: Path, credentials: Credentials, run: str, folder: Path, notify: Callable[[str], None], *, exports: bool = True
) -> Download:
    """Fetch a run into a new folder.

    Args:
        home, credentials: those of the member.
        run: the full run ID.
        folder: the destination, which must be empty or not exist.
        notify: receives a sentence for each part that could not be fetched.
        exports: whether to write the tables and figures of a query's answer.

    Raises:
        HansaError: as for :func:`hansa.deployment.outputs.fetching.fetch`.
    """
    local_params: Mapping[str, Params] = {}
    tables: Mapping[str, Message] = {}
    unshared: Mapping[str, Mapping[str, Array]] = {}
    here = ""

    # A node's own results never reach the hub, so they are read from the node that runs on this machine.
    is_node = credentials.identity.kind == "node"
    if is_node:
        try:
            local_params, tables = _read_local_results(home, run)
            unshared = local_models.read_unshared(home, run)
            here = credentials.identity.name
        except Unreachable as error:
            notify(f"fetching from the hub only: {error}")

    # Neither does the model of a driver that ran on this machine.
    result = None if is_node else _read_driver_result(credentials, run)
    if result is not None and result.params is not None:
        local_params = {DRIVER_ROLE: result.params}
        unshared = {DRIVER_ROLE: result.get_unshared()}

    files = fetching.fetch(credentials, run, folder, local_params, tables, unshared=unshared, exports=exports)
    if here and folder / "status.json" in files:
        release = read_tail(folder).table(unfinished_model.STATUS_KEY)
        if here in release.get("hosts", ()):
            files += local_models.write_unfinished(home, run, folder)

    recorded = _read_recorded_signature(folder)
    if recorded is not None:
        files.append(_write_schema(recorded, folder))
    elif is_node:
        files += _write_local_files(home, run, folder, notify)
    else:
        files += _make_self_contained(credentials, folder)

    # The hub's report leaves out what only those who hold the model, or a part of it, may know.
    if folder / "report.html" in files:
        saved = read_tail(folder)
        if saved.models or render_scorecard(saved):
            (folder / "report.html").write_text(report(folder), encoding="utf-8")

    return Download(files, tables, here)


def _read_driver_result(credentials: Credentials, run: str) -> Result | None:
    """Return the result of a run's driver, if this member's machine was its coordinator."""
    if credentials.member or credentials.user:  # A console acts for someone else, and the home is not theirs.
        return None

    coordinator_home = find_home(credentials, client.find_run(credentials, run))
    return None if coordinator_home is None else read_result(coordinator_home, run)


def _read_recorded_signature(folder: Path) -> Signature | None:
    """Return the signature in the file of a fleet's model, which its submitter has uploaded; None for other runs."""
    path = folder / model_file.FILE
    if not path.is_file() or find_original_learner(tables_of(read_text(folder / "plan.toml"))) is None:
        return None
    return model_file.read_signature(path)


def _read_local_results(home: Path, run: str) -> tuple[Mapping[str, Params], Mapping[str, Message]]:
    """Return the models and the other results of the local node's parties, by party."""
    return local_models.models(home, run), local_models.tables(home, run)


def _write_local_files(home: Path, run: str, folder: Path, notify: Callable[[str], None]) -> list[Path]:
    """Write what only the node has: the signature of its data, and its party's personalized model, if any."""
    written = []
    for write, name in (
        (local_models.write_signature, "signature"),
        (local_models.write_personal, "personalized model"),
    ):
        try:
            written.append(write(home, run, folder))
        except HansaError as error:
            notify(f"{name} not fetched: {error}")
            if isinstance(error, Unreachable):
                break

    return [path for path in written if path is not None]


def _make_self_contained(credentials: Credentials, folder: Path) -> list[Path]:
    """Store the run's signature and learner with its model, so that it predicts from a raw table. Return the new files."""
    path = folder / model_file.FILE
    if not path.is_file():
        return []

    try:
        saved = read_tail(folder)
        signature = saved.signature
        if signature.digest and not signature.recipe:
            signature = _complete_signature(saved, client.list_nodes(credentials))
    except HansaError:  # a member who may not list the data
        return []

    if not signature.recipe and not signature.preparation:
        return []

    # A fetch imports no code that the plan names. Without the learner, the file still predicts as part of its folder.
    metadata = model_file.serialize_signature(signature)
    with suppress(HansaError), registry.importing_only(()):
        if signature.recipe and is_self_contained(saved.parse_plan(), model_file.read(path)):
            metadata |= model_file.serialize_learner(tables_of(saved.plan))

    for model in (path, folder / model_file.BEST):
        if model.is_file():
            model_file.update_metadata(model, metadata)
    return [_write_schema(signature, folder)]


def _complete_signature(saved: SavedRun, nodes: list[NodeEntry]) -> Signature:
    """Return a run's signature, with the columns of a published table that has its digest, if there is one.

    For a run without a schema, the nodes have reported only a digest of the columns and classes.
    """
    signature = saved.signature
    codebook = tables_of(saved.plan).get("codebook", {})
    for columns, declared_classes in _list_published_schemas(nodes, saved):
        if any(column.type == "date" for column in columns):  # the catalogue lacks their format
            continue

        names = [column.name for column in columns]
        match = reconstruct_from_columns(codebook, names, [declared_classes], signature.digest)
        if match is not None:
            features, classes, recipe = match
            return structs.replace(signature, features=features, classes=classes, recipe=recipe, withheld="")

    return signature


def _list_published_schemas(nodes: list[NodeEntry], run: SavedRun) -> set[tuple[tuple[Any, ...], tuple[str, ...]]]:
    """Return the distinct feature columns and classes of the labelled datasets that the run's members publish."""
    schemas = set()
    for node in nodes:
        if node.name not in run.table("members"):
            continue

        for dataset in node.datasets:
            if dataset.target:
                features = tuple(column for column in dataset.columns if column.role == "feature")
                schemas.add((features, dataset.classes))
    return schemas


def _write_schema(signature: Signature, folder: Path) -> Path:
    schema_file = folder / prediction.FILE
    schema_file.write_bytes(prediction.serialize_schema(signature))
    return schema_file


def to_folder_name(name: str) -> str:
    """Return a safe folder name for a run's name, which may contain any characters."""
    safe = re.sub(r"[^A-Za-z0-9_-]", "-", name[:60]).strip("-")
    return safe or "run"
