"""The fast path for one row gives the general reader's features and warnings, or declines the row."""

import warnings
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from uuid import UUID

import numpy as np
import pytest

from hansa.data.readers import inference_rows
from hansa.data.readers.detection.evidence import HOURS
from hansa.data.readers.single_row import RowEncoder

pd = pytest.importorskip("pandas")

ROW = {"dose": 1.5, "city": "Riga", "flag": True, "code": 7, "day": "2024-02-29", "stay": timedelta(hours=3)}
NUMBERS = [0, 7, 7.0, -9, 0.1, np.float32(0.1), np.int8(1), False, 2**60, 1e39, np.inf, Decimal("1.5"), "1,5", "007"]
GAPS = [None, np.nan, pd.NA, pd.NaT, "", " ", "NA", "-", "none", "missing", "-9"]
WORDS = ["Turku", " riga ", "Oslo", "yes", "E11.9", "inf", "May 3, 2020", UUID(int=1)]
DATE_TEXTS = ["2024-02-30", "9999-12-31", "2024-01-05 10:30", "2024-01-05T23:30:01.25-02:00", "03/04/2020"]
TIMES = [
    date(1950, 1, 2),
    datetime(2024, 1, 1, 0, 30, 0, 17, timezone(timedelta(hours=2))),
    pd.Timestamp("2024-03-01 01:02:03.123456789"),
    np.datetime64("2024-03-01", "ns"),
    time(7, 20),
]
CODEBOOK = {
    "dose": {"fill": 2.0, "mean": 0.3, "deviation": 7.0},
    "city": {"categories": ["Riga", "Turku", "missing"]},
    "flag": {"categories": ["no", "yes"]},
    "code": {"categories": ["1.0", "7"]},
    "day": {},
    "stay": {},
}
VARIABLES = {
    "weekday": "ISODOW(day)",
    "small": "dose <= 0.1",
    "dose": "dose / 2 + WEEKDAY",
    "city": "CASE WHEN city = 'Oslo' THEN 'NA' ELSE UPPER(city) END",
    "seven": "code = '7'",
}


def observe(encode, *args, **kwargs):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        return encode(*args, **kwargs), [str(warning.message) for warning in caught]


@pytest.mark.slow
@pytest.mark.grid(cover=["reading", "has_variables"])
@pytest.mark.parametrize("has_variables", [False, True])
@pytest.mark.parametrize(
    "reading",
    [
        {"missing": "keep"},
        {"missing": "mean", "drop_first": True, "spelling": {"na_values": ["-9", "Turku"], "decimal": ","}},
        {"missing": "drop", "categories": "ordinal", "spelling": {"keep_default_na": False}},
    ],
)
def test_fast_path_equals_general_reader(reading, has_variables):
    codebook = {name: {} for name in VARIABLES if has_variables} | CODEBOOK
    recipe = {
        "columns": list(codebook),
        "reading": {**reading, "codebook": codebook},
        "complete": ["dose"],
        "scale": 3.0,
        "durations": "hours",
        "detected": {"0": {"columns": {"day": {"dates": "unambiguous"}, "stay": {"unit": HOURS}}}},
    }
    if has_variables:
        recipe["variables"] = {"definitions": list(VARIABLES.items()), "categorical": ["code"]}

    encoder = RowEncoder(recipe)
    assert encoder.encode(ROW, float64=True, strict=True) is not None

    for name in ROW:
        for value in [*NUMBERS, *GAPS, *WORDS, *DATE_TEXTS, *TIMES]:
            row = {**ROW, name: value}
            for source in (row, pd.DataFrame([row])):
                x, messages = observe(encoder.encode, source, float64=True, strict=False)
                if x is not None:
                    (_, expected, _), expected_messages = observe(inference_rows.read, source, recipe, float64=True)
                    np.testing.assert_array_equal(x, expected, err_msg=f"{name}={value!r}", strict=True)
                    assert messages == expected_messages, f"{name}={value!r}"
