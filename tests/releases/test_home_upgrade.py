"""The upgrade of 0.1.0 homes is atomic, validates first, and keeps the audit log."""

import contextlib
import json
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from hansa.deployment.audit_log import reader
from hansa.deployment.audit_log.writer import AuditLog
from hansa.deployment.identity import Credentials
from hansa.deployment.process.spool import Spool
from hansa.deployment.store import Database, Mailbox, RunTable
from hansa.deployment.store.backends.migrations import MIGRATIONS
from hansa.errors import AuditError, HansaError, StoreError
from hansa.migrations.home import unfinished_runs
from hansa.migrations.home.rows import convert_rows
from hansa.migrations.home.schema import RENAMED_TABLES
from hansa.migrations.home.upgrade import upgrade_home
from tests.releases.harness import HERE, ROOT, Broken, ask_json, run_command

NOW = 1.9e9


@pytest.fixture(scope="module")
def recorded(tmp_path_factory):
    folder = tmp_path_factory.mktemp("d7f8cfc")
    with tarfile.open(HERE / "d7f8cfc" / "stored.tar.xz") as archive:
        members = [member for member in archive if member.name.startswith(("homes", "expected.json"))]
        archive.extractall(folder, members, filter="tar")
    return folder


@pytest.fixture(scope="module")
def expected(recorded):
    return json.loads((recorded / "expected.json").read_text(encoding="utf-8"))["federation"]


@pytest.fixture
def hub(recorded, tmp_path):
    return Path(shutil.copytree(recorded / "homes" / "hub", tmp_path / "hub"))


@pytest.fixture
def node(recorded, tmp_path):
    return Path(shutil.copytree(recorded / "homes" / "north", tmp_path / "north"))


@pytest.fixture(params=["hub", "node"])
def home(request):
    return request.getfixturevalue(request.param)


def read_files(home):
    return {str(path.relative_to(home)): path.read_bytes() for path in home.rglob("*") if path.is_file()}


def database_of(home):
    return next(home.glob("*.db"))


def execute(home, script):
    with contextlib.closing(sqlite3.connect(database_of(home))) as connection:
        connection.executescript(script)


def read_rows(home):
    """The rows of all tables, with the content of spooled frames in place of their random names."""
    blobs = {path.name: path.read_bytes() for path in (home / "spool").iterdir()}
    with contextlib.closing(sqlite3.connect(database_of(home))) as connection:
        tables = [name for (name,) in connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'")]
        found = {}
        for table in tables:
            stored_rows = connection.execute(f"SELECT * FROM {table}")
            found[table] = [[blobs.get(cell, cell) for cell in row] for row in stored_rows]
    found["blobs"].sort(key=repr)
    return found


def leave_in_wal(home, statement):
    """Commit a change in a process that dies before a checkpoint."""
    script = "import os, sqlite3, sys; c = sqlite3.connect(sys.argv[1]); c.executescript(sys.argv[2]); os._exit(0)"
    subprocess.run([sys.executable, "-c", script, database_of(home), statement], check=True)
    assert Path(f"{database_of(home)}-wal").stat().st_size


def flip_byte(file, position):
    data = bytearray(file.read_bytes())
    data[position] ^= 1
    file.write_bytes(data)


def test_rows_without_frames_are_unchanged(home):
    execute(home, "INSERT INTO lapsed VALUES ('a'); INSERT INTO forgotten VALUES ('b', '{}')")
    execute(home, "INSERT INTO copies VALUES (1, 2); INSERT INTO recalls VALUES ('c', 'south')")
    before = read_rows(home)
    assert upgrade_home(home, NOW)
    after = read_rows(home)
    for table in ("members", "invitations", "certificates", "founders", "epochs", "restorations", "recalls"):
        assert after[table] == before[RENAMED_TABLES.get(table, table)]
    assert (after["forgotten"], after["removals"]) == ([["a"]], [["b", "{}"]])
    for table in ("runs", "node_runs", "results", "states"):
        assert [row[0] for row in after[table]] == [row[0] for row in before[RENAMED_TABLES.get(table, table)]]
    upgraded = read_files(home)
    assert not upgrade_home(home, NOW)
    assert read_files(home) == upgraded


def test_changes_in_the_write_ahead_log_are_kept(hub):
    leave_in_wal(hub, "UPDATE members SET revoked = 5 WHERE name = 'south'")
    upgrade_home(hub, NOW)
    assert next(row[-1] for row in read_rows(hub)["members"] if row[0] == "south") == 5


def test_hub_ends_an_active_run_and_tells_its_nodes(hub, expected):
    upgrade_home(hub, NOW)
    with contextlib.closing(Database(hub / "hub.db")) as database:
        mailbox = Mailbox(database, Spool(hub / "spool"))
        for _ in range(2):  # the second call changes nothing
            convert_rows(database, mailbox, NOW, machine="hub")

        record = RunTable(database, mailbox).get(expected["under way"]["view"]["run"])
        assert (record.status, record.cause, record.anew) == ("stopped", unfinished_runs.CAUSE, True)
        listed_for = database.read("SELECT node FROM participations WHERE run = ? ORDER BY node", record.run)
        assert listed_for == [("north",), ("south",)]
        assert record.described.cast == {"north": "client", "south": "client", "server": "server"}
        assert database.read("SELECT peer, tag FROM outbox") == [(n, "hansa.control.end/1") for n in ("north", "south")]


@pytest.mark.parametrize(("version", "log"), [(4, "kept"), (8, "kept"), (8, "moved"), (8, "replaced"), (8, "put back")])
def test_home_that_0_2_0_damaged_is_repaired(hub, tmp_path, version, log):
    sound = Path(shutil.copytree(hub, tmp_path / "sound"))
    upgrade_home(sound, NOW)
    execute(hub, f"{';'.join(MIGRATIONS[1:version])}; PRAGMA user_version = {version}")
    (hub / "audit.head").touch(0o600)
    if log != "kept":
        (hub / "audit.log").rename(tmp_path / "audit.log")
    if log in ("replaced", "put back"):
        AuditLog(hub / "audit.log", lambda: NOW, key=Credentials.load(hub, NOW).sealing.sign).close()
    if log == "put back":
        (tmp_path / "audit.log").replace(hub / "audit.log")
    assert upgrade_home(hub, NOW)
    assert read_rows(hub) == read_rows(sound)
    run_command("revoke", "south", "--home", hub)
    assert (ask_json("audit", "verify", "--home", hub)["records"] > 2) == (log in ("kept", "put back"))


def test_old_log_is_upgraded_without_a_database(node, expected):
    (node / "node.db").unlink()
    assert upgrade_home(node, NOW)
    assert not reader.has_format_1(node / "audit.log")
    assert not (node / "node.db").exists()
    run_command("audit", "verify", "--head", expected["logs"]["north"]["head"], "--home", node)


DAMAGE = {
    "audit log": (lambda home: flip_byte(home / "audit.log", 400), "line [0-9]"),
    "signature": (lambda home: flip_byte(home / "audit.log", -10), "invalid signature"),
    "settings": (lambda home: (home / "hub.toml").write_text("listen = 5"), "listen"),
    "pins": (lambda home: (home / "identity" / "pins.json").touch(0o600), "pins"),
    "event": (lambda home: execute(home, "UPDATE events SET data = x'00' WHERE kind = 'round'"), "table events, run"),
    "description": (lambda home: execute(home, "UPDATE runs SET described = request"), "table runs, run"),
    "state": (lambda home: execute(home, "UPDATE states SET inline = zeroblob(size)"), "table states, run"),
    "missing table": (lambda home: execute(home, "DROP TABLE serials"), "no such table: serials"),
    "page": (lambda home: flip_byte(home / "hub.db", 4096 * 2), "hub.db"),
    "missing blob": (lambda home: next((home / "spool").iterdir()).unlink(), "table runs, run.*spool"),
    "short blob": (lambda home: os.truncate(next((home / "spool").iterdir()), 100), "100 bytes instead of"),
}


@pytest.mark.parametrize("name", DAMAGE)
def test_failed_validation_changes_nothing(hub, name):
    damage, message = DAMAGE[name]
    damage(hub)
    if name != "page":
        leave_in_wal(hub, "UPDATE members SET seen = 1")
    before = read_files(hub)
    with pytest.raises(HansaError, match=f"(?s)failed and changed nothing.*{message}"):
        upgrade_home(hub, NOW)
    assert read_files(hub) == before


def test_opening_old_files_directly_changes_nothing(hub):
    before = read_files(hub)
    with pytest.raises(StoreError, match=r"outdated layout"):
        Database(hub / "hub.db")
    with pytest.raises(AuditError, match=r"log of format 1"):
        AuditLog(hub / "audit.log", lambda: NOW, key=Credentials.load(hub, NOW).sealing.sign)
    assert read_files(hub) == before


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.parametrize(("home", "wal"), [("hub", False), ("hub", True), ("node", False)], indirect=["home"])
def test_upgrade_killed_at_each_step_is_undone_or_completed(home, tmp_path, wal):
    # A spooled state makes the upgrade install a converted blob too.
    with contextlib.closing(sqlite3.connect(database_of(home))) as connection, connection:
        for run, frame in connection.execute("SELECT run, inline FROM states").fetchall():
            (home / "spool" / (run * 2)).write_bytes(frame)
            connection.execute("UPDATE states SET inline = NULL, blob = ? WHERE run = ?", (run * 2, run))
    old_rows = read_rows(home)
    if wal:
        leave_in_wal(home, "INSERT INTO lapsed VALUES ('in the log')")
        old_rows["lapsed"].append(["in the log"])
    before = read_files(home)
    old_head = reader.read_head(home / "audit.log")

    killed = tmp_path / "killed"
    command = [sys.executable, "-m", "tests.releases.kill_upgrade", home, killed, str(NOW)]
    subprocess.run(command, cwd=ROOT, check=True, timeout=600)
    upgrade_home(home, NOW)
    upgraded = read_rows(home)
    signer = Credentials.load(home, NOW).sealing.sign.public_key()

    outcomes = []
    for copy in sorted(killed.iterdir()):
        found = {name: data for name, data in read_files(copy).items() if not name.startswith(".upgrade")}
        if found == before:
            outcomes.append("unchanged")
        elif "power" in read_rows(copy):  # still a table of 0.1.0, so SQLite has only merged the write-ahead log
            assert wal and read_rows(copy) == old_rows
            assert all(found[name] == data for name, data in before.items() if ".db" not in name)
            outcomes.append("unchanged")
        else:
            outcomes.append("committed")

        assert reader.verify(copy / "audit.log", old_head, signer=signer) >= old_head.n
        upgrade_home(copy, NOW)
        assert read_rows(copy) == upgraded
        assert reader.verify(copy / "audit.log", old_head, signer=signer) == old_head.n + 1
        assert not list(copy.glob(".upgrade*"))

    assert outcomes == sorted(outcomes, reverse=True), "there is one commit point"
    assert min(outcomes.count("unchanged"), outcomes.count("committed")) >= 10


@pytest.mark.slow
@pytest.mark.essential
def test_uncommitted_upgrade_does_not_overwrite_later_work_of_0_1_0(hub):
    script = (
        "import os, pathlib, sys; from hansa.deployment.machine import staging; from hansa.migrations.home import upgrade;"
        "staging._install = lambda *_: os.kill(os.getpid(), 9); upgrade.upgrade_home(pathlib.Path(sys.argv[1]), 0.0)"
    )
    assert subprocess.run([sys.executable, "-c", script, hub], check=False).returncode == -signal.SIGKILL
    assert (hub / ".upgrade" / "hub.db").exists()
    execute(hub, "UPDATE members SET revoked = 5 WHERE name = 'south'")
    upgrade_home(hub, NOW)
    assert next(row[-1] for row in read_rows(hub)["members"] if row[0] == "south") == 5


def read_summary(home):
    """Return the keys of ``hansa audit --json`` that the first release had."""
    keys = ("run", "receiver", "tag", "discloses", "messages", "bytes")
    return [{key: row[key] for key in keys} for row in ask_json("audit", "--home", home)]


def test_audit_commands_answer_the_same_before_and_after(node, expected):
    log = expected["logs"]["north"]
    old = (node / "audit.log").read_bytes()
    earlier = f"2:{reader.line_hash(old.splitlines()[1])}"
    assert ask_json("audit", "head", "--home", node)["head"] == log["head"]
    for _ in ("before", "after"):
        assert read_summary(node) == log["summary"]
        for head in (earlier, log["head"], ask_json("audit", "head", "--home", node)["head"]):
            run_command("audit", "verify", "--head", head, "--home", node)
        for head in (f"2:{'0' * 64}", f"999:{'0' * 64}"):
            with pytest.raises(Broken, match="noted"):
                run_command("audit", "verify", "--head", head, "--home", node)
        upgrade_home(node, NOW)
    assert (node / "audit.v1.log").read_bytes() == old
    assert json.loads((node / "audit.log").read_bytes())["fields"]["continues_head"] == log["head"]


def test_torn_old_log_is_kept_as_it_is(node, expected):
    torn = (node / "audit.log").read_bytes() + b'{"n":48,"ti'
    (node / "audit.log").write_bytes(torn)
    upgrade_home(node, NOW)
    assert (node / "audit.v1.log").read_bytes() == torn
    run_command("audit", "verify", "--head", expected["logs"]["north"]["head"], "--home", node)
    assert read_summary(node) == expected["logs"]["north"]["summary"]


@pytest.mark.parametrize("change", ["altered", "missing", "signs a later log"])
def test_tampering_with_the_kept_log_is_detected(hub, change):
    run_command("revoke", "south", "--home", hub)
    kept = hub / "audit.v1.log"
    if change == "altered":
        kept.write_bytes(b"".join(kept.read_bytes().splitlines(keepends=True)[:-1]))
    else:
        kept.replace(hub / ("elsewhere" if change == "missing" else "audit.log"))
    with pytest.raises(Broken, match=change):
        run_command("audit", "verify", "--home", hub)


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.parametrize("upgraded", [False, True])
def test_backup_restores_and_does_not_upgrade(home, tmp_path, upgraded):
    head = ask_json("audit", "head", "--home", home)["head"]
    if upgraded:
        upgrade_home(home, NOW)
    before = read_files(home)
    run_command("backup", tmp_path / "backup.tar", "--home", home)
    assert upgraded or read_files(home) == before
    restored = ask_json("restore", tmp_path / "backup.tar", "--home", tmp_path / "restored")
    assert len(restored["failed"] + restored["lost"]) == (
        1 if home.name == "north" else 0
    )  # the upgrade ends the hub's run
    run_command("audit", "verify", "--head", head, "--home", tmp_path / "restored")
    upgrade_home(home, NOW)
    for table in ("members", "results"):
        assert read_rows(tmp_path / "restored")[table] == read_rows(home)[table]


def test_doctor_announces_the_upgrade(hub):
    from hansa.deployment.operations.doctor import diagnose

    before = read_files(hub)
    findings = diagnose(hub)
    # Stops at this finding: later ones dial the recorded address of the hub.
    assert next(one for one in findings if "outdated format;" in one.text).verdict == "warning"
    assert read_files(hub) == before
