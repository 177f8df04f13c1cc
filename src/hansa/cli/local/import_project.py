"""``hansa import``: translate another framework's project into a plan."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import Annotated

import typer

from hansa.cli.groups import Command
from hansa.cli.output import Json, emit, show, write
from hansa.errors import ConfigError
from hansa.learners.flower.project import DEFAULT_TIMEOUT, MODEL_FILE, PROGRAM, import_project
from hansa.learners.flower.pyproject import parse_run_config
from hansa.plan import inline, parse

group = typer.Typer(name="import", no_args_is_help=True, add_completion=False, rich_markup_mode=None)


@group.callback()
def describe() -> None:
    """Translate a Flower project into a plan."""


@group.command("flower", cls=Command)
def flower(
    folder: Annotated[Path, typer.Argument(metavar="PROJECT", help="The folder of its pyproject.toml.")] = Path(),
    out: Annotated[
        Path | None, typer.Option("--out", metavar="PLAN", help="The plan to create; by default PROJECT/plan.toml.")
    ] = None,
    parties: Annotated[
        int | None, typer.Option("--parties", metavar="N", help="The number of nodes; by default num-supernodes.")
    ] = None,
    run_config: Annotated[
        list[str] | None,
        typer.Option("--run-config", metavar="KEY=VALUE", help="Override the run config, as for flwr run."),
    ] = None,
    python: Annotated[
        str | None, typer.Option("--python", metavar="PATH", help="The interpreter of the app's own environment.")
    ] = None,
    ignore_overrides: Annotated[
        bool, typer.Option("--ignore-overrides", help="Import a subclass of a built-in strategy as that strategy.")
    ] = False,
    json: Json = False,
    *,
    timeout: Annotated[
        float, typer.Option(metavar="SECONDS", help="The time for the ServerApp to start its strategy.")
    ] = DEFAULT_TIMEOUT,
) -> None:
    """Convert a Flower app to a native plan and an initial model.

    The ServerApp runs once, on a copy of the project and without training. Whatever the plan does not carry over is
    printed as a note. To keep the app's server code, use 'hansa flower run' instead.
    """
    folder = folder.parent if folder.name == "pyproject.toml" else folder
    out = out or folder / "plan.toml"
    model = out.with_name(MODEL_FILE if out.stem == "plan" else f"{out.stem}-{MODEL_FILE}")
    for path in (out, model):
        if path.exists():
            raise ConfigError(f"{path} already exists; remove it, or choose another name with --out")

    overrides = parse_run_config(run_config or ())
    project = import_project(
        folder, parties, overrides, ignore_overrides=ignore_overrides, python=python, timeout=timeout
    )
    text = project.format_plan(Path(model.name))
    notes = list(project.notes)
    if python:
        text += _format_program(python, project.client_app, folder=os.path.relpath(folder, out.parent))
    elif out.parent.resolve() != folder.resolve():
        notes.append("the plan is outside the project, so install the app or put its folder on PYTHONPATH")

    # The plan is checked before it is written. It refers to the model, which must exist by then.
    project.write_model(model)
    try:
        plan, _ = parse(text, {}, str(out), out.parent)
        plan.for_parties()
        write(out, text)
    except ConfigError:
        model.unlink()
        raise

    if json:
        emit({"plan": str(out), "model": str(model), "notes": notes})
        return

    for note in notes:
        show(f"note: {note}")

    show(f"wrote {out} and {model}; next: hansa explain {out}, hansa simulate {out}")


def _format_program(python: str, client_app: str, folder: str) -> str:
    """Return the plan's table that runs the ClientApp with the interpreter of its own environment."""
    interpreter = os.path.abspath(shutil.which(python) or python)
    command = [interpreter, "-m", "hansa.client.flower", client_app]
    return (
        f"\n[simulation.programs.{PROGRAM}]   # on a node: [programs.{PROGRAM}] in node.toml\n"
        f"command = {inline(command)}\n"
        f"folder = {inline(folder)}\n"
    )
