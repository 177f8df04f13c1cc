"""Every table of an answer reaches each format, and text from data stays text. pandas and openpyxl read the files."""

from __future__ import annotations

import csv
import math
import re
import zipfile
from pathlib import Path

import numpy as np
import openpyxl
import pandas as pd
import pytest
from msgspec import structs
from python_calamine import CalamineWorkbook

from hansa.analytics import Answer
from hansa.errors import ConfigError
from hansa.presentation.answer_view import make_view
from hansa.presentation.exports.latex import _render_sheet, escape
from hansa.presentation.exports.sheets import Sheet
from hansa.presentation.plain_text import format_answer
from tests.presentation.answers import CONVERTIBLE, FORMULAS, MARKUP, MODEL, STUDY, SURVIVAL, TABLE_ONE, make_hostile

TABLES = {path: table for path, table in make_view(STUDY).walk() if table.rows}


def read_csv(path: Path) -> list[list[str]]:
    with path.open(encoding="utf-8", newline="") as file:
        return list(csv.reader(file))


def test_data_frame_has_the_printed_columns_and_the_notes() -> None:
    frame = MODEL.to_pandas()
    assert list(frame.index) == MODEL.rows
    assert frame["ci_lower"].to_dict() == MODEL["ci_lower"]
    assert frame.attrs["notes"]["log_likelihood"] == -323.172
    assert frame.attrs["notes"]["rows read"] == 920
    assert frame.attrs["remarks"] == MODEL.sentences

    formatted = TABLE_ONE.tables["formatted"].to_pandas()["all"]
    assert formatted["age"] == "53.5 (8.7)"
    assert math.isnan(formatted["sex=male"])
    assert list(make_hostile(CONVERTIBLE).to_pandas().index) == CONVERTIBLE
    assert STUDY.to_pandas().empty


def test_csv_folder_has_every_table_and_note(tmp_path: Path) -> None:
    paths = STUDY.to_csv(tmp_path / "tables")
    notes = read_csv(tmp_path / "tables" / "notes.csv")
    files = {title: value for title, name, value in notes if name == "file"}
    assert {path.name for path in paths} == {*files.values(), "notes.csv"}

    for path, table in TABLES.items():
        frame = pd.read_csv(tmp_path / "tables" / files[" / ".join(path)], index_col=0)
        if not table.texts:
            np.testing.assert_allclose(frame.to_numpy(float).T, table.values, rtol=1e-14)

    assert ["curves", "p_value", "0.00166506"] in notes
    assert ["rare", "remark", "A site's policy allows no output per site."] in notes
    assert read_csv(tmp_path / "tables" / "curves.csv")[-1][-1] == "NA"
    assert any(title == "curves" and "suppressed" in value for title, _, value in notes)


def test_csv_file_gets_its_further_tables_beside_it(tmp_path: Path) -> None:
    names = [path.name for path in MODEL.to_csv(tmp_path / "fit.csv")]
    assert names == ["fit.csv", "fit-likelihood-ratio-tests.csv", "fit-covariance.csv", "fit-notes.csv"]


def test_csv_guards_formulas_and_convertible_text(tmp_path: Path) -> None:
    texts = [*FORMULAS, *CONVERTIBLE]
    guarded = [f"'{text}" for text in texts]
    make_hostile(texts).to_csv(tmp_path)

    header, *rows = read_csv(tmp_path / "answer.csv")
    assert header[1:] == [row[0] for row in rows] == [row[1] for row in rows] == guarded
    assert not {cell for row in read_csv(tmp_path / "notes.csv") for cell in row} & set(texts)


def test_csv_keeps_a_formatted_p_value_and_names_rounded_notes(tmp_path: Path) -> None:
    texts = {"p_value": ["0.830"] * len(MODEL.rows), "ci_lower": ["~1"] * len(MODEL.rows)}
    structs.replace(MODEL, texts=texts, notes={"rows": 920, "events": 150}).to_csv(tmp_path)
    assert "0.830" in read_csv(tmp_path / "answer.csv")[1]

    notes = read_csv(tmp_path / "notes.csv")
    assert ["answer", "events", "150"] in notes
    assert ["answer", "remark", "These values are rounded: events (~150)."] in notes


def test_csv_names_stay_in_the_folder_and_differ(tmp_path: Path) -> None:
    names = ["../up", "/root", "..", "Male", "male", "notes", "answer", "x" * 400, "con"]
    paths = make_hostile(names).to_csv(tmp_path / "out")
    assert {path.resolve().parent for path in paths} == {tmp_path / "out"}
    assert len({path.name.lower() for path in paths}) == len(names) + 2


def test_workbook_has_every_table_and_note(tmp_path: Path) -> None:
    workbook = openpyxl.load_workbook(STUDY.to_excel(tmp_path / "study.xlsx"))
    assert len(workbook.worksheets) == len(TABLES) + 1

    for sheet, table in zip(workbook.worksheets, TABLES.values(), strict=False):
        header, *rows = sheet.values
        assert list(header[1:]) == table.names
        for row, label, cells in zip(rows, table.rows, zip(*table.list_cells(), strict=True), strict=False):
            assert list(row) == [label, *("–" if pd.isna(cell) else cell for cell in cells)]
        assert set(table.notes.items()) <= {row[:2] for row in rows}

    assert "no output per site" in workbook["rare"]["A1"].value


@pytest.mark.slow
def test_workbook_keeps_text_as_text(tmp_path: Path) -> None:
    texts = [*FORMULAS, *CONVERTIBLE, *MARKUP, "{=1+1}", "https://example.org", "external:a.xlsx", "<r><t>x</t></r>"]
    workbook = openpyxl.load_workbook(make_hostile(texts).to_excel(tmp_path / "hostile.xlsx"), read_only=True)
    assert len({name.lower() for name in workbook.sheetnames}) == len(texts) + 1
    assert not [name for name in workbook.sheetnames if len(name) > 31 or re.search(r"[][:*?/\\']", name)]

    rows = list(workbook.worksheets[0].iter_rows())
    assert {cell.data_type for row in rows for cell in row if cell.value is not None} == {"s", "n"}
    workbook.close()

    # openpyxl decodes only some of Excel's escape sequences.
    cells = (
        CalamineWorkbook.from_path(tmp_path / "hostile.xlsx").get_sheet_by_index(0, load_merged_cells=False).to_python()
    )
    assert [row[0] for row in cells[1 : len(texts) + 1]] == texts

    with zipfile.ZipFile(tmp_path / "hostile.xlsx") as archive:
        assert not [name for name in archive.namelist() if re.search(b"<hyperlink|<f[ >]", archive.read(name))]


def test_infinite_values_are_not_marked_as_suppressed(tmp_path: Path) -> None:
    answer = Answer.of(["x"], {"limit": [math.inf]})
    assert read_csv(answer.to_csv(tmp_path)[0])[1] == ["x", "inf"]
    assert openpyxl.load_workbook(answer.to_excel(tmp_path / "x.xlsx")).worksheets[0]["B2"].value == "inf"
    assert r"x & $\infty$" in answer.to_latex()


def test_latex_has_every_table_and_note(tmp_path: Path) -> None:
    latex = STUDY.to_latex(tmp_path / "study.tex")
    assert (tmp_path / "study.tex").read_text(encoding="utf-8") == latex
    assert all(rf"\caption{{{' / '.join(path)}}}" in latex for path in TABLES)
    assert r"sex=male & 3.48 (2.11 to 5.75) & \textless{}0.001 \\" in latex
    assert r"p\_value: 0.001665" in latex
    assert "-- marks a value that is suppressed or undefined. A large value is suppressed if" in latex


@pytest.mark.parametrize(("groups", "parts"), [(3, 1), (4, 1), (9, 2)])
def test_latex_wraps_table_one_before_it_splits_it(groups, parts) -> None:
    header = ["", *(f"arm={group}" for group in range(groups)), "p_value", "smd"]
    row = ["pressure, median [Q1, Q3]", *["125.0 [115.0, 136.0]"] * groups, "<0.001", "0.83"]
    latex = _render_sheet(Sheet((), header, [row], [], []), "Table 1")
    assert latex.count(r"\caption") == parts
    assert latex.count("136.0") == groups


def test_latex_escapes_every_special_character() -> None:
    for character in '\\&%$#_{}~^<>|"`[]*\n':
        assert escape(character) != character

    # Nothing of the text is left that TeX would interpret, once the escape sequences are removed.
    escaped = escape("".join([*MARKUP, r"\input{secret} ^^5c"]))
    literal = re.sub(r"\\text[a-z]+\{\}|\\[&%$#_{}]|\{[][*]?\}", "", escaped)
    assert not set(literal) & set("\\&%$#_{}~^<>[]*\r\n\0")
    assert MARKUP[1] not in make_hostile(MARKUP).to_latex()


def test_unwritable_file_is_a_config_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=tmp_path.name):
        MODEL.to_excel(tmp_path)


def test_print_shows_further_tables_within_120_columns() -> None:
    printed = str(STUDY)
    assert max(map(len, printed.splitlines())) <= 120
    assert all(heading in printed for heading in make_view(SURVIVAL).names)
    assert "== model / likelihood ratio tests ==" in printed
    assert "covariance" in printed and "0.0658153" not in printed

    complete = format_answer(make_view(STUDY), complete=True)
    assert "0.0658153" in complete and '"female"' in complete
