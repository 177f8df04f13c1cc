"""``hansa pending``, ``approve``, ``refuse``: manual approval of runs by a node's owner, on the node's machine."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from hansa.cli.federation.bundle_review import SaveCode, review_code
from hansa.cli.home import Home, date, hint, home_of, read_text, same_home, table
from hansa.cli.output import Json, emit, show
from hansa.core.escaping import unmistakable
from hansa.errors import ConfigError, Unreachable

if TYPE_CHECKING:
    from hansa.deployment.node.owner_socket import Waiting

Run = Annotated[str, typer.Argument(metavar="RUN", help="A run ID, or a unique prefix of it.")]


def pending(
    run: Annotated[str, typer.Argument(metavar="RUN", help="Show this run's plan and what it discloses.")] = "",
    text: Annotated[bool, typer.Option("--text", help="Print the statement that approvers of RUN sign.")] = False,
    home: Home = None,
    json: Json = False,
    *,
    save_code: SaveCode = None,
) -> None:
    """List the runs awaiting your approval."""
    home_dir = home_of(home, "hansa pending")
    waiting = _list_pending(home_dir)
    if text:
        request = _select_by_prefix(waiting, run)
        if not request.text:
            raise ConfigError("this node has no [policy] approvers, so no approval is signed; use: hansa approve RUN")
        show(request.text.rstrip("\n"))
        return
    if run or save_code:
        request = _select_by_prefix(waiting, run)
        if json:
            emit(msgspec.to_builtins(request) | review_code(home_dir, request.run, save_code, quiet=True))
            return
        show("\n".join(unmistakable(line, len(line)) for line in request.plan.rstrip().split("\n")))
        review_code(home_dir, request.run, save_code)
        if request.statement is not None:
            hint("\n".join(["", *request.statement.lines(), ""]))
            for disclosure in request.statement.disclosures:
                hint(f"{disclosure.receiver} learns from {disclosure.senders}: {disclosure.discloses}")
        if request.privacy:
            hint(f"it costs {request.privacy}")
        for approval in request.approvals:
            hint(f"approved by {approval.name} at {date(approval.time)} UTC, with the key {approval.key}")
        if request.missing:
            hint(f"waits for {' and '.join(request.missing)}")
        return
    if json:
        emit(msgspec.to_builtins(waiting))
        return
    if not waiting:
        show("no run awaits your approval")
        return
    rows: list[tuple[str, ...]] = [
        (request.run, *(unmistakable(cell) for cell in (request.name, request.submitter, request.data)))
        for request in waiting
    ]
    headers: tuple[str, ...] = ("run", "name", "submitter", "data")
    signed = any(request.text for request in waiting)
    if signed:
        headers = (*headers, "approved by", "waits for")
        approvers = [
            (", ".join(approval.name for approval in request.approvals), ", ".join(request.missing))
            for request in waiting
        ]
        rows = [(*row, *names) for row, names in zip(rows, approvers, strict=True)]
    show(table(rows, headers))
    how = "hansa approve RUN --key FILE" if signed else "hansa approve RUN"
    show(f"see its plan: hansa pending RUN{same_home(home)}; then {how}, or hansa refuse RUN")


def approve(
    run: Run,
    key: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Sign the approval with this SSH key, if the policy names approvers."),
    ] = None,
    signature: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="An SSH signature, made elsewhere, of 'hansa pending RUN --text'."),
    ] = None,
    home: Home = None,
    json: Json = False,
) -> None:
    """Approve your node's participation in a pending run."""
    home_dir = home_of(home, "hansa approve")
    from hansa.deployment.node import owner_socket

    request = _select_by_prefix(_list_pending(home_dir), run)
    signed = ""
    if (key or signature) and not request.text:
        raise ConfigError("this node has no [policy] approvers, so no approval is signed; omit --key and --signature")
    if signature is not None:
        signed = read_text(signature)
    elif key is not None:
        signed = _sign_with_ssh(request.text, key)
    missing = owner_socket.ask(home_dir, owner_socket.Approve(request.run, signed), owner_socket.Approved).missing
    if json:
        emit({"approved": request.run, "missing": missing})
        return
    show(f"approved {request.run} ('{unmistakable(request.name)}' of {unmistakable(request.submitter)})")
    if missing:
        show(f"it waits for {' and '.join(missing)}")


def _sign_with_ssh(text: str, key: Path) -> str:
    """Sign with an SSH key; ``ssh-keygen`` prompts for its passphrase or uses the agent."""
    from hansa.deployment.node.approvals import NAMESPACE

    program = shutil.which("ssh-keygen")
    if program is None:
        raise ConfigError(
            f"ssh-keygen is not installed here; sign what hansa pending RUN --text prints on another machine, with "
            f"ssh-keygen -Y sign -n {NAMESPACE} -f KEY, and give the result with --signature"
        )
    command = [program, "-Y", "sign", "-n", NAMESPACE, "-f", str(key)]
    result = subprocess.run(command, input=text.encode(), capture_output=True, check=False)  # noqa: S603 - of this machine
    if result.returncode:
        cause = (result.stderr.decode(errors="replace").strip().splitlines() or ["it gave no reason"])[-1]
        raise ConfigError(f"ssh-keygen cannot sign with {key}: {cause}")
    return result.stdout.decode()


def refuse(
    run: Run,
    reason: Annotated[str, typer.Option(metavar="TEXT", help="The reason shown to the run's submitter.")] = "",
    home: Home = None,
    json: Json = False,
) -> None:
    """Reject your node's participation in a pending run."""
    home_dir = home_of(home, "hansa refuse")
    from hansa.deployment.node import owner_socket
    from hansa.deployment.wire import api

    request = _select_by_prefix(_list_pending(home_dir), run)
    owner_socket.ask(home_dir, owner_socket.Refuse(request.run, reason[:500]), api.Done)
    if json:
        emit({"refused": request.run})
    else:
        show(f"refused {request.run} ('{unmistakable(request.name)}' of {unmistakable(request.submitter)})")


def _list_pending(home_dir: Path) -> list[Waiting]:
    from hansa.deployment.node import owner_socket

    try:
        return list(owner_socket.list_pending(home_dir).runs)
    except Unreachable:
        _require_node(home_dir)
        raise


def _require_node(home_dir: Path) -> None:
    """Check that the home belongs to a node: only nodes have pending runs."""
    from hansa.deployment.identity import Credentials
    from hansa.deployment.identity.credentials import has_identity

    if not has_identity(home_dir):
        raise ConfigError(f"no federation was joined in {home_dir}; give the node's home with --home")
    identity = Credentials.load(home_dir, 0.0, even_expired=True).identity
    if identity.kind != "node":
        raise ConfigError(
            f"{home_dir} is the home of {identity}; only a node's owner approves or refuses, on the node's own machine and in its home"
        )


def _select_by_prefix(waiting: list[Waiting], prefix: str) -> Waiting:
    matching = [request for request in waiting if prefix and request.run.startswith(prefix)]
    if len(matching) != 1:
        problem = f"{len(matching)} pending run IDs start" if matching else "no pending run ID starts"
        raise ConfigError(f"{problem} with {prefix!r}; see: hansa pending")
    return matching[0]
