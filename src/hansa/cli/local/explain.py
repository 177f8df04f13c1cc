"""``hansa explain``: a plan before it runs."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from hansa.cli.home import hint
from hansa.cli.needs import local_plan_needs, read_tables
from hansa.cli.output import Json, Quiet, Verbose, emit, show, show_step
from hansa.cli.plan_file import load_plan
from hansa.cli.plan_summary import explanation
from hansa.core.durations import EstimatesDuration
from hansa.core.learner.script_reports import RunsScripts
from hansa.errors import ConfigError, HansaError, MissingExtra
from hansa.plan import Plan, load
from hansa.plan.attack import EXPLAIN_ATTACK
from hansa.simulation.settings import TABLES, build_settings


def explain(
    file: Annotated[Path, typer.Argument(metavar="PLAN", help="The plan file (TOML).")],
    json: Json = False,
    daily_users: Annotated[
        int | None, typer.Option(min=1, metavar="N", help="For a fleet: estimate the duration with N devices a day.")
    ] = None,
    *,
    quiet: Quiet = False,
    verbose: Verbose = False,
) -> None:
    """Show a plan's data flows, threat model and privacy guarantee."""
    plan = load_plan(file, TABLES)
    if isinstance(plan.learner, RunsScripts):
        from hansa.simulation.sites import set_launcher  # only a script needs it, and the command should start quickly

        with suppress(ConfigError):  # a plan is also explained if its launcher is invalid
            set_launcher(plan, build_settings(load(file, TABLES)[1]), None)

    summary = explanation(plan, daily_users=daily_users)
    attacks = _explain_attacks(file)
    if json:
        emit(summary.data() | {"attacks": attacks})
    else:
        show(summary.text() if verbose else summary.summarize())
        if attacks:
            show("\n  ".join(["\nSimulated attacks:", *attacks]))
        if rehearsal := _rehearse(file, plan):
            show("\n".join(["", *rehearsal]))
        if not verbose:
            show_step("Next: add -v for the threat model, the messages and the settings")

    if _emulates_secure_sums(file):
        hint(
            "this describes a deployment; hansa simulate emulates the secure sums without cryptography, because"
            " [simulation] sets emulate_secure_sums"
        )

    needs = local_plan_needs(read_tables(file), file.parent)
    missing = [need.extra for need in needs if not (need.optional or need.met)]
    if missing:
        hint(str(MissingExtra(f"hansa simulate {file}", *dict.fromkeys(missing))))


def _rehearse(file: Path, plan: Plan) -> tuple[str, ...]:
    """Return what nodes would make of a protocol that may take long, if the plan names tables that are at hand."""
    if not isinstance(plan.protocol, EstimatesDuration) or plan.data is None:
        return ()

    from hansa.simulation.parties import assign_for_plan
    from hansa.simulation.plan_data import load_role_data
    from hansa.simulation.rehearsal import Rehearsal, open_given_node

    _, tables = load(file, TABLES)
    try:
        role_data = assign_for_plan(plan, load_role_data(plan))
        node = open_given_node(plan, build_settings(tables))
        return Rehearsal(plan, role_data, node, follows_rules=False, losses=(), has_failed=False)()
    except HansaError as error:  # a plan is also explained on machines that lack its data
        return (f"no estimate of the duration: {error}",)


def _emulates_secure_sums(file: Path) -> bool:
    simulation = read_tables(file).get("simulation")
    return isinstance(simulation, dict) and simulation.get("emulate_secure_sums") is True


def _explain_attacks(file: Path) -> list[str]:
    """Return sentences on the knowledge that each of the plan file's attacks gets."""
    if "attack" not in read_tables(file):
        return []

    explain_attack = EXPLAIN_ATTACK.load()
    plan, tables = load(file, TABLES)
    population = None if plan.data is None else plan.data.population

    lines = []
    for attack in build_settings(tables).attacks:
        lines += explain_attack(attack, population)
    return lines
