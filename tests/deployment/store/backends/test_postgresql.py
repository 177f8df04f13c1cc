"""The PostgreSQL backend: leases and fencing, server failures, migrations, import and snapshots."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from pathlib import Path

import pytest

from bench.deployment.postgresql import Cluster, cluster
from hansa.errors import ConfigError, StoreError, Unavailable

psycopg = pytest.importorskip("psycopg", reason="the extra 'site' is not installed")

from hansa.deployment.hub import leader_election  # noqa: E402
from hansa.deployment.machine.settings import load_hub  # noqa: E402
from hansa.deployment.process.spool import Spool  # noqa: E402
from hansa.deployment.store import Database, Mailbox, MemberTable, RunTable  # noqa: E402
from hansa.deployment.store.backends import migrations, pg_deadline  # noqa: E402
from hansa.deployment.store.backends.pg_connection import Server  # noqa: E402
from hansa.deployment.store.backends.pg_lease import Lease  # noqa: E402
from hansa.deployment.store.backends.postgresql import snapshot, translate  # noqa: E402
from hansa.deployment.store.snapshot import require_ours  # noqa: E402
from tests.deployment.postgresql import assert_cache_matches, open_database, read_committed  # noqa: E402

pytestmark = pytest.mark.slow


@pytest.fixture
def url(postgresql: Cluster) -> str:
    return postgresql.fresh()


def test_fencing_blocks_commit_of_replaced_leader(url: str) -> None:
    """Split brain: the first hub pauses between a write and its commit, and resumes after a takeover."""
    first = open_database(url)
    first.write("INSERT INTO founders VALUES ('before', '')")
    first.commit()
    first.write("INSERT INTO founders VALUES ('stale', '')")
    # Its lease expires during the pause.
    with psycopg.connect(url) as clock:
        clock.execute("UPDATE hub SET until = clock_timestamp() - interval '1 s'")
    second = open_database(url)
    second.write("INSERT INTO founders VALUES ('after', '')")
    second.commit()
    done: list[str] = []
    first.after_commit(lambda: done.append("a message left"))
    with pytest.raises(Unavailable, match="another hub has taken over"):
        first.commit()
    with pytest.raises(Unavailable, match="another hub has taken over"):
        first.write("INSERT INTO founders VALUES ('stale again', '')")
    assert not done
    assert read_committed(second.engine, "SELECT name FROM founders") == [("before",), ("after",)]
    first.close()
    # Closing the old leader does not release the new leader's lease.
    second.write("INSERT INTO founders VALUES ('still', '')")
    second.commit()
    second.close()


def test_standby_takes_lease_when_leader_closes(url: str) -> None:
    first, waiting = open_database(url), Lease(Server(url), "league")
    assert not waiting.take()
    first.close()
    assert waiting.take()
    waiting.close()


def test_server_crash_keeps_committed_data(postgresql: Cluster, url: str) -> None:
    database = open_database(url)
    database.write("INSERT INTO founders VALUES ('accepted', '')")
    database.commit()
    postgresql.stop(signal.SIGQUIT)  # as after a crash: the next start recovers from the log
    try:
        with pytest.raises(Unavailable, match="PostgreSQL database 'd") as raised:
            database.write("INSERT INTO founders VALUES ('lost', '')")
            database.commit()
        assert "\n" not in str(raised.value)
        with pytest.raises(Unavailable, match=r"refused|No such file"):
            Server(url).connect()
    finally:
        postgresql.start()
    database.close()
    reopened = open_database(url)
    assert reopened.read("SELECT name FROM founders") == [("accepted",)]
    reopened.close()


def test_lost_lease_is_reported_without_a_write(url: str) -> None:
    database, reported = open_database(url), list[StoreError]()
    database.engine.on_loss = reported.append
    with psycopg.connect(url) as other:
        other.execute("UPDATE hub SET fence = fence + 1")
    deadline = time.monotonic() + 10
    while not reported and time.monotonic() < deadline:
        time.sleep(0.01)
    assert [str(error) for error in reported] == [f"{database.engine.name}: lease lost: another hub has taken over"]
    with pytest.raises(Unavailable, match="another hub has taken over"):
        database.confirm()
    database.close()


@contextlib.contextmanager
def absent_replica(url: str):
    """Make every commit that writes wait for a synchronous replica, until the block ends."""
    with psycopg.connect(url, autocommit=True) as server:
        server.execute("ALTER SYSTEM SET synchronous_standby_names = 'away'")
        server.execute("SELECT pg_reload_conf()")
        try:
            # The lease's heartbeat is the first commit to wait.
            while not server.execute("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'").fetchone():
                time.sleep(0.01)
            yield
        finally:
            server.execute("ALTER SYSTEM RESET synchronous_standby_names")
            server.execute("SELECT pg_reload_conf()")


def test_commit_that_waits_for_a_replica_is_a_loss_and_is_never_acknowledged(url: str, monkeypatch) -> None:
    database = open_database(url)
    acknowledged = []
    with absent_replica(url):
        monkeypatch.setattr(pg_deadline, "ANSWER_TIMEOUT", 0.5)
        database.write("INSERT INTO founders VALUES ('in doubt', '')")
        database.after_commit(lambda: acknowledged.append(True))
        with pytest.raises(Unavailable, match="no answer"):
            database.commit()
        monkeypatch.undo()
    database.close()

    # The commit has taken effect after all, and the next leader starts from it.
    reopened = open_database(url)
    assert not acknowledged and reopened.read("SELECT name FROM founders") == [("in doubt",)]
    reopened.close()


@pytest.mark.parametrize("call", ["read", "large commit"])
def test_call_to_a_frozen_server_ends(url: str, monkeypatch, call: str) -> None:
    database = open_database(url)
    backend = database.engine._connection.info.backend_pid
    monkeypatch.setattr(pg_deadline, "ANSWER_TIMEOUT", 0.5)

    os.kill(backend, signal.SIGSTOP)
    try:
        with pytest.raises(Unavailable, match="no answer"):
            if call == "read":
                database.read("SELECT COUNT(*) FROM runs")
            else:  # it does not fit into the socket's buffers
                database.write("INSERT INTO founders VALUES ('large', ?)", "x" * 20_000_000)
                database.commit()
    finally:
        os.kill(backend, signal.SIGCONT)
    database.close()


def test_pooler_in_transaction_mode_and_missing_right_are_named(postgresql: Cluster, url: str) -> None:
    with psycopg.connect(url, autocommit=True) as server:
        server.execute("CREATE ROLE guest LOGIN; REVOKE CREATE ON SCHEMA public FROM PUBLIC")
    with pytest.raises(StoreError, match="createdb --owner"):
        Lease(Server(url.replace("hansa@", "guest@")), "league")

    database = open_database(postgresql.fresh())
    database.engine._connection.execute("PREPARE hansa0 AS SELECT 1")  # as another client of the pooler would have
    database.write("INSERT INTO founders VALUES ('a', '')")
    with pytest.raises(StoreError, match="session mode"):
        database.commit()
    database.close()


def test_full_disk_is_reported_and_rolls_back(url: str) -> None:
    database = open_database(url)
    with psycopg.connect(url) as server:
        server.execute(
            "CREATE FUNCTION full_disk() RETURNS trigger AS $$ BEGIN RAISE SQLSTATE '53100'; END $$ LANGUAGE plpgsql;"
            "CREATE TRIGGER full_disk BEFORE INSERT ON recalls EXECUTE FUNCTION full_disk()"
        )
    database.write("INSERT INTO founders VALUES ('lost', '')")
    database.write("INSERT INTO recalls VALUES ('r', 'n')")
    with pytest.raises(StoreError, match="disk is full"):
        database.commit()
    assert read_committed(database.engine, "SELECT name FROM founders") == []
    database.close()


def test_read_only_database_is_transient_error(url: str) -> None:
    database = open_database(url)
    with psycopg.connect(url, autocommit=True) as server:
        server.execute(f"ALTER DATABASE {server.info.dbname} SET default_transaction_read_only = on")
        with pytest.raises(Unavailable, match="read-only"):
            Lease(Server(url), "league")
        server.execute("SET default_transaction_read_only = off")
        server.execute(f"ALTER DATABASE {server.info.dbname} RESET default_transaction_read_only")
    database.write("INSERT INTO founders VALUES ('kept', '')")  # this session predates the setting
    database.close()


def begin_on_server(database: Database, folder: Path) -> RunTable:
    """Write to a cached and an uncached table, and read the latter, which opens the transaction on the server."""
    runs = RunTable(database, Mailbox(database, Spool(folder / "spool")))
    database.commit()
    database.write("INSERT INTO founders VALUES ('ada', '')")
    runs.add_event(1.5, "r", "status", "first")
    assert len(runs.events("r")) == 1
    return runs


def wait_for_idle_timeout(url: str) -> None:
    with psycopg.connect(url, autocommit=True) as server:
        while server.execute("SELECT 1 FROM pg_stat_activity WHERE state LIKE 'idle in%'").fetchone():
            time.sleep(0.05)


@pytest.mark.parametrize("reads_again", [False, True])
def test_turn_that_outlasts_the_idle_timeout_commits_once(url: str, tmp_path: Path, reads_again: bool) -> None:
    with contextlib.closing(open_database(url)) as database:
        runs = begin_on_server(database, tmp_path)
        wait_for_idle_timeout(url)
        runs.add_event(2.5, "r", "status", "second")
        if reads_again:
            assert len(runs.events("r")) == 2
        database.commit()
        assert read_committed(database.engine, "SELECT text FROM events ORDER BY number") == [("first",), ("second",)]
        assert_cache_matches(database.engine)


def test_replaced_leader_loses_its_locks_and_does_not_replay(url: str, tmp_path: Path) -> None:
    with contextlib.closing(open_database(url)) as first:
        begin_on_server(first, tmp_path)
        with psycopg.connect(url) as other:
            other.execute("UPDATE hub SET fence = fence + 1, until = clock_timestamp()")
        with contextlib.closing(open_database(url)) as second:
            second.write("INSERT INTO founders VALUES ('ada', '')")
            second.commit()  # waits for the first hub's lock on this key
            with pytest.raises(Unavailable, match="another hub has taken over"):
                first.commit()
            assert read_committed(second.engine, "SELECT text FROM events") == []


def test_primary_is_found_behind_a_standby_and_after_a_failover(tmp_path: Path, postgresql: Cluster, url: str) -> None:
    open_database(url).close()
    with cluster(postgresql) as standby:
        alone = url.replace(str(postgresql.folder), str(standby.folder))
        both = f"{alone},{postgresql.folder}"
        with pytest.raises(Unavailable, match="it is a standby"):
            open_database(alone)
        snapshot(Server(alone), tmp_path / "copy.db")
        with contextlib.closing(open_database(both)) as database, psycopg.connect(alone, autocommit=True) as replica:
            begin_on_server(database, tmp_path)
            replica.execute("SELECT pg_promote()")
            wait_for_idle_timeout(url)
            with pytest.raises(Unavailable, match="failed over"):  # the new primary may lack earlier commits
                database.commit()
        with contextlib.closing(open_database(both)) as database, database.transaction():
            database.write("INSERT INTO founders VALUES ('promoted', '')")
        with psycopg.connect(alone) as promoted:
            assert promoted.execute("SELECT name FROM founders").fetchall() == [("promoted",)]


@pytest.mark.parametrize("level", ["repeatable read", "serializable"])
def test_database_defaults_do_not_affect_the_hub(url: str, tmp_path: Path, level: str) -> None:
    with psycopg.connect(url, autocommit=True) as server:
        for setting in (f"default_transaction_isolation = '{level}'", "extra_float_digits = 0"):
            server.execute(f"ALTER DATABASE {server.info.dbname} SET {setting}")
    with pytest.MonkeyPatch.context() as patch:  # the lease is renewed during the migration
        patch.setattr(migrations, "MIGRATIONS", migrations.MIGRATIONS[:1])
        patch.setattr(
            "hansa.deployment.store.backends.postgresql.translate",
            lambda sql: f"{translate(sql)}; SELECT pg_sleep(1.5)",
        )
        open_database(url).close()
    with contextlib.closing(open_database(url)) as database:
        runs = RunTable(database, Mailbox(database, Spool(tmp_path / "spool")))
        runs.add_event(1_700_000_000.1234567, "r", "status", "begins")
        assert runs.events("r")[0].time == 1_700_000_000.1234567


def test_non_durable_or_non_utf8_database_is_rejected(postgresql: Cluster, url: str, tmp_path: Path) -> None:
    with psycopg.connect(url, autocommit=True) as server:

        def change(command: str, value: str) -> None:
            server.execute(f"ALTER SYSTEM {command}")
            server.execute("SELECT pg_reload_conf()")
            while server.execute("SHOW full_page_writes").fetchone() != (value,):
                pass

        change("SET full_page_writes = off", "off")
        try:
            with pytest.raises(StoreError, match=r"not durable.*full_page_writes.*assume_durable"):
                Server(url).connect()
            (tmp_path / "hub.toml").write_text(f'[store]\nurl = "{url}"\nassume_durable = true\n')
            leader_election.open_database(tmp_path, load_hub(tmp_path / "hub.toml"), b"CA").close()
            snapshot(Server(url), tmp_path / "copy.db")
        finally:
            change("RESET full_page_writes", "on")
        server.execute("CREATE DATABASE narrow ENCODING 'SQL_ASCII' TEMPLATE template0")
        with pytest.raises(StoreError, match=r"has the encoding SQL_ASCII.*createdb"):
            Server(postgresql.url("narrow")).connect()


def test_newer_schema_and_other_federation_are_rejected(url: str) -> None:
    open_database(url).close()
    with (
        contextlib.closing(Lease(Server(url), "another")) as lease,
        pytest.raises(StoreError, match="holds another federation"),
    ):
        lease.take()
    with psycopg.connect(url) as other:
        other.execute("UPDATE hub SET version = version + 1")
    with pytest.raises(StoreError, match=r"cannot be used: it was written by a newer Hansa .*upgrade Hansa"):
        open_database(url)


def test_errors_never_show_password(postgresql: Cluster) -> None:
    server = Server(f"postgresql://eve:geheim@127.0.0.1:1/hansa?passfile={postgresql.folder}")
    with pytest.raises(Unavailable) as raised:
        server.connect()
    for broken in (
        "postgresql://eve:geheim%zz@host/db", "geheim", "postgresql://eve:geheim@host/db?geheim",
        "postgresql://eve:1@geheim@host/db", "postgresql://eve:1/geheim@host/db", "postgresql://eve:geheim/1",
    ):  # fmt: skip
        with pytest.raises(ConfigError, match="invalid database url") as refused:
            Server(broken)
        assert "geheim" not in str(refused.value)
    assert "geheim" not in f"{raised.value} {server} {server!r}"


def test_nul_and_surrogates_are_replaced(url: str, tmp_path: object) -> None:
    database = open_database(url)
    runs = RunTable(database, Mailbox(database, Spool(f"{tmp_path}/spool")))
    runs.add_event(1.5, "r", "trouble", "a\0b \ud800", "p")
    database.commit()
    (event,) = runs.events("r")
    assert (event.text, event.time) == ("a\ufffdb ?", 1.5)
    database.close()


def test_sqlite_import_and_snapshot_round_trip(url: str, tmp_path: Path) -> None:
    file, copy = tmp_path / "hub.db", tmp_path / "copy.db"
    with contextlib.closing(Database(file)) as before:
        runs = RunTable(before, Mailbox(before, Spool(tmp_path / "spool")))
        MemberTable(before).add_certificate("ada", "operator", 5, b"pem", 1.5)
        for party in ("zoe", "ada"):
            runs.add_seat("r", party, party)
        event = runs.add_event(1.5, "r", "status", "begins")
        epoch = Mailbox(before, Spool(tmp_path / "spool")).epoch
    for _ in range(2):  # the second pass only has to rename the file
        with contextlib.closing(open_database(url, file)) as database:
            runs = RunTable(database, Mailbox(database, Spool(tmp_path / "spool")))
            assert [member.name for member in MemberTable(database).all()] == ["ada"]
            assert [seat.party for seat in runs.seats("r")] == ["zoe", "ada"]
            assert runs.events("r") == [event]
            assert runs.add_event(1.5, "s", "status", "begins").number > event.number
            database.commit()
            assert Mailbox(database, Spool(tmp_path / "spool")).epoch == epoch
            snapshot(Server(url), copy)  # while a hub leads
        (tmp_path / "hub.db.moved").rename(file)
    require_ours(copy)
    with contextlib.closing(Database(copy)) as restored:
        assert [seat.party for seat in RunTable(restored, Mailbox(restored, Spool(tmp_path / "spool"))).seats("r")] == [
            "zoe",
            "ada",
        ]
        restored.write("UPDATE epochs SET epoch = 'another'")
    with pytest.raises(StoreError, match="both have members"):
        open_database(url, copy)
    assert copy.exists()


def test_migration_is_atomic_and_preserves_data(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    steps = migrations.MIGRATIONS
    monkeypatch.setattr(migrations, "MIGRATIONS", steps[:1])
    with contextlib.closing(open_database(url)) as database, database.transaction():
        database.write("INSERT INTO founders VALUES ('kept', '')")
    monkeypatch.setattr(
        migrations, "MIGRATIONS", (*steps, "CREATE TABLE extra (name TEXT); INSERT INTO nowhere VALUES (1)")
    )
    with pytest.raises(StoreError, match=r'relation "nowhere" does not exist'):
        open_database(url)
    monkeypatch.setattr(migrations, "MIGRATIONS", (*steps, "CREATE TABLE extra (name TEXT)"))
    with contextlib.closing(open_database(url)) as database:
        assert database.read("SELECT name FROM founders") == [("kept",)]
        assert database.read("SELECT name FROM extra") == []
