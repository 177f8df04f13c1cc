"""``hansa submit``: submit a plan to a federation."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from hansa.cli.federation.next_command import suggest
from hansa.cli.federation.watch import Trackers, follow
from hansa.cli.home import Home, hint, home_of
from hansa.cli.output import Json, Quiet, Verbose, emit, show
from hansa.cli.plan_file import CodeFolder, Overrides, override_code
from hansa.errors import ConfigError


def submit(
    file: Annotated[Path, typer.Argument(metavar="PLAN", help="The plan file (TOML).")],
    data: Annotated[
        str | None, typer.Option(metavar="NAME", help="The name under which the sites offer their dataset.")
    ] = None,
    parties: Annotated[
        str | None, typer.Option(metavar="NAMES", help="The sites to invite, separated by commas.")
    ] = None,
    min_parties: Annotated[
        int | None, typer.Option(metavar="N", help="The minimum number of sites that must accept; 0 for all invited.")
    ] = None,
    server: Annotated[
        str | None,
        typer.Option(
            metavar="NAME", help="Where the server role runs: hub, or a node's name. A driver defaults to this machine."
        ),
    ] = None,
    timeout: Annotated[
        float | None, typer.Option(metavar="SECONDS", help="How long sites have to accept; 0 for the hub's limit.")
    ] = None,
    watch: Annotated[bool, typer.Option("--watch", help="Follow the run until it ends.")] = False,
    overrides: Overrides = None,
    home: Home = None,
    json: Json = False,
    build_model: Annotated[
        bool,
        typer.Option(
            "--build-model",
            help="Build the initial model on this machine, so that the hub need not load its frozen base model.",
        ),
    ] = False,
    *,
    code: CodeFolder = None,
    tracker: Trackers = None,
    check: Annotated[bool, typer.Option(help="Check the plan against the datasets that the sites publish.")] = True,
    fetch: Annotated[bool, typer.Option("--fetch", help="Follow the run, then download its result.")] = False,
    quiet: Quiet = False,
    verbose: Verbose = False,
) -> None:
    """Submit a plan to the federation.

    The command prints the run's ID. An option that you omit takes its value from the plan's [deployment] table.

    If the plan has a driver that runs on this machine, the command keeps running and shows the progress. Ending the
    command then pauses the run.
    """
    home_dir = home_of(home, "hansa submit")
    from hansa.deployment import client
    from hansa.deployment.transport.shared_connection import share_connection
    from hansa.remote import plan_source, submission, tracking

    tracking.check_names(tracker or [])
    source = plan_source.read_source(file, override_code(overrides, code), hint)
    source = source.place(data=data, parties=parties, min_parties=min_parties, server=server, join_timeout=timeout)

    watch = watch or fetch or source.is_coordinated_here
    if tracker and not watch:
        raise ConfigError("--tracker needs --watch; or track the run later: hansa watch RUN --tracker NAME")

    tracking.check_settings(tracker or [], source.name)
    credentials = client.credentials_at(home_dir)
    with share_connection():
        warnings = submission.check_source(credentials, source) if check else submission.list_plan_warnings(source)
        for warning in warnings:
            hint(f"warning: {warning}")

        run = submission.submit_source(credentials, source, build_model, hint)
        if watch:
            if not json:
                show(f"run {run}")
            follow(credentials, client.find_run(credentials, run), json, home, trackers=tracker or [], download=fetch)
            return

    if json:
        emit({"run": run})
    else:
        show(run)
        suggest(f"watch {run[:6]}", home)
