"""Peak memory of a round with twenty local epochs, against one. Every run has a process of its own.

Two sites each hold 37 MB of images as arrays. The CNN trains in the sequential engine, and the linear model in the layerwise one.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import numpy as np

import hansa as hs
from bench.figure import Figure, Figures, Size, Unavailable
from bench.memory import read_own_peak, require_proc


def measure(size: Size) -> Figures:
    """Return the peak resident memory with twenty epochs, for each model."""
    require_proc()
    images = size.of(3000, 100)

    figures = []
    for name, model in (("learners/epochs", "cnn"), ("learners/epochs/linear", "linear")):
        twenty, one = (_measure_peak(model, images, epochs) for epochs in (20, 1))
        figures.append(Figure(name, twenty, "MB", "one epoch", one))
    return figures


def _measure_peak(model: str, images: int, epochs: int) -> float:
    command = [sys.executable, "-m", "bench.learners.epoch_memory", model, str(images), str(epochs)]
    process = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    if process.returncode:
        raise Unavailable(f"the run of {epochs} epochs failed: {process.stderr.strip().splitlines()[-1:]}")
    return float(process.stdout)


def _run_round(model: str, images: int, epochs: int) -> float:
    """Train for one round, and return this process's peak memory in MB."""
    from torch import nn

    if model == "cnn":
        module = nn.Sequential(nn.Conv2d(3, 8, 8, 8), nn.BatchNorm2d(8), nn.Flatten(), nn.Linear(128, 2))
    else:
        module = nn.Sequential(nn.Flatten(), nn.Linear(3 * 32 * 32, 2))

    generator = np.random.default_rng(0)
    sites = {
        name: (generator.random((images, 3, 32, 32), np.float32), generator.integers(0, 2, images))
        for name in ("north", "south")
    }

    learner = hs.learners.Torch(model=module, optimizer=hs.SGD(0.001), epochs=epochs, batch_size=100)
    plan = hs.Plan(hs.FedAvg(rounds=1), learner, hs.mean())
    hs.simulate(plan, hs.data.from_parties(sites, test=0), workers=1, progress=False)
    return read_own_peak() / 1e6


if __name__ == "__main__":
    print(_run_round(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))
