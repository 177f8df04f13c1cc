"""simulation/personal: round time of Ditto, APFL and pFedMe against FedAvg with as many gradient steps.

All 20 clients take part in every round, with 80 digits each and batch size 10. PyTorch trains the CNN of
:mod:`bench.work`, and NumPy a hidden layer of 128. FedAvg runs two epochs where Ditto and APFL train two models for
one, and 20 steps of 20 examples against pFedMe's 4 x 5. A ratio of 1 means no overhead beyond the gradient steps.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from statistics import median
from typing import Any, Final

import hansa as hs
from bench.clock import BlockTimer
from bench.figure import Figure, Size
from bench.work import BATCH, NO_EVALUATION, RATE, cnn, run_simulation, use_one_thread

PARTIES: Final = 20
LEARNERS: Final[Mapping[str, Any]] = {
    "cnn": hs.learners.Torch(model=cnn, optimizer=hs.SGD(RATE), batch_size=BATCH),
    "mlp": hs.learners.MLP((128,), optimizer=hs.SGD(RATE), batch_size=BATCH),
}
PROTOCOLS: Final[Mapping[str, tuple[Callable[..., Any], Mapping[str, int]]]] = {
    "ditto": (hs.Ditto, {"epochs": 2}),
    "apfl": (hs.APFL, {"epochs": 2}),
    "pfedme": (partial(hs.PFedMe, local_steps=4), {"epochs": 5, "batch_size": 20}),
}
"""Each protocol, and the settings with which FedAvg takes as many steps."""


def time_round(protocol: Callable[..., Any], learner: Any, data: hs.data.FederatedData, rounds: int) -> float:
    """Return the CPU time per round, after one warm-up round."""
    timer = BlockTimer(rounds, 1)
    plan = hs.Plan(protocol(rounds=1 + rounds, cohort=len(data), evaluation=NO_EVALUATION), learner, hs.mean())
    run_simulation(plan, data, timer, workers=1)
    return timer.seconds_per_round


def measure(size: Size) -> Iterator[Figure]:
    """Time each protocol with each learner, interleaved with FedAvg."""
    use_one_thread()
    rows = hs.data.IID(examples=size.of(80, 10))

    data = hs.data.load("sklearn:digits").partition(rows, parties=size.of(PARTIES, 2), seed=0, test=0.0)
    for name, (protocol, steps) in PROTOCOLS.items():
        for kind, learner in LEARNERS.items():
            batched = replace(learner, batch_size=steps.get("batch_size", BATCH))
            sides = [(protocol, batched), (hs.FedAvg, replace(learner, **steps))]
            times = [[time_round(*side, data, size.of(3, 1)) for side in sides] for _ in range(size.of(5, 1))]
            personalized, fedavg = (median(column) for column in zip(*times, strict=True))
            yield Figure(
                f"simulation/personal/{name}-{kind}".removesuffix("/ditto-cnn"),
                personalized * 1e3,
                "ms",
                "FedAvg, equal steps",
                fedavg * 1e3,
            )
