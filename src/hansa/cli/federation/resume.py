"""``hansa resume``: continue a run that was stopped, has failed or is paused."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from hansa.cli.federation.next_command import suggest
from hansa.cli.federation.runs import Run
from hansa.cli.federation.watch import follow
from hansa.cli.home import Home, hint, home_of
from hansa.cli.output import Json, Quiet, Verbose, emit, show
from hansa.core.escaping import printable
from hansa.errors import ConfigError

if TYPE_CHECKING:
    from hansa.deployment.wire.api import RunView


def resume(
    run: Run,
    home: Home = None,
    json: Json = False,
    *,
    parties: Annotated[
        str | None,
        typer.Option(
            metavar="NAMES", help="The sites to invite, separated by commas. Default: as before, unless revoked."
        ),
    ] = None,
    min_parties: Annotated[
        int | None, typer.Option(metavar="N", help="The minimum number of sites that must accept; 0 for all invited.")
    ] = None,
    quiet: Quiet = False,
    verbose: Verbose = False,
) -> None:
    """Resume a stopped or failed run from its last checkpoint.

    The sites are asked to accept the run again. Sites may leave or join, unless the plan is tied to them.

    If the run's driver is on this machine, this also continues a run that is paused, and follows it until it ends.
    """
    home_dir = home_of(home, "hansa resume")
    from hansa.deployment import client
    from hansa.deployment.outputs.driver_results import find_home
    from hansa.remote.coordinator import runs as coordinated_runs

    names = [name.strip() for name in (parties or "").split(",") if name.strip()]
    if parties is not None and not names:
        raise ConfigError("--parties names no node; omit it to invite the run's nodes again")

    credentials = client.credentials_at(home_dir)
    before = client.find_run(credentials, run)
    resumed_id = coordinated_runs.resume(credentials, before, hint, parties=names, min_parties=min_parties)
    after = client.find_run(credentials, resumed_id)
    is_coordinated_here = find_home(credentials, after) is not None
    if json and is_coordinated_here:
        follow(credentials, after, json, home)
    if json:
        emit({"resumed": before.run, "run": resumed_id})
        return

    changes = _describe_changes(before, after)
    if resumed_id != before.run:
        cause = "a machine was restored from a backup"
        if changes:
            cause = f"it is a query whose sites have changed, or {cause}"
        show(f"{before.run} cannot be resumed because {cause}; restarting it as run {resumed_id}")

    for change in changes:
        show(printable(change, 1000))

    show(f"Resumed {resumed_id}")
    if is_coordinated_here:
        follow(credentials, after, json, home)
    else:
        suggest(f"watch {resumed_id[:6]}", home)


def _describe_changes(before: RunView, after: RunView) -> list[str]:
    """Return a line for the parties that a resumed run no longer invites, and one for those that are new."""
    from hansa.deployment.wire.events import join_names

    earlier = {participant.party for participant in before.participants}
    current = {participant.party for participant in after.participants}

    lines = []
    if earlier - current:
        lines.append(f"No longer invited: {join_names(sorted(earlier - current))}")
    if current - earlier:
        lines.append(f"Newly invited: {join_names(sorted(current - earlier))}")
    return lines
