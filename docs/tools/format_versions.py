"""Generates the table of the format versions that each release writes, for ``docs/reference/stored-formats.md``.

Today's versions are read from the code. ``python -m tests.releases.record`` adds them to ``RECORDED`` at each release.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Final, NamedTuple

import hansa
from hansa.artifacts import formats
from hansa.core import message
from hansa.deployment.audit_log import reader, witness_server
from hansa.deployment.identity.credentials import HOME_FORMAT, NODE_HOME_FORMAT
from hansa.deployment.machine import staging
from hansa.deployment.operations import backup
from hansa.deployment.store.backends.migrations import MIGRATIONS
from hansa.deployment.wire import sealing
from hansa.deployment.wire.packets import PROTOCOL

RECORDED: Final = Path(__file__).with_suffix(".json")
"""For each release, the version of each format that it had."""


class Format(NamedTuple):
    """A row of the table: the files, where their version stands, and the version that today's code writes."""

    files: str
    marker: str
    version: int | str


def _get_number(marker: str) -> str:
    return marker.rpartition("/")[2]


FORMATS: Final = {
    "sqlite": Format(
        "`hub.db`, `node.db`", "SQLite `application_id` `HNSD`; schema in `user_version`", len(MIGRATIONS)
    ),
    "postgresql": Format("PostgreSQL database", "column `hub.version`", len(MIGRATIONS)),
    "message": Format(
        "Messages in the database and in `spool/`",
        "`HNSA` and a version byte; each message class has a versioned tag",
        message._VERSION,
    ),
    "envelope": Format("Sealed messages in `spool/` and in S3", "`HNSE` and a version byte", sealing._VERSION),
    "audit log": Format(
        "`audit.log`, with `audit.head`", "`hansa.audit/N` in the first record", _get_number(reader.FORMAT)
    ),
    "home": Format(
        "`identity/hub.json`, `identity/pins.json`, `address`, `hub.heads`",
        "`hansa.home/N` in `identity/format`",
        f"{_get_number(HOME_FORMAT)}, or {_get_number(NODE_HOME_FORMAT)} for a node",
    ),
    "backup": Format("Backup", "tar owner name `hansa-backup`; `format` in `manifest.json`", backup.FORMAT),
    "witness": Format(
        "Folder of `hansa audit witness`", "`hansa.witness/N` in `format`", _get_number(witness_server.FORMAT)
    ),
    "upgrade": Format("`.upgrade/`", "`hansa.upgrade/N` in `manifest`", _get_number(staging._FORMAT)),
    "states": Format(
        "`states.bin` of a [run folder](#file-formats)", "`hansa.states/N` in the header", formats.STATES.version
    ),
    "manifest": Format(
        "`manifest.json` of a run folder", "`hansa.run-manifest/N` in `format`", formats.MANIFEST.version
    ),
    "wire": Format("[Wire protocol](../../specs/wire-protocol.md#versions)", "the version in `hello`", PROTOCOL),
}


def list_versions() -> dict[str, dict[str, str]]:
    """Return the version of each format by release, from the first release to today's code."""
    recorded: dict[str, dict[str, str]] = json.loads(RECORDED.read_text(encoding="utf-8"))
    current = {name: str(row.version) for name, row in FORMATS.items()}
    return recorded | {hansa.__version__: current}


def record_versions() -> None:
    """Keep today's versions as those of a release."""
    RECORDED.write_text(json.dumps(list_versions(), indent=1) + "\n", encoding="utf-8")


def render_versions() -> str:
    """Return the table. A cell is empty if that release did not have the file."""
    releases = list_versions()

    lines = [f"| File | Marker | {' | '.join(releases)} |", "|---|---|" + "---|" * len(releases)]
    for name, row in FORMATS.items():
        cells = [row.files, row.marker, *(versions.get(name, "") for versions in releases.values())]
        lines.append("|" + "".join(f" {cell} |" if cell else " |" for cell in cells))

    return "\n".join(lines)
