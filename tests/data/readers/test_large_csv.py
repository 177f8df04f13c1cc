"""A large CSV file is read in blocks, into typed columns. It gives what a small file gives, and the fields of ``csv``."""

from __future__ import annotations

import csv
import gzip
import io
import pickle
import random
import subprocess
import sys
import threading
import warnings
from decimal import Decimal

import numpy as np
import pytest

import hansa as hs
from hansa.data.read_context import WITHOUT_DP, ReadContext
from hansa.data.readers.cells.typed import NumberCells
from hansa.data.readers.csv import CsvDialect, read_csv
from hansa.data.readers.raw_table import concatenate_tables
from hansa.data.readers.tokenizing import plain_numbers, text_columns
from hansa.data.readers.tokenizing import rows as csv_rows
from hansa.data.readers.tokenizing.text import CsvBody
from hansa.data.sources import load_source
from hansa.errors import DataError

ROWS = 150
KINDS = {
    "real": lambda rng: repr(rng.gauss(0, 1) * 10 ** rng.randint(-20, 12)),
    "digits": lambda rng: f"{rng.random():.25f}",
    "scientific": lambda rng: f"{rng.gauss(0, 1) * 10 ** rng.randint(-110, 12):.{rng.randint(0, 19)}e}",
    "money": lambda rng: f"{rng.gauss(0, 50):.2f}",
    "count": lambda rng: str(rng.randint(-3, 900)),
    "sparse": lambda rng: rng.choice(["", "NA", "nan", "?", "1.5", "-0", " 2 ", "1e3", "+.5"]),
    "zip": lambda rng: f"{rng.randint(0, 9) * 2500:05}",
    "long": lambda rng: str(2**60 + rng.randint(0, 5)),
    "word": lambda rng: rng.choice(["north", " south", "Liège", "Lie\u0300ge", ""]),
    "quoted": lambda rng: rng.choice(['"a,b"', '"say ""x"""', '""', '"c;d"', '""""']),
    "id": lambda rng: (
        rng.choice(["P-", "Zoë ", " ", "\u00a0#"]) + str(rng.randrange(10**6)) + rng.choice(["", "\u2003"])
    ),
    "note": lambda rng: rng.choice(["short"] * 30 + ["a long note " * 6, '"on\ntwo lines"']),
    "comma": lambda rng: f'"{rng.gauss(0, 50):.2f}"'.replace(".", ","),
    "day": lambda rng: f"{rng.randint(1, 28)}.{rng.randint(1, 12)}.{rng.randint(1950, 2030)}",
}
ODD_CELLS = [
    "007", "0x1F", "1_000", "inf", "-Infinity", "nan(1)", "+nan", "1e400", "1e-400", "١٢", ".", "12%", "1,5", "5 kg", '5"',
    '"1"2', '"two\nlines"', '"3.5"', '"open', "a\rb", "\0", "\u00a01", "1d3", "\ufeff1", "9007199254740993", "1.5f", "-",
    "0e1", " 07", "7.", "-07", "00.5", "1.2.3", "1" * 257,
]  # fmt: skip
ODD_LINES = ["", "   ", "1", "Source: registry"]


@pytest.fixture
def stream(monkeypatch):
    """Return a function that turns streaming on or off for small files."""
    monkeypatch.setattr(csv_rows, "_CHARS_PER_COLUMN", 1)
    monkeypatch.setattr(plain_numbers, "_FIELDS_PER_TILE", 100)
    monkeypatch.setattr(text_columns, "_ROWS_PER_PART", 50)
    monkeypatch.setattr(text_columns, "_MAX_SAMPLED_CATEGORIES", 20)
    return lambda on: monkeypatch.setattr(csv_rows, "_BLOCK_CHARS", 300 if on else 1 << 20)


def generate(rng, path):
    kinds, delimiter = rng.sample(sorted(KINDS), rng.randint(1, 4)), rng.choice(",,;\t")
    rows = [[*(KINDS[kind](rng) for kind in kinds), str(rng.randint(0, 1))] for _ in range(ROWS)]
    if rng.random() < 0.6:
        rng.choice(rows)[rng.randrange(len(kinds))] = rng.choice(ODD_CELLS)
    lines = [delimiter.join(row) for row in rows]
    if rng.random() < 0.3:
        odd_line = rng.choice([*ODD_LINES, delimiter * len(kinds), "Source: registry" + delimiter * len(kinds)])
        lines.insert(rng.choice([rng.randrange(ROWS), ROWS]), odd_line)
    end = rng.choice(["\n", "\n", "\r\n", delimiter + "\n"])
    text = end.join([delimiter.join([*kinds, "y"]), *lines]) + rng.choice(["", end, end + "\n"])
    content = text.encode(rng.choice(["utf-8"] * 6 + ["utf-8-sig", "utf-16"]))
    path.write_bytes(gzip.compress(content) if rng.random() < 0.2 else content)
    return rng.choice([
        {}, {}, {}, {"encode": kinds[0]}, {"na_values": "1.5,-3"}, {"keep_default_na": False}, {"ids": kinds[0]},
        {"decimal": ","}, {"thousands": ","}, {"party": "y", "target": kinds[0]}, {"task": "classes"},
    ])  # fmt: skip


def describe(path, options):
    """Return everything that a user can see of a file, with the warnings."""
    with warnings.catch_warnings(record=True, action="always") as notices:
        seen = describe_contents(path, options)
    return [*seen, [str(notice.message) for notice in notices]]


def describe_contents(path, options):
    seen = []
    try:
        table = read_csv(path, CsvDialect(), WITHOUT_DP)
        seen += [{name: [*cells] for name, cells in table.columns.items()}, table.origins.number.tolist()]
        seen.append(table.layouts)
        data = hs.data.load(f"csv:{path}", **{"target": "y", "missing": "mean", **options})
        # Features that float32 holds exactly have no unrounded copy.
        unrounded = data.raw.error or (data.raw.float64 and data.raw.float64()[0].tobytes())
        seen += [data.features, data.classes, data.x.tobytes(), data.y.tobytes(), unrounded]
        seen += [repr(data.recipe), None if data.ids is None else data.ids.tolist()]
        seen += [(data.raw.table[name].kind, data.raw.table[name].to_list()) for name in data.raw.table.names]
    except DataError as error:
        seen.append(str(error))
    return seen


@pytest.mark.slow
@pytest.mark.grid(keep=["0", "60", "120", "180"])
@pytest.mark.parametrize("first_seed", range(0, 1500, 60))
def test_generated_files_are_read_as_if_they_were_small(tmp_path, stream, first_seed):
    path, streamed = tmp_path / "t.csv", 0
    seeds = range(first_seed, first_seed + 60)
    for seed in seeds:
        options = generate(random.Random(seed), path)
        stream(False)
        expected = describe(path, options)
        stream(True)
        assert describe(path, options) == expected, f"seed {seed}"
        streamed += len(expected) > 2 and isinstance(
            read_csv(path, CsvDialect(), WITHOUT_DP).columns.get("y"), NumberCells
        )
    assert streamed > len(seeds) / 5


LATE_CELLS = [
    *ODD_CELLS, "+1", "+-1", "+07", "1e5", "1E+05", "0e+00", "0E5", "0", "0.", "0 ", "00", "-0", "-00.5", "\t08", '"09"',
    '" 09"', "0x1p3", "nan", "-nan", "NAN", "nAn", "Infinity", "NA", " NA", '"NA"', "null", "None", "#N/A", '""', " ", " 2 ",
    "\t2", "2\x0b", '"1,234"', '"1,5"', "1 234", "1e15", "-1e15", "999999999999999", "999999999999999.99", "text", "1e", "true",
    "1.00000005960464477539062500001",  # rounds to another float32 directly than through float64
]  # fmt: skip
NEIGHBOURS = ["north", "007", '"a, 01"', "2024-01-05 08:00", '"say ""01"""', "0", "10", " 0a", "0;0|0", ""]


def write_late_cell(path, cell, rng):
    """Write plain numbers with one odd cell after the sample, beside text that resembles leading zeros."""
    delimiter = rng.choice(",,;\t|")
    kinds = rng.sample(["real", "money", "count", "scientific"], 2)
    rows = [[KINDS[kind](rng) for kind in kinds] for _ in range(ROWS)]
    for row in rng.sample(rows, rng.choice([0, 20])):
        row[1] = rng.choice(["", "NA"])
    rows[rng.choice([rng.randrange(csv_rows._PROBED_ROWS, ROWS), ROWS - 1])][0] = cell

    neighbours = rng.choice([["north"], [text for text in NEIGHBOURS if delimiter not in text or '"' in text]])
    table = [[*kinds, "site", "y"], *([*row, rng.choice(neighbours), str(rng.randint(0, 1))] for row in rows)]
    order = rng.sample(range(4), 4)
    end = rng.choice(["\n", "\r\n"])
    path.write_bytes("".join(delimiter.join(row[column] for column in order) + end for row in table).encode())


@pytest.mark.slow
@pytest.mark.grid(cover=["index", "in_threads"])
@pytest.mark.parametrize("index", range(len(LATE_CELLS)))
@pytest.mark.parametrize("in_threads", [False, True])
def test_odd_cell_after_the_sample_is_read_as_in_a_small_file(tmp_path, stream, monkeypatch, in_threads, index):
    monkeypatch.setattr(csv_rows, "_count_threads", lambda: 2 if in_threads else 1)
    path = tmp_path / "t.csv"
    threads = threading.active_count()
    cell = LATE_CELLS[index]
    for seed in range(10 * index + in_threads, 10 * (index + 1), 2):
        write_late_cell(path, cell, random.Random(seed))
        stream(False)
        expected = describe(path, {"encode": "site"})

        stream(True)
        assert describe(path, {"encode": "site"}) == expected, f"seed {seed}, cell {cell!r}"
        assert threading.active_count() == threads


@pytest.mark.parametrize("count", [150, pytest.param(5000, marks=pytest.mark.slow)])
def test_fields_and_lines_are_those_of_the_csv_module(tmp_path, stream, count):
    stream(True)
    cells = ["1", "a b", "", " ", '5"', '"a,b"', '""', '"x""y"', '"a\nb"', '"\r\n,"', "\ufeff1", "é"] * 30 + [
        '"',
        '"1"2',
    ]
    path = tmp_path / "t.csv"
    for seed in range(count):
        rng = random.Random(seed)
        widths = rng.choices([2, 0, 1, 3], [20, 1, 1, 1], k=rng.randint(1, 60))
        text = "1,2\n" + "".join(",".join(rng.choices(cells, k=width)) + rng.choice(["\n", "\r\n"]) for width in widths)
        path.write_bytes(text.encode())
        body = CsvBody(path, "", ",", skipped=0, width=2)

        reader = csv.reader(io.StringIO(text, newline=""), strict=True)
        try:
            expected = [(reader.line_num, row) for row in reader if "".join(row).strip()]
        except csv.Error:
            with pytest.raises(DataError, match="begins with a quote"):
                csv_rows.read_rows(body, ())
            continue

        columns, lines, ragged = csv_rows.read_rows(body, ())
        padded = [(row[0].strip(), "".join(row[1:2]).strip()) for _, row in expected]
        assert list(zip(*columns, strict=True)) == padded, f"seed {seed}"
        assert lines.tolist() == [line for line, _ in expected], f"seed {seed}"
        assert sorted(row[:2] for row in ragged) == [(line, len(row)) for line, row in expected if len(row) != 2]


def test_file_is_read_if_no_thread_can_be_started(tmp_path, stream, monkeypatch):
    def refuse(*_):
        raise RuntimeError("cannot schedule new futures after interpreter shutdown")

    stream(True)
    monkeypatch.setattr(csv_rows, "_count_threads", lambda: 2)
    monkeypatch.setattr("concurrent.futures.ThreadPoolExecutor.submit", refuse)
    (tmp_path / "t.csv").write_text("dose,y\n" + "".join(f"{row},1\n" for row in range(900)))
    assert read_csv(tmp_path / "t.csv", CsvDialect(), WITHOUT_DP).columns["dose"].values.tolist() == [*range(900)]


def test_late_number_above_the_field_limit_is_rejected(tmp_path, stream):
    stream(True)
    long_number = "0." + "1" * csv.field_size_limit()
    (tmp_path / "t.csv").write_text("dose,y\n" + "1.5,1\n" * ROWS + f"{long_number},1\n")
    with pytest.raises(DataError, match="HANSA_MAX_FIELD_LENGTH"):
        read_csv(tmp_path / "t.csv", CsvDialect(), WITHOUT_DP)


@pytest.mark.parametrize("count", [200, pytest.param(20_000, marks=pytest.mark.slow)])
def test_numbers_have_the_bits_of_float(tmp_path, stream, count):
    stream(True)
    rng = random.Random(0)
    texts = []
    for _ in range(count):
        value = rng.uniform(-10, 10) * 10 ** rng.randint(-98, 13)
        midpoint = (Decimal(value) + Decimal(np.nextafter(value, np.inf))) / 2  # the hardest values to round
        texts += [repr(value), f"{midpoint:.{rng.randint(15, 30)}E}", f"{midpoint:f}"[:25]]
    texts += ["0e+00", "-0", "-07", "7.", ".5", "+1", " 2 ", "1.e3", "1e-400", "5e-324"]

    (tmp_path / "t.csv").write_text("dose,y\n" + "".join(f"{text},1\n" for text in texts))
    column = read_csv(tmp_path / "t.csv", CsvDialect(), WITHOUT_DP).columns["dose"]
    assert column.values.tobytes() == np.array([*map(float, texts)]).tobytes()


@pytest.mark.slow
def test_no_file_needs_pandas(tmp_path):
    for name, repeats in [("small", 1), ("large", 80)]:
        rows = "".join(f"{row or 'NA'};{row},5;{1500 + row}-01-31;north\n" for row in range(600))
        (tmp_path / f"{name}.csv").write_text("count;dose;day;site\n" + rows * repeats)

    program = """
import sys
import hansa as hs

hs.data.load("csv:small.csv", missing="mean")
unneeded = ["pandas", "pyarrow.compute", "hansa.data.readers.formats.excel"]
assert sys.modules.keys().isdisjoint(unneeded)

hs.data.load("csv:large.csv", missing="mean")
assert "pyarrow.csv" in sys.modules and "pandas" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)


def test_late_code_with_leading_zero_keeps_the_column_as_text(tmp_path, stream):
    stream(True)
    (tmp_path / "t.csv").write_text("zip,dose\n" + "10115,1.50\n" * ROWS + "01067,2.0\n")
    columns = read_csv(tmp_path / "t.csv", CsvDialect(), WITHOUT_DP).columns
    assert not isinstance(columns["zip"], NumberCells) and columns["zip"][ROWS] == "01067"
    assert isinstance(columns["dose"], NumberCells) and columns["dose"][0] == "1.50"


def test_block_of_only_blank_lines_is_skipped(tmp_path, stream):
    stream(True)
    rows = "".join(f"P{row},{row}\n" for row in range(ROWS))
    (tmp_path / "t.csv").write_text("id,dose\n" + rows + "\n" * 2000 + rows + " \n" * 1000)
    columns = read_csv(tmp_path / "t.csv", CsvDialect(), WITHOUT_DP).columns
    assert columns["dose"].values.tolist() == [*range(ROWS)] * 2
    assert list(columns["id"]) == [f"P{row}" for row in range(ROWS)] * 2


def test_first_row_may_span_several_lines(tmp_path, stream):
    stream(True)
    (tmp_path / "t.csv").write_text('note,dose\n"two\nlines",1\n' + "one,2\n" * ROWS)
    assert read_csv(tmp_path / "t.csv", CsvDialect(), WITHOUT_DP).columns["note"][0] == "two\nlines"


@pytest.mark.slow
def test_values_are_those_of_pandas(tmp_path, stream):
    pandas = pytest.importorskip("pandas")
    stream(True)
    rng = random.Random(0)
    kinds = ["real", "money", "count", "quoted"]
    lines = [",".join(KINDS[kind](rng) for kind in kinds) for _ in range(ROWS)]
    (tmp_path / "t.csv").write_text("\r\n".join([",".join(kinds), *lines]), newline="")

    columns = read_csv(tmp_path / "t.csv", CsvDialect(), WITHOUT_DP).columns
    expected = pandas.read_csv(tmp_path / "t.csv", converters={"real": float}, na_filter=False)
    assert list(columns["quoted"]) == expected["quoted"].tolist()
    for kind in kinds[:-1]:
        assert columns[kind].values.tolist() == expected[kind].tolist()


def test_data_version_does_not_depend_on_how_text_is_stored(tmp_path, stream, monkeypatch):
    stream(True)
    (tmp_path / "t.csv").write_text("code,dose\n" + "".join(f"c{row % 70},{row}\n" for row in range(ROWS)))
    digests = []
    for max_categories in (0, ROWS):
        monkeypatch.setattr(text_columns, "_MAX_SAMPLED_CATEGORIES", max_categories)
        digests += load_source(tmp_path / "t.csv", {}, ReadContext(is_private=False, column_order=())).report.digests

    as_bytes, as_dictionary = digests
    assert as_bytes == as_dictionary


def test_several_files_keep_the_text_of_their_ids(tmp_path, stream):
    stream(True)
    for number in range(2):
        rows = "".join(f"{number}.{row:03}0,{row}\n" for row in range(ROWS))
        (tmp_path / f"{number}.csv").write_text("id,dose\n" + rows)
    table = concatenate_tables(
        [read_csv(tmp_path / f"{number}.csv", CsvDialect(), WITHOUT_DP) for number in range(2)], WITHOUT_DP
    )
    assert isinstance(table.columns["id"], NumberCells)
    assert table.columns["id"][ROWS - 1 : ROWS + 1] == [f"0.{ROWS - 1}0", "1.0000"]


def test_table_outlives_its_file_and_can_be_pickled(tmp_path, stream):
    stream(True)
    (tmp_path / "t.csv").write_text("dose,arm\n" + "1.50,a\nNA,b\n" * ROWS)
    data = hs.data.load(f"csv:{tmp_path / 't.csv'}")
    (tmp_path / "t.csv").unlink()
    table = pickle.loads(pickle.dumps(data.raw.table))
    np.testing.assert_array_equal(table["dose"].to_float64(), [1.5, np.nan] * ROWS)
    assert table["arm"].to_list() == ["a", "b"] * ROWS
