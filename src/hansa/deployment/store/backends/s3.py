"""Frame replicas in an S3-compatible object store, for hubs that have no shared directory.

The hub seals each frame to its own key (:mod:`hansa.deployment.wire.sealing`). The storage provider cannot read model
updates, and a modified, truncated or substituted frame is rejected.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Collection, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any, Final, final

import obstore
from obstore.exceptions import BaseError, NotFoundError
from obstore.store import S3Store

from hansa.deployment.identity.keys import SealingKeys
from hansa.deployment.identity.names import HUB
from hansa.deployment.process.spool import Spool
from hansa.deployment.store.backends.aws_settings import choose_proxy_options, read_aws_settings
from hansa.deployment.wire.packets import LARGEST
from hansa.deployment.wire.sealing import Envelope, open_sealed, seal
from hansa.errors import ConfigError, SealError, StoreError, Unavailable

_CHUNK_BYTES: Final = 1 << 23
"""Chunk size for uploads and downloads, in bytes."""
_MAX_SEALED_BYTES: Final = LARGEST + (LARGEST >> 8)
"""Maximum size of a sealed frame, in bytes."""
_RETRY_CONFIG: Final = {"max_retries": 5, "retry_timeout": timedelta(seconds=10)}
_STALL_TIMEOUT: Final = "10min"
"""The longest wait for a response or its next bytes, which includes the upload of one chunk."""
_TRANSFER_TIMEOUT: Final = "24h"
"""The limit on a whole request: enough for a frame of 8 GiB at 100 kB/s."""
_URL: Final = re.compile(r"s3://([a-z0-9][a-z0-9.-]{1,61}[a-z0-9])((?:/[\w=-][\w.=-]*)*)/?")


@final
class S3Replicas:
    """The S3 implementation of :class:`~hansa.deployment.process.spool.Copies`, scoped to one database epoch.

    Args:
        url: ``s3://bucket/folder``. Credentials, region and endpoint are resolved by
            :mod:`~hansa.deployment.store.backends.aws_settings`.
        epoch, keys: see :func:`~hansa.deployment.store.backends.blob_replicas.open_replicas`.

    Raises:
        ConfigError: the URL or one of AWS's settings is invalid.
    """

    def __init__(self, url: str, epoch: str, keys: SealingKeys) -> None:
        match = _URL.fullmatch(url)
        if match is None:
            raise ConfigError("invalid objects URL; use s3://bucket/folder, and give credentials by AWS's settings")

        bucket, folder = match.groups()
        self._text = url
        self._epoch = epoch
        self._keys = keys

        settings = read_aws_settings(bucket)
        self._provider: Any = settings.credential_provider
        # Not every store has DeleteObjects, and a round leaves only a few objects to delete.
        config: Any = {**settings.config, "disable_bulk_delete": True}
        options: Any = {
            "allow_http": config.get("endpoint", "").startswith("http://"),
            "timeout": _TRANSFER_TIMEOUT,
            "read_timeout": _STALL_TIMEOUT,
            "connect_timeout": "5s",
            **choose_proxy_options(settings, bucket),
        }
        if settings.ca_bundle:
            options["root_certificate"] = settings.ca_bundle
        if "endpoint" in config:  # obstore reads AWS_ENDPOINT_URL_S3 itself, and prefers it
            config["aws_endpoint_url_s3"] = config["endpoint"]

        with self._failures(authenticate=False):
            self._store = S3Store(
                bucket,
                prefix=f"{folder.strip('/')}/{epoch}".lstrip("/"),
                config=config,
                credential_provider=self._provider,  # type: ignore[arg-type]
                client_options=options,
                retry_config=_RETRY_CONFIG,  # type: ignore[arg-type]
            )

    def __str__(self) -> str:
        return f"the object store {self._text}"

    def put(self, name: str, path: Path) -> None:
        """Seal the frame in ``path`` and upload it."""
        with self._temporary_file(path) as sealed:
            seal(self._envelope(name), path, self._keys, self._keys.public, to=sealed)
            with self._failures():
                obstore.put(self._store, name, sealed, chunk_size=_CHUNK_BYTES, max_concurrency=4)

    def get(self, name: str, path: Path) -> None:
        """Download a frame, then authenticate and decrypt it into ``path``."""
        with self._temporary_file(path) as sealed:
            with self._failures(), sealed.open("xb") as file:
                for chunk in obstore.get(self._store, name).stream(min_chunk_size=_CHUNK_BYTES):
                    file.write(chunk)
                    if file.tell() > _MAX_SEALED_BYTES:
                        raise StoreError(f"{self} returned more than the maximum frame size for {name}")

            try:
                open_sealed(sealed, self._envelope(name), self._keys, self._keys.public, to=path, limit=LARGEST)
            except SealError as error:
                raise StoreError(f"{self} holds a corrupt copy of frame {name}: {error}") from None

    def remove(self, names: Collection[str]) -> None:
        """Remove frames. Unlike S3 itself, some stores answer 404 for one that is gone already."""
        with self._failures():
            for name in names:
                with contextlib.suppress(NotFoundError, FileNotFoundError):
                    obstore.delete(self._store, name)

    def names(self) -> list[str]:
        """Return the names of all frames there."""
        with self._failures():
            return [str(entry["path"]) for page in obstore.list(self._store) for entry in page]

    def _envelope(self, name: str) -> Envelope:
        """Return the envelope of a message from the hub to itself, which binds a sealed frame to its name and epoch."""
        return Envelope(
            federation="hansa",
            run=self._epoch,
            sender_host=HUB,
            receiver_host=HUB,
            sender=HUB,
            receiver=HUB,
            tag=name,
            sequence=1,
        )

    @contextlib.contextmanager
    def _temporary_file(self, path: Path) -> Iterator[Path]:
        """Yield the name of a file that is removed at the end, or by the sweep after a crash."""
        sealed = path.with_name(f"{Spool.fresh()}.part")
        try:
            yield sealed
        finally:
            sealed.unlink(missing_ok=True)

    @contextlib.contextmanager
    def _failures(self, *, authenticate: bool = True) -> Iterator[None]:
        """Translate the S3 client's errors in this block into ``StoreError`` or ``Unavailable``."""
        if authenticate and self._provider:
            self._provider()  # the client would bury this error in its own
        try:
            yield
        except NotFoundError, FileNotFoundError:
            raise StoreError(f"{self}: frame or bucket not found") from None
        except (BaseError, OSError) as error:
            raise Unavailable(f"{self}: {_describe_failure(error)}") from None


def _describe_failure(error: Exception) -> str:
    """Return why a request failed, in one line."""
    message, separator, response = str(error).partition("status code: ")
    if separator:
        # Only the status and the error code are kept, as the response may repeat the request with its credentials.
        message += separator + response[:3]
        code = re.search(r"<Code>([A-Za-z]{1,60})</Code>", response)
        if code:
            message += f" {code[1]}"

    one_line = " ".join(message.split())
    return re.sub(r"\?\S+", "", one_line)[:300]  # a query to STS contains the web identity token
