"""A node parses a file again exactly when its bytes or the options change, and its cache reveals no row."""

import datetime as dt
import errno
import os
import sqlite3
import stat
import time
import warnings
from dataclasses import replace

import numpy as np
import pytest

from hansa.data.forms import convert_form
from hansa.data.read_context import WITHOUT_DP
from hansa.data.readers.formats import files
from hansa.data.readers.table_options import TableOptions
from hansa.data.readers.tokenizing import rows as csv_rows
from hansa.data.site.request import DataRequest
from hansa.deployment.wire.data_version import VersionCheck
from hansa.deployment.worker.data import cache_folder
from hansa.deployment.worker.data.binding import REQUEST, SCHEMA, Binding
from hansa.deployment.worker.data.bound_data import read_bound_data
from hansa.deployment.worker.data.cache_folder import CacheFolder
from hansa.deployment.worker.data.fingerprints import DataChangedError
from hansa.deployment.worker.data.loading import load_serialized
from hansa.deployment.worker.data.table_cache import open_table_cache
from hansa.deployment.worker.setup import measure_binding

ROWS = "age,ward,ill\n40,oncology,0\n50,surgery,1\n60,oncology,1\n"
CHECK = VersionCheck(key="00" * 32, settings="")


class Node:
    """Reads sources as a node's workers do, and counts the calls of the files' readers."""

    def __init__(self, home, monkeypatch):
        self.home = home
        self.cache = CacheFolder(home, 10**6)
        self.parses = 0
        self.after_parse = lambda: None
        find_reader = files._find_reader
        monkeypatch.setattr(files, "_find_reader", lambda scheme: self._count(find_reader(scheme)))

    def _count(self, reader):
        def read(*arguments, **options):
            self.parses += 1
            table = reader(*arguments, **options)
            self.after_parse()
            return table

        return read

    def open_cache(self, source):
        return open_table_cache(self.cache.grant_access({"source": source}))

    def read_file(self, path, scheme="csv", **fields):
        context = replace(WITHOUT_DP, **{"cache": self.open_cache("any"), **fields})
        (table,) = files.read_files([path], TableOptions(""), scheme, {}, context)
        return table

    def read(self, source, check=CHECK, **settings):
        binding = Binding(source, test=0.0, **settings)
        return read_bound_data(binding, check, DataRequest(form="table"), cache=self.open_cache(source))

    def read_ages(self, source, **settings):
        tables = convert_form(self.read(source, **settings).site.divided, "table")
        return sorted(tables.shard(0).table["age"].values.tolist())

    def list_entries(self):
        return sorted((self.home / cache_folder.FOLDER).glob("*"))


@pytest.fixture
def node(tmp_path, monkeypatch):
    (tmp_path / "home").mkdir()
    return Node(tmp_path / "home", monkeypatch)


@pytest.fixture
def path(tmp_path):
    (tmp_path / "a.csv").write_text(ROWS)
    return tmp_path / "a.csv"


def overwrite_unnoticeably(path, content):
    """Change a file's bytes, but not its inode, size or modification time."""
    before = path.stat()
    assert len(content) == before.st_size
    path.write_bytes(content)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def test_unchanged_file_is_parsed_once_and_has_the_same_version(node, path):
    uncached = read_bound_data(Binding(f"csv:{path}", test=0.0), CHECK, DataRequest(form="table")).version
    node.parses = 0

    assert node.read(f"csv:{path}").version == uncached
    path.write_text(ROWS)  # exported again
    assert node.read(f"csv:{path}").version == uncached
    assert node.parses == 1


def test_change_with_the_same_size_and_time_voids_the_approval(node, path):
    approved = node.read(f"csv:{path}").version
    (earlier_entry,) = node.list_entries()
    overwrite_unnoticeably(path, ROWS.replace("40", "41").encode())

    with pytest.raises(DataChangedError):
        node.read(f"csv:{path}", VersionCheck(CHECK.key, CHECK.settings, approved=approved))
    assert node.read_ages(f"csv:{path}") == [41, 50, 60]
    assert len(node.list_entries()) == 1 and not earlier_entry.exists()


def test_file_that_changes_while_it_is_parsed_is_not_stored(node, path):
    node.after_parse = lambda: path.write_text(ROWS.replace("40", "41"))
    node.read(f"csv:{path}")
    assert node.list_entries() == []


def test_only_the_new_file_of_a_pattern_is_parsed(node, path):
    source = f"csv:{path.parent}/*.csv"
    node.read(source)
    path.with_name("b.csv").write_text(ROWS.replace("40", "41"))

    assert node.read_ages(source) == [40, 41, 50, 50, 60, 60]
    assert node.parses == 2


@pytest.mark.parametrize(
    "settings",
    [
        {"options": {"encoding": "cp1252"}},
        {"options": {"drop": "ward"}},
        {"options": {"codebook": {"ward": {"categories": ["surgery", "oncology"]}}}},
        {"columns": {"age": "age + 1"}},
    ],
)
def test_other_options_do_not_get_the_cached_table(node, path, settings):
    node.read(f"csv:{path}")
    version = node.read(f"csv:{path}", **settings).version
    assert node.read(f"csv:{path}", **settings).version == version
    assert node.parses == 2
    assert (
        version
        == read_bound_data(Binding(f"csv:{path}", test=0.0, **settings), CHECK, DataRequest(form="table")).version
    )


@pytest.mark.parametrize("fields", [{"is_private": True}, {"linked_columns": ()}, {"linked_columns": ("age",)}])
def test_other_parser_context_does_not_get_the_cached_table(node, path, fields):
    node.read_file(path)
    node.read_file(path, **fields)
    assert node.parses == 2


def test_review_query_and_training_share_one_parsed_table(node, path):
    table = node.cache.grant_access({"source": f"csv:{path}?target=ill"})
    trees = DataRequest(is_horizontal=True, handles_gaps=True)

    measure_binding({**table, SCHEMA: {}})
    measure_binding({**table, REQUEST: DataRequest(form="table")})
    load_serialized({**table, REQUEST: trees}, many=True)
    node.read(table["source"], VersionCheck(CHECK.key, "", columns=("ill", "ward", "age")))
    assert node.parses == 1


def test_database_is_queried_for_every_run(node, tmp_path):
    database = sqlite3.connect(tmp_path / "clinic.db")
    database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE visits (age); INSERT INTO visits VALUES (40);")
    source = f"sql:{tmp_path / 'clinic.db'}?table=visits"
    assert node.read_ages(source) == [40]

    database.executescript("INSERT INTO visits VALUES (50);")  # this changes only the write-ahead log
    assert node.read_ages(source) == [40, 50]
    database.close()


def describe_table(table):
    """Return everything that later steps can observe of a raw table."""
    columns = {}
    for name, cells in table.columns.items():
        attributes = ("values", "absent", "is_text", "codes", "distinct", "first_rows", "order", "is_typed")
        facts = {key: repr(getattr(cells, key)) for key in attributes if hasattr(cells, key)}
        columns[name] = (type(cells), list(cells), facts)

    origins = [table.origins[row] for row in range(len(table.origins))]
    return list(columns.items()), origins, list(table.files), list(table.layouts)


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["csv", "parquet", "feather", "jsonl", "stata"])
def test_cached_table_equals_the_parsed_one(node, tmp_path, scheme):
    pandas = pytest.importorskip("pandas")
    pytest.importorskip("pyreadstat" if scheme == "stata" else "pyarrow")
    frame = pandas.DataFrame(
        {
            "real": [0.5, np.nan, 2.0],
            "count": pandas.array([1, None, 3], "Int32"),
            "ward": pandas.Categorical(["b", "a", "b"], ["b", "a"], ordered=True),
            "name": ["Eve", "", "Ada"],
            "day": pandas.to_datetime(["2020-01-01", None, "2021-06-30"]),
        }
    )
    if scheme in ("parquet", "feather"):
        frame["zoned"] = frame["day"].dt.tz_localize(dt.timezone(dt.timedelta(hours=2)))
        frame["stay"] = pandas.to_timedelta([1, None, 30], unit="h")

    path = tmp_path / f"table.{scheme}"
    if scheme == "jsonl":
        frame.to_json(path, orient="records", lines=True, date_format="iso")
    else:
        getattr(frame, f"to_{scheme}")(path)

    expected = describe_table(node.read_file(path, scheme, cache=None))
    assert describe_table(node.read_file(path, scheme)) == expected
    assert describe_table(node.read_file(path, scheme)) == expected
    assert node.parses == 2


@pytest.mark.slow
def test_changed_part_of_a_parquet_folder_is_noticed(node, tmp_path):
    pandas = pytest.importorskip("pandas")
    (tmp_path / "visits" / "ward=east").mkdir(parents=True)
    part = tmp_path / "visits" / "ward=east" / "0.parquet"
    pandas.DataFrame({"age": [40, 50]}).to_parquet(part)
    source = f"parquet:{tmp_path / 'visits'}"
    assert node.read_ages(source) == node.read_ages(source) == [40, 50]
    assert node.parses == 1

    overwrite_unnoticeably(part, pandas.DataFrame({"age": [41, 50]}).to_parquet())
    assert node.read_ages(source) == [41, 50]


@pytest.mark.slow
def test_spelling_of_numbers_is_parsed_once_when_a_run_needs_it(node, tmp_path, monkeypatch):
    monkeypatch.setattr(csv_rows, "_MIN_LARGE_CHARS", 0)
    codes = [f"{number}.50" for number in range(3000)]
    path = tmp_path / "codes.csv"
    path.write_text("code,age\n" + "".join(f"{code},40\n" for code in codes))

    def read_codes():
        table = node.read_file(path)
        return table.columns["code"]

    assert read_codes().values[1] == 1.5
    assert list(read_codes()) == codes
    assert list(read_codes()) == codes
    assert node.parses == 2


def test_ids_of_a_large_file_are_reused(node, tmp_path, monkeypatch):
    monkeypatch.setattr(csv_rows, "_MIN_LARGE_CHARS", 0)
    ids = [f"Zoë-{number}" for number in range(2000)]
    path = tmp_path / "ids.csv"
    path.write_text("id,age\n" + "".join(f"{text},40\n" for text in ids), encoding="utf-8")

    for _ in range(2):
        table = node.read_file(path)
        assert list(table.columns["id"]) == ids
    assert node.parses == 1


def test_warnings_of_the_reader_are_repeated(node, path):
    node.after_parse = lambda: warnings.warn("a doubtful file", stacklevel=1)
    for _ in range(2):
        with pytest.warns(UserWarning, match="a doubtful file"):
            node.read(f"csv:{path}")
    assert node.parses == 1


def test_entries_are_private_and_encrypted(node, path):
    node.read(f"csv:{path}")
    (entry,) = node.list_entries()
    assert b"oncology" not in entry.read_bytes() and b"ward" not in entry.read_bytes()
    assert stat.S_IMODE(entry.stat().st_mode) == 0o600
    assert stat.S_IMODE(entry.parent.stat().st_mode) == 0o700

    # Neither another data set nor the next process of the node can use the entry.
    node.read(f"csv:{path}?missing=error")
    node.cache = CacheFolder(node.home, 10**6)
    node.read(f"csv:{path}")
    assert node.parses == 3


@pytest.mark.parametrize("damage", ["empty", "truncated", "last part missing", "flipped"])
def test_damaged_entry_is_replaced(node, path, damage):
    node.read(f"csv:{path}")
    (entry,) = node.list_entries()
    content = entry.read_bytes()
    last_part = 20 + 3 * 4 + 16  # its header, three line numbers, and its tag
    damaged = {
        "empty": b"",
        "truncated": content[:-1],
        "last part missing": content[:-last_part],
        "flipped": content[:-1] + bytes([content[-1] ^ 1]),
    }
    entry.write_bytes(damaged[damage])

    assert node.read_ages(f"csv:{path}") == node.read_ages(f"csv:{path}") == [40, 50, 60]
    assert node.parses == 2


def test_least_recently_used_entry_makes_room(node, path):
    sources = [f"csv:{path}?na_values={number}" for number in range(3)]
    node.read(sources[0])
    (first,) = node.list_entries()
    node.cache._capacity = int(2.7 * first.stat().st_size)
    node.read(sources[1])
    (second,) = set(node.list_entries()) - {first}
    os.utime(first, (1, 1))
    os.utime(second, (2, 2))

    node.read(sources[0])
    node.read(sources[2])
    assert first.exists() and not second.exists()


@pytest.mark.parametrize("capacity", [0, 10])
def test_table_that_does_not_fit_is_not_stored(node, path, capacity):
    node.cache = CacheFolder(node.home, capacity)
    assert node.read_ages(f"csv:{path}") == [40, 50, 60]
    assert node.list_entries() == []


def test_idle_entries_are_deleted(node, path):
    node.read(f"csv:{path}")
    node.cache.delete_idle(time.time())
    assert node.list_entries()

    node.cache.delete_idle(time.time() + 2 * cache_folder.MAX_IDLE_SECONDS)
    assert node.list_entries() == []


def test_erased_row_is_neither_read_nor_kept(node, path):
    assert node.read_ages(f"csv:{path}") == [40, 50, 60]
    (earlier,) = node.list_entries()

    path.write_text(ROWS.replace("50,surgery,1\n", ""))
    assert node.read_ages(f"csv:{path}") == [40, 60]
    assert not earlier.exists()


def test_file_is_parsed_again_after_an_upgrade(node, path, monkeypatch):
    packages = path.parent / "packages"
    packages.mkdir()
    monkeypatch.syspath_prepend(packages)
    node.read_ages(f"csv:{path}")

    (packages / "pyarrow-99.dist-info").mkdir()
    os.utime(packages, ns=(0, 0))  # the clock of a file system may not have advanced
    node.read_ages(f"csv:{path}")
    assert node.parses == 2


def test_full_disk_leaves_no_entry_and_fails_no_run(node, path, monkeypatch):
    def open_on_full_disk(draft, mode):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(cache_folder, "open", open_on_full_disk, raising=False)
    assert node.read_ages(f"csv:{path}") == [40, 50, 60]
    assert not node.list_entries()
