"""Leader election among a federation's hubs.

With the database in its home there is a single hub. With PostgreSQL, one hub holds a lease and the others are standbys.
All hubs share one home on a shared file system, and only the leader writes to it.
"""

from __future__ import annotations

import asyncio
import hashlib
from pathlib import Path
from typing import TYPE_CHECKING, Final

from hansa.deployment.identity.credentials import has_identity
from hansa.deployment.identity.keys import SealingKeys
from hansa.deployment.machine.settings import HubSettings
from hansa.deployment.process.logs import Log
from hansa.deployment.process.spool import Spool
from hansa.deployment.store import Database
from hansa.deployment.store.backends.blob_replicas import open_replicas
from hansa.deployment.store.loss import explain_hub_loss
from hansa.errors import MissingExtra, StoreError, Unavailable

if TYPE_CHECKING:
    from hansa.deployment.store.backends.pg_lease import Lease

DATABASE: Final = "hub.db"
"""File name of the database when it is stored in the hub's home."""
POLL_INTERVAL: Final = 0.25
"""Seconds between a standby's attempts to acquire the lease."""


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


def _create_lease(settings: HubSettings, authority_pem: bytes) -> Lease:
    """Return the lease on the PostgreSQL database, not yet taken. The CA's digest identifies the federation."""
    try:
        from hansa.deployment.store.backends.pg_connection import Server
        from hansa.deployment.store.backends.pg_lease import Lease
    except ModuleNotFoundError:
        raise MissingExtra("a hub's database in PostgreSQL", "site") from None

    server = Server(settings.store.url, assume_durable=settings.store.assume_durable)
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
    if has_identity(home) and not database.read("SELECT 1 FROM members LIMIT 1"):
        database.close()
        raise StoreError(
            f"{lease.server} has none of this federation's members and runs; check [store] url in hub.toml, or restore "
            "a backup into a new home (hansa restore)"
        )
    return database
