"""Backups: a home's durable state in one archive, which can be taken while the machine is running.

The archive is a tar file. Its first member is the manifest, which lists the others in order with their sizes and
SHA-256 digests: the identity, a hub's CA and operator identity, the settings, the audit log, a database snapshot,
the results of finished runs, the final states of completed runs, and the signatures of a node's training data.
It contains private keys and is as sensitive as the home itself. Of a gateway's
files it has the token secret, but not the spooled reports and models, which the hub sends again.

:func:`take` first *stages* a copy of every file that may change, in an order that keeps the copies consistent with each
other. It verifies the copies and the results, because rotating backups of a damaged home would in time replace the last
good one. It then hashes the files for the manifest, and writes the archive under a temporary name.
"""

from __future__ import annotations

import contextlib
import hashlib
import io
import os
import re
import secrets
import shutil
import tarfile
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, BinaryIO, Final, cast, final

import msgspec

from hansa.core.file_locks import lock_file
from hansa.core.platforms import fsync, open_private
from hansa.core.site import SIGNATURE_FOLDER
from hansa.deployment.audit_log.reader import COSIGNED, HEAD_FILE, LOG_FILE
from hansa.deployment.audit_log.reader import verify as verify_log
from hansa.deployment.identity.authority import Authority
from hansa.deployment.identity.credentials import Credentials, has_identity
from hansa.deployment.identity.files import write_private
from hansa.deployment.machine.settings import Store, load_hub
from hansa.deployment.process.disk import sync
from hansa.deployment.process.spool import NAME_PATTERN, Spool
from hansa.deployment.store.backends.blob_replicas import open_replicas
from hansa.deployment.store.digests import Damage
from hansa.deployment.store.inspection import Inspection
from hansa.deployment.store.loss import explain_hub_loss, explain_node_loss
from hansa.deployment.store.snapshot import epoch_of, find_damage, list_referenced_blobs, snapshot
from hansa.deployment.wire.packets import SOFTWARE
from hansa.errors import ConfigError, HansaError, MissingExtra, StoreError
from hansa.migrations.home.upgrade import recover_upgrade

FORMAT: Final = 1
"""The archive format version that is written, and the newest that can be read."""
MAGIC: Final = "hansa-backup"
"""The owner name of each member, at byte 265 of the file."""
MANIFEST: Final = "manifest.json"
_CHUNK_BYTES: Final = 1 << 20
_ANY_TIME: Final = 0.0
"""The time at which credentials are loaded only for their keys, so that it does not matter whether they have expired."""

_IDENTITY: Final = r"identity/(format|authority\.pem|tls\.pem|sealing\.pem|hub\.json|pins\.json)"
_STATE: Final = rf"audit\.head|audit\.v1\.log|audit\.log(\.torn-[0-9]{{1,18}})?|spool/{NAME_PATTERN}"
"""The files that hubs and nodes both have: the audit log with its companions, and the results and states in the spool."""
_HUB_FILES: Final = r"authority/authority\.key|hub\.toml|hub\.db|address|cosigned/[a-z0-9-]{1,63}(\.pem)?"
_NODE_FILES: Final = r"node\.toml|node\.db|token-secret|hub\.head(s|\.other|\.before)?"
_SIGNATURES: Final = rf"{SIGNATURE_FOLDER}/[0-9a-f]{{16}}/(features|digests|checks)\.json"
"""The columns and encodings that a node recorded for each run, which its fetched models carry."""
NAMES: Final = {
    "hub": rf"{_IDENTITY}|operator/{_IDENTITY}|{_HUB_FILES}|{_STATE}",
    "node": rf"{_IDENTITY}|{_NODE_FILES}|{_SIGNATURES}|{_STATE}",
    **dict.fromkeys(("operator", "submitter", "observer"), _IDENTITY),
}
"""For each kind of home, the pattern of the only file names that its backup may contain."""
DATABASES: Final = {"hub": "hub.db", "node": "node.db"}


@final
class Part(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A member of the archive."""

    name: Annotated[str, msgspec.Meta(max_length=200)]
    size: Annotated[int, msgspec.Meta(ge=0)]
    sha256: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]


@final
class Manifest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The archive's table of contents.

    Args:
        format: the archive format version.
        software: the Hansa version that wrote it.
        kind, federation, name: the home's identity.
        time: when the database snapshot was taken, in POSIX seconds.
        files: the other members, in archive order.
    """

    format: int
    software: str
    kind: str
    federation: str
    name: str
    time: Annotated[float, msgspec.Meta(ge=0.0, le=1e11)]
    files: tuple[Part, ...]


@final
@dataclass(frozen=True)
class BackupResult:
    """A completed backup, with its ``size`` in bytes and the number of large ``results`` and final states in it.

    ``warnings`` describe damaged checkpoints and uploaded models. A restore discards the states of their runs, and
    keeps everything else.
    """

    manifest: Manifest
    size: int
    results: int
    warnings: tuple[str, ...] = field(default=(), kw_only=True)


def take(home: Path, file: Path, now: float) -> BackupResult:
    """Write a backup of ``home`` to ``file``, with owner-only permissions.

    *Guarantees*: the file is created atomically, and an existing file is never overwritten.

    Args:
        home: the home of a hub, a node or a user; it may be in use.
        file: the archive to write.
        now: POSIX seconds.

    Raises:
        ConfigError: the home does not exist, or the file already exists.
        IdentityError, StoreError: the home cannot be read or is damaged, or the file cannot be written.
    """
    if not has_identity(home):
        raise ConfigError(f"{home} is not a Hansa home: it has no hub or member identity")
    if os.path.lexists(file):
        raise ConfigError(f"{file} already exists; refusing to overwrite it")

    credentials = Credentials.load(home, now, even_expired=True)
    identity = credentials.identity
    recover_upgrade(home, identity.kind)

    temp_path = file.with_name(f".{file.name}.{secrets.token_hex(8)}")
    staged = file.with_name(f"{temp_path.name}.d")
    try:
        staged.mkdir(0o700)
        sources, warnings = _stage_files(home, staged, identity.kind)
        _verify_keys_and_log(home, staged, credentials)
        parts = tuple(Part(name, *_size_and_digest(path)) for name, path in sources.items())
        manifest = Manifest(
            format=FORMAT,
            software=SOFTWARE,
            kind=identity.kind,
            federation=identity.federation,
            name=identity.name,
            time=now,
            files=parts,
        )
        _write_archive(temp_path, manifest, sources, int(now))
        os.link(temp_path, file)  # unlike a rename, this fails if the target exists
        sync(file.parent)
        size = file.stat().st_size
    except FileExistsError:
        raise ConfigError(f"{file} already exists; refusing to overwrite it") from None
    except OSError as error:
        raise StoreError(f"the backup {file} cannot be written: {error.strerror or error}") from None
    finally:
        temp_path.unlink(missing_ok=True)
        shutil.rmtree(staged, ignore_errors=True)

    num_results = sum(part.name.startswith("spool/") for part in parts)
    return BackupResult(manifest, size, num_results, warnings=tuple(warnings))


def _stage_files(home: Path, staged: Path, kind: str) -> tuple[dict[str, Path], list[str]]:
    """Return the source path of each archive member, and the warnings. Files that may change are copied into ``staged``."""
    store = Store()
    if kind == "hub" and (home / "hub.toml").exists():
        store = load_hub(home / "hub.toml").store

    # The database is copied first, because the files on which it relies must be newer.
    sources: dict[str, Path] = {}
    blob_sizes: dict[str, int] = {}
    warnings: list[str] = []
    database = DATABASES.get(kind)
    if database is not None and not store.url:
        loss = explain_hub_loss(home / database) if kind == "hub" else explain_node_loss(home / database)
        if loss:
            raise StoreError(loss)

    if database is not None and (store.url or (home / database).exists()):
        sources[database] = staged / database
        damaged_states = _stage_database(home, store, sources[database])
        warnings = [str(damage) for damage in damaged_states]
        blob_sizes = list_referenced_blobs(sources[database], damaged_runs={damage.run for damage in damaged_states})

    for name in sorted(_list_files(home, kind), key=_get_copy_order):
        if name.startswith("spool/") or name in DATABASES.values():
            continue
        sources[name] = staged / name.replace("/", "~")  # the staging folder is flat
        _copy(home / name, sources[name], whole_lines=name == LOG_FILE, locked=name == HEAD_FILE)

    # Results and final states are read in place; `_write_archive` fails if one changes meanwhile.
    for blob, size in blob_sizes.items():
        path = home / "spool" / blob
        if not path.is_file() or path.stat().st_size != size:
            raise StoreError(f"run result {path} is missing or truncated; the home is damaged")
        sources[f"spool/{blob}"] = path

    return sources, warnings


def _verify_keys_and_log(home: Path, staged: Path, credentials: Credentials) -> None:
    """Check the pinned keys, a hub's further keys and the staged audit log, without which a restored home cannot start.

    Raises:
        HansaError: one of them is damaged.
    """
    credentials.pins()
    if credentials.identity.kind == "hub":
        Authority.open(home / "authority")
        if (home / "operator").exists():
            Credentials.load(home / "operator", _ANY_TIME, even_expired=True)

    if not (staged / LOG_FILE).exists() and not (staged / HEAD_FILE).exists():
        return  # a user's home, or a machine that never ran

    try:
        verify_log(staged / LOG_FILE, signer=credentials.sealing.sign.public_key())
    except HansaError as error:
        problem = str(error).replace(str(staged), str(home))
        raise StoreError(
            f"the home is damaged, so no backup was written: {problem}; see: hansa doctor --deep"
        ) from None


def _get_copy_order(name: str) -> tuple[int, str]:
    """Return the sort key that puts the audit log's heads before the log, which then covers them even if it grows.

    The cosigned heads come first. The signed one, ``audit.head``, precedes ``audit.log`` by its name.
    """
    rank = 0 if name.startswith(COSIGNED) else 1
    return rank, name


def _stage_database(home: Path, store: Store, target: Path) -> list[Damage]:
    """Write a snapshot of the database to ``target``, verify what it stores for runs, and return the damage to states.

    Files that are intact only in the object store are downloaded to the spool.

    Raises:
        StoreError: the database, a result or a bundle is damaged.
    """
    if store.url:
        name = snapshot_postgresql(store.url, target)
    else:
        name = str(home / target.name)
        snapshot(home / target.name, target)

    replicas = None
    if store.object_store_url:
        keys = Credentials.load(home, _ANY_TIME, even_expired=True).sealing
        replicas = open_replicas(store.object_store_url, epoch_of(target), keys)

    with contextlib.closing(Inspection(target, name)) as database:
        database.require_sound()
        database.require_readable_ledger()
        essential, discarded = find_damage(database, Spool(home / "spool", copies=replicas), home / LOG_FILE)

    if essential:
        others = f" ({len(essential) - 1} more are damaged; see: hansa doctor --deep)" if essential[1:] else ""
        raise StoreError(f"the home is damaged, so no backup was written: {essential[0]}{others}")
    return discarded


def snapshot_postgresql(url: str, target: Path) -> str:
    """Write a snapshot of a hub's PostgreSQL database to an SQLite file, and return the name of the server.

    Raises:
        HansaError: the server is unreachable, or its client library is not installed.
    """
    try:
        from hansa.deployment.store.backends import postgresql
        from hansa.deployment.store.backends.pg_connection import Server
    except ModuleNotFoundError:
        raise MissingExtra("a backup of PostgreSQL", "site") from None

    write_private(target, b"")
    server = Server(url)
    postgresql.snapshot(server, target)
    return str(server)


def _list_files(home: Path, kind: str) -> Iterator[str]:
    """Yield the names, relative to the home, of its files that belong in a backup. The spool is not searched."""
    signature_folders = [f"{SIGNATURE_FOLDER}/{path.name}" for path in (home / SIGNATURE_FOLDER).glob("*")]
    for folder in ("", "identity", "authority", "operator/identity", "cosigned", *signature_folders):
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            for path in (home / folder).iterdir():
                name = f"{folder}/{path.name}" if folder else path.name
                if re.fullmatch(NAMES[kind], name) and path.is_file():
                    yield name


def _copy(source: Path, target: Path, whole_lines: bool, locked: bool) -> None:
    """Copy a file. The audit log is cut at its last complete line; its head, updated in place, is read under a lock."""
    with source.open("rb") as reader, _create_private(target) as writer:
        if locked:
            lock_file(reader, shared=True)

        shutil.copyfileobj(reader, writer, _CHUNK_BYTES)
        if whole_lines:
            writer.truncate(_find_end_of_last_line(writer))


def _find_end_of_last_line(file: BinaryIO) -> int:
    """Return the offset after the last line feed before the file's position, or 0 if there is none."""
    end = file.tell()
    while end > 0:
        start = max(0, end - _CHUNK_BYTES)
        file.seek(start)
        index = file.read(end - start).rfind(b"\n")
        if index >= 0:
            return start + index + 1
        end = start
    return 0


def _size_and_digest(path: Path) -> tuple[int, str]:
    with path.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
        return file.tell(), digest


def _write_archive(path: Path, manifest: Manifest, sources: dict[str, Path], time: int) -> None:
    """Write the tar file durably, and check that each source still has the digest that the manifest lists."""
    with _create_private(path) as file:
        with tarfile.open(fileobj=file, mode="w", format=tarfile.GNU_FORMAT) as archive:
            text = msgspec.json.format(msgspec.json.encode(manifest))
            archive.addfile(_member(MANIFEST, len(text), time), io.BytesIO(text))
            for part in manifest.files:
                with sources[part.name].open("rb") as source:
                    hashing_reader = _HashingReader(source)
                    archive.addfile(_member(part.name, part.size, time), cast(BinaryIO, hashing_reader))
                if hashing_reader.digest.hexdigest() != part.sha256:
                    raise StoreError(f"{sources[part.name]} changed while it was being copied; retry the backup")

        file.flush()
        fsync(file.fileno())


def _create_private(path: Path) -> BinaryIO:
    """Create a file that only its owner can read, and fail if the path exists."""
    return os.fdopen(open_private(path, os.O_RDWR | os.O_EXCL), "w+b")


def _member(name: str, size: int, time: int) -> tarfile.TarInfo:
    member = tarfile.TarInfo(name)
    member.size = size
    member.mode = 0o600
    member.mtime = time
    member.uname = MAGIC

    return member


@final
class _HashingReader:
    """A file wrapper that hashes everything read through it."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self.digest = hashlib.sha256()

    def read(self, size: int = -1) -> bytes:
        data = self._file.read(size)
        self.digest.update(data)
        return data
