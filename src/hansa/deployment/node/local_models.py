"""Results that stay on a node: personalized models, tables, and models of decentralized runs or of a node-hosted server.

They belong to the node's owner, so they are read through the owner's control socket and never pass through the hub.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from hansa import plan as plans
from hansa.artifacts import model_file, part_file, personal_models, prediction, result_table
from hansa.artifacts.model_artifact import is_self_contained
from hansa.artifacts.saved_run import read_tail
from hansa.artifacts.unfinished_model import read_mark
from hansa.config import registry
from hansa.config.toml import tables_of
from hansa.core.message import Message, decode
from hansa.core.params import Params
from hansa.core.party import public_rng
from hansa.core.protocol import Role
from hansa.core.protocol.role import list_result_messages
from hansa.core.site import SIGNATURE_FOLDER
from hansa.core.tensor import Array, Tensor
from hansa.data.signature.signature import Signature
from hansa.deployment.machine.checkpoint_models import write_checkpoint_models
from hansa.deployment.node import owner_messages, owner_socket
from hansa.deployment.process.spool import Spool
from hansa.deployment.store.digests import Kind, Stored, require_intact
from hansa.deployment.wire.bodies import read
from hansa.deployment.wire.worker_messages import Result
from hansa.deployment.worker.data import loading, signatures
from hansa.deployment.worker.data.binding import PARTY
from hansa.deployment.worker.setup import add_plan_entries
from hansa.errors import ConfigError
from hansa.migrations.home.node_data import read_as_in_run
from hansa.migrations.removed_states import list_stored_kinds
from hansa.plan import Plan

_BEST: Final = ".best"
"""Suffix that marks the best round's model. Party names cannot contain a dot."""


def models(home: Path, run: str) -> dict[str, Params]:
    """Return a run's models stored on the node in ``home``, by party. Large models stay backed by the node's files.

    Raises:
        Unreachable: no node is running there.
        NotAuthorized: the node belongs to another user.
        StoreError: the stored models are missing or corrupt.
    """
    by_party: dict[str, Params] = {}
    for party, result in _results(home, run, _query_node(home, run)):
        if result.params is not None:
            by_party[party] = result.params
        if result.best is not None:
            by_party[f"{party}{_BEST}"] = result.best

    return by_party


def read_unshared(home: Path, run: str) -> dict[str, dict[str, Array]]:
    """Return the further tensors of each model's file; the keys, arguments and errors are those of :func:`models`."""
    by_model = {}
    for party, result in _results(home, run, _query_node(home, run)):
        by_model[party] = result.get_unshared(best=False)
        by_model[f"{party}{_BEST}"] = result.get_unshared(best=True)
    return by_model


def tables(home: Path, run: str) -> dict[str, Message]:
    """Return a run's non-model results (protocol messages), by party. Raises the same errors as :func:`models`."""
    stored = _query_node(home, run)
    frames = {party: result.frame for party, result in _results(home, run, stored) if result.frame}
    if not frames:
        return {}

    result_types = list(list_stored_kinds(stored.plan))
    if not result_types:
        _, roles = _load_accepted_plan(stored)
        result_types = list_result_messages(roles.values())

    return {party: decode(frame, result_types) for party, frame in frames.items()}


def _query_node(home: Path, run: str) -> owner_messages.KeptList:
    """Ask the running node what it stores of a run: the accepted plan, the results and its party's state."""
    return owner_socket.ask(
        home, owner_messages.ShowKept(run), owner_messages.KeptList, subclasses=(owner_messages.UnfinishedKeptList,)
    )


def _results(home: Path, run: str, stored: owner_messages.KeptList) -> Iterator[tuple[str, Result]]:
    """Yield each party with its decoded result."""
    spool = Spool(home / "spool")
    for entry in stored.results:
        result = _read_verified(run, "result", entry, Result, spool)
        assert isinstance(result, Result)
        yield entry.party, result


def _read_verified(
    run: str, kind: Kind, entry: owner_messages.Kept, message_class: type[Message], spool: Spool
) -> Message:
    """Decode a result or a checkpoint. The node has checked its row, and the file of a large one is checked here."""
    require_intact(Stored(run, kind, entry.party, entry.body, digest="").check_file(spool))
    message, _ = read(entry.body, (message_class,), spool, verify=False)
    return message


def _load_accepted_plan(stored: owner_messages.KeptList) -> tuple[Plan, Mapping[str, Role]]:
    """Return the plan that the node accepted, and its roles. The hub's copy could differ and import disallowed code."""
    with registry.importing_only(stored.code):
        plan, _ = plans.parse(stored.plan, {})
        return plan, plan.protocol.roles(plan.learner, plan.aggregation)


def write_results(results: Mapping[str, Message], folder: Path) -> list[Path]:
    """Write the results that are tables, model parts or a party's own model into a folder."""
    written = []
    for party, result in results.items():
        for write_result in (result_table.write, part_file.write, personal_models.write_result):
            path = write_result(folder, party, result)
            if path is not None:
                written.append(path)
        written += result_table.write_further(folder, party, result)
    return written


def write_personal(home: Path, run: str, folder: Path) -> Path | None:
    """Write the personalized model of the node's party, the same one that :meth:`hansa.simulation.run.Run.personal` returns.

    It combines the global model with the party's local state. If the protocol personalizes by fine-tuning instead, this
    process fine-tunes the global model on the party's training data.

    Args:
        home, run: as for :func:`models`.
        folder: the fetched run's folder.

    Returns:
        The path of ``personal.safetensors`` in ``folder``. None if the run has no personalized models, or the folder
        lacks the global model that they need.

    Raises:
        ConfigError: the party's state does not match the global model, or its data are no longer bound.
        HansaError: as for :func:`models`.
    """
    stored = _query_node(home, run)
    if not stored.role or list_stored_kinds(stored.plan):  # no removed protocol had personalized models
        return None

    with registry.importing_only(stored.code):
        personal_model = _build_personal_model(run, stored, folder, Spool(home / "spool"))

    if personal_model is None:
        return None

    metadata = {model_file.PARTY: stored.party} | read_mark(folder / model_file.FILE)
    signature = _read_signature(home, run, stored)
    if signature is not None:
        metadata |= model_file.serialize_signature(signature)
    metadata |= model_file.serialize_learner(tables_of(stored.plan), stored.party)

    path = folder / personal_models.FETCHED
    model_file.write(path, personal_model, metadata=metadata)
    return path


def write_unfinished(home: Path, run: str, folder: Path) -> list[Path]:
    """Add the last model of this node's server or peer to a fetched run. Raises the same errors as :func:`models`."""
    stored = _query_node(home, run)
    if not isinstance(stored, owner_messages.UnfinishedKeptList):
        return []

    checkpoint = stored.unfinished
    spool = Spool(home / "spool")
    require_intact(Stored(run, "checkpoint", checkpoint.party, checkpoint.body, digest="").check_file(spool))
    return write_checkpoint_models(folder, checkpoint.body, spool)


def write_signature(home: Path, run: str, folder: Path) -> Path | None:
    """Add the signature of the node's training data to a fetched run, as ``features.json`` and in its model files.

    The party's own statistics are withheld, because the global model is made to be shared. The arguments and errors are
    those of :func:`write_personal`. Returns None if the folder has no model, or the node recorded no signature.
    """
    stored = _query_node(home, run)
    path = folder / model_file.FILE
    signature = _read_signature(home, run, stored)
    if signature is None or not path.is_file():
        return None

    signature = signature.without_statistics()
    plan, roles = _load_accepted_plan(stored)
    metadata = model_file.serialize_signature(signature)
    with registry.importing_only(stored.code):
        if is_self_contained(plan, model_file.read(path)):
            metadata |= model_file.serialize_learner(tables_of(stored.plan))

    if stored.role and roles[stored.role].peers:  # each peer ends with a model of its own
        metadata[model_file.PARTY] = stored.party

    for model in (path, folder / model_file.BEST):
        if model.is_file():
            model_file.update_metadata(model, metadata)

    (folder / prediction.FILE).write_bytes(prediction.serialize_schema(signature))
    return folder / prediction.FILE


def _read_signature(home: Path, run: str, stored: owner_messages.KeptList) -> Signature | None:
    """Return the signature that the node recorded of the run's training data, if it has one."""
    if stored.plan:  # The node took part in the run, whether or not node.toml still binds its dataset.
        return signatures.read(home / SIGNATURE_FOLDER / run)
    return None


def _build_personal_model(run: str, stored: owner_messages.KeptList, folder: Path, spool: Spool) -> Params | None:
    """Build the party's personalized model from the node's state and the run's folder, or return None."""
    plan, roles = _load_accepted_plan(stored)
    protocol_name = type(plan.protocol).__name__
    role = roles[stored.role]
    can_combine = role.personal is not None and stored.state is not None
    can_fine_tune = role.tuned is not None
    if not can_combine and not can_fine_tune:
        return None

    global_model = _read_global_model(folder)

    # Most protocols combine the global model with the party's saved state.
    personal_model = None
    if role.personal is not None and role.saves is not None and stored.state is not None:
        state = _read_verified(run, "checkpoint", stored.state, role.saves, spool)
        try:
            personal_model = role.personal(global_model, state)
        except KeyError, ValueError:  # server state that was not fetched with the model, or frozen parameters
            raise ConfigError(
                f"{protocol_name}: cannot build a personalized model: the global model does not match the party's saved state"
            ) from None

    if personal_model is not None or global_model is None or role.tuned is None:
        return personal_model

    # The others fine-tune the global model on the party's data.
    if not stored.data:
        raise ConfigError(
            f"{protocol_name} fine-tunes the global model on the party's data, but node.toml no longer binds that dataset"
        )

    load_as_owner = partial(loading.load_serialized, many=True)
    entries = {**stored.data, PARTY: (stored.role, stored.party)}
    shard = read_as_in_run(add_plan_entries(entries, plan, code=stored.code), load_as_owner)
    return role.tuned(global_model, shard.train, public_rng(plan.seed, stored.party, "tune", global_model.round))


class _GlobalModel(msgspec.Struct, frozen=True):
    """The fetched part of the server's final state."""

    params: Params
    round: int
    slots: dict[str, Tensor] = {}


def _read_global_model(folder: Path) -> _GlobalModel | None:
    """Return the model in a fetched run's folder with its round, or None if the folder has no model."""
    path = folder / model_file.FILE
    if not path.exists():
        return None

    params = model_file.read(path)
    last_round = max((record.round for record in read_tail(folder).records), default=0)
    return _GlobalModel(params, last_round)


def write(
    by_party: Mapping[str, Params], folder: Path, *, unshared: Mapping[str, Mapping[str, Array]] = {}
) -> list[Path]:
    """Write models into a folder: a single one as ``model.safetensors``, several under their parties' names.

    The best round's model is written next to them, as ``best.safetensors`` or with ``.best`` after the party's name.
    """
    parties = [name for name in by_party if not name.endswith(_BEST)]

    written = []
    for name, params in by_party.items():
        stem = name
        if len(parties) == 1:
            stem = "best" if name.endswith(_BEST) else "model"
        path = folder / f"{stem}.safetensors"
        model_file.write(path, params, unshared=unshared.get(name, {}))
        written.append(path)

    return written
