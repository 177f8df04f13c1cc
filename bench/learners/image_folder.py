"""Peak memory of a round on an image folder, against a folder of a tenth of its size.

Two parties share JPEG files that are decoded to 3 x 224 x 224, or 0.6 MB each. Every run has a process of its own.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import numpy as np

import hansa as hs
from bench.figure import Figure, Figures, Size, Unavailable
from bench.memory import require_proc


def measure(size: Size) -> Figures:
    """Return the peak resident memory with the large folder."""
    require_proc()
    small = size.of(400, 4)
    peaks = [_measure_peak(count) for count in (10 * small, small)]
    return [Figure("simulation/image_folder", peaks[0], "MB", f"{small} images", peaks[1])]


def _measure_peak(count: int) -> float:
    try:
        from PIL import Image
    except ImportError:
        raise Unavailable("image folders need Pillow") from None

    with tempfile.TemporaryDirectory() as folder:
        generator = np.random.default_rng(0)
        for index in range(count):
            path = Path(folder, str(index % 2), f"{index}.jpg")
            path.parent.mkdir(exist_ok=True)
            Image.fromarray(generator.integers(0, 256, (64, 64, 3), np.uint8)).save(path)
        command = [sys.executable, "-m", "bench.learners.image_folder", folder]
        process = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)

    if process.returncode:
        raise Unavailable(f"the run on {count:,} images failed: {process.stderr.strip().splitlines()[-1:]}")
    return float(process.stdout)


def _run_round(folder: str) -> float:
    """Train and evaluate for one round, and return this process's peak memory in MB."""
    import torch
    from torch import nn

    def train(model: nn.Module, batches: Iterable[Any]) -> None:
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        for x, y in batches:
            optimizer.zero_grad()
            torch.autograd.backward(nn.functional.cross_entropy(model(x), y))
            optimizer.step()

    model = nn.Sequential(nn.Conv2d(3, 8, 8, 8), nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(8, 2))
    data = hs.data.load(f"folder:{folder}?augment=crop,flip").partition(hs.data.IID(), parties=2)
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=2), hs.learners.TorchLoop(model=model, train=train, batch_size=16))
    hs.simulate(plan, data, workers=1, progress=False).raise_if_failed()
    status = Path("/proc/self/status").read_text(encoding="ascii")

    return int(status.partition("VmHWM:")[2].split()[0]) * 1024 / 1e6


if __name__ == "__main__":
    print(_run_round(sys.argv[1]))
