"""Leader election among a federation's hubs.

With the database in its home there is a single hub. With PostgreSQL, one hub holds a lease and the others are standbys.
All hubs share one home on a shared file system, and only the leader writes to it.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from pathlib import Path
from typing import TYPE_CHECKING, Final

from hansa.deployment.identity.credentials import has_identity
from hansa.deployment.identity.keys import SealingKeys
from hansa.deployment.machine.settings import HubSettings, Store
from hansa.deployment.process.logs import Log
from hansa.deployment.process.spool import Spool
from hansa.deployment.store import Database
from hansa.deployment.store.backends.blob_replicas import open_replicas
from hansa.deployment.store.loss import explain_hub_loss
from hansa.errors import MissingExtra, StoreError, Unavailable

if TYPE_CHECKING:
    from hansa.deployment.store.backends.pg_connection import Server
    from hansa.deployment.store.backends.pg_lease import Lease

DATABASE: Final = "hub.db"
"""File name of the database when it is stored in the hub's home."""
POLL_INTERVAL: Final = 0.25
"""Seconds between a standby's attempts to acquire the lease."""
_ANY_MEMBER: Final = "SELECT 1 FROM members LIMIT 1"
_WAITING_COMMIT: Final = """
    SELECT 1 FROM pg_stat_activity
    WHERE datname = current_database() AND wait_event = 'SyncRep' AND query_start < clock_timestamp() - interval '5 seconds'
"""
_NO_MEMBERS: Final = (
    "has none of this federation's members and runs; check [store] url in hub.toml, or restore a backup into a new home "
    "(hansa restore)"
)


def open_database(home: Path, settings: HubSettings, authority_pem: bytes) -> Database:
    """Open the hub's database for exclusive use by this process.

    Args:
        home: the hub's home.
        settings: specify the database.
        authority_pem: the federation's CA certificate.

    Raises:
        StoreError: the database is unusable.
        Unavailable: another process is the leader, or the database is unreachable.
    """
    if not settings.store.url:
        return _open_sqlite(home)

    lease = _create_lease(settings, authority_pem)
    try:
        if not lease.take():
            raise Unavailable(f"{lease.server} is in use by the leader hub; stop that hub first")
    except StoreError:
        lease.close()
        raise

    return _open_postgresql(lease, home)


async def lead(home: Path, settings: HubSettings, authority_pem: bytes, log: Log) -> Database:
    """Open the database like :func:`open_database`, but wait while another hub leads or the database is unreachable.

    Raises:
        StoreError: the database is unusable.
    """
    if not settings.store.url:
        return _open_sqlite(home)

    last_logged = ""  # each reason for waiting is logged once, not at every poll
    while True:
        try:
            lease = await asyncio.to_thread(_create_lease, settings, authority_pem)
            try:
                while not await asyncio.to_thread(lease.take):
                    if last_logged != "standby":
                        last_logged = "standby"
                        log.info("standing by", reason="another hub is the leader")
                    await asyncio.sleep(POLL_INTERVAL)
            except BaseException:
                lease.close()
                raise

            return _open_postgresql(lease, home)
        except Unavailable as error:
            if last_logged != str(error):
                last_logged = str(error)
                log.warning("waiting for the database", reason=last_logged)
            await asyncio.sleep(POLL_INTERVAL)


def open_spool(home: Path, settings: HubSettings, database: Database, keys: SealingKeys) -> Spool:
    """Open the hub's spool of large frames, with replicas if the settings specify an object store.

    Args:
        home: the hub's home.
        settings: specify the object store.
        database: the hub's database.
        keys: the hub's sealing keys, which encrypt the replicas.

    Raises:
        StoreError: the spool is unusable.
        ConfigError: the object store's address is invalid.
    """
    ((epoch,),) = database.read("SELECT epoch FROM epochs WHERE peer = ''")  # the row without a peer is the hub's own
    replicas = open_replicas(settings.store.object_store_url, epoch, keys)
    return Spool(home / "spool", shared=bool(settings.store.url), copies=replicas)


def require_vacant(settings: HubSettings, authority_pem: bytes = b"") -> None:
    """Check that the database for a new federation is unclaimed, or already belongs to this CA.

    Raises:
        StoreError: the database belongs to another federation, or is unusable.
    """
    if settings.store.url:
        lease = _create_lease(settings, authority_pem)
        try:
            lease.require_ours()
        finally:
            lease.close()


def inspect_postgresql(home: Path, store: Store, authority_pem: bytes) -> str:
    """Check a PostgreSQL database as a start does, but without writing or taking the lease. Return the server's name.

    Raises:
        HansaError: it is unreachable, or does not hold this federation.
    """
    server = _create_server(store)
    from hansa.deployment.store.backends.pg_lease import require_federation

    with server.failures(), contextlib.closing(server.connect(read_only=True)) as connection:
        ((has_tables,),) = connection.execute("SELECT to_regclass('members') IS NOT NULL").fetchall()
        if has_tables:
            require_federation(server, connection, hashlib.sha256(authority_pem).hexdigest())
        has_members = has_tables and connection.execute(_ANY_MEMBER).fetchall()
        if connection.execute(_WAITING_COMMIT).fetchall():
            raise Unavailable(f"{server} answers, but its commits wait for a synchronous replica that is away")

    if not has_members and not (home / DATABASE).exists():  # the next start imports that file
        raise StoreError(f"{server} {_NO_MEMBERS}")
    return str(server)


def _create_server(store: Store) -> Server:
    try:
        from hansa.deployment.store.backends.pg_connection import Server
    except ModuleNotFoundError:
        raise MissingExtra("a hub's database in PostgreSQL", "site") from None

    return Server(store.url, assume_durable=store.assume_durable)


def _create_lease(settings: HubSettings, authority_pem: bytes) -> Lease:
    """Return the lease on the PostgreSQL database, not yet taken. The CA's digest identifies the federation."""
    server = _create_server(settings.store)
    from hansa.deployment.store.backends.pg_lease import Lease

    return Lease(server, hashlib.sha256(authority_pem).hexdigest() if authority_pem else "")


def _open_sqlite(home: Path) -> Database:
    """Open the database in the home. Only a hub that is being created, and so has no identity yet, may lack it."""
    loss = explain_hub_loss(home / DATABASE) if has_identity(home) else ""
    if loss:
        raise StoreError(loss)
    return Database(home / DATABASE)


def _open_postgresql(lease: Lease, home: Path) -> Database:
    """Open the database under a lease that this process has taken."""
    from hansa.deployment.store.backends.postgresql import PostgreSQL

    database = Database(PostgreSQL(lease, before=home / DATABASE))
    if has_identity(home) and not database.read(_ANY_MEMBER):
        database.close()
        raise StoreError(f"{lease.server} {_NO_MEMBERS}")
    return database
