"""The CSV reader detects encoding, compression and delimiter, and rejects other files with a hint."""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import zipfile
from pathlib import Path
from unicodedata import normalize

import pytest

from hansa.data.read_context import WITHOUT_DP
from hansa.data.readers.csv import CsvDialect, read_csv
from hansa.data.readers.raw_table import RawTable
from hansa.errors import DataError

TEXT = "âge,ville\n20,Liège\n\n21,Gent\n"
TABLE = {"âge": ["20", "21"], "ville": ["Liège", "Gent"]}


def make_zip(*names: str) -> bytes:
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for name in names:
            archive.writestr(name, TEXT.encode())
    return buffer.getvalue()


def to_lists(table: RawTable) -> dict[str, list[str]]:
    return {name: [*values] for name, values in table.columns.items()}


@pytest.mark.parametrize(
    ("name", "content", "layout"),
    [
        ("t.csv", TEXT.encode("utf-8-sig"), CsvDialect()),
        ("t.csv", TEXT.encode("utf-16"), CsvDialect()),
        ("t.csv", normalize("NFD", TEXT).encode(), CsvDialect()),
        ("t.csv", TEXT.encode("utf-32"), CsvDialect()),
        ("t.csv", TEXT.encode("cp1252"), CsvDialect()),
        ("t.csv", TEXT.encode("utf-16-le"), CsvDialect()),
        ("t.csv", TEXT.encode("utf-16-be"), CsvDialect()),
        ("t.csv", TEXT.encode("cp1252"), CsvDialect(encoding="cp1252")),
        ("t.csv", TEXT.encode("utf-8-sig"), CsvDialect(encoding="utf-8")),
        ("t.csv", TEXT.encode("utf-8-sig"), CsvDialect(encoding="cp1252")),
        ("t.csv", TEXT.encode("utf-16-le"), CsvDialect(encoding="utf-16")),
        ("t.csv.gz", gzip.compress(TEXT.encode(), mtime=0), CsvDialect()),
        ("t.csv", bz2.compress(TEXT.encode()), CsvDialect()),
        ("t.csv.xz", lzma.compress(TEXT.encode("utf-16")), CsvDialect()),
        ("t.zip", make_zip("t.csv"), CsvDialect()),
        ("t.csv", TEXT.replace(",", ";").encode(), CsvDialect()),
        ("t.csv", TEXT.replace(",", "|").encode(), CsvDialect()),
        ("t.tsv", TEXT.replace(",", "\t").encode(), CsvDialect()),
        ("t.csv", TEXT.replace(",", "\t").encode(), CsvDialect(delimiter="tab")),
        ("t.txt", TEXT.replace(",", "  \t ").encode(), CsvDialect(delimiter="space")),
        ("t.csv", ("sep=^\n" + TEXT.replace(",", "^")).encode(), CsvDialect()),
        ("t.csv", TEXT.replace("\n", "\r").encode(), CsvDialect()),
        ("t.csv", TEXT.replace("\n", ",\n").encode(), CsvDialect()),
        ("t.csv", (TEXT + "   \n,,,\n").encode(), CsvDialect()),
        ("t.csv", ("Patients 2024\n" + TEXT).encode(), CsvDialect(skiprows=1)),
        ("t.csv", TEXT.split("\n", 1)[1].encode(), CsvDialect(header=("âge", "ville"))),
    ],
)  # fmt: skip
def test_encodings_compressions_and_delimiters_give_same_table(
    tmp_path: Path, name: str, content: bytes, layout: CsvDialect
) -> None:
    (tmp_path / name).write_bytes(content)
    table = read_csv(tmp_path / name, layout, WITHOUT_DP)
    assert to_lists(table) == TABLE
    assert table.files == ("t",)


def test_line_numbers_include_skipped_rows(tmp_path: Path) -> None:
    (tmp_path / "t.csv").write_text("Patients 2024\nsep=,\n" + TEXT)
    origins = read_csv(tmp_path / "t.csv", CsvDialect(skiprows=1), WITHOUT_DP).origins
    assert [origins[row] for row in range(len(origins))] == ["t.csv, line 4", "t.csv, line 6"]


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_line_numbers_count_breaks_within_quotes(tmp_path: Path, end: str) -> None:
    (tmp_path / "t.csv").write_bytes('a,b\n"x\n\ny",1\n\n# note\nz,2\n'.replace("\n", end).encode())
    table = read_csv(tmp_path / "t.csv", CsvDialect(), WITHOUT_DP)
    assert (table.origins.number.tolist(), table.layouts[0].skipped_lines) == ([4, 7], (6,))


@pytest.mark.parametrize(("delimiter", "written"), [("¦", "¦"), ("space", " \t ")])
def test_unusual_delimiter_is_text_within_quotes(tmp_path: Path, delimiter: str, written: str) -> None:
    (tmp_path / "t.csv").write_text(f'a{written}b\n"x{delimiter[0]} y"{written}5"\n', "utf-8")
    table = read_csv(tmp_path / "t.csv", CsvDialect(delimiter=delimiter), WITHOUT_DP)
    assert to_lists(table) == {"a": [f"x{delimiter[0]} y"], "b": ['5"']}


def test_r_row_names_become_unnamed_column(tmp_path: Path) -> None:
    (tmp_path / "t.csv").write_text("age;dose\na;20;1,5\nb;21;2,5\n")
    assert to_lists(read_csv(tmp_path / "t.csv", CsvDialect(), WITHOUT_DP)) == {
        "": ["a", "b"],
        "age": ["20", "21"],
        "dose": ["1,5", "2,5"],
    }


@pytest.mark.parametrize(
    ("content", "layout", "message"),
    [
        (TEXT.encode("cp850"), CsvDialect(encoding="utf-8"), "line 1 is not utf-8; correct that line"),
        (TEXT.encode() + b"22,Li\xe8ge\n", CsvDialect(), "line 5 is not utf-8"),
        (TEXT.encode("utf-16-le"), CsvDialect(encoding="latin-1"), "NUL characters; try encoding=utf-16-le"),
        (TEXT.encode(), CsvDialect(encoding="utf8000"), "unknown encoding 'utf8000'"),
        (make_zip("a.csv", "b.csv"), CsvDialect(), "holds 2 files"),
        (make_zip("[Content_Types].xml", "xl/workbook.xml"), CsvDialect(), "an Excel workbook"),
        (b"PAR1xxxx", CsvDialect(), "use parquet:"),
        (gzip.compress(TEXT.encode(), mtime=0)[:-9], CsvDialect(), "cannot be decompressed"),
        (b"a,b,y\n1,2,0\n2,3,0\n3", CsvDialect(), "line 4: 1 fields"),
        (b'a,y\n1,0\n"1"2,0\n', CsvDialect(), "a field in line 3 begins with a quote"),
        (b'a,y\n1,no\n2,"no\n3,yes\n', CsvDialect(), "a field in line 3 begins with a quote"),
        (b'a,y\n1,no\n2,"no\n3,"yes"\n', CsvDialect(), "a field in line 3 begins with a quote"),
        (b"a,,y\n1,2,0\n", CsvDialect(), "column 2 has values but no name"),
        (TEXT.encode(), CsvDialect(delimiter=", "), "delimiter must be one character"),
        (TEXT.encode(), CsvDialect(skiprows=9), "has no rows"),
    ],
)  # fmt: skip
def test_invalid_files_are_rejected(tmp_path: Path, content: bytes, layout: CsvDialect, message: str) -> None:
    (tmp_path / "t.csv").write_bytes(content)
    with pytest.raises(DataError) as caught:
        read_csv(tmp_path / "t.csv", layout, WITHOUT_DP)
    assert message in str(caught.value)
