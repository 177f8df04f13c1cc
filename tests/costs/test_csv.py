"""The work of loading a large CSV file, which must not include Python calls or objects for each cell."""

import numpy as np
import pytest

import hansa as hs
from hansa.data.readers.tokenizing import rows as csv_rows
from tests.costs.meter import check_budget, measure_per_unit

pytestmark = pytest.mark.slow

COLUMNS = {
    "numbers": lambda row: str(row * 37 - 9000) if row % 5 else "NA",
    "categories": lambda row: ["north", '"Doe; J"', '"a ""b"""'][row % 3],
    "ids": lambda row: f"P-{row:07}",
    "timestamps": lambda row: f"{np.datetime64('2015-01-01T00:00:00') + np.timedelta64(997 * row, 's')}Z",
    "local dates": lambda row: f"{1 + row % 28}.{1 + row % 11}.{1900 + row % 127} 8:{row % 60:02}",
    "decimal commas": lambda row: f"{row / 7:.2f}".replace(".", ","),
    "ambiguous decimal commas": lambda row: f"{1 + row / 777:.3f}".replace(".", ","),
    "placeholders": lambda row: str(row) if row % 9 else ".",
    "exponents": lambda row: f"{(row - 9000) / 7:.18e}".replace(".", ","),
    "counts": lambda row: str(row % 900),
    "label": lambda row: str(row % 2),
}


@pytest.fixture
def write_file(tmp_path, monkeypatch):
    """Return a function that writes a file with every kind of column, which is streamed however small it is."""
    monkeypatch.setattr(csv_rows, "_MIN_LARGE_CHARS", 0)

    def write(rows):
        path = tmp_path / f"{rows}.csv"
        lines = [";".join(write_cell(row) for write_cell in COLUMNS.values()) for row in range(rows)]
        path.write_text("\r\n".join([";".join(COLUMNS), *lines]), newline="")
        return f"csv:{path}"

    return write


def load(source):
    hs.data.load(source, target="label", drop="ids", missing="mean")


def test_row_needs_no_python_call_or_object(write_file):
    sources = {rows: write_file(rows) for rows in (4000, 14_000)}
    cost = measure_per_unit(lambda rows: load(sources[rows]), *sources)

    # What remains is the work for each block, divided by its rows. One object for each cell of one column would add 1.
    check_budget(cost.calls, 0.05)
    check_budget(cost.allocations + cost.other_allocations, 0.3)


def test_file_is_read_once_although_a_column_needs_the_evidence_of_the_others(write_file, monkeypatch):
    passes = []
    iter_blocks = csv_rows._iter_blocks

    def count_pass(body):
        passes.append(body)
        return iter_blocks(body)

    monkeypatch.setattr(csv_rows, "_iter_blocks", count_pass)
    load(write_file(3000))
    assert len(passes) == 1
