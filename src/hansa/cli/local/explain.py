"""``hansa explain``: a plan before it runs."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from hansa.cli.home import hint
from hansa.cli.needs import read_tables
from hansa.cli.output import Json, emit, show
from hansa.cli.plan_file import load_plan
from hansa.cli.plan_summary import explanation
from hansa.config.extras import plan_needs
from hansa.errors import MissingExtra
from hansa.simulation.settings import TABLES


def explain(
    file: Annotated[Path, typer.Argument(metavar="PLAN", help="The plan file (TOML).")],
    json: Json = False,
) -> None:
    """Show a plan's data flows, threat model and privacy guarantee."""
    summary = explanation(load_plan(file, TABLES))
    if json:
        emit(summary.data())
    else:
        show(summary.text())

    missing = [need.extra for need in plan_needs(read_tables(file)) if not (need.optional or need.met)]
    if missing:
        hint(str(MissingExtra(f"hansa simulate {file}", *dict.fromkeys(missing))))
