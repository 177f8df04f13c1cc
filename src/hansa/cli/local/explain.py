"""``hansa explain``: a plan before it runs."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from hansa.cli.home import hint
from hansa.cli.needs import local_plan_needs, read_tables
from hansa.cli.output import Json, emit, show
from hansa.cli.plan_file import load_plan
from hansa.cli.plan_summary import explanation
from hansa.errors import MissingExtra
from hansa.plan import load
from hansa.simulation.settings import TABLES, build_settings


def explain(
    file: Annotated[Path, typer.Argument(metavar="PLAN", help="The plan file (TOML).")],
    json: Json = False,
) -> None:
    """Show a plan's data flows, threat model and privacy guarantee."""
    summary = explanation(load_plan(file, TABLES))
    attacks = _explain_attacks(file)
    if json:
        emit(summary.data() | {"attacks": attacks})
    else:
        show(summary.text())
        if attacks:
            show("\n  ".join(["\nSimulated attacks:", *attacks]))

    if _emulates_secure_sums(file):
        hint(
            "this describes a deployment; hansa simulate emulates the secure sums without cryptography, because"
            " [simulation] sets emulate_secure_sums"
        )

    needs = local_plan_needs(read_tables(file), file.parent)
    missing = [need.extra for need in needs if not (need.optional or need.met)]
    if missing:
        hint(str(MissingExtra(f"hansa simulate {file}", *dict.fromkeys(missing))))


def _emulates_secure_sums(file: Path) -> bool:
    simulation = read_tables(file).get("simulation")
    return isinstance(simulation, dict) and simulation.get("emulate_secure_sums") is True


def _explain_attacks(file: Path) -> list[str]:
    """Return sentences on the knowledge that each of the plan file's attacks gets."""
    if "attack" not in read_tables(file):
        return []

    from hansa.simulation.adversaries.coalitions import explain_attack

    plan, tables = load(file, TABLES)
    population = None if plan.data is None else plan.data.population

    lines = []
    for attack in build_settings(tables).attacks:
        lines += explain_attack(attack, population)
    return lines
