"""analytics/stroke: the 26 analyses of the International Stroke Trial at four sites, against release 0.4.0 and R.

Both releases run through the command line at their defaults, so every time includes the start of Python. On nodes it runs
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
from bench.quality.heart import FOLDER
from tests.releases.harness import wait_for
from tests.releases.live import CURRENT, Federation, Release, extract_release

STUDY: Final = FOLDER.parents[1] / "studies" / "stroke"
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
    """Time ``hansa analyze`` under both releases."""
    return _compare_releases("analytics/stroke", _rehearse, size)


def measure_nodes(size: Size) -> Figures:
    """Time the study on a hub and four new nodes of each release."""
    return _compare_releases("analytics/stroke_nodes", _run_on_nodes, size)


def _compare_releases(name: str, run: Callable[[Release, Path], Clock], size: Size) -> Figures:
    """Return the times of ``run`` against those of 0.4.0, and against R's if it is installed with the script's packages.

    Raises:
        Unavailable: the study or the release is missing.
    """
    require_proc()
    if not STUDY.is_dir():
        raise Unavailable("the stroke study is missing")
    if size.quick:
        raise Unavailable("the stroke study has no quick size")

    with tempfile.TemporaryDirectory() as scratch:
        try:
            release = extract_release("ebc13814", Path(scratch, "release"), version="0.4.0")
        except pytest.skip.Exception as error:
            raise Unavailable("the git history lacks release 0.4.0") from error

        before = run(release, _prepare(release, Path(scratch, "before")))
        now = run(CURRENT, _prepare(CURRENT, Path(scratch, "now")))

    figures = [
        Figure(name, now.wall, "s", "Hansa 0.4.0", before.wall),
        Figure(f"{name}/cpu", now.cpu, "s", "Hansa 0.4.0", before.cpu),
    ]
    pooled = _run_r()
    if pooled is not None:
        figures.append(Figure(f"{name}/r", now.wall, "s", "R, pooled rows", pooled.wall))
    return figures


def _prepare(release: Release, folder: Path) -> Path:
    """Write the plan into a new folder, and compile the release, as its installation would."""
    subprocess.run([sys.executable, "-m", "compileall", "-q", release.source], check=True)

    folder.mkdir()
    (folder / "data").symlink_to(STUDY / "data")
    edition = 'defaults = "0.6"\n' if release == CURRENT else ""
    (folder / "study.toml").write_text(edition + (STUDY / "study.toml").read_text())
    return folder


def _run_hansa(release: Release, folder: Path, *words: str) -> str:
    """Return what a command prints."""
    command = [sys.executable, "-m", "hansa", *words]
    done = subprocess.run(command, cwd=folder, env=release.env, capture_output=True, text=True, check=False)
    if done.returncode:
        raise Disagreement(f"hansa {words[0]} failed: {done.stderr}")
    return done.stdout


def _rehearse(release: Release, folder: Path) -> Clock:
    start = Clock.read()
    answer = json.loads(_run_hansa(release, folder, "analyze", "study.toml", "--json"))
    elapsed = start.measure_elapsed()

    _require_agreement(list(answer["tables"]["primary"]["columns"]["coefficient"].values()))
    return elapsed


def _run_on_nodes(release: Release, folder: Path) -> Clock:
    sites = {file.stem: file for file in sorted(STUDY.glob("data/*.csv"))}
    with Federation(folder) as federation:
        federation.start_hub(release)
        _run_hansa(release, folder, "invite", *sites, "submitter/ada", "--home", "hub")
        for name in ("ada", *sites):
            _run_hansa(release, folder, "join", f"{name}.invitation", "--home", name)
        for site, file in sites.items():
            _offer_rows(folder / site / "node.toml", file)
        federation.start_nodes(dict.fromkeys(sites, release))
        wait_for(_is_idle)

        start = Clock.read()
        submitted = _run_hansa(release, folder, "submit", "study.toml", "--data", "rows", "--json", "--home", "ada")
        run = json.loads(submitted)["run"]
        for site in sites:
            _run_hansa(release, folder, "approve", run, "--home", site)
        _run_hansa(release, folder, "watch", run, "--home", "ada")
        _run_hansa(release, folder, "fetch", run, "--out", "results", "--home", "ada")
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


def _run_r() -> Clock | None:
    """Time R on the plan's analyses; None without R or one of the script's packages."""
    if shutil.which("Rscript") is None:
        return None

    script = (STUDY / "pooled.R").read_text()
    script = script[: script.index(_FURTHER_ANALYSES)]
    start = Clock.read()
    done = subprocess.run(["Rscript", "-", STUDY / "data"], input=script, capture_output=True, text=True, check=False)
    if done.returncode:
        print(f"R is left out: {done.stderr.strip()}", file=sys.stderr)
        return None
    return start.measure_elapsed()


def _require_agreement(coefficients: Sequence[float]) -> None:
    """Raise ``Disagreement`` unless these are R's coefficients of the primary analysis."""
    rows = [row for row in _read_csv(STUDY / "expected.csv") if row["analysis"] == "primary"]
    expected = [float(row["value"]) for row in rows if row["column"] == "coefficient"]
    if sorted(coefficients) != pytest.approx(sorted(expected), abs=1e-6):  # R orders the terms differently
        raise Disagreement(f"the primary analysis gives {coefficients}, and R {expected}")


def _read_csv(file: Path) -> list[dict[str, str]]:
    return list(csv.DictReader(file.read_text().splitlines()))
