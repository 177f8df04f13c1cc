"""The shortcuts for long linked tables give what the plain readers give."""

from collections import Counter

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import hansa as hs
from hansa.data.entry_points import calling_user_code
from hansa.data.read_context import ReadContext
from hansa.data.readers.cells.arrow_strings import parse_floats
from hansa.data.readers.cells.typed import DictionaryCells, NumberCells, count_cells
from hansa.data.readers.persons import number_persons
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.row_origins import RowOrigins
from hansa.data.readers.shared_options import parse_table_options
from hansa.data.readers.tokenizing import rows as csv_rows
from hansa.data.readers.tokenizing.text_columns import copy_cells
from hansa.errors import DataError

pytestmark = pytest.mark.filterwarnings("ignore:.*names nobody of the main table")

HEADER = "note,id,CRP,taken,filed,cost"
ROWS = [f'"a, b",{row % 3},{row}.5,03/04/2020,{13 + row % 9}/04/2020,2' for row in range(200)]
"""Only the column ``filed`` tells that the day comes first."""


@pytest.fixture
def read(tmp_path, monkeypatch):
    monkeypatch.setattr(csv_rows, "_HEAD_ROWS", 60)
    monkeypatch.setattr(csv_rows, "_CHARS_PER_COLUMN", 1)
    monkeypatch.setattr("hansa.data.readers.tokenizing.text_columns._ROWS_PER_PART", 40)

    def read(rows, columns, /, *, streams, **entry):
        monkeypatch.setattr(csv_rows, "_BLOCK_CHARS", 1200 if streams else 1 << 20)
        file = tmp_path / "labs.csv"
        file.write_text("\n".join([HEADER, *rows]))
        tables = {"labs": {"source": str(file), **entry}}
        main = hs.data.load(pd.DataFrame({"id": range(3), "age": 50}), person="id", tables=tables)
        try:
            table = main.raw.get_table().linked["labs"].read(["crp", "taken"])
            return table.names, table.persons.tolist(), [table[table.resolve(name)].to_list() for name in columns]
        except DataError as error:
            return str(error)

    return read


def test_a_skipped_column_still_settles_a_format(read):
    _, _, (taken, cost) = read(ROWS, ["taken", "cost"], streams=True)

    assert set(taken) == {np.datetime64("2020-04-03").astype(int)}
    assert cost[-1] is None


@pytest.mark.parametrize("column", ["crp", "taken"])
def test_screening_is_as_in_a_small_file(read, column):
    rows = ["a,1,high,,soon,x", *ROWS]
    with calling_user_code(ReadContext.for_unit("example")):
        assert read(rows, [column], streams=True) == read(rows, [column], streams=False)


@pytest.mark.slow(except_for=["100-note,id,CRP,taken,filed,cost-entry1"])
@pytest.mark.parametrize("entry", [{}, {"columns": {"crp": "2 * CRP", "taken": "taken"}}])
@pytest.mark.parametrize(
    ("position", "line"),
    [
        (0, ",,mg/L,,,EUR"),
        (100, HEADER),
        (100, ",,,,,"),
        (100, "lost,,,,,"),
        (100, '"two\nlines",1,2,,,'),
        (100, '"a"b,1,2,,,'),
        (100, "a,1,2,,,,surplus"),
        (100, "a,1,high,,,"),
        (200, "Total,,20000,,,400"),
        (200, "Source: the laboratory,,,,,"),
        (200, ",1,2,,,"),
    ],
)
@pytest.mark.filterwarnings("ignore:.*CRP is not a number")
def test_untidy_files_are_read_as_if_they_were_small(read, position, line, entry):
    rows = [*ROWS[:position], line, *ROWS[position:]]
    columns = ["crp", "taken"]
    assert read(rows, columns, streams=True, **entry) == read(rows, columns, streams=False, **entry)


@pytest.mark.parametrize("ids", [[5, 0, -3], [5, 9, 1], [5, 1, 5], [1, np.nan, 2], [0.0, -0.0, 1], [1.5, 1, 2]])
@pytest.mark.parametrize("marker", ["", "9"])
def test_numbers_identify_the_same_persons_as_their_text(ids, marker):
    def number(cells):
        table = RawTable({"id": cells}, RowOrigins.of("row", range(3)), ("file",))
        return number_persons(table, parse_table_options(person="id", na_values=marker)).tolist()

    cells = NumberCells(np.array(ids))
    assert number(cells) == number(list(cells))


@pytest.mark.parametrize("texts", [["12", "34", "12"], ["1", "", "9" * 15], ["9" * 20, "1"], ["-0", "1"], ["1e2", "3"]])
def test_digits_are_parsed_as_by_float(texts):
    parsed = parse_floats(pa.array(texts, pa.large_string()), np.array(texts) != "")
    assert parsed.tobytes() == np.array([float(text or "nan") for text in texts]).tobytes()


@pytest.mark.parametrize("texts", [["ab", "cd", "ab"], ["a ", "bc"], ["a\u00a0", "bcd"], ["", ""], ["abc", "d"]])
def test_cells_are_copied_and_counted_as_in_python(texts):
    cells = copy_cells(pa.array(["x", *texts], pa.large_string())[1:])

    assert list(cells) == [text.strip() for text in texts]
    assert count_cells(cells) == count_cells(DictionaryCells.encode(cells)) == Counter(cells)
