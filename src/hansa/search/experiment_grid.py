"""The entry point of experiment grids, :func:`grid`: methods x settings x seeds, with a table and a figure."""

from __future__ import annotations

import os
import shutil
import weakref
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from tempfile import mkdtemp
from typing import Any, Literal, final

from hansa import plan as plans
from hansa.artifacts.plan_text import read_plan
from hansa.config.settings import shown
from hansa.errors import ConfigError
from hansa.plan import Plan
from hansa.reporting.experiments.notes import list_notes
from hansa.reporting.experiments.summary import ExperimentSummary, find_axis
from hansa.search.cell_runner import MAIN_GUARD
from hansa.search.grid_design import list_configurations
from hansa.search.grid_run import GridRun
from hansa.search.grid_settings import Grid, list_seeds
from hansa.search.plan_template import PlanTemplate
from hansa.simulation.parallel_runs import is_starting_worker
from hansa.simulation.settings import TABLES, Simulation, build_settings


@final
@dataclass(frozen=True, kw_only=True, repr=False)
class GridResult(ExperimentSummary):
    """The result of :func:`grid`, with the tables and figures of an :class:`ExperimentSummary`.

    Args:
        status: ``"completed"`` if every run was, ``"interrupted"`` after Ctrl-C, and otherwise ``"failed"``.
        folder: holds the run folders; None if that folder is temporary.
        reused: how many runs were completed already, and were not repeated.
    """

    status: Literal["completed", "interrupted", "failed"]
    folder: Path | None
    reused: int


def grid(
    plan: Plan | str | Path,
    vary: Mapping[str, Any] | None = None,
    *,
    methods: Mapping[str, Any] | Sequence[Any] | None = None,
    seeds: int | Iterable[int] | None = None,
    data: Any = None,
    redraw_partition: bool | None = None,
    settings: Simulation | None = None,
    folder: str | Path | None = None,
    workers: int = 1,
    backend: str = "",
    progress: bool | None = None,
) -> GridResult:
    """Simulate every method with every combination of settings and every seed, and average over the seeds.

    A value replaces the plan's, with two exceptions that spare repetition. A table without a ``name`` changes only the
    settings that it lists. A protocol or learner that is chosen by name keeps those of the plan's settings that it shares,
    such as ``rounds`` and ``cohort``. None removes a table, such as ``privacy``.

    If a metric is not finite in one run, its experiment gets no mean, because the remaining runs would flatter the
    method. A curve against time or bytes averages each run's latest evaluation until that point. A run with secret
    client sampling has no curve against bytes, because its traffic would reveal the number of clients in each round.

    A digest cannot capture everything that code depends on, so a run with your own code is reused only under the same
    labels. Turning on ``baselines`` leads to new runs, and their results are in each run's ``gains``. On Ray, each run
    takes the ``threads`` and ``gpus`` of the simulation settings, and an interrupted one starts over.

    To let the seed draw a PyTorch model's initial weights, give the learner a function that builds the module, and not the
    module itself. Do not run two grids in one folder at the same time.

    *Guarantees*: each run equals a separate call of :func:`hansa.simulate`, with any number of workers. All cells are
    checked before the first one runs. A run in ``folder`` is reused only if it is completed and its manifest is the cell's.

    >>> import hansa as hs
    >>> iris = hs.data.load("sklearn:iris")
    >>> result = hs.grid(
    ...     hs.Plan(hs.FedAvg(rounds=1, cohort=2), hs.learners.Softmax()),
    ...     {"data.alpha": [0.5]},
    ...     data=lambda seed, alpha: iris.partition(hs.data.Dirichlet(alpha=alpha), parties=2, seed=seed),
    ...     seeds=2,
    ... )
    >>> result.status, [len(experiment.runs) for experiment in result.experiments]
    ('completed', [2])

    Args:
        plan: a plan, or the path of a TOML plan, whose ``[grid]`` table supplies the defaults of the next arguments.
        vary: maps a setting's dotted path to its values, as in ``{"data.partition.alpha": [0.1, 1]}``. They may be Python
            values, or what a plan file would have. To label them yourself, map each label to its value. Paths may also
            start with ``simulation`` or ``attack``, and select a stage as in ``aggregation[0].clip_norm``.
        methods: maps each method's name to the settings that it changes together, by dotted path. A method may also be a
            protocol, a protocol's name, an aggregation, a learner or a whole plan, and those may be in a list.
        seeds: the number of seeds, which are then 0, 1, 2 and so on, or a list of seeds; by default 3.
        data: replaces the plan's ``[data]``. A value, as for :func:`hansa.simulate`, is the same in all runs. A function is
            called with the partition's seed, and with each varied setting below ``data`` as a keyword argument named like
            the setting's last key.
        redraw_partition: whether a run's seed is also that of the partition; by default it is. If false, the plan's
            ``[data] seed`` holds for all runs, and a data function is called with 0.
        settings: simulation settings; None uses the TOML file's ``[simulation]`` table, or the defaults.
        folder: receives a folder for each run. Calling again resumes an interrupted grid, repeats failed runs, and adds the
            runs of new methods, values or seeds. None uses a temporary folder, which is deleted with the result.
        workers: how many runs are simulated at once, each in a process of its own; 0 for one per core. With more than 1, guard
            the call with ``if __name__ == "__main__":``, because the processes import the script.
        backend: ``"ray"`` or ``"ray:ADDRESS"`` to simulate each run in a task on Ray, as in :class:`~hansa.Simulation`.
        progress: whether to display progress; None does so on a terminal or in a notebook.

    Returns:
        The result. A run that fails or is interrupted raises nothing: ``status`` and the table say so.

    Raises:
        ConfigError: a cell is invalid; nothing has run.
        WorkerLost: a worker died. The completed runs remain in ``folder``.
    """
    template, table = read_template(plan, settings)
    if seeds is not None:
        table = replace(table, seeds=tuple(list_seeds(seeds)))
    if redraw_partition is not None:
        table = replace(table, redraw_partition=redraw_partition)

    return run_grid(
        template,
        table,
        methods=table.methods if methods is None else methods,
        vary=table.list_varied() if vary is None else vary,
        data=data,
        folder=None if folder is None else Path(folder),
        workers=workers,
        backend=backend,
        progress=progress,
    )


def read_template(
    plan: Plan | str | Path, settings: Simulation | None = None, overrides: Sequence[str] = ()
) -> tuple[PlanTemplate, Grid]:
    """Return a grid's plan, and its ``[grid]`` table or the default one. ``overrides`` are as for ``--set``.

    Raises:
        ConfigError: the file is invalid.
    """
    if isinstance(plan, Plan):
        return PlanTemplate(plan=plan, settings=settings or Simulation()), Grid()
    if not isinstance(plan, str | Path):
        raise ConfigError(f"grid needs a plan, or its path, not {shown(plan)}; call grid(plan, vary)")

    file = Path(plan)
    text, tables, source = read_plan(file, overrides)
    _, extra_tables = plans.parse(text, {**TABLES, "grid": Grid}, source, file.parent)

    plan_tables = {name: table for name, table in tables.items() if name not in plans.BESIDE and name not in TABLES}
    template = PlanTemplate(tables=plan_tables, file=file.absolute(), settings=settings or build_settings(extra_tables))
    return template, extra_tables.get("grid", Grid())


def run_grid(
    template: PlanTemplate,
    table: Grid,
    *,
    methods: Mapping[str, Any] | Sequence[Any],
    vary: Mapping[str, Any],
    data: Any = None,
    folder: Path | None,
    workers: int,
    backend: str,
    progress: bool | None,
) -> GridResult:
    """Do as :func:`grid` does, with the seeds and the output that ``table`` selects."""
    execution = _choose_execution(template.settings, workers, backend)
    configurations = list_configurations(methods, vary)

    # A figure's axis may be a setting that only the file's own grid varies.
    x = table.x
    if x in table.list_varied() and x not in vary:
        x = "round"
    find_axis(x, list(configurations[0].labels))
    template = replace(template, counts_bytes="bytes" in (x, *table.metrics))

    grid_folder = Path(mkdtemp(prefix="hansa-grid-")) if folder is None else folder
    runs_folder = Path("runs") if folder is None else folder.parent  # where a single run would look for its inputs
    grid_run = GridRun(configurations, list_seeds(table.seeds), grid_folder, runs_folder.absolute(), progress)

    # A saved run reads its models on demand, so a temporary folder must last as long as the result does.
    remove_temporary = partial(shutil.rmtree, grid_folder, ignore_errors=True)
    cleanup = weakref.finalize(grid_run, remove_temporary) if folder is None else None

    grid_run.check(template, data, execution, redraw_partition=table.redraw_partition)
    status: Literal["completed", "interrupted", "failed"] = "completed"
    try:
        grid_run.run(execution, keeps_folder=folder is not None)
    except KeyboardInterrupt:
        status = "interrupted"

    experiments = grid_run.collect()
    if status == "completed" and any(experiment.left_out for experiment in experiments):
        status = "failed"

    result = GridResult(
        experiments=experiments,
        notes=list_notes(experiments),
        metrics=table.metrics,
        x=x,
        status=status,
        folder=folder,
        reused=grid_run.n_reused,
    )
    if cleanup is not None:
        cleanup.detach()
        weakref.finalize(result, remove_temporary)
    return result


def _choose_execution(settings: Simulation, workers: int, backend: str) -> Simulation:
    """Return settings that say where the runs execute. A plan that trains on Ray has its whole runs sent there."""
    if is_starting_worker():
        raise SystemExit(f"hansa: a worker imported the script that calls grid(); guard the call with {MAIN_GUARD}")

    execution = replace(settings, workers=workers, backend=backend or settings.backend)
    if workers == 0 and not execution.backend:
        return replace(execution, workers=os.cpu_count() or 1)
    return execution
