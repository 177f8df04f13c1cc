"""Oversized tables fail early with a remedy, and the environment can raise each limit."""

from __future__ import annotations

import bz2
import gzip
import lzma
import zipfile

import numpy as np
import pytest

import hansa as hs
from hansa.data.readers import limits
from hansa.data.readers.tokenizing import rows as csv_rows
from hansa.errors import DataError

TEXT = b"a,b,y\n" + b"1,2,0\n3,4,1\n" * 1000


def write_compressed(folder, kind):
    path = folder / f"table.{kind}"
    if kind == "zip":
        with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
            archive.writestr("table.csv", TEXT)
    elif kind == "npz":
        np.savez_compressed(path, x=np.zeros((2000, 2)), y=np.arange(2000) % 2)
        return f"npz:{path}"
    elif kind == "parquet":
        pytest.importorskip("pyarrow")
        pytest.importorskip("pandas").DataFrame({"a": np.zeros(2000), "y": np.arange(2000) % 2}).to_parquet(path)
        return f"parquet:{path}?target=y"
    else:
        path.write_bytes({"gz": gzip, "bz2": bz2, "xz": lzma}[kind].compress(TEXT))
    return f"csv:{path}?target=y"


@pytest.mark.parametrize("kind", ["gz", "bz2", "xz", "zip", "npz", "parquet"])
def test_decompressed_size_is_limited(tmp_path, monkeypatch, kind):
    source = write_compressed(tmp_path, kind)
    monkeypatch.setattr(limits, "get_memory_limit", lambda: 16_000)
    with pytest.raises(DataError, match=rf"table\.{kind} decompresses to more than .*HANSA_MAX_DECOMPRESSED_BYTES"):
        hs.data.load(source)
    monkeypatch.setenv("HANSA_MAX_DECOMPRESSED_BYTES", "1e6")
    assert len(hs.data.load(source)) == 2000


@pytest.mark.parametrize(
    ("variable", "value", "content", "message"),
    [
        ("HANSA_MAX_COLUMNS", "2", "a,b,y\n1,2,0\n", "has 3 columns, more than the limit of 2"),
        ("HANSA_MAX_COLUMNS", "2000", "a,y\n1,0\n" + "," * 5000, "has 5,001 columns"),
        ("HANSA_MAX_COLUMNS", "2", "a,y\nx,0\ny,1\nz,1\n", "3 rows of 3 features.*drop=a"),
        ("HANSA_MAX_FEATURE_BYTES", "30", "a,y\nx,0\ny,1\nz,1\n", "36 bytes.*categories=ordinal"),
        ("HANSA_MAX_LINE_LENGTH", "2000", "a,y\n" + "1" * 5000 + ",0\n", "a line of more than 2,000 bytes"),
        ("HANSA_MAX_FIELD_LENGTH", "", "a,y\n" + "x" * 200_000 + ",0\n", "field limit"),
        ("HANSA_MAX_COLUMNS", "many", "a,y\n1,0\n", "must be a positive number"),
    ],
    ids=["columns", "fields", "features", "one-hot", "line", "field", "invalid"],
)
def test_limit_names_its_variable(tmp_path, monkeypatch, variable, value, content, message):
    (tmp_path / "t.csv").write_text(content)
    monkeypatch.setenv(variable, value)
    with pytest.raises(DataError, match=message) as caught:
        hs.data.load(f"csv:{tmp_path / 't.csv'}?target=y")
    assert variable in str(caught.value)


def test_memory_error_becomes_a_data_error(tmp_path, monkeypatch):
    (tmp_path / "t.csv").write_bytes(TEXT)
    monkeypatch.setattr(csv_rows, "split_block", lambda *_: np.empty(2**50))
    with pytest.raises(DataError, match=r"t\.csv does not fit in memory"):
        hs.data.load(f"csv:{tmp_path / 't.csv'}?target=y")


def test_hint_for_a_wide_table_is_short(tmp_path):
    names = [f"gene{index}" for index in range(1500)]
    (tmp_path / "t.csv").write_text(",".join([*names, "outcome"]) + "\n" + "1," * len(names) + "0\n")
    with pytest.raises(DataError, match="did you mean 'outcome'") as caught:
        hs.data.load(f"csv:{tmp_path / 't.csv'}?target=outcom")
    assert len(str(caught.value)) < 2000
