"""Object storage for replicas of large frames, for hubs that have no shared directory."""

from __future__ import annotations

from hansa.deployment.identity.keys import SealingKeys
from hansa.deployment.process.spool import Copies
from hansa.errors import MissingExtra


def open_replicas(url: str, epoch: str, keys: SealingKeys) -> Copies | None:
    """Return the replica store at ``url``, or None if ``url`` is empty.

    Args:
        url: ``s3://bucket/folder``, or empty.
        epoch: the epoch of the hubs' database. A restored copy has a new epoch, so it cannot touch the original's objects.
        keys: the hubs' keys, which seal each frame.

    Raises:
        ConfigError: the address cannot be used.
        MissingExtra: a package is not installed.
    """
    if not url:
        return None

    try:
        from hansa.deployment.store.backends.s3 import S3Replicas
    except ModuleNotFoundError:
        raise MissingExtra("an object store for a hub's large messages", "site") from None

    return S3Replicas(url, epoch, keys)
