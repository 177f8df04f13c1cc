"""Column type inference: numeric and categorical columns parse in any supported format; errors show the odd cell."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from hansa.data.readers.column_types import ValueFormat, read
from hansa.data.readers.row_origins import RowOrigins
from hansa.errors import DataError

NAN = float("nan")


def parse_column(values: list[str], categories: bool = False, **value_format: Any) -> Any:
    origins = RowOrigins.of("t.csv, line", range(2, len(values) + 2))
    return read("dose", values, origins, ValueFormat(**value_format), categories, "encode=dose")


@pytest.mark.parametrize(
    ("values", "value_format", "numbers"),
    [
        (["1", "2.5", "-3e2", "+.5", "−4"], {}, [1, 2.5, -300, 0.5, -4]),
        (["1", "", "?", "NA", "n/a", "<NA>", "#N/A", "NULL", "nan"], {}, [1] + [NAN] * 8),
        (["1", ".", "-", "Missing", "unknown"], {}, [1] + [NAN] * 4),
        ([".", "-"], {}, [NAN, NAN]),
        (["12%", "2.5%", ""], {}, [12, 2.5, NAN]),
        (["1,5", "2,25", "3"], {"decimal": ","}, [1.5, 2.25, 3]),
        (["1.234,5", "2"], {"decimal": ",", "thousands": "."}, [1234.5, 2]),
        (["1,234,567", "12"], {"thousands": ","}, [1234567, 12]),
        (["1 234", "2\u00a0345", "3\u202f456"], {"thousands": " "}, [1234, 2345, 3456]),
        (["1 234", "2\u00a0345"], {"thousands": "\u00a0"}, [1234, 2345]),
        (["1", "-9", "-9.0", "99"], {"na_values": ("-9",)}, [1, NAN, NAN, 99]),
        (["1", "-9"], {"na_values": {"dose": ["-9"]}}, [1, NAN]),
        (["1", "-9"], {"na_values": {"age": ["-9"]}}, [1, -9]),
        (["1970-01-02", "1970-01-03 12:00", "NaT"], {"parse_dates": ("dose",)}, [1, 2.5, NAN]),
        (["1970/01/02", "1970-1-3", "1970.1.4 12:00"], {"parse_dates": ("dose",)}, [1, 2, 3.5]),
        (["1970-01-02T00:00+01:00"], {"parse_dates": ("dose",)}, [1 - 1 / 24]),
        (["01/02/1970"], {"parse_dates": ("dose",), "date_format": "%d/%m/%Y"}, [31]),
        (["01/02/1970"], {"date_format": "%m/%d/%Y"}, [1]),
        (["1,5", "2,250", "-", "#DIV/0!"], {}, [1.5, 2.25, NAN, NAN]),
        (["1,234", "2.5", "7"], {}, [1234, 2.5, 7]),
        (["0,125", "1,500"], {}, [0.125, 1.5]),
        (["1.234.567", "1.500"], {}, [1234567, 1500]),
        (["1.234", "2.500"], {}, [1.234, 2.5]),
        (["1\u202f234,5", "1,5E+03"], {}, [1234.5, 1500]),
        (["1'234.50", "1’000"], {}, [1234.5, 1000]),
        (["12,34,567.5", "1,000"], {}, [1234567.5, 1000]),
        (["1.234,5", "2"], {"decimal": ","}, [1234.5, 2]),
        (["$8,600.00", "($5.00)", "-$1.00", "$(2.00)", "$ -", "7"], {}, [8600, -5, -1, -2, 0, 7]),
        (["1.234,50 €", "EUR 3", "12,50- €"], {}, [1234.5, 3, -12.5]),
        (["none", "1"], {"na_values": ("none",)}, [NAN, 1]),
        (["2/1/70"], {"date_format": "%d/%m/%y"}, [1]),
        (["86 kg", "70.5KG", "0"], {}, [86, 70.5, 0]),
        ([f"{n} mL/min/1.73m2" for n in range(30)], {}, [*range(30)]),
        (["Fri Jan  2 12:00:00 1970"], {}, [1.5]),
        (["1 year", "2 years"], {}, [1, 2]),
        (["5.5 mmol/L", "6 mmol/l"], {}, [5.5, 6]),
        (["12,5 %", "3 %"], {}, [12.5, 3]),
        (["1,5", "-9,0"], {"na_values": ("-9",)}, [1.5, NAN]),
        (["13/01/1970", "01/02/1970", "."], {}, [12, 31, NAN]),
        (["1/13/1970 12:00 PM", "1/2/1970 12:00 AM"], {}, [12.5, 1]),
        (["01.01.1970", "02.02.1970"], {}, [0, 32]),
        (["01FEB1970", "2-Feb-1970", "Feb 3, 1970", "4th February 1970", "5. März 1970", "Feb-1970"], {}, [31, 32, 33, 34, 63, 31]),
        (["02JAN1970:06:00:00", "Fri, 02 Jan 1970 12:00:00 GMT", "1970-01-02T00:00:00-06:00"], {}, [1.25, 1.5, 1.25]),
        ([f"{hour}:30" for hour in range(24)], {}, [hour + 0.5 for hour in range(24)]),
    ],
)  # fmt: skip
def test_numbers_parse_in_every_format(values: list[str], value_format: dict[str, Any], numbers: list[float]) -> None:
    parsed = parse_column(values, **value_format)
    np.testing.assert_allclose(parsed.numbers, numbers, rtol=1e-12)
    assert parsed.absent.tolist() == np.isnan(numbers).tolist()


@pytest.mark.parametrize(
    ("values", "declared", "expected"),
    [
        (["a", "None", "-"], False, None),
        (["1", "1.0", "2.50", "007", "a"], True, ["1", "1", "2.5", "007", "a"]),
        (["12345678901234567890", "12E3", "12000"], True, None),
        (["345.1", "345.10", "250.0", "250.00"], True, None),
        (["042", "0042", "389"], False, None),
        (["Yes", "YES", "Y", "No"], False, ["yes", "yes", "yes", "no"]),
        (["TRUE", "FALSE"], False, None),
        (["Y", "N", "F"], False, None),
        (["New York", "New\u00a0York", "New  York"], False, ["New York"] * 3),
        (["red", "red.", "ｒｅｄ"], False, ["red"] * 3),
        (["1st", "2nd", "3a", "4G", "5G"], False, None),
        (["(1)", "(2)"], False, None),
        (["6 months", "1 year"], False, None),
        (["< 1 year", "1 year", "2 years", "10+ years"], False, None),
        (["10-14", "15-19", "08:00"], False, None),
    ],
)
def test_categories_keep_their_identity(values: list[str], declared: bool, expected: list[str] | None) -> None:
    assert [*parse_column(values, categories=declared).strings] == (expected or values)


def test_doubtful_readings_are_reported() -> None:
    with pytest.warns(UserWarning, match="'02134' .* looks like a code; encode=dose"):
        parse_column(["02134", "90210"])
    with pytest.warns(UserWarning, match="a spreadsheet has rounded it"):
        parse_column(["400123456789", "4.00123E+11"])
    with pytest.warns(UserWarning, match="30 categories, but '110/70'"):
        parse_column([f"{110 + n}/70" for n in range(30)] * 2)
    with pytest.raises(DataError, match=r"'4.00123E\+11' .* rounded to scientific notation"):
        parse_column(["400123456789", "4.00123E+11"], categories=True)


def test_default_missing_markers_can_be_categories() -> None:
    assert [*parse_column(["NA", "SA"], keep_default_na=False).strings] == ["NA", "SA"]
    assert parse_column(["NA", "SA"]).absent.tolist() == [True, False]


@pytest.mark.parametrize(
    ("values", "value_format", "message"),
    [
        (["1", "2", "3a"], {}, "holds numbers, but '3a' (t.csv, line 4) is not numeric: correct it, or set na_values=3a"),
        (["a", "b", "3"], {}, "holds strings, but '3' (t.csv, line 4) is a number; encode=dose"),
        (["1", "2", "1_0"], {}, "'1_0' (t.csv, line 4) is not numeric"),
        (["12%", "3"], {}, "'3' (t.csv, line 3) has no % sign"),
        (["1,234", "2"], {}, "either 1234 (set thousands=,) or 1.234 (set decimal=,)"),
        (["1.5", "2,5", "3,5"], {}, "'1.5' (t.csv, line 2): its numbers use inconsistent separators"),
        (["1.5", "2"], {"decimal": ","}, "'1.5' (t.csv, line 2): it does not fit the option decimal=,"),
        (["1,5", "2"], {"thousands": ","}, "'1,5' (t.csv, line 2): it does not fit the option decimal=."),
        (["86 kg", "90 kg", "190 lb"], {}, "'190 lb' (t.csv, line 4): other values are in kg"),
        (["86", "90", "91 kg"], {}, "'91 kg' (t.csv, line 4): other values have no unit"),
        (["$5", "$6", "7 €"], {}, "'7 €' (t.csv, line 4): other values are in $"),
        ([*(f"{n} kg" for n in range(30)), "not weighed"], {}, "set na_values=not weighed"),
        ([*(f"{n} mg" for n in range(6)), "<1 mg"], {}, "'<1 mg' (t.csv, line 8): other values are numbers with a unit"),
        ([*(f"${n}K" for n in range(30)), "$1.2M"], {}, "other values are in $K"),
        (["01/02/2024"], {}, "1 February 2024 (day-first: set date_format=%d/%m/%Y) or 2 January 2024 (month-first"),
        ([f"24/01/{day}" for day in range(13, 25)], {}, "set date_format= with %y"),
        (["14/03/27", "15/03/1931"], {}, "'14/03/27' (t.csv, line 2): its year has two digits"),
        (["1-Feb-55"], {}, "set date_format= with %y"),
        (["none", "1", "2"], {}, "set na_values=none"),
        (["3.9", "(4.2)", "5.1"], {}, "'(4.2)' (t.csv, line 3) is not numeric: correct it, or set na_values=(4.2)"),
        (["59:30", "1:02:10"], {}, "'59:30' (t.csv, line 2): beside '1:02:10' it may be hours or minutes; write all values as h:mm:ss; encode=dose"),
        (["13/01/2024", "14/01/2024", "01/15/2024"], {}, "'01/15/2024' (t.csv, line 4): it is not a valid day-first date"),
        (["1 Jan 2024", "2 Jan 2024", "3 Jan 2024", "pending"], {}, "'pending' (t.csv, line 5) is not a date"),
        (["2024-13-01"], {"parse_dates": ("dose",)}, "'2024-13-01' (t.csv, line 2): it is not a valid date"),
        (["45322"], {"parse_dates": ("dose",)}, "a serial number's epoch"),
        (["2024-01-31"], {"parse_dates": ("dose",), "date_format": "%d/%m/%Y"}, "not a date in the format %d/%m/%Y"),
        (["1"], {"decimal": ",", "thousands": ","}, "thousands must be empty or a single character"),
        (["1"], {"decimal": ""}, "decimal must be a single character"),
    ],
)  # fmt: skip
def test_invalid_cell_is_shown_in_error(values: list[str], value_format: dict[str, Any], message: str) -> None:
    with pytest.raises(DataError) as caught:
        parse_column(values, **value_format)
    assert message in str(caught.value)


@pytest.mark.parametrize("text", [",123,456", ".123,456"])
def test_a_separator_is_no_sign(text):
    spelling = ValueFormat(thousands=",")
    assert spelling.parse_number("-123,456") == -123_456
    with pytest.raises(ValueError, match="123"):
        spelling.parse_number(text)
