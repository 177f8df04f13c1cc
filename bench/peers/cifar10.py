"""peers/cifar10/pfl and /flower: rounds per second on CIFAR-10, in the setting of pfl-research's benchmark.

FedAvg trains :mod:`bench.peers.simple_cnn` over 1,000 IID users with 50 images each, 50 users per round, for one epoch.
Each pair starts from the same weights and runs the same rounds, of which the first is not timed. pfl-research and Hansa
each use one core, and are timed by CPU time. Flower and Hansa each use all cores, and are timed by the wall clock.

The frameworks draw their own cohorts and dropout masks, so their models cannot be equal. The suite requires that both
changed the weights in nearly the same direction and by as much, and reports their test accuracies.
"""

from __future__ import annotations

import os
import tarfile
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

import numpy as np
import torch

import hansa as hs
from bench.clock import BlockTimer
from bench.figure import Disagreement, Figure, Size, Unavailable
from bench.peers import FLOWER, PFL, Peer, ensure_environment, run
from bench.peers.simple_cnn import BATCH, RATE, SimpleCNN, load_model
from bench.work import NO_EVALUATION, install_dir, run_simulation, use_one_thread
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.core.threads import limit_threads
from hansa.learners.torch import Torch

DATA: Final = Path(__file__).resolve().parents[2].parent / "shared" / "data" / "cifar10-jpeg" / "cifar10_jpeg.tar.xz"
"""An archive of ``train/CLASS/*.jpg`` and ``test/CLASS/*.jpg``; the variable ``HANSA_CIFAR10`` overrides it."""
USERS, IMAGES, COHORT, ROUNDS, TEST_IMAGES = 1000, 50, 50, 3, 2000
MIN_COSINE, MAX_NORM_RATIO = 0.7, 1.25


def measure_pfl(size: Size) -> Iterator[Figure]:
    """Compare with pfl-research, on one core each."""
    return _compare(replace(PFL, script="pfl_cifar10_run.py"), 1, size)


def measure_flower(size: Size) -> Iterator[Figure]:
    """Compare with Flower's simulation, on all cores each."""
    return _compare(replace(FLOWER, script="flower_cifar10_run.py"), os.cpu_count() or 1, size)


def _compare(peer: Peer, workers: int, size: Size) -> Iterator[Figure]:
    x, y, test_x, test_y = read_cifar10()
    python, users, cohort, rounds = ensure_environment(peer), size.of(USERS, 4), size.of(COHORT, 4), size.of(ROUNDS, 2)
    use_one_thread()
    data = hs.data.arrays(x, y, scale=1.0).partition(hs.data.IID(examples=IMAGES), parties=users, seed=0, test=0.0)
    learner = Torch(model=SimpleCNN, optimizer=hs.SGD(RATE), batch_size=BATCH, epochs=1)
    start = learner.init(Key.root(0).child("server/init"), data.example).flat
    timer = BlockTimer(1, 1, clock=peer.clock)
    with limit_threads(1):
        plan = hs.Plan(hs.FedAvg(rounds=rounds, cohort=cohort, evaluation=NO_EVALUATION), learner, hs.mean())
        params = run_simulation(plan, data, timer, workers=workers).params
    assert params is not None
    with tempfile.TemporaryDirectory() as folder:
        data_path, model_path = Path(folder) / "data.npz", Path(folder) / "model.npy"
        rows = np.stack([np.asarray(data.shard(index).train.rows) for index in range(users)])
        np.savez(data_path, x=x[rows], y=y[rows], start=start, cohort=cohort)
        result = run(peer, python, [str(rounds), str(data_path), str(model_path)])
        theirs = np.load(model_path)
    if not size.quick:  # four users' updates are mostly noise
        _check_similar(params.flat - start, theirs - start)
    name, reference = f"peers/cifar10/{peer.name}", f"{peer.name} {result['version']}"
    yield Figure(name, 1 / timer.seconds_per_round, "rounds/s", reference, 1 / result["seconds"])
    count = size.of(TEST_IMAGES, 50)
    ours, other = (_compute_accuracy(flat, test_x[:count], test_y[:count]) for flat in (params.flat, theirs))
    yield Figure(f"{name}/accuracy", ours, "%", reference, other)


def _check_similar(ours: Array, theirs: Array) -> None:
    norms = [float(np.linalg.norm(update)) for update in (ours, theirs)]
    cosine, ratio = float(ours @ theirs) / (norms[0] * norms[1]), max(norms) / min(norms)
    if not (cosine >= MIN_COSINE and ratio <= MAX_NORM_RATIO):
        raise Disagreement(f"the total updates have cosine similarity {cosine:.2f} and norm ratio {ratio:.2f}")


def _compute_accuracy(flat: Array, x: Array, y: Array) -> float:
    model = load_model(torch.tensor(flat)).eval()
    with torch.no_grad():
        predictions = torch.cat([model(images.float()).argmax(1) for images in torch.from_numpy(x).split(20)])
    return 100 * float((predictions.numpy() == y).mean())


def read_cifar10() -> tuple[Array, Array, Array, Array]:
    """Return the training images and labels, and those of the test set in a fixed random order; decoded once.

    Raises:
        Unavailable: the archive is missing.
    """
    cache, archive = install_dir() / "cifar10.npz", Path(os.environ.get("HANSA_CIFAR10") or DATA)
    if not cache.exists():
        if not archive.exists():
            raise Unavailable(f"CIFAR-10 is not at {archive}; set HANSA_CIFAR10")
        x, y, test_x, test_y = _decode(archive)
        cache.parent.mkdir(parents=True, exist_ok=True)
        np.savez(partial := cache.with_suffix(".partial.npz"), x=x, y=y, test_x=test_x, test_y=test_y)
        partial.replace(cache)
    with np.load(cache) as arrays:
        return arrays["x"], arrays["y"], arrays["test_x"], arrays["test_y"]


def _decode(archive: Path) -> Iterator[Array]:
    from PIL import Image

    images: dict[tuple[str, ...], Array] = {}
    with tarfile.open(archive, "r|xz") as tar:
        for member in tar:
            if member.name.endswith(".jpg") and (file := tar.extractfile(member)) is not None:
                images[tuple(member.name.split("/")[-3:])] = np.asarray(Image.open(file).convert("RGB"))
    for split in ("train", "test"):
        keys = sorted(key for key in images if key[0] == split)
        order = Key.root(0).permutation(len(keys))
        yield np.stack([images[key] for key in keys])[order]
        yield np.unique([key[1] for key in keys], return_inverse=True)[1].astype(np.int64)[order]
