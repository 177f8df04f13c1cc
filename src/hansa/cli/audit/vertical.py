"""``hansa privacy-audit vertical``: label and feature inference between the parties of a vertical plan."""

from __future__ import annotations

from dataclasses import asdict

import typer

from hansa import plan as planning
from hansa.cli.audit.privacy import PlanFile
from hansa.cli.needs import require_for_plan
from hansa.cli.output import Json, emit, show
from hansa.errors import ConfigError


def attack_vertical(file: PlanFile, json: Json = False) -> None:
    """Run label inference and feature reconstruction attacks on a vertical plan.

    Reports the plan's defence against the strongest attack, at its worst epoch. Exits with 1 if hosts solve a gradient for all labels, or if the metrics escape label_epsilon.
    """
    from hansa.simulation.plan_data import load_role_data
    from hansa.simulation.settings import Simulation

    require_for_plan(file)
    plan = planning.load(file, {"simulation": Simulation})[0]
    if plan.data is None or not plan.data.roles:
        raise ConfigError("the vertical audit needs the guest's and the hosts' tables; name them in [data.roles]")

    from hansa.auditing.vertical import audit_vertical  # needs the extra that the plan requires

    data = load_role_data(plan)
    assert isinstance(data, dict)
    leak = audit_vertical(plan, data)
    emit(asdict(leak)) if json else show(str(leak))
    if leak.refuted:
        raise typer.Exit(1)
