"""Records ``postgresql/COMMIT.tar.xz``: the homes of a federation whose hub uses PostgreSQL, and a dump of its database.

Run it from the repository's root, at the release's commit::

    python -m tests.releases.record_postgresql COMMIT
"""

import json
import shutil
import subprocess
import sys
from pathlib import Path

from bench.deployment.postgresql import _program, cluster
from tests.releases.archive import pack
from tests.releases.archive_federation import store_federation
from tests.releases.archive_runs import write_inputs
from tests.releases.harness import HERE, scratch_folder, write_text

FOLDER = HERE / "postgresql"
PLACEHOLDER_URL = "postgresql://placeholder"
"""Stands in ``hub.toml`` for the address of the database, which the test fills in."""
PACKED = (
    "dump.sql",
    "expected.json",
    "federated.toml",
    "bundled.toml",
    "query.toml",
    "bundle",
    "homes",
    "devices",
    "tables",
)


def dump_database(url):
    """Return the SQL statements that rebuild a database."""
    command = [_program("pg_dump"), "--inserts", "--no-owner", "--no-privileges", url]
    dump = subprocess.run(command, check=True, capture_output=True, text=True).stdout

    # Meta-commands are for psql only, and session settings depend on the server's version.
    lines = [line for line in dump.splitlines() if line and not line.startswith(("\\", "--", "SET "))]
    return "\n".join(lines) + "\n"


def replace_store_url(old, new):
    """Change the address of the database in the hub's settings."""
    settings = Path("homes/hub/hub.toml")
    write_text(settings, settings.read_text(encoding="utf-8").replace(old, new))


def record(file):
    with scratch_folder(), cluster() as server:
        url = server.fresh()
        write_inputs()
        expected, _ = store_federation(f'\n[store]\nurl = "{url}"\n')
        write_text("expected.json", json.dumps(expected))
        write_text("dump.sql", dump_database(url))

        replace_store_url(url, PLACEHOLDER_URL)
        shutil.rmtree("homes/hub/runs")  # the hub writes them again from its database
        pack(file, map(Path, PACKED))


if __name__ == "__main__":
    archive = FOLDER / f"{sys.argv[1]}.tar.xz"
    if archive.exists():
        sys.exit(f"{archive} is already recorded")
    record(archive)
