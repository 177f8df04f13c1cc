"""``hansa grid``: methods x settings x seeds, with a paper's table and figure."""

from __future__ import annotations

import tomllib
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from hansa.cli.home import hint
from hansa.cli.needs import simulation_needs
from hansa.cli.output import Axis, Json, Metrics, emit, show
from hansa.cli.plan_file import Overrides, read_plan
from hansa.config.extras import require
from hansa.config.toml import restore_none
from hansa.errors import ConfigError
from hansa.search.experiment_grid import read_template, run_grid

_EXIT_CODES: Final = {"completed": 0, "failed": 1, "interrupted": 130}


def grid(
    file: Annotated[Path, typer.Argument(metavar="PLAN", help="A plan file, usually with a [grid] table.")],
    *,
    vary: Annotated[
        list[str] | None,
        typer.Option(metavar="KEY=A,B", help="A setting and its values, such as protocol=fedavg,scaffold. Repeatable."),
    ] = None,
    seeds: Annotated[
        int | None, typer.Option(metavar="N", help="The number of seeds. Default: from [grid], or 3.")
    ] = None,
    metrics: Metrics = None,
    x: Axis = "",
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR", help="The output folder, whose completed runs are reused. Default: runs/PLAN-grid."
        ),
    ] = None,
    workers: Annotated[
        int, typer.Option(metavar="N", help="The number of concurrent runs, one process each; 0 for one per core.")
    ] = 1,
    backend: Annotated[
        str, typer.Option("--backend", metavar="BACKEND", help="Simulate the runs on Ray: ray, or ray:ADDRESS.")
    ] = "",
    overrides: Overrides = None,
    json: Json = False,
) -> None:
    """Run methods x settings x seeds, for a table and a figure."""
    _, tables, source = read_plan(file, overrides or [])
    require(source, simulation_needs(tables, file.parent, backend, (), console=False))

    template, table = read_template(file, overrides=overrides or [])
    table = replace(
        table,
        vary=table.list_varied() | dict(map(_parse_vary, vary or [])),
        seeds=table.seeds if seeds is None else seeds,
        metrics=tuple(metrics or table.metrics),
        x=x or table.x,
    )

    folder = out or Path("runs", f"{file.stem}-grid")
    result = run_grid(
        template,
        table,
        methods=table.methods,
        vary=table.vary,
        folder=folder,
        workers=workers,
        backend=backend,
        progress=not json,
    )
    if result.reused and not json:
        hint(f"completed runs reused from {folder}: {result.reused}")

    try:
        files = result.save(folder)
    except ConfigError as error:
        raise ConfigError(f"{error}. The runs are kept, so the corrected command will not repeat them") from None

    if json:
        emit({"status": result.status, "folder": str(folder), "reused": result.reused, **result.to_dict()})
    else:
        show(f"{result}\n\nwrote to {folder}: {', '.join(path.name for path in files)}")
        if result.status == "interrupted":
            hint("to resume, run the same command again")
    raise typer.Exit(_EXIT_CODES[result.status])


def _parse_vary(option: str) -> tuple[str, list[Any]]:
    """Return the setting and the values of one ``--vary``.

    >>> _parse_vary("learner.hidden=[32],[64,32]"), _parse_vary("protocol=fedavg,scaffold")
    (('learner.hidden', [[32], [64, 32]]), ('protocol', ['fedavg', 'scaffold']))
    """
    setting, separator, text = option.partition("=")
    if not separator:
        raise ConfigError(f"invalid --vary {option!r}: expected TABLE.SETTING=VALUE,VALUE")

    values = _parse_list(text)
    if values is None:  # A string needs no quotes on the command line.
        values = [value for item in text.split(",") for value in _parse_list(item) or [item.strip()]]
    return setting.strip(), values


def _parse_list(text: str) -> list[Any] | None:
    try:
        values: list[Any] = restore_none(tomllib.loads(f"values = [{text}]")["values"])
    except tomllib.TOMLDecodeError:
        return None
    return values
