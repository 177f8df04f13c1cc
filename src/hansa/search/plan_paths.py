"""Makes the paths in a plan's tables absolute, so that the best plan of a search runs from the search's folder."""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from pathlib import Path
from typing import Any

from hansa.config.plan_files import locate_options, locate_source, resolve_source_paths
from hansa.config.source_strings import Source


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
    source = Source.parse(data.get("source", ""))
    if source.text:
        data["source"] = locate_source(source, folder).text
    if "options" in data:
        data["options"] = locate_options(source.scheme, data["options"], folder)

    roles = data.get("roles", {})
    for role, sources in roles.items():
        if isinstance(sources, str):
            roles[role] = resolve_source_paths(sources, folder)
        else:
            roles[role] = {party: resolve_source_paths(own, folder) for party, own in sources.items()}

    sites = data.get("sites", {})
    for party, options in sites.items():
        sites[party] = locate_options(source.scheme, options, folder)

        # For the other schemes, a party's path takes the place of the source's location.
        if "path" in options and source.scheme not in ("loader", "python"):
            located = locate_source(source.without_query().with_site_path(options["path"]), folder)
            sites[party]["path"] = located.site_path
