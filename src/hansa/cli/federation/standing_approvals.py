"""``hansa approvals``: the code bundles and the definitions that a node's owner has approved for later runs."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from hansa.cli.groups import Command
from hansa.cli.home import Home, home_of, same_home
from hansa.cli.output import Json, emit, show
from hansa.core.escaping import unmistakable
from hansa.errors import ConfigError

if TYPE_CHECKING:
    from hansa.deployment.store.tables.bundles import StandingApproval
    from hansa.deployment.wire.definitions import DefinitionApproval

approvals = typer.Typer(name="approvals", add_completion=False, rich_markup_mode=None)


@approvals.callback(invoke_without_command=True)
def list_approvals(context: typer.Context, home: Home = None, json: Json = False) -> None:
    """List or revoke your approvals for later runs."""
    if context.invoked_subcommand is not None:
        if context.get_parameter_source("home").name == "COMMANDLINE" or json:  # type: ignore[union-attr]
            raise ConfigError("give the options after the subcommand: hansa approvals revoke ID --home FOLDER")
        return

    from hansa.deployment.node.owner_socket import list_standing

    home_dir = home_of(home, "hansa approvals")
    definitions = _list_definitions(home_dir)
    bundles = list_standing(home_dir)
    if json:
        emit(msgspec.to_builtins([*bundles, *definitions]))
        return
    if not bundles and not definitions:
        show("nothing is approved for later runs; see --runs, --days and --definitions of: hansa approve --help")
        return

    for bundle in bundles:
        print_standing(bundle)
    for approval in definitions:
        day = time.strftime("%Y-%m-%d", time.gmtime(approval.time))
        subject = f"{approval.definitions.digest[:12]} on {unmistakable(approval.data)}"
        show(f"{subject}: approved by {unmistakable(approval.by)} on {day}, with run {approval.run}")
        for line in approval.definitions.list_lines():
            show(f"  {unmistakable(line, len(line))}")
    show(f"to revoke an approval: hansa approvals revoke ID{same_home(home)}")


def print_standing(approval: StandingApproval) -> None:
    """Print the standing approval of a bundle."""
    subject = f"the code bundle {approval.bundle[:19]} of {unmistakable(approval.submitter)}"
    show(f"{approval.run} on {unmistakable(approval.data)}: {subject}, approved by {unmistakable(approval.by)}")
    show(f"  for {approval.describe_limit()}; {len(approval.used)} used")
    show(f"  free to vary: {', '.join(approval.free) or 'nothing'}")


@approvals.command("revoke", cls=Command)
def revoke(
    digest: Annotated[str, typer.Argument(metavar="ID", help="The ID in the list of approvals, or a unique prefix.")],
    *,
    data: Annotated[str, typer.Option(metavar="NAME", help="Revoke the approval only for this dataset.")] = "",
    home: Home = None,
    json: Json = False,
) -> None:
    """Revoke an approval for later runs, so that the next run waits for you again."""
    home_dir = home_of(home, "hansa approvals revoke")
    from hansa.deployment.guard.definitions.owner_messages import RevokeDefinitions
    from hansa.deployment.guard.standing.owner_messages import RevokeStanding
    from hansa.deployment.node import owner_socket
    from hansa.deployment.wire.api import Done

    requests: dict[tuple[str, str], RevokeDefinitions | RevokeStanding] = {}  # by ID and dataset
    for approval in _list_definitions(home_dir):
        requests[approval.definitions.digest, approval.data] = RevokeDefinitions(
            approval.data, approval.definitions.digest
        )
    for bundle in owner_socket.list_standing(home_dir):
        requests[bundle.run, bundle.data] = RevokeStanding(bundle.run)

    matching = [
        (name, dataset) for name, dataset in requests if digest and name.startswith(digest) and data in ("", dataset)
    ]
    names = {name for name, _ in matching}
    if len(names) != 1:
        problem = f"the IDs of {len(names)} approvals start" if names else "no approval's ID starts"
        raise ConfigError(f"{problem} with {digest!r}; see: hansa approvals")

    for key in matching:
        owner_socket.ask(home_dir, requests[key], Done)

    (name,) = names
    datasets = [dataset for _, dataset in matching]
    if json:
        emit({"revoked": name, "data": datasets})
    else:
        show(f"revoked {name[:12]} on {', '.join(map(unmistakable, datasets))}")


def _list_definitions(home_dir: Path) -> tuple[DefinitionApproval, ...]:
    from hansa.deployment.guard.definitions.owner_messages import DefinitionList, ListDefinitions
    from hansa.deployment.node import owner_socket

    return owner_socket.ask(home_dir, ListDefinitions(), DefinitionList).approvals
