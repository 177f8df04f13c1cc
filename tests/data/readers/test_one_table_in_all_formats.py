"""One table gives the same features in every format that can be written here, in training and in prediction."""

from __future__ import annotations

import datetime as dt
import sqlite3
from contextlib import closing
from functools import partial

import numpy as np
import pytest

import hansa as hs

pd = pytest.importorskip("pandas")
pa = pytest.importorskip("pyarrow")
pyreadstat = pytest.importorskip("pyreadstat")
openpyxl = pytest.importorskip("openpyxl")
pytest.importorskip("python_calamine")

LEVELS = ["none", "mild", "3 or more"]
FRAME = pd.DataFrame(
    {
        "dose": [0.25, np.nan, -3.5, 1e6],
        "pain": pd.Categorical(["3 or more", "none", None, "mild"], LEVELS, ordered=True),
        "born": [dt.date(1955, 12, 31), dt.date(2024, 2, 29), None, dt.date(1970, 1, 1)],
        "seen": pd.to_datetime(["2024-03-15 06:00:01", None, "1959-07-01 23:59:59", "2000-01-01 00:00:00"]),
        "stay": pd.to_timedelta([None, "02:00:00", "26:30:15", "1200:00:00"]),
        "clock": [dt.time(8, 15), dt.time(23, 59, 59), dt.time(0, 0), None],
        "ill": [0, 1, 1, 0],
    }
)
EXPECTED = {
    "dose": [0.25, np.nan, -3.5, 1e6],
    "pain": [2, 0, 3, 1],
    "born": [-5115, 19782, np.nan, 0],
    "seen": [19797 + 21601 / 86400, np.nan, -3836 - 1 / 86400, 10957],
    "stay": [np.nan, 2, 26.5 + 15 / 3600, 1200],
    "clock": [8.25, 24 - 1 / 3600, 0, np.nan],
}
WITH_ORDER = ("pandas", "arrow", "parquet", "feather", "dta", "sav", "zsav")
"""The formats that store the order of the levels. The others need a codebook for it."""


def list_rows():
    return FRAME.astype(object).where(FRAME.notna(), None).to_numpy().tolist()


def list_text_rows():
    return [
        [cell if cell is None or isinstance(cell, int | float) else str(cell) for cell in row] for row in list_rows()
    ]


def write_workbook(path):
    book = openpyxl.Workbook()
    for row in [list(FRAME), *list_rows()]:
        book.active.append(row)
    book.save(path)


def write_sqlite(path):
    with closing(sqlite3.connect(path)) as database, database:
        database.execute("CREATE TABLE visits (dose, pain, born, seen, stay, clock, ill)")
        database.executemany("INSERT INTO visits VALUES (?, ?, ?, ?, ?, ?, ?)", list_text_rows())


def write_counts(path, write, epoch, date_unit, time_unit, formats, has_labels=True):
    """Write the table as a statistics program stores it, with dates and durations as counts of its units."""
    counts = FRAME.assign(
        born=(pd.to_datetime(FRAME["born"]) - pd.Timestamp(epoch).as_unit("s")).dt.total_seconds() / date_unit,
        seen=(FRAME["seen"] - pd.Timestamp(epoch).as_unit("s")).dt.total_seconds() / time_unit,
        stay=FRAME["stay"].dt.total_seconds() / time_unit,
        clock=pd.to_timedelta([clock and str(clock) for clock in FRAME["clock"]]).total_seconds() / time_unit,
    )
    dictionary = {"variable_format": dict(zip(("born", "seen", "stay", "clock"), formats.split(), strict=True))}
    if has_labels:
        counts["pain"] = FRAME["pain"].cat.codes.replace(-1, np.nan)
        dictionary["variable_value_labels"] = {"pain": dict(enumerate(LEVELS))}
    else:
        counts["pain"] = FRAME["pain"].astype(object).fillna("")

    if path.suffix == ".por":  # the format has only names in capitals
        counts = counts.rename(columns=str.upper)
        dictionary["variable_format"] = {name.upper(): shown for name, shown in dictionary["variable_format"].items()}
    write(counts, str(path), **dictionary)


SPSS = {"epoch": "1582-10-14", "date_unit": 1, "time_unit": 1, "formats": "EDATE10 DATETIME20 DTIME13 TIME8"}
SINCE_1960 = {"epoch": "1960-01-01", "date_unit": 86400}
WRITERS = {
    "csv": partial(FRAME.to_csv, index=False),
    "jsonl": partial(FRAME.to_json, orient="records", lines=True, date_format="iso"),
    "parquet": FRAME.to_parquet,
    "feather": FRAME.to_feather,
    "xlsx": write_workbook,
    "db": write_sqlite,
    "sav": partial(write_counts, write=pyreadstat.write_sav, **SPSS),
    "zsav": partial(write_counts, write=partial(pyreadstat.write_sav, compress=True), **SPSS),
    "por": partial(write_counts, write=pyreadstat.write_por, has_labels=False, **SPSS),
    "dta": partial(
        write_counts,
        write=pyreadstat.write_dta,
        time_unit=0.001,
        formats="%tdDD/NN/CCYY %tc %tcHH:MM %tcHH:MM:SS",
        **SINCE_1960,
    ),
    "xpt": partial(
        write_counts,
        write=pyreadstat.write_xport,
        time_unit=1,
        formats="WORDDATE. DTDATE9. TIME10. TOD8.",
        has_labels=False,
        **SINCE_1960,
    ),
}


@pytest.mark.slow(except_for=["arrow", "dta", "sav"])
@pytest.mark.parametrize("kind", ["pandas", "arrow", *WRITERS])
def test_every_format_gives_the_same_features(kind, tmp_path):
    if kind in WRITERS:
        WRITERS[kind](tmp_path / f"t.{kind}")
        source = str(tmp_path / f"t.{kind}")
    else:
        source = FRAME if kind == "pandas" else pa.table(FRAME)

    options = {"target": "ill", "missing": "mean", "categories": "ordinal"}
    reference = hs.data.load(FRAME, **options)
    if kind not in WITH_ORDER:
        options["codebook"] = {"pain": {"categories": [*LEVELS, "missing"]}}
    if kind == "db":
        options["query"] = "SELECT * FROM visits ORDER BY rowid"
    data = hs.data.load(source, **options)

    expected = pd.DataFrame(EXPECTED)
    expected = expected.fillna(expected.mean()).to_numpy()
    assert [name.lower() for name in data.features] == list(EXPECTED)
    np.testing.assert_array_equal(data.x, expected.astype(np.float32))

    # A model that was trained on one format predicts from any other.
    for fitted, rows in ((reference, source), (data, FRAME)):
        features = hs.data.Preprocessor.of(fitted).transform(rows, float64=True)
        np.testing.assert_allclose(features, expected, rtol=0, atol=1e-9)
