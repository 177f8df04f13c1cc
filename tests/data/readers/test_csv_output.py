"""Text stays text in every CSV file that Hansa writes."""

import csv
import io
import re
from pathlib import Path

import pytest

import hansa as hs
from hansa.core.csv_output import format_csv, unescape_cell
from hansa.data.read_context import WITHOUT_DP
from hansa.data.readers.formats.files import read_files
from hansa.data.readers.table_options import TableOptions

FORMULAS = ["=1+1", "+1+cmd|x!A0", "-2+3", "@SUM(A1)", "\t=1", "\r=1", " =1", "-", "'=1", "+4915112345"]


def parse(text):
    return [*csv.reader(io.StringIO(text, newline=""))]


@pytest.mark.parametrize("text", FORMULAS)
def test_formula_is_guarded_in_header_and_cells(text):
    assert parse(format_csv([text], [[text]])) == [[f"'{text}"]] * 2
    assert unescape_cell(f"'{text}") == text


@pytest.mark.parametrize("value", [-1, -1.5e-9, "-3.0", "+49", "-3,5", "'t Zand", "'-5", "a\r=1", "é"])
def test_numbers_and_other_text_are_unchanged(value):
    assert parse(format_csv(["a"], [[value]]))[1:] == [[str(value)]]
    assert unescape_cell(str(value)) == str(value)


def test_ids_and_names_round_trip(tmp_path):
    ids = ["=1+1", "'=1+1", "@ann", "'t Zand"]
    (path := tmp_path / "t.csv").write_text(format_csv(["id", "=x"], [[name, -1] for name in ids]))
    (table,) = read_files([path], TableOptions("", ids=("id",)), "csv", {}, WITHOUT_DP)
    assert ([*table.columns], [*table.columns["id"]]) == (["id", "=x"], ids)


def test_no_other_module_writes_csv():
    pattern = re.compile(r"csv\.(?:writer|DictWriter)|from csv import|\.(?:to|write)_csv\(|savetxt|text/csv")
    files = [path for suffix in ("py", "js") for path in Path(hs.__file__).parent.rglob(f"*.{suffix}")]
    downloads = ["answers.py", "run_routes.py"]  # they serve the text of result_table, which uses format_csv
    assert {path.name for path in files if pattern.search(path.read_text("utf-8"))} == {"csv_output.py", *downloads}
