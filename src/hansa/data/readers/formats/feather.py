"""Read Feather and Arrow IPC files and streams."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from hansa.data.readers.arrow import read_frame
from hansa.data.readers.formats.columns import import_library
from hansa.data.readers.raw_table import RawTable
from hansa.data.readers.table_options import TableOptions
from hansa.errors import DataError


def read_feather(path: Path, options: TableOptions) -> RawTable:
    """Read one file in the Feather format (version 1 or 2) or the Arrow IPC streaming format."""
    pa, feather = (import_library(name, f"reading {path}", "parquet") for name in ("pyarrow", "pyarrow.feather"))
    try:
        with pa.OSFile(str(path)) as file:
            is_stream = file.read(4) == b"\xff\xff\xff\xff"
            file.seek(0)
            table = pa.ipc.open_stream(file).read_all() if is_stream else feather.read_table(file)
    except (pa.ArrowException, OSError, ValueError) as error:
        raise DataError(f"{path} cannot be read as Feather or Arrow IPC: {error}") from error
    return replace(read_frame(table, options.drop, path.name), files=(path.stem,))
