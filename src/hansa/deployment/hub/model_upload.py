"""Upload of a plan's input model files and pretrained checkpoints into the hub's spool, and of its code bundle.

The files are streamed after the plan in the same RPC and belong only to its run; ``checkpoints.py`` has the exception.
An aborted upload leaves nothing behind.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from typing import Final, final

from hansa.config.bundles import format as bundle_format
from hansa.config.checkpoints.archive import verify_archive
from hansa.core.initial_model import SCHEME
from hansa.core.message import decode
from hansa.deployment.process.spool import Draft, Spool
from hansa.deployment.store import Mailbox
from hansa.deployment.transport import rpc
from hansa.deployment.wire import api, packets
from hansa.deployment.wire.worker_messages import Body
from hansa.errors import ConfigError, HansaError, LinkError, StoreError

CHUNK_TIMEOUT: Final = 60.0
"""Timeout for each chunk of a file, in seconds."""
DRAIN_TIMEOUT: Final = 5.0
"""Seconds for which the rest of a rejected upload is read."""


@final
@dataclass(frozen=True)
class ModelUpload:
    """Receiver for the files of one submission.

    Args:
        request_files: tells the client that the plan is valid and that it should send the files, with these checkpoints.
        read: returns the RPC's next frame, or None at its end.
        spool, mailbox: the hub's spool and mailbox.
        owner: the member whose quota the files count against.
        max_file_bytes: maximum size of one file, in bytes.
        spool_bytes: capacity of the whole spool, in bytes.
    """

    request_files: Callable[[Sequence[str]], Awaitable[None]]
    read: Callable[[], Awaitable[bytes | None]]
    spool: Spool
    mailbox: Mailbox
    owner: str
    max_file_bytes: int
    spool_bytes: int

    async def receive(
        self, code: str, digests: Mapping[str, str], *, checkpoints: Collection[str] = ()
    ) -> tuple[bytes, dict[str, Body]]:
        """Return a plan's code bundle, and its files by input name, each written to disk and pinned in the mailbox.

        Args:
            code: the digest of the plan's bundle; empty if it has none.
            digests: the digest that the plan states for each input.
            checkpoints: the digests of the checkpoints that the hub lacks. Each is returned under its digest.

        Raises:
            ConfigError: a file is too large, or does not match its digest, or the bundle is invalid.
            LinkError: the RPC ends early, a chunk times out, or the spool is full.
        """
        await self.request_files(sorted(checkpoints))
        files: dict[str, Body] = {}
        try:
            bundle = await self._receive_bundle(code) if code else b""
            for name, digest in sorted(digests.items()):
                files[name] = await self._receive_file(name, digest)
            for digest in sorted(checkpoints):
                files[digest] = await self._receive_file(digest, None)
                await self._verify_checkpoint(digest, files[digest])
        except BaseException as error:
            self.release(files)
            if isinstance(error, ConfigError):
                await self._drain()
            raise

        return bundle, files

    async def is_intact(self, digest: str, archive: Body) -> bool:
        """Return whether the spool still has a checkpoint that was uploaded earlier."""
        try:
            await self._verify_checkpoint(digest, archive)
        except ConfigError, StoreError, OSError:
            return False
        return True

    async def _verify_checkpoint(self, digest: str, archive: Body) -> None:
        try:
            await asyncio.to_thread(verify_archive, self.spool.path(archive.blob), digest)
        except ConfigError as error:
            raise ConfigError(f"[checkpoints] {digest[:19]}: {error}; submit the plan again") from None

    async def _drain(self) -> None:
        """Discard the rest of the upload. gRPC hides the status of an RPC that ends while the client is writing."""
        with contextlib.suppress(TimeoutError, HansaError):
            async with asyncio.timeout(DRAIN_TIMEOUT):
                while await self.read() is not None:
                    pass

    def read_lineage(self, files: Mapping[str, Body]) -> dict[str, str]:
        """Return the lineage that each received file records, by input name."""
        # Imported lazily, so that a hub starts without the safetensors library.
        from hansa.artifacts.model_file import read_lineage

        lineage = {}
        for name, body in files.items():
            if body.size and not name.startswith(SCHEME):
                with self.spool.map(body.blob) as pages:
                    lineage[name] = read_lineage(pages)

        return lineage

    def release(self, files: Mapping[str, Body]) -> None:
        """Unpin the files, which deletes those that no run references."""
        for body in files.values():
            self.mailbox.unpin(body.blob)

    async def _receive_bundle(self, digest: str) -> bytes:
        content = bytearray()
        # An oversized bundle ends the loop early, and is then rejected by `decode`.
        while len(content) <= bundle_format.MAX_BYTES:
            part = await self._read_chunk(bundle_format.UPLOAD)
            content += part.data
            if part.last:
                break

        return bundle_format.Bundle.decode(bytes(content), digest).encoded

    async def _receive_file(self, name: str, expected_digest: str | None) -> Body:
        """Write one file to the spool. While it arrives, its bytes count against the owner's quota as ``incoming``."""
        draft = self.spool.draft()
        incoming = self.mailbox.incoming
        try:
            file_digest = await self._write(name, expected_digest, draft)
            await asyncio.to_thread(draft.finish, True, get_digest=lambda: file_digest)
        except BaseException:
            draft.abandon()
            raise
        finally:
            incoming[self.owner] = incoming.get(self.owner, 0) - draft.size

        await self.spool.share(draft.name)
        self.mailbox.pin(draft.name)
        return Body(tag="", size=draft.size, inline=None, blob=draft.name)

    async def _write(self, name: str, expected_digest: str | None, draft: Draft) -> str:
        """Append a file's chunks to ``draft``, checking its size and the quota for each, and its digest at the end.

        Return its SHA-256. A checkpoint has no ``expected_digest``, and is never sent as a message, so only the quota limits it.
        """
        digest = sha256()
        incoming = self.mailbox.incoming
        while True:
            part = await self._read_chunk(name)
            if expected_digest is not None and draft.size + len(part.data) > self.max_file_bytes:
                raise rpc.too_large(name, self.max_file_bytes)

            try:
                self.mailbox.require_room(self.owner, len(part.data), self.spool_bytes, whole=False)
            except LinkError:
                if expected_digest is not None:
                    raise
                raise ConfigError(
                    f"[checkpoints] {name[:19]} exceeds your quota at the hub; delete runs that you no longer need, or ask"
                    " its operator to raise [limits] spool"
                ) from None

            draft.write(part.data)
            incoming[self.owner] = incoming.get(self.owner, 0) + len(part.data)
            digest.update(part.data)
            if part.last:
                break

        if expected_digest not in (None, SCHEME + digest.hexdigest()):
            raise ConfigError(
                f"[inputs] {name}: digest mismatch: the uploaded file is not the plan's {expected_digest}"
            )
        return digest.hexdigest()

    async def _read_chunk(self, name: str) -> api.FilePart:
        """Return the next chunk, which must belong to the file ``name``. Only the last one may be empty."""
        try:
            async with asyncio.timeout(CHUNK_TIMEOUT):
                frame = await self.read()
        except TimeoutError:
            raise LinkError(
                f"[inputs] {name}: upload timed out after {CHUNK_TIMEOUT:g} s without data; submit the plan again"
            ) from None

        if frame is None:
            raise LinkError(f"[inputs] {name}: incomplete upload; submit the plan again")

        part = decode(frame, api.FilePart, packets.MAX_PACKET)
        if part.name != name or not (part.data or part.last):
            raise LinkError(f"unexpected chunk of {part.name[:80]!r}; expected a chunk of {name!r}")
        return part
