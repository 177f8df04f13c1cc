"""simulation/secure_sum: simulations with ``emulate_secure_sums``, against the same plan with ``clip | mean``.

The first rows time whole runs of the NumPy MLP of ``scaling/time``, with evaluation. The next show the growth with the
cohort. The others time the three PyTorch models of the throughput suites, without evaluation. The emulated and the real
protocol must end with the same model.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any, Final

import numpy as np

import hansa as hs
from bench import work
from bench.clock import time_interleaved
from bench.figure import Disagreement, Figure, Size
from bench.simulation import scaling
from bench.simulation.scheduler import Idle
from hansa.simulation import FaultPlan

SECURE: Final = hs.clip(1.0) | hs.secure_sum(weights="uniform")
PLAIN: Final = hs.clip(1.0) | hs.mean(weights="uniform")
_NAME: Final = "simulation/secure_sum"
_DELAYS: Final = FaultPlan(delay=(0.0, 1.0))
_TORCH_ROUNDS: Final = {"logistic": 50, "cnn": 3, "mlp": 1}


def measure(size: Size) -> Iterator[Figure]:
    """Measure the CPU time of whole runs."""
    work.use_one_thread()
    yield from _measure_numpy_model(size)
    yield _measure_growth(f"{_NAME}/cohort", cohort=size.of(5000, 30), rounds=size.of(5, 1))
    yield _measure_growth(f"{_NAME}/cohort/faults", cohort=size.of(2000, 30), rounds=1, faults=_DELAYS)

    data = work.digits(size.of(work.CLIENTS, 4))
    for name in ["logistic"] if size.quick else _TORCH_ROUNDS:
        plan = work.plan(work.CASES[name].model, size.of(_TORCH_ROUNDS[name], 1), cohort=size.of(work.COHORT, 4))
        runs = {"emulated": _bind(plan, data, SECURE, emulate_secure_sums=True), "plain": _bind(plan, data, PLAIN)}
        seconds = time_interleaved(runs, repeats=size.of(2, 1))
        yield Figure(f"{_NAME}/{name}", seconds["emulated"], "s", "plain mean", seconds["plain"])


def _measure_numpy_model(size: Size) -> Iterator[Figure]:
    """Compare the emulation with a plain mean, with a tenth of the parties, and with the real protocol."""
    shape = scaling.Shape(parties=size.of(100, 6), columns=size.of(500, 5), rows=20, rounds=size.of(3, 1))
    plan, data, _ = scaling.make_fedavg(shape)
    small_plan, small_data, _ = scaling.make_fedavg(replace(shape, parties=size.of(10, 3)))
    runs = {
        "emulated": _bind(plan, data, SECURE, emulate_secure_sums=True),
        "plain": _bind(plan, data, PLAIN),
        "small": _bind(small_plan, small_data, SECURE, emulate_secure_sums=True),
    }
    seconds = time_interleaved(runs, repeats=size.of(5, 1))
    yield Figure(_NAME, seconds["emulated"], "s", "plain mean", seconds["plain"])
    yield Figure(f"{_NAME}/parties", seconds["emulated"], "s", f"{len(small_data)} parties", seconds["small"])

    # The real protocol is slow, so it runs a single round, once. Delays do not change its work.
    plan = replace(plan, protocol=replace(plan.protocol, rounds=1))
    real = _bind(plan, data, SECURE, faults=_DELAYS)()
    phases = _bind(plan, data, SECURE, faults=_DELAYS, emulate_secure_sums=True)()
    if not np.array_equal(real.params.flat, phases.params.flat):
        raise Disagreement("the emulated secure sum gave another model than the real protocol")
    yield Figure(f"{_NAME}/faults", phases.seconds, "s", "real protocol", real.seconds)


def _measure_growth(name: str, cohort: int, rounds: int, **settings: Any) -> Figure:
    """Compare a cohort with one of a tenth of its size. The learner costs nothing, so only the sum can grow faster."""
    runs = {}
    for parties in (cohort, cohort // 10):
        plan = hs.Plan(hs.FedAvg(rounds=rounds, cohort=parties, evaluation=work.NO_EVALUATION), Idle())
        runs[str(parties)] = _bind(plan, work.digits(parties), SECURE, emulate_secure_sums=True, **settings)

    large, small = time_interleaved(runs, repeats=1).values()
    return Figure(name, large, "s", f"cohort of {cohort // 10}", small)


def _bind(plan: hs.Plan, data: Any, aggregation: Any, **settings: Any) -> Callable[[], Any]:
    """Return a function that simulates the plan with this aggregation."""
    variant = hs.Plan(plan.protocol, plan.learner, aggregation)
    return lambda: work.run_simulation(variant, data, progress=False, **settings)
