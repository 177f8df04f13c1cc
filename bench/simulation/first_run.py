"""cli/first_run: ``hansa simulate`` and ``hansa demo`` on a small table, against a scikit-learn script on the pooled rows.

All are timed as whole processes. The first run of a command has a copy of Hansa's source without bytecode and without compiled
kernels, as after an installation that compiles nothing. The libraries keep their bytecode.
"""

from __future__ import annotations

import importlib.util
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from statistics import median
from time import perf_counter
from typing import Final

import hansa
from bench.figure import Figure, Figures, Size, Unavailable
from hansa.core.csv_output import format_csv
from hansa.data.readers import sklearn_datasets

_SITES: Final = 3
_SCRIPT: Final = """
from pathlib import Path

import pandas as pd
from sklearn.ensemble import HistGradientBoostingClassifier
from sklearn.metrics import roc_auc_score

table = pd.concat([pd.read_csv(path) for path in Path().glob("site-*.csv")], ignore_index=True)
labels = table.pop("benign")
is_test = table.index % 5 == 0
model = HistGradientBoostingClassifier().fit(table[~is_test], labels[~is_test])
print(roc_auc_score(labels[is_test], model.decision_function(table[is_test])))
"""


def measure(size: Size) -> Figures:
    """Time the first and the second run of both commands, each between two runs of the script.

    Raises:
        Unavailable: scikit-learn or pandas is not installed.
    """
    if importlib.util.find_spec("sklearn") is None or importlib.util.find_spec("pandas") is None:
        raise Unavailable("scikit-learn or pandas is not installed")

    commands = {"simulate": ["simulate", "plan.toml"], "demo": ["demo"]}
    if size.quick:
        commands = {"simulate": ["simulate", "plan.toml", "--set", "protocol.rounds=1"]}

    figures = []
    with tempfile.TemporaryDirectory(prefix="hansa-bench-") as name:
        folder = Path(name)
        _write_sites(folder)
        _time_python(folder, os.environ, "-m", "hansa", "init", "--data", "site-*.csv", "--target", "benign")

        for command, arguments in commands.items():
            time_python = partial(_time_python, folder, _install_without_bytecode(folder / command))
            script_seconds = [time_python("-c", _SCRIPT)]
            for run in ("first",) if size.quick else ("first", "later"):
                seconds = time_python("-m", "hansa", *arguments)
                if not size.quick:
                    script_seconds.append(time_python("-c", _SCRIPT))
                reference = median(script_seconds[-2:])
                figures.append(Figure(f"cli/first_run/{command}/{run}", seconds, "s", "scikit-learn", reference))

    return figures


def _write_sites(folder: Path) -> None:
    """Deal the 569 tumours of the Wisconsin data set, with their 30 measurements, to the sites' files."""
    tumours = sklearn_datasets.read("breast_cancer")
    assert tumours is not None

    header = [*tumours.feature_names, "benign"]
    rows = [[*values, label] for values, label in zip(tumours.data.tolist(), tumours.target.tolist(), strict=True)]
    for site in range(_SITES):
        (folder / f"site-{site}.csv").write_text(format_csv(header, rows[site::_SITES]), encoding="utf-8", newline="")


def _install_without_bytecode(folder: Path) -> dict[str, str]:
    """Copy Hansa's source into a folder, and return the environment in which Python imports that copy."""
    shutil.copytree(Path(hansa.__file__).parent, folder / "hansa", ignore=shutil.ignore_patterns("__pycache__"))

    environment = os.environ | {"PYTHONPATH": str(folder), "OMP_NUM_THREADS": "1"}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    return environment


def _time_python(folder: Path, environment: Mapping[str, str], *arguments: str) -> float:
    start = perf_counter()
    subprocess.run([sys.executable, *arguments], cwd=folder, env=environment, check=True, capture_output=True)
    return perf_counter() - start
