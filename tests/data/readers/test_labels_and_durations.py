"""Typed labels keep their text and order, and durations are hours however they are written."""

from __future__ import annotations

from datetime import time, timedelta

import numpy as np
import pytest

import hansa as hs
from hansa.data.entry_points import calling_user_code
from hansa.data.read_context import WITHOUT_DP, ReadContext
from hansa.data.readers.cells.typed import DictionaryCells, DurationCells, concatenate_cells, take_cells
from hansa.data.readers.detection.durations import parse_hours
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.row_origins import RowOrigins
from hansa.data.readers.row_screening import screen_table
from hansa.data.readers.table import build
from hansa.data.readers.table_options import TableOptions
from hansa.data.readers.value_format import ValueFormat
from hansa.errors import DataError

pd = pytest.importorskip("pandas")


def make_labels(levels, codes):
    return DictionaryCells.of([*levels, ""], np.array(codes), tuple(levels), is_typed=True)


def make_table(**columns):
    size = len(next(iter(columns.values())))
    return RawTable(columns, RowOrigins.of("table, row", range(size)), ("table",))


@pytest.mark.parametrize(
    "levels",
    [
        ("None", "1", "2", "3"),
        ("0", "1", "2", "3 or more"),
        ("NA", "N/A", "-", "?"),
        ("2024-01-02", "2023-01-02", "10:30", "1.50"),
        ("aa", "Aa", "AA", "Yes"),
    ],
)
@pytest.mark.parametrize("dp_unit", ["", "example"])
def test_no_rule_for_text_touches_typed_labels(levels, dp_unit):
    codes = [3, 2, 1, 0] * 2
    options = TableOptions("y", categories="ordinal")
    table = screen_table(
        make_table(x=make_labels(levels, codes), y=make_labels(levels, codes)), options, ReadContext.for_unit(dp_unit)
    )
    data = build(table, options, "table", WITHOUT_DP)

    assert data.x[:, 0].tolist() == data.y.tolist() == codes
    assert data.classes == data.raw.table["x"].order == levels


def test_na_values_make_a_label_missing():
    cells = make_labels(("NA", "refused", "EU"), [0, 1, 2, -1])
    options = TableOptions("", spelling=ValueFormat(na_values=("refused",)))
    column = build(make_table(x=cells), options, "table", WITHOUT_DP).raw.table["x"]
    assert (column.to_list(), column.order) == (["NA", None, "EU", None], ("NA", "EU"))


def test_labels_survive_selection_and_concatenation():
    parts = [make_labels(("low", "high"), [1, 0]), make_labels(("low", "medium", "high"), [1]), ["low", ""]]
    cells = take_cells(concatenate_cells(parts), np.array([0, 2, 4]))
    assert (list(cells), cells.order, cells.is_typed) == (["high", "medium", ""], ("low", "medium", "high"), True)

    with pytest.raises(DataError, match="is a number"):
        build(
            make_table(x=concatenate_cells([parts[0], ["1"]]), y=["0", "1", "0"]),
            TableOptions("y"),
            "table",
            WITHOUT_DP,
        )


def test_features_and_classes_follow_the_declared_order():
    grade = pd.Categorical(["high", "low"], ["low", "medium", "high"], ordered=True)
    frame = pd.DataFrame({"grade": grade, "y": grade})

    one_hot = hs.data.load(frame, target="y")
    assert (one_hot.features, one_hot.classes) == (("grade=low", "grade=high"), ("low", "high"))
    assert hs.data.load(frame, target="y", categories="ordinal").x[:, 0].tolist() == [2, 0]

    declared = hs.data.load(frame, target="y", codebook={"grade": {"categories": ["high", "low"]}})
    assert declared.raw.table["grade"].order == ("high", "low")


def test_every_spelling_of_a_duration_gives_the_same_hours():
    microseconds = np.random.default_rng(0).integers(-(10**12), 10**12, 200)
    microseconds[::2] -= microseconds[::2] % 60_000_000
    cells = DurationCells(microseconds.astype("timedelta64[us]"))
    hours = cells.to_hours().tolist()
    np.testing.assert_allclose(hours, microseconds / 3.6e9, rtol=1e-14)

    durations = pd.to_timedelta(cells.values)
    for texts in (cells, map(str, durations), map(str, cells.values.tolist()), map(pd.Timedelta.isoformat, durations)):
        assert list(map(parse_hours, texts)) == hours


@pytest.mark.parametrize("dp_unit", ["", "example"])
def test_few_durations_in_text_are_hours_but_titres_are_categories(dp_unit, tmp_path):
    (tmp_path / "t.csv").write_text("wait,titre,y\n26:30:00,1:20,0\n8:15:00,1:40,1\n1:30:00,1:20,0\n0:45:00,1:40,1\n")
    with calling_user_code(ReadContext.for_unit(dp_unit)):
        data = hs.data.load(f"csv:{tmp_path / 't.csv'}", target="y")

    assert data.features == ("wait", "titre=1:20", "titre=1:40")
    assert data.raw.table["wait"].to_list() == [26.5, 8.25, 1.5, 0.75]
    assert data.raw.table["wait"].is_duration


def test_frames_give_durations_and_times_in_hours():
    pa = pytest.importorskip("pyarrow")
    frame = pd.DataFrame({"wait": [timedelta(hours=26.5), None], "at": [None, time(8, 15)]})
    for source in (frame, pa.table(frame)):
        table = hs.data.load(source).raw.table
        assert (table["wait"].to_list(), table["at"].to_list()) == ([26.5, None], [None, 8.25])
        assert table["wait"].is_duration


def test_durations_beside_bare_numbers_are_rejected(tmp_path):
    (tmp_path / "north.csv").write_text("wait,y\n02:00:00,0\n03:00:00,1\n")
    (tmp_path / "south.csv").write_text("wait,y\n7200,0\n10800,1\n")
    with pytest.raises(DataError, match=r"'7200' .* has no unit"):
        hs.data.load(f"csv:{tmp_path}/*.csv", target="y")
