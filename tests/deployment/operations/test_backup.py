"""Backup and restore: the archive's contents, the restored home, and rejection of invalid archives."""

from __future__ import annotations

import contextlib
import hashlib
import io
import os
import shutil
import sqlite3
import stat
import tarfile
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("grpc", reason="needs the extra 'site'")

import msgspec

from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.hub.membership import revoke_at
from hansa.deployment.identity import Credentials
from hansa.deployment.operations.backup import MANIFEST, take
from hansa.deployment.operations.restore import restore
from hansa.deployment.process.spool import Spool
from hansa.deployment.store import Database, Mailbox, MemberTable
from hansa.deployment.wire.worker_messages import Body
from hansa.errors import AuditError, ConfigError, HansaError, IdentityError, LinkError, StoreError
from tests.deployment.federation import _template, enrol

NAMES = ("node-0", "node-1")
NOW = time.time()


@pytest.fixture
def hub(tmp_path: Path) -> Path:
    """Return a hub's home with some messages, invitations and audit records."""
    home = tmp_path / "hub"
    shutil.copytree(_template("trial", NAMES) / "hub", home)
    (home / "hub.toml").write_text("# mine\n")
    with contextlib.closing(Database(home / "hub.db")) as database, database.transaction():
        mailbox = Mailbox(database, Spool(home / "spool"))
        mailbox.put("node-0", "", "", "", Body("t", 1, b"x"))
        mailbox.accept("node-0", "", 3)
        mailbox.greet("node-0", "a" * 32)
        MemberTable(database).add_invitation(77, "late", "node", NOW + 1000)
        MemberTable(database).add_invitation(78, "used", "node", NOW + 1000)
        MemberTable(database).use_invitation(78, "print", b"certificate")
    with AuditLog(home / "audit.log", lambda: NOW, key=Credentials.load(home, NOW).sealing.sign) as audit:
        audit.append("invited", name="late")
    return home


@pytest.fixture
def file(tmp_path: Path, hub: Path) -> Path:
    take(hub, tmp_path / "hub.tar", NOW)
    return tmp_path / "hub.tar"


def contents(home: Path) -> dict[str, bytes]:
    return {
        str(path.relative_to(home)): path.read_bytes()
        for path in sorted(home.rglob("*"))
        if path.is_file() and path.suffix not in (".lock", ".db")
    }


# Valid backups.


def test_backup_contains_required_files_and_is_private(tmp_path: Path, hub: Path) -> None:
    (hub / "notes.txt").write_text("mine")
    (hub / "spool" / ("0" * 32)).write_bytes(b"under way")
    backup = take(hub, tmp_path / "it.tar", NOW)
    assert stat.S_IMODE((tmp_path / "it.tar").stat().st_mode) == 0o600
    with tarfile.open(tmp_path / "it.tar", "r:") as archive:
        assert archive.getnames() == [MANIFEST, *(part.name for part in backup.manifest.files)]
        assert all(member.mode == 0o600 and member.isreg() and not member.uid for member in archive)
    assert {part.name for part in backup.manifest.files} == {
        "hub.db", "hub.toml", "audit.head", "audit.log", "authority/authority.key",
        *(f"{where}identity/{name}" for where in ("", "operator/") for name in
          ("format", "authority.pem", "tls.pem", "sealing.pem", "hub.json")),
    }  # fmt: skip
    manifest = backup.manifest
    assert (manifest.kind, manifest.federation, manifest.name, manifest.time) == ("hub", "trial", "hub", NOW)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["hub", "it.tar"]


def test_restore_keeps_files_and_resets_counters(tmp_path: Path, hub: Path, file: Path) -> None:
    restored = restore(file, tmp_path / "new", NOW + 5)
    home = tmp_path / "new"
    before, after = contents(hub), contents(home)
    assert after.pop("audit.log").startswith(before.pop("audit.log"))
    assert after.pop("audit.head") != before.pop("audit.head")
    assert before == after
    assert {stat.S_IMODE(path.stat().st_mode) for path in home.rglob("*") if path.is_dir()} == {0o700}
    assert {stat.S_IMODE(path.stat().st_mode) for path in home.rglob("*") if path.is_file()} == {0o600}
    assert restored.left is not None and (restored.left.members, restored.left.invitations) == (3, 1)
    with contextlib.closing(Database(hub / "hub.db")) as old, contextlib.closing(Database(home / "hub.db")) as new:
        mailbox = Mailbox(new, Spool(home / "spool"))
        assert mailbox.epoch != Mailbox(old, Spool(hub / "spool")).epoch
        assert mailbox.epoch_of("node-0") == "a" * 32
        assert (mailbox.sent("node-0", ""), mailbox.lanes("node-0", 9), mailbox.spooled()) == (0, {}, 0)
        assert mailbox.next("node-0", "", 0) is None
        members = MemberTable(new)
        assert members.restorations() == [(NOW, NOW + 5)]
        with pytest.raises(IdentityError, match="revoked"):
            members.issued_for(77, "print", NOW)
        with pytest.raises(IdentityError, match="already used"):
            members.issued_for(78, "another", NOW)
        assert members.issued_for(78, "print", NOW) == b"certificate"
    with AuditLog(home / "audit.log", lambda: NOW, key=Credentials.load(home, NOW).sealing.sign):
        assert b'"kind":"restored"' in (home / "audit.log").read_bytes()


def test_each_restore_gets_new_epoch(tmp_path: Path, file: Path) -> None:
    epochs = set()
    for name in ("one", "two"):
        restore(file, tmp_path / name, NOW)
        with contextlib.closing(Database(tmp_path / name / "hub.db")) as database:
            epochs.add(Mailbox(database, Spool(tmp_path / name / "spool")).epoch)
    assert len(epochs) == 2


def test_user_home_round_trips(tmp_path: Path) -> None:
    shutil.copytree(_template("trial", NAMES) / "hub", tmp_path / "hub")
    enrol(tmp_path / "hub", tmp_path / "ada", "ada", "submitter")
    backup = take(tmp_path / "ada", tmp_path / "ada.tar", NOW)
    assert len(backup.manifest.files) == 5
    restored = restore(tmp_path / "ada.tar", tmp_path / "again", NOW)
    assert restored.left is None and contents(tmp_path / "again") == contents(tmp_path / "ada")


def test_audit_log_is_copied_to_last_complete_line(tmp_path: Path, hub: Path) -> None:
    complete_log = (hub / "audit.log").read_bytes()
    for torn in (b'{"n":', b"x" * (1 << 20), b"x" * (2 << 20)):
        (hub / "audit.log").write_bytes(complete_log + torn)
        file = tmp_path / f"{len(torn)}.tar"
        take(hub, file, NOW)
        with tarfile.open(file) as archive:
            member_file = archive.extractfile("audit.log")
            assert member_file is not None and member_file.read() == complete_log


def test_mailbox_rejects_former_peer_epochs(tmp_path: Path) -> None:
    with contextlib.closing(Database(tmp_path / "x.db")) as database, database.transaction():
        mailbox = Mailbox(database, Spool(tmp_path / "spool"))
        assert len(mailbox.epoch) == 32 and mailbox.epoch_of("b") == ""
        mailbox.put("b", "", "", "", Body("t", 1, b"x"))
        assert not mailbox.greet("b", "1" * 32), "the first handshake keeps queued messages"
        assert mailbox.sent("b", "") == 1
        assert not mailbox.greet("b", "1" * 32)
        assert mailbox.greet("b", "2" * 32)
        assert (mailbox.sent("b", ""), mailbox.next("b", "", 0)) == (0, None)
        with pytest.raises(LinkError, match="stale home"):
            mailbox.greet("b", "1" * 32)
        assert mailbox.epoch_of("b") == "2" * 32
        for number in range(100):
            assert mailbox.greet("b", f"{number:032x}")
        ((n_epochs,),) = database.read("SELECT COUNT(*) FROM epochs WHERE peer = 'b'")
        assert n_epochs == 16
        assert not mailbox.greet("c", "1" * 32), "epochs are tracked per peer"
        mailbox.forget_peer("b")
        assert not mailbox.greet("b", f"{98:032x}")


# Invalid backups.


@dataclass
class Archive:
    """An unpacked backup that a test can modify and repack."""

    manifest: dict[str, Any]
    members: list[tuple[tarfile.TarInfo, bytes]] = field(default_factory=list)
    trailer: bytes = b""
    first: bytes | None = None

    @staticmethod
    def of(file: Path) -> Archive:
        with tarfile.open(file, "r:") as archive:
            pairs = [(member, archive.extractfile(member)) for member in archive]
            read = [(member, b"" if member_file is None else member_file.read()) for member, member_file in pairs]
        return Archive(msgspec.json.decode(read[0][1]), read[1:])

    def write(self, file: Path) -> None:
        with file.open("wb") as out:
            with tarfile.open(fileobj=out, mode="w", format=tarfile.PAX_FORMAT) as archive:
                text = msgspec.json.encode(self.manifest) if self.first is None else self.first
                if text:
                    member = tarfile.TarInfo(MANIFEST)
                    member.size = len(text)
                    archive.addfile(member, io.BytesIO(text))
                for member, data in self.members:
                    archive.addfile(member, io.BytesIO(data))
            out.write(self.trailer)

    def index(self, name: str) -> int:
        return next(index for index, (member, _) in enumerate(self.members) if member.name == name)

    def put(self, name: str, data: bytes, in_manifest: bool = True) -> None:
        """Replace or add a member, and update the manifest unless ``in_manifest`` is false."""
        member = tarfile.TarInfo(name)
        member.size = len(data)
        names = [entry.name for entry, _ in self.members]
        if name in names:
            self.members[names.index(name)] = (member, data)
        else:
            self.members.append((member, data))
        if in_manifest:
            part = {"name": name, "size": len(data), "sha256": hashlib.sha256(data).hexdigest()}
            files = [entry for entry in self.manifest["files"] if entry["name"] != name]
            files.insert(names.index(name) if name in names else len(files), part)
            self.manifest["files"] = files

    def drop(self, name: str, in_manifest: bool = True) -> None:
        del self.members[self.index(name)]
        if in_manifest:
            self.manifest["files"] = [entry for entry in self.manifest["files"] if entry["name"] != name]

    def set_type(self, name: str, kind: bytes, to: str = "") -> None:
        member, _ = self.members[self.index(name)]
        member.type, member.linkname, member.size = kind, to, 0

    def execute_sql(self, *statements: str) -> None:
        """Execute SQL statements on the archived database."""
        _, data = self.members[self.index("hub.db")]
        path = Path(f"{os.environ['PYTEST_TMP']}.db")
        path.write_bytes(data)
        with contextlib.closing(sqlite3.connect(path)) as database:
            for statement in statements:
                database.execute(statement)
            database.commit()
        self.put("hub.db", path.read_bytes())
        path.unlink()


def _swap_members(archive: Archive) -> None:
    archive.members[0], archive.members[1] = archive.members[1], archive.members[0]


def _flip_bit(archive: Archive) -> None:
    member, data = archive.members[archive.index("hub.toml")]
    archive.members[archive.index("hub.toml")] = member, bytes([data[0] ^ 1]) + data[1:]


def _alter_log(archive: Archive) -> None:
    _, data = archive.members[archive.index("audit.log")]
    archive.put("audit.log", data.replace(b"late", b"lame"))


def _use_other_federation(archive: Archive, *names: str) -> None:
    for name in names:
        archive.put(name, (_template("other", NAMES) / "hub" / name).read_bytes())


def _misstate_size(archive: Archive) -> None:
    archive.manifest["files"][0]["size"] += 1


def _add_pax_headers(archive: Archive) -> None:
    archive.members[0][0].pax_headers = {"comment": "x"}


def _add_missing_result(archive: Archive) -> None:
    archive.execute_sql(
        "INSERT INTO runs (run, name, owner_kind, owner, described, request, status, created, tag, size, blob) VALUES"
        f" ('00000000000000aa', 'x', 'operator', 'a', x'', x'', 'completed', 1, 't', 9, '{'ab' * 16}')"
    )


ALL = ("authority/authority.key", *(f"{where}identity/{name}" for where in ("", "operator/") for name in
       ("authority.pem", "tls.pem", "sealing.pem", "hub.json")))  # fmt: skip
CORRUPTIONS: dict[str, tuple[Callable[[Archive], object], str]] = {
    "no manifest": (lambda it: setattr(it, "first", b""), "unexpected member 'hub.db'"),
    "no JSON": (lambda it: setattr(it, "first", b"{nothing"), "invalid manifest"),
    "no UTF-8": (lambda it: setattr(it, "first", b'{"format":1,"kind":"\xff"}'), "invalid manifest"),
    "a deep manifest": (lambda it: setattr(it, "first", b"[" * 100_000), "invalid manifest"),
    "more in the manifest": (lambda it: it.manifest.update(more=1), "invalid manifest"),
    "a newer format": (lambda it: it.manifest.update(format=2, more=1), "newer Hansa .format 2, this one knows 1"),
    "no format": (lambda it: it.manifest.update(format=0), "unknown home kind"),
    "a time that is none": (lambda it: it.manifest.update(time=-1.0), "invalid manifest"),
    "an unknown kind": (lambda it: it.manifest.update(kind="king"), "unknown home kind"),
    "a hub as a node": (lambda it: it.manifest.update(kind="node"), "not allowed in a node backup"),
    "another name": (lambda it: it.manifest.update(name="node-0"), "its manifest is for hub 'node-0'"),
    "another federation": (lambda it: it.manifest.update(federation="other"), "its manifest is for"),
    "a path outside": (lambda it: it.put("../outside", b"x"), "'../outside' is not allowed"),
    "a path outside in a folder": (lambda it: it.put("spool/../../outside", b"x"), "outside' is not allowed"),
    "an absolute path": (lambda it: it.put("/tmp/outside", b"x"), "'/tmp/outside' is not allowed"),
    "a name and more": (lambda it: it.put("hub.toml\n", b"x"), "is not allowed"),
    "a file of another kind": (lambda it: it.put("node.toml", b"x"), "'node.toml' is not allowed"),
    "a program": (lambda it: it.put("identity/run.sh", b"x"), "is not allowed"),
    "an extra member": (lambda it: it.put("address", b"x", in_manifest=False), "'address' is not in the manifest"),
    "a listed member is missing": (lambda it: it.drop("hub.toml", in_manifest=False), "unexpected member|is missing"),
    "the last member is not there": (lambda it: it.members.pop(), "is missing"),
    "no database": (lambda it: it.drop("hub.db"), "hub.db is missing"),
    "no keys": (lambda it: it.drop("identity/sealing.pem"), "identity/sealing.pem is missing"),
    "no authority": (lambda it: it.drop("authority/authority.key"), "authority/authority.key is missing"),
    "a name twice": (lambda it: it.manifest["files"].append(it.manifest["files"][0]), "duplicate member"),
    "another order": (_swap_members, "unexpected member"),
    "another size": (_misstate_size, "size mismatch"),
    "a flipped bit": (_flip_bit, "checksum mismatch: hub.toml"),
    "a symbolic link": (lambda it: it.set_type("hub.toml", tarfile.SYMTYPE, "/etc/passwd"), "not a regular file"),
    "a hard link": (lambda it: it.set_type("hub.toml", tarfile.LNKTYPE, "/etc/passwd"), "not a regular file"),
    "a device": (lambda it: it.set_type("hub.toml", tarfile.CHRTYPE), "not a regular file"),
    "a pipe": (lambda it: it.set_type("hub.toml", tarfile.FIFOTYPE), "not a regular file"),
    "a folder": (lambda it: it.set_type("hub.toml", tarfile.DIRTYPE), "not a regular file|unexpected member"),
    "pax headers": (_add_pax_headers, "not a regular file"),
    "something after its end": (lambda it: setattr(it, "trailer", bytes(512) + b"more"), "trailing data"),
    "another hub's authority": (lambda it: _use_other_federation(it, "authority/authority.key"), "CA does not match"),
    "another hub's certificate": (lambda it: _use_other_federation(it, "identity/tls.pem"), "not issued by the CA"),
    "another hub's sealing keys": (lambda it: _use_other_federation(it, "identity/sealing.pem"), "does not match its sealing keys"),
    "another hub, all of it": (lambda it: _use_other_federation(it, *ALL), "its manifest is for hub 'hub'"),
    "another's operator": (lambda it: _use_other_federation(it, "operator/identity/tls.pem"), "not issued by the CA"),
    "a log that was altered": (_alter_log, "audit.log"),
    "no database at all": (lambda it: it.put("hub.db", b"SQLite format 3\0" + b"x" * 5000), "not a database, or is corrupt"),
    "a newer database": (lambda it: it.execute_sql("PRAGMA user_version = 99"), "newer Hansa .schema 99"),
    "a trigger": (
        lambda it: it.execute_sql("CREATE TRIGGER t AFTER DELETE ON lanes BEGIN UPDATE members SET revoked = NULL; END"),
        "does not match Hansa's database schema",
    ),
    "a view": (lambda it: it.execute_sql("CREATE VIEW v AS SELECT * FROM members"), "does not match Hansa's database schema"),
    "a table less": (lambda it: it.execute_sql("DROP TABLE invitations"), "does not match Hansa's database schema"),
    "a result that is not there": (_add_missing_result, "the result in run .* is damaged: the spool has no frame"),
}  # fmt: skip


@pytest.mark.slow(except_for=["a symbolic link"])
@pytest.mark.parametrize("flaw", sorted(CORRUPTIONS))
def test_corrupt_archive_is_rejected_without_writing(
    tmp_path: Path, file: Path, flaw: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTEST_TMP", str(tmp_path / "scratch"))
    edit, message = CORRUPTIONS[flaw]
    archive = Archive.of(file)
    edit(archive)
    archive.write(bad := tmp_path / "bad.tar")
    place = tmp_path / "place"
    (place / "empty").mkdir(mode=0o700, parents=True)
    for home in (place / "empty", place / "absent"):
        with pytest.raises(HansaError, match=message) as caught:
            restore(bad, home, NOW)
        assert isinstance(caught.value, StoreError | IdentityError | AuditError) and "bad.tar" in str(caught.value)
    assert list(place.rglob("*")) == [place / "empty"]
    assert not (tmp_path / "outside").exists()


def test_repacked_archive_restores(tmp_path: Path, file: Path) -> None:
    Archive.of(file).write(tmp_path / "same.tar")
    restore(tmp_path / "same.tar", tmp_path / "home", NOW)


@pytest.mark.parametrize("length", [0, 1, 511, 600, 5000, 50_000, -10_241, -12_000])
def test_truncated_archive_is_rejected(tmp_path: Path, file: Path, length: int) -> None:
    data = file.read_bytes()
    (bad := tmp_path / "bad.tar").write_bytes(data[:length])
    with pytest.raises(StoreError, match="cannot be restored"):
        restore(bad, tmp_path / "home", NOW)
    assert not (tmp_path / "home").exists()


def test_non_archive_is_rejected(tmp_path: Path, file: Path) -> None:
    (zipped := tmp_path / "zipped.tar.gz").write_bytes(__import__("gzip").compress(file.read_bytes()))
    (noise := tmp_path / "noise").write_bytes(os.urandom(100_000))
    for bad in (zipped, noise, tmp_path / "absent", tmp_path):
        with pytest.raises(StoreError, match="cannot be restored"):
            restore(bad, tmp_path / "home", NOW)
    assert not (tmp_path / "home").exists()


def test_restore_rejects_non_empty_home(tmp_path: Path, hub: Path, file: Path) -> None:
    before = contents(hub)
    (tmp_path / "one").mkdir()
    (tmp_path / "one" / ".hidden").write_text("x")
    (tmp_path / "plain").write_text("x")
    for home in (hub, tmp_path / "one", tmp_path / "plain"):
        with pytest.raises(ConfigError, match="is not empty"):
            restore(file, home, NOW)
    assert contents(hub) == before and (tmp_path / "plain").read_text() == "x"


def test_restore_rejects_world_writable_folder(tmp_path: Path, file: Path) -> None:
    (tmp_path / "open").mkdir()
    (tmp_path / "open").chmod(0o777)
    with pytest.raises(IdentityError, match="others can write"):
        restore(file, tmp_path / "open", NOW)
    assert not list((tmp_path / "open").iterdir())


def test_failed_backup_overwrites_and_leaves_nothing(tmp_path: Path, hub: Path) -> None:
    (tmp_path / "there").write_text("mine")
    (tmp_path / "link").symlink_to(tmp_path / "nowhere")
    for file in (tmp_path / "there", tmp_path / "link"):
        with pytest.raises(ConfigError, match="already exists"):
            take(hub, file, NOW)
    with pytest.raises(ConfigError, match="not a Hansa home"):
        take(tmp_path, tmp_path / "new.tar", NOW)
    with pytest.raises(StoreError, match="cannot be"):
        take(hub, tmp_path / "no such folder" / "new.tar", NOW)
    (hub / "hub.db").write_bytes(b"noise" * 1000)
    with pytest.raises(StoreError, match="cannot be copied"):
        take(hub, tmp_path / "new.tar", NOW)
    assert (tmp_path / "there").read_text() == "mine" and not (tmp_path / "nowhere").exists()
    assert sorted(path.name for path in tmp_path.iterdir()) == ["hub", "link", "there"]


def test_backup_fails_if_result_is_missing(tmp_path: Path, hub: Path) -> None:
    with contextlib.closing(sqlite3.connect(hub / "hub.db")) as database:
        database.execute(
            "INSERT INTO results VALUES ('00000000000000aa', 'server', 't', 9, NULL, ?, NULL)", ("ab" * 16,)
        )  # fmt: skip
        database.commit()
    with pytest.raises(StoreError, match="the home is damaged"):
        take(hub, tmp_path / "it.tar", NOW)
    assert not (tmp_path / "it.tar").exists()


def test_offline_revocation_after_restore(tmp_path: Path, file: Path) -> None:
    home = tmp_path / "new"
    restore(file, home, NOW)
    with pytest.raises(ConfigError, match="the only operator"):
        revoke_at(home, "operator", NOW)
    with pytest.raises(ConfigError, match="no member"):
        revoke_at(home, "nobody", NOW)
    assert revoke_at(home, "node-0", NOW)
    with contextlib.closing(Database(home / "hub.db")) as database:
        assert not revoke_at(home, "node-1", NOW), "a running hub must be asked instead"
        member = MemberTable(database).get("node-0")
        assert member is not None and member.revoked == NOW
        parcel = Mailbox(database, Spool(home / "spool")).next("node-1", "", 0)
        assert parcel is not None and parcel.body.tag == "hansa.control.recall/1"
    assert not revoke_at(_template("trial", NAMES) / "node-0", "node-1", NOW), "a node cannot revoke"
