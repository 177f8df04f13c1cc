"""Schema migrations.

Never edit a released migration; append a new one. ``tests/releases/test_migrations.py`` pins each by its SHA-256.
They are written in SQLite's dialect, and :mod:`hansa.deployment.store.backends.postgresql` translates them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from hansa.errors import StoreError

MIGRATIONS: Final[Sequence[str]] = (
    """
    CREATE TABLE boots (boot TEXT NOT NULL);
    CREATE TABLE epochs (peer TEXT NOT NULL, epoch TEXT NOT NULL, number INTEGER NOT NULL, PRIMARY KEY (peer, epoch));
    INSERT INTO epochs VALUES ('', lower(hex(randomblob(16))), 1);
    CREATE TABLE restorations (taken REAL NOT NULL, restored REAL NOT NULL);
    CREATE TABLE blobs (name TEXT PRIMARY KEY, refs INTEGER NOT NULL, size INTEGER NOT NULL);
    CREATE TABLE blob_sources (name TEXT PRIMARY KEY, peer TEXT NOT NULL);
    CREATE TABLE lanes (
        peer TEXT NOT NULL, run TEXT NOT NULL, sent INTEGER NOT NULL DEFAULT 0, received INTEGER NOT NULL DEFAULT 0,
        PRIMARY KEY (peer, run));
    CREATE TABLE lane_floors (peer TEXT PRIMARY KEY, sent INTEGER NOT NULL);
    CREATE TABLE outbox (
        peer TEXT NOT NULL, run TEXT NOT NULL, seq INTEGER NOT NULL, sender TEXT NOT NULL, receiver TEXT NOT NULL,
        sealed INTEGER NOT NULL, tag TEXT NOT NULL, size INTEGER NOT NULL, inline BLOB, blob TEXT NOT NULL,
        PRIMARY KEY (peer, run, seq));
    CREATE TABLE sequences (
        run TEXT NOT NULL, sender TEXT NOT NULL, receiver TEXT NOT NULL, last INTEGER NOT NULL,
        PRIMARY KEY (run, sender, receiver));
    CREATE TABLE programs (
        run TEXT NOT NULL, party TEXT NOT NULL, role TEXT NOT NULL, live INTEGER NOT NULL DEFAULT 0,
        ended INTEGER NOT NULL DEFAULT 0, sent INTEGER NOT NULL DEFAULT 0, since REAL NOT NULL DEFAULT 0,
        time REAL NOT NULL DEFAULT 0, secret BLOB NOT NULL DEFAULT x'', trail BLOB NOT NULL DEFAULT x'',
        PRIMARY KEY (run, party));
    CREATE TABLE states (
        run TEXT NOT NULL, party TEXT NOT NULL, tag TEXT NOT NULL, size INTEGER NOT NULL, inline BLOB,
        blob TEXT NOT NULL, PRIMARY KEY (run, party));
    CREATE TABLE deliveries (
        number INTEGER PRIMARY KEY AUTOINCREMENT, run TEXT NOT NULL, party TEXT NOT NULL, sender TEXT NOT NULL,
        tag TEXT NOT NULL, size INTEGER NOT NULL, inline BLOB, blob TEXT NOT NULL, taken INTEGER NOT NULL DEFAULT 0);
    CREATE INDEX deliveries_of ON deliveries (run, party);
    CREATE TABLE steps (
        number INTEGER PRIMARY KEY AUTOINCREMENT, run TEXT NOT NULL, party TEXT NOT NULL, kind TEXT NOT NULL,
        time REAL NOT NULL, delivery INTEGER NOT NULL, signature BLOB NOT NULL, tag TEXT, size INTEGER, inline BLOB,
        blob TEXT NOT NULL DEFAULT '');
    CREATE INDEX steps_of ON steps (run, party);
    CREATE TABLE runs (
        run TEXT PRIMARY KEY, name TEXT NOT NULL, owner_kind TEXT NOT NULL, owner TEXT NOT NULL, described BLOB NOT NULL, request BLOB NOT NULL,
        status TEXT NOT NULL, cause TEXT NOT NULL DEFAULT '', party TEXT NOT NULL DEFAULT '',
        remedy TEXT NOT NULL DEFAULT '', round INTEGER, created REAL NOT NULL, started REAL, ended REAL,
        attempt INTEGER NOT NULL DEFAULT 1, anew INTEGER NOT NULL DEFAULT 0, tag TEXT NOT NULL DEFAULT '', size INTEGER NOT NULL DEFAULT 0,
        inline BLOB, blob TEXT NOT NULL DEFAULT '');
    CREATE INDEX runs_ended ON runs (ended);
    CREATE TABLE removals (run TEXT PRIMARY KEY, entry BLOB NOT NULL);
    CREATE INDEX runs_listed ON runs (created, run, owner_kind, owner);
    CREATE TABLE seats (
        run TEXT NOT NULL, host TEXT NOT NULL, party TEXT NOT NULL, answer TEXT NOT NULL DEFAULT '',
        reason TEXT NOT NULL DEFAULT '', address TEXT NOT NULL DEFAULT '', shape BLOB,
        finished INTEGER NOT NULL DEFAULT 0, PRIMARY KEY (run, party));
    CREATE TABLE events (
        number INTEGER PRIMARY KEY AUTOINCREMENT, time REAL NOT NULL, run TEXT NOT NULL, kind TEXT NOT NULL,
        party TEXT NOT NULL, round INTEGER, text TEXT NOT NULL, data BLOB);
    CREATE INDEX events_of ON events (run, number);
    CREATE TABLE results (
        run TEXT NOT NULL, party TEXT NOT NULL, tag TEXT NOT NULL, size INTEGER NOT NULL, inline BLOB,
        blob TEXT NOT NULL, PRIMARY KEY (run, party));
    CREATE TABLE node_runs (
        run TEXT PRIMARY KEY, state TEXT NOT NULL, reason TEXT NOT NULL DEFAULT '', offer BLOB NOT NULL,
        described BLOB, shape BLOB, start BLOB, began REAL, ended REAL, since REAL NOT NULL);
    CREATE TABLE forgotten (run TEXT PRIMARY KEY);
    CREATE TABLE recalls (run TEXT NOT NULL, name TEXT NOT NULL, PRIMARY KEY (run, name));
    CREATE TABLE members (
        name TEXT PRIMARY KEY, kind TEXT NOT NULL, serial TEXT NOT NULL, certificate BLOB NOT NULL, since REAL NOT NULL,
        seen REAL, revoked REAL);
    CREATE TABLE invitations (
        serial TEXT PRIMARY KEY, name TEXT NOT NULL, kind TEXT NOT NULL, expires REAL NOT NULL,
        used TEXT NOT NULL DEFAULT '', certificate BLOB, revoked REAL);
    CREATE TABLE certificates (serial TEXT PRIMARY KEY, name TEXT NOT NULL, revoked REAL);
    CREATE TABLE founders (name TEXT PRIMARY KEY, sealing TEXT NOT NULL);
    """,
    """
    CREATE TABLE traffic (
        run TEXT NOT NULL, tag TEXT NOT NULL, messages INTEGER NOT NULL, bytes INTEGER NOT NULL, PRIMARY KEY (run, tag));
    """,
    """
    CREATE TABLE approvals (
        run TEXT NOT NULL, approver TEXT NOT NULL, signature TEXT NOT NULL, time REAL NOT NULL, PRIMARY KEY (run, approver));
    """,
    """
    CREATE TABLE expenses (
        run TEXT PRIMARY KEY, data TEXT NOT NULL, expense BLOB NOT NULL, most INTEGER NOT NULL,
        answers INTEGER NOT NULL DEFAULT 0, attempt INTEGER NOT NULL DEFAULT 0, round INTEGER NOT NULL DEFAULT 0);
    CREATE INDEX expenses_of ON expenses (data);
    """,
    """
    CREATE TABLE questions (run TEXT NOT NULL, data TEXT NOT NULL, answered BLOB NOT NULL, PRIMARY KEY (run, answered));
    CREATE INDEX questions_about ON questions (data);
    """,
    """
    CREATE TABLE served_rows (data TEXT NOT NULL, hour INTEGER NOT NULL, answered INTEGER NOT NULL, PRIMARY KEY (data, hour));
    """,
    """
    CREATE TABLE commitments (
        run TEXT NOT NULL, party TEXT NOT NULL, next BLOB, head TEXT NOT NULL DEFAULT '', PRIMARY KEY (run, party));
    """,
    """
    ALTER TABLE events ADD COLUMN pace BLOB;
    """,
    """
    CREATE TABLE unbudgeted_runs (run TEXT PRIMARY KEY, data TEXT NOT NULL);
    """,
    """
    CREATE TABLE catalogues (node TEXT PRIMARY KEY, frame BLOB NOT NULL, epoch TEXT NOT NULL, published REAL NOT NULL);
    """,
    """
    CREATE TABLE bundles (digest TEXT PRIMARY KEY, content BLOB NOT NULL);
    CREATE TABLE run_bundles (run TEXT PRIMARY KEY, digest TEXT NOT NULL);
    CREATE TABLE approved_bundles (
        submitter TEXT NOT NULL, data TEXT NOT NULL, digest TEXT NOT NULL, names TEXT NOT NULL,
        PRIMARY KEY (submitter, data, digest));
    CREATE TABLE bundle_baselines (
        submitter TEXT NOT NULL, data TEXT NOT NULL, digest TEXT NOT NULL, time REAL NOT NULL, PRIMARY KEY (submitter, data));
    """,
    """
    CREATE TABLE notifications (
        id TEXT PRIMARY KEY, body BLOB, created REAL NOT NULL, attempts INTEGER NOT NULL, due REAL NOT NULL);
    """,
    # The codes of hansa.core.codes.
    """
    ALTER TABLE events ADD COLUMN detail BLOB;
    ALTER TABLE seats ADD COLUMN detail BLOB;
    ALTER TABLE node_runs ADD COLUMN detail BLOB;
    CREATE TABLE hub_protocol (version INTEGER NOT NULL);
    """,
    """
    ALTER TABLE node_runs ADD COLUMN review BLOB;
    """,
    """
    CREATE TABLE attempts (
        run TEXT NOT NULL, attempt INTEGER NOT NULL, parties BLOB NOT NULL, shape BLOB, after_round INTEGER,
        PRIMARY KEY (run, attempt));
    CREATE TABLE health_reports (node TEXT PRIMARY KEY, frame BLOB NOT NULL, received REAL NOT NULL);
    """,
    """
    CREATE TABLE participations (
        number INTEGER PRIMARY KEY AUTOINCREMENT, node TEXT NOT NULL, run TEXT NOT NULL, attempt INTEGER NOT NULL,
        charge BLOB NOT NULL);
    CREATE INDEX participations_of ON participations (node, number);
    CREATE TABLE ledger_gaps (gap TEXT PRIMARY KEY, data TEXT NOT NULL, cause TEXT NOT NULL, time REAL NOT NULL);
    CREATE TABLE confirmed_gaps (gap TEXT NOT NULL, data TEXT NOT NULL, PRIMARY KEY (gap, data));
    CREATE TABLE missed_runs (
        run TEXT NOT NULL, attempt INTEGER NOT NULL, data TEXT NOT NULL, charge BLOB NOT NULL,
        PRIMARY KEY (run, charge));
    CREATE TABLE differencing_requests (run TEXT PRIMARY KEY, attempt INTEGER NOT NULL, finding BLOB NOT NULL);
    """,
    """
    CREATE TABLE data_versions (run TEXT PRIMARY KEY, bound BLOB NOT NULL);
    ALTER TABLE seats ADD COLUMN data BLOB;
    """,
    # The SHA-256 of stored frames. A row with NULL cannot be verified.
    """
    ALTER TABLE runs ADD COLUMN digest TEXT;
    ALTER TABLE states ADD COLUMN digest TEXT;
    ALTER TABLE results ADD COLUMN digest TEXT;
    CREATE TABLE in_flight (run TEXT PRIMARY KEY, digest TEXT NOT NULL);
    """,
    """
    CREATE TABLE result_holds (
        run TEXT NOT NULL, node TEXT NOT NULL, state TEXT NOT NULL, reason TEXT NOT NULL, PRIMARY KEY (run, node));
    """,
    """
    CREATE TABLE approved_definitions (
        data TEXT NOT NULL, digest TEXT NOT NULL, run TEXT NOT NULL, approval BLOB NOT NULL,
        PRIMARY KEY (data, digest, run));
    """,
    """
    CREATE TABLE run_schemas (run TEXT PRIMARY KEY, agreed BLOB NOT NULL);
    """,
    """
    CREATE TABLE reviewed_sketches (run TEXT PRIMARY KEY, sketches BLOB NOT NULL);
    CREATE TABLE released_sketches (
        digest TEXT PRIMARY KEY, people INTEGER NOT NULL, run TEXT NOT NULL, data TEXT NOT NULL, sketch BLOB NOT NULL);
    CREATE INDEX released_sketches_of ON released_sketches (people);
    CREATE TABLE settled_comparisons (name TEXT PRIMARY KEY);
    CREATE INDEX node_runs_in ON node_runs (state);
    CREATE INDEX node_runs_since ON node_runs (since);
    """,
    """
    CREATE TABLE data_keys (data TEXT NOT NULL, key TEXT NOT NULL, PRIMARY KEY (data, key));
    """,
    """
    CREATE TABLE standing_approvals (run TEXT PRIMARY KEY, approval BLOB NOT NULL);
    """,
    """
    CREATE TABLE fleet_models (
        run TEXT PRIMARY KEY, name TEXT NOT NULL, population TEXT NOT NULL, interface TEXT NOT NULL, round INTEGER NOT NULL,
        sequence INTEGER NOT NULL, model BLOB NOT NULL, blobs TEXT NOT NULL);
    CREATE TABLE fleet_blobs (sha256 TEXT NOT NULL, part INTEGER NOT NULL, content BLOB NOT NULL, PRIMARY KEY (sha256, part));
    """,
    """
    CREATE INDEX runs_in ON runs (status);
    """,
    """
    ALTER TABLE runs ADD COLUMN pause BLOB;
    """,
    """
    CREATE TABLE node_alerts (node TEXT PRIMARY KEY, alerts BLOB NOT NULL);
    """,
    """
    ALTER TABLE fleet_models RENAME TO former_fleet_models;
    CREATE TABLE fleet_models (
        run TEXT NOT NULL, round INTEGER NOT NULL, name TEXT NOT NULL, population TEXT NOT NULL, interface TEXT NOT NULL,
        sequence INTEGER NOT NULL, blobs TEXT NOT NULL, held TEXT NOT NULL, score TEXT NOT NULL, model BLOB NOT NULL,
        PRIMARY KEY (run, round));
    CREATE INDEX fleet_models_released ON fleet_models (sequence);
    INSERT INTO fleet_models (run, round, name, population, interface, sequence, blobs, held, score, model)
        SELECT run, round, name, population, interface, sequence, blobs, '', 'null', model FROM former_fleet_models;
    DROP TABLE former_fleet_models;
    """,
    """
    ALTER TABLE seats ADD COLUMN protocol INTEGER;
    CREATE TABLE person_charges (run TEXT PRIMARY KEY);
    CREATE TABLE evaluated_models (run TEXT PRIMARY KEY, digest TEXT NOT NULL);
    """,
    # A row asks the next start for a conversion that SQL cannot express; see hansa.migrations.home.rows.
    """
    CREATE TABLE pending_conversions (name TEXT PRIMARY KEY);
    INSERT INTO pending_conversions (name) SELECT 'rows'
        WHERE EXISTS (SELECT 1 FROM runs) OR EXISTS (SELECT 1 FROM node_runs) OR EXISTS (SELECT 1 FROM outbox)
        OR EXISTS (SELECT 1 FROM standing_approvals);
    """,
)
"""``MIGRATIONS[i]`` upgrades the schema from version i to version i + 1."""


def require_known(version: int) -> None:
    """Check that this release supports a schema version.

    Raises:
        StoreError: the schema was written by a newer release.
    """
    if version > len(MIGRATIONS):
        raise StoreError(
            f"it was written by a newer Hansa (schema {version}, this one knows {len(MIGRATIONS)}); upgrade Hansa"
        )
