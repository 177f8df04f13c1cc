"""peers/flower_app: one unchanged Flower project, ``digits_app``, in Hansa's simulation and in Flower's.

All 100 clients train and evaluate in every round. Flower runs one Ray actor per core, and Hansa one worker process per
core. The figure is the median wall time of a round after the first, so it excludes Ray's startup.
"""

from __future__ import annotations

import os
import sys
import tempfile
from pathlib import Path
from time import perf_counter
from unittest.mock import patch

import numpy as np

import hansa as hs
from bench.clock import BlockTimer
from bench.figure import Disagreement, Figure, Figures, Size
from bench.peers import FLOWER, HERE, Peer, ensure_environment, run
from bench.simulation.loop import TOLERANCE
from bench.work import digits, use_one_thread
from hansa.core.tensor import Array
from hansa.learners.flower import Flower

FLOWER_APP = Peer(FLOWER.name, FLOWER.requirements, "flower_app_run.py", perf_counter)


def measure(size: Size) -> Figures:
    """Measure both simulators, and check that they reach the same model."""
    python = ensure_environment(FLOWER_APP)
    clients = size.of(100, 4)
    use_one_thread()
    data = digits(clients)

    shards = [data.shard(index).train for index in range(clients)]
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        np.savez(folder / "data.npz", x=np.stack([s.x for s in shards]), y=np.stack([s.y for s in shards]))
        with patch.dict(os.environ, DIGITS_FILE=str(folder / "data.npz"), FLWR_TELEMETRY_ENABLED="0"):
            theirs = run(FLOWER_APP, python, [str(clients), str(folder / "model.npy")])
            seconds, model = simulate_app(python, clients, folder)
        error = float(np.abs(model - np.load(folder / "model.npy")).max())

    if not error <= TOLERANCE:
        raise Disagreement(f"a parameter differs by {error:.3g} from Flower's")
    return [Figure("peers/flower_app", 1 / seconds, "rounds/s", f"flower {theirs['version']}", 1 / theirs["seconds"])]


def simulate_app(python: Path, clients: int, folder: Path) -> tuple[float, Array]:
    """Return Hansa's time per round and its final model, with flwr from the environment of ``python``."""
    packages = str(next(python.parent.parent.glob("[Ll]ib/**/site-packages")))
    timer = BlockTimer(1, 1, clock=perf_counter)
    with patch.object(sys, "path", [*sys.path, packages]), patch.dict(os.environ, PYTHONPATH=packages):
        plan = Flower.from_project(HERE / "digits_app", parties=clients, model_file=folder / "initial.safetensors")
        result = hs.simulate(plan, seed=0, trackers=[timer], workers=os.cpu_count() or 1)

    assert result.params is not None
    return timer.seconds_per_round, result.params.flat
