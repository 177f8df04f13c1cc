"""``hansa hub``, ``join``, ``node``, ``gateway``, ``members``, ``revoke``: a federation and its members."""

from __future__ import annotations

import contextlib
import os
import sys
import time
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final, Literal

import typer

from hansa.cli.garbage_collection import exempt_existing_objects, pause_collection
from hansa.cli.home import Home, date, hint, home_of, read_text, same_home, table
from hansa.cli.output import Json, emit, show
from hansa.config.extras import GATEWAY, require
from hansa.errors import ConfigError, IdentityError, Unreachable

if TYPE_CHECKING:
    from hansa.deployment.daemon import Started
    from hansa.deployment.machine.settings import NodeSettings
    from hansa.deployment.process.signals import Ending

STDIN: Final = "-"
"""The name of standard input on a command line."""
ReadyFile = Annotated[
    Path | None, typer.Option(metavar="FILE", help="Create this file once ready, for scripts that wait.")
]
InvitationFile = Annotated[
    Path | None, typer.Option("--join", metavar="FILE", help="First join with this invitation, unless done already.")
]


def hub(
    home: Home = None,
    federation: Annotated[str, typer.Option(metavar="NAME", help="The federation's name, on first start.")] = "",
    operator: Annotated[
        str, typer.Option(metavar="NAME", help="The operator's name, on first start. Default: operator.")
    ] = "",
    listen: Annotated[
        str,
        typer.Option(metavar="HOST:PORT", help="Override the listen address in hub.toml; port 0 picks a free port."),
    ] = "",
    address: Annotated[
        str,
        typer.Option(metavar="HOST:PORT", help="The address or wss:// URL that members connect to, if not --listen."),
    ] = "",
    ready_file: ReadyFile = None,
    json: Json = False,
    *,
    tunnel: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="Accept WebSocket tunnels here, from the ingress of a wss:// URL.")
    ] = "",
) -> None:
    """Run the hub; the first start creates the federation."""
    home_dir = home_of(home, "hansa hub", settings="hub.toml")
    _import_daemon("hub")
    from hansa.deployment import daemon
    from hansa.deployment.identity.credentials import has_identity

    # Unlike the options, these variables need not match an existing home, so a compose file can give them defaults.
    if not has_identity(home_dir):
        federation = federation or os.environ.get("HANSA_INIT_FEDERATION", "")
        operator = operator or os.environ.get("HANSA_INIT_OPERATOR", "")
        if not (home_dir / daemon.HUB_FILE).exists():
            address = address or os.environ.get("HANSA_INIT_ADDRESS", "")

    settings = daemon.hub_settings(home_dir, listen, address, tunnel=tunnel)
    is_new = daemon.found_federation(home_dir, federation, operator, settings)
    if is_new and not json:
        show(f"created the federation '{federation}' in {home_dir}; its settings are in {home_dir / daemon.HUB_FILE}")

    def on_start(started: Started) -> None:
        if json:
            emit({"federation": started.federation, "address": started.address, "health": started.health})
            return

        show(f"the hub of '{started.federation}' listens at {started.address}")
        _show_health_urls(started)
        show(f"Next: hansa invite SITE{same_home(home)}")

    _exit(daemon.run_hub(home_dir, settings, on_start, federation, ready_file))


def node(
    home: Home = None,
    ready_file: ReadyFile = None,
    json: Json = False,
    *,
    invitation: InvitationFile = None,
    data: Annotated[
        list[str] | None, typer.Option(metavar="NAME=FILE", help="Offer this table under a name. Repeatable.")
    ] = None,
    allow: Annotated[
        list[str] | None, typer.Option(metavar="NAME", help="Let this member submit runs. Repeatable.")
    ] = None,
) -> None:
    """Run a node, which joins the runs that its policy allows.

    Its datasets and policy are in the home's node.toml, to which --data and --allow add. Changes to it apply while it runs.
    """
    home_dir = home_of(home, "hansa node", settings="node.toml")
    _import_daemon("node")
    from hansa.deployment import daemon
    from hansa.deployment.identity.credentials import has_identity
    from hansa.deployment.identity.files import write_private
    from hansa.deployment.machine.granting import draft_node_file, find_person_columns
    from hansa.deployment.operations.load_checks import find_person_column

    # The options are checked first, so that a mistake in them does not use up the invitation.
    file = home_dir / daemon.NODE_FILE
    edited = draft_node_file(file, data or [], allow or []) if data or allow else ""
    if invitation is not None:
        is_new = not has_identity(home_dir)
        _join_as_node(home_dir, invitation, json)
        if is_new:
            _offer_gpus(file, json)

    persons = find_person_columns(file, data, find_person_column) if data else {}
    if data or allow:  # joining may have added a policy and GPUs to the file
        edited = draft_node_file(file, data or [], allow or [], persons)

    settings = daemon.node_settings(home_dir)
    if edited:
        write_private(file.resolve(), edited.encode(), replace=True)
        settings = daemon.node_settings(home_dir)
        policy = settings.policy
        submitters = ", ".join(dict.fromkeys(name.removeprefix("operator/") for name in policy.submitters))
        grant = f": {submitters} may submit runs on {', '.join(policy.data)}" if submitters and policy.data else ""
        hint(f"updated {file}{grant}")
        for name, column in persons.items():
            hint(
                f"{name}: {column!r} repeats, so thresholds and epsilon count its values as people, a vertical run"
                f" matches on it, and no model or query can read it; to change that, edit [data.{name}]"
            )

        # Whoever waits for a ready file expects this process to become the node, and must learn that it cannot.
        if ready_file is None and _is_node_running(home_dir):
            hint("the node is already running, and applies the change within a second")
            if json:
                emit({"updated": str(file)})
            return

    _run_node(home, home_dir, settings, ready_file, json)


def gateway(
    home: Home = None,
    listen: Annotated[
        str,
        typer.Option(
            metavar="HOST:PORT", help="Where devices connect, in place of node.toml's; port 0 picks a free port."
        ),
    ] = "",
    invitation: InvitationFile = None,
    ready_file: ReadyFile = None,
    json: Json = False,
) -> None:
    """Run a gateway: a node through which devices join runs.

    The first start writes its settings to the home's node.toml, and the secret of admission tokens to token-secret.
    """
    home_dir = home_of(home, "hansa gateway", settings="node.toml")
    require("hansa gateway", [GATEWAY])  # before the invitation is used up
    from hansa.deployment import daemon

    if invitation is not None:
        _join_as_node(home_dir, invitation, json, contents="settings and policy")

    _run_node(home, home_dir, daemon.gateway_settings(home_dir, listen), ready_file, json)


def _import_daemon(kind: Literal["hub", "node"]) -> None:
    """Import the several hundred modules of a daemon, without the garbage collector's traversals of them."""
    with pause_collection():
        import_module(f"hansa.deployment.daemon.{kind}")
        exempt_existing_objects()


def _is_node_running(home: Path) -> bool:
    """Return whether a node answers in ``home``. Its lock would not tell, because other commands take that too."""
    from hansa.deployment.node import owner_socket

    try:
        owner_socket.list_pending(home)
    except Unreachable:
        return False
    return True


def _run_node(home: Home, home_dir: Path, settings: NodeSettings, ready_file: Path | None, json: bool) -> None:
    """Run the node in ``home_dir``, and announce its start. ``home`` is the option as the user gave it."""
    from hansa.deployment import daemon

    def on_start(started: Started) -> None:
        if json:
            data = {"federation": started.federation, "name": started.name, "hub": started.address}
            if started.gateway:
                data["gateway"] = started.gateway
            emit({**data, "health": started.health})
            return

        show(f"node '{started.name}' of '{started.federation}' is connected to the hub at {started.address}")
        if started.gateway:
            show(f"devices connect at {started.gateway}")
        _show_health_urls(started)
        if any(policy.approval == "manual" for policy in settings.policy.variants):
            show(f"runs require your approval: hansa pending{same_home(home)}")

    _exit(daemon.run_node(home_dir, settings, on_start, ready_file))


def _show_health_urls(started: Started) -> None:
    if started.health:
        show(f"health at http://{started.health}/readyz, metrics at http://{started.health}/metrics")


def _join_as_node(home: Path, file: Path, quiet: bool, contents: str = "datasets and policy") -> None:
    """Join unless the home has done so. A service's command line thus stays valid after the invitation is deleted."""
    from hansa.deployment import client, daemon
    from hansa.deployment.identity.credentials import has_identity
    from hansa.deployment.identity.enrolment import joined
    from hansa.deployment.identity.invitation import read_invitation

    from_stdin = str(file) == STDIN
    has_used_and_deleted_invitation = not from_stdin and has_identity(home) and not file.exists()
    if has_used_and_deleted_invitation:
        return

    text = _read_token(STDIN) if from_stdin else read_text(file)
    invitation = read_invitation(text)
    if invitation.kind != "node":
        raise ConfigError(f"this invitation is for the {invitation.kind} '{invitation.name}'; use it with: hansa join")

    credentials = None  # stays None if the home has already joined with this invitation
    if not joined(home, invitation, time.time(), even_expired=True):  # the node renews an expired certificate
        daemon.prepare_node_file(home)
        credentials = client.join(home, text)

    settings_file = daemon.write_node_file(home)
    if credentials is not None and not quiet:
        assert credentials.certificate.sealing is not None
        show(f"joined as {credentials.identity}; key fingerprint: {credentials.certificate.sealing.fingerprint}")
        show(f"{contents}: {settings_file}, applied when saved")


def _offer_gpus(file: Path, json: bool) -> None:
    """Have a node that has just joined offer its machine's GPUs, and tell its owner."""
    from hansa.deployment.machine.gpu_offer import offer_gpus

    say = hint if json else show
    for line in offer_gpus(file):
        say(line)


def _exit(ending: Ending) -> None:
    """Exit with 1 if a second signal or the drain timeout cut the shutdown short, and otherwise with 0."""
    raise typer.Exit(1 if ending.how == "stopped" else 0)


def join(
    token: Annotated[
        str, typer.Argument(metavar="FILE", help="A file with the invitation token, or '-' for standard input.")
    ] = STDIN,
    home: Home = None,
    json: Json = False,
) -> None:
    """Join a federation with an invitation token.

    Generates your keys locally. The hub receives only the public keys.
    """
    home_dir = home_of(home, "hansa join")
    from hansa.deployment import client
    from hansa.deployment.identity.credentials import has_identity
    from hansa.deployment.identity.enrolment import joined
    from hansa.deployment.identity.invitation import read_invitation

    text = _read_token(token)
    invitation = read_invitation(text)
    if invitation.kind == "node":
        from hansa.deployment.daemon import prepare_node_file

        prepare_node_file(home_dir)

    is_on_command_line = text == token
    if is_on_command_line:
        hint(
            "warning: a token on the command line is visible to other users and stays in the shell history; "
            "prefer 'hansa join -' and paste it"
        )

    is_new = not has_identity(home_dir)
    existing = joined(home_dir, invitation, time.time())
    credentials = existing or client.join(home_dir, text)
    identity = credentials.identity
    keys = credentials.certificate.sealing
    assert keys is not None

    # A node gets its settings file, node.toml.
    settings_file: Path | None = None
    if identity.kind == "node":
        from hansa.deployment.daemon import write_node_file

        settings_file = write_node_file(home_dir)
        if is_new:
            _offer_gpus(settings_file, json)

    if json:
        emit(
            {
                "federation": identity.federation,
                "kind": identity.kind,
                "name": identity.name,
                "fingerprint": keys.fingerprint,
                "expires": credentials.certificate.not_after,
                "file": None if settings_file is None else str(settings_file),
            }
        )
        return

    if existing is not None:
        show(f"{home_dir} has already joined as {identity} with this invitation; nothing to do")
        return

    show(f"joined as {identity}")
    show(f"key fingerprint: {keys.fingerprint}")
    show("the operator can verify it with: hansa members")

    if settings_file is not None:
        show(f"Next: hansa node --data rows=FILE.csv --allow SUBMITTER{same_home(home)}")
        show(f"      or configure your datasets and policy in {settings_file}")
    else:
        show(f"Next: hansa runs{same_home(home)}")


def _read_token(source: str) -> str:
    """Return the text of an invitation from a file, from standard input, or from the command line itself."""
    if source == STDIN and sys.stdin.isatty():
        return _prompt_for_token()
    if source == STDIN or os.path.isfile(source):  # unlike Path.is_file, it does not raise on a long string
        return read_text(Path(source))
    return source


def _prompt_for_token() -> str:
    """Read a pasted token, up to the line that completes it or an empty line."""
    from hansa.deployment.identity.invitation import read_invitation

    hint("paste the invitation, and press Enter:")
    text = ""
    for line in sys.stdin:
        text += line
        with contextlib.suppress(IdentityError):
            read_invitation(text)
            break
        if not line.strip():
            break

    return text


def members(home: Home = None, json: Json = False) -> None:
    """List the federation's members and their connection status."""
    home_dir = home_of(home, "hansa members")
    from hansa.deployment import client
    from hansa.deployment.wire import api

    credentials = client.credentials_at(home_dir)
    roster = client.ask(credentials, api.ListMembers(), api.MemberList).members
    if json:
        emit([{name: getattr(member, name) for name in member.__struct_fields__} for member in roster])
        return

    rows = []
    for member in roster:
        expires = date(member.expires)
        last_seen = date(member.seen)
        rows.append((member.name, member.kind, member.state, member.software, expires, last_seen, member.fingerprint))

    show(table(rows, ("name", "kind", "state", "version", "certificate expires", "last seen", "fingerprint")))

    invitations = client.ask(credentials, api.ListCredentials(), api.CredentialList).invitations
    if invitations:
        names = ", ".join(invitation.name for invitation in invitations)
        hint(f"open invitations: {names}; cancel one with: hansa invite NAME --cancel{same_home(home)}")


def revoke(
    name: Annotated[str, typer.Argument(metavar="NAME", help="The member's name.")],
    home: Home = None,
    json: Json = False,
) -> None:
    """Revoke a member's access immediately.

    Invalidates its certificates and unused invitations. To cancel only an invitation, use: hansa invite NAME --cancel
    """
    home_dir = home_of(home, "hansa revoke")
    from hansa.deployment import client
    from hansa.deployment.hub import membership
    from hansa.deployment.wire import api

    if not name:
        raise ConfigError("name the member to revoke; see: hansa members")

    # A stopped hub cannot be asked, so the revocation is then written to its home directly.
    hub_is_stopped = membership.revoke_at(home_dir, name, time.time())
    if not hub_is_stopped:
        client.ask(client.credentials_at(home_dir), api.Revoke(name), api.Done)

    if json:
        emit({"revoked": name})
    elif hub_is_stopped:
        show(f"'{name}' is revoked; the hub is not running and will reject the member once it starts")
    else:
        show(f"'{name}' is revoked; any open connection was closed")
