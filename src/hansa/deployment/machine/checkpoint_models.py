"""Writes the models in a checkpoint. It is read without its class, since a hub's own process imports no protocol."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import msgspec

from hansa.artifacts import model_file
from hansa.artifacts.saved_run import read_run
from hansa.artifacts.unfinished_model import UnfinishedModel
from hansa.core.message import from_fields, open_fields
from hansa.core.params import Params
from hansa.deployment.process.spool import Spool
from hansa.deployment.wire.worker_messages import Body


class _Best(msgspec.Struct, frozen=True):
    model: Params | None = None


class _Checkpoint(msgspec.Struct, frozen=True):
    """The fields that :attr:`hansa.core.protocol.Role.saves_model` declares. A step before the training saves none."""

    round: int = 0
    params: Params | None = None
    best: _Best = _Best()


def write_checkpoint_models(folder: Path, state: Body, spool: Spool, metadata: Mapping[str, str] = {}) -> list[Path]:
    """Write the last and the best model of a verified state into its run's folder, unless no round has trained them."""
    frame = state.inline if state.inline is not None else memoryview(spool.map(state.blob))
    checkpoint = from_fields(open_fields(frame), _Checkpoint)
    if checkpoint.params is None:
        return []

    run = read_run(folder)
    last = UnfinishedModel(checkpoint.params, checkpoint.round)
    if not last.is_trained(run.records):
        return []

    models = {folder / model_file.FILE: last.params}
    best = checkpoint.best.model
    if best is not None and best.size:  # an empty model means that it was not kept
        models[folder / model_file.BEST] = best

    lineage = "" if run.statement is None else run.statement.dump_lineage(str(run.status.get("name") or ""))
    for path, params in models.items():
        model_file.write(path, params, lineage=lineage, metadata={**metadata, **last.metadata})
    return list(models)
