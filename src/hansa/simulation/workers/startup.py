"""Start the workers that a simulation's settings ask for: forked processes, Ray actors, or none."""

from __future__ import annotations

import warnings
from typing import TYPE_CHECKING, Final

from hansa.core.learner import BatchLearner, Learner
from hansa.core.params import Params
from hansa.core.site import list_programs
from hansa.data import FederatedData
from hansa.errors import (
    MissingExtra,
)
from hansa.simulation.settings import Simulation
from hansa.simulation.workers.fork_safety import explain_unsafe_fork

if TYPE_CHECKING:
    from hansa.simulation.workers.backend import Workers
    from hansa.simulation.workers.pool import WorkerPool

_PROGRAMS_IN_TURN: Final = (
    "each party's program keeps its own process between rounds, so the simulation starts no workers and runs the"
    " programs in turn, with the same results"
)
_NO_FORK: Final = (
    "workers > 1 needs fork{}, so the simulation runs in one process, with the same results."
    " Use backend = 'ray' for parallel workers"
)


def start_pool(settings: Simulation, learner: Learner, data: FederatedData, params: Params) -> WorkerPool | None:
    """Start the workers that the settings ask for. If that is not possible, warn and return None."""
    if not settings.backend and settings.processes <= 1:
        if settings.workers > 1:  # `processes` is 1 on a platform without fork
            warnings.warn(_NO_FORK.format(", which this platform lacks"), RuntimeWarning, stacklevel=1)
        return None

    obstacle = "" if settings.backend else explain_unsafe_fork(learner)
    if list_programs(learner):
        warnings.warn(_PROGRAMS_IN_TURN, RuntimeWarning, stacklevel=1)
        return None
    if obstacle:
        warnings.warn(_NO_FORK.format(f", but {obstacle}"), RuntimeWarning, stacklevel=1)
        return None

    from hansa.simulation.workers.pool import WorkerPool, require_batch_learner

    workers = _start_workers(settings, require_batch_learner(learner), data, params)
    return WorkerPool(workers, params)


def _start_workers(settings: Simulation, learner: BatchLearner, data: FederatedData, params: Params) -> Workers:
    """Start the run's workers, locally or on Ray."""
    if not settings.backend:
        from hansa.simulation.workers.processes import Processes

        return Processes(settings.processes, learner, data, params, settings.threads)

    try:
        from hansa.simulation.workers.ray import RayWorkers
    except ImportError as error:
        raise MissingExtra(f"simulation: backend = {settings.backend!r}", "ray") from error

    address = settings.backend.removeprefix("ray").removeprefix(":")
    count = settings.workers if settings.workers > 1 else 0  # 0 starts one worker per CPU.
    return RayWorkers(address, count, learner, data, params, settings.threads, settings.gpus)
