"""Parallel execution of whole simulations on Ray, one per task."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import islice
from typing import Any

import ray
from ray.exceptions import RayError, RayTaskError

from hansa.errors import ConfigError, WorkerLost
from hansa.simulation.settings import Simulation
from hansa.simulation.workers.ray import count_workers, join_cluster


def run_on_ray[T, R](
    settings: Simulation, function: Callable[[T], R], items: Iterable[T], receive: Callable[[R], None]
) -> None:
    """Do as :func:`~hansa.simulation.parallel_runs.run_in_processes` does, with tasks on Ray.

    Ray repeats the task of a worker or machine that is lost.

    Args:
        settings: their ``backend``, ``workers``, ``threads`` and ``gpus`` select the cluster and each task's resources.
        function, items, receive: as there.

    Raises:
        ConfigError: the cluster is unreachable or too small, or an item cannot be sent to it.
        WorkerLost: a task could not be completed.
    """
    address = settings.backend.removeprefix("ray").removeprefix(":")
    requested_workers = settings.workers if settings.workers > 1 else 0  # 0 starts one worker per CPU.
    owns_ray = join_cluster(address, requested_workers * settings.threads)

    remaining_items = iter(items)
    running: list[Any] = []
    try:
        n_workers = count_workers(requested_workers, settings.threads, settings.gpus)
        task: Any = ray.remote(num_cpus=settings.threads, num_gpus=settings.gpus)(function)
        while True:
            for item in islice(remaining_items, n_workers - len(running)):
                running.append(_submit(task, item))
            if not running:
                return

            (finished,), running = ray.wait(running, num_returns=1)
            receive(_fetch_result(finished))
    finally:
        with suppress(RayError):
            for reference in running:
                ray.cancel(reference, force=True)
        if owns_ray:
            ray.shutdown()


def _submit(task: Any, item: object) -> Any:
    try:
        return task.remote(item)
    except TypeError as error:
        reason = str(error.__cause__ or error).splitlines()[0]
        raise ConfigError(f"a run cannot be sent to Ray's workers: {reason}; use arrays, and a plan file") from None


def _fetch_result(reference: Any) -> Any:
    try:
        return ray.get(reference)
    except RayError as error:
        cause = str(error).strip().splitlines()[-1]
        if isinstance(error, RayTaskError):
            raise ConfigError(
                f"a Ray worker cannot start a run: {cause}; all machines need the same packages and the plan's modules"
            ) from None
        raise WorkerLost(f"a Ray worker was lost: {cause}", remedy="see `ray status`, and run the grid again") from None
