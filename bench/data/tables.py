"""data/tables: CPU time and peak memory of loading a CSV file, against ``pandas.read_csv``.

Files of 100,000 rows, with the kinds of columns that users have, are read alternately with pandas in this process. The
larger ones are each read in a process of their own, whose time excludes importing Hansa or pandas. Hansa's time includes
imputation and one-hot encoding. The growth with the columns is measured at 2,000 rows, and at four, where the fixed cost
of a column is all that counts.
"""

from __future__ import annotations

import importlib.util
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np

from bench.figure import Disagreement, Figure, Figures, Size, Unavailable
from bench.memory import require_proc

_ROOT: Final = Path(__file__).parents[2]
_SUITE: Final = "data/tables"
_BASELINE: Final = "pandas.read_csv"
_OPTIONS: Final[dict[str, Any]] = {"target": "y", "missing": "mean"}
_DISTINCT_ROWS: Final = 10_000
"""In a file of only numbers and categories, a block of this many rows repeats. No reader exploits that."""
_MIXED: Final = {"real": 14, "gappy": 4, "count": 8, "region": 3}


@dataclass(frozen=True)
class _Shape:
    """A kind of CSV file.

    Args:
        kinds: the number of columns of each kind of :func:`_draw_cells`. A label is added.
        is_european: whether it has semicolons, decimal commas and CRLF.
        is_repetitive: whether a block of rows repeats, which makes the file faster to write.
        pandas_options: what pandas must be told. Hansa detects all of it.
    """

    kinds: Mapping[str, int]
    is_european: bool = False
    is_repetitive: bool = True
    pandas_options: Mapping[str, Any] = field(default_factory=dict)


_SHAPES: Final = {
    "": _Shape(_MIXED),
    "/numbers": _Shape({"real": 30}),
    "/wide": _Shape({kind: 4 * count for kind, count in _MIXED.items()}),
    "/signed": _Shape({"real": 1, "signed": 15}),
    "/missing": _Shape({"real": 1, "sparse": 15}),
    "/text": _Shape({"real": 2, "text": 10}),
    "/ids": _Shape({"id": 1, "real": 10, "text": 1}, is_repetitive=False),
    "/dates": _Shape(
        {"real": 6, "date": 3, "timestamp": 1},
        is_repetitive=False,
        pandas_options={"parse_dates": ["date0", "date1", "date2", "timestamp0"]},
    ),
    "/dates/local": _Shape(
        {"real": 6, "local_date": 3},
        pandas_options={"parse_dates": ["local_date0", "local_date1", "local_date2"], "date_format": "%d.%m.%Y"},
    ),
    "/commas": _Shape(
        {"real": 1, "signed": 11}, is_european=True, is_repetitive=False, pandas_options={"sep": ";", "decimal": ","}
    ),
    "/digits": _Shape({"real": 1, "precise": 17, "count": 8, "region": 3}),
    "/exponents": _Shape({"real": 1, "scientific": 9}),
}


def measure(size: Size) -> Figures:
    """Load CSV files of 100,000 rows in several shapes, and then the first with ten times the rows."""
    require_proc()
    if importlib.util.find_spec("pandas") is None:
        raise Unavailable("pandas is not installed")

    with tempfile.TemporaryDirectory(prefix="hansa-bench-") as folder:
        path = Path(folder, "table.csv")
        return [*_measure_shapes(path, size), *_measure_widths(path, size), *_measure_growth(path, size)]


def _measure_shapes(path: Path, size: Size) -> Figures:
    repeats = size.of(3, 1)
    figures = []
    for suffix, shape in _SHAPES.items():
        _write_table(path, size.of(100_000, 200), shape)
        figures.append(_compare_loads(_SUITE + suffix, path, shape, repeats))

    return figures


def _compare_loads(name: str, path: Path, shape: _Shape, repeats: int) -> Figure:
    """Time both readers on a file, after checking that they read the same numbers."""
    import pandas as pd

    import hansa as hs
    from bench.clock import time_interleaved

    options = _OPTIONS | {"drop": "id0"} if "id" in shape.kinds else _OPTIONS
    loads: dict[str, Callable[[], Any]] = {
        "hansa": partial(hs.data.load, f"csv:{path}", **options),
        "pandas": partial(pd.read_csv, path, **shape.pandas_options),
    }

    table = loads["hansa"]().raw.table
    for column, expected in loads["pandas"]().select_dtypes("number").items():
        if not np.allclose(table[column].to_float64(), expected, rtol=1e-14, atol=0, equal_nan=True):
            raise Disagreement(f"Hansa and pandas read different values in {column}")

    seconds = time_interleaved(loads, repeats)
    return Figure(name, seconds["hansa"], "s", _BASELINE, seconds["pandas"])


def _measure_growth(path: Path, size: Size) -> Figures:
    rows = size.of(100_000, 200)
    _write_table(path, rows, _Shape(_MIXED))
    small = _run("hansa", path)

    _write_table(path, 10 * rows, _Shape(_MIXED))
    long = _run("hansa", path)
    pandas = _run("pandas", path)
    frame = _run("frame", path)
    if not np.allclose([long["sum"], frame["sum"]], pandas["sum"], rtol=1e-5):
        raise Disagreement("Hansa and pandas read different values")

    return [
        Figure(f"{_SUITE}/million", long["seconds"], "s", _BASELINE, pandas["seconds"]),
        Figure(f"{_SUITE}/memory", long["peak"], "MB", _BASELINE, pandas["peak"]),
        Figure(f"{_SUITE}/frame", frame["seconds"], "s", _BASELINE, pandas["seconds"]),
        Figure(f"{_SUITE}/rows", long["seconds"], "s", "a tenth of the rows", small["seconds"]),
    ]


def _measure_widths(path: Path, size: Size) -> Figures:
    """Load a table of thousands of columns, and compare tables with those of a tenth of their columns."""
    import hansa as hs
    from bench.clock import time_interleaved

    repeats = size.of(3, 1)
    narrow_path = path.with_name("narrow.csv")
    loads = {
        "wide": partial(hs.data.load, f"csv:{path}", **_OPTIONS),
        "narrow": partial(hs.data.load, f"csv:{narrow_path}", **_OPTIONS),
    }

    figures = []
    for suffix, rows, columns in [
        ("/columns/short", 4, size.of(30_000, 100)),
        ("/columns", size.of(2_000, 20), size.of(3_000, 100)),
    ]:
        shape = _Shape({"real": columns})
        _write_table(path, rows, shape)
        _write_table(narrow_path, rows, _Shape({"real": columns // 10}))
        seconds = time_interleaved(loads, repeats)
        figures.append(Figure(_SUITE + suffix, seconds["wide"], "s", "a tenth of the columns", seconds["narrow"]))

    return [*figures, _compare_loads(f"{_SUITE}/thousands", path, shape, repeats)]


def _write_table(path: Path, rows: int, shape: _Shape) -> None:
    rng = np.random.default_rng(0)
    distinct_rows = min(rows, _DISTINCT_ROWS) if shape.is_repetitive else rows

    columns = {}
    for kind, count in shape.kinds.items():
        for index in range(count):
            columns[f"{kind}{index}"] = _draw_cells(rng, kind, index, distinct_rows)
    columns["y"] = list(map(str, rng.integers(0, 2, distinct_rows).tolist()))

    header = ",".join(columns) + "\n"
    block = "".join(",".join(row) + "\n" for row in zip(*columns.values(), strict=True))
    text = header + block * (rows // distinct_rows)
    if shape.is_european:
        text = text.replace(",", ";").replace(".", ",").replace("\n", "\r\n")
    path.write_text(text, encoding="utf-8", newline="")


def _draw_cells(rng: np.random.Generator, kind: str, index: int, rows: int) -> list[str]:
    """Return the cells of a column. Its index among those of its kind varies the width of its numbers."""
    reals = rng.normal(50, 20, rows).tolist()
    moments = np.datetime64("2015-01-01T00:00:00") + rng.integers(0, 3000 * 86400, rows)
    days = moments.astype("datetime64[D]")

    cells: Any
    match kind:
        case "real":
            cells = [f"{value:.4f}" for value in reals]
        case "precise":
            cells = [f"{value:.17g}" for value in reals]
        case "scientific":
            cells = [f"{value:.18e}" for value in rng.normal(0, 1, rows).tolist()]
        case "gappy":
            cells = np.where(rng.random(rows) < 0.05, "", [f"{value:.4f}" for value in reals])
        case "sparse":
            cells = np.where(rng.random(rows) < 0.2, "NA", [str(round(value, 3)) for value in reals])
        case "signed":
            cells = rng.normal(0, 10 ** (index % 6), rows).round(1 + index % 5)
        case "count":
            cells = rng.integers(0, 10 ** (1 + index % 4), rows)
        case "region":
            cells = rng.choice(["north", "south", "east", "west"], rows)
        case "text":
            cells = rng.choice(["north", "south east", '"Doe, J"', "west", "central area"], rows)
        case "id":
            cells = [f"P-{number:07}" for number in rng.permutation(rows).tolist()]
        case "date":
            cells = days
        case "local_date":
            cells = [f"{day:%d.%m.%Y}" for day in days.tolist()]
        case "timestamp":
            cells = moments
        case _:
            raise ValueError(f"unknown kind of column: {kind}")

    return cells if isinstance(cells, list) else list(map(str, cells.tolist()))


def _run(reader: str, path: Path) -> dict[str, float]:
    """Return the faster of two loads, because the cost of page faults varies widely."""
    command = [sys.executable, "-m", "bench.data.tables", reader, str(path)]
    repeats = 2 if path.stat().st_size > 1 << 22 else 1
    runs = [subprocess.run(command, cwd=_ROOT, check=True, capture_output=True).stdout for _ in range(repeats)]
    return dict(min(map(json.loads, runs), key=lambda run: run["seconds"]))


def _load(reader: str, path: str) -> dict[str, float]:
    """Load a table in this process; ``frame`` is Hansa on the data frame that pandas has read."""
    if reader in ("pandas", "frame"):
        import pandas as pd

    if reader == "pandas":
        load = partial(pd.read_csv, path)
    else:
        import hansa as hs

        load = partial(hs.data.load, pd.read_csv(path) if reader == "frame" else f"csv:{path}", **_OPTIONS)

    start = time.process_time()
    table = load()
    seconds = time.process_time() - start
    status = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text(encoding="ascii").splitlines())
    first = table["real0"].to_numpy() if reader == "pandas" else table.x[:, 0]
    peak = int(status["VmHWM"].split()[0]) * 1024 / 1e6

    return {"seconds": seconds, "peak": peak, "sum": float(first.sum(dtype=np.float64))}


if __name__ == "__main__":
    print(json.dumps(_load(*sys.argv[1:3])))
