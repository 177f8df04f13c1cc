"""The run folders that the hub writes from its database, from which a fetch streams its files."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple, final

from hansa.config.bundles.format import FILE as BUNDLE_FILE
from hansa.core.folder_digests import hash_file, hash_files
from hansa.deployment.hub.hub import Hub
from hansa.deployment.hub.result_holds import Reader
from hansa.deployment.hub.resuming.history import add_former_parties
from hansa.deployment.hub.run_events import shape_of
from hansa.deployment.hub.run_files import write_run
from hansa.deployment.store import TERMINAL, Record
from hansa.deployment.store.digests import Stored, list_bundles, list_results, require_intact
from hansa.deployment.wire import api
from hansa.errors import ConfigError, StoreError


class _FinalFolder(NamedTuple):
    """A folder that was written after its run ended: the time of that end, the files' digests, and whether they omit held results."""

    ended: float
    digests: dict[str, str]
    omits_results: bool

    def is_intact(self, folder: Path, *, with_models: bool) -> bool:
        """Return whether the folder's files are unchanged. The models may be large, so they are read only if asked."""
        names = [name for name in self.digests if with_models or not name.endswith(".safetensors")]
        try:
            return all(hash_file(folder / name) == self.digests[name] for name in names)
        except OSError:
            return False


@final
class RunFolders:
    """Writes the runs' folders in the hub's home.

    Attributes:
        lock: to be held from :meth:`write` until the folder's files are open, because the next write replaces them.
    """

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self.lock = asyncio.Lock()
        self._final_folders: dict[str, _FinalFolder] = {}  # by run

    async def write(self, record: Record, *, with_models: bool = True, reader: Reader | None = None) -> Path:
        """Write a run's folder and return it, reusing one that was written after the run ended and is still intact.

        If the caller is cancelled, this still waits for the write to finish, so that two writes never overlap.
        ``with_models`` says whether the caller reads the folder's model files. If a hold hides the run's results from
        ``reader``, the folder has neither them nor any round.

        Raises:
            StoreError: the run's stored result or bundle is damaged.
        """
        folder = self._hub.home / "runs" / record.run
        is_hidden = self._hub.runs.holds.hides(record.run, reader)
        if is_hidden:
            record = replace(record, result=None)

        written = self._final_folders.pop(record.run, None)
        is_final = record.status in TERMINAL
        if written is not None and is_final and (written.ended, written.omits_results) == (record.ended, is_hidden):
            is_intact = await asyncio.to_thread(written.is_intact, folder, with_models=with_models)
            if is_intact:
                self._final_folders[record.run] = written
                return folder

        stored = [
            *list_results(self._hub.database.read, record.run),
            *list_bundles(self._hub.database.read, record.run),
        ]

        # The files are written on a thread. The database is read only on the event loop.
        rounds = self._stream_events(record.run, reader, asyncio.get_running_loop())
        view = add_former_parties(self._hub.runs.view(record), self._hub.runs.run_events.attempts.of(record.run))
        traffic = self._hub.runs.table.traffic(record.run)
        accepted = (seat for seat in self._hub.runs.table.seats(record.run) if seat.answer == "accepted")
        shape = shape_of(record.described, accepted)
        schema = self._hub.runs.run_events.data_versions.get_schema(record.run)
        bundle = self._hub.runs.run_events.bundles.read(record.run)

        def write_files() -> dict[str, str]:
            self._verify(stored)
            write_run(folder, record, view, rounds, traffic, self._hub.spool, shape, schema)
            if bundle:
                (folder / BUNDLE_FILE).write_bytes(bundle)
            return hash_files(folder)

        writing = asyncio.ensure_future(asyncio.to_thread(write_files))
        await self._await_folder(writing, record.run, folder)

        if is_final and record.ended is not None:
            self._final_folders[record.run] = _FinalFolder(record.ended, writing.result(), is_hidden)

        return folder

    def _verify(self, stored: Sequence[Stored]) -> None:
        """Check a run's result and bundle against their digests, and the result against the audit log."""
        for item in stored:
            require_intact(item.check(self._hub.database.engine.name, self._hub.spool))
            require_intact(item.check_audit_log(self._hub.audit.path))

    async def _await_folder(self, writing: asyncio.Future[dict[str, str]], run: str, folder: Path) -> None:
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
