"""Makes the paths in a plan's tables absolute, so that the best plan of a search runs from the search's folder."""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from pathlib import Path
from typing import Any

from hansa.config.plan_files import resolve_option_paths, resolve_source_paths
from hansa.config.source_strings import split_source


def make_paths_absolute(tables: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Return a copy of a valid plan's tables, whose relative paths referred to ``folder``."""
    folder = folder.resolve()
    plan = deepcopy(dict(tables))
    _resolve_data(plan.get("data", {}), folder)

    inputs = plan.get("inputs", {})
    for name, reference in inputs.items():
        if reference.startswith("file:"):
            inputs[name] = f"file:{folder / reference.removeprefix('file:')}"

    if plan.get("code") and (folder / plan["code"]).is_dir():  # and not the digest of a bundle
        plan["code"] = str(folder / plan["code"])

    simulation = plan.get("simulation", {})
    if "public" in simulation:
        simulation["public"] = resolve_source_paths(simulation["public"], folder)

    programs = simulation.get("programs", {})
    for name, program in programs.items():
        table = program if isinstance(program, Mapping) else {"command": program}
        programs[name] = {**table, "folder": str(folder / table.get("folder", ""))}
        if table.get("exchange"):
            programs[name]["exchange"] = str(folder / table["exchange"])

    return plan


def _resolve_data(data: dict[str, Any], folder: Path) -> None:
    """Resolve the paths of a ``[data]`` table in place."""
    source = data.get("source", "")
    if source:
        data["source"] = resolve_source_paths(source, folder)
    if "options" in data:
        data["options"] = resolve_option_paths(source, data["options"], folder)

    roles = data.get("roles", {})
    for role, sources in roles.items():
        if isinstance(sources, str):
            roles[role] = resolve_source_paths(sources, folder)
        else:
            roles[role] = {party: resolve_source_paths(own, folder) for party, own in sources.items()}

    scheme, _, _ = split_source(source)
    sites = data.get("sites", {})
    for party, options in sites.items():
        sites[party] = resolve_option_paths(source, options, folder)

        # For the other schemes, a party's path takes the place of the source's location.
        if "path" in options and scheme not in ("loader", "python"):
            located = resolve_source_paths(f"{scheme}:{options['path']}", folder)
            sites[party]["path"] = located.removeprefix(f"{scheme}:")
