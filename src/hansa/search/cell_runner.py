"""Run the cells of a grid: in this process, in local worker processes, or on Ray."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, TypeAlias, final

from hansa.artifacts import checkpoint_file
from hansa.errors import HansaError, MissingExtra, ResumeError, WorkerLost
from hansa.plan import Plan
from hansa.search.grid_cells import Cell
from hansa.simulation.parallel_runs import run_in_processes
from hansa.simulation.plan_data import load_role_data
from hansa.simulation.run import Run
from hansa.simulation.settings import Simulation
from hansa.simulation.simulate import try_simulate

RaisedWarning: TypeAlias = tuple[str, type[Warning]]
"""A warning's message and category."""

MAIN_GUARD: Final = 'if __name__ == "__main__":'
_STATUS_FILE: Final = "status.json"


@final
@dataclass(frozen=True, kw_only=True)
class Job:
    """What a process needs to run a cell.

    Args:
        cell: the cell.
        data: its data; None if the process loads the plan's.
        folder: its run folder.
        runs_folder: holds the earlier runs that the plan's inputs name.
        resume: whether to continue from the folder's checkpoint, if there is one.
        overrides: simulation settings that the grid decides, such as the number of workers within the run.
    """

    cell: Cell
    data: Any
    folder: Path
    runs_folder: Path
    resume: bool
    overrides: Mapping[str, Any]


@final
@dataclass(frozen=True, kw_only=True)
class Outcome:
    """How a job ended.

    Args:
        folder: the job's run folder.
        status, cause: as in :class:`~hansa.Run`.
        raised_warnings: the run's warnings, which the grid shows once for all runs.
        files: the content of the run folder by relative path, if it was written on another machine.
    """

    folder: Path
    status: str
    cause: str
    raised_warnings: tuple[RaisedWarning, ...]
    files: Mapping[str, bytes] = field(default_factory=dict)


def run_jobs(jobs: Iterable[Job], execution: Simulation, receive: Callable[[Outcome], None]) -> None:
    """Run jobs where ``execution`` says, and pass each outcome to ``receive`` once its run folder is complete.

    Raises:
        KeyboardInterrupt: the user interrupted a run.
        WorkerLost: a worker died.
    """
    if execution.backend:
        _run_jobs_on_ray(jobs, execution, receive)
    elif execution.workers > 1:
        try:
            run_in_processes(execution.workers, run_job, jobs, receive)
        except WorkerLost as error:
            raise WorkerLost(f"{error}. A script must also guard its call of grid() with {MAIN_GUARD}") from None
    else:
        for job in jobs:
            receive(run_job(job))


def run_job(job: Job) -> Outcome:
    """Simulate a cell. An error fails only this cell, because the others' results are still wanted.

    Raises:
        KeyboardInterrupt: the user interrupted the run.
    """
    with collect_warnings() as raised_warnings:
        try:
            plan, settings = job.cell.build()
            run = _simulate(job, plan, replace(settings, **job.overrides))
            status: str = run.status
            cause = run.cause
        except Exception as error:
            status = "failed"
            cause = str(error) if isinstance(error, HansaError) else f"{type(error).__name__}: {error}"

    if status == "interrupted":
        raise KeyboardInterrupt
    return Outcome(folder=job.folder, status=status, cause=cause, raised_warnings=tuple(raised_warnings))


def _simulate(job: Job, plan: Plan, settings: Simulation) -> Run:
    run = partial(
        try_simulate, plan, job.data, settings=settings, folder=job.folder, runs_folder=job.runs_folder, progress=False
    )
    if job.resume and (job.folder / checkpoint_file.FILE).is_file():
        with suppress(ResumeError):  # A run whose checkpoint is unusable starts over, with the same result.
            return run(resume=True)
    return run(replace=True)


@contextmanager
def collect_warnings() -> Iterator[list[RaisedWarning]]:
    """Yield a list that holds the block's distinct warnings once the block has ended."""
    raised_warnings: list[RaisedWarning] = []
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", UserWarning)
        warnings.simplefilter("default", RuntimeWarning)
        yield raised_warnings
    raised_warnings += dict.fromkeys((str(warning.message), warning.category) for warning in caught)


def _run_jobs_on_ray(jobs: Iterable[Job], execution: Simulation, receive: Callable[[Outcome], None]) -> None:
    """Run jobs on machines that need not share a file system: the data travels there, and each run folder back."""
    try:
        from hansa.simulation.workers.ray_tasks import run_on_ray
    except ImportError as error:
        raise MissingExtra(f"grid: backend = {execution.backend!r}", "ray") from error

    def attach_data(job: Job) -> Job:
        if job.data is not None:
            return job
        with collect_warnings():  # The check of the cell has shown them.
            plan, _ = job.cell.build()
            return replace(job, data=load_role_data(plan))

    def store_folder(outcome: Outcome) -> None:
        # The status comes last, so that a folder that is written in part is never taken for a completed run.
        (outcome.folder / _STATUS_FILE).unlink(missing_ok=True)
        for name in sorted(outcome.files, key=lambda name: name == _STATUS_FILE):
            path = outcome.folder / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(outcome.files[name])
        receive(outcome)

    run_on_ray(execution, _run_job_remotely, map(attach_data, jobs), store_folder)


def _run_job_remotely(job: Job) -> Outcome:
    with TemporaryDirectory() as temporary:
        folder = Path(temporary, job.folder.name)
        outcome = run_job(replace(job, folder=folder))
        files = {path.relative_to(folder).as_posix(): path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    return replace(outcome, folder=job.folder, files=files)
