"""The vectorized parsers of dates and formatted numbers read what the general ones read, and what Python does."""

import random
import warnings
from datetime import UTC, datetime, timedelta, timezone

import numpy as np
import pytest

import hansa as hs
from hansa.data.readers import column_types
from hansa.data.readers.bulk_dates import parse_dates
from hansa.data.readers.bulk_numbers import parse_numbers
from hansa.data.readers.cells.byte_strings import encode_strings
from hansa.data.readers.detection import evidence
from hansa.errors import DataError

DATE_FORMATS = [
    "{0:%Y-%m-%d}",
    "{0:%Y/%m/%d %H:%M}",
    "{0:%Y-%m-%dT%H:%M:%S}Z",
    "{0:%Y-%m-%d %H:%M:%S.%f}",
    "{0:%Y-%m-%dT%H:%M:%S%z}",
    "{0:%d.%m.%Y}",
    "{0:%d-%m-%Y %H:%M:%S}",
    "{0.day}.{0.month}.{0.year} {0.hour}:{0:%M}",
    "{0.month}/{0.day}/{0.year}",
    "{0:%m/%d/%Y %I:%M} {half}",
]
ODD_DATES = [
    "2023-02-29",
    "2020-13-01",
    "2020-01-01 24:00",
    "2020-01-01 10:00:00+02",
    "0000-01-01",
    "2020-01-0é",
    "9999-12-31",
    "01/02/2020",
    "1.2.10",
    "31.12.20",
    "13/13/2020",
    "12/31/2020",
    "31/12/2020",
    "9999-12-31 23:00-05:00",
    "1500-01-01 00:00:00.1",
    "2020-01-01 10:60",
    "7",
    "2020-01",
    "2020-01-01 13:00 PM",
    "2020-01-01 10:00+05:99",
    "2020-01-01 10:00-00:30",
    "2020-1-2T3:04",
    "1 Jan 2020",
    "2020.1.2",
    "1-2-3",
]
ODD_NUMBERS = [
    "1.234",
    "1,234",
    "1.234,5",
    "1,234.5",
    "1,5",
    "1.5",
    "5,",
    "5.",
    ",5",
    "-,5",
    "-0",
    "-0,0",
    "007",
    "0007",
    "-01,234",
    "+1,5",
    "1,5E-07",
    "1.5e3",
    "1e400",
    "12%",
    "1,5 kg",
    "1 234",
    "inf",
    "1,2,3",
    "--1",
    "−1,5",
    "1_0",
    "123456789012345678",
    "0,12345678901234567",
    "1,234e2",
    "(1,5)",
    "word",
    "-9",
    "-9,0",
]
MISSING = ["", "NA", "-", ".", "unknown"]
OPTIONS = [
    {"decimal": ","},
    {"decimal": ",", "thousands": "."},
    {"thousands": ","},
    {"na_values": "-9,9999-12-31"},
    {"na_values": {"value": ["1,5"]}},
    {"keep_default_na": False},
    {"parse_dates": "value"},
    {"target": "value"},
]


def draw_moment(rng):
    zone = timezone(timedelta(minutes=rng.choice([0, 60, -210])))
    return datetime(1900, 1, 1, tzinfo=zone) + timedelta(days=rng.randrange(50_000), seconds=86400 * rng.random())


def write_date(date_format, moment):
    return date_format.format(moment, half="AM" if moment.hour < 12 else "PM")


def draw_column(rng):
    """Return a few dates or numbers in one format, perhaps with a missing one and an odd one."""
    count = rng.choice([1, 3, 25])
    if rng.random() < 0.5:
        date_format = rng.choice(DATE_FORMATS)
        cells = [write_date(date_format, draw_moment(rng)) for _ in range(count)]
        odd_cells = ODD_DATES
    else:
        places = rng.choice([0, 1, 3, 3, 9])
        mark = rng.choice(",,.")
        center = rng.choice([0, 500])
        cells = [f"{rng.gauss(center, 99):.{places}f}".replace(".", mark) for _ in range(count)]
        odd_cells = ODD_NUMBERS

    for extra_cells in (MISSING, odd_cells):
        if rng.random() < 0.4:
            cells.insert(rng.randint(0, len(cells)), rng.choice(extra_cells))
    return cells


def write_files(rng, folder):
    """Write one or two files with the column ``value``, and a second column that may prove a decimal mark."""
    delimiter = rng.choice(";;,")
    for name in rng.choice(["a", "a", "ab"]):
        neighbour = rng.choice(["1", "2,5", "2.5"])
        rows = [[cell, neighbour, str(row % 2)] for row, cell in enumerate(draw_column(rng))]
        lines = [delimiter.join(f'"{cell}"' for cell in row) for row in [["value", "other", "y"], *rows]]
        (folder / f"{name}.csv").write_text("\n".join(lines), encoding="utf-8")


def describe(folder, options):
    """Return the values, the recipe, the warnings and the error of loading the files."""
    with warnings.catch_warnings(record=True, action="always") as notices:
        try:
            data = hs.data.load(f"csv:{folder}/*.csv", **{"target": "y", "missing": "mean", **options})
            column = data.raw.table["value"]
            outcome = [repr(data.recipe), data.x.tobytes(), data.y.tobytes(), column.kind, repr(column.to_list())]
        except DataError as error:
            outcome = str(error)

    return outcome, [str(notice.message) for notice in notices]


@pytest.mark.slow
@pytest.mark.grid(keep=["0", "200", "400"])
@pytest.mark.parametrize("first_seed", range(0, 3000, 200))
def test_generated_columns_are_read_as_by_the_general_parsers(tmp_path, monkeypatch, first_seed):
    monkeypatch.setattr(column_types, "_MIN_BULK_ROWS", 0)
    read_in_bulk = column_types._read_in_bulk
    bulk_columns = []

    def record_bulk_column(source):
        column = read_in_bulk(source)
        if source.name == "value" and column is not None:
            bulk_columns.append(column)
        return column

    seeds = range(first_seed, first_seed + 200)
    for seed in seeds:
        rng = random.Random(seed)
        folder = tmp_path / str(seed)
        folder.mkdir()
        write_files(rng, folder)
        options = rng.choice(OPTIONS) if rng.random() < 0.5 else {}

        monkeypatch.setattr(column_types, "_read_in_bulk", record_bulk_column)
        actual = describe(folder, options)
        with monkeypatch.context() as general:
            general.setattr(column_types, "_read_in_bulk", lambda source: None)
            general.setattr(evidence, "_SIMPLE_NUMBERS", ())
            assert actual == describe(folder, options), f"seed {seed}"

    assert len(bulk_columns) > len(seeds) / 10


@pytest.mark.parametrize("date_format", DATE_FORMATS)
def test_dates_have_the_bits_of_datetime(date_format):
    rng = random.Random(0)
    moments = [draw_moment(rng) for _ in range(200)]
    strings = encode_strings(["NA", *(write_date(date_format, moment) for moment in moments)])
    days, _ = parse_dates(strings, frozenset(["NA"]))

    # What the format does not show is 0.
    hidden = {"%f": {"microsecond": 0}, "%S": {"second": 0}, "%M": {"hour": 0, "minute": 0}, "%z": {"tzinfo": UTC}}
    for directive, fields in hidden.items():
        if directive not in date_format:
            moments = [moment.replace(**fields) for moment in moments]

    assert np.isnan(days[0])
    assert days[1:].tolist() == [moment.timestamp() / 86400 for moment in moments]


def test_decimal_commas_have_the_bits_of_float():
    rng = random.Random(0)
    numbers = [round(rng.gauss(0, 1) * 10 ** rng.randint(-8, 12), rng.randint(0, 20)) for _ in range(2000)]
    strings = encode_strings([repr(number).replace(".", ",") for number in numbers])
    assert parse_numbers(strings, ",", frozenset()).tobytes() == np.array(numbers).tobytes()


@pytest.mark.parametrize("text", ["2024-01-01\0", "\ud800", "x" * 65])
def test_text_that_byte_strings_would_change_is_not_converted(text):
    assert encode_strings(["2024-01-01", text]) is None


def test_repeated_dates_are_parsed_once_with_the_same_result(tmp_path, monkeypatch):
    (tmp_path / "t.csv").write_text("n,day\n" + "1,2.1.1970\n2,\n3,31.12.1969\n" * 400)
    monkeypatch.setattr("hansa.data.readers.tokenizing.rows._MIN_LARGE_CHARS", 0)

    assert hs.data.load(tmp_path / "t.csv").raw.get_table()["day"].to_list() == [1, None, -1] * 400
