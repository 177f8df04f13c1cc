"""The run folders that the hub writes from its database, from which a fetch streams its files."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import final

from hansa.config.bundles.format import FILE as BUNDLE_FILE
from hansa.deployment.hub.hub import Hub
from hansa.deployment.hub.run_events import shape_of
from hansa.deployment.hub.run_files import write_run
from hansa.deployment.store import TERMINAL, Record
from hansa.deployment.wire import api
from hansa.errors import ConfigError, StoreError


@final
class RunFolders:
    """Writes the runs' folders in the hub's home.

    Attributes:
        lock: to be held from :meth:`write` until the folder's files are open, because the next write replaces them.
    """

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self.lock = asyncio.Lock()
        self._final_folders: dict[str, float] = {}  # the end time of each run whose folder was written after its end

    async def write(self, record: Record) -> Path:
        """Write a run's folder and return it, reusing one that was written after the run ended.

        If the caller is cancelled, this still waits for the write to finish, so that two writes never overlap.
        """
        folder = self._hub.home / "runs" / record.run
        is_final = record.status in TERMINAL and self._final_folders.get(record.run) == record.ended
        if is_final and folder.is_dir():
            return folder

        # The files are written on a thread. The database is read only on the event loop.
        rounds = self._stream_events(record.run, asyncio.get_running_loop())
        view = self._hub.runs.view(record)
        traffic = self._hub.runs.table.traffic(record.run)
        accepted = (seat for seat in self._hub.runs.table.seats(record.run) if seat.answer == "accepted")
        shape = shape_of(record.described, accepted)
        writing = asyncio.ensure_future(
            asyncio.to_thread(write_run, folder, record, view, rounds, traffic, self._hub.spool, shape)
        )
        await self._await_folder(writing, record.run, folder)

        bundle = self._hub.runs.run_events.bundles.read(record.run)
        if bundle:
            (folder / BUNDLE_FILE).write_bytes(bundle)
        if record.status in TERMINAL and record.ended is not None:
            self._final_folders[record.run] = record.ended

        return folder

    async def _await_folder(self, writing: asyncio.Future[Path], run: str, folder: Path) -> None:
        """Wait until a run's folder is written, even if the caller is cancelled.

        Raises:
            ConfigError: the run was deleted meanwhile. The folder is then removed again.
        """
        deleted = False
        try:
            await asyncio.shield(writing)
        except (OSError, StoreError):
            # If the run was deleted meanwhile, that is the cause, and it is reported below.
            if self._hub.runs.table.get(run) is not None:
                raise
        finally:
            await asyncio.wait([writing])
            deleted = self._hub.runs.table.get(run) is None
            if deleted:
                shutil.rmtree(folder, ignore_errors=True)

        if deleted:
            raise ConfigError(f"run {run} was forgotten while its files were written")

    def _stream_events(self, run: str, loop: asyncio.AbstractEventLoop) -> Iterator[api.Event]:
        """Yield a run's events to a worker thread, loading one page at a time on the event loop."""

        async def read_page(after: int) -> list[api.Event]:
            return self._hub.runs.table.events(run, after)

        after = 0
        while events := asyncio.run_coroutine_threadsafe(read_page(after), loop).result():
            yield from events
            after = events[-1].number
