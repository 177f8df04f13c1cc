"""The streaming CSV reader gives what the reference parser gives, with PyArrow and without."""

from __future__ import annotations

import gzip
import pickle
import random
import re
from decimal import Decimal
from itertools import compress

import numpy as np
import pytest

import hansa as hs
from hansa.data.readers import csv as csv_reader
from hansa.data.readers.cells.typed import NumberCells
from hansa.data.readers.csv import CsvDialect, read_csv
from hansa.data.readers.raw_table import concatenate_tables
from hansa.data.readers.tokenizing import blocks, decimals, large_csv
from hansa.errors import DataError
from tests.ci.seed import EXHAUSTIVE, choose

ROWS = 150
KINDS = {
    "real": lambda rng: repr(rng.gauss(0, 1) * 10 ** rng.randint(-20, 12)),
    "digits": lambda rng: f"{rng.random():.25f}",
    "money": lambda rng: f"{rng.gauss(0, 50):.2f}",
    "count": lambda rng: str(rng.randint(-3, 900)),
    "sparse": lambda rng: rng.choice(["", "NA", "nan", "?", "1.5", "-0", " 2 ", "1e3", "+.5"]),
    "zip": lambda rng: f"{rng.randint(0, 9) * 2500:05}",
    "long": lambda rng: str(2**60 + rng.randint(0, 5)),
    "word": lambda rng: rng.choice(["north", " south", "Liège", "Lie\u0300ge", ""]),
    "quoted": lambda rng: rng.choice(['"a,b"', '"say ""x"""', '""', '"c;d"']),
}
ODD_CELLS = [
    "007", "0x1F", "1_000", "inf", "-Infinity", "nan(1)", "+nan", "1e400", "1e-400", "١٢", ".", "12%", "1,5", "5 kg", '5"',
    '"1"2', '"two\nlines"', '"3.5"', '"open', "a\rb", "\0", "\u00a01", "1d3", "\ufeff1", "9007199254740993", "1.5f", "-",
]  # fmt: skip
ODD_LINES = ["", "   ", "1", "Source: registry"]


@pytest.fixture(params=["pyarrow", "numpy"])
def stream(request, monkeypatch):
    """Return a function that turns streaming on or off for small files."""
    if request.param == "pyarrow":
        pytest.importorskip("pyarrow")
    monkeypatch.setattr(blocks, "_MAX_SLOW_SHARE", 0 if request.param == "pyarrow" else 2)
    monkeypatch.setattr(csv_reader, "_HEAD_LINES", 60)
    monkeypatch.setattr(large_csv, "_BYTES_PER_COLUMN", 256)
    monkeypatch.setattr(large_csv, "_MAX_DICTIONARY", 40)
    return lambda on: monkeypatch.setattr(csv_reader, "_MIN_LARGE_BYTES", 0 if on else 1 << 60)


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
    """Return everything that a user can see of a file, or the error."""
    seen = []
    try:
        table = read_csv(path, CsvDialect())
        seen += [{name: [*cells] for name, cells in table.columns.items()}, table.origins.number.tolist()]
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
@pytest.mark.filterwarnings("ignore")
def test_generated_files_match_the_reference_parser(tmp_path, stream):
    path, streamed = tmp_path / "t.csv", 0
    seeds = choose(range(1500), 30)
    for seed in seeds:
        options = generate(random.Random(seed), path)
        stream(False)
        expected = describe(path, options)
        stream(True)
        assert describe(path, options) == expected, f"seed {seed}"
        streamed += len(expected) > 1 and isinstance(read_csv(path, CsvDialect()).columns.get("y"), NumberCells)
    assert streamed > len(seeds) / 3


@pytest.mark.parametrize("longest", [8, 15, 25])
def test_vectorized_decimals_have_the_bits_of_float(longest):
    rng, count = random.Random(0), 200_000 if EXHAUSTIVE else 5000
    alphabets = ["0123456789"] * 3 + ["0123456789.", "09.", "9.", "0.", "0123456789.-/:e " + "é" * (longest > 8)]
    texts = ["".join(rng.choices(rng.choice(alphabets), k=rng.randint(0, longest))) for _ in range(count)]
    for value in (rng.random() * 10 ** rng.randint(-3, 14) for _ in range(count)):
        midpoint = (Decimal(value) + Decimal(np.nextafter(value, np.inf))) / 2  # the hardest values to round
        texts += [repr(value)[:longest], f"{midpoint:f}"[: min(longest, 20)]]
    texts = [rng.choice(["", "-"]) + text for text in texts]
    lengths, negative = np.array([len(text.encode()) for text in texts]), np.char.startswith(texts, "-")
    data = bytes(decimals.PADDING) + ",".join([*texts, ""]).encode()
    values, parsed = decimals.parse_decimals(data, np.cumsum(lengths + 1) + decimals.PADDING - 1, lengths, negative)
    assert values[parsed].tobytes() == np.array([*map(float, compress(texts, parsed))]).tobytes()
    assert parsed[count:].mean() > 0.9
    assert all(re.fullmatch(r"-?(\d+\.?\d*|\.\d+)", text) for text in compress(texts, parsed))


def test_late_code_with_leading_zero_keeps_the_column_as_text(tmp_path, stream):
    stream(True)
    (tmp_path / "t.csv").write_text("zip,dose\n" + "10115,1.50\n" * ROWS + "01067,2.0\n")
    columns = read_csv(tmp_path / "t.csv", CsvDialect()).columns
    assert not isinstance(columns["zip"], NumberCells) and columns["zip"][ROWS] == "01067"
    assert isinstance(columns["dose"], NumberCells) and columns["dose"][0] == "1.50"


def test_several_files_keep_the_text_of_their_ids(tmp_path, stream):
    stream(True)
    for number in range(2):
        rows = "".join(f"{number}.{row:03}0,{row}\n" for row in range(ROWS))
        (tmp_path / f"{number}.csv").write_text("id,dose\n" + rows)
    table = concatenate_tables([read_csv(tmp_path / f"{number}.csv", CsvDialect()) for number in range(2)])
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
