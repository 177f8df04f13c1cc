"""data/linked: four variables of 100,000 people from 10 million measurements, against one query in DuckDB.

Hansa's time covers reading both files, the data version and the variables. DuckDB's query scans the measurements once. Each
side runs with one thread in a process of its own, which gives its peak memory. The measurements have either the four
columns that the variables read, or the twenty of OMOP.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from itertools import product
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import numpy as np

from bench.clock import time_interleaved
from bench.figure import Disagreement, Figure, Figures, Size
from bench.memory import require_proc
from hansa.core.study import Study
from hansa.data.site.binding import Binding
from hansa.data.site.request import DataRequest
from hansa.deployment.wire.data_version import VersionCheck
from hansa.deployment.worker.data.bound_data import read_bound_data

PEOPLE = 100_000
ROWS_PER_PERSON = 100
CONCEPTS = 20
YEAR_BEFORE = {"table": "measurement", "value": "value", "time": "day", "around": "index_date", "window": [-365, 0]}
VARIABLES = {
    take: {**YEAR_BEFORE, "take": take, "where": f"concept = {concept}"}
    for concept, take in enumerate(("first", "last", "mean", "count"), start=3_000_000)
}
QUERY = """
    SELECT
        arg_min(value, (day, value)) FILTER (concept = 3000000),
        arg_max(value, (day, -value)) FILTER (concept = 3000001),
        avg(value) FILTER (concept = 3000002),
        count(value) FILTER (concept = 3000003)
    FROM '{folder}/person.{scheme}' AS p
    LEFT JOIN (FROM '{folder}/measurement.{scheme}' WHERE concept BETWEEN 3000000 AND 3000003) AS m
        ON p.person_id = m.person_id AND day BETWEEN index_date - 365 AND index_date
    GROUP BY p.person_id
    ORDER BY p.person_id
"""


def measure(size: Size) -> Figures:
    """Measure the CPU time and the peak memory for each format.

    Raises:
        Disagreement: the variables differ from DuckDB's.
    """
    require_proc()
    figures = []
    with (
        tempfile.TemporaryDirectory() as folder,
        ProcessPoolExecutor(1, get_context("spawn"), max_tasks_per_child=1) as pool,
    ):
        for shape, scheme in product(("narrow", "wide"), ("parquet", "csv")):
            pool.submit(_write_tables, folder, scheme, size.of(PEOPLE, 100), shape == "wide").result()
            arguments = (folder, scheme, size.of(3, 1))
            values, seconds, memory = pool.submit(_observe, _run_hansa, *arguments).result()
            expected, duckdb_seconds, duckdb_memory = pool.submit(_observe, _run_duckdb, *arguments).result()
            if not np.allclose(values, expected, rtol=1e-12, equal_nan=True):
                raise Disagreement("the linked variables differ from DuckDB's")

            figures.append(Figure(f"data/linked/{shape}/{scheme}", seconds, "s", "DuckDB", duckdb_seconds))
            figures.append(Figure(f"data/linked/{shape}/{scheme}/memory", memory, "MB", "DuckDB", duckdb_memory))
    return figures


def _write_tables(folder: str, scheme: str, people: int, is_wide: bool) -> None:
    import pyarrow as pa
    from pyarrow import csv, parquet

    random = np.random.default_rng(0)
    rows = people * ROWS_PER_PERSON

    def draw_dates(count: int) -> Any:
        return pa.array(random.integers(16_000, 19_650, count, dtype=np.int32), pa.date32())

    person = {"person_id": np.arange(people), "index_date": draw_dates(people)}
    measurement = {
        "person_id": random.integers(people, size=rows),
        "concept": 3_000_000 + random.integers(CONCEPTS, size=rows),
        "day": draw_dates(rows),
        "value": random.normal(100, 20, rows).round(1),
    }
    if is_wide:
        measurement |= _make_other_columns(measurement, random)

    write = parquet.write_table if scheme == "parquet" else csv.write_csv
    for name, columns in (("person", person), ("measurement", measurement)):
        write(pa.table(columns), f"{folder}/{name}.{scheme}")


def _make_other_columns(measurement: dict[str, Any], random: np.random.Generator) -> dict[str, Any]:
    """Return the sixteen further columns of OMOP's measurement table, which no variable reads."""
    import pyarrow as pa

    kinds = measurement["concept"] % CONCEPTS
    rows = len(kinds)
    seconds = random.integers(86_400, size=rows).astype("timedelta64[s]")
    unused = ("measurement_time", "operator_concept_id", "value_as_concept_id", "visit_detail_id")
    return {
        "measurement_id": np.arange(rows),
        "measurement_datetime": np.asarray(measurement["day"]) + seconds,
        "measurement_type_concept_id": np.full(rows, 32_856),
        **dict.fromkeys(unused, pa.nulls(rows, pa.int64())),
        "unit_concept_id": 8_500 + kinds,
        "range_low": 60.5 + kinds,
        "range_high": 120.5 + kinds,
        "provider_id": random.integers(2_000, size=rows),
        "visit_occurrence_id": 10 * measurement["person_id"] + random.integers(10, size=rows),
        "measurement_source_value": pa.array([f"Analyte {kind}, serum" for kind in range(CONCEPTS)]).take(kinds),
        "measurement_source_concept_id": 40_000_000 + kinds,
        "unit_source_value": pa.array(["mg/dL", "mmol/L", "%", "U/L"]).take(kinds % 4),
        "value_source_value": pa.array(measurement["value"]).cast(pa.string()),
    }


def _observe(run: Callable[[str, str], Any], folder: str, scheme: str, repeats: int) -> tuple[Any, float, float]:
    """Return a function's result, its CPU time in seconds, and the peak resident memory of this process in MB."""
    results = []
    seconds = time_interleaved({"run": lambda: results.append(run(folder, scheme))}, repeats)

    peak_kib = Path("/proc/self/status").read_text(encoding="ascii").partition("VmHWM:")[2].split()[0]
    return results[0], seconds["run"], int(peak_kib) * 1024 / 1e6


def _run_hansa(folder: str, scheme: str) -> Any:
    tables = {"measurement": f"{folder}/measurement.{scheme}"}
    binding = Binding(f"{folder}/person.{scheme}", person="person_id", tables=tables)
    request = DataRequest(study=Study.from_dict({"variables": VARIABLES}), form="table")

    table = read_bound_data(binding, VersionCheck("00", "", ()), request).site.get_query_shard().table
    assert table is not None
    return [table.take_all()[name].to_float64() for name in VARIABLES]


def _run_duckdb(folder: str, scheme: str) -> Any:
    import duckdb

    with duckdb.connect(config={"threads": 1, "autoinstall_known_extensions": False}) as connection:
        connection.execute("SET enable_progress_bar = false")
        columns = connection.sql(QUERY.format(folder=folder, scheme=scheme)).fetchnumpy()
    return [np.ma.filled(column.astype(float), np.nan) for column in columns.values()]
