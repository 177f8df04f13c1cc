"""jobs/rows, jobs/sites and jobs/hub: how a job grows.

The first two run the plan of ``hansa init`` with three exact trees, on new nodes.
Time is the CPU time of the hub, the nodes and their workers from submission to model, so it includes reading and reviewing
the files. Memory is the peak anonymous memory of one node with all its workers, including their interpreters and libraries.
All sites read the same file, which spares the disk; each parses and caches it by itself.

jobs/hub measures only the hub, in the unedited plan. Its nodes share ten processes, since 60 real ones need over 10 GB.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa
from pyarrow import csv

import hansa as hs
from bench.federation import DATA, federation
from bench.figure import Disagreement, Figure, Size
from bench.jobs.nodes import HANSA, start_nodes, train_on_nodes
from bench.memory import PeakTreeMemory, list_process_tree, read_cpu_time
from bench.peers.deployed.services import Services, open_services

_COLUMNS: Final = 30
_TREES: Final = 3
_ROWS_PER_BLOCK: Final = 100_000
_SAMPLE_ROWS: Final = 2000
_LIGHT_PROCESSES: Final = 10
_TIMEOUT: Final = 3600.0
_MAX_LOSS: Final = math.log(2) - 0.01
"""The classes are balanced, so a model that has learned nothing has the loss log 2."""


class _Cost(NamedTuple):
    seconds: float
    node_bytes: int


class _HubCost(NamedTuple):
    seconds: float
    rounds: int


def measure_rows(size: Size) -> Iterator[Figure]:
    """Measure three sites with 100,000, one million and ten million rows each."""
    rows = size.of(100_000, 500)
    previous = None
    for name in ("jobs/rows/100000", "jobs/rows/1000000", "jobs/rows/10000000"):
        cost = _run_job(sites=3, rows=rows)
        if previous is not None:
            yield Figure(name, cost.seconds, "s", "a tenth of the rows", previous.seconds)
        yield Figure(f"{name}/memory", cost.node_bytes / 1e6, "MB", "the table in float32", 4 * _COLUMNS * rows / 1e6)

        previous = cost
        rows *= 10


def measure_sites(size: Size) -> Iterator[Figure]:
    """Measure 30 sites against 3, with 100,000 rows each."""
    rows = size.of(100_000, 500)
    few = _run_job(sites=3, rows=rows)
    many = _run_job(sites=size.of(30, 4), rows=rows)
    yield Figure("jobs/sites", many.seconds, "s", "3 sites", few.seconds)
    yield Figure("jobs/sites/memory", many.node_bytes / 1e6, "MB", "3 sites", few.node_bytes / 1e6)


def measure_hub(size: Size) -> Iterator[Figure]:
    """Measure the hub's CPU time for the default job at 60 sites against 6, with 1,000 rows each."""
    rows = size.of(1000, 300)
    few = asyncio.run(_run_on_light_nodes(size.of(6, 3), rows))
    many = asyncio.run(_run_on_light_nodes(size.of(60, 4), rows))
    yield Figure("jobs/hub", many.seconds, "s", "6 sites", few.seconds)

    # The job stops early, so the two may differ in their number of rounds.
    yield Figure("jobs/hub/round", many.seconds / many.rounds, "s", "6 sites", few.seconds / few.rounds)


async def _run_on_light_nodes(sites: int, rows: int) -> _HubCost:
    with open_services({}) as services:
        folder = services.folder
        for number in range(sites):
            write_table(folder / f"site-{number}.csv", rows, seed=number)
        plan_file = _init_plan(services)

        async with federation(folder) as deployed:
            await deployed.start_light_nodes(sites, _LIGHT_PROCESSES, folder, data=f"csv:{folder}/site-{{number}}.csv")
            before = _read_machine_time(deployed.hub.pid)
            operator = await asyncio.to_thread(hs.connect, folder / "hub")
            job = await asyncio.to_thread(operator.submit, plan_file, DATA, join_timeout=_TIMEOUT)
            status = await asyncio.to_thread(job.wait, timeout=_TIMEOUT, progress=False)
            seconds = _read_machine_time(deployed.hub.pid) - before

            if status != "completed":
                raise Disagreement(f"the run {status}: {job.view.cause}")
            result = await asyncio.to_thread(job.fetch)

    _require_learned(result.metrics["party_loss"])
    return _HubCost(seconds, rounds=result.history[-1].round)


def _run_job(sites: int, rows: int) -> _Cost:
    with open_services({}) as services:
        table = services.folder / "table"
        files = [services.folder / f"site-{number}.csv" for number in range(sites)]
        for file in files:
            file.symlink_to(table)

        # The author of a plan has a sample, and not the sites' rows.
        write_table(table, _SAMPLE_ROWS)
        plan_file = _write_plan(services)
        write_table(table, rows)
        start_nodes(services, files, admitted=["allow_exact_histograms"])

        machines = [services.get_pid(name) for name in ("hub", *(file.stem for file in files))]
        before = sum(map(_read_machine_time, machines))
        with PeakTreeMemory(machines[-1:]) as memory:
            _, loss = train_on_nodes(services, plan_file)
        seconds = sum(map(_read_machine_time, machines)) - before

    _require_learned(loss)
    return _Cost(seconds, memory.anonymous)


def _require_learned(loss: float) -> None:
    if not loss < _MAX_LOSS:
        raise Disagreement(f"the model has learned nothing: its test loss is {loss:.3f}")


def _init_plan(services: Services) -> Path:
    services.run("init", *HANSA, "init", "--data", "site-*.csv", "--target", "ill")
    return services.folder / "plan.toml"


def _write_plan(services: Services) -> Path:
    file = _init_plan(services)
    plan = file.read_text(encoding="utf-8")
    settings = f"[protocol]\nrounds = {_TREES}\npropose_trees = false\n"
    file.write_text(plan.replace("[protocol]\n", settings), encoding="utf-8")
    return file


def _read_machine_time(pid: int) -> float:
    try:
        return sum(read_cpu_time(process, with_ended_children=True) for process in list_process_tree(pid))
    except FileNotFoundError, ProcessLookupError:  # a worker has just ended, and its time has passed to its parent
        return _read_machine_time(pid)


def write_table(path: Path, rows: int, seed: int = 0) -> None:
    """Write 16 measurements with one to four decimals, four of them with gaps, 10 counts, 3 categories and a target."""
    block_rows = min(rows, _ROWS_PER_BLOCK)
    block = pa.table(_draw_rows(np.random.default_rng(seed), block_rows))
    csv.write_csv(block, path, csv.WriteOptions(quoting_style="none"))

    # Formatting is as slow as parsing, so a longer table repeats these rows.
    _, _, lines = path.read_bytes().partition(b"\n")
    with path.open("ab") as file:
        for _ in range(rows // block_rows - 1):
            file.write(lines)


def _draw_rows(rng: np.random.Generator, rows: int) -> dict[str, Any]:
    columns = {}
    normal = rng.normal(size=(16, rows))
    for number, values in enumerate(normal):
        gaps = rng.random(rows) < 0.05 if number >= 12 else None
        columns[f"measurement_{number}"] = pa.array((50 + 10 * values).round(1 + number % 4), mask=gaps)

    for number in range(10):
        columns[f"count_{number}"] = rng.integers(0, 4 << number, rows)

    for name, count in {"arm": 2, "stage": 4, "ward": 8}.items():
        levels = pa.array([f"{name}_{letter}" for letter in "abcdefgh"])
        columns[name] = levels.take(rng.integers(0, count, rows))

    is_ill = 2 * normal[0] + normal[1] * normal[2] + rng.logistic(size=rows) > 0
    columns["ill"] = pa.array(["no", "yes"]).take(is_ill.astype(np.int8))
    return columns
