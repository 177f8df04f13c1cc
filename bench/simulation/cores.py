"""simulation/cores: wall-clock throughput with two worker processes against one.

Runs alternate, each with fresh workers. Startup and warm-up rounds are excluded.
"""

from __future__ import annotations

import os
from statistics import median
from time import perf_counter

from bench.clock import BlockTimer
from bench.figure import Disagreement, Figure, Figures, Size, Unavailable
from bench.work import COHORT, SHORT, Case, digits, plan, run_simulation, use_one_thread
from hansa.core.threads import limit_threads

REPEATS = 3


def measure(size: Size) -> Figures:
    """Measure the convolutional model, then the others."""
    use_one_thread()
    if (os.cpu_count() or 1) < 2 and not size.quick:
        raise Unavailable("simulation/cores needs two cores")

    return [
        _measure_case(name, SHORT[name].sized(size), size)
        for name in (("cnn",) if size.quick else ("cnn", "logistic", "mlp"))
    ]


def _measure_case(name: str, case: Case, size: Size) -> Figure:
    data = digits(size.of(1000, 20))
    cohort = size.of(COHORT, 4)
    rates: dict[int, list[float]] = {1: [], 2: []}
    models = {}
    for _ in range(size.of(REPEATS, 1)):
        for workers in rates:
            timer = BlockTimer(case.block, case.warm, clock=perf_counter)
            with limit_threads(1):
                run = run_simulation(plan(case.model, case.rounds, cohort, case.engine), data, timer, workers=workers)
            rates[workers] += [cohort / seconds for seconds in timer.seconds]
            assert run.params is not None
            models[workers] = run.params.flat.tobytes()

    if models[1] != models[2]:
        raise Disagreement(f"{name}: the model depends on the number of workers")

    figure_name = "simulation/cores" + ("" if name == "cnn" else f"/{name}")
    return Figure(figure_name, median(rates[2]), "updates/s", "one worker", median(rates[1]))
