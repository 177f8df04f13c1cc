"""Stored code bundles, in SQLite and PostgreSQL."""

import contextlib

from hansa.deployment.store import BundleTable
from tests.deployment.store.databases import crash, open_database


def test_bundle_outlives_its_hub_and_goes_with_its_last_run(engine, tmp_path):
    large, database = bytes(range(256)) * 7800, open_database(tmp_path)
    with database.transaction():
        for run, content in (("a", large), ("b", large), ("c", b"other")):
            BundleTable(database).add(run, content)
    crash(database)
    with contextlib.closing(open_database(tmp_path)) as successor, successor.transaction():
        table = BundleTable(successor)
        table.forget("a")
        assert [table.read(run) for run in "abc"] == [b"", large, b"other"]
        table.forget("b")
        assert successor.read("SELECT count(*) FROM bundles") == [(1,)]


def test_baseline_is_the_closest_accepted_bundle(engine, tmp_path):
    with contextlib.closing(open_database(tmp_path)) as database, database.transaction():
        table = BundleTable(database)
        assert table.find_baseline("ada", "hearts")[0] == b""
        # Each is closer than the one before, although it is older.
        for age, (submitter, data) in enumerate(
            [("bob", "scans"), ("bob", "hearts"), ("ada", "scans"), ("ada", "hearts")]
        ):
            table.keep_baseline(submitter, data, b"%d" % age, 10.0 - age)
            assert table.find_baseline("ada", "hearts") == (b"%d" % age, submitter, data, 10.0 - age)
        table.keep_baseline("ada", "hearts", b"new", 11.0)
        assert database.read("SELECT count(*) FROM bundles") == [(4,)]
