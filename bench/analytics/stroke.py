"""analytics/stroke: the 26 analyses of the International Stroke Trial at four sites, against R on the pooled rows.

Hansa runs through the command line at its defaults, so every time includes the start of Python. On nodes it runs
from ``hansa submit``, through the four owners' ``hansa approve``, to the end of ``hansa fetch``.
"""

from __future__ import annotations

import contextlib
import csv
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from bench.figure import Disagreement, Figure, Figures, Size, Unavailable
from bench.memory import list_process_tree, read_cpu_time, require_proc
from bench.public_data import find_data
from tests.releases.harness import wait_for
from tests.releases.live import CURRENT, Federation

STUDY: Final = "stroke"
_FURTHER_ANALYSES: Final = "# 2. What such a paper"
"""From this text on, the study's R script has analyses that its plan lacks."""


class Clock(NamedTuple):
    """Seconds of wall time, and of the CPU time of all processes that the benchmark has started."""

    wall: float
    cpu: float

    @staticmethod
    def read() -> Clock:
        """Return the current readings."""
        cpu = -read_cpu_time(os.getpid())
        for pid in list_process_tree(os.getpid()):
            with contextlib.suppress(OSError):  # it has just exited
                cpu += read_cpu_time(pid, with_ended_children=True)
        return Clock(time.perf_counter(), cpu)

    def measure_elapsed(self) -> Clock:
        """Return the time since this reading."""
        now = Clock.read()
        return Clock(now.wall - self.wall, now.cpu - self.cpu)


def measure_rehearsal(size: Size) -> Figures:
    """Time ``hansa analyze``."""
    return _compare_with_r("analytics/stroke", _rehearse, size)


def measure_nodes(size: Size) -> Figures:
    """Time the study on a hub and four new nodes."""
    return _compare_with_r("analytics/stroke_nodes", _run_on_nodes, size)


def _compare_with_r(name: str, run: Callable[[Path], Clock], size: Size) -> Figures:
    """Return the wall time of ``run`` against R's.

    Raises:
        Unavailable: the study, R or one of the script's packages is missing.
    """
    require_proc()
    find_data(STUDY)  # fail before anything is set up
    if size.quick:
        raise Unavailable("the stroke study has no quick size")

    pooled = _run_r()
    with tempfile.TemporaryDirectory() as scratch:
        federated = run(_prepare(Path(scratch, "study")))
    return [Figure(name, federated.wall, "s", "R, pooled rows", pooled.wall)]


def _prepare(folder: Path) -> Path:
    """Write the plan into a new folder, and compile Hansa, as its installation would."""
    subprocess.run([sys.executable, "-m", "compileall", "-q", CURRENT.source], check=True)

    folder.mkdir()
    (folder / "data").symlink_to(find_data(STUDY, "data"))
    (folder / "study.toml").write_text(find_data(STUDY, "study.toml").read_text())
    return folder


def _run_hansa(folder: Path, *words: str) -> str:
    """Return what a command prints."""
    command = [sys.executable, "-m", "hansa", *words]
    done = subprocess.run(command, cwd=folder, env=CURRENT.env, capture_output=True, text=True, check=False)
    if done.returncode:
        raise Disagreement(f"hansa {words[0]} failed: {done.stderr}")
    return done.stdout


def _rehearse(folder: Path) -> Clock:
    start = Clock.read()
    answer = json.loads(_run_hansa(folder, "analyze", "study.toml", "--json"))
    elapsed = start.measure_elapsed()

    _require_agreement(list(answer["tables"]["primary"]["columns"]["coefficient"].values()))
    return elapsed


def _run_on_nodes(folder: Path) -> Clock:
    sites = {file.stem: file for file in sorted(find_data(STUDY).glob("data/*.csv"))}
    with Federation(folder) as federation:
        federation.start_hub(CURRENT)
        _run_hansa(folder, "invite", *sites, "submitter/ada", "--home", "hub")
        for name in ("ada", *sites):
            _run_hansa(folder, "join", f"{name}.invitation", "--home", name)
        for site, file in sites.items():
            _offer_rows(folder / site / "node.toml", file)
        federation.start_nodes(dict.fromkeys(sites, CURRENT))
        wait_for(_is_idle)

        start = Clock.read()
        submitted = _run_hansa(folder, "submit", "study.toml", "--data", "rows", "--json", "--home", "ada")
        run = json.loads(submitted)["run"]
        for site in sites:
            _run_hansa(folder, "approve", run, "--home", site)
        _run_hansa(folder, "watch", run, "--home", "ada")
        _run_hansa(folder, "fetch", run, "--out", "results", "--home", "ada")
        elapsed = start.measure_elapsed()

    (table,) = (folder / "results").rglob("*primary.csv")
    _require_agreement([float(row["coefficient"]) for row in _read_csv(table)])
    return elapsed


def _is_idle() -> bool:
    """Return whether the machines are at rest. A node that has just connected still loads its workers' modules."""
    start = Clock.read()
    time.sleep(2)
    return start.measure_elapsed().cpu < 0.1


def _offer_rows(settings: Path, file: Path) -> None:
    """Name a site's file and the submitter in a new node's settings."""
    text = settings.read_text()
    text = text.replace("\nsubmitters = []", '\nsubmitters = ["ada"]').replace("\ndata = []", '\ndata = ["rows"]')
    settings.write_text(f'{text}\n[data.rows]\nsource = "csv:{file}"\n')


def _run_r() -> Clock:
    """Time R on the plan's analyses."""
    if shutil.which("Rscript") is None:
        raise Unavailable("R is not installed")

    tables = find_data(STUDY, "data")
    script = find_data(STUDY, "pooled.R").read_text()
    script = script[: script.index(_FURTHER_ANALYSES)]
    start = Clock.read()
    done = subprocess.run(["Rscript", "-", tables], input=script, capture_output=True, text=True, check=False)
    if done.returncode:
        raise Unavailable(f"R failed: {' '.join(done.stderr.split())}")
    return start.measure_elapsed()


def _require_agreement(coefficients: Sequence[float]) -> None:
    """Raise ``Disagreement`` unless these are R's coefficients of the primary analysis."""
    rows = [row for row in _read_csv(find_data(STUDY, "expected.csv")) if row["analysis"] == "primary"]
    expected = [float(row["value"]) for row in rows if row["column"] == "coefficient"]
    if sorted(coefficients) != pytest.approx(sorted(expected), abs=1e-6):  # R orders the terms differently
        raise Disagreement(f"the primary analysis gives {coefficients}, and R {expected}")


def _read_csv(file: Path) -> list[dict[str, str]]:
    return list(csv.DictReader(file.read_text().splitlines()))
