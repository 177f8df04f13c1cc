"""The settings in which runs differ, whether these were in their plans or were passed from Python."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from hansa.artifacts.manifest import flatten
from hansa.artifacts.saved_run import SavedRun
from hansa.config.toml import tables_of
from hansa.errors import ConfigError
from hansa.plan.resolved import omit_defaults
from hansa.reporting import facts

_BEYOND_PLAN: Final = ("data", "simulation", "inputs", "code", "weights", "removed", "changed")
"""The sections of a manifest that a plan may not show."""
_DIGEST_CHARS: Final = 8


def list_differences(runs: Sequence[SavedRun]) -> dict[str, tuple[Any, ...]]:
    """Return each setting that differs, with its value in each run; None where a run does not have it."""
    differences = find_differences([_read_settings(run) for run in runs])
    for path, values in find_differences([_read_beyond_plan(run) for run in runs]).items():
        differences.setdefault(path, values)
    return differences


def _read_beyond_plan(run: SavedRun) -> dict[str, Any]:
    """Return what a run's manifest knows beyond its plan, including the seed of the partition."""
    manifest = run.manifest
    seeds = {path: value for path, value in manifest.values().items() if path.endswith(".seed")}
    values = manifest.experiment() | seeds
    return {path: value for path, value in values.items() if path.partition(".")[0] in _BEYOND_PLAN and value != []}


def is_digest(path: str) -> bool:
    """Return whether a manifest has a digest at a path, which tells runs apart but means nothing to a reader."""
    section = path.partition(".")[0]
    return section in ("code", "weights", "inputs") or (
        section == "data" and path.endswith((".content", ".assignment"))
    )


def shorten_digest(path: str, value: str) -> str:
    """Return the start of a digest, and any other value unchanged."""
    _, _, digits = value.rpartition(":")
    is_hexadecimal = len(digits) > 2 * _DIGEST_CHARS and set(digits) <= set("0123456789abcdef")
    return digits[:_DIGEST_CHARS] if is_digest(path) and is_hexadecimal else value


def fill_in_defaults(
    differences: Mapping[str, tuple[Any, ...]], runs: Sequence[SavedRun]
) -> dict[str, tuple[Any, ...]]:
    """Replace each value that a run's plan omits by the default that it ran with, which says more than a dash.

    A setting is dropped if it then has the same value in all runs.
    """
    effective_settings = [flatten(facts.read_settings(run)) for run in runs]

    filled = {}
    for key, values in differences.items():
        pairs = zip(values, effective_settings, strict=True)
        effective_values = tuple(effective.get(key) if value is None else value for value, effective in pairs)
        if len({repr(value) for value in effective_values}) > 1:
            filled[key] = effective_values
    return filled


def _read_settings(run: SavedRun) -> dict[str, Any]:
    """Return the plan's and, if recorded, the simulation's settings by dotted key."""
    try:
        plan = omit_defaults(tables_of(run.plan))
    except ConfigError as error:
        raise ConfigError(f"{run.folder / 'plan.toml'} is not TOML: {error}; the run folder is damaged") from None

    # The worker count affects only wall-clock time, and deployed runs have no simulation settings.
    if run.virtual:
        simulation = {key: value for key, value in run.table("settings").items() if key != "workers"}
        runtime_settings = flatten(simulation, "simulation.")
    else:
        runtime_settings = {"deployment.data": ", ".join(facts.list_datasets(run)) or None}

    plan_settings = flatten(facts.drop_unused_data(run, plan))
    return plan_settings | runtime_settings


def find_differences(plans: Sequence[Mapping[str, Any]]) -> dict[str, tuple[Any, ...]]:
    """Return each setting that differs among flattened plans, with its value in each; None where a plan lacks it."""
    differences = {}
    for key in dict.fromkeys(key for plan in plans for key in plan):
        values = tuple(plan.get(key) for plan in plans)
        # The values are compared as text, because 1, 1.0 and true are equal in Python, but not in a plan.
        if len({repr(value) for value in values}) > 1:
            differences[key] = values
    return differences
