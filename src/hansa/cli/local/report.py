"""``hansa report`` and ``hansa compare``: the results of finished and running runs."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

import hansa.reporting.compare as comparing
import hansa.reporting.report as reporting
from hansa.cli.output import Json, emit, show, write
from hansa.errors import ConfigError


def compare(
    folders: Annotated[list[Path], typer.Argument(metavar="RUN...", help="The run folders.")],
    target: Annotated[
        str | None,
        typer.Option(
            metavar="METRIC=VALUE", help="Report rounds and time to reach this value, such as test_accuracy=0.9."
        ),
    ] = None,
    json: Json = False,
) -> None:
    """Compare runs by metrics, time to target, traffic and settings."""
    goal = None
    if target is not None:
        metric, _, value = target.partition("=")
        try:
            goal = (metric, float(value))
        except ValueError:
            raise ConfigError(f"invalid --target {target!r}: expected METRIC=NUMBER") from None

    comparison = comparing.compare(folders, goal)
    if json:
        emit(comparison.data())
    else:
        show(comparison.text())


def write_report(
    folder: Annotated[Path, typer.Argument(metavar="RUN", help="The run folder.")],
    plot: Annotated[Path | None, typer.Option(metavar="FILE", help="Also plot the result to this SVG file.")] = None,
    json: Json = False,
) -> None:
    """Regenerate the HTML report of a finished or running run."""
    if plot is not None:
        write(plot, reporting.result_picture(folder))

    page = reporting.report(folder)
    file = folder / "report.html"
    write(file, page)

    if json:
        emit({"report": str(file)})
    else:
        show(f"wrote {file}")
