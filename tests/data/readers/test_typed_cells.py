"""Data frames and Parquet files keep their types, and a fitted preprocessor repeats their encoding."""

from __future__ import annotations

import json
import sys
from datetime import date
from decimal import Decimal

import numpy as np
import pytest

import hansa as hs
from hansa.data.readers.cells.typed import TypedCells
from hansa.errors import DataError

pd = pytest.importorskip("pandas")
pa = pytest.importorskip("pyarrow")

MOMENTS = pd.to_datetime(["1970-01-02 13:00", None, "1970-01-03 01:00"])
COLUMNS = {
    "int64": (np.array([2**62 + 1, 2, 3]), "integer", [2**62 + 1, 2, 3]),
    "uint64": (np.array([2**62 + 1, 2, 3], np.uint64), "integer", [2**62 + 1, 2, 3]),
    "nullable": (pd.array([2**62 + 1, None, 3], "Int64"), "integer", [2**62 + 1, None, 3]),
    "arrow": (pd.array([1, None, 3], "int16[pyarrow]"), "integer", [1, None, 3]),
    "float32": (np.array([0.1, np.nan, 2], np.float32), "real", [float(np.float32(0.1)), None, 2]),
    "Float64": (pd.array([0.1, None, 1e-300], "Float64"), "real", [0.1, None, 1e-300]),
    "bool": ([True, False, True], "integer", [1, 0, 1]),
    "boolean": (pd.array([True, None, False], "boolean"), "integer", [1, None, 0]),
    "decimal": ([Decimal("0.10"), None, Decimal("1234567.89")], "real", [0.1, None, 1234567.89]),
    "date": ([date(1970, 1, 2), None, date(1969, 12, 31)], "date", [1, None, -1]),
    "timestamp": (MOMENTS, "date", [37 / 24, None, 49 / 24]),
    "zoned": (MOMENTS.tz_localize("Europe/Paris"), "date", [1.5, None, 2]),
    "string": (["b", None, " a"], "string", ["b", None, "a"]),
    "category": (pd.Categorical(["b", None, "a"], ["z", "b", "a"]), "string", ["b", None, "a"]),
    "coded": (pd.Categorical([5, None, 7]), "integer", [5, None, 7]),
}


@pytest.fixture(params=["pandas", "arrow", "parquet"])
def convert(request, tmp_path):
    def to_source(frame):
        if request.param == "parquet":
            frame.to_parquet(tmp_path / "t.parquet")
            return f"parquet:{tmp_path / 't.parquet'}"
        return pa.table(frame) if request.param == "arrow" else frame

    return to_source


def test_columns_keep_their_types(convert):
    frame = pd.DataFrame({name: values for name, (values, _, _) in COLUMNS.items()}).assign(y=[0, 1, 0])
    data = hs.data.load(convert(frame), target="y", missing="mean")
    for name, (_, kind, values) in COLUMNS.items():
        assert (data.raw.table[name].kind, data.raw.table[name].to_list()) == (kind, values), name
    np.testing.assert_array_equal(hs.data.Preprocessor.of(data).transform(frame), data.x)


def test_numbers_and_dates_are_never_formatted(convert, monkeypatch):
    monkeypatch.setattr(TypedCells, "__iter__", None)
    frame = pd.DataFrame({name: COLUMNS[name][0] for name in ("nullable", "float32", "boolean", "zoned")})
    assert hs.data.load(convert(frame.assign(y=[0, 1, 0])), target="y", missing="mean").x.shape == (3, 4)


def test_ordinal_codes_follow_an_ordered_categorical(convert):
    grade = pd.Categorical(["high", "low", "medium"], ["low", "medium", "high"], ordered=True)
    data = hs.data.load(convert(pd.DataFrame({"grade": grade, "y": [0, 1, 0]})), target="y", categories="ordinal")
    assert data.x[:, 0].tolist() == [2, 0, 1]


def test_pandas_frame_needs_no_pyarrow_and_is_copied(monkeypatch):
    frame = pd.DataFrame({"dose": [0.1, 0.2], "arm": pd.array(["a", "b"], object), "y": [0, 1]})
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "pyarrow", None)
        data = hs.data.load(frame, target="y")
    frame.iloc[0, 0] = 9
    assert data.raw.table["dose"].to_list() == [0.1, 0.2]


def test_preprocessor_survives_json_and_fits_nothing_on_new_rows(tmp_path):
    frame = pd.DataFrame({"seen": MOMENTS, "arm": ["a", "b", "c"], "dose": [1.0, np.nan, 5.0], "y": [0, 1, 0]})
    data = hs.data.load(frame, target="y", missing="mean", standardize="global")
    with pytest.raises(DataError, match="partition"):
        hs.data.Preprocessor.of(data)
    federated = data.partition(hs.data.IID(), parties=1, test=0.0)
    fitted = hs.data.Preprocessor(json.loads(json.dumps(hs.data.Preprocessor.of(federated).to_dict())))
    x = fitted.transform(frame)
    np.testing.assert_allclose(np.sort(x, axis=0), np.sort(federated.shard(0).train.x, axis=0), atol=1e-5)
    frame[1:].to_csv(tmp_path / "new.csv", index=False)
    np.testing.assert_array_equal(fitted.transform(str(tmp_path / "new.csv")), x[1:])


@pytest.mark.parametrize("standardize", ["global", "party"])
@pytest.mark.parametrize("unit", [1e-200, 1e-50, 1e-15, 1e39, 1e200])
def test_standardized_features_do_not_depend_on_the_unit(unit, standardize):
    x, y = np.stack([np.arange(40.0) - 10, np.where(np.arange(40) % 2, 0.3, 0.1 + 0.2)], 1), np.arange(40) % 2
    frame = pd.DataFrame(x * [unit, 1], columns=["a", "b"]).assign(y=y)
    loaded = hs.data.load(frame, target="y", standardize=standardize)
    datasets = [hs.data.arrays(values, y, standardize=standardize) for values in (x, x * [unit, 1])]
    expected, *others = (data.partition(hs.data.IID(), parties=2).shard(1).train.x for data in (*datasets, loaded))
    np.testing.assert_allclose(others, [expected] * 2, atol=1e-5)
    np.testing.assert_allclose(expected[:, 1], 0, atol=1e-9)
