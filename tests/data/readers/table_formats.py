"""One small table, and a writer for each file format."""

import sqlite3
from contextlib import closing

import pytest

pd = pytest.importorskip("pandas")
pyreadstat = pytest.importorskip("pyreadstat")

FRAME = pd.DataFrame(
    {
        "age": range(40, 52),
        "dose": [1.234, 2.5, -0.125] * 4,
        "ward": ["north", "south"] * 6,
        "ill": [0, 1, 1] * 4,
    }
)


def write_sqlite(frame, path):
    with closing(sqlite3.connect(path)) as connection:
        frame.to_sql("visits", connection, index=False)


def write_stream(frame, path):
    import pyarrow as pa

    table = pa.table(frame)
    with pa.ipc.new_stream(str(path), table.schema) as writer:
        writer.write_table(table)


WRITERS = {
    "xlsx": lambda frame, path: frame.to_excel(path, index=False),
    "dta": lambda frame, path: frame.to_stata(path, write_index=False, version=118),
    "114.dta": lambda frame, path: frame.to_stata(path, write_index=False, version=114),
    "sav": pyreadstat.write_sav,
    "zsav": lambda frame, path: pyreadstat.write_sav(frame, path, compress=True),
    "xpt": pyreadstat.write_xport,
    "jsonl": lambda frame, path: frame.to_json(path, orient="records", lines=True),
    "jsonl.gz": lambda frame, path: frame.to_json(path, orient="records", lines=True),
    "json": lambda frame, path: frame.to_json(path, orient="records", indent=2),
    "feather": lambda frame, path: frame.to_feather(path),
    "arrows": write_stream,
    "parquet": lambda frame, path: frame.to_parquet(path),
    "sqlite": write_sqlite,
}
