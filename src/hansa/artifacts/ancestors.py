"""Read the lineage of runs and model files from run folders.

A run's *ancestors* are the earlier runs whose use of the data it builds on: those that produced its inputs, and the
trials of a hyperparameter search that selected its settings. Their privacy loss counts towards the run's own
(:mod:`hansa.privacy.lineage`). Each ``trace_*`` function finds them from another starting point. A run that cannot be
read becomes an *unknown* ancestor, and is not left out.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator, Mapping
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hansa.config.plan_files import content_of
from hansa.core.initial_model import SCHEME
from hansa.errors import ConfigError
from hansa.plan import Plan, plain
from hansa.privacy.lineage import Ancestor, load_lineage, make_unknown, select_data_inputs

if TYPE_CHECKING:
    from hansa.artifacts.saved_run import SavedRun


def trace_run(folder: Path, name: str = "") -> tuple[Ancestor, ...]:
    """Return the ancestors of the run in a folder, and then the run itself, under ``name`` or the folder's name."""
    return list_lineage(_try_read_run(folder), name or folder.resolve().name)


def list_lineage(run: SavedRun | None, name: str) -> tuple[Ancestor, ...]:
    """Return the ancestors of a run, and then the run itself, under ``name``."""
    statement = None if run is None else run.statement
    if run is None or statement is None:
        return (make_unknown(name),)

    # A networked run has an ID, and a simulated one does not.
    run_id = run.table("settings").get("run")
    key = str(run_id or make_key(run.status.get("digest"), run.status.get("began")))
    fingerprints = fingerprint_source(statement.settings) if run.virtual else ()  # A virtual run is a simulated one.
    return statement.pass_on(name, key, fingerprints)


def make_key(digest: object, began: object) -> str:
    """Return the :attr:`Ancestor.key` of a simulated run."""
    return f"{digest}@{began}"


def fingerprint_source(settings: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the fingerprint of the ``[data]`` sources in a plan's tables. It does not depend on their content."""
    data = settings.get("data")
    if not isinstance(data, Mapping):
        return ()

    sources = data.get("source") or data.get("roles")
    if data.get("sites"):
        sources = [sources, data["sites"]]
    if not sources:
        return ()

    digest = sha256(json.dumps(sources, sort_keys=True).encode()).hexdigest()
    return (f"source:{digest[:16]}",)


def trace_file(path: Path, runs: Path) -> tuple[Ancestor, ...]:
    """Return the lineage of the run that wrote a model file.

    It comes from the run's folder, if the file's own folder or one below ``runs`` holds an identical model. Otherwise
    it is the lineage that the file records.
    """
    from hansa.artifacts import model_file  # a plan without inputs is explained without loading the readers of runs

    content = content_of(path)
    size = path.stat().st_size
    for folder in (path.parent, *_list_folders(runs)):
        for model in (folder / model_file.FILE, folder / model_file.BEST):
            with contextlib.suppress(OSError, ConfigError):
                is_same_file = model.stat().st_size == size and content_of(model) == content
                if is_same_file and _try_read_run(folder) is not None:
                    return trace_run(folder)

    with path.open("rb") as file:
        return load_lineage(model_file.read_lineage(file), content)


def trace_input(plan: Plan, name: str, runs: Path) -> tuple[Ancestor, ...]:
    """Return the lineage of one input that the plan names, as far as the folders below ``runs`` tell it."""
    from hansa.artifacts import party_states

    reference = plan.inputs[name]
    with contextlib.suppress(ConfigError):
        if name in plan.files:
            return trace_file(plan.files[name], runs)
        if not reference.startswith(SCHEME):  # That scheme names a model file, and any other reference a run.
            return trace_run(party_states.find_run_folder(runs, reference.removeprefix("run:")))

    return (make_unknown(reference),)


def trace_plan(plan: Plan, runs: Path) -> list[Ancestor]:
    """Return the ancestors that a run of ``plan`` would have."""
    ancestors: list[Ancestor] = []
    for name in select_data_inputs(plan.inputs):
        ancestors += trace_input(plan, name, runs)
    return ancestors + trace_selection(plan, runs)


def trace_trials(search: Path) -> list[Ancestor]:
    """Return the lineage of all trials in a search folder."""
    # Sorting by length first puts trial-2 before trial-10.
    trials = sorted(search.glob("trial-*"), key=lambda folder: (len(folder.name), folder.name))

    ancestors: list[Ancestor] = []
    for folder in trials:
        ancestors += trace_run(folder, f"{search.resolve().name}/{folder.name}")
    return ancestors


def trace_selection(plan: Plan, runs: Path) -> list[Ancestor]:
    """Return the trials of each search, below ``runs`` or around the plan file, that tried this plan's settings."""
    # A search accepts DP only in these two forms, so no other plan has a guarantee that its trials could weaken.
    if plan.protocol.allowance is None and not plan.protocol.dp_claims:
        return []

    # The folder of a search is recognized by the plan of its best trial.
    searches = {best.parent.resolve() for best in runs.glob("*/best.toml")}
    if plan.data is not None and plan.data.folder is not None and (plan.data.folder / "best.toml").is_file():
        searches.add(plan.data.folder.resolve())

    if not searches:
        return []

    settings = _select_tuned(plain(plan, defaults=True))
    ancestors: list[Ancestor] = []
    for search in sorted(searches):
        if _has_tried(search, settings):
            ancestors += trace_trials(search)
    return ancestors


def _has_tried(search: Path, settings: str) -> bool:
    """Return whether a trial of the search had the ``settings``, which are in the form of :func:`_select_tuned`."""
    for folder in search.glob("trial-*"):
        run = _try_read_run(folder)
        statement = None if run is None else run.statement
        if statement is not None and _select_tuned(statement.settings) == settings:
            return True
    return False


def _select_tuned(settings: Mapping[str, Any]) -> str:
    """Return the tables that a search can tune, and the data's fingerprint, as text that can be compared."""
    tables = [settings.get(name) for name in ("protocol", "learner", "aggregation", "privacy")]
    return json.dumps([*tables, fingerprint_source(settings)], sort_keys=True, default=str)


def _list_folders(runs: Path) -> Iterator[Path]:
    """Yield the run folders below ``runs``, including the trials of searches."""
    for pattern in ("*/status.json", "*/trial-*/status.json"):
        yield from (status.parent for status in sorted(runs.glob(pattern)))


def _try_read_run(folder: Path) -> SavedRun | None:
    """Return the run in a folder; None if it holds no readable one."""
    from hansa.artifacts.saved_run import read_tail  # slow to import, and most plans build on no earlier run

    try:
        return read_tail(folder)
    except ConfigError:
        return None
