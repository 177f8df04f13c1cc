"""Every place that expands a pattern finds the files that ``pathlib`` finds."""

import os
from pathlib import Path

import pytest

import hansa as hs
from hansa.config.file_patterns import match_tables
from hansa.config.plan_files import resolve_source_paths
from hansa.data.lazy.text_source import open_records
from hansa.data.readers.csv import CsvDialect
from hansa.deployment.worker.data import binding
from hansa.errors import DataError


@pytest.fixture(autouse=True)
def in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(*names):
    for name in names:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text("age,ill\n40,0\n50,1\n")


@pytest.mark.parametrize("pattern", ["exports/**/*.csv", "exports/**.csv", "exports/**", "**/**/*.csv"])
@pytest.mark.parametrize("names", [["a.csv", "2023/b.csv", "2024/q1/c.csv"], ["2024/q1/week1/c.csv"]])
def test_two_stars_match_at_any_depth(pattern, names, tmp_path):
    folder = tmp_path / "plan [1]"
    write(*(folder / "exports" / name for name in names))
    expected = sorted(map(str, folder.rglob("*.csv")))

    source = resolve_source_paths(f"csv:{pattern}", folder)
    assert len(hs.data.load(source, target="ill")) == 2 * len(expected)
    assert len(open_records(source.removeprefix("csv:"), "csv", CsvDialect())) == 2 * len(expected)

    bound = binding.resolve_paths(binding.Binding(f"csv:{pattern}"), folder)
    assert [path for path, _, _ in binding.stat_files(bound)] == expected


@pytest.mark.skipif(os.name == "nt", reason="creating a link needs a privilege")
def test_link_does_not_repeat_a_file():
    write("exports/2024/a.csv", "elsewhere/b.csv")
    Path("exports/0-latest").symlink_to("2024")
    Path("exports/other").symlink_to("../elsewhere")
    assert match_tables("exports/**/*.csv") == [Path("exports/2024/a.csv"), Path("exports/other/b.csv")]


@pytest.mark.parametrize(
    ("names", "parties"),
    [
        (["north/a.csv", "south/b.csv"], ["a", "b"]),
        (["north/visits.csv", "south/visits.csv"], ["north", "south"]),
        (["north/2023/v.csv", "north/2024/v.csv", "v.csv"], ["north-2023", "north-2024", "v"]),
        (["north/a.csv", "north/b.csv", "south/a.csv"], ["north-a", "north-b", "south-a"]),
    ],
)
def test_equal_file_names_get_distinct_party_names(names, parties):
    write(*(f"sites/{name}" for name in names))
    assert hs.data.load("sites/**/*.csv", target="ill").columns["file"].tolist()[::2] == parties


def test_errors_tell_files_of_one_name_apart():
    write("north/visits.csv", "south/visits.csv")
    Path("south/visits.csv").write_text("age,ill\n40,0\n,1\n")
    with pytest.raises(DataError, match=r"south/visits\.csv, line 3"):
        hs.data.load("*/visits.csv", target="ill")

    write("north/visits.tsv")
    with pytest.raises(DataError, match="have the same name"):
        hs.data.load("csv:north/*", target="ill")
