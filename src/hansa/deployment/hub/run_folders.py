"""The run folders that the hub writes from its database, each of which lasts for one fetch."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final, final

from hansa.config.bundles.format import FILE as BUNDLE_FILE
from hansa.deployment.hub.hub import Hub
from hansa.deployment.hub.result_access import Access
from hansa.deployment.hub.result_holds import Reader
from hansa.deployment.hub.run_events import shape_of
from hansa.deployment.hub.run_files import write_run
from hansa.deployment.hub.unfinished_runs import decide_release
from hansa.deployment.identity.names import HUB
from hansa.deployment.process.disk import remove_folder
from hansa.deployment.store import Record
from hansa.deployment.store.digests import Stored, list_bundles, list_results, list_states, require_intact
from hansa.deployment.wire import api
from hansa.errors import ConfigError, LinkError

_FOLDER_NAMES: Final = "[0-9a-f]" * 16
"""Matches the folder of a fetch, and any that is named after a run."""
_FETCHES: Final = "(fetches)"
"""The name under which all fetches share the spool's quota. No member can have it."""


@final
class RunFolders:
    """Writes the folders from which fetches stream their files, and deletes those that an earlier process left."""

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self._parent = hub.home / "runs"
        self._writing = asyncio.Lock()  # so that fetches occupy only one of the hub's threads
        self._fetch_ended = asyncio.Event()

        for folder in self._parent.glob(_FOLDER_NAMES):
            remove_folder(folder)

    @contextlib.asynccontextmanager
    async def export(
        self, record: Record, reader: Reader, access: Access, *, with_models: bool, with_report: bool = True
    ) -> AsyncIterator[list[Path]]:
        """Write the files of a run that ``reader`` may fetch, yield their paths, and delete them afterwards.

        Models and code are included only ``with_models``. If a hold hides the run's results from the reader, the files
        have neither them nor any round.

        Raises:
            ConfigError: the run was deleted meanwhile.
            StoreError: the run's stored result or bundle is damaged.
        """
        folder = self._parent / secrets.token_hex(8)
        size = record.result.size if with_models and record.result is not None and record.result.blob else 0
        if with_models and record.status in ("failed", "stopped"):
            size = sum(state.body.size for state in list_states(self._hub.database.read, record.run) if state.body.blob)
        await self._reserve(size)

        try:
            async with self._writing:
                paths = await self._write(
                    folder, record, reader, access, with_models=with_models, with_report=with_report
                )
            yield paths
        finally:
            remove_folder(folder)
            self._hub.mailbox.incoming[_FETCHES] -= size
            self._fetch_ended.set()

    async def _reserve(self, size: int) -> None:
        """Charge a copy of ``size`` bytes to the spool's quota, waiting for other fetches to end if it has no space.

        A single fetch never waits, because the way out of a full spool is to fetch results and delete their runs.
        """
        mailbox = self._hub.mailbox
        while size and mailbox.incoming.get(_FETCHES):
            try:
                mailbox.require_room(_FETCHES, size, self._hub.settings.limits.spool, whole=False)
                break
            except LinkError:
                self._fetch_ended.clear()
                await self._fetch_ended.wait()

        mailbox.incoming[_FETCHES] = mailbox.incoming.get(_FETCHES, 0) + size

    async def _write(
        self, folder: Path, record: Record, reader: Reader, access: Access, *, with_models: bool, with_report: bool
    ) -> list[Path]:
        """Write a run's files into a new folder, and return their paths."""
        with_answer = access.covers_hub_result(record)
        if self._hub.runs.holds.hides(record.run, reader):
            record = replace(record, result=None)

        stored = [
            *list_results(self._hub.database.read, record.run),
            *list_bundles(self._hub.database.read, record.run),
        ]

        # The run may have been resumed while this fetch waited, and its checkpoint is then no result.
        current = self._hub.runs.table.get(record.run)
        release = None
        if current is not None and current.attempt == record.attempt:
            release = decide_release(record, self._hub.runs.run_events, self._hub.members)

        states = []
        if with_models and release is not None and HUB in release.hosts:
            states = list_states(self._hub.database.read, record.run)

        # The files are written on a thread. The database is read only on the event loop.
        rounds = self._stream_events(record.run, reader, asyncio.get_running_loop())
        view = self._hub.runs.view(record, (reader.kind, reader.name))
        attempts = self._hub.runs.run_events.attempts.of(record.run)
        traffic = self._hub.runs.table.traffic(record.run)
        accepted = (seat for seat in self._hub.runs.table.seats(record.run) if seat.answer == "accepted")
        shape = shape_of(record.described, accepted)
        schema = self._hub.runs.run_events.data_versions.get_schema(record.run)
        bundle = self._hub.runs.run_events.bundles.read(record.run)

        def write_files() -> list[Path]:
            self._verify([*stored, *states])
            write_run(
                folder,
                record,
                view,
                rounds,
                traffic,
                self._hub.spool,
                shape,
                schema,
                with_models=with_models,
                with_answer=with_answer,
                with_report=with_report,
                release=release,
                states=states,
                attempts=attempts,
            )
            if bundle and with_models:
                (folder / BUNDLE_FILE).write_bytes(bundle)
            return [path for path in sorted(folder.iterdir()) if path.is_file()]

        writing = asyncio.ensure_future(asyncio.to_thread(write_files))
        try:
            await asyncio.wait([writing])
        finally:
            await asyncio.gather(writing, return_exceptions=True)  # a cancelled fetch must outlast its thread

        # This comes first, because it also explains a write that has failed.
        if self._hub.runs.table.get(record.run) is None:
            raise ConfigError(f"run {record.run} was forgotten while its files were written")
        return writing.result()

    def _verify(self, stored: Sequence[Stored]) -> None:
        """Check a run's result and bundle against their digests, and the result against the audit log."""
        for item in stored:
            require_intact(item.check(self._hub.database.engine.name, self._hub.spool))
            require_intact(item.check_audit_log(self._hub.audit.path))

    def _stream_events(self, run: str, reader: Reader | None, loop: asyncio.AbstractEventLoop) -> Iterator[api.Event]:
        """Yield the events that ``reader`` may see to a worker thread, loading one page at a time on the event loop."""

        async def read_page(after: int) -> list[api.Event]:
            # The hold is checked for each page, because the run may start while its folder is written.
            kind = "status" if self._hub.runs.holds.hides(run, reader) else ""
            return self._hub.runs.table.events(run, after, kind=kind)

        after = 0
        while events := asyncio.run_coroutine_threadsafe(read_page(after), loop).result():
            yield from events
            after = events[-1].number
