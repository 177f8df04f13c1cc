"""Tables with row ids, the input of vertical FL."""

from __future__ import annotations

import tracemalloc
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

import hansa as hs
from hansa.data.readers import table as text_table
from hansa.data.readers.cells import typed
from hansa.data.readers.tokenizing import rows as csv_rows
from hansa.errors import DataError
from hansa.simulation.simulate import try_simulate

TABLE = "name,born,calls\nAda,1815,7.5\nBob,1999,2\nEve,1980,3\n"


@pytest.fixture
def accounts(tmp_path: Path) -> str:
    (tmp_path / "accounts.csv").write_text(TABLE)
    return f"csv:{tmp_path / 'accounts.csv'}"


def test_table_with_ids_needs_no_target_and_excludes_ids_from_features(accounts: str) -> None:
    table = hs.data.load(accounts, ids=["name", "born"], standardize="party")
    (rows,) = [hs.data.Columns({"telecom": table}).shard(0).train]
    assert table.features == ("calls",) and not rows.labelled
    assert rows.ids.tolist() == [["Ada", "1815"], ["Bob", "1999"], ["Eve", "1980"]]
    np.testing.assert_allclose([rows.x.mean(), rows.x.std()], [0, 1], atol=1e-6)


@pytest.mark.slow
def test_ids_are_read_in_bounded_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Holding all ids at once would take 80 bytes per row as Python strings, or 96 as fixed-width NumPy strings."""
    for module, name in (
        (csv_rows, "_BLOCK_CHARS"),
        (typed, "_CELLS_PER_CHUNK"),
        (text_table, "_IDS_PER_CHUNK"),
    ):
        monkeypatch.setattr(module, name, 1 << 9)
    path, rows = tmp_path / "long.csv", 10_000
    path.write_text("name,calls\n" + "".join(f"customer-{row:015},{row % 7}\n" for row in range(rows)))
    hs.data.load(f"csv:{path}?ids=name")  # imports
    tracemalloc.start()
    try:
        table = hs.data.load(f"csv:{path}?ids=name")
        assert tracemalloc.get_traced_memory()[1] < 180 * rows
    finally:
        tracemalloc.stop()
    assert table.ids is not None and table.ids[[0, -1]].tolist() == [f"customer-{row:015}" for row in (0, rows - 1)]


def test_codes_depend_on_standardization_moments() -> None:
    def codes(values: list[float], standardize: str) -> tuple[str, ...]:
        table = replace(hs.data.arrays([[x] for x in values], None, ids=range(len(values))), standardize=standardize)
        return hs.data.Columns({"telecom": table}).shard(0).codes

    assert codes([1.0, 2.0], "none") == codes([1.0, 4.0], "none") == ("",)
    assert codes([1.0, 2.0], "party") == codes([1.0, 2.0], "party") != codes([1.0, 4.0], "party")


def test_missing_or_invalid_ids_are_rejected(accounts: str, tmp_path: Path) -> None:
    with pytest.raises(DataError, match="have no ids"):
        hs.data.Columns({"bank": hs.data.load(accounts)})
    with pytest.raises(DataError, match="rows without targets need ids="):
        hs.data.arrays([[1.0]], None)
    with pytest.raises(DataError, match="ids must be 2 strings or integers, not float64"):
        hs.data.arrays([[1.0], [2.0]], None, ids=[0.5, 1.5])
    with pytest.raises(DataError, match="the rows of 'telecom' have no ids"):
        hs.data.Columns({"telecom": hs.data.load(accounts, target="calls")})
    (tmp_path / "accounts.csv").write_text(TABLE + ",1970,1\n")
    table = hs.data.load(accounts, ids="name")
    with pytest.warns(UserWarning, match=r"left out 1 of 4 rows whose id is empty.*line 5"):
        hs.simulate(hs.Plan(hs.vertical.PSI()), {"guest": table, "host": table})
    with pytest.raises(DataError, match=r"the id in .*line 5 is empty"):
        hs.simulate(hs.Plan(hs.vertical.PSI(), preparation={"missing": "error"}), {"guest": table, "host": table})


def test_missing_keep_preserves_nan(accounts: str, tmp_path: Path) -> None:
    (tmp_path / "accounts.csv").write_text(TABLE + "Kim,,4\nLea,1990,\n")
    table = hs.data.load(accounts, ids="name", missing="keep")
    np.testing.assert_array_equal(table.x[3:], [[np.nan, 4], [1990, np.nan]])
    with pytest.raises(DataError, match="choose missing=drop or missing=mean"):  # only a prediction accepts it
        strict = hs.Plan(hs.vertical.MPCRegression(), preparation={"missing": "error"})
        try_simulate(strict, {"guest": table, "host": hs.data.load(accounts, ids="name")})
    with pytest.raises(DataError, match="cannot be combined with standardize"):
        hs.data.arrays([[1.0], [2.0]], [0, 1], missing="keep", standardize="global")
    with pytest.raises(DataError, match="'0' is inf"):
        hs.data.arrays([[np.inf]], None, ids=["Ada"], missing="keep")
    parties = {"guest": hs.data.arrays([[1.0], [2.0]], [0, 1], ids=["Kim", "Lea"]), "host": table}
    error = try_simulate(hs.Plan(hs.vertical.VerticalRegression(security_level="toy")), parties).error
    assert "'host' has missing values" in str(error)
