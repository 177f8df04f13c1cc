"""Benchmarks and tests take public data from the folder that one variable names, or else from the downloader."""

import gzip
import os

import pytest

from bench.figure import Unavailable
from bench.public_data import DATA_VARIABLE, find_data

PLAYS = "tiny-shakespeare-roles"


@pytest.fixture
def downloads(tmp_path, monkeypatch):
    """Replace the downloader's transfer, and return the list of the files that it was asked for."""
    names = []

    def fetch(download, folder):
        names.append(download.name)
        (folder / download.name).write_text("downloaded")
        return folder / download.name

    monkeypatch.setattr("hansa.data.public.cache.fetch", fetch)
    monkeypatch.setenv("HANSA_CACHE", str(tmp_path / "cache"))
    monkeypatch.setenv(DATA_VARIABLE, str(tmp_path))
    return names


def test_variable_is_always_set_in_tests_so_that_none_downloads():
    assert os.environ[DATA_VARIABLE]


def test_packed_copy_is_unpacked(tmp_path, downloads):
    (tmp_path / PLAYS).mkdir()
    (tmp_path / PLAYS / "input.txt.gz").write_bytes(gzip.compress(b"copied"))

    assert find_data(PLAYS, "input.txt").read_text() == "copied"
    assert not downloads


@pytest.mark.parametrize(("name", "file"), [(PLAYS, ""), ("stroke", ""), ("mnist", "mnist.npz")])
def test_missing_data_names_the_variable(tmp_path, downloads, name, file):
    (tmp_path / "mnist").mkdir()

    with pytest.raises(Unavailable, match=DATA_VARIABLE):
        find_data(name, file)
    assert not downloads


def test_cache_of_a_download_serves_as_the_folder(tmp_path, downloads, monkeypatch):
    monkeypatch.delenv(DATA_VARIABLE)
    downloaded = find_data(PLAYS)

    monkeypatch.setenv(DATA_VARIABLE, str(tmp_path / "cache"))
    assert find_data(PLAYS) == downloaded
    assert downloads == ["input.txt"]
