"""The node's side of the data catalogue: it describes the datasets with ``publish = true``, and keeps the hub current.

A *binding* is a dataset's section in the node's settings. Reading a dataset for its columns can be slow, so a worker
does it, and the result is cached until the binding or its files change. Each update has two steps: a preliminary
catalogue from what is known without reading, and then the full one. Either is sent only if it differs from the last one
sent, which the node stores, or if a resend was requested.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
from collections.abc import Callable, Iterable, Iterator
from hashlib import sha256
from typing import Final, NamedTuple, final

from msgspec import structs

from hansa.core.message import decode, encode, wire_size
from hansa.core.platforms import FileVersion
from hansa.data.site.binding import Binding
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.guard.policy import ANY, Policy
from hansa.deployment.identity.names import HUB
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.machine.supervisor import Workers
from hansa.deployment.process.background import report_failure
from hansa.deployment.process.logs import Log
from hansa.deployment.store import Database, Mailbox
from hansa.deployment.store.tables.catalogues import CatalogueTable, StoredCatalogue
from hansa.deployment.wire import packets
from hansa.deployment.wire.catalogue import MAX_CATALOGUE_BYTES, MAX_SUBMITTERS, Catalogue, DatasetEntry, Publication
from hansa.deployment.worker.data.binding import SCHEMA, stat_files
from hansa.errors import HansaError

CHECK_INTERVAL: Final = 10.0
"""Seconds between checks whether the files of a published dataset have changed."""
RETRY_DELAY = 300.0
"""Seconds after which a dataset is read again if reading it failed."""
MAX_AGE = 86400.0
"""Seconds after which a dataset without files, such as a SQL query, is read again."""
_AUDITED_CHARS: Final = 30_000
"""Maximum size of the columns in one audit record, well below the log's limit for a line."""
_THIS_NODE: Final = ""
"""The name under which a node stores the catalogue that it last sent."""
_UNCONFIRMED: Final = "their names are not confirmed, or have changed; hansa doctor shows them, and how to confirm them"


class _Described(NamedTuple):
    """A dataset's cached entry, which is valid until it expires, or its binding, files or floor of people change."""

    binding: Binding
    files: list[tuple[str, int, FileVersion]]
    expires: float
    entry: DatasetEntry
    min_people: int | None


@final
class Publisher:
    """Publishes a node's catalogue on each connection, and whenever its settings or files change.

    A node that has never published a dataset sends nothing.

    Args:
        settings: returns the node's current settings.
        workers: read the datasets.
        database, mailbox, audit, log: those of the node.
        connected: is set while the node is connected to its hub.
        clock: returns the POSIX time.
    """

    def __init__(
        self,
        settings: Callable[[], NodeSettings],
        workers: Workers,
        database: Database,
        mailbox: Mailbox,
        audit: AuditLog,
        log: Log,
        connected: asyncio.Event,
        clock: Callable[[], float],
    ) -> None:
        self._settings = settings
        self._workers = workers
        self._table = CatalogueTable(database)
        self._mailbox = mailbox
        self._audit = audit
        self._log = log
        self._connected = connected
        self._clock = clock
        self._described: dict[str, _Described] = {}
        self._due = asyncio.Event()  # set by `refresh`; it wakes `run`, and abandons a build in progress
        self._must_resend = False  # set by `refresh`, and cleared by the next `_send`

    def refresh(self, *, resend: bool = False) -> None:
        """Check for changes now. With ``resend``, send even an unchanged catalogue, which a restored hub may lack."""
        self._must_resend |= resend
        self._due.set()

    async def run(self) -> None:
        """Keep the hub's copy current, until cancelled."""
        while True:
            await self._wait_until_due()
            self._due.clear()

            # A refresh during the build cancels it, and the loop starts a new one.
            building = asyncio.ensure_future(self._build())
            refreshed = asyncio.ensure_future(self._due.wait())
            try:
                await asyncio.wait((building, refreshed), return_when=asyncio.FIRST_COMPLETED)
            finally:
                building.cancel()
                refreshed.cancel()

            # If the settings changed during a slow read, its result may hold a dataset that is withdrawn by now.
            if not self._due.is_set():
                self._send(building.result())

    async def _wait_until_due(self) -> None:
        """Wait for a refresh or, if any dataset is published, until its files are to be checked again."""
        interval = CHECK_INTERVAL if self._described else None
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(interval):
                await self._due.wait()

    async def _build(self) -> Catalogue:
        """Send a preliminary catalogue, then read the published datasets; return their catalogue once it can be sent."""
        settings = self._settings()
        published = {name: binding for name, binding in sorted(settings.data.items()) if binding.publish}
        self._described = {name: cached for name, cached in self._described.items() if name in published}

        # A submitter may take a name's absence for proof only if there is no other dataset, and no selection of columns.
        has_selection = any(isinstance(binding.publish, tuple) for binding in published.values())
        is_complete = bool(published) and len(published) == len(settings.data) and not has_selection

        def assemble(entries: Iterable[DatasetEntry]) -> Catalogue:
            publications = (Publication(entry, _list_submitters(settings.policy, entry.name)) for entry in entries)
            return self._shrink(Catalogue(tuple(publications), is_complete))

        # Reading can take long. Until it ends, the old catalogue would deny a new dataset and show a withdrawn one.
        # So a preliminary one is sent first, which reuses the entries whose submitters are unchanged.
        stored = self._table.get(_THIS_NODE)
        if stored is not None:
            reusable = _list_reusable_entries(stored, settings.policy)
            entries = [self._get_unread(name, binding, reusable.get(name)) for name, binding in published.items()]
            await self._connected.wait()
            self._send(assemble(entries))

        entries = [await self._describe(name, binding) for name, binding in published.items()]
        await self._connected.wait()
        return assemble(entries)

    def _get_unread(self, name: str, binding: Binding, stored: DatasetEntry | None) -> DatasetEntry:
        """Return a dataset's entry without reading the dataset.

        This is the cached entry, or ``stored`` if none is cached, as after a restart. If the binding has changed or neither
        exists, it is an entry without columns.
        """
        without_columns = DatasetEntry(name, binding.description)
        cached = self._described.get(name)
        if cached is None:
            return stored or without_columns
        return cached.entry if cached.binding == binding else without_columns

    async def _describe(self, name: str, binding: Binding) -> DatasetEntry:
        """Return a dataset's entry, reading it again only if its binding or files changed."""
        files = stat_files(binding)
        cached = self._described.get(name)
        min_people = _find_min_people(self._settings().policy, name, binding)
        is_cached = cached is not None and (cached.binding, cached.files, cached.min_people) == (
            binding,
            files,
            min_people,
        )
        if cached is not None and is_cached and self._clock() < cached.expires:
            return cached.entry

        entry = DatasetEntry(name, binding.description)
        lifetime = math.inf if files else MAX_AGE
        try:
            async with asyncio.timeout(self._settings().limits.data_load_timeout):
                # The key SCHEMA asks the worker for the dataset's columns instead of its shape.
                measured = await self._workers.measure(binding.plain() | {SCHEMA: {"min_people": min_people}})
            assert isinstance(measured.schema, DatasetEntry)
            entry = structs.replace(measured.schema, name=name, description=binding.description)
            if entry.hides_columns and not entry.columns:
                self._log.warning("dataset published without columns", data=name, reason=_UNCONFIRMED)
        except (HansaError, TimeoutError) as error:
            lifetime = RETRY_DELAY
            report_failure(
                "catalogue", "dataset published without columns", str(error) or "reading timed out", data=name
            )

        self._described[name] = _Described(binding, files, self._clock() + lifetime, entry, min_people)
        return entry

    def _shrink(self, catalogue: Catalogue) -> Catalogue:
        """Omit the columns of the widest datasets until the catalogue fits the limit."""
        publications = list(catalogue.publications)
        widths = [len(publication.dataset.columns) for publication in publications]
        widest_first = sorted(range(len(publications)), key=lambda index: -widths[index])
        for index in widest_first:
            if wire_size(catalogue) <= MAX_CATALOGUE_BYTES:
                break

            dataset = publications[index].dataset
            publications[index] = Publication(
                DatasetEntry(dataset.name, dataset.description), publications[index].submitters
            )
            catalogue = Catalogue(tuple(publications), catalogue.complete)
            if self._must_resend:  # Warn only then, because the periodic checks would repeat the warning.
                self._log.warning("dataset published without columns", data=dataset.name, reason="catalogue too large")

        return catalogue

    def _send(self, catalogue: Catalogue) -> None:
        """Send a catalogue to the hub if it has changed, or must be sent again."""
        must_resend = self._must_resend
        self._must_resend = False

        stored = self._table.get(_THIS_NODE)
        frame = encode(catalogue)
        previous = Catalogue() if stored is None else decode(stored.frame, Catalogue, own=True)
        has_published = stored is not None
        has_changed = catalogue != previous
        if not has_changed and not (must_resend and has_published):
            return

        if has_changed:
            self._record(previous, catalogue, sha256(frame).hexdigest())
            self._table.put(_THIS_NODE, StoredCatalogue(frame, "", self._clock()))

        self._mailbox.put_control(HUB, packets.control(catalogue))

    def _record(self, previous: Catalogue, catalogue: Catalogue, digest: str) -> None:
        """Write each change to the audit log, before the hub learns of it."""
        names = [publication.dataset.name for publication in catalogue.publications]
        for publication in previous.publications:
            if publication.dataset.name not in names:
                self._audit.append("unpublished", data=publication.dataset.name, catalogue=digest)

        for publication in catalogue.publications:
            if publication in previous.publications and catalogue.complete == previous.complete:
                continue

            self._record_publication(publication, catalogue.complete, digest)

        self._log.info("catalogue published", datasets=", ".join(names) or "none")

    def _record_publication(self, publication: Publication, is_complete: bool, digest: str) -> None:
        """Write all that is published of one dataset to the audit log, in several records if one cannot hold it."""
        dataset = publication.dataset
        fields = {
            "description": dataset.description,
            "hides_columns": dataset.hides_columns,
            "has_codebook": dataset.has_codebook,
            "complete": is_complete,
        }
        lists = {
            "columns": [f"{column.name}: {column.type}, {column.role}" for column in dataset.columns],
            "classes": list(dataset.classes),
            "categories": [
                f"{column.name}: {level}" for column in dataset.columns for level in column.categories or ()
            ],
            "submitters": list(publication.submitters),
        }
        for part in _split_lists(lists):
            self._audit.append("published", data=dataset.name, catalogue=digest, **fields, **part)


def _list_reusable_entries(stored: StoredCatalogue, policy: Policy) -> dict[str, DatasetEntry]:
    """Return by name the entries of the last sent catalogue whose submitters are the same under ``policy``."""
    return {
        publication.dataset.name: publication.dataset
        for publication in decode(stored.frame, Catalogue, own=True).publications
        if publication.submitters == _list_submitters(policy, publication.dataset.name)
    }


def _split_lists(lists: dict[str, list[str]]) -> Iterator[dict[str, list[str]]]:
    """Yield the lists in as many parts as audit records are needed for them; at least one."""
    part: dict[str, list[str]] = {}
    size = 0
    for key, items in lists.items():
        for item in items:
            if size > _AUDITED_CHARS:
                yield part
                part = {}
                size = 0
            part.setdefault(key, []).append(item)
            size += len(json.dumps(item)) + 1

    yield part


def _find_min_people(policy: Policy, data: str, binding: Binding) -> int | None:
    """Return the number of people who must hold a category for it to be published; None if none may come from the rows."""
    # No noise covers the catalogue, so a dataset with a privacy budget publishes only what its settings declare.
    if not binding.share or policy.limit_of(data) is not None:
        return None
    return max([policy.min_rows, *(rule.min_rows or 1 for rule in policy.rules)])


def _list_submitters(policy: Policy, data: str) -> tuple[str, ...]:
    """Return the submitters whom the policy allows to use a dataset."""
    named = {*policy.submitters, *(name for rule in policy.rules for name in rule.submitters)}
    allowed = [name for name in named if policy.grants(data, name)]
    if ANY in allowed:
        return (ANY,)
    return tuple(sorted(allowed)[:MAX_SUBMITTERS])
