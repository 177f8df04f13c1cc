"""``hansa partition``: partition a plan's dataset once, so that runs load only the parties they need."""

from __future__ import annotations

import gc
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import typer

from hansa.cli.needs import local_plan_needs, read_tables
from hansa.cli.output import show
from hansa.cli.plan_file import load_plan
from hansa.config.extras import require
from hansa.core.plurals import format_count
from hansa.data import write
from hansa.simulation.plan_data import load_data


def partition(
    file: Annotated[Path, typer.Argument(metavar="PLAN", help="A plan file with a [data] table.")],
    out: Annotated[Path, typer.Argument(metavar="DIR", help="The folder to create.")],
) -> None:
    """Partition a plan's dataset once, for reuse across runs.

    Runs memory-map the folder, and so read only the parties that they sample.
    """
    plan = load_plan(file)

    # Nothing is trained, so only the libraries that read the data are needed.
    data_only = {"data": read_tables(file).get("data")}
    require(str(file), local_plan_needs(data_only, file.parent))

    out.parent.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(prefix=".partition-", dir=out.parent, ignore_cleanup_errors=True) as scratch:
        data = write(load_data(plan, Path(scratch, "x.npy")), out)
        gc.collect()  # Windows cannot remove the scratch file while it is mapped

    rows = int(data.sizes.sum())
    parties = format_count(len(data), "party", "parties")
    show(
        f"{out} holds {parties} with {format_count(rows, 'training row')}. In the plan, replace the [data] table with:"
    )
    show(f'\n[data]\nsource = "partition:{data.folder.as_posix()}"')
