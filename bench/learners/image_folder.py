"""Rounds on a folder of JPEG files, which are decoded to 3 x 224 x 224, or 0.6 MB each.

The peak memory of two parties is compared with that on a folder of a tenth of the size, and every run has a process of its
own. The speed of decoding on two threads is compared with that on one.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

import hansa as hs
from bench.clock import time_interleaved
from bench.figure import Figure, Figures, Size, Unavailable
from bench.memory import read_own_peak, require_proc
from hansa.core.threads import limit_threads


def measure(size: Size) -> Figures:
    """Return the peak resident memory with the large folder."""
    require_proc()
    small = size.of(400, 4)
    peaks = [_measure_peak(count) for count in (10 * small, small)]
    return [Figure("simulation/image_folder", peaks[0], "MB", f"{small} images", peaks[1])]


def measure_decoding(size: Size) -> Figures:
    """Return the rate at which a learner gets photographs, and what one costs the thread that trains."""
    from torch.utils.data import DataLoader

    with tempfile.TemporaryDirectory() as folder:
        _write_images(folder, size.of(96, 8), (500, 375))
        data = hs.data.load(f"folder:{folder}?augment=crop,flip").partition(hs.data.IID(), parties=1).shard(0).train

        def read(threads: int) -> None:
            # Stacking a batch is left out, because PyTorch does that on its own threads.
            with limit_threads(threads):
                for _ in DataLoader(data.open(), batch_size=32, shuffle=True, collate_fn=list):
                    pass

        epochs = {"two": partial(read, 2), "one": partial(read, 1)}
        wall = time_interleaved(epochs, size.of(5, 1), time.perf_counter)
        caller = time_interleaved(epochs, size.of(5, 1), time.thread_time)

    rates = {name: len(data) / seconds for name, seconds in wall.items()}
    costs = {name: 1000 * seconds / len(data) for name, seconds in caller.items()}
    return [
        Figure("learners/decoding", rates["two"], "images/s", "one thread", rates["one"]),
        Figure("learners/decoding/caller", costs["two"], "ms/image", "one thread", costs["one"]),
    ]


def _write_images(folder: str, count: int, image_size: tuple[int, int]) -> None:
    """Write images of two classes. They are enlarged noise, which compresses about as well as a photograph."""
    try:
        from PIL import Image
    except ImportError:
        raise Unavailable("image folders need Pillow") from None

    generator = np.random.default_rng(0)
    for index in range(count):
        path = Path(folder, str(index % 2), f"{index}.jpg")
        path.parent.mkdir(exist_ok=True)
        Image.fromarray(generator.integers(0, 256, (64, 64, 3), np.uint8)).resize(image_size).save(path)


def _measure_peak(count: int) -> float:
    with tempfile.TemporaryDirectory() as folder:
        _write_images(folder, count, (64, 64))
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
    learner = hs.learners.TorchLoop(model=model, train=train, batch_size=16)
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=2), learner, hs.mean())
    hs.simulate(plan, data, workers=1, progress=False)
    return read_own_peak() / 1e6


if __name__ == "__main__":
    print(_run_round(sys.argv[1]))
