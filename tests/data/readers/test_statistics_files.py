"""The dates, durations and value labels of Stata, SAS and SPSS files, against pandas and the programs' manuals."""

from __future__ import annotations

import datetime as dt
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import hansa as hs
from hansa.data.entry_points import calling_user_code
from hansa.data.read_context import ReadContext
from hansa.errors import DataError

pd = pytest.importorskip("pandas")
pyreadstat = pytest.importorskip("pyreadstat")

WRITERS = {"dta": pyreadstat.write_dta, "sav": pyreadstat.write_sav, "xpt": pyreadstat.write_xport}
MOMENT = dt.datetime.fromisoformat("2024-03-15 06:00")
DAYS_SINCE_1970 = 19797.25
SINCE_1960 = MOMENT - dt.datetime.fromisoformat("1960-01-01")
SINCE_1582 = MOMENT - dt.datetime.fromisoformat("1582-10-14")


@pytest.fixture(autouse=True)
def _in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def read_formats(suffix, display_formats, values, **options):
    """Write the same numbers under each display format, and return the columns that Hansa reads."""
    formats = {f"v{index}": name for index, name in enumerate(display_formats.split())}
    frame = pd.DataFrame(dict.fromkeys(formats, np.array(values, float)))
    WRITERS[suffix](frame, f"t.{suffix}", variable_format=formats)
    table = hs.data.load(f"t.{suffix}", **options).raw.table
    return {display_format: table[name] for name, display_format in formats.items()}


def write_labelled(path, codes, labels, **dictionary):
    frame = pd.DataFrame({"x": codes, "ill": np.arange(len(codes)) % 2})
    WRITERS[path[-3:]](frame, path, variable_value_labels={"x": labels}, **dictionary)


@pytest.mark.parametrize(
    ("display_formats", "values"),
    [
        ("%td %tdDD/NN/CCYY %-tdMonth_dd,_CCYY %d %dD_m_Y", [23450, -1, 0]),
        ("%tc %tcCCYY-NN-DD_HH:MM:SS.sss %tcDDmonCCYY", [2026101600123, -1000, 0]),
        ("%tw %twCCYY!www %tm %tmMon_CCYY %tq %tqCCYY-q %th", [-53, -1, 0, 51, 52, 129]),
        ("%ty", [1900, 2024]),
    ],
)
def test_stata_dates_equal_those_of_pandas(display_formats, values):
    for display_format, column in read_formats("dta", display_formats, [*values, np.nan]).items():
        family = display_format.replace("-", "", 1)[:3] if "%t" in display_format.replace("-", "") else "%td"
        pyreadstat.write_dta(pd.DataFrame({"v": values}, dtype=float), "plain.dta", variable_format={"v": family})
        expected = (pd.read_stata("plain.dta")["v"] - pd.Timestamp("1970-01-01")) / pd.Timedelta(days=1)

        assert column.kind == "date"
        np.testing.assert_allclose(column.to_float64(), [*expected, np.nan], rtol=0, atol=1e-10, err_msg=display_format)


def test_stata_leap_seconds_are_removed():
    # 27 leap seconds were inserted up to 2017, the first at the end of June 1972.
    july_1972 = 4565 * 86400
    seconds = np.array([july_1972 - 1, july_1972 + 1, SINCE_1960.total_seconds() + 27])
    days = read_formats("dta", "%tC", seconds * 1000)["%tC"].to_float64()
    np.testing.assert_allclose(days, [912 - 1 / 86400, 912, DAYS_SINCE_1970], rtol=0, atol=1e-9)


@pytest.mark.parametrize(
    ("suffix", "display_formats", "value", "days"),
    [
        (
            "xpt",
            "DATE9. WORDDATE18. MONYY7. MMYYS7. YEAR4. YYQ6. DDMMYYP10. YYMMDD10. E8601DA10. WEEKDATX. JULIAN7. NLDATE.",
            SINCE_1960.days,
            19797,
        ),
        (
            "xpt",
            "DATETIME20. DATETIME22.3 DTDATE9. DTMONYY. DATEAMPM. E8601DT19. B8601DN8. MDYAMPM. NLDATM. TOD8.",
            SINCE_1960.total_seconds(),
            DAYS_SINCE_1970,
        ),
        (
            "sav",
            "DATE11 ADATE10 EDATE8 JDATE7 SDATE10 QYR8 MOYR8 WKYR10 DATETIME23.2 YMDHMS19",
            SINCE_1582.total_seconds(),
            DAYS_SINCE_1970,
        ),
        ("dta", "%tcHH:MM", SINCE_1960.total_seconds() * 1000, DAYS_SINCE_1970),
    ],
)
def test_a_display_format_does_not_change_a_date(suffix, display_formats, value, days):
    for display_format, column in read_formats(suffix, display_formats, [value, np.nan]).items():
        assert (column.kind, column.to_list()) == ("date", [days, None]), display_format


@pytest.mark.parametrize(
    ("suffix", "display_formats", "per_hour"),
    [
        ("xpt", "TIME8. TIME12.3 HHMM5. HOUR2. MMSS5. TOD8. TIMEAMPM11. E8601TM8.", 3600),
        ("sav", "TIME8 TIME11.2 DTIME11 MTIME8", 3600),
        ("dta", "%tcHH:MM:SS %tchh:MM_am %tCHH:MM:SS.sss", 3_600_000),
    ],
)
def test_durations_are_hours_with_their_days_and_sign(suffix, display_formats, per_hour):
    values = np.array([2, 50.5, -0.25, np.nan]) * per_hour
    for display_format, column in read_formats(suffix, display_formats, values).items():
        assert (column.is_duration, column.to_list()) == (True, [2, 50.5, -0.25, None]), display_format


@pytest.mark.parametrize(
    ("suffix", "display_formats"),
    [("xpt", "BEST12. DOLLAR8.2 DAYS3."), ("sav", "F8.2 WKDAY9 MONTH3"), ("dta", "%9.0g %tg")],
)
def test_other_formats_are_plain_numbers(suffix, display_formats):
    for column in read_formats(suffix, display_formats, [3]).values():
        assert (column.kind, column.is_duration, column.to_list()) == ("integer", False, [3])


def test_a_business_calendar_is_reported():
    with pytest.warns(UserWarning, match="business calendar"):
        assert read_formats("dta", "%tbsimple", [3])["%tbsimple"].to_list() == [3]


@pytest.mark.parametrize("number", [99_999_999, 10**15])
def test_a_number_outside_the_calendar_is_no_date(number):
    with pytest.raises(DataError, match=f"row 2.*na_values={number}"):
        read_formats("dta", "%td", [3653, number])
    assert read_formats("dta", "%td", [3653, number], na_values=str(number))["%td"].to_list() == [0, None]
    with calling_user_code(ReadContext.for_unit("example")):
        assert read_formats("dta", "%td", [3653, number])["%td"].to_list() == [0, None]


@pytest.mark.parametrize(
    ("labels", "measure", "kind"),
    [
        ({0: "None", 1: "1", 2: "2", 3: "3 or more"}, "unknown", "string"),
        ({1: "male", 2: "female"}, "scale", "string"),
        ({1: "yes", 5: "no"}, "nominal", "string"),
        ({1: "a", 20: "b", 30: "c"}, "unknown", "string"),
        ({1: "once"}, "nominal", "integer"),
        ({1: "not at all", 4: "neutral", 7: "very"}, "ordinal", "integer"),
        ({1: "or less", 98: "unknown", 99: "refused"}, "unknown", "integer"),
    ],
)
def test_the_dictionary_decides_between_labels_and_codes(labels, measure, kind):
    for codes in ([1.0, 1.0], [1.0, *labels]):
        write_labelled("t.sav", codes, labels, variable_measure={"x": measure})
        column = hs.data.load("t.sav").raw.table["x"]
        assert column.kind == kind
        assert column.to_list() == [labels[code] if kind == "string" else code for code in codes]


def test_only_declarations_and_na_values_make_a_label_missing():
    labels = {1: "NA", 2: "None", 3: "n/a", 7: "skipped", 8: "unsure", 9: "refused"}
    write_labelled("t.sav", [*map(float, labels)], labels, missing_ranges={"x": [9]})
    column = hs.data.load("t.sav?na_values=7,unsure").raw.table["x"]
    assert column.to_list() == ["NA", "None", "n/a", None, None, None]
    assert column.order == ("NA", "None", "n/a")


def test_a_code_without_a_label_takes_its_place_in_the_order():
    write_labelled("t.dta", [3, 2, 0], {0: "none", 1: "mild", 3: "severe"})
    with pytest.warns(UserWarning, match="the code 2 has none; set value_labels=no"):
        data = hs.data.load("t.dta?target=ill&categories=ordinal")
    assert data.mappings["x"] == ("none", "mild", "2", "severe")
    assert data.x[:, 0].tolist() == [3, 2, 0]


def test_under_dp_one_code_without_a_label_changes_no_other_row():
    write_labelled("t.dta", [3, 0, 3, 0, 2], {0: "none", 1: "mild", 3: "severe"})
    with calling_user_code(ReadContext.for_unit("example")):
        data = hs.data.load("t.dta?target=ill&categories=ordinal&encode=x")
    assert (data.mappings["x"], data.x[:, 0].tolist()) == (("none", "mild", "severe"), [2, 0, 2, 0])


def test_a_labelled_target_keeps_its_codes():
    write_labelled("t.dta", [0, 0, 0, 1], {0: "Survived", 1: "Died", 2: "Lost"})
    data = hs.data.load("t.dta?target=x")
    assert (data.classes, data.y.tolist()) == (("Survived", "Died"), [0, 0, 0, 1])


@pytest.mark.parametrize("categories", [["0", "1", "2 OR MORE"], ["1", "2", "3"]])
def test_a_codebook_chooses_labels_or_codes(categories):
    write_labelled("t.dta", [1, 2, 3], {1: "0", 2: "1", 3: "2 or more"})
    data = hs.data.load("t.dta?target=ill&categories=ordinal", codebook={"X": {"categories": categories}})
    assert data.x[:, 0].tolist() == [0, 1, 2]


@pytest.mark.parametrize("version", [114, 117])
def test_the_code_page_of_an_old_stata_file_is_guessed(version):
    words = ["kuřák", "nekuřák"]
    as_bytes = [word.encode("cp1250").decode("latin-1") for word in words]
    frame = pd.DataFrame({"text": as_bytes, "labelled": pd.Categorical(as_bytes)})
    frame.to_stata("t.dta", version=version, write_index=False)

    with pytest.warns(UserWarning, match="cp1250, in which it reads 'kuřák'"):
        table = hs.data.load("t.dta").raw.table
    assert table["text"].to_list() == table["labelled"].to_list() == words


def test_a_sas_catalog_is_matched_without_case_or_width(monkeypatch):
    frame = pd.DataFrame({"arm": [2.0, 1.0], "sex": ["m", "f"]})
    pyreadstat.write_xport(frame, "t.xpt", variable_format={"arm": "ARM8.", "sex": "$SEX."})

    # pyreadstat cannot write a catalog, nor does it report the formats of a transport file as names of labels.
    read_xport = pyreadstat.read_xport

    def read_with_label_names(*args, **settings):
        columns, metadata = read_xport(*args, **settings)
        metadata.variable_to_label = metadata.original_variable_types
        return columns, metadata

    catalog = SimpleNamespace(value_labels={"arm.": {1.0: "placebo", 2.0: "drug"}, "$SEX.": {"f": "F", "m": "M"}})
    monkeypatch.setattr(pyreadstat, "read_xport", read_with_label_names)
    monkeypatch.setattr(pyreadstat, "read_sas7bcat", lambda *_, **__: ({}, catalog))

    table = hs.data.load("t.xpt?catalog=formats.sas7bcat").raw.table
    assert (table["arm"].to_list(), table["sex"].to_list()) == (["drug", "placebo"], ["M", "F"])


def as_earlier_release(data):
    """Return the preprocessor that Hansa 0.3.0 stored for a table whose columns it read as plain numbers."""
    return hs.data.Preprocessor({key: data.recipe[key] for key in ("columns", "reading")})


def test_an_earlier_model_is_not_given_another_unit_silently():
    openpyxl = pytest.importorskip("openpyxl")
    pytest.importorskip("python_calamine")
    data = hs.data.load(pd.DataFrame({"v0": [7200, 93600], "ill": [0, 1]}), target="ill")
    earlier = as_earlier_release(data)

    book = openpyxl.Workbook()
    for row in (["v0"], [dt.timedelta(hours=2)], [dt.timedelta(hours=26)]):
        book.active.append(row)
    book.save("t.xlsx")
    with pytest.warns(UserWarning, match="read as seconds"):
        assert earlier.transform("t.xlsx").tolist() == data.x.tolist()

    Path("t.csv").write_text("v0\n26:00:00\n")
    with pytest.warns(UserWarning, match="give the column in seconds"):
        earlier.transform("t.csv")

    read_formats("dta", "%tdDD/NN/CCYY", [7200])
    with pytest.raises(DataError, match="read it as plain numbers"):
        earlier.transform("t.dta")
