"""How a gateway follows its hub's releases. It asks for them, so it catches up however long it was offline."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path
from typing import Final

from hansa.deployment.guard.policy.table import is_listed
from hansa.deployment.node.node import Node
from hansa.deployment.process.background import report_failure
from hansa.deployment.transport.hub_client import Caller
from hansa.deployment.wire import api
from hansa.deployment.wire.fleet_releases import NextModel, ReadModelBlob, SignedModel
from hansa.device.task import Blob
from hansa.errors import HansaError, LinkError
from hansa.fleet.intake.folder import IntakeFolder
from hansa.fleet.intake.models import add_model, open_envelope, read_blob

_RETRY_SECONDS: Final = 2.0


async def follow_releases(node: Node, home: Path) -> None:
    """Serve each release of the populations that the node's policy lists, until cancelled."""
    while True:
        await node.connected.wait()
        try:
            async with node.attested_hub.calling(node.credentials, node.dialled) as hub:
                await _follow(node, hub, home)
        except (HansaError, OSError) as error:
            report_failure("model-releases", "releases not updated", str(error))
            await asyncio.sleep(_RETRY_SECONDS)


async def _follow(node: Node, hub: Caller, home: Path) -> None:
    """Go through all current releases, which also repairs lost files, and then wait for new ones."""
    newest = 0
    populations = node.settings.policy.data
    while True:
        if populations != node.settings.policy.data:
            newest, populations = 0, node.settings.policy.data

        envelope = (await hub.ask(NextModel(newest), SignedModel)).envelope
        if not envelope:
            continue

        _, model = open_envelope(envelope)
        if is_listed(model.population, populations):
            stored = await asyncio.to_thread(_read_blobs, home, model.blobs)
            blobs = [content or await _download(hub, blob) for blob, content in zip(model.blobs, stored, strict=True)]
            await asyncio.to_thread(_serve, home, envelope, blobs)
        newest = model.sequence


def _read_blobs(home: Path, blobs: tuple[Blob, ...]) -> list[bytes | None]:
    with contextlib.closing(IntakeFolder(home)) as folder:
        return [read_blob(folder, blob) for blob in blobs]


def _serve(home: Path, envelope: bytes, blobs: list[bytes]) -> None:
    with contextlib.closing(IntakeFolder(home)) as folder:
        add_model(folder, envelope, blobs, is_release=True)


async def _download(hub: Caller, blob: Blob) -> bytes:
    parts = [await hub.ask(ReadModelBlob(blob.sha256, 0), api.FilePart)]
    while not parts[-1].last and len(parts) * len(parts[0].data) < blob.size:
        parts.append(await hub.ask(ReadModelBlob(blob.sha256, len(parts)), api.FilePart))

    content = b"".join(part.data for part in parts)
    if Blob.of(content) != blob:
        raise LinkError(f"the hub's copy of the file {blob.sha256} is damaged; release another run")
    return content
