"""``hansa demo``: a complete federation on this machine. Each kind of demo has its own module."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Final, Literal

import typer

from hansa.cli.demo.processes import LocalFederation, open_work_dir
from hansa.cli.garbage_collection import exempt_existing_objects, pause_collection
from hansa.cli.home import home_of
from hansa.cli.output import Json, Quiet, Verbose
from hansa.config.extras import CONSOLE, Need, from_site
from hansa.core.platforms import require_posix
from hansa.core.services import Service
from hansa.errors import ConfigError

VERTICAL_DEMO: Final[Service[Callable[[Path | None, bool], None]]] = Service("hansa.cli.demo.vertical")
"""Runs ``hansa demo vertical`` with the options ``--out`` and ``--json``."""


def demo(
    kind: Annotated[
        Literal["horizontal", "vertical", "review"],
        typer.Argument(
            metavar="horizontal|vertical|review",
            help="Horizontal FL across hospitals, vertical FL between a clinic and a laboratory, or requests for you to review.",
        ),
    ] = "horizontal",
    out: Annotated[Path | None, typer.Option(metavar="DIR", help="The run folder. Default: runs/demo-N.")] = None,
    simulated: Annotated[
        bool, typer.Option("--simulate", help="Simulate twenty parties in one process, without networking.")
    ] = False,
    private: Annotated[
        bool, typer.Option("--private", help="Use secure aggregation, as the demo does anyway.")
    ] = False,
    json: Json = False,
    *,
    quiet: Quiet = False,
    verbose: Verbose = False,
) -> None:
    """Run a demo federation on this machine.

    The demo starts a real hub and real nodes, as separate processes that communicate over mutual TLS. It trains on real
    data: scikit-learn's breast cancer or diabetes patients, or the UCI handwritten digits.

    The review demo uses made-up patients instead. It lets you approve and reject requests in a node's console.
    """
    if not simulated:
        require_posix("hansa demo", ", or use hansa demo --simulate")

    if kind == "review":
        if out or simulated or private or json:
            raise ConfigError("hansa demo review takes no options")
        home_of(None, "hansa demo review", CONSOLE, from_site("dp_accounting"))
        from hansa.cli.demo.review import review_demo  # it imports the extras that were just checked

        review_demo()
        return

    if kind == "vertical":
        if simulated or private:
            raise ConfigError("hansa demo vertical supports neither --simulate nor --private")
        home_of(None, "hansa demo vertical", from_site("gmpy2", "rbcl"), Need("sklearn"))

        vertical_demo = VERTICAL_DEMO.load()
        vertical_demo(out, json)
        return

    if simulated and private:
        raise ConfigError("hansa demo: --private and --simulate are mutually exclusive")

    if simulated:
        from hansa.cli.demo.simulated import simulated_demo

        simulated_demo(out, json)
        return

    home_of(None, "hansa demo without --simulate")
    start_time = time.monotonic()
    with open_work_dir() as work_dir, contextlib.ExitStack() as children:
        # The modules of the hub and the nodes load while those of this process do.
        federation = LocalFederation(children, work_dir)
        with pause_collection():
            from hansa.cli.demo.horizontal import horizontal_demo  # it imports the extra that was just checked

            exempt_existing_objects()

        horizontal_demo(federation, work_dir, out or Path("runs", "demo-*"), json, start_time)
