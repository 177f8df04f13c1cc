"""A site's file is parsed once, and is screened under DP however a source reaches it."""

from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa.data.readers.formats import files
from hansa.data.site.binding import Binding
from hansa.data.site.preparation import prepare_site
from hansa.data.site.request import DataRequest
from hansa.deployment.wire.data_version import VersionCheck
from hansa.deployment.worker.data.bound_data import read_bound_data
from hansa.errors import DataError

ROWS = 20
UNDER_DP = DataRequest(dp_unit="example")


def write_table(path, gaps):
    """Write a table whose first ``gaps`` rows lack a dose."""
    lines = [f"{row},{'' if row < gaps else row / 2},{row % 2}\n" for row in range(ROWS)]
    path.write_text("number,dose,ill\n" + "".join(lines))
    return path


@pytest.fixture
def parsed_files(monkeypatch):
    paths = []
    read_csv = files.read_csv

    def record(path, *arguments, **options):
        paths.append(path)
        return read_csv(path, *arguments, **options)

    monkeypatch.setattr(files, "read_csv", record)
    return paths


@pytest.mark.parametrize("options", [{}, {"ids": "number"}])
@pytest.mark.parametrize("dp_unit", ["", "example"])
def test_table_whose_gaps_are_kept_is_parsed_once(tmp_path, parsed_files, options, dp_unit):
    path = write_table(tmp_path / "a.csv", gaps=12)
    plan = hs.Plan(hs.FederatedGBDT(), hs.learners.BoostedTrees(), hs.secure_sum())
    request = replace(DataRequest.of(plan), dp_unit=dp_unit)

    site = prepare_site(Binding(f"csv:{path}?target=ill", options=options), request)

    assert np.isnan(site.divided.x).sum() == 12
    assert parsed_files == [path]


def test_partitioned_table_without_features_is_parsed_once_for_a_query(tmp_path, parsed_files):
    path = write_table(tmp_path / "a.csv", gaps=1)
    binding = Binding(f"csv:{path}?target=ill", partition=hs.data.ByColumn("ill"), party=0)

    site = prepare_site(binding, DataRequest(form="table"))

    assert len(site.get_query_shard().table) == ROWS // 2
    assert parsed_files == [path]


def test_rows_with_gaps_count_once_in_the_public_size(tmp_path):
    write_table(tmp_path / "a.csv", gaps=3)
    write_table(tmp_path / "b.csv", gaps=12)
    plan = hs.Plan(hs.FederatedGBDT(), hs.learners.BoostedTrees(), hs.secure_sum())
    request = replace(DataRequest.of(plan), dp_unit="example")

    assert read_bound_data(Binding(f"csv:{tmp_path}/*.csv?target=ill"), request=request).source_rows == 2 * ROWS


def call_back(path, through):
    """Act as a user's source, which returns only arrays."""
    options = {"target": "ill"} if path.endswith(".csv") else {}
    read = hs.data.load if through == "load" else hs.data.SOURCES[through]
    dataset = read(path, **options)
    return dataset.x, dataset.y


@pytest.mark.parametrize(
    ("file", "through"), [("a.csv", "load"), ("a.csv", "csv"), ("a.npz", "load"), ("a.npz", "npz")]
)
def test_file_that_a_python_source_loads_is_screened_and_counted(tmp_path, file, through):
    write_table(tmp_path / "a.csv", gaps=1)
    np.savez(tmp_path / "a.npz", x=[[np.nan]] + [[1.0]] * (ROWS - 1), y=np.arange(ROWS) % 2)
    options = {"path": str(tmp_path / file), "through": through}

    bound = read_bound_data(Binding(f"python:{__name__}:call_back", options=options), request=UNDER_DP)

    assert (len(bound.site.divided.x), bound.source_rows) == (ROWS - 1, ROWS)
    with pytest.raises(DataError):  # the screening has ended with the source's call
        call_back(**options)


def test_table_that_a_python_source_loads_counts_towards_its_version(tmp_path):
    path = write_table(tmp_path / "a.csv", gaps=1)
    binding = Binding(f"python:{__name__}:call_back", options={"path": str(path), "through": "load"})
    before = read_bound_data(binding, VersionCheck("00", ""), UNDER_DP)

    # The arrays do not show a column's name, so only the table's digest can change the fingerprint.
    path.write_text(path.read_text().replace("dose", "weight"))
    after = read_bound_data(binding, VersionCheck("00", ""), UNDER_DP)

    np.testing.assert_array_equal(after.site.divided.x, before.site.divided.x)
    assert after.version.fingerprint != before.version.fingerprint
