"""What the version of an SQL or a lazy source covers."""

import sqlite3
from contextlib import closing
from dataclasses import replace

import pytest

from hansa.data.site.request import DataRequest
from hansa.deployment.wire.data_version import VersionCheck
from hansa.deployment.worker.data.binding import Binding
from hansa.deployment.worker.data.bound_data import read_bound_data
from hansa.deployment.worker.data.fingerprints import DataChangedError

KEY = "ab" * 32
PATIENTS = [(40 + row % 9, row / 4, "yes" if row % 3 else "no") for row in range(30)]


def read_version(binding, approved=None):
    return read_bound_data(binding, VersionCheck(KEY, "settings", approved=approved), DataRequest(lazy="all")).version


def write_patients(path, rows):
    with closing(sqlite3.connect(path)) as database, database:
        database.execute("DROP TABLE IF EXISTS patients")
        database.execute("CREATE TABLE patients (age, chol, sick)")
        database.executemany("INSERT INTO patients VALUES (?, ?, ?)", rows)


@pytest.mark.parametrize("query", ["select * from patients", "select * from patients order by age, chol"])
def test_sql_version_covers_the_values_and_not_the_order_of_storage(tmp_path, query):
    path = tmp_path / "clinic.db"
    binding = Binding(f"sql:{path}", options={"query": query, "target": "sick"})
    write_patients(path, PATIENTS)
    approved = read_version(binding)

    write_patients(path, PATIENTS[::-1])
    assert read_version(binding, approved) == approved

    write_patients(path, [(41, 0.0, "no"), *PATIENTS[1:]])
    with pytest.raises(DataChangedError, match=approved.fingerprint):
        read_version(binding, approved)
    assert read_version(replace(binding, on_change="continue"), approved) != approved


def test_lazy_file_is_verified_by_its_bytes(tmp_path):
    path = tmp_path / "scans.bin"
    path.write_bytes(b"march")
    binding = Binding(f"site:{path}")
    approved = read_version(binding)
    assert approved.scope == "file"

    path.write_bytes(b"april")
    with pytest.raises(DataChangedError):
        read_version(binding, approved)


def test_lazy_folder_is_verified_by_its_listing(tmp_path):
    image = pytest.importorskip("PIL.Image").new("L", (4, 4))
    for label in ("ill", "well"):
        (tmp_path / label).mkdir()
        for number in range(5):
            image.save(tmp_path / label / f"{number}.png")
    binding = Binding(f"folder:{tmp_path}")
    approved = read_version(binding)
    assert approved.scope == "listing"

    (tmp_path / ".DS_Store").write_text("no data")
    assert read_version(binding, approved) == approved

    (tmp_path / "ill" / "0.png").rename(tmp_path / "well" / "5.png")
    with pytest.raises(DataChangedError):
        read_version(binding, approved)


def test_folder_of_a_program_takes_its_version_from_the_owner(tmp_path):
    binding = Binding(f"site:{tmp_path}", version="March")
    approved = read_version(binding)
    assert (approved.scope, approved.label) == ("settings", "March")

    (tmp_path / "cache").write_text("written by the site's program")
    assert read_version(binding, approved) == approved
    with pytest.raises(DataChangedError):
        read_version(replace(binding, version="April"), approved)
