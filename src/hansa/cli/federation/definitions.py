"""``hansa definitions``: the cohorts and variables that a node's owner has approved for later runs."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from hansa.cli.home import Home, home_of, same_home
from hansa.cli.output import Json, emit, show
from hansa.core.escaping import unmistakable
from hansa.errors import ConfigError

if TYPE_CHECKING:
    from hansa.deployment.wire.definitions import DefinitionApproval

definitions = typer.Typer(name="definitions", add_completion=False, rich_markup_mode=None)


@definitions.callback(invoke_without_command=True)
def list_definitions(context: typer.Context, home: Home = None, json: Json = False) -> None:
    """List or revoke your approved cohorts and variables."""
    if context.invoked_subcommand is not None:
        if context.get_parameter_source("home").name == "COMMANDLINE" or json:  # type: ignore[union-attr]
            raise ConfigError("give the options after the subcommand: hansa definitions revoke DIGEST --home FOLDER")
        return

    approvals = _list_approvals(home_of(home, "hansa definitions"))
    if json:
        emit(msgspec.to_builtins(approvals))
        return
    if not approvals:
        show("no definitions are approved; to approve those of a pending run: hansa approve RUN --definitions")
        return

    for approval in approvals:
        day = time.strftime("%Y-%m-%d", time.gmtime(approval.time))
        subject = f"{approval.definitions.digest[:12]} on {unmistakable(approval.data)}"
        show(f"{subject}: approved by {unmistakable(approval.by)} on {day}, with run {approval.run}")
        for line in approval.definitions.list_lines():
            show(f"  {unmistakable(line, len(line))}")
    show(f"to revoke an approval: hansa definitions revoke DIGEST{same_home(home)}")


@definitions.command("revoke")
def revoke(
    digest: Annotated[str, typer.Argument(metavar="DIGEST", help="The definitions' digest, or a unique prefix of it.")],
    *,
    data: Annotated[str, typer.Option(metavar="NAME", help="Revoke the approval only for this dataset.")] = "",
    home: Home = None,
    json: Json = False,
) -> None:
    """Revoke the approval of definitions, so that the next run with them waits for you again."""
    home_dir = home_of(home, "hansa definitions revoke")
    from hansa.deployment.guard.definitions.owner_messages import RevokeDefinitions
    from hansa.deployment.node import owner_socket
    from hansa.deployment.wire.api import Done

    matching = [
        approval
        for approval in _list_approvals(home_dir)
        if digest and approval.definitions.digest.startswith(digest) and data in ("", approval.data)
    ]
    digests = {approval.definitions.digest for approval in matching}
    if len(digests) != 1:
        problem = f"{len(digests)} approved digests start" if digests else "no approved digest starts"
        raise ConfigError(f"{problem} with {digest!r}; see: hansa definitions")

    (full_digest,) = digests
    datasets = [approval.data for approval in matching]
    for dataset in datasets:
        owner_socket.ask(home_dir, RevokeDefinitions(dataset, full_digest), Done)

    if json:
        emit({"revoked": full_digest, "data": datasets})
    else:
        show(f"revoked {full_digest[:12]} on {', '.join(map(unmistakable, datasets))}")


def _list_approvals(home_dir: Path) -> tuple[DefinitionApproval, ...]:
    from hansa.deployment.guard.definitions.owner_messages import DefinitionList, ListDefinitions
    from hansa.deployment.node import owner_socket

    return owner_socket.ask(home_dir, ListDefinitions(), DefinitionList).approvals
