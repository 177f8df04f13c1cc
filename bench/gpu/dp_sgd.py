"""gpu/dp_sgd: steps of DP-SGD with secure noise, against Opacus with its ordinary noise.

One party takes 40 steps on batches of 256 in each round. Hansa's figure includes the round's fixed cost and the Poisson
sampling, whereas Opacus gets fixed batches that are already on the device.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from functools import partial
from importlib.metadata import version
from typing import Any, Final

from torch.nn import functional as F

import hansa as hs
from bench.figure import Figure
from bench.gpu import models
from bench.gpu.clock import RoundClock, find_device
from bench.gpu.rounds import time_hansa as time_fedavg
from bench.gpu.runner import Runner, on_card
from bench.gpu.workloads import IMAGE, Workload

ROUNDS: Final = 3
_STEPS: Final = 40
_BATCH: Final = 256
_NOISE_MULTIPLIER: Final = 1.0
_CLIP_NORM: Final = 1.0
WORKLOADS: Final = {
    name: Workload(model, IMAGE, 10, clients=1, examples=_STEPS * _BATCH, cohort=1, batch=_BATCH, rate=0.01)
    for name, model in (("cifar-cnn", models.cifar_cnn), ("resnet-gn", models.private_resnet))
}
CASES: Final = {f"gpu/dp_sgd/{name}": workload for name, workload in WORKLOADS.items()}


def time_hansa(workload: Workload, rounds: int = ROUNDS, **settings: Any) -> list[float]:
    """Return the seconds of each round in Hansa; ``settings`` go to the learner."""
    dp_sgd = hs.learners.DPSGDConfig(noise_multiplier=_NOISE_MULTIPLIER, max_grad_norm=_CLIP_NORM)
    return time_fedavg(workload, rounds, dp_sgd=dp_sgd, **settings)


def time_opacus(workload: Workload, rounds: int = ROUNDS) -> list[float]:
    """Return the seconds of each epoch in Opacus."""
    from opacus import GradSampleModule
    from opacus.optimizers import DPOptimizer

    clock = RoundClock()
    device = find_device()
    ((x, y),) = workload.split(device)
    module = GradSampleModule(workload.model().to(device))
    optimizer = DPOptimizer(
        workload.make_optimizer(module.parameters(), workload.rate),
        noise_multiplier=_NOISE_MULTIPLIER,
        max_grad_norm=_CLIP_NORM,
        expected_batch_size=workload.batch,
    )

    with warnings.catch_warnings():
        # Opacus's hook on the first layer makes PyTorch warn that the images need no gradient.
        warnings.filterwarnings("ignore", "Full backward hook")
        for _ in range(rounds):
            for inputs, labels in zip(x.split(workload.batch), y.split(workload.batch), strict=True):
                optimizer.zero_grad()
                F.cross_entropy(module(inputs), labels).backward()
                optimizer.step()
            clock.end_round()

    return clock.seconds


def compare(runner: Runner) -> Iterator[Figure]:
    """Measure the selected models."""
    rounds = runner.count_rounds(ROUNDS)
    for case, full_workload in CASES.items():
        if not runner.selects(case):
            continue

        workload = full_workload.sized(runner.size)
        theirs = runner.run(case, "reference", partial(time_opacus, workload, rounds))
        ours = runner.run(case, "hansa", partial(time_hansa, workload, rounds))

        if ours is not None and theirs is not None:
            steps = workload.examples // workload.batch
            reference = on_card(f"opacus {version('opacus')}")
            yield Figure(case, steps / ours.round_seconds, "steps/s", reference, steps / theirs.round_seconds)
