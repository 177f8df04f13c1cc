"""The files of a home carry format markers, and a newer version is rejected by name."""

import contextlib
import sqlite3
import time

import pytest

from hansa.deployment.audit_log import reader
from hansa.deployment.audit_log.witness_server import WitnessServer
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.hub.bootstrap import create
from hansa.deployment.identity import Credentials
from hansa.deployment.machine import staging
from hansa.deployment.machine.settings import HubSettings
from hansa.deployment.operations import backup
from hansa.deployment.store import Database
from hansa.deployment.store.backends import migrations
from hansa.errors import AuditError, StoreError
from hansa.migrations.home.upgrade import upgrade_home


@pytest.fixture
def home(tmp_path):
    create(tmp_path / "hub", "hearts", "grace", HubSettings(), time.time())
    return tmp_path / "hub"


def execute(file, statement):
    with contextlib.closing(sqlite3.connect(file)) as connection:
        return connection.execute(statement).fetchall()


def test_new_home_and_its_backup_are_marked(home, tmp_path):
    assert (home / "hub.db").read_bytes()[68:72] == b"HNSD"
    assert (home / "identity" / "format").read_text() == "hansa.home/1\n"
    backup.take(home, tmp_path / "backup.tar", time.time())
    assert (tmp_path / "backup.tar").read_bytes()[265:278] == b"hansa-backup\0"


def test_unmarked_home_opens_and_gets_its_markers(home):
    execute(home / "hub.db", "PRAGMA application_id = 0")
    (home / "identity" / "format").unlink()
    assert not upgrade_home(home, time.time())
    Database(home / "hub.db").close()
    assert (home / "hub.db").read_bytes()[68:72] == b"HNSD"
    assert (home / "identity" / "format").exists()


def test_database_of_another_application_is_not_touched(tmp_path):
    execute(tmp_path / "other.db", "PRAGMA application_id = 7")
    before = (tmp_path / "other.db").read_bytes()
    with pytest.raises(StoreError, match="not a Hansa database"):
        Database(tmp_path / "other.db")
    assert (tmp_path / "other.db").read_bytes() == before


def test_failing_migration_rolls_back_the_earlier_ones(home, monkeypatch):
    released = migrations.MIGRATIONS
    monkeypatch.setattr(migrations, "MIGRATIONS", (*released, "CREATE TABLE extra (a)", "DROP TABLE nowhere"))
    with pytest.raises(StoreError, match="no such table: nowhere"):
        Database(home / "hub.db")
    assert execute(home / "hub.db", "SELECT name FROM sqlite_master WHERE name = 'extra'") == []
    assert execute(home / "hub.db", "PRAGMA user_version") == [(len(released),)]


def test_only_a_full_disk_suggests_making_room(home):
    with contextlib.closing(Database(home / "hub.db")) as database, pytest.raises(StoreError, match=r"nowhere$"):
        database.write("DELETE FROM nowhere")


@pytest.mark.parametrize(
    ("marker", "message"),
    [("hansa.home/4", r"newer Hansa \(format hansa.home/4, this one knows hansa.home/3\)"), ("x/1", "unknown format")],
)
def test_other_home_format_is_rejected(home, marker, message):
    (home / "identity" / "format").write_text(marker)
    with pytest.raises(StoreError, match=message):
        Credentials.load(home, time.time())


def test_newer_audit_log_is_rejected(tmp_path):
    log = tmp_path / "audit.log"
    log.write_text('{"n":1,"kind":"opened","new":true,"fields":{"format":"hansa.audit/3"}}\n')
    for use in (
        reader.verify,
        reader.read_head,
        reader.summary,
        reader.signed_note,
        lambda _: AuditLog(log, time.time),
    ):
        with pytest.raises(AuditError, match=r"newer Hansa \(format hansa.audit/3"):
            use(log)


def test_newer_witness_folder_is_rejected(tmp_path):
    key = WitnessServer(tmp_path / "witness", {}).key
    (tmp_path / "witness" / "format").unlink()
    assert WitnessServer(tmp_path / "witness", {}).key == key
    (tmp_path / "witness" / "format").write_text("hansa.witness/2")
    with pytest.raises(StoreError, match=r"newer Hansa \(format hansa.witness/2"):
        WitnessServer(tmp_path / "witness", {})


def test_interrupted_upgrade_of_a_newer_release_is_left_alone(tmp_path):
    (tmp_path / ".upgrade").mkdir()
    (tmp_path / ".upgrade" / "manifest").write_text("hansa.upgrade/2\n")
    with pytest.raises(StoreError, match="newer Hansa"):
        staging.recover(tmp_path)
    assert (tmp_path / ".upgrade" / "manifest").exists()
