"""deployment/query: repeated queries on a hub and four nodes, which run as the commands ``hansa hub`` and ``hansa node``.

A query is the mean of one column under secure aggregation, and the nodes approve it automatically. Its time runs from the
submission to the answer in the analyst's process. The first query is not timed with the others, because it waits for the
nodes to import their libraries and to parse their files.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

import numpy as np

import hansa as hs
from bench.clock import time_interleaved
from bench.figure import Disagreement, Figure, Figures, Size
from examples.study import network
from hansa.analytics import Statistics
from hansa.deployment import client
from hansa.deployment.wire import api

_COLUMNS: Final = 10
_NODE_SETTINGS: Final = """\
[data.small]
source = "csv:small.csv"

[data.large]
source = "csv:large.csv"

[policy]
submitters = ["*"]
data = ["small", "large"]
protocols = ["analysis"]
approval = "automatic"
min_parties = 1
"""
_PLAN: Final = """\
name = "mean"
aggregation = [{ name = "clip", clip_norm = 1.0 }, { name = "secure_sum" }]

[protocol]
name = "analysis"
query = { name = "statistics", columns = ["x0"] }
"""


def measure(size: Size) -> Figures:
    """Time queries on small tables against importing NumPy, and on large tables against the first query on them.

    Raises:
        Disagreement: an answer is not the mean of the sites' rows.
    """
    repeats = size.of(9, 1)

    # Starting a node takes most of a smoke test's time. It has only one, which is too few for secure aggregation.
    aggregation = hs.mean() if size.quick else None
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        sites = [f"site-{number}" for number in range(size.of(4, 1))]
        small_mean = write_tables(folder, sites, "small", rows=200)
        large_mean = write_tables(folder, sites, "large", rows=size.of(1_000_000, 200))
        (folder / "mean.toml").write_text(_PLAN, encoding="utf-8")

        with start_federation(folder, sites):
            federation = hs.connect(folder / "hub")

            def ask(data: str, expected: float) -> None:
                answer = federation.ask(Statistics(columns=("x0",)), data, aggregation=aggregation, progress=False)
                if not np.isclose(answer["mean"]["x0"], expected):
                    raise Disagreement(f"the mean of {data} is not that of the pooled rows")

            steps = {"query": lambda: ask("small", small_mean), "numpy": _import_numpy}
            seconds = time_interleaved(steps, repeats, time.perf_counter)
            if not size.quick:
                seconds |= time_interleaved({"command": lambda: _ask_by_command(folder)}, 3, time.perf_counter)

            large_seconds = []
            for _ in range(size.of(4, 2)):
                start = time.perf_counter()
                ask("large", large_mean)
                large_seconds.append(time.perf_counter() - start)

    first, *later = large_seconds
    figures = [Figure("deployment/query", seconds["query"], "s", "importing NumPy", seconds["numpy"])]
    if "command" in seconds:
        figures.append(Figure("deployment/query/command", seconds["command"], "s", "importing NumPy", seconds["numpy"]))
    figures.append(Figure("deployment/query/million", float(np.median(later)), "s", "the first query", first))
    return figures


def write_tables(folder: Path, sites: list[str], name: str, rows: int) -> float:
    """Write a CSV file into each site's home, and return the mean of the column ``x0`` over all sites."""
    header = ",".join(f"x{column}" for column in range(_COLUMNS))
    repeats = max(1, rows // 10_000)  # formatting a million distinct rows would take longer than the measurement

    means = []
    for seed, site in enumerate(sites):
        values = np.random.default_rng(seed).normal(50.0, 10.0, (rows // repeats, _COLUMNS)).round(3)
        lines = "".join(",".join(map(str, row)) + "\n" for row in values.tolist())
        (folder / site).mkdir(mode=0o700, exist_ok=True)
        (folder / site / f"{name}.csv").write_text(f"{header}\n{lines * repeats}", encoding="ascii")
        means.append(values[:, 0].mean())

    return float(np.mean(means))


@contextmanager
def start_federation(folder: Path, sites: list[str]) -> Iterator[None]:
    """Run a hub and a node for each site, with their homes in a folder."""
    with ExitStack() as daemons:
        hub_arguments = ("hub", "--federation", "bench", "--listen", "127.0.0.1:0")
        daemons.enter_context(network.start_daemon(folder, "hub", *hub_arguments))
        operator = client.credentials_at(folder / "hub")

        for site in sites:
            client.join(folder / site, client.ask(operator, api.Invite(site), api.Invited).token)
            (folder / site / "node.toml").write_text(_NODE_SETTINGS, encoding="utf-8")
            daemons.enter_context(network.start_daemon(folder, site, "node"))
        yield


def _import_numpy() -> None:
    """Import NumPy as a user's shell would, and so without a limit on the threads that its BLAS starts."""
    environment = {name: value for name, value in os.environ.items() if not name.endswith("_NUM_THREADS")}
    subprocess.run([sys.executable, "-c", "import numpy"], env=environment, check=True)


def _ask_by_command(folder: Path) -> None:
    network.run_hansa(folder, "submit", "mean.toml", "--data", "small", "--fetch", "--home", "hub")
