"""gpu/rounds: rounds of FedAvg through ``hs.simulate`` with the learner's defaults, against pfl-research.

pfl-research does not average BatchNorm's statistics, so the silos are compared with a plain loop instead. Hansa also runs
with central DP and with an emulated secure sum, against the same unprotected reference. The time until the end of the
first round starts with the data on the host, and with the libraries imported.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any, Final

import numpy as np
import torch
from torch.nn import functional as F

import hansa as hs
from bench.figure import Figure
from bench.gpu.clock import RoundClock, find_device, time_simulation
from bench.gpu.pfl_rounds import load_pfl, time_pfl
from bench.gpu.runner import Runner, on_card
from bench.gpu.workloads import WORKLOADS, Workload
from bench.work import NO_EVALUATION

ROUNDS: Final = 6
CASES: Final = {f"gpu/rounds/{name}": workload for name, workload in WORKLOADS.items()}
AGGREGATIONS: Final = {
    "mean": hs.mean(),
    "dp": hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(0.1),
    "secure": hs.clip(100.0) | hs.secure_sum(),
}
_SILOS: Final = "gpu/rounds/resnet-bn-silos"


def time_hansa(workload: Workload, rounds: int = ROUNDS, aggregation: str = "mean", **settings: Any) -> list[float]:
    """Return the seconds of each round in Hansa.

    Args:
        workload, rounds: what to train, and for how long.
        aggregation: a key of :data:`AGGREGATIONS`.
        settings: further settings of the learner, such as ``engine="sequential"``.
    """
    optimizer = hs.AdamW(workload.rate) if workload.adamw else hs.SGD(workload.rate)
    learner = hs.learners.Torch(model=workload.model, optimizer=optimizer, batch_size=workload.batch, **settings)
    protocol = hs.FedAvg(rounds=rounds, cohort=workload.cohort, evaluation=NO_EVALUATION)

    plan = hs.Plan(protocol, learner, AGGREGATIONS[aggregation])
    return time_simulation(plan, workload.data, emulate_secure_sums=aggregation == "secure")


def time_loop(workload: Workload, rounds: int = ROUNDS) -> list[float]:
    """Return the seconds of each round of a plain loop, which keeps the data, one module and the sum on the device."""
    clock = RoundClock()
    device = find_device()
    clients = workload.split(device)
    random = np.random.default_rng(0)

    module = workload.model().to(device)
    local = [tensor for tensor in module.state_dict().values() if tensor.is_floating_point()]
    average = [tensor.clone() for tensor in local]

    for _ in range(rounds):
        cohort = [clients[number] for number in random.choice(len(clients), workload.cohort, replace=False)]
        examples = sum(len(y) for _, y in cohort)
        total = [torch.zeros_like(tensor) for tensor in local]

        for x, y in cohort:
            torch._foreach_copy_(local, average)
            optimizer = workload.make_optimizer(module.parameters(), workload.rate)
            order = torch.randperm(len(y), device=device)
            for inputs, labels in zip(x[order].split(workload.batch), y[order].split(workload.batch), strict=True):
                optimizer.zero_grad()
                F.cross_entropy(module(inputs), labels).backward()
                optimizer.step()
            torch._foreach_add_(total, local, alpha=len(y) / examples)

        average = total
        clock.end_round()

    return clock.seconds


def compare(runner: Runner) -> Iterator[Figure]:
    """Measure the selected workloads."""
    for case, workload in CASES.items():
        if runner.selects(case):
            with runner.isolate(case):
                yield from _compare_case(runner, case, workload.sized(runner.size))


def _compare_case(runner: Runner, case: str, workload: Workload) -> Iterator[Figure]:
    rounds = runner.count_rounds(ROUNDS)
    workload.warm_up()

    time_reference = time_loop if case == _SILOS else time_pfl
    theirs = runner.run(case, "reference", partial(time_reference, workload, rounds))

    for aggregation in AGGREGATIONS:
        if case == _SILOS and aggregation == "dp":
            continue  # clipping does not bound BatchNorm's statistics, so Hansa refuses central DP

        is_protected = aggregation != "mean"
        contender = aggregation if is_protected else "hansa"
        ours = runner.run(case, contender, partial(time_hansa, workload, rounds, aggregation))
        if ours is None or theirs is None:
            continue

        name = f"{case}/{aggregation}" if is_protected else case
        reference = on_card("plain loop" if case == _SILOS else load_pfl())
        reference_rate = workload.cohort / theirs.round_seconds
        yield Figure(name, workload.cohort / ours.round_seconds, "updates/s", reference, reference_rate)
        if not is_protected:
            yield Figure(f"{case}/first", 1000 * ours.seconds[0], "ms", reference, 1000 * theirs.seconds[0])
