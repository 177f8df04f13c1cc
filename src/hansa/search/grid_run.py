"""One execution of a grid: check all cells, find the runs that exist already, run the others, and collect the results.

Each distinct cell has a run folder ``LABELS-seedN-KEY``, where the key is a digest of its manifest. There is no index
beside these folders that an interruption could leave out of date. A grid that has changed finds the runs that it still
needs by their keys, and leaves all others untouched.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final, final

from hansa.artifacts import manifest_file
from hansa.artifacts.manifest import Manifest
from hansa.artifacts.saved_run import SavedRun, read_run
from hansa.errors import ConfigError, MissingExtra
from hansa.monitoring.task_progress import show_task_progress
from hansa.plan import Plan
from hansa.reporting.experiments.experiment import COMPLETED, Experiment, Repetition, format_label
from hansa.reporting.experiments.layout import Layout
from hansa.reporting.facts import get_status
from hansa.search.cell_runner import Job, Outcome, RaisedWarning, collect_warnings, run_jobs
from hansa.search.grid_cells import Cell, DataProvider, DataRequest, compute_key, make_cell
from hansa.search.grid_design import Configuration
from hansa.search.plan_template import PlanTemplate
from hansa.simulation.parallel_runs import explain_unsendable
from hansa.simulation.resume import describe_incomparable
from hansa.simulation.settings import Simulation
from hansa.simulation.simulate import check_run

_MAX_LABEL_CHARS: Final = 60


@final
@dataclass(kw_only=True)
class _PlannedRun:
    """A distinct cell, and what is known of its run. ``outcome`` is set once this execution has run it."""

    name: str
    cell: Cell
    data_request: DataRequest
    manifest: Manifest
    folder: Path
    outcome: Outcome | None = None

    def read(self) -> SavedRun | None:
        """Return the folder's run if it is this cell's; None if it is missing, damaged or has another manifest."""
        try:
            run = read_run(self.folder)
            differences = _list_changes(run.manifest, self.manifest)
        except ConfigError:
            return None

        if differences and self.outcome is None:
            return None
        if differences:
            warnings.warn(
                f"a run differs from what the grid had checked ({', '.join(differences)}), so it cannot be reused later;"
                " the data and the model must depend only on the settings and the seed",
                stacklevel=1,
            )
        return run


@final
class GridRun:
    """The state of one execution of a grid.

    Args:
        configurations: the grid's experiments.
        seeds: the seeds of each.
        folder: holds the run folders.
        runs_folder: holds the earlier runs that the plan's inputs name.
        progress: as for :func:`hansa.grid`.

    Attributes:
        n_reused: how many completed runs were found in the folder.
    """

    def __init__(
        self,
        configurations: Sequence[Configuration],
        seeds: Sequence[int],
        folder: Path,
        runs_folder: Path,
        progress: bool | None,
    ) -> None:
        self._configurations = configurations
        self._seeds = seeds
        self._folder = folder
        self._runs_folder = runs_folder
        self._progress = progress
        self._layout = Layout([Experiment(configuration.labels, ()) for configuration in configurations])
        self._data_provider = DataProvider()
        self._shown_warnings: set[RaisedWarning] = set()

        self._runs: dict[str, _PlannedRun] = {}  # by key
        self._keys: dict[tuple[int, int], str] = {}  # by the configuration's index and the seed
        self.n_reused = 0

    def check(self, template: PlanTemplate, data: Any, execution: Simulation, *, redraw_partition: bool) -> None:
        """Validate every cell against its data, and compute its manifest. Nothing is trained or written.

        Raises:
            ConfigError: a cell is invalid; the message names it.
        """
        existing_folders: dict[str, list[Path]] = {}  # by key
        for path in sorted(self._folder.glob("*-seed*-*")):
            existing_folders.setdefault(path.name.rpartition("-")[2], []).append(path)

        # One seed of every experiment comes first, so that an interrupted grid already has a complete table.
        cells = [(index, seed) for seed in self._seeds for index in range(len(self._configurations))]
        bar_only = False if self._progress is False else None
        with show_task_progress(bar_only, "checking", len(cells)) as advance:
            for index, seed in cells:
                configuration = self._configurations[index]
                name = self._name_cell(index, seed)
                try:
                    with collect_warnings() as raised_warnings:
                        cell, request = make_cell(
                            template, configuration, seed, data, redraw_partition=redraw_partition
                        )
                        plan, settings = cell.build()
                        manifest = self._check_run(plan, settings, request, execution)
                except MissingExtra:
                    raise
                except ConfigError as error:
                    raise ConfigError(f"the grid's cell {name} is invalid, so nothing has run:\n{error}") from error
                self._show_new_warnings(raised_warnings)

                key = compute_key(manifest, configuration, settings)
                if key not in existing_folders:
                    key = self._find_key_of_other_python(manifest, configuration, seed, settings) or key
                folder = self._choose_folder(
                    existing_folders.get(key, []), manifest, _name_folder(configuration, seed), key
                )
                planned = _PlannedRun(name=name, cell=cell, data_request=request, manifest=manifest, folder=folder)
                self._runs.setdefault(key, planned)
                self._keys[index, seed] = key
                advance("")

    def _find_key_of_other_python(
        self, manifest: Manifest, configuration: Configuration, seed: int, settings: Simulation
    ) -> str:
        """Return the key under which another version of Python ran a cell, if any. A key covers digests of bytecode."""
        for folder in sorted(self._folder.glob(f"{_name_folder(configuration, seed)}-*")):
            with suppress(ConfigError):
                recorded = read_run(folder).manifest
                key = compute_key(recorded, configuration, settings)
                if (
                    folder.name.endswith(key)
                    and recorded.list_incomparable(manifest)
                    and not _list_changes(recorded, manifest)
                ):
                    self._show_new_warnings([(describe_incomparable(recorded, manifest), UserWarning)])
                    return key
        return ""

    def _choose_folder(self, existing: Sequence[Path], manifest: Manifest, name: str, key: str) -> Path:
        """Return a cell's earlier folder, or else a new one. A run that the user has extended since is never overwritten."""
        for folder in existing:
            if not _holds_other_run(folder, manifest):
                return folder

        folder = self._folder / f"{name}-{key}"
        number = 1
        while folder in existing:
            number += 1
            folder = self._folder / f"{name}-{number}-{key}"
        return folder

    def _check_run(self, plan: Plan, settings: Simulation, request: DataRequest, execution: Simulation) -> Manifest:
        if execution.backend:  # This machine then needs none of the learner's GPUs.
            settings = replace(settings, backend=execution.backend)
        return check_run(plan, self._data_provider.provide(request), settings, self._runs_folder)

    def _name_cell(self, index: int, seed: int) -> str:
        settings = list(self._configurations[index].effective_labels)
        labels = self._layout.describe(self._layout.experiments[index], settings)
        return f"{labels}, seed {seed}" if labels else f"seed {seed}"

    def _show_new_warnings(self, raised_warnings: Iterable[RaisedWarning]) -> None:
        for message, category in raised_warnings:
            if (message, category) not in self._shown_warnings:
                self._shown_warnings.add((message, category))
                warnings.warn(message, category, stacklevel=4)

    def run(self, execution: Simulation, *, keeps_folder: bool) -> None:
        """Run the cells that have no completed run yet.

        Raises:
            KeyboardInterrupt: the user interrupted the grid.
            WorkerLost: a worker died.
        """
        statuses = {key: _get_status(planned.read()) for key, planned in self._runs.items()}
        pending = {key: planned for key, planned in self._runs.items() if statuses[key] != COMPLETED}
        self.n_reused = len(self._runs) - len(pending)
        if not pending:
            return

        execution = self._fit_workers(execution, list(pending.values()))
        overrides: dict[str, Any] = {} if keeps_folder else {"checkpoint_every": 0, "keep_checkpoints": 0}
        if execution.backend or execution.workers > 1:  # The runs are parallel, so each has one process.
            overrides |= {"workers": 1, "backend": "", "gpus": 0.0}

        def generate_jobs() -> Iterator[Job]:
            for key, planned in pending.items():
                data = self._data_provider.provide(planned.data_request)
                resume = statuses[key] in ("running", "interrupted")
                yield Job(
                    cell=planned.cell,
                    data=data,
                    folder=planned.folder,
                    runs_folder=self._runs_folder,
                    resume=resume,
                    overrides=overrides,
                )

        by_folder = {planned.folder: planned for planned in pending.values()}
        with show_task_progress(self._progress, "run", len(self._runs), self.n_reused) as advance:

            def receive(outcome: Outcome) -> None:
                planned = by_folder[outcome.folder]
                planned.outcome = replace(outcome, files={})
                self._show_new_warnings(outcome.raised_warnings)
                advance(f"{planned.name}: {outcome.status}" + (f"; {outcome.cause}" if outcome.cause else ""))

            run_jobs(generate_jobs(), execution, receive)

    def _fit_workers(self, execution: Simulation, pending: Sequence[_PlannedRun]) -> Simulation:
        """Return the execution with no more local workers than runs, and with one if the runs cannot be sent to any."""
        if execution.backend:
            return execution

        n_workers = min(execution.workers, len(pending))
        if n_workers > 1:
            sample_data = self._data_provider.provide(pending[0].data_request)
            obstacle = explain_unsendable([sample_data, *(planned.cell for planned in pending)])
            if obstacle:
                warnings.warn(
                    f"the plan or its data cannot be sent to worker processes ({obstacle}), so the grid runs in one process,"
                    " with the same results. Define its functions and classes in a module, or use backend = 'ray'",
                    RuntimeWarning,
                    stacklevel=4,
                )
                n_workers = 1
        return replace(execution, workers=n_workers)

    def collect(self) -> tuple[Experiment, ...]:
        """Read the run folders, and return the experiments with all their repetitions."""
        repetitions = {key: _describe_repetition(planned) for key, planned in self._runs.items()}

        experiments = []
        for index, configuration in enumerate(self._configurations):
            seed_repetitions = tuple(repetitions[self._keys[index, seed]] for seed in self._seeds)
            experiments.append(Experiment(configuration.labels, seed_repetitions))
        return tuple(experiments)


def _list_changes(recorded: Manifest, current: Manifest) -> list[str]:
    incomparable = recorded.list_incomparable(current)
    return [path for path in recorded.differences(current) if path not in incomparable]


def _holds_other_run(folder: Path, manifest: Manifest) -> bool:
    """Return whether a folder has an intact run with another manifest. A run that was killed early may have none yet."""
    if not (folder / manifest_file.FILE).is_file():
        return False

    try:
        return bool(_list_changes(read_run(folder).manifest, manifest))
    except ConfigError:
        return False


def _name_folder(configuration: Configuration, seed: int) -> str:
    labels = "-".join(map(format_label, configuration.effective_labels.values()))
    portable_labels = re.sub(r"[^a-z0-9_.]+", "-", labels.lower())[:_MAX_LABEL_CHARS].strip("-.")
    return f"{portable_labels or 'run'}-seed{seed}"


def _get_status(run: SavedRun | None) -> str:
    return "not started" if run is None else get_status(run)


def _describe_repetition(planned: _PlannedRun) -> Repetition:
    run = planned.read()
    seed = planned.cell.seed
    outcome = planned.outcome
    if outcome is not None and outcome.status != COMPLETED:
        return Repetition(seed, outcome.status, outcome.cause, run)

    status = _get_status(run)
    if status == "running":  # Its process has ended without a word.
        status = "interrupted"

    cause = str(run.status.get("cause") or "") if run is not None and status == "failed" else ""
    return Repetition(seed, status, cause, run)
