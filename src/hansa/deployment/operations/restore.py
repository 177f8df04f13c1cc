"""Restore a home from a backup, which is fully verified before the home is created.

Messages sent and received since the backup are lost. Peers detect this from the database's new epoch
(:mod:`hansa.deployment.store.tables.mailbox`): they reset their sequence numbers and abort what was in progress.

The archive is untrusted. It is unpacked into a staging folder inside the home, and only members that its manifest lists
under permitted names are written. The home is initialized there, and its entries are then moved into place.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import secrets
import shutil
import tarfile
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Final, NoReturn, final

import msgspec

from hansa.core.platforms import fsync, open_private
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.identity.authority import Authority
from hansa.deployment.identity.credentials import Credentials, mark_home
from hansa.deployment.identity.files import private_folder
from hansa.deployment.operations.backup import DATABASES, FORMAT, MANIFEST, NAMES, Manifest, Part
from hansa.deployment.process.disk import sync
from hansa.deployment.process.spool import Spool
from hansa.deployment.store import Database, Mailbox
from hansa.deployment.store.inspection import Inspection
from hansa.deployment.store.snapshot import RestoreSummary, find_damage, require_ours, reset_after_restore
from hansa.deployment.store.tables.ledger_gaps import ALL_DATASETS, Gap, GapTable
from hansa.errors import ConfigError, HansaError, StoreError
from hansa.migrations.home.rows import convert_rows
from hansa.migrations.home.upgrade import upgrade_home

_MAX_MANIFEST_BYTES: Final = 1 << 26
_CHUNK_BYTES: Final = 1 << 20
_HOME_MARKER: Final = "identity"
"""This entry marks a folder as a home, so it is moved into place last."""


@final
@dataclass(frozen=True)
class Restored:
    """The outcome of a restore.

    Args:
        manifest: the backup's manifest.
        left: what the restored database contains; None if the home has no database.
        expires: when the identity's certificate expires, in POSIX seconds.
    """

    manifest: Manifest
    left: RestoreSummary | None
    expires: float


def restore(file: Path, home: Path, now: float) -> Restored:
    """Create ``home`` from the backup in ``file``.

    *Guarantees*: either the complete home exists afterwards or none does, and nothing is written outside it, whatever
    the archive contains.

    Args:
        file: an archive from :func:`hansa.deployment.operations.backup.take`.
        home: a folder that is empty or does not exist.
        now: POSIX seconds.

    Raises:
        ConfigError: the home is not empty.
        StoreError: the file is not a backup, is corrupt or was modified, or the home cannot be written.
        IdentityError, AuditError: the backup's contents are inconsistent.
    """
    is_new = not os.path.lexists(home)
    if not is_new and (not home.is_dir() or any(home.iterdir())):
        raise ConfigError(f"{home} is not empty; restore into a new home with --home")

    staging = private_folder(home) / f".restoring.{secrets.token_hex(8)}"
    try:
        manifest = _unpack_all(file, private_folder(staging))
        restored = _initialize_home(file, staging, manifest, now)
        marker_last = sorted(staging.iterdir(), key=lambda path: path.name == _HOME_MARKER)
        for path in marker_last:
            path.rename(home / path.name)
        staging.rmdir()
        sync(home)
    except OSError as error:
        raise StoreError(f"{home} cannot be restored from {file}: {error.strerror or error}") from None
    finally:
        shutil.rmtree(staging, ignore_errors=True)
        if is_new:
            with contextlib.suppress(OSError):
                home.rmdir()  # which succeeds only if the folder is still empty

    return restored


def _initialize_home(file: Path, home: Path, manifest: Manifest, now: float) -> Restored:
    """Check that the unpacked files are consistent, and initialize a home from them."""
    try:
        credentials = Credentials.load(home, now, even_expired=True)
        identity = credentials.identity
        if (identity.kind, identity.federation, identity.name) != (manifest.kind, manifest.federation, manifest.name):
            raise StoreError(f"its manifest is for {manifest.kind} '{manifest.name}', but its identity is {identity}")
        if identity.kind == "hub" and Authority.open(home / "authority").certificate_pem != credentials.authority_pem:
            raise StoreError("its CA does not match its identity")

        if os.path.lexists(home / "operator"):
            Credentials.load(home / "operator", now, even_expired=True)
            mark_home(home / "operator")

        mark_home(home)
        summary = None
        if identity.kind in DATABASES:
            summary = _reset_machine(home, credentials, manifest, now)
    except HansaError as error:
        raise type(error)(f"{file} cannot be restored: {error}") from None

    return Restored(manifest, summary, credentials.certificate.not_after)


def _reset_machine(home: Path, credentials: Credentials, manifest: Manifest, now: float) -> RestoreSummary:
    """Upgrade the database of a hub or a node, end what was in progress, and record the restore in the audit log."""
    path = home / DATABASES[credentials.identity.kind]
    require_ours(path)
    with contextlib.closing(Inspection(path, path.name)) as copy:
        damaged, _ = find_damage(copy, Spool(home / "spool"), home / "audit.log")
    if damaged:
        cause = damaged[0].cause.replace(f"{home}{os.sep}", "")  # the staging folder means nothing to the user
        raise StoreError(f"{cause}; use an earlier backup")

    upgrade_home(home, now, restoring=True)

    spool = Spool(home / "spool")
    with contextlib.closing(Database(path)) as database:
        convert_rows(database, Mailbox(database, spool), now, machine=credentials.identity.name)
        with database.transaction():
            summary = reset_after_restore(database, spool, min(manifest.time, now), now)
    with AuditLog(home / "audit.log", lambda: now, key=credentials.sealing.sign) as audit:
        audit.restored(taken=manifest.time, software=manifest.software)

        # A node may have answered runs since the backup, which neither copy of its ledger knows.
        if credentials.identity.kind == "node":
            gap = Gap(f"restored-{secrets.token_hex(8)}", ALL_DATASETS, "restored", now)
            audit.append("ledger-gap", **gap.to_audit_fields())
            with contextlib.closing(Database(path)) as database, database.transaction():
                GapTable(database).add(gap)

    return summary


def _unpack_all(file: Path, folder: Path) -> Manifest:
    """Unpack the archive and verify it against its manifest.

    Raises:
        StoreError: the archive is corrupt or does not match the manifest.
    """
    try:
        with file.open("rb") as stream, tarfile.open(fileobj=stream, mode="r:") as archive:
            manifest = _read_manifest(file, archive)
            for part in manifest.files:
                member = _next_member(file, archive, part.name)
                _unpack_member(file, archive, member, part, folder)

            extra = archive.next()
            if extra is not None:
                _refuse(file, f"member {extra.name[:100]!r} is not in the manifest")

            _require_zero_padding(file, stream, archive.offset)
    except tarfile.TarError as error:
        _refuse(file, f"not a valid tar archive: {error}")
    return manifest


def _require_zero_padding(file: Path, stream: BinaryIO, offset: int) -> None:
    """Check that only the zeros with which a tar file ends follow its last member, which ends at ``offset``."""
    stream.seek(offset)
    while data := stream.read(_CHUNK_BYTES):
        if data.count(0) != len(data):
            _refuse(file, "trailing data after the end of the archive")


def _read_manifest(file: Path, archive: tarfile.TarFile) -> Manifest:
    """Read and validate the archive's first member. Its version is read first, so that a newer one gets a clear error."""
    member = _next_member(file, archive, MANIFEST)
    if member.size > _MAX_MANIFEST_BYTES:
        _refuse(file, f"manifest too large: {member.size} bytes, limit {_MAX_MANIFEST_BYTES}")

    source = archive.extractfile(member)
    assert source is not None

    text = source.read(_MAX_MANIFEST_BYTES)
    try:
        version = msgspec.json.decode(text, type=_Versioned).format
        if version > FORMAT:
            _refuse(file, f"it was written by a newer Hansa (format {version}, this one knows {FORMAT}); upgrade Hansa")
        manifest = msgspec.json.decode(text, type=Manifest)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        _refuse(file, f"invalid manifest: {error}")

    if manifest.format < 1 or manifest.kind not in NAMES:
        _refuse(file, f"unknown home kind {manifest.kind[:40]!r} or format {manifest.format}")

    _check_member_names(file, manifest)
    return manifest


def _check_member_names(file: Path, manifest: Manifest) -> None:
    """Check that a manifest lists each required file, and only names that a home of its kind may have."""
    names = [part.name for part in manifest.files]
    for name in names:
        if not re.fullmatch(NAMES[manifest.kind], name):
            _refuse(file, f"{name[:100]!r} is not allowed in a {manifest.kind} backup")
    if len(set(names)) != len(names):
        _refuse(file, "its manifest has a duplicate member")

    required = {"identity/authority.pem", "identity/tls.pem", "identity/sealing.pem", "identity/hub.json"}
    if manifest.kind in DATABASES:
        required.add(DATABASES[manifest.kind])
    if manifest.kind == "hub":
        required.add("authority/authority.key")

    missing = sorted(required - set(names))
    if missing:
        _refuse(file, f"{missing[0]} is missing")


def _next_member(file: Path, archive: tarfile.TarFile, name: str) -> tarfile.TarInfo:
    """Return the next member, which must be a regular file with this name."""
    member = archive.next()
    if member is None:
        _refuse(file, f"{name} is missing, or the archive is truncated")
    if member.name != name:
        _refuse(file, f"unexpected member {member.name[:100]!r}; the manifest lists {name}")
    if member.type != tarfile.REGTYPE or member.pax_headers or member.issparse():
        _refuse(file, f"{name} is not a regular file")

    return member


def _unpack_member(file: Path, archive: tarfile.TarFile, member: tarfile.TarInfo, part: Part, folder: Path) -> None:
    """Write a member durably below ``folder``, and check its size and digest against ``part``, its manifest entry."""
    if member.size != part.size:
        _refuse(file, f"size mismatch: {part.name} has {member.size} bytes, but the manifest says {part.size}")

    # Create the member's folders from the outermost inwards. The last of the parents is ".", which is `folder` itself.
    for parent in reversed(Path(part.name).parents[:-1]):
        private_folder(folder / parent)

    target = folder / part.name
    digest = hashlib.sha256()
    remaining = part.size
    source = archive.extractfile(member)
    assert source is not None

    descriptor = open_private(target, os.O_WRONLY | os.O_EXCL)
    with open(descriptor, "wb") as output:
        while remaining and (data := source.read(min(remaining, _CHUNK_BYTES))):
            digest.update(data)
            output.write(data)
            remaining -= len(data)
        output.flush()
        fsync(output.fileno())

    if remaining:
        _refuse(file, f"the archive is truncated in {part.name}")
    if digest.hexdigest() != part.sha256:
        _refuse(file, f"checksum mismatch: {part.name} is corrupt or was modified")


class _Versioned(msgspec.Struct, frozen=True):
    """The one field that the manifest of every release has."""

    format: int


def _refuse(file: Path, reason: str) -> NoReturn:
    raise StoreError(f"{file} cannot be restored: {reason}")
