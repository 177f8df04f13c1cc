"""peers/cifar10/pfl and /flower: rounds per second on CIFAR-10, in the setting of pfl-research's benchmark.

FedAvg trains :mod:`bench.peers.simple_cnn` over 1,000 IID users with 50 images each, 50 users per round, for one epoch.
Each pair starts from the same weights and runs the same rounds, of which the first is not timed. pfl-research and Hansa
take turns on one core, and are timed by CPU time. Flower and Hansa each use all cores, and are timed by the wall clock.

The frameworks draw their own cohorts and dropout masks, so their models cannot be equal. A timing requires that both
changed the weights in nearly the same direction and by as much. ``peers/cifar10/accuracy`` compares longer trainings.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import cache
from pathlib import Path
from statistics import median
from typing import Any, Final

import numpy as np
import torch

import hansa as hs
from bench.clock import BlockTimer
from bench.figure import Disagreement, Figure, Size
from bench.peers import FLOWER, PFL, ensure_environment, run, run_stepwise
from bench.peers.simple_cnn import BATCH, RATE, SimpleCNN, load_model
from bench.public_data import find_data
from bench.work import NO_EVALUATION, run_simulation, use_one_thread
from hansa.benchmarks.data.cifar10 import Cifar10, read_cifar10
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.core.threads import limit_threads
from hansa.learners.torch import Torch

USERS = 1000
IMAGES = 50
COHORT = 50
ROUNDS = 4
ACCURACY_ROUNDS = 30
MIN_COSINE = 0.7
MAX_NORM_RATIO = 1.25
_PFL: Final = replace(PFL, script="pfl_cifar10_run.py", timeout=1800.0)
_FLOWER: Final = replace(FLOWER, script="flower_cifar10_run.py")


class _Training:
    """The job of both sides, with its files in ``folder``."""

    def __init__(self, folder: str, rounds: int, size: Size) -> None:
        use_one_thread()
        self.images = _read_images()
        x = self.images.x
        y = self.images.y
        users = size.of(USERS, 4)
        cohort = size.of(COHORT, 4)
        images = hs.data.arrays(x, y, scale=1.0)
        self.data = images.partition(hs.data.IID(examples=IMAGES), parties=users, seed=0, test=0.0)
        learner = Torch(model=SimpleCNN, optimizer=hs.SGD(RATE), batch_size=BATCH, epochs=1)
        self.plan = hs.Plan(hs.FedAvg(rounds=rounds, cohort=cohort, evaluation=NO_EVALUATION), learner, hs.mean())
        self.start = learner.init(Key.root(0).child("server/init"), self.data.example).flat
        data_path = Path(folder) / "data.npz"
        self.peer_model = Path(folder) / "model.npy"
        rows = np.stack([np.asarray(self.data.shard(index).train.rows) for index in range(users)])
        np.savez(data_path, x=x[rows], y=y[rows], start=self.start, cohort=cohort)
        self.peer_arguments = [str(rounds), str(data_path), str(self.peer_model)]
        self.size = size

    def train(self, timer: BlockTimer, workers: int = 1) -> Array:
        """Return Hansa's final weights."""
        with limit_threads(1):
            params = run_simulation(self.plan, self.data, timer, workers=workers).params
        assert params is not None
        return params.flat

    def check_against_peer(self, weights: Array) -> None:
        """Raise ``Disagreement`` unless the peer's total update is similar."""
        if not self.size.quick:  # four users' updates are mostly noise
            _check_similar(weights - self.start, np.load(self.peer_model) - self.start)


def measure_pfl(size: Size) -> Iterator[Figure]:
    """Compare with pfl-research, on one core each and in alternate rounds."""
    python = ensure_environment(_PFL)
    theirs = list[dict[str, Any]]()
    with tempfile.TemporaryDirectory() as folder:
        training = _Training(folder, size.of(ROUNDS, 2), size)
        with run_stepwise(_PFL, python, training.peer_arguments) as step:
            timer = BlockTimer(1, 1, lambda: theirs.append(step()), _PFL.clock)
            weights = training.train(timer)
        training.check_against_peer(weights)

    reference = f"pfl {theirs[0]['version']}"
    seconds = median(result["seconds"] for result in theirs[1:])
    yield Figure("peers/cifar10/pfl", 1 / timer.seconds_per_round, "rounds/s", reference, 1 / seconds)


def measure_flower(size: Size) -> Iterator[Figure]:
    """Compare with Flower's simulation, on all cores each."""
    python = ensure_environment(_FLOWER)
    timer = BlockTimer(1, 1, clock=_FLOWER.clock)
    with tempfile.TemporaryDirectory() as folder:
        training = _Training(folder, size.of(ROUNDS, 2), size)
        weights = training.train(timer, os.cpu_count() or 1)
        theirs = run(_FLOWER, python, training.peer_arguments)
        training.check_against_peer(weights)

    reference = f"flower {theirs['version']}"
    yield Figure("peers/cifar10/flower", 1 / timer.seconds_per_round, "rounds/s", reference, 1 / theirs["seconds"])


def measure_accuracy(size: Size) -> Iterator[Figure]:
    """Compare the test accuracy with pfl-research's. Nothing is timed, so both train at once."""
    python = ensure_environment(_PFL)
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(1) as thread:
        training = _Training(folder, size.of(ACCURACY_ROUNDS, 2), size)
        theirs = thread.submit(run, _PFL, python, training.peer_arguments)
        weights = training.train(BlockTimer(1, 1))
        reference = f"pfl {theirs.result()['version']}"
        peer_weights = np.load(training.peer_model)

    x, y = (part[: size.of(len(part), 50)] for part in (training.images.test_x, training.images.test_y))
    ours, other = (_compute_accuracy(flat, x, y) for flat in (weights, peer_weights))
    yield Figure("peers/cifar10/accuracy", ours, "%", reference, other)


def _check_similar(ours: Array, theirs: Array) -> None:
    norms = [float(np.linalg.norm(update)) for update in (ours, theirs)]
    cosine = float(ours @ theirs) / (norms[0] * norms[1])
    ratio = max(norms) / min(norms)
    if not (cosine >= MIN_COSINE and ratio <= MAX_NORM_RATIO):
        raise Disagreement(f"the total updates have cosine similarity {cosine:.2f} and norm ratio {ratio:.2f}")


def _compute_accuracy(flat: Array, x: Array, y: Array) -> float:
    model = load_model(torch.tensor(flat)).eval()
    with torch.no_grad():
        predictions = torch.cat([model(images.float()).argmax(1) for images in torch.from_numpy(x).split(20)])
    return 100 * float((predictions.numpy() == y).mean())


@cache
def _read_images() -> Cifar10:
    """Return the images of CIFAR-10.

    Raises:
        Unavailable: it is missing.
    """
    return read_cifar10(find_data("cifar10"))
