"""cli/starter: ``hansa simulate`` and ``hansa explain`` on the plan of ``hansa init``, against importing NumPy.

Each command is a new process, timed from its start to its exit.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from functools import partial
from time import perf_counter

from bench.clock import time_interleaved
from bench.figure import Figure, Figures, Size


def measure(size: Size) -> Figures:
    """Time both commands, and the simulation without its baselines."""
    with tempfile.TemporaryDirectory(prefix="hansa-bench-") as folder:

        def run_python(*arguments: str) -> None:
            subprocess.run([sys.executable, *arguments], cwd=folder, check=True, capture_output=True)

        run_hansa = partial(run_python, "-m", "hansa")
        run_hansa("init", "plan.toml")

        simulate = partial(run_hansa, "simulate", "plan.toml", *(["--set", "protocol.rounds=1"] if size.quick else []))
        commands = {
            "cli/starter": simulate,
            "cli/starter/rounds": partial(simulate, "--set", "simulation.baselines=false"),
            "cli/starter/explain": partial(run_hansa, "explain", "plan.toml"),
        }
        if size.quick:
            del commands["cli/starter/rounds"]

        import_numpy = partial(run_python, "-c", "import numpy")
        seconds = time_interleaved({**commands, "numpy": import_numpy}, size.of(3, 1), perf_counter)

    return [Figure(name, seconds[name], "s", "importing NumPy", seconds["numpy"]) for name in commands]
