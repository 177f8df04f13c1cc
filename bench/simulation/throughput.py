"""simulation/logistic, /cnn and /mlp: end-to-end FedAvg throughput on one core, against :mod:`bench.simulation.loop`.

The timing covers :func:`hansa.simulate` with one worker: coroutines, messages, logging, validation, aggregation,
saves and the observer.
"""

from __future__ import annotations

from statistics import median
from time import process_time

from bench.clock import BlockTimer
from bench.figure import Figure, Figures, Size
from bench.simulation.loop import TightLoop, check_agreement
from bench.work import CASES, COHORT, digits, plan, run_simulation, use_one_thread


def measure(name: str, size: Size) -> Figures:
    """Measure one model."""
    use_one_thread()
    case = CASES[name].sized(size)
    data = digits(size.of(1000, 20))
    cohort = size.of(COHORT, 4)
    check_agreement(case.model, data, cohort)
    loop = TightLoop(case.model, data)
    loop.round(count=cohort)
    seconds: list[float] = []

    def reference() -> None:
        start = process_time()
        for _ in range(case.reference):
            loop.round(count=cohort)
        seconds.append((process_time() - start) / case.reference)

    timer = BlockTimer(case.block, case.warm, reference)
    run_simulation(plan(case.model, case.rounds, cohort), data, timer)

    return [
        Figure(
            f"simulation/{name}",
            cohort / timer.seconds_per_round,
            "updates/s",
            "tight PyTorch loop",
            cohort / median(seconds),
        )
    ]
