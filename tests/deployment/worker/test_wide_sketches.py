"""A matrix is sketched in blocks of columns, with the same result as one column at a time."""

import numpy as np
import pytest
from msgspec import to_builtins

import hansa as hs
from hansa.core.study import Study, select_cohort
from hansa.core.table import Table
from hansa.data.raw import SourceArrays, _ArrayPart
from hansa.deployment.wire.row_sketches import SketchRequest
from hansa.deployment.worker.data.binding import COMPARISON, PARTY, PLAN, Binding
from hansa.deployment.worker.review.sketching import SiteRows
from hansa.deployment.worker.setup import measure_binding

ROWS = 30
NAMES = tuple(f"Gene {index}" for index in range(7))
MIN_ROWS = 5


def make_matrix(dtype, seed=0):
    """Return values that include the extremes of their type, and those that have several patterns of bits."""
    matrix = np.random.default_rng(seed).integers(0, 100, (ROWS, len(NAMES))).astype(dtype)
    if matrix.dtype.kind == "f":
        matrix[:, :3] /= 7
        matrix[0, :6] = [-0.0, np.nan, -np.nan, -0.0, np.inf, -np.nan]
    elif matrix.dtype.kind in "iu":
        matrix[0, :2] = [np.iinfo(dtype).min, np.iinfo(dtype).max]
    return matrix


def make_table(dtype, scale=1.0):
    """Return the table of a matrix with weights and a predefined test set."""
    parts = [_ArrayPart(make_matrix(dtype, seed), np.arange(ROWS) % 2, np.arange(ROWS) / 3) for seed in (0, 1)]
    return SourceArrays(parts, NAMES, scale=scale).table


def sketch(table):
    site = SiteRows(table, MIN_ROWS)
    return site.digest, site.sketch_content(Study(), table, NAMES[1:6])


def copy_by_column(table):
    return Table({name: table[name] for name in table.names}, len(table))


@pytest.mark.parametrize("scale", [1.0, 255.0])
@pytest.mark.parametrize("dtype", ["float16", "float32", "float64", "uint8", "int64", "uint64", "bool"])
def test_matrix_has_the_sketches_of_its_columns(dtype, scale, monkeypatch):
    monkeypatch.setattr("hansa.core.table.table._BLOCK_CELLS", 3 * 2 * ROWS)
    table = make_table(dtype, scale)
    assert [len(block) for block, _ in table.read_source_matrix(table.names)] == [3, 3, 1]

    for selection in (table, table.take_all(), table.take(np.array([9, 0, 4])), table.take(np.arange(0))):
        assert sketch(selection) == sketch(copy_by_column(selection))


def test_variable_is_sketched_in_place_of_the_column_that_it_replaces():
    table = make_table("float32")
    cohort = select_cohort(Study.from_dict({"variables": {"Gene 4": '"Gene 0" + 1'}}), table)

    assert sketch(cohort) == sketch(copy_by_column(cohort))
    assert sketch(cohort) != sketch(table)
    assert sketch(cohort.without_variables()) == sketch(table)


def test_review_converts_no_more_columns_of_a_wider_matrix(tmp_path, monkeypatch):
    converted = []
    read_feature = SourceArrays._read_feature

    def record(self, index):
        converted.append(index)
        return read_feature(self, index)

    monkeypatch.setattr(SourceArrays, "_read_feature", record)
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=1), hs.learners.Softmax())
    request = to_builtins(SketchRequest(MIN_ROWS, has_exact_model=True))
    entries = {PLAN: [plan.to_toml(), []], PARTY: ["client", "client"], COMPARISON: request}

    counts = []
    for width in (200, 2000):
        path = tmp_path / f"{width}.npz"
        np.savez(path, x=np.random.default_rng(0).normal(size=(ROWS, width)), y=np.arange(ROWS) % 2)
        converted.clear()

        measured = measure_binding({**Binding(f"npz:{path}").plain(), **entries})

        assert len(measured.sketches[0].sketches[0].columns) == width + 1
        counts.append(len(converted))

    assert counts[0] == counts[1]
