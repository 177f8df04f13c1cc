"""A hub starts on the PostgreSQL database of an earlier release, and migrates it in one transaction."""

import signal
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from hansa.deployment.store.backends.migrations import MIGRATIONS
from tests.deployment.conftest import postgresql  # noqa: F401 - a fixture
from tests.releases.harness import ROOT, Breaks, read_json, run_command, run_machine, scratch_folder
from tests.releases.record_postgresql import FOLDER, PLACEHOLDER_URL, replace_store_url
from tests.releases.stored_homes import check_hub, check_nodes
from tests.releases.versions import COMMITS

psycopg = pytest.importorskip("psycopg")
pytestmark = pytest.mark.slow

KILLED_MIGRATION = """
import os, signal, sys
import psycopg
from hansa.deployment.store.backends import migrations
from tests.deployment.postgresql import open_database

url = sys.argv[1]
version = int(sys.argv[2])
statements_left = int(sys.argv[3])
migrations.MIGRATIONS = migrations.MIGRATIONS[:version]
execute = psycopg.Connection.execute

def execute_or_die(connection, query, *args, **kwargs):
    global statements_left
    result = execute(connection, query, *args, **kwargs)
    if connection.info.transaction_status == psycopg.pq.TransactionStatus.INTRANS:
        statements_left -= 1
        if statements_left == 0:
            os.kill(os.getpid(), signal.SIGKILL)
    return result

psycopg.Connection.execute = execute_or_die
open_database(url).close()
"""


# The nodes take most of the time, and test_releases.py starts those of every release beside a hub on SQLite.
@pytest.mark.essential(cover=[lambda file, starts_nodes: None if starts_nodes else file])
@pytest.mark.grid(keep=[f"{COMMITS[version]}.tar.xz-with nodes" for version in ("0.2.0", "0.7.0")])
@pytest.mark.parametrize("starts_nodes", [False, True], ids=["hub alone", "with nodes"])
@pytest.mark.parametrize("file", sorted(FOLDER.glob("*.tar.xz")), ids=lambda file: file.name)
def test_hub_starts_lists_fetches_and_resumes(file, starts_nodes, postgresql):  # noqa: F811
    url = postgresql.fresh()
    breaks = Breaks()
    with scratch_folder():
        with tarfile.open(file) as archive:
            archive.extractall(filter="tar")
        with psycopg.connect(url, autocommit=True) as connection:
            connection.execute(Path("dump.sql").read_text(encoding="utf-8"))
        replace_store_url(PLACEHOLDER_URL, url)
        expected = read_json("expected.json")
        Path("fetched").mkdir()

        with run_machine("hub", "homes/hub") as address:
            check_hub(expected, "homes/hub", address, breaks)
            if starts_nodes:
                check_nodes(expected, breaks)

        run_command("audit", "verify", "--head", expected["logs"]["hub"]["head"], "--home", "homes/hub")
        assert not Path("homes/hub/hub.db").exists()
    assert breaks.lines == []


@pytest.mark.essential
def test_migration_killed_after_any_statement_changes_nothing(postgresql):  # noqa: F811
    url = postgresql.fresh()

    def migrate(version, kill_after):
        command = [sys.executable, "-c", KILLED_MIGRATION, url, str(version), str(kill_after)]
        return subprocess.run(command, cwd=ROOT, check=False, timeout=300).returncode

    def schema():
        with psycopg.connect(url) as connection:
            query = "SELECT table_name, column_name FROM information_schema.columns WHERE table_schema = 'public'"
            return connection.execute("SELECT version FROM hub").fetchone()[0], set(connection.execute(query))

    assert migrate(1, 0) == 0
    before = schema()

    kills = 0
    while (code := migrate(len(MIGRATIONS), kills + 1)) == -signal.SIGKILL:
        kills += 1
        assert schema() == before

    assert code == 0
    assert kills >= len(MIGRATIONS)  # each missing step, and the update of the version
    assert (before[0], schema()[0]) == (1, len(MIGRATIONS))
