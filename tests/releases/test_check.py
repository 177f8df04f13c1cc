"""The check of stored data finds planted breaks."""

import json
import tarfile

import pytest

from tests.releases import stored
from tests.releases.check import find_breaks
from tests.releases.harness import HERE, read_json, write_text


@pytest.mark.slow
def test_planted_stored_breaks_are_found(tmp_path, monkeypatch):
    sample = tmp_path / "sample"
    with tarfile.open(HERE / "386ca667" / "stored.tar.xz") as archive:
        archive.extractall(sample, filter="tar")

    expected = read_json(sample / "expected.json")
    run = expected["runs"]["fedavg"]
    run["model"][0] += 1
    write_text(sample / "expected.json", json.dumps({**expected, "runs": {"fedavg": run}, "commands": []}))
    for file in (sample / "runs" / "fedavg-interrupted").glob("checkpoint*"):
        file.write_bytes(b"corrupt")
    with tarfile.open(tmp_path / "stored.tar.xz", "w:xz", preset=0) as archive:
        archive.add(sample, ".")

    monkeypatch.setattr(stored, "check_homes", lambda *_: None)  # starting hubs and nodes takes most of a minute
    found = [line.split(": ")[1] for line in find_breaks(tmp_path)]
    assert found == ["its model", "resume"]
