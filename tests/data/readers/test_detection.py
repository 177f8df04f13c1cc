"""A table loads, federates and predicts alike however it is spelled, and only two remaining readings are an error."""

from __future__ import annotations

import datetime as dt
import json
from itertools import pairwise

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.data.entry_points import calling_user_code
from hansa.data.read_context import ReadContext
from hansa.data.readers import inference_rows
from hansa.data.readers.detection.record import describe_record
from hansa.data.readers.tokenizing import rows as csv_rows
from hansa.errors import DataError

NAMES = ["age", "weight", "income", "visit", "city", "smoker", "ill"]
ROWS = [
    (30 + i, 60.25 + 1.5 * i, 21_001 + 1_234 * i, dt.date(2024, 1 + i % 12, 2 + 5 * i % 27),
     ("Basel", "Genève", "Zürich")[i % 3], ("false", "true")[i % 4 == 0], ("no", "yes")[i % 2])
    for i in range(24)
]  # fmt: skip
EUROPEAN = str.maketrans(",.", ".,")


def spell(
    rows=ROWS, names=NAMES, sep=",", weight="{}", income="{}", marks=None, date="%Y-%m-%d", case=str, above="", below="",
    under_header="",
):  # fmt: skip
    def join(cells):
        return sep.join(f'"{cell}"' if sep in cell else cell for cell in cells) + "\n"

    body = [
        join([str(age), *(text.translate(marks or {}) for text in (weight.format(kg), income.format(money))),
              visit.strftime(date), *map(case, words)])
        for age, kg, money, visit, *words in rows
    ]  # fmt: skip
    return above + join(names) + under_header + "".join(body) + below


GERMAN = {"sep": ";", "income": "{:,}", "marks": EUROPEAN, "date": "%d.%m.%Y"}
TOTALS = ",".join(str(sum(row[column] for row in ROWS)) for column in (1, 2))
SPELLINGS = {
    "title": {"above": "Patients, ward 3\n\n"},
    "padded title": {"above": "Ward 3,,,,,,\n,,,,,,\nExported,2024-12-31,,,,,\n"},
    "comments": {"above": '# a, b, c, d, e, f, 7\n# by "the ward\n', "under_header": "# first quarter\n"},
    "group names": {"above": "Body,,Money,Visit,,,\n"},
    "code fence": {"above": "```csv\n", "below": "```\n"},
    "row of units": {"under_header": "years,[kg],EUR,,,,\n"},
    "row of dashes": {"under_header": "-,-,---,,,,\n"},
    "repeated header": {"under_header": ",".join(NAMES) + "\n"},
    "total": {"below": f"Total,{TOTALS},,,,\n"},
    "total in a text column": {"below": f",{TOTALS},,TOTAL,,\n"},
    "unlabelled total": {"below": f",{TOTALS},,,,\n"},
    "notes": {"below": "\nMean,77.5,,,,,\nSource: registry, 2024\n(24 rows)\n"},
    "padded note": {"below": "Figures are provisional,,,,,,\n"},
    "capitals": {"names": [name.upper() for name in NAMES]},
    "spaces in names": {"names": [f"\u00a0{name} " for name in NAMES]},
    "German": {**GERMAN, "above": "Station 3, Stand 2024\n"},
    "French": {"sep": ";", "income": "{:,.2f} €", "marks": str.maketrans(",.", "\u202f,"), "date": "%d/%m/%Y"},
    "American": {"income": "${:,}", "weight": "{} kg", "date": "%m/%d/%Y"},
    "Swiss": {"sep": "\t", "income": "CHF {:,}", "marks": str.maketrans(",", "'"), "date": "%d-%b-%Y"},
    "SAS": {"date": "%d%b%Y:00:00:00"},
}
OTHER_WORDS = {"shouting": {"names": [name.upper() for name in NAMES], "case": str.upper}}


def load(folder, text, name="t.csv", encoding="utf-8", **options):
    (folder / name).write_text(text, encoding)
    return hs.data.load(f"csv:{folder / name}", **{"target": "ill", **options})


def encode_new(folder, text, recipe):
    (folder / "new.csv").write_text(text, "utf-8")
    return inference_rows.read(folder / "new.csv", json.loads(json.dumps(dict(recipe))))[1]


@pytest.mark.slow(except_for=["Swiss", "code fence", "comments"])
@pytest.mark.parametrize("form", SPELLINGS)
def test_spelling_loads_like_the_clean_file(tmp_path, form):
    clean, data = load(tmp_path, spell()), load(tmp_path, spell(**SPELLINGS[form]), missing="error")
    np.testing.assert_array_equal(data.x, clean.x)
    assert (data.y.tolist(), data.features, data.codes) == (clean.y.tolist(), clean.features, clean.codes)
    np.testing.assert_array_equal(encode_new(tmp_path, spell(), data.recipe), clean.x)
    one_row = {**SPELLINGS[form], "below": "", "under_header": ""}
    np.testing.assert_array_equal(encode_new(tmp_path, spell(ROWS[:1], **one_row), data.recipe), clean.x[:1])
    np.testing.assert_array_equal(encode_new(tmp_path, spell(**SPELLINGS[form]), clean.recipe), clean.x)


@pytest.mark.parametrize("form", ["German", "American", "total", "row of units"])
@pytest.mark.filterwarnings("ignore:.*its encoding was guessed")
def test_streamed_file_is_detected_alike(tmp_path, monkeypatch, form):
    small = load(tmp_path, spell(**SPELLINGS[form]), encoding="cp1252")
    monkeypatch.setattr(csv_rows, "_MIN_LARGE_CHARS", 1)
    large = load(tmp_path, spell(**SPELLINGS[form]), encoding="cp1252")
    np.testing.assert_array_equal(large.x, small.x)
    assert large.recipe == small.recipe


@pytest.mark.slow
def test_parties_agree_whatever_their_spelling(tmp_path):
    forms = {"clean": {}, **SPELLINGS, **OTHER_WORDS}
    parties = {form: load(tmp_path, spell(**forms[form]), f"{index:02}.csv") for index, form in enumerate(forms)}
    del parties["American"], parties["Swiss"]
    clean, joined = parties["clean"], hs.data.from_parties(parties, test=0)
    assert (joined.features, joined.classes) == (clean.features, clean.classes)
    np.testing.assert_array_equal(joined.x, np.tile(clean.x, (len(parties), 1)))
    np.testing.assert_array_equal(encode_new(tmp_path, spell(**OTHER_WORDS["shouting"]), joined.recipe), clean.x)
    for index, form in enumerate(forms):
        if form not in parties:
            (tmp_path / f"{index:02}.csv").unlink()
    pooled = hs.data.load(f"csv:{tmp_path}/[0-9]*.csv", target="ill")
    assert (pooled.features, pooled.classes) == (clean.features, clean.classes)
    np.testing.assert_array_equal(pooled.x, joined.x)


def test_different_units_are_rejected(tmp_path):
    metric, imperial = (load(tmp_path, spell(weight=f"{{}} {unit}"), f"{unit}.csv") for unit in ("kg", "lb"))
    with pytest.raises(DataError, match=r"'weight' is in kg in kg.csv, but is in lb in lb.csv"):
        hs.data.load(f"csv:{tmp_path}/*.csv", target="ill")
    with pytest.raises(DataError, match="'weight' is in kg in site 'a', but is in lb in site 'b'"):
        hs.data.from_parties({"a": metric, "b": imperial})
    with pytest.raises(DataError, match="in kg in the training data, but is in lb in the new rows"):
        encode_new(tmp_path, spell(weight="{} lb"), metric.recipe)


def test_new_file_overrides_the_training_options(tmp_path):
    options = {"decimal": ",", "thousands": ".", "parse_dates": "visit", "date_format": "%d.%m.%Y", "delimiter": ";"}
    data = load(tmp_path, spell(**GERMAN, above="Station 3\n"), skiprows=1, **options)
    for text in (spell(), spell(**SPELLINGS["American"]), spell(**GERMAN)):
        np.testing.assert_array_equal(encode_new(tmp_path, text, data.recipe), data.x)


def test_recorded_format_settles_only_what_training_proved(tmp_path):
    one_row = "income;visit\n21.500;01.02.1970\n"
    german = load(tmp_path, "income;visit;ill\n1.000,5;13.01.1970;no\n2;14.01.1970;yes\n")
    assert encode_new(tmp_path, one_row, german.recipe).tolist() == [[21500, 31]]
    clean = load(tmp_path, "income,visit,ill\n1000.5,1970-01-13,no\n2,1970-01-14,yes\n")
    with pytest.raises(DataError, match=r"'visit'.*ambiguous"):
        encode_new(tmp_path, one_row, clean.recipe)
    with pytest.raises(DataError, match="serial number"):
        encode_new(tmp_path, "income,visit\n5,45322\n", clean.recipe)
    with pytest.raises(DataError, match="was numeric in training"):
        encode_new(tmp_path, "income,visit\n1970-01-13,1970-01-13\n", clean.recipe)


def test_other_columns_settle_an_ambiguity(tmp_path):
    data = load(tmp_path, "born,seen,ill\n01/02/1970,13/01/1970,no\n")
    assert data.x.tolist() == [[31, 12]]
    with pytest.raises(DataError, match=r"'21.500' .* either 21500 \(set thousands=. and decimal=,\) or 21.5 "):
        load(tmp_path, "income;ill\n21.500;no\n")
    assert load(tmp_path, "income;dose;ill\n21.500;1.5;no\n").x.tolist() == [[21.5, 1.5]]
    assert load(tmp_path, "income;dose;ill\n21.500;1,5;no\n").x.tolist() == [[21500, 1.5]]
    with pytest.raises(DataError, match=r"'21.500' .* ambiguous"):
        hs.data.load(pd.DataFrame({"income": ["21.500"], "dose": ["1,5"], "ill": ["no"]}), target="ill")
    assert hs.data.load(pd.DataFrame({"a": [1.234], "b": ["1,5"], "y": [0]}), target="y").x[0, 0] == np.float32(1.234)


def test_decisions_are_recorded(tmp_path):
    with pytest.warns(UserWarning, match="guessed as cp1252, in which it reads 'Genève'"):
        data = load(tmp_path, spell(**SPELLINGS["German"], below="Quelle: Register\n"), encoding="cp1252")
    (description,) = describe_record(data.recipe)
    assert description == (
        "t: delimiter ';'; encoding 'cp1252'; table starts at line 2; no data in line 27; decimal ',' in weight; "
        "decimal ',', thousands '.' in income; day-first dates in visit"
    )
    assert "detected" not in load(tmp_path, "a,ill\n1.234,no\n2,yes\n").recipe


@pytest.mark.parametrize(
    "text",
    [
        "kind,age,ill\nPartial,60,no\nTotal,70,yes\nPartial,50,no\nTotal,180,yes\n",
        "kind,age,ill\nSubtotal,60,no\nTotal,70,yes\nSubtotal,50,no\nTotal,80,yes\n",
        "age,dose,rating,ill\n60,1,Good,no\n70,2,Poor,yes\n55,,Average,no\n",
        "age,dose,ill\n60,1,no\n70,2,yes\n*,,no\n",
        "rating,age,ill\nGood,60,no\nPoor,70,yes\nAverage,55,no\n",
        "colour,age,ill\n#fff,60,no\n#000,70,yes\n#abc,55,no\n",
        "country,2019,ill\nPeru,NA,no\nChad,2,yes\nCuba,3,no\n",
        "disease,age,dose,ill\nAML,60,1,no\nCML,70,2,yes\nALL,12,,no\n",
        "response,age,dose,ill\nPR,60,1,no\nCR,70,2,yes\nSD,50,,no\n",
        "#,age,ill\n1,60,no\n2,70,yes\n",
    ],
)
def test_data_rows_are_never_skipped(tmp_path, text):
    assert len(load(tmp_path, text, missing="mean")) == text.count("\n") - 1


@pytest.mark.parametrize(
    ("above", "below"),
    [
        ("Exported,2024-12-31\nFilter,none\n\n", ""),
        ("Patients, ward three, spring\n", "Page 1 of 1\n"),
        ("".join(f"Key {n},value\n" for n in range(9)), "\x1a"),
        ("", "Total of all wards,7,1\n"),
        ("", "b Total,6,1\nGrand Total,7,1\n"),
    ],
)
def test_short_table_among_notes(tmp_path, above, below):
    data = load(tmp_path, f"{above}ward,dose,ill\na,1,0\nb,2,1\nb,4,0\n{below}")
    assert data.x.tolist() == [[1, 0, 1], [0, 1, 2], [0, 1, 4]]


def test_placeholders_in_a_target(tmp_path):
    def read_classes(*labels):
        return load(tmp_path, "a,ill\n" + "".join(f"1,{label}\n" for label in labels), missing="drop").classes

    assert read_classes("Yes", "no", "YES", "-", "None", "n/a", "#VALUE!") == ("no", "yes")
    assert read_classes("+", "-") == ("+", "-")
    assert read_classes("042", "0042") == ("0042", "042")
    with pytest.warns(UserWarning, match="'None' .* is read as a class"):
        assert read_classes("Mild", "None", "--") == ("Mild", "None")
    with pytest.raises(DataError, match="na_values=unknown"):
        read_classes("0", "1", "1.0", "unknown")


@pytest.mark.parametrize(
    ("categories", "cell", "index"),
    [
        (["042", "0042", "42"], "0042", 1),
        (["345.1", "345.10"], "345.10", 1),
        (["02134", "90210"], "2134", 0),
        (["1", "2"], "02", 1),
        (["no", "yes"], "TRUE", 1),
        (["new york", "oslo"], "New  York", 0),
        (["<=50K", ">50K"], ">50K.", 1),
        (["042", "389"], "0042", None),
        (["0389", "01882"], "1882", None),
        (["AA", "aa"], "Aa", None),
    ],
)
def test_cells_match_a_codebook(tmp_path, categories, cell, index):
    options = {"codebook": {"code": {"categories": categories}}, "categories": "ordinal"}
    if index is None:
        with pytest.raises(DataError, match="not among the codebook's categories"):
            load(tmp_path, f"CODE,ill\n{cell},no\n", **options)
    else:
        assert load(tmp_path, f"CODE,ill\n{cell},no\n", **options).x.tolist() == [[index]]


def test_query_reads_detected_columns_in_any_case(tmp_path):
    (tmp_path / "t.csv").write_text(spell(names=[name.upper() for name in NAMES], **GERMAN), "utf-8")
    table = hs.data.load(f"csv:{tmp_path}/t.csv").raw.table
    assert table[table.resolve("income")].to_list() == [row[2] for row in ROWS]
    assert table[table.resolve("Visit")].kind == "date"


@pytest.mark.parametrize("form", ["German", "American", "total", "capitals"])
def test_screening_uses_the_same_detection(tmp_path, form):
    options = {**SPELLINGS[form], **({"income": "{:,.2f}"} if form in ("German", "American") else {})}
    with calling_user_code(ReadContext.for_unit("example")):
        np.testing.assert_array_equal(load(tmp_path, spell(**options)).x, load(tmp_path, spell()).x)


@pytest.mark.parametrize(
    ("cells", "extras"),
    [
        (["1.250", "2.500"] * 5, ["1,5", "1.250,5", "1,250", "5 kg"]),
        (["1,250", "2,500"] * 5, ["1,5", "1.5"]),
        (["01/02/2024", "03/04/2024"] * 5, ["13/01/2024", "01/13/2024", "7"]),
        (["142", "389"] * 5, ["0142"]),
    ],
)
def test_one_screened_row_never_flips_a_reading(tmp_path, cells, extras):
    def read(column):
        try:
            with calling_user_code(ReadContext.for_unit("example")):
                text = "a,ill\n" + "".join(f'"{cell}",{row % 2}\n' for row, cell in enumerate(column))
                return load(tmp_path, text).x[: len(cells)].tolist()
        except DataError:
            return None

    for extra in extras:
        readings = [read([*cells, *[extra] * count]) for count in range(5)]
        assert readings[0] == readings[1]
        assert all(None in pair or pair[0] == pair[1] for pair in pairwise(readings))


@pytest.mark.parametrize(
    ("cells", "extra", "options"),
    [
        (["1", "2"], "none", {}),
        (["3.9", "5.1"], "(4.2)", {}),
        (["1:02:10", "0:58:00"], "59:30", {}),
        (["8:30", "9:45"], "1:02:10", {}),
        (["13/01/2024", "14/01/2024"], "14/03/27", {}),
        ([f"{day}/01/24" for day in range(13, 17)], "soon", {"date_format": "%d/%m/%y"}),
    ],
)
def test_screening_skips_a_cell_whose_notation_is_rejected(tmp_path, cells, extra, options):
    text = "a,ill\n" + "".join(f"{cell},{row % 2}\n" for row, cell in enumerate(cells * 5))
    expected = load(tmp_path, text, **options).x

    with calling_user_code(ReadContext.for_unit("example")):
        np.testing.assert_array_equal(load(tmp_path, f"{text}{extra},1\n", **options).x, expected)
