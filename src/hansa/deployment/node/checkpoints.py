"""How a node gets the pretrained checkpoints of a run that has been approved.

The hub sends a checkpoint's manifest, which the digest in the plan authenticates. Every file's name, size and hash are therefore
known before it is fetched, and no source needs to be trusted. A request to the model hub carries no token and no telemetry.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager
from functools import partial
from pathlib import Path
from typing import Final, final

from hansa.config import registry
from hansa.config.checkpoints import model_hub
from hansa.config.checkpoints.archive import verify_source
from hansa.config.checkpoints.lookup import find_local_folder
from hansa.config.checkpoints.manifest import Entry, Manifest
from hansa.config.checkpoints.names import format_pinned
from hansa.config.checkpoints.store import FOLDER, CheckpointStore, Source, read_folder
from hansa.deployment.guard.offer_checks import select_policy
from hansa.deployment.guard.policy import Policy
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.process import http_client
from hansa.deployment.process.address import Route
from hansa.deployment.process.logs import Log
from hansa.deployment.store import NodeRunTable
from hansa.deployment.transport.hub_client import REQUEST_TIMEOUT, Caller
from hansa.deployment.wire.api import FilePart, ReadCheckpoint
from hansa.deployment.wire.packets import Offer
from hansa.errors import ConfigError, HansaError, LinkError, Unreachable

_FIRST_RANGE_BYTES: Final = 1 << 16
_FIRST_RANGE_TIMEOUT: Final = 5.0
"""Seconds that a node loses if its firewall silently drops connections to the model hub."""
_RANGE_BYTES: Final = 1 << 24
_RANGE_TIMEOUT: Final = 60.0
_RETRY_DELAYS: Final = (1.0, 5.0, 20.0)
"""Seconds before each further attempt, which outlast a restart of the hub."""


@final
class NodeCheckpoints:
    """Fills the store in a node's home, which is the only place where its workers look for pinned checkpoints.

    Args:
        home: the node's home.
        settings: returns the node's current settings.
        runs: has the runs' plans and states.
        call_hub: connects to the hub.
        log: receives each source that was tried.
    """

    def __init__(
        self,
        home: Path,
        settings: Callable[[], NodeSettings],
        runs: NodeRunTable,
        call_hub: Callable[[], AbstractAsyncContextManager[Caller]],
        log: Log,
    ) -> None:
        self._store = CheckpointStore(home / FOLDER)
        self._settings = settings
        self._runs = runs
        self._call_hub = call_hub
        self._log = log
        self._lock = asyncio.Lock()  # two fetches must not count on the same free space

    async def fetch(self, offer: Offer) -> str:
        """Get all checkpoints of an approved run, and return why it must be refused; empty if they are here."""
        plan = self._runs.described(offer.run)
        assert plan is not None
        policy = select_policy(self._settings(), offer, plan)

        for name, digest in plan.checkpoints:
            stored = await asyncio.to_thread(self._store.find, digest)
            if stored is not None and policy.trusts_digest(name, digest):
                continue

            subject = f"the checkpoint {name[:100]!a} cannot be fetched"
            try:
                async with self._lock:
                    await self._fetch_with_retries(offer.run, name, digest, policy)
            except HansaError as error:
                return f"{subject}: {error}"
            except OSError as error:
                return f"{subject}: {error.strerror}; the node's owner should check the disk of its home"
        return ""

    async def _fetch_with_retries(self, run: str, name: str, digest: str, policy: Policy) -> None:
        for delay in _RETRY_DELAYS:
            try:
                return await self._fetch_one(run, name, digest, policy)
            except LinkError:
                await asyncio.sleep(delay)
        return await self._fetch_one(run, name, digest, policy)

    async def _fetch_one(self, run: str, name: str, digest: str, policy: Policy) -> None:
        """Store a checkpoint from the first source that has it."""
        loop = asyncio.get_running_loop()
        async with self._call_hub() as hub:
            first_part = await hub.ask(ReadCheckpoint(run, digest, 0), FilePart)
        manifest = Manifest.decode(first_part.data, digest)
        if not await asyncio.to_thread(self._store.find, digest):
            self._make_room(manifest)

        for label, source in self._list_named_sources(name, policy):
            try:
                await self._add(manifest, source)
            except (HansaError, OSError) as error:
                self._log.info("checkpoint not found", run=run, checkpoint=name, source=label, reason=str(error))
            else:
                self._log.info("checkpoint fetched", run=run, checkpoint=name, source=label)
                return

        # The submitter can give any files any name, so a policy that lists only the name does not cover the hub's copy.
        if not policy.trusts_digest(name, digest):
            raise ConfigError(
                "[policy] allowed_models lists only its name, under which the node finds no such files; its owner can"
                f" add {format_pinned(name, digest)!a}"
            )

        async with self._call_hub() as hub:
            try:
                await self._add(manifest, partial(_read_from_hub, hub, loop, run, manifest))
            except ConfigError as error:
                raise ConfigError(f"{error} in the hub's copy; submit the plan again") from None
        self._log.info("checkpoint fetched", run=run, checkpoint=name, source="hub")

    def _make_room(self, manifest: Manifest) -> None:
        plans = [self._runs.described(run.run) for run in self._runs.all(("approved", "accepted", "started"))]
        in_use = {digest for plan in plans if plan is not None for _, digest in plan.checkpoints}
        in_use.discard(manifest.digest)  # a copy that is here is damaged

        capacity = self._settings().limits.checkpoint_cache
        if not self._store.make_room(manifest.size, capacity, in_use):
            raise ConfigError(
                f"node.toml: [limits] checkpoint_cache = {capacity} has no space for its {manifest.size:,} bytes; the"
                " node's owner can raise it"
            )

    def _list_named_sources(self, name: str, policy: Policy) -> Iterator[tuple[str, Source]]:
        """Yield the places where this machine finds a model by its name. A folder counts only if the owner has listed it."""
        if registry.is_listed(registry.PRETRAINED + name, policy.allowlist) and (folder := find_local_folder(name)):
            yield "folder", read_folder(folder)
            return

        for snapshot in model_hub.list_snapshots(name):
            yield "Hugging Face cache", read_folder(snapshot)

        if url := model_hub.find_url(name):
            yield "model hub", partial(_download, url, self._settings().route)

    async def _add(self, manifest: Manifest, source: Source) -> None:
        """Read a checkpoint from a source on a thread, which stops if this is cancelled."""
        is_cancelled = threading.Event()

        def read(entry: Entry) -> Iterator[bytes]:
            for chunk in source(entry):
                if is_cancelled.is_set():
                    return
                yield chunk

        def add() -> None:
            if self._store.find(manifest.digest) is None:
                self._store.add(manifest, read)
            else:  # another run has brought these files, so it remains to be shown that they bear this name
                verify_source(manifest, read)

        try:
            await asyncio.to_thread(add)
        finally:
            is_cancelled.set()


def _read_from_hub(
    hub: Caller, loop: asyncio.AbstractEventLoop, run: str, manifest: Manifest, entry: Entry
) -> Iterator[bytes]:
    """Yield a file from the hub's archive. This runs on another thread than the connection's ``loop``."""
    offset = manifest.find_offset(entry)
    end = offset + entry.size
    while offset < end:
        answer = hub.ask(ReadCheckpoint(run, manifest.digest, offset), FilePart)
        data = asyncio.run_coroutine_threadsafe(answer, loop).result(2 * REQUEST_TIMEOUT).data
        if not data:
            return
        yield data[: end - offset]
        offset += len(data)


def _download(url: str, route: Route, entry: Entry) -> Iterator[bytes]:
    """Yield a file from the model hub, in ranges that fit into memory."""
    offset = 0
    while offset < entry.size:
        length, timeout = (_RANGE_BYTES, _RANGE_TIMEOUT) if offset else (_FIRST_RANGE_BYTES, _FIRST_RANGE_TIMEOUT)
        last = min(offset + length, entry.size) - 1
        headers = {"Range": f"bytes={offset}-{last}", "Accept-Encoding": "identity"}
        response = http_client.request(
            "GET", f"{url}/{entry.name}", headers=headers, timeout=timeout, max_bytes=_RANGE_BYTES, route=route
        )
        if not response.ok or not response.body:
            raise Unreachable(f"{entry.name}: {response.status_text}")
        yield response.body
        offset += len(response.body)
