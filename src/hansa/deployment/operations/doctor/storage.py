"""Checks of what a hub or a node stores: its database and, for ``hansa doctor --deep``, every digest and the audit log.

The hub or node may be running meanwhile.
"""

from __future__ import annotations

import contextlib
import tempfile
import time
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, final

from hansa.core.plurals import format_count
from hansa.core.site import SIGNATURE_FOLDER, STATE_FOLDER, Site
from hansa.deployment.audit_log import reader
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.machine.disk_usage import DOCTOR_PREFIX
from hansa.deployment.machine.settings import Store
from hansa.deployment.operations.backup import snapshot_postgresql
from hansa.deployment.operations.doctor.diagnostic import Diagnostic
from hansa.deployment.process.spool import Copies, Spool
from hansa.deployment.store.backends.blob_replicas import open_replicas
from hansa.deployment.store.digests import Damage, Stored
from hansa.deployment.store.in_flight import find_damaged_in_flight
from hansa.deployment.store.inspection import Inspection
from hansa.deployment.store.loss import describe_absence, explain_hub_loss, explain_node_loss
from hansa.deployment.worker.data import signatures
from hansa.errors import HansaError, IdentityError, StoreError, Unavailable, join_names

_MAX_NAMED_RUNS: Final = 50
_IN_THE_HOME: Final = Store()


def check_storage(home: Path, kind: str, store: Store = _IN_THE_HOME, *, deep: bool) -> Iterator[Diagnostic]:
    """Check the database of a ``kind`` of machine, "hub" or "node", and if ``deep`` everything else that it stores."""
    try:
        yield from _check_database(home, kind, store, deep=deep)
    except HansaError as error:
        yield Diagnostic("problem", "database", str(error))

    if store.object_store_url:
        yield _check_object_store(home, store.object_store_url)

    if deep:
        yield from _check_run_folders(home)
        yield from _check_audit_log(home)


def _check_database(home: Path, kind: str, store: Store, *, deep: bool) -> Iterator[Diagnostic]:
    """Check that the database exists and is sound, and if ``deep`` what it stores for runs.

    Raises:
        HansaError: the database is lost, damaged or unreachable.
    """
    file = home / f"{kind}.db"

    # A hub imports its file into PostgreSQL at its next start, so until then the file is its database.
    server = _contact_postgresql(home, store) if store.url else ""
    if server and not file.exists():
        yield Diagnostic("ok", "database", f"{server} answers")
    elif describe_absence(file):
        loss = explain_hub_loss(file) if kind == "hub" else explain_node_loss(file)
        if loss:
            raise StoreError(loss)
        return  # the node creates it at its first start
    else:
        store = _IN_THE_HOME
        with contextlib.closing(Inspection(file)) as database:
            database.require_sound()
            database.require_readable_ledger()
            with contextlib.suppress(IdentityError):  # a separate finding
                database.require_readable_records(_load_credentials(home).authority_pem)
        yield Diagnostic("ok", "database", f"{file} has no damaged page")

    if deep:
        yield from _check_stored(home, file, store)


def _contact_postgresql(home: Path, store: Store) -> str:
    from hansa.deployment.hub.leader_election import inspect_postgresql  # a node loads no hub

    return inspect_postgresql(home, store, _load_credentials(home).authority_pem)


def _check_object_store(home: Path, url: str) -> Diagnostic:
    """Write, read, list and delete one object, in a folder of the bucket that no hub uses."""
    try:
        keys = _load_credentials(home).sealing
        replicas = open_replicas(url, "doctor", keys)
        assert replicas is not None

        with tempfile.TemporaryDirectory(prefix=DOCTOR_PREFIX, dir=home) as scratch:
            spool = Spool(scratch)
            name = spool.write([b"hansa doctor"])
            replicas.put(name, spool.path(name))
            try:
                replicas.get(name, spool.path(spool.fresh()))
            finally:
                replicas.remove([name])

        if name in replicas.names():
            raise StoreError(f"{replicas} still lists an object that was deleted")
    except (HansaError, OSError) as error:
        return Diagnostic("problem", "object store", f"{error}; the hub must put, get, list and delete objects there")

    return Diagnostic("ok", "object store", f"{url} stores, returns and deletes objects")


@contextlib.contextmanager
def _inspect(file: Path, store: Store) -> Iterator[Inspection]:
    """Open the database in ``file``, or else a temporary snapshot of the one in PostgreSQL."""
    if not store.url:
        with contextlib.closing(Inspection(file)) as database:
            yield database
        return

    with tempfile.TemporaryDirectory(prefix=DOCTOR_PREFIX, dir=file.parent) as scratch:
        copy = Path(scratch) / file.name
        name = snapshot_postgresql(store.url, copy)
        with contextlib.closing(Inspection(copy, name)) as database:
            yield database


@final
@dataclass
class _Tally:
    """What the verification of all stored bodies has found."""

    n_verified: int = 0
    unverifiable_runs: set[str] = field(default_factory=set)
    damaged: list[tuple[Stored, Damage]] = field(default_factory=list)


def _check_stored(home: Path, file: Path, store: Store) -> Iterator[Diagnostic]:
    """Verify every result, checkpoint, input model and bundle, and the messages that were in flight at the last shutdown."""
    spool = Spool(home / "spool")
    with _inspect(file, store) as database:
        tally = _verify_all(database, spool, _open_replicas(home, store, database))
        has_in_flight = database.has_column("in_flight", "digest")
        rolled_back = find_damaged_in_flight(database.read, spool) if has_in_flight else []

    # A running machine replaces checkpoints and deletes runs, so only what it still stores counts as damaged.
    damages = []
    if tally.damaged:
        with _inspect(file, store) as database:
            damages = [damage for stored, damage in tally.damaged if stored in database.list_stored_of(stored.run)]

    for damage in damages:
        yield Diagnostic("problem", f"run {damage.run}", str(damage))
    for run in rolled_back:
        text = f"its in-flight messages in {database.name} or {spool.folder} are damaged; it rolls back to its last checkpoint at the next start"
        yield Diagnostic("warning", f"run {run}", text)

    summary = f"results, checkpoints, uploaded models and bundles that match their digests: {tally.n_verified}"
    if damages:
        affected = _name_runs({damage.run for damage in damages})
        yield Diagnostic("problem", "stored data", f"{summary}; damaged: {len(damages)}, in the runs {affected}")
    else:
        yield Diagnostic("ok", "stored data", summary)

    if tally.unverifiable_runs:
        text = f"cannot be verified, because it was stored without a digest: the runs {_name_runs(tally.unverifiable_runs)}"
        yield Diagnostic("warning", "stored data", text)


def _verify_all(database: Inspection, spool: Spool, replicas: Copies | None) -> _Tally:
    tally = _Tally()
    log = spool.folder.parent / reader.LOG_FILE
    for stored in database.list_stored():
        damage = stored.check_row(database.name) or _check_files(stored, spool, replicas) or stored.check_audit_log(log)
        if damage is not None:
            tally.damaged.append((stored, damage))
        elif stored.is_verifiable:
            tally.n_verified += 1
        else:
            tally.unverifiable_runs.add(stored.run)
    return tally


def _open_replicas(home: Path, store: Store, database: Inspection) -> Copies | None:
    if not store.object_store_url:
        return None

    ((epoch,),) = database.read("SELECT epoch FROM epochs WHERE peer = ''")
    keys = _load_credentials(home).sealing
    return open_replicas(store.object_store_url, epoch, keys)


def _check_files(stored: Stored, spool: Spool, replicas: Copies | None) -> Damage | None:
    """Verify a body's file, or its replica if there is an object store.

    The spool is then only a cache, and the hub replaces a missing or damaged file in it by itself.

    Raises:
        Unavailable: the object store is unreachable.
    """
    if replicas is None or not stored.body.blob:
        return stored.check_file(spool)

    with tempfile.TemporaryDirectory(prefix=DOCTOR_PREFIX, dir=spool.folder.parent) as scratch:
        downloads = Spool(scratch)
        try:
            replicas.get(stored.body.blob, downloads.path(stored.body.blob))
        except Unavailable:
            raise
        except StoreError as error:
            return stored.describe_damage(f"its replica {stored.body.blob} cannot be read: {error}")

        if stored.check_file(downloads) is not None:
            return stored.describe_damage(f"its replica {stored.body.blob} in {replicas} does not match its digest")
    return None


def _check_run_folders(home: Path) -> Iterator[Diagnostic]:
    """Verify the state that learners keep between rounds, and the recorded signatures of each run's data."""
    for folder in sorted((home / STATE_FOLDER).glob("*/party-*")):
        for problem in Site(folder.name, folder).list_damage():
            yield Diagnostic("problem", f"run {folder.parent.name}", problem)

    for folder in sorted((home / SIGNATURE_FOLDER).glob("*")):
        try:
            signatures.read(folder)
        except HansaError as error:
            yield Diagnostic("problem", f"run {folder.name}", str(error))


def _check_audit_log(home: Path) -> Iterator[Diagnostic]:
    """Verify the audit log against its signed head and the members' cosignatures, as ``hansa audit verify`` does."""
    log = home / reader.LOG_FILE
    if not log.exists() and not (home / reader.HEAD_FILE).exists():
        return  # the machine has never started

    try:
        credentials = _load_credentials(home)
        n_records = reader.verify(log, signer=credentials.sealing.sign.public_key())
        reader.verify_cosignatures(log, credentials.authority_pem)
    except HansaError as error:
        yield Diagnostic("problem", "audit log", f"{error}; restore the file from a backup, and keep the damaged one")
        return

    verb = "matches" if n_records == 1 else "match"
    yield Diagnostic("ok", "audit log", f"{format_count(n_records, 'record')} {verb} its signed head")


def _load_credentials(home: Path) -> Credentials:
    return Credentials.load(home, time.time(), even_expired=True)


def _name_runs(runs: Collection[str]) -> str:
    return join_names(sorted(runs), _MAX_NAMED_RUNS)
