"""DP-SGD with shared noise: its accuracy against a trusted curator's, and the time of a step on nodes.

Both suites train a CNN of 26,010 parameters at epsilon 3, on sites of 600 MNIST digits with batches of 60 each. The curator is
Opacus on the pooled digits, with the same sampling rate, steps, noise multiplier and optimizer.
"""

from __future__ import annotations

import asyncio
import inspect
import tempfile
import warnings
from collections.abc import Iterator, Mapping
from itertools import pairwise
from pathlib import Path
from statistics import mean, median
from typing import Any, Final

import numpy as np

import hansa as hs
from bench.federation import DATA, federation
from bench.figure import Figure, Size, Unavailable
from bench.public_data import find_data
from hansa.core.tensor import Array
from hansa.deployment.transport import hub_client
from hansa.deployment.wire import api
from hansa.privacy import PrivacyBudget

_ROWS: Final = 600
_BATCH_SIZE: Final = 60
_STEPS_PER_EPOCH: Final = _ROWS // _BATCH_SIZE
_RATE: Final = 0.25
"""The best of 0.05, 0.1, 0.25 and 0.6 with each site's own noise, on other seeds."""
_MOMENTUM: Final = 0.9
_SCRIPT: Final = f"""
import os
import numpy as np
import torch
from hansa import client
from network import make_cnn

model = make_cnn()
rows = np.load(os.environ["HANSA_DATA"])
dataset = torch.utils.data.TensorDataset(torch.tensor(rows["x"]), torch.tensor(rows["y"]))
optimizer = torch.optim.SGD(model.parameters(), {_RATE}, momentum={_MOMENTUM})
optimizer, loader = client.make_private(model, optimizer, torch.utils.data.DataLoader(dataset, {_BATCH_SIZE}))
for task in client.rounds(model, keep=[optimizer]):
    for x, y in loader:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
    client.send(model, examples=len(dataset))
"""


def make_cnn() -> object:
    """Return the network. The source of this function becomes a module of the bundle, so it uses no other name."""
    from torch import nn

    first = [nn.Conv2d(1, 16, 8, 2, 2), nn.Tanh(), nn.MaxPool2d(2, 1)]
    second = [nn.Conv2d(16, 32, 4, 2), nn.Tanh(), nn.MaxPool2d(2, 1)]
    return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(512, 32), nn.Tanh(), nn.Linear(32, 10))


def _load_digits(part: str, count: int) -> tuple[Array, Array]:
    with np.load(find_data("mnist", "mnist.npz")) as digits:
        images = digits[f"x_{part}"][:count, None] / 255
        return ((images - 0.13) / 0.31).astype(np.float32), digits[f"y_{part}"][:count].astype(np.int64)


def _write_sites(folder: Path, sites: int) -> dict[str, Path]:
    x, y = _load_digits("train", sites * _ROWS)
    files = {f"site-{number}": folder / f"site-{number}.npz" for number in range(sites)}
    for file, site_x, site_y in zip(files.values(), np.split(x, sites), np.split(y, sites), strict=True):
        np.savez(file, x=site_x, y=site_y)
    return files


def _score(tensors: Mapping[str, Any]) -> float:
    import torch

    model: Any = make_cnn()
    model.load_state_dict({name: torch.tensor(np.asarray(tensor)) for name, tensor in tensors.items()})
    x, y = _load_digits("test", 3000)
    return float(np.mean(model(torch.tensor(x)).argmax(dim=1).numpy() == y))


def _train_as_curator(sites: int, epochs: int, multiplier: float, seed: int) -> float:
    import torch
    from opacus import PrivacyEngine

    torch.manual_seed(seed)
    network: Any = make_cnn()
    dataset = torch.utils.data.TensorDataset(*map(torch.tensor, _load_digits("train", sites * _ROWS)))
    model, optimizer, loader = PrivacyEngine().make_private(
        module=network,
        optimizer=torch.optim.SGD(network.parameters(), _RATE, momentum=_MOMENTUM),
        data_loader=torch.utils.data.DataLoader(dataset, sites * _BATCH_SIZE),
        noise_multiplier=multiplier,
        max_grad_norm=1.0,
    )
    for _ in range(epochs):
        for x, y in loader:
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()

    return _score(network.state_dict())


def _make_torch(model: str, epochs: int) -> Any:
    optimizer = hs.SGD(_RATE, momentum=_MOMENTUM)
    return hs.learners.Torch(model=model, batch_size=_BATCH_SIZE, epochs=epochs, optimizer=optimizer)


def _make_plan(learner: Any, sites: int, rounds: int, noise: Any, **settings: Any) -> hs.Plan:
    budget = PrivacyBudget(3.0, unit="example", noise=noise)
    aggregation = hs.clip(1000.0) | hs.secure_sum()
    return hs.Plan(hs.FedAvg(rounds=rounds, cohort=sites), learner, aggregation, privacy=budget, **settings)


def measure_accuracy(size: Size) -> Iterator[Figure]:
    """Compare the test accuracy after 60 steps on ten sites with the curator's. Each figure is a mean over five seeds."""
    sites = size.of(10, 3)
    epochs = size.of(6, 1)
    seeds = range(size.of(5, 1))

    with tempfile.TemporaryDirectory() as scratch, warnings.catch_warnings(action="ignore"):
        code = Path(scratch, "code")
        code.mkdir()
        (code / "network.py").write_text(inspect.getsource(make_cnn))
        (code / "train.py").write_text(_SCRIPT)

        files = _write_sites(Path(scratch), sites)
        arrays = hs.data.from_parties({name: tuple(np.load(file).values()) for name, file in files.items()}, test=0.0)
        paths = hs.data.local({name: {"path": str(file)} for name, file in files.items()})

        # A bundled model's momentum restarts in each round, so with shared noise it takes all steps in one.
        sampling = hs.learners.OpacusConfig(sample_rate=_BATCH_SIZE / _ROWS)
        script = hs.learners.Script(program="train.py", initial="network:make_cnn", dp_sgd=sampling)
        arms = {
            "bundled": (_make_torch("network:make_cnn", epochs), 1, "shared", arrays),
            "script": (script, epochs, "shared", paths),
            "own": (_make_torch("network:make_cnn", 1), epochs, "own", arrays),
        }

        multiplier = _make_plan(script, sites, epochs, "shared", code=code).learner.privacy_event(_ROWS).multiplier
        curator = mean(_train_as_curator(sites, epochs, multiplier, seed) for seed in seeds)

        for name, (learner, rounds, noise, data) in arms.items():
            plans = [_make_plan(learner, sites, rounds, noise, code=code, seed=seed) for seed in seeds]
            runs = (hs.simulate(plan, data, progress=False) for plan in plans)
            accuracy = mean(_score(run.params.tensors()) for run in runs)
            yield Figure(f"quality/shared_noise/{name}", accuracy, "accuracy", "a trusted curator", curator)


def measure_step(size: Size) -> Iterator[Figure]:
    """Time a step on three nodes with worker processes, as a tenth of a round of one epoch."""
    sites = 3

    async def time_steps(folder: Path) -> dict[str, float]:
        files = _write_sites(folder, sites)
        learner = _make_torch(f"{__name__}:make_cnn", epochs=1)
        seconds: dict[str, list[float]] = {"own": [], "shared": []}

        async with federation(folder) as deployed, hub_client.calling(deployed.credentials) as operator:
            await deployed.start_nodes(sites, [f"npz:{file}" for file in files.values()])
            for noise in [*seconds] * size.of(2, 1):
                plan = _make_plan(learner, sites, size.of(12, 3), noise)
                run = (await operator.ask(api.Submit(plan.to_toml(), data=DATA), api.Submitted)).run
                events = [event async for event in operator.events(run)]
                times = [event.time for event in events if event.kind == "round"]
                if len(times) <= plan.protocol.rounds:
                    raise Unavailable(f"the run with {noise} noise ended early: {events[-1].text}")

                # The first round starts the workers, and calibrates the noise.
                seconds[noise] += [later - earlier for earlier, later in pairwise(times[1:])]

        return {noise: median(rounds) / _STEPS_PER_EPOCH for noise, rounds in seconds.items()}

    with tempfile.TemporaryDirectory() as scratch:
        step = asyncio.run(time_steps(Path(scratch)))

    yield Figure("deployment/shared_noise", step["shared"] * 1e3, "ms/step", "each site's own noise", step["own"] * 1e3)
