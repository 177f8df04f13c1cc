"""simulation/ray: throughput on a two-node Ray cluster against two worker processes.

The nodes are local with one core each, and every model crosses between their object stores. Runs alternate, each with
fresh workers. Startup and warm-up rounds are excluded.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from statistics import median
from time import perf_counter
from typing import Any

import hansa as hs
from bench.clock import BlockTimer
from bench.figure import Disagreement, Figure, Figures, Size, Unavailable
from bench.simulation.scheduler import Idle
from bench.work import COHORT, NO_EVALUATION, SHORT, digits, plan, run_simulation, use_one_thread
from hansa.core.threads import limit_threads
from hansa.simulation.workers.local_ray import loopback_only

REPEATS = 3


def measure(size: Size) -> Figures:
    """Measure each model's throughput, and the overhead per client."""
    use_one_thread()
    try:
        import ray  # noqa: F401 - its cluster is started below
    except ImportError:
        raise Unavailable("simulation/ray needs pip install '.[ray]'") from None

    if (os.cpu_count() or 1) < 2 and not size.quick:
        raise Unavailable("simulation/ray needs two cores")

    with start_cluster() as cluster:
        address = str(cluster.address)
        names = ("cnn",) if size.quick else ("cnn", "logistic", "mlp")
        return [*(_measure_case(name, address, size) for name in names), _measure_overhead(address, size)]


@contextmanager
def start_cluster(**system_config: int) -> Iterator[Any]:
    """Yield a Ray cluster of two nodes with one CPU each, which uses only the loopback interface."""
    from ray.cluster_utils import Cluster

    # Ray lowers its workers' priority by default, unlike forked workers.
    settings = {"worker_niceness": 0, **system_config}
    node = {"num_cpus": 1, "resources": {"TPU": 0}}
    head = {**node, "include_dashboard": False, "_system_config": settings}

    # The context stays open because a driver that joins the cluster also looks for its own IP address.
    with loopback_only():
        cluster = Cluster(initialize_head=True, head_node_args=head)
        try:
            cluster.add_node(**node)  # type: ignore[arg-type]
            yield cluster
        finally:
            cluster.shutdown()  # type: ignore[no-untyped-call]


def _measure_case(name: str, address: str, size: Size) -> Figure:
    case = SHORT[name].sized(size)
    data = digits(size.of(1000, 20))
    cohort = size.of(COHORT, 4)

    sides: dict[str, dict[str, Any]] = {"ray": {"backend": f"ray:{address}"}, "processes": {"workers": 2}}
    rates: dict[str, list[float]] = {side: [] for side in sides}
    models = set()
    for _ in range(size.of(REPEATS, 1)):
        for side, settings in sides.items():
            timer = BlockTimer(case.block, case.warm, clock=perf_counter)
            with limit_threads(1):
                run = run_simulation(plan(case.model, case.rounds, cohort, case.engine), data, timer, **settings)
            rates[side] += [cohort / seconds for seconds in timer.seconds]
            assert run.params is not None
            models.add(run.params.flat.tobytes())

    if len(models) > 1:
        raise Disagreement(f"{name}: the model depends on where the workers run")

    figure_name = "simulation/ray" + ("" if name == "cnn" else f"/{name}")
    return Figure(figure_name, median(rates["ray"]), "updates/s", "two processes", median(rates["processes"]))


def _measure_overhead(address: str, size: Size) -> Figure:
    """Time a client with a no-op learner; the excess over the baseline is the round trip to a worker."""
    cohort = size.of(COHORT, 4)
    block = size.of(50, 2)

    warm = size.of(50, 1)
    protocol = hs.FedAvg(rounds=warm + block * size.of(5, 2), cohort=cohort, evaluation=NO_EVALUATION)
    microseconds = []
    for on in (f"ray:{address}", ""):
        timer = BlockTimer(block, warm, clock=perf_counter)
        run_simulation(hs.Plan(protocol, Idle(), hs.mean()), digits(size.of(1000, 20)), timer, backend=on)
        microseconds.append(timer.seconds_per_round * 1e6 / cohort)

    return Figure("simulation/ray/idle", microseconds[0], "µs/client", "without workers", microseconds[1])
